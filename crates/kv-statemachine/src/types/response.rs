//! Responses. Each one carries the revision that etcd puts in its header.

use std::fmt;
use std::time::Duration;

use balsa_raft_core::Index;
use bytes::Bytes;

use crate::types::alarm::Alarm;
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::standby::StandbyStatus;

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
            Response::Txn(response) => response.memory_bytes(),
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

/// A key with its value and metadata at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The revision at which the key was last created.
    pub create_revision: Revision,
    /// The revision at which the key was last written.
    pub mod_revision: Revision,
    /// The number of writes since the key was last created, including the first.
    pub version: i64,
    /// The value.
    pub value: Bytes,
    /// The lease that the key is attached to, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl KeyValue {
    /// The memory that this takes in a response, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        READ_ROW_OVERHEAD + (self.key.len() + self.value.len()) as u64
    }
}

impl fmt::Display for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}={} create={} mod={} version={}",
            self.key.escape_ascii(),
            self.value.escape_ascii(),
            self.create_revision,
            self.mod_revision,
            self.version
        )?;
        if self.lease != LeaseId::NONE {
            write!(f, " lease={:x}", self.lease)?;
        }
        Ok(())
    }
}

/// The response to a [`RangeRequest`](crate::RangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeResponse {
    /// The latest revision at the time of the read, whichever revision was requested.
    pub revision: Revision,
    /// The keys.
    pub kvs: Vec<KeyValue>,
    /// Whether there are more keys than the limit.
    pub more: bool,
    /// The number of keys in the range, regardless of limit and filters.
    pub count: i64,
}

/// The response to a [`PutRequest`](crate::PutRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: Revision,
    /// The previous version, if it was requested and existed.
    pub prev_kv: Option<KeyValue>,
}

/// The response to a [`DeleteRangeRequest`](crate::DeleteRangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeResponse {
    /// The revision of the write, or the latest one if there was nothing to delete.
    pub revision: Revision,
    /// How many keys were deleted.
    pub deleted: i64,
    /// The deleted versions, if they were requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// The response to a [`TxnRequest`](crate::TxnRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnResponse {
    /// The revision after the transaction; 0 in a nested one, as in etcd.
    pub revision: Revision,
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// One response for each step of the branch taken, in order.
    pub responses: Vec<ResponseOp>,
}

/// The response to one step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResponseOp {
    /// The response to a range.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a nested transaction.
    Txn(TxnResponse),
}

/// The response to a [`CompactRequest`](crate::CompactRequest).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactResponse {
    /// The latest revision.
    pub revision: Revision,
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

/// The response to a [`GrantLeaseRequest`](crate::GrantLeaseRequest).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct GrantLeaseResponse {
    /// The latest revision.
    pub revision: Revision,
    /// The id of the lease.
    pub lease: LeaseId,
    /// The granted TTL, in seconds.
    pub ttl_seconds: i64,
}

/// A hash of versions, compatible with etcd's `HashKV`: etcd and Balsa stores that applied the same
/// writes have the same hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HashKv {
    /// The latest revision at the time the hash was computed.
    pub revision: Revision,
    /// The hash.
    pub hash: u32,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: Revision,
    /// The revision up to which versions were hashed.
    pub hash_revision: Revision,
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

impl TxnResponse {
    fn memory_bytes(&self) -> u64 {
        let of_step = |step: &ResponseOp| match step {
            ResponseOp::Range(response) => memory_bytes(&response.kvs),
            ResponseOp::Put(response) => memory_bytes(response.prev_kv.as_slice()),
            ResponseOp::DeleteRange(response) => memory_bytes(&response.prev_kvs),
            ResponseOp::Txn(response) => response.memory_bytes(),
        };
        self.responses.iter().map(|step| READ_ROW_OVERHEAD + of_step(step)).sum()
    }
}

fn memory_bytes(kvs: &[KeyValue]) -> u64 {
    kvs.iter().map(KeyValue::memory_bytes).sum()
}
