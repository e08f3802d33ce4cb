//! Decodes etcd's request messages, for the API and for the log.
//!
//! A client's message is never copied to the log as it is: it is decoded to the store's own types
//! and encoded again. This drops unknown fields, which a newer replica might otherwise apply while
//! older replicas could not.
//!
//! A client's transaction is validated while it is decoded. The checks run in the same order as in
//! etcd, so that clients get the same errors. Other requests are validated when the command is
//! applied.
//!
//! An unknown enum value in a client's comparison behaves as in etcd. In a command from the log,
//! any unknown value is an error.

use balsa_proto::etcdserverpb as wire;
use balsa_raft_core::NodeId;
use bytes::Bytes;
use wire::compare::{CompareTarget, TargetUnion};
use wire::request_op::Request;
use wire::watch_create_request::FilterType;

use crate::types::alarm::{Alarm, AlarmKind};
use crate::types::check::check_step;
use crate::types::error::KvError;
use crate::types::ids::{LeaseId, Revision};
use crate::types::request::{
    Compare, CompareOperand, CompareResult, DeleteRangeRequest, GrantLeaseRequest, KeyRange,
    PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
use crate::types::watch::WatchRequest;

/// Decodes the alarm in a request. Returns `None` if the request is for all alarms.
pub fn alarm_of(request: &wire::AlarmRequest) -> Option<Alarm> {
    let kind = AlarmKind(request.alarm.cast_unsigned());
    let member = NodeId(request.member_id);
    (request.alarm != wire::AlarmType::None as i32).then_some(Alarm { kind, member })
}

/// Decodes a range request, ignoring its `serializable` field.
///
/// # Errors
///
/// [`KvError::InvalidSortOption`] if the sort order or target is unknown. If the key is empty too,
/// [`KvError::EmptyKey`], since etcd checks the key first.
pub fn range(request: wire::RangeRequest) -> Result<RangeRequest, KvError> {
    let is_empty = request.key.is_empty();
    let unknown = if is_empty { KvError::EmptyKey } else { KvError::InvalidSortOption };

    Ok(RangeRequest {
        range: KeyRange { key: request.key, range_end: request.range_end },
        limit: request.limit,
        revision: Revision(request.revision),
        sort_order: SortOrder::from_number(request.sort_order).ok_or(unknown)?,
        sort_target: SortTarget::from_number(request.sort_target).ok_or(unknown)?,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: Revision(request.min_mod_revision),
        max_mod_revision: Revision(request.max_mod_revision),
        min_create_revision: Revision(request.min_create_revision),
        max_create_revision: Revision(request.max_create_revision),
    })
}

/// Decodes a put.
pub fn put(request: wire::PutRequest) -> PutRequest {
    let wire::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
    PutRequest { key, value, lease: LeaseId(lease), prev_kv, ignore_value, ignore_lease }
}

/// Decodes a deletion.
pub fn delete_range(request: wire::DeleteRangeRequest) -> DeleteRangeRequest {
    let wire::DeleteRangeRequest { key, range_end, prev_kv } = request;
    DeleteRangeRequest { range: KeyRange { key, range_end }, prev_kv }
}

/// Decodes a watch request. As in etcd, an empty key means the smallest possible key, and unknown
/// filters are ignored.
pub fn watch(request: wire::WatchCreateRequest) -> WatchRequest {
    let is_filtered = |filter: FilterType| request.filters.contains(&(filter as i32));
    let no_put = is_filtered(FilterType::Noput);
    let no_delete = is_filtered(FilterType::Nodelete);

    let key = if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key };
    WatchRequest {
        range: KeyRange { key, range_end: request.range_end },
        start_revision: Revision(request.start_revision),
        no_put,
        no_delete,
        prev_kv: request.prev_kv,
        progress_notify: request.progress_notify,
    }
}

/// Decodes a lease grant.
pub fn grant_lease(request: &wire::LeaseGrantRequest) -> GrantLeaseRequest {
    GrantLeaseRequest { lease: LeaseId(request.id), ttl_seconds: request.ttl }
}

/// Decodes and validates a client's transaction. `max_ops` has the same meaning as in
/// [`check_txn`](crate::check_txn).
///
/// # Errors
///
/// The error that etcd would report first. Duplicate keys are not detected here, but by
/// [`check_txn`](crate::check_txn).
pub fn client_txn(request: wire::TxnRequest, max_ops: u64) -> Result<TxnRequest, KvError> {
    let wire::TxnRequest { compare, success, failure } = request;

    let longest = compare.len().max(success.len()).max(failure.len()) as u64;
    let left = max_ops.checked_sub(longest).ok_or(KvError::TooManyOps)?;
    if compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(KvError::EmptyKey);
    }

    let nested = |txn| client_txn(txn, left);
    let step = |op| {
        let step = request_op(op, &nested)?;
        check_step(&step).map(|()| step)
    };

    Ok(TxnRequest {
        compare: compare.into_iter().filter_map(client_compare).collect(),
        success: success.into_iter().map(step).collect::<Result<_, _>>()?,
        failure: failure.into_iter().map(step).collect::<Result<_, _>>()?,
    })
}

/// Whether a client's transaction can be served from local state, without a quorum.
///
/// This requires all its steps to be serializable range requests. As in etcd, a step that is a
/// nested transaction does not qualify.
pub fn is_serializable(request: &wire::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    })
}

/// Decodes a transaction from the log. An error means that the transaction contains something that
/// this release does not know.
pub(super) fn logged_txn(request: wire::TxnRequest) -> Result<TxnRequest, KvError> {
    let step = |op| request_op(op, &logged_txn);
    Ok(TxnRequest {
        compare: request.compare.into_iter().map(logged_compare).collect::<Result<_, _>>()?,
        success: request.success.into_iter().map(step).collect::<Result<_, _>>()?,
        failure: request.failure.into_iter().map(step).collect::<Result<_, _>>()?,
    })
}

/// Decodes a step of a transaction. `txn` decodes a nested transaction.
fn request_op(
    op: wire::RequestOp,
    txn: &dyn Fn(wire::TxnRequest) -> Result<TxnRequest, KvError>,
) -> Result<RequestOp, KvError> {
    Ok(match op.request.ok_or(KvError::KeyNotFound)? {
        Request::RequestRange(request) => RequestOp::Range(range(request)?),
        Request::RequestPut(request) => RequestOp::Put(put(request)),
        Request::RequestDeleteRange(request) => RequestOp::DeleteRange(delete_range(request)),
        Request::RequestTxn(request) => RequestOp::Txn(txn(request)?),
    })
}

fn logged_compare(compare: wire::Compare) -> Result<Compare, KvError> {
    let range = KeyRange { key: compare.key, range_end: compare.range_end };
    let result = CompareResult::from_number(compare.result).ok_or(KvError::BadCommand)?;
    let target = CompareTarget::try_from(compare.target).map_err(|_| KvError::BadCommand)?;
    Ok(Compare { range, result, operand: operand(target, compare.target_union) })
}

/// Decodes a client's comparison. Returns `None` if it is always true.
///
/// As in etcd, unknown enum values are not rejected:
///
/// - With an unknown `target`, the two sides of the comparison count as equal.
/// - With an unknown `result` (the operator), the comparison is true. The exception is a comparison
///   of values, which is false if the key does not exist.
fn client_compare(compare: wire::Compare) -> Option<Compare> {
    let range = KeyRange { key: compare.key, range_end: compare.range_end };
    let target = CompareTarget::try_from(compare.target).ok();

    let (result, operand) = match (target, CompareResult::from_number(compare.result)) {
        (Some(target), Some(result)) => (result, operand(target, compare.target_union)),
        (None, None | Some(CompareResult::Equal)) => return None,
        // No key meets this condition.
        (None, Some(_)) => (CompareResult::Less, CompareOperand::Version(i64::MIN)),
        // This condition means that the key exists.
        (Some(CompareTarget::Value), None) => (CompareResult::Greater, CompareOperand::Version(0)),
        (Some(_), None) => return None,
    };
    Some(Compare { range, result, operand })
}

/// Returns the operand to compare `target` with. If the message has no operand of the matching
/// type, the operand defaults to zero or to the empty value.
fn operand(target: CompareTarget, union: Option<TargetUnion>) -> CompareOperand {
    match (target, union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n))) => CompareOperand::Version(n),
        (CompareTarget::Version, _) => CompareOperand::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(n))) => {
            CompareOperand::CreateRevision(Revision(n))
        }
        (CompareTarget::Create, _) => CompareOperand::CreateRevision(Revision::NONE),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(n))) => {
            CompareOperand::ModRevision(Revision(n))
        }
        (CompareTarget::Mod, _) => CompareOperand::ModRevision(Revision::NONE),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => CompareOperand::Value(value),
        (CompareTarget::Value, _) => CompareOperand::Value(Bytes::new()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => CompareOperand::Lease(LeaseId(n)),
        (CompareTarget::Lease, _) => CompareOperand::Lease(LeaseId::NONE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_op(key: &'static str) -> wire::RequestOp {
        let put = wire::PutRequest { key: key.into(), ..Default::default() };
        wire::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn range_op(request: wire::RangeRequest) -> wire::RequestOp {
        wire::RequestOp { request: Some(Request::RequestRange(request)) }
    }

    fn of_key(key: &'static str) -> wire::RangeRequest {
        wire::RangeRequest { key: key.into(), ..Default::default() }
    }

    fn comparison(target: i32, result: i32) -> Option<Compare> {
        client_compare(wire::Compare {
            key: "k".into(),
            target,
            result,
            target_union: Some(TargetUnion::Version(7)),
            ..Default::default()
        })
    }

    #[test]
    fn the_key_of_a_range_is_checked_before_the_sort_options() {
        let unknown = wire::RangeRequest { sort_order: 9, ..Default::default() };
        assert_eq!(range(unknown), Err(KvError::EmptyKey));
        let unknown = wire::RangeRequest { sort_order: 9, ..of_key("k") };
        assert_eq!(range(unknown), Err(KvError::InvalidSortOption));
        let unknown = wire::RangeRequest { sort_target: -1, ..of_key("k") };
        assert_eq!(range(unknown), Err(KvError::InvalidSortOption));
        let all = wire::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit: 1,
            revision: 2,
            sort_order: 2,
            sort_target: 4,
            serializable: true,
            keys_only: true,
            count_only: true,
            min_mod_revision: 3,
            max_mod_revision: 4,
            min_create_revision: 5,
            max_create_revision: 6,
        };
        let expected = RangeRequest {
            range: KeyRange::between("a", "b"),
            limit: 1,
            revision: Revision(2),
            sort_order: SortOrder::Descend,
            sort_target: SortTarget::Value,
            keys_only: true,
            count_only: true,
            min_mod_revision: Revision(3),
            max_mod_revision: Revision(4),
            min_create_revision: Revision(5),
            max_create_revision: Revision(6),
        };
        assert_eq!(range(all), Ok(expected));
    }

    #[test]
    fn a_transaction_returns_its_first_error() {
        let success = vec![range_op(wire::RangeRequest { sort_order: 9, ..of_key("k") })];
        let sort = wire::TxnRequest { success: success.clone(), ..Default::default() };
        assert_eq!(client_txn(sort.clone(), 1), Err(KvError::InvalidSortOption));
        assert_eq!(
            client_txn(sort, 0),
            Err(KvError::TooManyOps),
            "the number of steps is checked first"
        );
        let compare = vec![wire::Compare::default()];
        let both = wire::TxnRequest { compare, success, ..Default::default() };
        assert_eq!(client_txn(both, 1), Err(KvError::EmptyKey), "comparisons before steps");
        let nothing = vec![put_op("k"), wire::RequestOp { request: None }];
        let nothing = wire::TxnRequest { failure: nothing, ..Default::default() };
        assert_eq!(client_txn(nothing, 2), Err(KvError::KeyNotFound));
    }

    #[test]
    fn nested_transactions_share_the_limit_of_their_parent() {
        let inner = wire::TxnRequest { success: vec![put_op("k")], ..Default::default() };
        let op = wire::RequestOp { request: Some(Request::RequestTxn(inner)) };
        let outer = wire::TxnRequest { success: vec![op], ..Default::default() };
        assert!(client_txn(outer.clone(), 2).is_ok());
        assert_eq!(client_txn(outer, 1), Err(KvError::TooManyOps));
    }

    #[test]
    fn an_unknown_target_counts_as_equal() {
        assert_eq!(comparison(9, 0), None, "equal holds");
        assert_eq!(comparison(9, 9), None, "an unknown result holds");
        let never = Some(Compare {
            range: KeyRange::single("k"),
            result: CompareResult::Less,
            operand: CompareOperand::Version(i64::MIN),
        });
        for result in [1, 2, 3] {
            assert_eq!(comparison(9, result), never);
        }
    }

    #[test]
    fn an_unknown_result_holds_except_for_a_missing_value() {
        assert_eq!(comparison(0, 9), None);
        let exists = Some(Compare {
            range: KeyRange::single("k"),
            result: CompareResult::Greater,
            operand: CompareOperand::Version(0),
        });
        assert_eq!(comparison(3, 9), exists);
    }

    #[test]
    fn the_operand_of_another_target_counts_as_zero() {
        let expected = |operand| {
            Some(Compare { range: KeyRange::single("k"), result: CompareResult::Equal, operand })
        };
        assert_eq!(comparison(0, 0), expected(CompareOperand::Version(7)));
        assert_eq!(comparison(1, 0), expected(CompareOperand::CreateRevision(Revision::NONE)));
        assert_eq!(comparison(2, 0), expected(CompareOperand::ModRevision(Revision::NONE)));
        assert_eq!(comparison(3, 0), expected(CompareOperand::Value(Bytes::new())));
        assert_eq!(comparison(4, 0), expected(CompareOperand::Lease(LeaseId::NONE)));
    }

    #[test]
    fn a_transaction_is_serializable_if_all_its_ranges_are() {
        let serializable = wire::RangeRequest { serializable: true, ..of_key("k") };
        let of = |success| wire::TxnRequest { success, ..Default::default() };
        assert!(is_serializable(&of(vec![])), "only comparisons");
        assert!(is_serializable(&of(vec![range_op(serializable.clone())])));
        assert!(!is_serializable(&of(vec![range_op(serializable), range_op(of_key("k"))])));
        assert!(!is_serializable(&of(vec![put_op("k")])));
    }
}
