//! The error of every call of a client.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use balsa_raft_core::ChangeRejection;

use crate::auth::AuthError;
use crate::ids::Revision;
use crate::rejection::KvError;

/// Text that appears in the cancel reason when a watch is cancelled because a single revision is
/// too large to send. Clients can match on it.
pub const REVISION_TOO_LARGE: &str = "the events of one revision exceed";

/// Why a request failed. [`Error::is_outcome_unknown`] tells whether a write may have happened.
///
/// Where etcd has a message for an error, Balsa uses the same message without the prefix
/// `etcdserver: `. The gRPC API adds the prefix, and its clients match on the result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store rejected the request. The [`KvError`] says why.
    #[error(transparent)]
    Request(#[from] KvError),
    /// The request exceeds the size limit.
    #[error("request is too large")]
    TooLarge,
    /// The write was executed, but its response exceeds the size limit.
    #[error(
        "the write is done, in revision {revision}, but what it reads is too large for a \
         response: read those keys in a separate request"
    )]
    ResponseTooLarge {
        /// The revision of the store after the write.
        revision: Revision,
    },
    /// The response to a read does not fit in this member's memory for responses.
    #[error(
        "the response would take more than about {limit} bytes, the most that this member has \
         memory for: use pagination (a limit)"
    )]
    ReadTooLarge {
        /// The size of the largest response, in bytes. Each key counts an extra 128 bytes.
        limit: u64,
    },
    /// A watch has ended, because the events of a single revision do not fit in this member's
    /// memory for responses.
    #[error(
        "{} what this member's memory limit allows: read the keys again with pagination or \
         RangeStream, and watch from there",
        REVISION_TOO_LARGE
    )]
    EventsTooLarge,
    /// The node is at its limit of requests. Nothing was done; retry later.
    #[error("too many requests")]
    TooManyRequests,
    /// There is no leader. Nothing was done.
    #[error("no leader")]
    NoLeader,
    /// The leader changed during the request. A write may have been executed.
    #[error("leader changed")]
    LeaderChanged,
    /// The request timed out. A write may have been executed.
    #[error("request timed out")]
    TimedOut,
    /// The lease ended while its key waited for a lock. The message is that of etcd's Go client.
    #[error("mutex: session is expired")]
    LockLost,
    /// The client no longer holds the lock or the leadership that it won in an election, so nothing
    /// was written. The message is that of etcd's Go client.
    #[error("election: not leader")]
    NotElected,
    /// The node is stopping. A write may have been executed.
    #[error("server stopped")]
    Stopped,
    /// The membership change was rejected. Nothing was done.
    #[error("{}", etcd_message(*.0))]
    Members(ChangeRejection),
    /// The membership change may have taken effect, or may still do so. It is safe to repeat: if
    /// both attempts are executed, the second is rejected or has no effect.
    #[error("request timed out")]
    ChangeUnknown,
    /// Only the leader can do this. Nothing was done.
    #[error("not leader")]
    NotLeader,
    /// The node that should become the leader is not a voter. Nothing was done.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The new leader did not take over in time. It may still do so.
    #[error("request timed out, leader transfer took too long")]
    TransferTimedOut,
    /// Defragmentation needs temporary disk space, and there is too little.
    #[error("the disk has too little free space for defragmentation; free some space first")]
    NoSpaceToReclaim,
    /// The state is in memory, and has reached its default quota. Nothing
    /// was done. Reads, deletes and compactions still work. Clients of etcd's API get
    /// [`KvError::NoSpace`] instead.
    #[error(
        "the keys and their history have reached the quota of a state in memory: compact the \
         history, and set `auto_compaction` to keep it short; for more data, raise `memory_limit` \
         or `quota_bytes`, or keep the state in RocksDB"
    )]
    MemoryFull,
    /// Some members do not support this kind of request yet. Nothing was done.
    #[error(
        "this request needs format version {format_version}: all members must run a release that \
         supports it, and no member may be limited to a lower format version"
    )]
    NeedsUpgrade {
        /// The format version of the request.
        format_version: u32,
    },
    /// The disk failed, or its data is corrupt. This contains a `StorageError`.
    #[error(transparent)]
    Storage(SharedError),
    /// Something else on this node failed, such as its random number generator. Nothing was done.
    #[error(transparent)]
    Internal(SharedError),
    /// A remote client could not deliver the request to any member in time. Nothing was done.
    #[error(transparent)]
    Unreachable(SharedError),
    /// The connection of a remote client broke before the response arrived. A write may have been
    /// executed.
    #[error(transparent)]
    ConnectionLost(SharedError),
    /// A remote member returned an error that has no variant of its own. A write may have been
    /// executed.
    #[error(transparent)]
    Remote(SharedError),
    /// A remote watch has ended, because the cluster no longer has the history that the watch has
    /// seen.
    #[error(
        "the cluster was restored from a backup or replaced: read the keys again, and watch from \
         there"
    )]
    HistoryChanged,
}

/// The cause of an [`Error`]. It dereferences to the original error, which can be downcast. Two
/// values are equal only if one is a clone of the other.
#[derive(Clone, Debug)]
pub struct SharedError(Arc<dyn std::error::Error + Send + Sync>);

impl SharedError {
    /// Wraps an error.
    pub fn new(error: impl std::error::Error + Send + Sync + 'static) -> SharedError {
        SharedError(Arc::new(error))
    }
}

impl Deref for SharedError {
    type Target = dyn std::error::Error + Send + Sync + 'static;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Display for SharedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl std::error::Error for SharedError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source()
    }
}

impl PartialEq for SharedError {
    fn eq(&self, other: &SharedError) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedError {}

impl Error {
    /// Whether a write that failed with this error may have taken effect, or may still do so. If
    /// not, it was rejected and has changed nothing.
    ///
    /// Reading the key does not tell you whether the write happened, because the write can still
    /// commit after the read. Instead, retry the write if applying it twice is harmless.
    ///
    /// If it is not harmless, send the write as a transaction that compares the key's mod revision,
    /// and retry that same transaction. At most one of the attempts then succeeds.
    ///
    /// This method also returns true for [`Error::ResponseTooLarge`], where the write was executed
    /// and only its result is unknown.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Error::LeaderChanged
            | Error::TimedOut
            | Error::Stopped
            | Error::ChangeUnknown
            | Error::ConnectionLost(_)
            | Error::Remote(_)
            | Error::TransferTimedOut => true,
            // A large response is read after its write is applied, so these errors can follow a
            // successful write.
            Error::ResponseTooLarge { .. } | Error::Storage(_) => true,
            Error::Request(_)
            | Error::TooLarge
            | Error::ReadTooLarge { .. }
            | Error::EventsTooLarge
            | Error::TooManyRequests
            | Error::NoLeader
            | Error::LockLost
            | Error::NotElected
            | Error::Members(_)
            | Error::NotLeader
            | Error::BadTransferee
            | Error::NoSpaceToReclaim
            | Error::MemoryFull
            | Error::NeedsUpgrade { .. }
            | Error::Unreachable(_)
            | Error::HistoryChanged
            | Error::Internal(_) => false,
        }
    }

    /// Wraps the cause of an [`Error::Storage`].
    pub fn storage(source: impl std::error::Error + Send + Sync + 'static) -> Error {
        Error::Storage(SharedError::new(source))
    }

    /// Wraps the cause of an [`Error::Internal`].
    pub fn internal(source: impl std::error::Error + Send + Sync + 'static) -> Error {
        Error::Internal(SharedError::new(source))
    }

    /// Returns the [`AuthError`], if the request failed authentication or authorization, or was an
    /// invalid change to users or roles.
    pub fn auth(&self) -> Option<AuthError> {
        match self {
            Error::Request(KvError::Auth(error)) => Some(*error),
            _ => None,
        }
    }
}

impl From<AuthError> for Error {
    fn from(error: AuthError) -> Error {
        Error::Request(error.into())
    }
}

/// etcd's message for a rejected membership change. Clients match on it.
#[warn(clippy::wildcard_enum_match_arm)]
fn etcd_message(rejection: ChangeRejection) -> &'static str {
    match rejection {
        ChangeRejection::BadUrls => "given member URLs are invalid",
        ChangeRejection::PeerUrlExists => "Peer URLs already exists",
        ChangeRejection::MemberExists => "member ID already exist",
        ChangeRejection::MemberNotFound => "member not found",
        ChangeRejection::NotLearner => "can only promote a learner member",
        ChangeRejection::LearnerNotReady => {
            "can only promote a learner member which is in sync with leader"
        }
        ChangeRejection::TooManyLearners => "too many learner members in cluster",
        ChangeRejection::NotEnoughStarted => {
            "re-configuration failed due to not enough started members"
        }
        ChangeRejection::LastVoter => "the only member with a vote cannot be removed",
        ChangeRejection::Unhealthy => "unhealthy cluster",
        _ => "the membership change was rejected",
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error as _;
    use std::io;

    use super::*;

    #[test]
    fn a_cause_is_printed_once_and_can_be_downcast() {
        let error = Error::storage(io::Error::other("the disk is gone"));
        assert_eq!(error.to_string(), "the disk is gone");
        assert!(error.source().is_none());

        let Error::Storage(cause) = &error else { panic!("{error:?}") };
        assert!(cause.is::<io::Error>());
    }
}
