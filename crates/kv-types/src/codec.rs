//! Conversions to and from etcd's protobuf messages, which both the store and the client need.

use balsa_proto::{authpb, etcdserverpb as etcd, mvccpb};

use crate::auth::{Access, AuthError, Permission};
use crate::request::{
    Compare, CompareOperand, DeleteRangeRequest, KeyRange, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use crate::response::KeyValue;

/// Encodes a put.
#[inline]
pub fn put_message(request: &PutRequest) -> etcd::PutRequest {
    etcd::PutRequest {
        key: request.key.clone(),
        value: request.value.clone(),
        lease: request.lease.0,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

/// Encodes a deletion.
#[inline]
pub fn delete_range_message(request: &DeleteRangeRequest) -> etcd::DeleteRangeRequest {
    etcd::DeleteRangeRequest {
        key: request.range.key.clone(),
        range_end: request.range.range_end.clone(),
        prev_kv: request.prev_kv,
    }
}

/// Encodes a transaction.
#[inline]
pub fn txn_message(request: &TxnRequest) -> etcd::TxnRequest {
    etcd::TxnRequest {
        compare: request.compare.iter().map(compare_message).collect(),
        success: request.success.iter().map(request_op_message).collect(),
        failure: request.failure.iter().map(request_op_message).collect(),
    }
}

fn request_op_message(op: &RequestOp) -> etcd::RequestOp {
    use etcd::request_op::Request;
    let request = match op {
        RequestOp::Range(request) => Request::RequestRange(range_message(request)),
        RequestOp::Put(request) => Request::RequestPut(put_message(request)),
        RequestOp::DeleteRange(request) => {
            Request::RequestDeleteRange(delete_range_message(request))
        }
        RequestOp::Txn(request) => Request::RequestTxn(txn_message(request)),
    };
    etcd::RequestOp { request: Some(request) }
}

/// Encodes a read, as a linearizable one.
#[inline]
pub fn range_message(request: &RangeRequest) -> etcd::RangeRequest {
    etcd::RangeRequest {
        key: request.range.key.clone(),
        range_end: request.range.range_end.clone(),
        limit: request.limit,
        revision: request.revision.0,
        sort_order: request.sort_order as i32,
        sort_target: request.sort_target as i32,
        serializable: false,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision.0,
        max_mod_revision: request.max_mod_revision.0,
        min_create_revision: request.min_create_revision.0,
        max_create_revision: request.max_create_revision.0,
    }
}

fn compare_message(compare: &Compare) -> etcd::Compare {
    use etcd::compare::{CompareTarget, TargetUnion};

    let (target, operand) = match &compare.operand {
        CompareOperand::Version(n) => (CompareTarget::Version, TargetUnion::Version(*n)),
        CompareOperand::CreateRevision(n) => {
            (CompareTarget::Create, TargetUnion::CreateRevision(n.0))
        }
        CompareOperand::ModRevision(n) => (CompareTarget::Mod, TargetUnion::ModRevision(n.0)),
        CompareOperand::Value(value) => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        CompareOperand::Lease(n) => (CompareTarget::Lease, TargetUnion::Lease(n.0)),
    };

    etcd::Compare {
        result: compare.result as i32,
        target: target.into(),
        key: compare.range.key.clone(),
        range_end: compare.range.range_end.clone(),
        target_union: Some(operand),
    }
}

impl From<KeyValue> for mvccpb::KeyValue {
    #[inline]
    fn from(kv: KeyValue) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key: kv.key,
            create_revision: kv.create_revision.0,
            mod_revision: kv.mod_revision.0,
            version: kv.version,
            value: kv.value,
            lease: kv.lease.0,
        }
    }
}

/// Encodes a permission.
pub fn permission_message(permission: &Permission) -> authpb::Permission {
    let KeyRange { key, range_end } = permission.range.clone();
    authpb::Permission { perm_type: permission.access as i32, key, range_end }
}

/// Decodes a permission.
///
/// # Errors
///
/// If the permission is missing or has an unknown type.
pub fn read_permission(message: Option<&authpb::Permission>) -> Result<Permission, AuthError> {
    let message = message.ok_or(AuthError::PermissionNotGiven)?;
    let mut known = [Access::Read, Access::Write, Access::ReadWrite].into_iter();
    let access = known.find(|access| *access as i32 == message.perm_type);
    let range = KeyRange::between(message.key.to_vec(), message.range_end.to_vec());
    Ok(Permission { access: access.ok_or(AuthError::InvalidChange)?, range })
}
