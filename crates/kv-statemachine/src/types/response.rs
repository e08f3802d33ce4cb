//! Responses. Each one carries the revision that etcd puts in its header.

use std::fmt;
use std::time::Duration;

use balsa_raft_core::Index;

use crate::types::alarm::Alarm;
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::standby::StandbyStatus;

pub use balsa_kv_types::{
    CompactResponse, DeleteRangeResponse, GrantLeaseResponse, HashKv, KeyValue, PutResponse,
    RangeResponse, ResponseOp, TxnResponse,
};

/// The response to a command that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// A put succeeded.
    Put(PutResponse),
    /// A delete succeeded.
    DeleteRange(DeleteRangeResponse),
    /// A transaction ran.
    Txn(TxnResponse),
    /// A put, delete or transaction was applied, but its response was too large to build right
    /// away. This contains a response without keys and values. Pass it to
    /// [`KvView::read_deferred`](crate::KvView::read_deferred) to get the full response.
    Deferred(Box<Response>),
    /// A compaction took effect.
    Compact(CompactResponse),
    /// A member's attributes were set.
    MemberAttributes,
    /// An alarm request ran. Contains the alarm that the request has raised or cleared, if any.
    Alarm(Option<Alarm>),
    /// A lease was granted.
    GrantLease(GrantLeaseResponse),
    /// A lease was revoked.
    RevokeLease {
        /// The revision after the revocation.
        revision: Revision,
    },
    /// A lease was renewed through the log.
    RenewLease,
    /// A lease expiry or clock tick was applied.
    LeaseTime {
        /// Whether the event changed the state. A stale event is ignored.
        has_effect: bool,
    },
    /// Users, roles or permissions were changed.
    Auth,
    /// A login was applied. Contains the index of its entry.
    Login(Index),
    /// A command of a standby was applied.
    Standby(Box<StandbyStatus>),
}

impl Response {
    /// The memory that the keys and values in this response take, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        match self {
            Response::Put(response) => memory_bytes(response.prev_kv.as_slice()),
            Response::DeleteRange(response) => memory_bytes(&response.prev_kvs),
            Response::Txn(response) => txn_memory_bytes(response),
            _ => 0,
        }
    }

    /// The revision for the response header, if there is one.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Response::Put(response) => Some(response.revision),
            Response::DeleteRange(response) => Some(response.revision),
            Response::Txn(response) => Some(response.revision),
            Response::Deferred(outline) => outline.revision(),
            Response::Compact(response) => Some(response.revision),
            Response::GrantLease(response) => Some(response.revision),
            Response::RevokeLease { revision } => Some(*revision),
            Response::Standby(status) => Some(status.revision),
            Response::MemberAttributes
            | Response::Alarm(_)
            | Response::RenewLease
            | Response::LeaseTime { .. }
            | Response::Auth
            | Response::Login(_) => None,
        }
    }
}

/// A live lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// The lease id.
    pub id: LeaseId,
    /// The granted TTL, in seconds.
    pub ttl_seconds: i64,
    /// The index of the entry that granted the lease.
    pub granted_at: Index,
    /// The index of the entry that last renewed or granted the lease. Only long leases are renewed
    /// through the log.
    pub renewed_at: Index,
    /// The tick count of the replicated lease clock when the lease was last granted or renewed
    /// through the log.
    pub(crate) tick: u64,
    /// The total size of the lease's keys, counted in the same way as for the size limit of a
    /// delete. It never exceeds [`MAX_TOUCHED_BYTES`](super::limits::MAX_TOUCHED_BYTES).
    pub(crate) bytes: u64,
}

impl Lease {
    /// The granted TTL.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_seconds.unsigned_abs())
    }
}

/// A hash of the logical state. It is equal on all replicas that have applied the same entries,
/// regardless of how much compacted history each has removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StateHash(pub u128);

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

fn txn_memory_bytes(response: &TxnResponse) -> u64 {
    let of_step = |step: &ResponseOp| match step {
        ResponseOp::Range(response) => memory_bytes(&response.kvs),
        ResponseOp::Put(response) => memory_bytes(response.prev_kv.as_slice()),
        ResponseOp::DeleteRange(response) => memory_bytes(&response.prev_kvs),
        ResponseOp::Txn(response) => txn_memory_bytes(response),
    };
    response.responses.iter().map(|step| READ_ROW_OVERHEAD + of_step(step)).sum()
}

fn memory_bytes(kvs: &[KeyValue]) -> u64 {
    kvs.iter().map(KeyValue::memory_bytes).sum()
}
