//! Client requests, their responses, and admission of pending requests.

use std::collections::BTreeMap;
use std::fmt;

use balsa_raft_core::{Change, Entry, Index, LogId, NodeId, Rejection, Ticket, Time};
use bytes::Bytes;

use crate::config::DriverLimits;

/// The caller's id for a request. The response carries the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

impl fmt::Display for CallId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{}", self.0)
    }
}

/// A client's request. It gets exactly one [`Response`].
#[derive(Debug, PartialEq, Eq)]
pub struct Request {
    /// The request's id.
    pub call: CallId,
    /// When the client gets a timeout error.
    pub deadline: Time,
    /// The request itself.
    pub body: RequestBody,
}

/// The request itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// Replicate a command through the leader.
    Write {
        /// The version of the payload's encoding.
        format: u8,
        /// The command.
        payload: Bytes,
    },
    /// A linearizable read: respond once the state machine has applied all writes acknowledged
    /// before this request. The caller then reads the state machine directly.
    Read,
    /// Like [`RequestBody::Read`], but does not wait for the state machine. The response contains
    /// the most recently committed entries, which the state machine may not have applied yet. The
    /// caller combines them with what it reads from the state.
    ReadLog {
        /// The response leaves out the entries up to this index, because the caller already knows
        /// them.
        after: Index,
    },
    /// Replicate small commands, and respond as soon as all of them are committed, without waiting
    /// for the state machine. Only the leader accepts this request. If it fails, some of the
    /// commands may still be committed.
    Commit {
        /// The version of the payloads' encoding.
        format: u8,
        /// The commands. If the list is empty, the request times out.
        payloads: Vec<Bytes>,
    },
    /// Change the membership. Only the leader accepts this.
    ChangeMembership(Change),
    /// Transfer leadership to this voter. With `None`, the leader chooses the reachable voter that
    /// has applied the most entries. Only the leader accepts this.
    TransferLeadership(Option<NodeId>),
}

impl RequestBody {
    /// The bytes that count towards the admission limit: the size of the command for a `Write`, and
    /// 0 for all other requests.
    fn bytes(&self) -> u64 {
        match self {
            RequestBody::Write { payload, .. } => payload.len() as u64,
            RequestBody::Read
            | RequestBody::ReadLog { .. }
            | RequestBody::Commit { .. }
            | RequestBody::ChangeMembership(_)
            | RequestBody::TransferLeadership(_) => 0,
        }
    }

    /// Whether the request is exempt from admission control, so that it works even while the state
    /// machine is stalled and the queues are full. The caller must limit the number of such
    /// requests itself.
    fn is_urgent(&self) -> bool {
        matches!(self, RequestBody::ReadLog { .. } | RequestBody::Commit { .. })
    }
}

/// The response to a request.
#[derive(Debug, PartialEq, Eq)]
pub struct Response<R> {
    /// The request's id.
    pub call: CallId,
    /// The outcome.
    pub result: Result<Completion<R>, RequestError>,
}

/// A request whose deadline has passed while it waits for the state machine, which may be hung.
///
/// Give the client this error immediately. The request still gets its [`Response`] later, and
/// counts as pending until then. If it stopped counting now, new requests would be admitted, and
/// the queue of a hung state machine would grow without limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeout {
    /// The request's id.
    pub call: CallId,
    /// The error for its client.
    pub error: RequestError,
}

/// The result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion<R> {
    /// The command is durable on a majority and applied here.
    Written {
        /// The position of the command's entry in the log.
        position: LogId,
        /// The state machine's reply.
        reply: R,
    },
    /// The state machine may be read now. It has applied all entries up to this index.
    Readable(Index),
    /// The response to [`RequestBody::ReadLog`].
    Log(LogTail),
    /// The commands are durable on a majority. This is the log position of the last command.
    Committed(LogId),
    /// The membership change is committed.
    Changed(LogId),
    /// Leadership was transferred to the node with this id.
    Transferred(NodeId),
}

/// The most recently committed entries. The state machine may not have applied them yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogTail {
    /// Every write that was acknowledged before the request has at most this index.
    pub read_index: Index,
    /// Consecutive committed entries. The list lacks older entries that are no longer in memory. On
    /// a follower, it may also end before `read_index`.
    pub entries: Vec<Entry>,
}

/// Why a request failed. The variant tells the caller whether a retry is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not performed and never will be. The client may safely retry.
    #[error("rejected: {0}")]
    Rejected(RejectReason),
    /// The request may have been performed, or may still be performed later.
    ///
    /// Reading the state does not settle the question, since the request can still commit after the
    /// read. Retry only a request that is safe to repeat. Examples are a write that the state
    /// machine deduplicates, and a write that is conditional on the state that it changes.
    #[error("the outcome is unknown: {0}")]
    Unknown(IndeterminateReason),
}

/// The maximum size of a command, in bytes. A larger one would not fit into a message between
/// nodes, so its entry could not be replicated and no later entry could be committed.
pub const MAX_COMMAND_BYTES: usize = balsa_raft_net::codec::MAX_CONTENT_BYTES;

/// Why a request was definitely not performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// No leader is known.
    #[error("there is no leader; try again later")]
    NoLeader,
    /// The core rejected the request, on this node or on the leader.
    #[error("{0}")]
    Core(Rejection),
    /// Leadership changed before the request was committed, and the new leader's log does not
    /// contain it.
    #[error("its log entry was replaced by a later leader; try again")]
    Replaced,
    /// The command exceeds [`MAX_COMMAND_BYTES`].
    #[error("the command exceeds the maximum message size; split it into smaller writes")]
    TooLarge,
    /// The deadline has passed, and the request changed nothing.
    #[error("request timed out; try again later")]
    TimedOut,
    /// The node is stopping.
    #[error("the node is stopping; try another node")]
    Stopping,
}

/// Why the outcome of a request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndeterminateReason {
    /// The deadline has passed.
    #[error("request timed out")]
    TimedOut,
    /// This node's state was replaced by a snapshot, which may or may not include the write.
    #[error("this node has installed a snapshot, which may or may not include the write")]
    SnapshotInstalled,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// A client waiting for its response.
#[derive(Debug, PartialEq, Eq)]
pub struct Waiter {
    /// The node's id for the request.
    pub ticket: Ticket,
    /// The caller's id for the request.
    pub call: CallId,
}

impl Waiter {
    /// Builds this client's response.
    pub fn respond<R>(self, result: Result<Completion<R>, RequestError>) -> Response<R> {
        Response { call: self.call, result }
    }
}

/// The requests that have no response yet. Each is stored with a `C`, which identifies the caller
/// that waits for the response.
///
/// This type performs admission control: it limits the number of pending requests and the total
/// size of their commands. The core has separate limits, so an admitted request may still fail with
/// [`Rejection::Overloaded`].
#[derive(Debug)]
pub struct PendingCalls<C> {
    max_requests: u64,
    max_bytes: u64,
    /// The caller of each request, and the bytes of its command.
    calls: BTreeMap<CallId, (C, u64)>,
    bytes: u64,
}

/// Too many requests are pending. Retry once some have completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many requests: {requests} with a total of {bytes} bytes are pending; try again later")]
pub struct TooManyRequests {
    /// The number of pending requests.
    pub requests: u64,
    /// The bytes of their commands.
    pub bytes: u64,
}

impl<C> PendingCalls<C> {
    /// Starts with no pending requests.
    pub fn new(limits: &DriverLimits) -> PendingCalls<C> {
        PendingCalls {
            max_requests: limits.admitted_requests,
            max_bytes: limits.admitted_bytes,
            calls: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Admits a request if it fits within the limits. If no other request is pending, a command of
    /// any size is admitted, so that a large command is not rejected forever.
    /// [`RequestBody::ReadLog`] and [`RequestBody::Commit`] are always admitted.
    ///
    /// # Errors
    ///
    /// [`TooManyRequests`] if too many requests are pending.
    ///
    /// # Panics
    ///
    /// If a request with this id is already pending.
    pub fn admit(
        &mut self,
        call: CallId,
        body: &RequestBody,
        caller: C,
    ) -> Result<(), TooManyRequests> {
        let requests = self.count();
        let bytes = body.bytes();
        let fits =
            requests < self.max_requests && self.bytes.saturating_add(bytes) <= self.max_bytes;
        if !fits && requests > 0 && !body.is_urgent() {
            return Err(TooManyRequests { requests, bytes: self.bytes });
        }
        let before = self.calls.insert(call, (caller, bytes));
        assert!(before.is_none(), "request {call} is already pending");
        self.bytes += bytes;
        Ok(())
    }

    /// Removes a completed request. Returns its caller, if it was pending.
    pub fn complete(&mut self, call: CallId) -> Option<C> {
        let (caller, bytes) = self.calls.remove(&call)?;
        self.bytes -= bytes;
        Some(caller)
    }

    /// The caller of a pending request.
    pub fn caller_mut(&mut self, call: CallId) -> Option<&mut C> {
        self.calls.get_mut(&call).map(|(caller, _)| caller)
    }

    /// Whether any pending request has a command.
    pub fn has_commands(&self) -> bool {
        self.bytes > 0
    }

    /// The number of pending requests.
    pub fn count(&self) -> u64 {
        self.calls.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(admitted_requests: u64, admitted_bytes: u64) -> PendingCalls<&'static str> {
        let limits = DriverLimits { admitted_requests, admitted_bytes, ..DriverLimits::default() };
        PendingCalls::new(&limits)
    }

    fn write(bytes: usize) -> RequestBody {
        RequestBody::Write { format: 1, payload: vec![0; bytes].into() }
    }

    #[test]
    fn a_call_is_shown_by_its_number() {
        assert_eq!(CallId(7).to_string(), "c7");
    }

    #[test]
    fn too_many_requests_are_rejected() {
        let mut pending = pending(2, 100);
        assert_eq!(pending.admit(CallId(1), &write(1), "first"), Ok(()));
        assert_eq!(pending.admit(CallId(2), &write(1), "second"), Ok(()));
        let rejected = TooManyRequests { requests: 2, bytes: 2 };
        assert_eq!(pending.admit(CallId(3), &RequestBody::Read, "third"), Err(rejected));
        let urgent = RequestBody::ReadLog { after: Index::ZERO };
        assert_eq!(pending.admit(CallId(9), &urgent, "urgent"), Ok(()));
        assert_eq!(pending.complete(CallId(9)), Some("urgent"));
        assert_eq!(pending.complete(CallId(1)), Some("first"));
        assert_eq!(pending.complete(CallId(1)), None, "it was completed before");
        assert_eq!(pending.complete(CallId(3)), None, "it was rejected");
        assert_eq!(pending.admit(CallId(3), &RequestBody::Read, "third"), Ok(()));
        assert_eq!(pending.complete(CallId(2)), Some("second"));
        assert_eq!(pending.complete(CallId(3)), Some("third"));
        assert_eq!((pending.count(), pending.bytes), (0, 0));
    }

    #[test]
    fn too_many_bytes_are_rejected() {
        let mut pending = pending(10, 100);
        assert_eq!(pending.admit(CallId(1), &write(90), ""), Ok(()));
        assert!(pending.admit(CallId(2), &write(11), "").is_err());
        assert_eq!(pending.admit(CallId(2), &write(10), ""), Ok(()), "there is just enough room");
        pending.complete(CallId(1));
        assert_eq!(pending.bytes, 10);
    }

    #[test]
    fn a_request_larger_than_the_limit_is_admitted_alone() {
        let mut pending = pending(10, 100);
        assert_eq!(pending.admit(CallId(1), &write(1000), ""), Ok(()));
        assert!(pending.admit(CallId(2), &write(0), "").is_err());
        pending.complete(CallId(1));
        assert_eq!(pending.admit(CallId(2), &write(1), ""), Ok(()));
        assert!(pending.admit(CallId(3), &write(1000), "").is_err());
    }
}
