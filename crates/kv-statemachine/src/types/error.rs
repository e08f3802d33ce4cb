//! Request and read errors.

use balsa_raft_storage::StorageError;

use crate::types::auth::AuthError;
use crate::types::standby::StandbyError;

/// Why a request was rejected. Every node rejects it the same way. Clients compare the
/// messages, so they are etcd's, without the prefix `etcdserver: ` that the gRPC API adds. Each
/// variant's description ends with its gRPC status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum KvError {
    /// A key is empty. Invalid argument.
    #[error("key is not provided")]
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a missing key, or an empty transaction step. Invalid
    /// argument.
    #[error("key not found")]
    KeyNotFound,
    /// A value together with `ignore_value`. Invalid argument.
    #[error("value is provided")]
    ValueProvided,
    /// A lease together with `ignore_lease`. Invalid argument.
    #[error("lease is provided")]
    LeaseProvided,
    /// The request would compare, delete, replace or read more than the [`limits`](crate::limits)
    /// allow. etcd has no such limits. Invalid argument.
    #[error("request is too large")]
    TooLarge,
    /// [`KvError::TooLarge`] for a deletion outside a transaction. Invalid argument.
    #[error("request is too large: delete smaller ranges, one after the other")]
    DeletionTooLarge,
    /// A transaction with too many steps. Invalid argument.
    #[error("too many operations in txn request")]
    TooManyOps,
    /// A transaction that writes a key twice. Invalid argument.
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    /// An unknown sort order or target. Invalid argument.
    #[error("invalid sort option")]
    InvalidSortOption,
    /// A revision below the last compaction. Out of range.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    /// A revision that does not exist yet. Out of range.
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    /// A watch on an empty range. Invalid argument.
    #[error("mvcc: watcher range is empty")]
    EmptyWatchRange,
    /// Another watch on the stream already has the requested id. Invalid argument.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateWatchId,
    /// This member's watches use too much memory. etcd has no such limit. Resource exhausted.
    #[error("too many watchers")]
    TooManyWatchers,
    /// A lease that does not exist. Not found.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A new lease with the id of an existing one. Failed precondition.
    #[error("lease already exists")]
    LeaseExists,
    /// A lease with a TTL above [`MAX_LEASE_TTL_SECONDS`](crate::limits::MAX_LEASE_TTL_SECONDS).
    /// Out of range.
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// A put that would give its lease more keys than one revision can delete. etcd has no such
    /// limit. Invalid argument.
    #[error("request is too large: the lease has too many keys, use another one")]
    LeaseTooLarge,
    /// A member that is not in the cluster. Not found.
    #[error("member not found")]
    MemberNotFound,
    /// A put while a member is low on space. Resource exhausted.
    #[error("mvcc: database space exceeded")]
    NoSpace,
    /// A write while a member's data is corrupt. Data loss.
    #[error("corrupt cluster")]
    Corrupt,
    /// The caller is not authorized, or an auth change is invalid. The status depends on the cause.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The request does not fit the cluster's state as a standby. etcd has no standbys. Failed
    /// precondition.
    #[error(transparent)]
    Standby(#[from] StandbyError),
    /// A command that cannot be decoded. Invalid argument.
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
