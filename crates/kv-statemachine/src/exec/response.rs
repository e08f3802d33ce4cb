//! Reads the keys and values that the response to a write contains: ranges and `prev_kv`.
//!
//! The size of a response is not known until the write is applied, because earlier entries can
//! change both the keys and the branch that a transaction takes. The apply thread must not block
//! while waiting for memory, so it reads only small responses ([`ResponseReads`]).
//!
//! For a larger response, the apply thread returns an *outline*, which records only the branches
//! that were taken and the number of keys that each step deleted. The client's task then waits for
//! memory like any other reader, and fills in the outline from the history ([`read_deferred`]).
//!
//! For example, the following transaction creates revision 8. Its changes are numbered 8.0 to 8.3.
//!
//! | step | changes | its part of the response is read from |
//! |---|---|---|
//! | range | | revision 7 |
//! | put `a` | 8.0 | the version of `a` that 8.0 has replaced |
//! | delete `b` and `c` | 8.1, 8.2 | the versions that 8.1 and 8.2 have deleted |
//! | range | | revision 8, with only the changes up to 8.2 |
//! | put `d` | 8.3 | the version of `d` that 8.3 has replaced |

use balsa_memory_budget::Meter;
use balsa_raft_storage::{StateView, StorageError};
use bytes::Bytes;

use crate::mvcc::budget::{ReadBudget, read_within};
use crate::mvcc::range::range;
use crate::mvcc::rows::{Change, Version, changes, version_at};
use crate::mvcc::snapshot::Snapshot;
use crate::types::error::{ExecError, KvError};
use crate::types::ids::Revision;
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::request::{
    DeleteRangeRequest, Operation, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::types::response::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, Response, ResponseOp, TxnResponse,
};

/// The ratio between the apply thread's two budgets for a response: the bytes it may scan, and the
/// bytes it may return.
///
/// The scan budget is larger because some requests scan many keys for a small response, such as a
/// count. It pays to answer those requests during apply, while their revision is still the latest.
/// A deferred read might have to read an older revision, which costs more.
const SCANNED_PER_KEPT: u64 = 128;

/// Controls how much the apply thread reads for a command's response. This setting never affects
/// the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseReads {
    /// No client is waiting on this replica, so nothing is read for the response.
    Skip,
    /// A client is waiting for the response. The fields are the remaining budgets for the size of
    /// the response and for the rows scanned to build it.
    Within { kept_bytes: u64, scanned: ReadBudget },
    /// The budget was exceeded, so the response is left to [`read_deferred`].
    Deferred,
}

impl ResponseReads {
    pub(crate) fn new(is_awaited: bool, bytes: u64) -> ResponseReads {
        if !is_awaited {
            return ResponseReads::Skip;
        }
        let scanned = ReadBudget::new(bytes.saturating_mul(SCANNED_PER_KEPT));
        ResponseReads::Within { kept_bytes: bytes, scanned }
    }

    /// Whether the response is still being read, rather than skipped or deferred.
    pub(crate) fn is_reading(self) -> bool {
        matches!(self, ResponseReads::Within { .. })
    }

    /// Reads a range that has already been validated. Returns an empty response if the read is
    /// skipped or deferred.
    pub(crate) fn range(
        &mut self,
        snapshot: Snapshot<'_>,
        request: &RangeRequest,
    ) -> Result<RangeResponse, StorageError> {
        let ResponseReads::Within { scanned, .. } = self else {
            return Ok(RangeResponse::default());
        };

        let read = |snapshot: Snapshot<'_>| range(snapshot, request, &mut Meter::unlimited());
        match read_within(snapshot, scanned, READ_ROW_OVERHEAD, read) {
            Ok(response) if self.keep(response.kvs.iter().map(KeyValue::memory_bytes).sum()) => {
                Ok(response)
            }
            Ok(_) | Err(ExecError::Request(KvError::TooLarge)) => {
                *self = ResponseReads::Deferred;
                Ok(RangeResponse::default())
            }
            Err(ExecError::Storage(error)) => Err(error),
            // A transaction must never be partially applied.
            Err(ExecError::Request(error)) => panic!("a checked range was rejected: {error}"),
        }
    }

    /// Returns a key's previous version for the response, or `None` if the read is skipped or
    /// deferred.
    pub(crate) fn previous(
        &mut self,
        view: &dyn StateView,
        key: &Bytes,
        version: &Version,
    ) -> Option<Result<KeyValue, StorageError>> {
        self.keep(version.memory_bytes(key)).then(|| version.to_kv(view, key))
    }

    /// Returns the response, marked as [`Response::Deferred`] if part of it was not read.
    pub(crate) fn finish(self, response: Response) -> Response {
        match self {
            ResponseReads::Deferred => Response::Deferred(Box::new(response)),
            ResponseReads::Skip | ResponseReads::Within { .. } => response,
        }
    }

    /// Charges `bytes` to the response's budget, and returns whether they fit. If they do not fit,
    /// the whole response is deferred.
    fn keep(&mut self, bytes: u64) -> bool {
        let ResponseReads::Within { kept_bytes, .. } = self else { return false };
        match kept_bytes.checked_sub(bytes) {
            Some(rest) => *kept_bytes = rest,
            None => *self = ResponseReads::Deferred,
        }
        self.is_reading()
    }
}

/// Builds the full response to `operation` from its outline, and charges each key to `memory`.
///
/// `after` is a state that includes the command's changes. The response is read from its history,
/// so `after` must still contain all the history that existed when the command was applied.
///
/// There is no limit on the rows scanned, because the write has already taken effect and its client
/// needs the result.
///
/// # Errors
///
/// [`KvError::TooLarge`] if the response does not fit in `memory`.
pub(crate) fn read_deferred(
    after: Snapshot<'_>,
    operation: &Operation,
    outline: &Response,
    memory: &mut Meter,
) -> Result<Response, ExecError> {
    let mut reader = DeferredReader {
        // Disable the check for compacted revisions. It passed when the command was applied.
        after: Snapshot { compact_revision: -1, pages: None, listed: None, ..after },
        revision: outline.revision().expect("the response to a write has a revision").0,
        past_changes: 0,
        all_changes: 0,
        memory,
    };

    Ok(match (operation, outline) {
        (Operation::Put(request), Response::Put(outline)) => {
            Response::Put(reader.put(request, outline)?)
        }
        (Operation::DeleteRange(request), Response::DeleteRange(outline)) => {
            Response::DeleteRange(reader.delete(request, outline)?)
        }
        (Operation::Txn(request), Response::Txn(outline)) => {
            reader.all_changes = count_changes(outline);
            Response::Txn(reader.txn(request, outline)?)
        }
        _ => panic!("the outline belongs to another operation"),
    })
}

/// Builds the response to a command that has already been applied, step by step, from the history.
struct DeferredReader<'a> {
    after: Snapshot<'a>,
    /// The revision after the command.
    revision: i64,
    /// The number of changes made by the transaction's steps before the current step.
    past_changes: u32,
    /// How many changes the whole transaction has made.
    all_changes: u32,
    memory: &'a mut Meter,
}

impl DeferredReader<'_> {
    fn txn(
        &mut self,
        request: &TxnRequest,
        outline: &TxnResponse,
    ) -> Result<TxnResponse, ExecError> {
        let steps = if outline.succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::with_capacity(steps.len());

        for step in steps.iter().zip(&outline.responses) {
            self.count(READ_ROW_OVERHEAD)?;
            responses.push(match step {
                (RequestOp::Range(request), _) => ResponseOp::Range(self.range(request)?),
                (RequestOp::Put(request), ResponseOp::Put(outline)) => {
                    ResponseOp::Put(self.put(request, outline)?)
                }
                (RequestOp::DeleteRange(request), ResponseOp::DeleteRange(outline)) => {
                    ResponseOp::DeleteRange(self.delete(request, outline)?)
                }
                (RequestOp::Txn(request), ResponseOp::Txn(outline)) => {
                    ResponseOp::Txn(self.txn(request, outline)?)
                }
                _ => panic!("the outline belongs to another transaction"),
            });
        }
        Ok(TxnResponse { responses, ..*outline })
    }

    /// Reads a range as the current step of the transaction saw it, including the changes of
    /// earlier steps.
    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, ExecError> {
        let (seen, cut) = if self.past_changes == self.all_changes {
            (self.revision, None)
        } else if self.past_changes == 0 {
            (self.revision - 1, None)
        } else {
            (self.revision, Some(Change { main: self.revision, sub: self.past_changes - 1 }))
        };

        let revision = if request.revision > 0 { request.revision } else { Revision(seen) };
        let request = RangeRequest { revision, ..request.clone() };

        let response = range(Snapshot { cut, ..self.after }, &request, self.memory)?;
        Ok(RangeResponse { revision: Revision(seen), ..response })
    }

    fn put(
        &mut self,
        request: &PutRequest,
        outline: &PutResponse,
    ) -> Result<PutResponse, ExecError> {
        let prev_kv = if request.prev_kv { self.ended_versions(1)?.pop() } else { None };
        self.past_changes += 1;
        Ok(PutResponse { prev_kv, ..*outline })
    }

    fn delete(
        &mut self,
        request: &DeleteRangeRequest,
        outline: &DeleteRangeResponse,
    ) -> Result<DeleteRangeResponse, ExecError> {
        let deleted = outline.deleted as u32;
        let prev_kvs = if request.prev_kv { self.ended_versions(deleted)? } else { Vec::new() };
        self.past_changes += deleted;
        Ok(DeleteRangeResponse { prev_kvs, ..*outline })
    }

    /// The versions that the next `count` changes have replaced or deleted.
    fn ended_versions(&mut self, count: u32) -> Result<Vec<KeyValue>, ExecError> {
        let view = self.after.view;
        let first = Change { main: self.revision, sub: self.past_changes };
        let mut kvs = Vec::new();

        for change in changes(view, first, self.revision).take(count as usize) {
            let change = change?;
            let Some(previous) = change.previous else { continue };
            let version = version_at(view, previous.written)?;
            self.count(version.memory_bytes(&change.key))?;
            kvs.push(version.to_kv(view, &change.key)?);
        }
        Ok(kvs)
    }

    fn count(&mut self, bytes: u64) -> Result<(), KvError> {
        if self.memory.add(bytes) { Ok(()) } else { Err(KvError::TooLarge) }
    }
}

/// How many keys a transaction has written or deleted.
fn count_changes(response: &TxnResponse) -> u32 {
    let of_step = |step: &ResponseOp| match step {
        ResponseOp::Range(_) => 0,
        ResponseOp::Put(_) => 1,
        ResponseOp::DeleteRange(response) => response.deleted as u32,
        ResponseOp::Txn(response) => count_changes(response),
    };
    response.responses.iter().map(of_step).sum()
}
