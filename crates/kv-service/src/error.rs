//! The errors of a [`Client`](crate::Client).

use balsa_kv_statemachine::auth::AuthError;
use balsa_kv_statemachine::{KvError, ReadError};
use balsa_raft_driver::request::{IndeterminateReason, RejectReason, RequestError};
use balsa_raft_net::ChangeRejection;
use balsa_raft_replica::{CallError, lacks_leader};
use balsa_raft_storage::StorageError;

/// Why a request failed. Where etcd has a message for the error, this is that message without the
/// prefix `etcdserver: `. The gRPC API adds the prefix, and its clients match on the result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid, now and on every node.
    #[error(transparent)]
    Request(#[from] KvError),
    /// The request exceeds the size limit.
    #[error("request is too large")]
    TooLarge,
    /// The write was executed, but its response exceeds the size limit.
    #[error(
        "the write is done, in revision {revision}, but what it reads is too large for a \
         response: read it separately"
    )]
    ResponseTooLarge {
        /// The revision of the store after the write.
        revision: i64,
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
    /// A watch has ended, because its events of one revision do not fit in this member's memory for
    /// responses.
    #[error(
        "the events of one revision exceed what this member's memory limit allows: read the keys \
         again with pagination or RangeStream, and watch from there"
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
    /// The leadership after an election is lost, so nothing was written. The message is that of
    /// etcd's Go client.
    #[error("election: not leader")]
    NotElected,
    /// The node is stopping. A write may have been executed.
    #[error("server stopped")]
    Stopped,
    /// The membership change was rejected. Nothing was done.
    #[error("{}", etcd_message(*.0))]
    Members(ChangeRejection),
    /// The membership change may have been made, or may still be. Check the list of members before
    /// a retry.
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
    /// Not all members know this kind of request yet. Nothing was done.
    #[error(
        "this request needs format version {format_version}: all members must run a release that \
         knows it, with no lower maximum format version"
    )]
    NeedsUpgrade {
        /// The format version of the request.
        format_version: u32,
    },
    /// A read from the disk failed.
    #[error("{0}")]
    Storage(String),
}

impl Error {
    /// The reason, if the caller or a change of users was rejected.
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

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Error {
        Error::Storage(error.to_string())
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        match error {
            ReadError::Request(error) => Error::Request(error),
            error => Error::Storage(error.to_string()),
        }
    }
}

impl From<CallError> for Error {
    /// A request without a leader was retried until its timeout, so that is a timeout.
    fn from(error: CallError) -> Error {
        let error = match error {
            error if lacks_leader(error) => return Error::TimedOut,
            CallError::TooMany(_) => return Error::TooManyRequests,
            CallError::Request(error) => error,
        };

        match error {
            RequestError::NotDone(RejectReason::Rejected(_)) => Error::TooManyRequests,
            RequestError::NotDone(RejectReason::TooLarge) => Error::TooLarge,
            RequestError::NotDone(
                RejectReason::NoLeader | RejectReason::Replaced | RejectReason::TimedOut,
            )
            | RequestError::Unknown(
                IndeterminateReason::TimedOut | IndeterminateReason::SnapshotInstalled,
            ) => Error::TimedOut,
            RequestError::NotDone(RejectReason::Stopping)
            | RequestError::Unknown(IndeterminateReason::Stopping) => Error::Stopped,
        }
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
