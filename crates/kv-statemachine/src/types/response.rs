//! Replies and responses. Each response has the revision that etcd puts into its header.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use raft_core::Index;

use crate::types::alarm::Alarm;
use crate::types::error::KvError;

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reply {
    /// The outcome. If it is an error, the command changed nothing.
    pub outcome: Result<Response, KvError>,
}

/// The response to a command that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// To a put.
    Put(PutResponse),
    /// To a deletion.
    DeleteRange(DeleteRangeResponse),
    /// To a transaction.
    Txn(TxnResponse),
    /// To a deletion or a transaction that was applied, but whose full response would exceed the
    /// limit.
    TooLarge {
        /// The revision after it.
        revision: i64,
    },
    /// To a compaction.
    Compact(CompactResponse),
    /// To setting a member's attributes.
    MemberAttributes,
    /// To an alarm request: the alarm, if it is raised now or was cleared.
    Alarm(Option<Alarm>),
    /// To the grant of a lease.
    GrantLease(GrantLeaseResponse),
    /// To the revocation of a lease.
    RevokeLease {
        /// The revision after it.
        revision: i64,
    },
    /// To the renewal of a lease through the log.
    RenewLease,
    /// To a leader's measurement of time.
    LeaseTime {
        /// Whether it changed anything.
        has_effect: bool,
    },
    /// To a change of users, roles or permissions.
    Auth,
    /// To a login: the index of its entry.
    Login(Index),
}

impl Response {
    /// The revision for the response header, if there is one.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Response::Put(response) => Some(response.revision),
            Response::DeleteRange(response) => Some(response.revision),
            Response::Txn(response) => Some(response.revision),
            Response::TooLarge { revision } => Some(*revision),
            Response::Compact(response) => Some(response.revision),
            Response::GrantLease(response) => Some(response.revision),
            Response::RevokeLease { revision } => Some(*revision),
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
    /// The revision of its last creation.
    pub create_revision: i64,
    /// The revision of its last write.
    pub mod_revision: i64,
    /// How often it was written since its last creation. The creation counts too.
    pub version: i64,
    /// Its value.
    pub value: Bytes,
    /// The lease that it is attached to; 0: none.
    pub lease: i64,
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
        if self.lease != 0 {
            write!(f, " lease={:x}", self.lease)?;
        }
        Ok(())
    }
}

/// The answer to a [`RangeRequest`](crate::RangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeResponse {
    /// The latest revision at the time of the read, whichever revision was requested.
    pub revision: i64,
    /// The keys.
    pub kvs: Vec<KeyValue>,
    /// Whether there are more keys than the limit.
    pub more: bool,
    /// The number of keys in the range, regardless of limit and filters.
    pub count: i64,
}

/// The answer to a [`PutRequest`](crate::PutRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: i64,
    /// The previous version, if it was requested and existed.
    pub prev_kv: Option<KeyValue>,
}

/// The answer to a [`DeleteRangeRequest`](crate::DeleteRangeRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeResponse {
    /// The revision of the write, or the latest one if there was nothing to delete.
    pub revision: i64,
    /// How many keys were deleted.
    pub deleted: i64,
    /// The deleted versions, if they were requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// The answer to a [`TxnRequest`](crate::TxnRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnResponse {
    /// The revision after the transaction; 0 in a nested one, as in etcd.
    pub revision: i64,
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// One response for each step of the branch taken, in order.
    pub responses: Vec<ResponseOp>,
}

/// The answer to one step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResponseOp {
    /// To a range.
    Range(RangeResponse),
    /// To a put.
    Put(PutResponse),
    /// To a deletion.
    DeleteRange(DeleteRangeResponse),
    /// To a nested transaction.
    Txn(TxnResponse),
}

/// The answer to a [`CompactRequest`](crate::CompactRequest).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactResponse {
    /// The latest revision.
    pub revision: i64,
}

/// A lease that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    /// Its id.
    pub id: i64,
    /// The granted TTL, in seconds.
    pub ttl_seconds: i64,
    /// The index of the entry that granted it.
    pub granted_at: Index,
    /// The index of the entry that renewed it last, or granted it. Only long leases are renewed by
    /// entries.
    pub renewed_at: Index,
    /// The ticks of the replicated clock when that entry was applied.
    pub(crate) tick: u64,
    /// The size of its keys as a deletion counts them. At most [`MAX_LEASE_BYTES`](super::limits::MAX_LEASE_BYTES).
    pub(crate) bytes: u64,
}

impl Lease {
    /// The granted TTL.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl_seconds.unsigned_abs())
    }
}

/// The answer to a [`GrantLeaseRequest`](crate::GrantLeaseRequest).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct GrantLeaseResponse {
    /// The latest revision.
    pub revision: i64,
    /// The id of the lease.
    pub lease: i64,
    /// The granted TTL, in seconds.
    pub ttl_seconds: i64,
}

/// A hash of versions, equal to etcd's `HashKV`: stores that applied the same writes have the same
/// hash, whether they are etcd's or this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HashKv {
    /// The latest revision when it was computed.
    pub revision: i64,
    /// The hash.
    pub hash: u32,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    /// The revision up to which versions were hashed.
    pub hash_revision: i64,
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
