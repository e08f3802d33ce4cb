//! Executes puts, deletes and transactions.
//!
//! A transaction runs in three phases, as in etcd:
//!
//! 1. All comparisons, including those of nested transactions, are evaluated against the state
//!    before the transaction. This decides which steps run.
//! 2. Those steps are checked against the same state, so that none of them can fail later.
//! 3. They run in order. Each step sees the changes of the steps before it.
//!
//! The first two phases charge what they read to a budget, including the ranges to be deleted;
//! see [`limits`](crate::limits).

use std::cmp::Ordering;

use balsa_memory_budget::Meter;
use balsa_raft_storage::StorageError;
use bytes::Bytes;

use crate::exec::response::ResponseReads;
use crate::exec::writer::{KeyBatch, Writer};
use crate::mvcc::budget::{ReadBudget, read_within};
use crate::mvcc::range::{range, visit_range};
use crate::mvcc::rows::Version;
use crate::mvcc::snapshot::Snapshot;
use crate::state::leases::{self, LeaseGrowth};
use crate::types::error::{ExecError, KvError, ReadError};
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::{
    CHANGED_ROW_OVERHEAD, MAX_RESPONSE_BYTES, MAX_REWRITTEN_BYTES, MAX_TOUCHED_BYTES,
    READ_ROW_OVERHEAD,
};
use crate::types::request::{
    Compare, CompareOperand, CompareResult, DeleteRangeRequest, KeyRange, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use crate::types::response::{DeleteRangeResponse, PutResponse, Response, ResponseOp, TxnResponse};

/// Executes a put.
pub(crate) fn put(
    writer: &mut Writer,
    request: &PutRequest,
    mut reads: ResponseReads,
) -> Result<Response, ExecError> {
    check_put_against_state(writer.snapshot(), request, &mut PutTotals::default())?;
    let response = do_put(writer, request, &mut reads)?;
    Ok(reads.finish(Response::Put(response)))
}

/// Executes a deletion.
pub(crate) fn delete_range(
    writer: &mut Writer,
    request: &DeleteRangeRequest,
    mut reads: ResponseReads,
) -> Result<Response, ExecError> {
    let budget = &mut ReadBudget::new(MAX_TOUCHED_BYTES);
    let first = read_within(writer.snapshot(), budget, CHANGED_ROW_OVERHEAD, |before| {
        let mut keys = before.keys(&request.range, before.revision)?;
        let first = writer.next_key_batch(&mut keys)?;
        // The other keys are read only to charge them to the budget.
        if first.next.is_some() {
            keys.try_for_each(|found| found.map(drop))?;
        }
        Ok(first)
    });

    let first = match first {
        Err(ExecError::Request(KvError::TooLarge)) => return Err(KvError::DeletionTooLarge.into()),
        first => first?,
    };

    let response = do_delete(writer, request, first, &mut reads)?;
    Ok(reads.finish(Response::DeleteRange(response)))
}

/// Reads the first batch of keys to delete from a range.
fn find(writer: &Writer, range: &KeyRange) -> Result<KeyBatch, StorageError> {
    writer.next_key_batch(&mut writer.snapshot().keys(range, writer.seen_revision())?)
}

/// Deletes a range, beginning with the batch of its keys that has already been read.
fn do_delete(
    writer: &mut Writer,
    request: &DeleteRangeRequest,
    mut batch: KeyBatch,
    reads: &mut ResponseReads,
) -> Result<DeleteRangeResponse, StorageError> {
    let mut deleted = 0;
    let mut prev_kvs = Vec::new();

    loop {
        if request.prev_kv {
            let keys = batch.keys.iter();
            for kv in keys.map_while(|(key, old)| reads.previous(&writer.overlay, key, old)) {
                prev_kvs.push(kv?);
            }
        }

        deleted += batch.keys.len() as i64;
        writer.delete(batch.keys)?;

        let Some(key) = batch.next else { break };
        batch = find(writer, &KeyRange { key, range_end: request.range.range_end.clone() })?;
    }

    writer.activity.deletes += 1;
    Ok(DeleteRangeResponse { revision: Revision(writer.seen_revision()), deleted, prev_kvs })
}

/// Executes a transaction.
pub(crate) fn txn(
    writer: &mut Writer,
    request: &TxnRequest,
    mut reads: ResponseReads,
) -> Result<Response, ExecError> {
    let budget = &mut ReadBudget::for_txn(MAX_TOUCHED_BYTES, request);
    let taken = evaluate_and_check(writer.snapshot(), request, budget)?;
    let mut response = do_steps(writer, request, &taken, &mut reads)?;
    writer.activity.txns += u64::from(response.responses.len() > 1);
    response.revision = Revision(writer.seen_revision());
    Ok(reads.finish(Response::Txn(response)))
}

/// Checks the cost of a transaction against the local state, before the transaction is proposed.
///
/// Fails if the transaction touches too much data, or if its response would take more than
/// `response_limit` bytes of memory.
pub(crate) fn check_cost(
    before: Snapshot<'_>,
    request: &TxnRequest,
    response_limit: u64,
) -> Result<(), ExecError> {
    let mut budget = ReadBudget::for_txn(MAX_TOUCHED_BYTES, request);
    let taken = evaluate(before, request, &mut budget)?;

    match check_steps(before, request, &taken, &mut budget) {
        Err(ExecError::Request(error)) if error != KvError::TooLarge => {
            // Other errors are reported when the transaction is applied.
        }
        checked => checked?,
    }

    let mut budget = ReadBudget::for_txn(MAX_RESPONSE_BYTES, request);
    let mut bytes = 0;

    read_within(before, &mut budget, READ_ROW_OVERHEAD, |before| {
        taken.try_each(request, &mut |step| {
            let read = match step {
                RequestOp::Range(read) => read.clone(),
                RequestOp::Put(put) if put.prev_kv => {
                    RangeRequest::new(KeyRange::single(put.key.clone()))
                }
                RequestOp::DeleteRange(delete) if delete.prev_kv => {
                    RangeRequest::new(delete.range.clone())
                }
                _ => return Ok(()),
            };

            let count = |key: Bytes, version: Version| {
                bytes += version.memory_bytes(&key);
                Ok(())
            };
            match visit_range(before, &read, count) {
                Err(ExecError::Storage(error)) => Err(error.into()),
                // A request error is reported when the transaction is applied.
                Ok(_) | Err(ExecError::Request(_)) => Ok(()),
            }
        })
    })?;

    if bytes > response_limit.min(MAX_RESPONSE_BYTES) {
        return Err(KvError::TooLarge.into());
    }
    Ok(())
}

/// Executes a read-only transaction.
pub(crate) fn read_txn(
    snapshot: Snapshot<'_>,
    request: &TxnRequest,
    memory: &mut Meter,
) -> Result<TxnResponse, ReadError> {
    if !request.is_read_only() {
        return Err(ReadError::NotReadOnly);
    }

    let mut budget = ReadBudget::for_txn(MAX_TOUCHED_BYTES, request);
    let taken = evaluate_and_check(snapshot, request, &mut budget)?;

    // The range requests get a fresh allowance of scans, as they do in a transaction that writes.
    // Only the byte budget carries over from the comparisons.
    let mut budget = ReadBudget::for_txn(budget.bytes, request);
    let response = read_within(snapshot, &mut budget, READ_ROW_OVERHEAD, |snapshot| {
        read_steps(snapshot, request, &taken, memory)
    })?;
    Ok(TxnResponse { revision: Revision(snapshot.revision), ..response })
}

/// Like [`do_steps`], for a read-only transaction.
fn read_steps(
    snapshot: Snapshot<'_>,
    request: &TxnRequest,
    taken: &TakenBranch,
    memory: &mut Meter,
) -> Result<TxnResponse, ExecError> {
    let mut responses = Vec::new();
    let mut nested = taken.nested.iter();

    for step in taken.steps(request) {
        responses.push(match step {
            RequestOp::Range(request) => ResponseOp::Range(range(snapshot, request, memory)?),
            RequestOp::Txn(txn) => {
                let taken = nested.next().expect("each nested transaction has a branch");
                ResponseOp::Txn(read_steps(snapshot, txn, taken, memory)?)
            }
            RequestOp::Put(_) | RequestOp::DeleteRange(_) => {
                unreachable!("the transaction is read-only")
            }
        });

        if !memory.add(READ_ROW_OVERHEAD) {
            return Err(KvError::TooLarge.into());
        }
    }
    Ok(TxnResponse { revision: Revision::NONE, succeeded: taken.succeeded, responses })
}

/// Which branch a transaction takes.
struct TakenBranch {
    succeeded: bool,
    /// The branches taken by the nested transactions in that branch, in order.
    nested: Vec<TakenBranch>,
}

impl TakenBranch {
    fn steps<'a>(&self, request: &'a TxnRequest) -> &'a [RequestOp] {
        if self.succeeded { &request.success } else { &request.failure }
    }

    /// Visits the steps that run. A nested transaction is replaced by its steps.
    fn try_each(
        &self,
        request: &TxnRequest,
        visit: &mut dyn FnMut(&RequestOp) -> Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let mut nested = self.nested.iter();
        self.steps(request).iter().try_for_each(|step| match step {
            RequestOp::Txn(txn) => {
                let taken = nested.next().expect("each nested transaction has a branch");
                taken.try_each(txn, visit)
            }
            step => visit(step),
        })
    }
}

/// Evaluates a transaction's comparisons, and checks that the steps of the chosen branch cannot
/// fail. Both phases charge their reads to `budget`.
fn evaluate_and_check(
    before: Snapshot<'_>,
    request: &TxnRequest,
    budget: &mut ReadBudget,
) -> Result<TakenBranch, ExecError> {
    let taken = evaluate(before, request, budget)?;
    check_steps(before, request, &taken, budget)?;
    Ok(taken)
}

fn evaluate(
    before: Snapshot<'_>,
    request: &TxnRequest,
    budget: &mut ReadBudget,
) -> Result<TakenBranch, ExecError> {
    read_within(before, budget, READ_ROW_OVERHEAD, |before| compare_all(before, request))
}

fn check_steps(
    before: Snapshot<'_>,
    request: &TxnRequest,
    taken: &TakenBranch,
    budget: &mut ReadBudget,
) -> Result<(), ExecError> {
    let mut puts = PutTotals::default();
    read_within(before, budget, CHANGED_ROW_OVERHEAD, |before| {
        taken.try_each(request, &mut |step| check_step(before, step, &mut puts))
    })
}

fn compare_all(before: Snapshot<'_>, request: &TxnRequest) -> Result<TakenBranch, ExecError> {
    let mut succeeded = true;

    for compare in &request.compare {
        if !holds(before, compare)? {
            succeeded = false;
            break;
        }
    }

    let mut taken = TakenBranch { succeeded, nested: Vec::new() };
    for op in taken.steps(request) {
        if let RequestOp::Txn(txn) = op {
            taken.nested.push(compare_all(before, txn)?);
        }
    }
    Ok(taken)
}

/// Whether every key in the range meets the condition. An empty range is evaluated as
/// [`Version::MISSING`], for which no value condition holds.
fn holds(before: Snapshot<'_>, compare: &Compare) -> Result<bool, ExecError> {
    let mut any = false;
    for found in before.keys(&compare.range, before.revision)? {
        let (_, version) = found?;
        any = true;
        if !matches(before, compare, &version)? {
            return Ok(false);
        }
    }
    let is_value = matches!(compare.operand, CompareOperand::Value(_));
    Ok(any || (!is_value && matches(before, compare, &Version::MISSING)?))
}

fn matches(before: Snapshot<'_>, compare: &Compare, version: &Version) -> Result<bool, ExecError> {
    let order = match &compare.operand {
        CompareOperand::Version(operand) => version.version.cmp(operand),
        CompareOperand::CreateRevision(operand) => version.create.cmp(&operand.0),
        CompareOperand::ModRevision(operand) => version.written.main.cmp(&operand.0),
        CompareOperand::Value(operand) => version.value(before.view)?.cmp(operand),
        CompareOperand::Lease(operand) => version.lease.cmp(operand),
    };

    Ok(match compare.result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
        CompareResult::NotEqual => order != Ordering::Equal,
    })
}

/// Checks a step against the state before the transaction, so that the step cannot fail once the
/// transaction has started to write.
fn check_step(
    before: Snapshot<'_>,
    step: &RequestOp,
    puts: &mut PutTotals,
) -> Result<(), ExecError> {
    match step {
        RequestOp::Range(range) => Ok(before.check_txn_revision(range.revision.0)?),
        RequestOp::Put(put) => check_put_against_state(before, put, puts),
        RequestOp::DeleteRange(delete) => check_delete(before, delete),
        RequestOp::Txn(_) => unreachable!("nested transactions are flattened"),
    }
}

/// Reads the keys of a range that will be deleted, only to charge them to the budget. A single key
/// is not charged, because the request size limit already bounds its cost.
fn check_delete(before: Snapshot<'_>, request: &DeleteRangeRequest) -> Result<(), ExecError> {
    if !request.range.is_single() {
        before.keys(&request.range, before.revision)?.try_for_each(|found| found.map(drop))?;
    }
    Ok(())
}

/// Running totals over the puts of one command.
#[derive(Default)]
struct PutTotals {
    /// The total size of the existing values that puts with `ignore_value` write again, in bytes.
    rewritten: u64,
    leases: LeaseGrowth,
}

fn check_put_against_state(
    before: Snapshot<'_>,
    request: &PutRequest,
    puts: &mut PutTotals,
) -> Result<(), ExecError> {
    if request.lease != LeaseId::NONE && leases::find(before.view, request.lease)?.is_none() {
        return Err(KvError::LeaseNotFound.into());
    }

    let needs_key = request.ignore_value || request.ignore_lease;
    if !needs_key && request.lease == LeaseId::NONE {
        return Ok(());
    }

    let previous = before.get(&request.key, before.revision)?;
    if let Some(previous) = previous.as_ref().filter(|_| request.ignore_value) {
        puts.rewritten += previous.value_bytes() as u64;
    }

    if puts.rewritten > MAX_REWRITTEN_BYTES {
        return Err(KvError::TooLarge.into());
    }
    if needs_key && previous.is_none() {
        return Err(KvError::KeyNotFound.into());
    }

    puts.leases.add(before.view, request, previous.as_ref())
}

fn do_steps(
    writer: &mut Writer,
    request: &TxnRequest,
    taken: &TakenBranch,
    reads: &mut ResponseReads,
) -> Result<TxnResponse, StorageError> {
    let mut responses = Vec::new();
    let mut nested = taken.nested.iter();

    for op in taken.steps(request) {
        responses.push(match op {
            RequestOp::Range(range) => ResponseOp::Range(reads.range(writer.snapshot(), range)?),
            RequestOp::Put(put) => ResponseOp::Put(do_put(writer, put, reads)?),
            RequestOp::DeleteRange(delete) => {
                let first = find(writer, &delete.range)?;
                ResponseOp::DeleteRange(do_delete(writer, delete, first, reads)?)
            }
            RequestOp::Txn(txn) => {
                let taken = nested.next().expect("each nested transaction has a branch");
                ResponseOp::Txn(do_steps(writer, txn, taken, reads)?)
            }
        });
    }
    Ok(TxnResponse { revision: Revision::NONE, succeeded: taken.succeeded, responses })
}

/// Executes a put that has passed its checks.
///
/// A put with `ignore_value` or `ignore_lease` needs an existing key, and the checks confirmed that
/// the key existed before the transaction. But an earlier step may have deleted the key, because
/// validation does not detect overlaps between puts and deletes that have no upper bound. In that
/// case, the put writes an empty value or no lease. (etcd crashes instead.)
fn do_put(
    writer: &mut Writer,
    request: &PutRequest,
    reads: &mut ResponseReads,
) -> Result<PutResponse, StorageError> {
    let snapshot = writer.snapshot();
    let prev_kv = request.prev_kv && reads.is_reading();
    let needs_previous = prev_kv || request.ignore_value || request.ignore_lease;
    let previous =
        if needs_previous { snapshot.get(&request.key, snapshot.revision)? } else { None };

    let mut value = request.value.clone();
    let mut lease = request.lease;
    if let Some(previous) = &previous {
        if request.ignore_value {
            value = previous.value(snapshot.view)?;
        }
        if request.ignore_lease {
            lease = previous.lease;
        }
    }

    writer.put(&request.key, value, lease)?;
    let prev_kv = previous
        .filter(|_| prev_kv)
        .and_then(|old| reads.previous(&writer.overlay, &request.key, &old))
        .transpose()?;
    Ok(PutResponse { revision: Revision(writer.seen_revision()), prev_kv })
}
