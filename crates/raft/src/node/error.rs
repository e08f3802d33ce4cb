//! The errors of a [`ReplicatedNode`](super::ReplicatedNode)'s calls.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use crate::machine::{BoxError, UnresolvedWrite};
use balsa_raft_core::{NodeId, Rejection};
use balsa_raft_driver::request::{RejectReason, RequestError};
use balsa_raft_net::ChangeRejection;

use super::MAX_KEY_BYTES;
use balsa_raft_runtime::CallError;
use balsa_raft_runtime::with_causes;

/// Why a call failed.
///
/// | If | Then |
/// |---|---|
/// | [`is_retryable`](Self::is_retryable) | nothing was done; repeat the call later, on any node |
/// | [`is_outcome_unknown`](Self::is_outcome_unknown) | the write may have been applied, or may still be |
/// | [`ReplyUnavailable`](Self::ReplyUnavailable) | the write was applied once |
/// | any other error | nothing was done, and the same call would fail again |
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicationError {
    /// No leader was available within the [request timeout](crate::Builder::request_timeout).
    #[error("rejected: there is no leader; try again later")]
    NoLeader,
    /// The queues of this node or of the leader were full until the request timeout.
    #[error("rejected: too many requests are pending; try again later")]
    Overloaded,
    /// The request timeout has passed, and the call has changed nothing.
    #[error("rejected: request timed out; try again later")]
    TimedOut,
    /// This node has ended. [`wait`](super::ReplicatedNode::wait) tells why.
    #[error("rejected: the node has stopped; try another node")]
    Stopped,
    /// The call waits for this node to become a voter, but the node is a read replica.
    #[error("rejected: this node is a read replica, and never becomes a voter")]
    ReadReplica,
    /// Fewer than a majority of the voters have enough [free disk
    /// space](crate::config::StorageConfig::disk_reserve).
    ///
    /// Reads, and commands that [free space](crate::StateMachine::frees_space), still work.
    #[error(
        "rejected: the disk of member {member:x} is nearly full; free space on it, or delete data"
    )]
    DiskFull {
        /// One of the voters whose disk is nearly full. It may be this node.
        member: NodeId,
    },
    /// The reply table is full of idempotency keys that have not
    /// [expired](crate::Builder::key_window) yet. Only writes with a new key are rejected.
    #[error(
        "rejected: there is no room for another idempotency key; try again later, raise \
         `Builder::reply_table_bytes` or shorten `Builder::key_window`"
    )]
    TooManyKeys,
    /// A command is newer than the [cluster's version](super::ReplicatedNode::format_versions).
    #[error(
        "rejected: the command needs version {needed}, but the cluster has version {cluster}; all \
         members must be upgraded and connected, without a lower `ClusterConfig::max_format_version`"
    )]
    NeedsUpgrade {
        /// The [version of the command](crate::StateMachine::command_version).
        needed: u32,
        /// The version of the cluster.
        cluster: u32,
    },

    /// A member that runs an older program cannot decode the command, although `command_version`
    /// claims that its version supports the command. Writing the command would stop that member.
    #[error(
        "rejected: member {member:x}, which runs version {version}, {why}; return a later version \
         for this command from `command_version`, or add a `Migration::commands`"
    )]
    Incompatible {
        /// The member that cannot decode the command.
        member: NodeId,
        /// The version of its program.
        version: u32,
        /// The error that the member reported.
        why: String,
    },
    /// The encoded commands are too large.
    #[error(
        "rejected: write of {bytes} bytes exceeds the limit of {limit}; write less at once, or \
         raise `Builder::max_command_bytes`"
    )]
    TooLarge {
        /// The size of the encoded commands, in bytes.
        bytes: usize,
        /// See [`Builder::max_command_bytes`](crate::Builder::max_command_bytes).
        limit: usize,
    },
    /// An idempotency key is empty or too long.
    #[error("rejected: a key must have 1 to {MAX_KEY_BYTES} bytes, not {bytes}")]
    InvalidKey {
        /// The length of the key, in bytes.
        bytes: usize,
    },
    /// A command does not survive a round trip through its encoding.
    #[error("rejected: the command does not survive its encoding: {}", with_causes(.0))]
    Encoding(ErrorSource),
    /// The write to [resolve](super::ReplicatedNode::resolve) was sent to another cluster.
    #[error("rejected: the write was sent to another cluster; resolve it there")]
    OtherCluster,
    /// The leader has rejected the request.
    #[error("rejected: {0}")]
    Rejected(RejectReason),
    /// The leader has rejected a membership change.
    #[error("rejected: {0}")]
    ChangeRejected(ChangeRejection),
    /// No member can be added, because this node has no address at which a new member could reach
    /// it.
    #[error("rejected: this node does not listen for peers; start it with `Builder::address`")]
    NoPeerAddress,
    /// The address of the new member is invalid: the other members would be unable to connect to
    /// it. The string gives the reason.
    #[error("rejected: {0}")]
    InvalidAddress(String),
    /// [`take_snapshot`](super::ReplicatedNode::take_snapshot) has failed. The node keeps running.
    #[error("snapshot failed: {}", with_causes(.0))]
    Snapshot(ErrorSource),

    /// The cluster did not respond within the request timeout, or this node stopped. The request
    /// may have been executed, **or may still be executed later**. So even if a read does not show
    /// its effect, it is not safe to repeat the request.
    ///
    /// Pass the contained [`UnresolvedWrite`] to [`resolve`](super::ReplicatedNode::resolve) to
    /// learn the outcome. The value is `None` for a write with an idempotency key and for a
    /// membership change, both of which are safe to repeat. It is also `None` if the async runtime
    /// on which the write began has shut down.
    #[error(
        "the outcome is unknown: the request timed out, or the node stopped; repeat a write only \
         with its idempotency key, or after `resolve`"
    )]
    OutcomeUnknown(Option<UnresolvedWrite>),
    /// The write may have been applied, but it is older than the oldest record in the [reply
    /// table](crate::Builder::reply_table_bytes).
    ///
    /// The write will not be applied from now on, so a [read](super::ReplicatedNode::read) shows
    /// whether it took effect.
    #[error("the outcome is unknown: the write is older than the cluster's table of replies")]
    Expired,
    /// An earlier attempt applied the write, but its reply is not available.
    ///
    /// The reply was dropped to make room for others, cannot be encoded and decoded without loss,
    /// or was stored by a release with a different reply type.
    #[error("the write was applied, but its reply is no longer available")]
    ReplyUnavailable,
}

impl ReplicationError {
    /// Whether the call has changed nothing, and may succeed later or on another node.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            ReplicationError::NoLeader
                | ReplicationError::Overloaded
                | ReplicationError::TimedOut
                | ReplicationError::Stopped
                | ReplicationError::DiskFull { .. }
                | ReplicationError::TooManyKeys
                | ReplicationError::NeedsUpgrade { .. }
        )
    }

    /// Whether the write may have been applied. Writing its commands again could apply them twice.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, ReplicationError::OutcomeUnknown(_) | ReplicationError::Expired)
    }

    /// Derives the error for one caller from the error of a log entry that several callers share.
    /// `position` is the position of the caller's command in the entry.
    pub(super) fn for_command(&self, position: usize) -> ReplicationError {
        match self {
            ReplicationError::OutcomeUnknown(Some(write)) => {
                ReplicationError::OutcomeUnknown(Some(write.for_command(position)))
            }
            error => error.clone(),
        }
    }
}

impl From<CallError> for ReplicationError {
    fn from(error: CallError) -> ReplicationError {
        let reason = match error {
            CallError::TooMany(_) => return ReplicationError::Overloaded,
            CallError::Request(RequestError::Unknown(_)) => {
                return ReplicationError::OutcomeUnknown(None);
            }
            CallError::Request(RequestError::Rejected(reason)) => reason,
        };

        match reason {
            _ if error.lacks_leader() => ReplicationError::NoLeader,
            RejectReason::Core(Rejection::Overloaded) => ReplicationError::Overloaded,
            RejectReason::TimedOut => ReplicationError::TimedOut,
            RejectReason::Stopping => ReplicationError::Stopped,
            reason => ReplicationError::Rejected(reason),
        }
    }
}

/// The cause of a [`ReplicationError`]. Unlike a boxed error it can be cloned, and compared by its
/// message.
#[derive(Clone, Debug)]
pub struct ErrorSource(Arc<dyn Error + Send + Sync>);

impl ErrorSource {
    pub(super) fn new(error: Arc<dyn Error + Send + Sync>) -> ErrorSource {
        ErrorSource(error)
    }

    /// The original error, for `downcast_ref`.
    pub fn get_ref(&self) -> &(dyn Error + Send + Sync + 'static) {
        &*self.0
    }
}

impl From<BoxError> for ErrorSource {
    fn from(error: BoxError) -> ErrorSource {
        ErrorSource(error.into())
    }
}

impl fmt::Display for ErrorSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for ErrorSource {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

impl PartialEq for ErrorSource {
    fn eq(&self, other: &ErrorSource) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for ErrorSource {}
