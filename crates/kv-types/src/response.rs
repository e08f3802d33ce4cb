//! Responses. Each one carries the revision that etcd puts in its header.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use crate::ids::{LeaseId, Revision};

/// The charge for reading a key, in addition to its length.
pub const READ_ROW_OVERHEAD: u64 = 128;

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
    #[inline]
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

/// The response to a compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactResponse {
    /// The latest revision.
    pub revision: Revision,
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

/// The granted and the remaining TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The granted TTL. If a renewal took longer than an election timeout, this is reduced to the
    /// time that the lease is still guaranteed to last.
    pub ttl: Duration,
    /// How long the lease has left, unless it is renewed.
    pub remaining: Duration,
}
