//! Estimates what a write costs beyond its own size, before it is proposed.
//!
//! Every replica rejects a write that is too expensive, but has to read the affected keys to find
//! that out. To spare the cluster that work, the node that receives the request first measures the
//! write against its local state. The replicas still repeat the check, because the state may have
//! changed by the time the write is applied.

use std::borrow::Cow;

use crate::exec::txn::check_cost;
use crate::mvcc::snapshot::Snapshot;
use crate::types::error::{ExecError, KvError};
use crate::types::limits::MAX_REWRITTEN_BYTES;
use crate::types::request::{DeleteRangeRequest, KeyRange, Operation, RequestOp, TxnRequest};

/// Whether a write may cost much more than its own size. That is the case if it deletes a large
/// range, rewrites stored values (`ignore_value`), or may return the values of several keys.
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
            values > 1
        }
        Operation::Compact(_)
        | Operation::BumpRevision { .. }
        | Operation::SetMemberAttributes { .. }
        | Operation::Alarm(_)
        | Operation::GrantLease(_)
        | Operation::RevokeLease { .. }
        | Operation::RenewLease { .. }
        | Operation::LeaseTime(_)
        | Operation::Standby(_)
        | Operation::Auth(_)
        | Operation::Login { .. } => false,
    }
}

/// An upper bound on the number of values in the response to a delete.
///
/// For a large range, this returns `u64::MAX` even if the response has no values, so that the
/// delete is treated as expensive.
fn values_of_deletion(
    deletion: &DeleteRangeRequest,
    is_small_range: &dyn Fn(&KeyRange) -> bool,
) -> u64 {
    if deletion.prev_kv {
        values_read(&deletion.range)
    } else if is_small_range(&deletion.range) {
        0
    } else {
        u64::MAX
    }
}

/// An upper bound on the number of values that reading `range` returns: 1 for a single key, and
/// `u64::MAX` otherwise.
fn values_read(range: &KeyRange) -> u64 {
    if range.is_single() { 1 } else { u64::MAX }
}

/// Measures the cost of a write, and rejects the write if it is too expensive. Returns the total
/// size in bytes of the existing values that its `ignore_value` puts write again.
pub(crate) fn measure(
    before: Snapshot<'_>,
    operation: &Operation,
    response_limit: u64,
) -> Result<u64, ExecError> {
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
        | Operation::Standby(_)
        | Operation::Auth(_)
        | Operation::Login { .. } => return Ok(0),
    };

    match check_cost(before, &txn, response_limit) {
        Err(ExecError::Request(KvError::TooLarge))
            if matches!(operation, Operation::DeleteRange(_)) =>
        {
            return Err(KvError::DeletionTooLarge.into());
        }
        checked => checked?,
    }
    Ok(rewritten_bytes(before, &txn))
}

/// The total size of the existing values that a transaction's `ignore_value` puts write again, in
/// bytes.
///
/// This counts the more expensive of the two branches, because it is not yet known which branch
/// will be taken when the transaction is applied.
fn rewritten_bytes(before: Snapshot<'_>, txn: &TxnRequest) -> u64 {
    let bytes = txn.max_branch_cost(&|step| match step {
        RequestOp::Put(put) if put.ignore_value => {
            let found = before.get(&put.key, before.revision);
            found.ok().flatten().map_or(0, |version| version.value_bytes() as u64)
        }
        _ => 0,
    });
    // A transaction that exceeds the limit is rejected when it is applied, and writes nothing.
    bytes.min(MAX_REWRITTEN_BYTES)
}
