//! Estimates what a write costs beyond its own size, before it is proposed.
//!
//! Every replica rejects a write that is too expensive, but has to read the keys to find out. So
//! the node that receives the request first measures the write against its local state. Replicas
//! still check it, because the state may have changed by the time the write is applied.

use std::borrow::Cow;

use bytes::Bytes;

use crate::exec::txn::check_cost;
use crate::mvcc::snapshot::Snapshot;
use crate::types::error::{Failed, KvError};
use crate::types::limits::MAX_REWRITTEN_BYTES;
use crate::types::request::{DeleteRangeRequest, KeyRange, Operation, RequestOp, TxnRequest};

/// What a write costs beyond its own size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCost {
    /// The size of the values that it rewrites (`ignore_value`), in bytes.
    pub rewritten_bytes: u64,
    /// The memory that the keys and values in its response would take, in bytes.
    pub response_bytes: u64,
}

/// Whether a write may cost much more than its own size: it deletes a large range, rewrites values,
/// or returns more than one value.
pub(crate) fn may_be_expensive(
    operation: &Operation,
    is_small_range: &dyn Fn(&KeyRange) -> bool,
) -> bool {
    match operation {
        Operation::Put(put) => put.ignore_value,
        Operation::DeleteRange(deletion) => values_of_deletion(deletion, is_small_range) > 1,
        Operation::Txn(txn) => {
            let values = txn.max_branch_cost(&|step| match step {
                RequestOp::Range(read) => values_read(&read.range),
                RequestOp::Put(put) if put.ignore_value => u64::MAX,
                RequestOp::Put(put) => u64::from(put.prev_kv),
                RequestOp::DeleteRange(deletion) => values_of_deletion(deletion, is_small_range),
                RequestOp::Txn(_) => unreachable!("nested transactions are flattened"),
            });
            // Nested transactions can name any number of keys in branches that do not run.
            values > 1 || (values == 1 && returned_keys(operation).len() > 2)
        }
        Operation::Compact(_)
        | Operation::BumpRevision { .. }
        | Operation::SetMemberAttributes { .. }
        | Operation::Alarm(_)
        | Operation::GrantLease(_)
        | Operation::RevokeLease { .. }
        | Operation::RenewLease { .. }
        | Operation::LeaseTime(_)
        | Operation::Auth(_)
        | Operation::Login { .. } => false,
    }
}

/// How many values a delete returns. A delete of a large range counts as `u64::MAX`, because it is
/// expensive even if it returns none.
fn values_of_deletion(
    deletion: &DeleteRangeRequest,
    is_small_range: &dyn Fn(&KeyRange) -> bool,
) -> u64 {
    match deletion.prev_kv {
        true => values_read(&deletion.range),
        false if is_small_range(&deletion.range) => 0,
        false => u64::MAX,
    }
}

/// How many values a range returns, or `u64::MAX` if unknown.
fn values_read(range: &KeyRange) -> u64 {
    if range.is_single() { 1 } else { u64::MAX }
}

/// The keys whose values a write may return. There is at most one per branch, unless the write
/// [may be expensive](may_be_expensive).
pub(crate) fn returned_keys(operation: &Operation) -> Vec<&Bytes> {
    fn of_txn<'a>(txn: &'a TxnRequest, keys: &mut Vec<&'a Bytes>) {
        for step in txn.success.iter().chain(&txn.failure) {
            match step {
                RequestOp::Range(read) => keys.push(&read.range.key),
                RequestOp::Put(put) if put.prev_kv => keys.push(&put.key),
                RequestOp::DeleteRange(delete) if delete.prev_kv => keys.push(&delete.range.key),
                RequestOp::Txn(txn) => of_txn(txn, keys),
                RequestOp::Put(_) | RequestOp::DeleteRange(_) => {}
            }
        }
    }
    let mut keys = Vec::new();
    match operation {
        Operation::Put(put) if put.prev_kv => keys.push(&put.key),
        Operation::DeleteRange(delete) if delete.prev_kv => keys.push(&delete.range.key),
        Operation::Txn(txn) => of_txn(txn, &mut keys),
        _ => {}
    }
    keys
}

/// Measures a write, and rejects it if it is too expensive.
pub(crate) fn measure(
    before: Snapshot<'_>,
    operation: &Operation,
    response_limit: u64,
) -> Result<WriteCost, Failed> {
    let of_step = |step| TxnRequest { success: vec![step], ..TxnRequest::default() };
    let txn = match operation {
        Operation::Txn(txn) => Cow::Borrowed(txn),
        Operation::Put(put) => Cow::Owned(of_step(RequestOp::Put(put.clone()))),
        Operation::DeleteRange(deletion) => {
            Cow::Owned(of_step(RequestOp::DeleteRange(deletion.clone())))
        }
        Operation::Compact(_)
        | Operation::BumpRevision { .. }
        | Operation::SetMemberAttributes { .. }
        | Operation::Alarm(_)
        | Operation::GrantLease(_)
        | Operation::RevokeLease { .. }
        | Operation::RenewLease { .. }
        | Operation::LeaseTime(_)
        | Operation::Auth(_)
        | Operation::Login { .. } => return Ok(WriteCost::default()),
    };
    let response_bytes = match check_cost(before, &txn, response_limit) {
        Err(Failed::Request(KvError::TooLarge))
            if matches!(operation, Operation::DeleteRange(_)) =>
        {
            return Err(KvError::DeletionTooLarge.into());
        }
        bytes => bytes?,
    };
    Ok(WriteCost { rewritten_bytes: rewritten_bytes(before, &txn), response_bytes })
}

/// How many bytes of values a transaction rewrites. It is charged for its more expensive branch,
/// because the state may have changed by the time it is applied.
fn rewritten_bytes(before: Snapshot<'_>, txn: &TxnRequest) -> u64 {
    let bytes = txn.max_branch_cost(&|step| match step {
        RequestOp::Put(put) if put.ignore_value => {
            let found = before.get(&put.key, before.revision);
            found.ok().flatten().map_or(0, |version| version.value_bytes() as u64)
        }
        _ => 0,
    });
    // No replica writes more than the limit.
    bytes.min(MAX_REWRITTEN_BYTES)
}
