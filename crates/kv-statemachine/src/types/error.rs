//! Request and read errors.

use balsa_raft_storage::StorageError;

use crate::types::auth::AuthError;
use crate::types::standby::StandbyError;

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
    /// The request would compare, delete, replace or read more than the [`limits`](crate::limits)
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
    /// The TTL exceeds [`MAX_LEASE_TTL_SECONDS`](crate::limits::MAX_LEASE_TTL_SECONDS). gRPC
    /// status: `OutOfRange`.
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

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The request is rejected.
    #[error(transparent)]
    Request(#[from] KvError),
    /// The transaction writes, so it has to go through the log.
    #[error("the transaction writes: propose it as a command instead of reading it")]
    NotReadOnly,
    /// The disk failed or its data is corrupt.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Why an internal operation failed: the request was rejected, or the disk failed.
#[derive(Debug)]
pub(crate) enum ExecError {
    Request(KvError),
    Storage(StorageError),
}

impl From<KvError> for ExecError {
    fn from(error: KvError) -> ExecError {
        ExecError::Request(error)
    }
}

impl From<AuthError> for ExecError {
    fn from(error: AuthError) -> ExecError {
        ExecError::Request(error.into())
    }
}

impl From<StandbyError> for ExecError {
    fn from(error: StandbyError) -> ExecError {
        ExecError::Request(error.into())
    }
}

impl From<StorageError> for ExecError {
    fn from(error: StorageError) -> ExecError {
        ExecError::Storage(error)
    }
}

impl From<ExecError> for ReadError {
    fn from(failed: ExecError) -> ReadError {
        match failed {
            ExecError::Request(error) => ReadError::Request(error),
            ExecError::Storage(error) => ReadError::Storage(error),
        }
    }
}
