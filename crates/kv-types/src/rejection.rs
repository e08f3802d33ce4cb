//! The reasons for which the store rejects a request.

use crate::auth::AuthError;

/// Why a request was rejected.
///
/// Clients match on the messages, so they are the same as etcd's, without the prefix `etcdserver: `
/// that the gRPC API adds. Each variant's description ends with its gRPC status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// A key is empty. gRPC status: `InvalidArgument`.
    #[error("key is not provided")]
    EmptyKey,
    /// A put has `ignore_value` or `ignore_lease`, but its key does not exist. As in etcd, an empty
    /// transaction step gets this error too. gRPC status: `InvalidArgument`.
    #[error("key not found")]
    KeyNotFound,
    /// A put has both a value and `ignore_value`. gRPC status: `InvalidArgument`.
    #[error("value is provided")]
    ValueProvided,
    /// A put has both a lease and `ignore_lease`. gRPC status: `InvalidArgument`.
    #[error("lease is provided")]
    LeaseProvided,
    /// The request would compare, delete, replace or read more than the store's limits
    /// allow. etcd has no such limits. gRPC status: `InvalidArgument`.
    #[error("request is too large")]
    TooLarge,
    /// Like [`KvError::TooLarge`], for a deletion outside a transaction. gRPC status:
    /// `InvalidArgument`.
    #[error("request is too large: delete smaller ranges, one after the other")]
    DeletionTooLarge,
    /// A transaction has too many steps. gRPC status: `InvalidArgument`.
    #[error("too many operations in txn request")]
    TooManyOps,
    /// A transaction writes a key twice. gRPC status: `InvalidArgument`.
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or target is unknown. gRPC status: `InvalidArgument`.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// The revision is below the last compaction. gRPC status: `OutOfRange`.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// The revision does not exist yet. gRPC status: `OutOfRange`.
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    /// The key range of a watch is empty. gRPC status: `InvalidArgument`.
    #[error("mvcc: watcher range is empty")]
    EmptyWatchRange,
    /// Another watch on the stream already has the requested id. gRPC status: `InvalidArgument`.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateWatchId,
    /// This member's watches use too much memory. etcd has no such limit. gRPC status:
    /// `ResourceExhausted`.
    #[error("too many watchers")]
    TooManyWatchers,
    /// The lease does not exist. gRPC status: `NotFound`.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with the requested id already exists. gRPC status: `FailedPrecondition`.
    #[error("lease already exists")]
    LeaseExists,
    /// The TTL exceeds 9,000,000,000 seconds. gRPC status: `OutOfRange`.
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// A put would give its lease more keys than one revision can delete. etcd has no such limit.
    /// gRPC status: `InvalidArgument`.
    #[error("request is too large: the lease has too many keys, use another lease")]
    LeaseTooLarge,
    /// The member is not in the cluster. gRPC status: `NotFound`.
    #[error("member not found")]
    MemberNotFound,
    /// The write needs space, and the cluster has reached its quota or is low on disk space. gRPC
    /// status: `ResourceExhausted`.
    #[error("mvcc: database space exceeded")]
    NoSpace,
    /// Writes are rejected because a `CORRUPT` alarm is active. gRPC status: `DataLoss`.
    #[error("corrupt cluster")]
    Corrupt,
    /// The caller is not authorized, or an auth change is invalid. The status depends on the cause.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// A standby rejected the request, or a standby command was sent to an ordinary cluster. etcd
    /// has no standbys. gRPC status: `FailedPrecondition`.
    #[error(transparent)]
    Standby(#[from] StandbyError),
    /// A command in the log cannot be decoded. gRPC status: `InvalidArgument`.
    #[error("the command in the log cannot be decoded: the node that proposed it has a bug")]
    BadCommand,
}

/// Why a request that involves a standby was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum StandbyError {
    /// An ordinary write was sent to a standby.
    #[error("the cluster is a standby")]
    ReadOnly,
    /// A command for a standby was sent to a cluster that is not a standby.
    #[error("the cluster is not a standby")]
    NotStandby,
    /// The standby's data differs from its source's, so the replay has stopped.
    /// The standby's status describes the difference.
    #[error("the standby has diverged from its source")]
    Diverged,
    /// The replayed revisions come from a different archive or generation than the earlier
    /// revisions.
    #[error("the standby follows another archive or generation")]
    OtherGeneration,
    /// A replay would skip a revision, or a cutover's revision is not the standby's latest
    /// revision.
    #[error("the standby is at another revision")]
    OtherRevision,
    /// A promotion was requested, but no cutover is prepared at its revision.
    #[error("no cutover is prepared at this revision")]
    NotPrepared,
}
