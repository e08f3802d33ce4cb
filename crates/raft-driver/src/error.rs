//! Errors that stop a driver or keep it from starting.

use balsa_raft_core::{LogId, NodeId, RestoreError};
use balsa_raft_storage::StorageError;

use crate::config::InvalidLimit;

/// An error after which the node must stop: a write failed, or the state machine needs entries that
/// cannot be read.
///
/// After a failed write the disk's contents are unknown, so nothing more may be acknowledged. The
/// process exits, and waiting clients are told that the outcome is unknown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FatalError {
    /// The log cannot be written.
    #[error("the log cannot be written: {0}; repair the disk and restart the node")]
    Log(StorageError),
    /// The state machine needs entries that cannot be read from the log.
    #[error("the log cannot be read, and the state machine needs it: {0}")]
    Unreadable(StorageError),
    /// The state cannot be written.
    #[error("the state cannot be written: {0}; repair the disk and restart the node")]
    State(StorageError),
    /// An entry or a snapshot was written by a newer version, in an unknown format.
    #[error("{0}")]
    Outdated(StorageError),
    /// A received snapshot cannot be saved as this node's current snapshot, so it cannot be
    /// installed.
    #[error("the received snapshot cannot be saved: {0}; repair the disk and restart the node")]
    Snapshots(StorageError),
}

impl FatalError {
    /// Describes the damage if this error was caused by damaged data, and otherwise returns `None`.
    pub fn damage(&self) -> Option<String> {
        let (Self::Log(error) | Self::Unreadable(error) | Self::State(error)) = self else {
            return None;
        };
        error.damage()
    }
}

/// Why a node cannot start from its stores.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A configured limit is out of range.
    #[error(transparent)]
    Limit(#[from] InvalidLimit),
    /// A disk operation failed, or data is corrupt.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The log, state and snapshots are inconsistent, or a setting is invalid.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The operating system could not spawn a thread.
    #[error("cannot spawn a thread: {0}; raise the thread limit")]
    Thread(std::io::Error),
    /// The state was built from different entries than those in the log.
    #[error(
        "the state has applied entry {applied}, but the log has a different entry at that index: \
         state and log belong to different members; \
         if the other members have a quorum, remove this member and add it again"
    )]
    StateOfAnotherLog {
        /// The last entry that the state has applied.
        applied: LogId,
    },
    /// A new cluster cannot be forced from this node, because the node was removed or has not
    /// finished joining.
    #[error(
        "cannot force a new cluster from member {0:x}: its own log does not list it as a member, \
         because it was removed, or was added and has not caught up yet; use another member's data \
         directory"
    )]
    NotAMember(NodeId),
}

impl OpenError {
    /// Describes the damage if this error was caused by damaged data, and otherwise returns `None`.
    pub fn damage(&self) -> Option<String> {
        match self {
            Self::Storage(error) => error.damage(),
            Self::Restore(RestoreError::Config(_)) => None,
            Self::Restore(_) | Self::StateOfAnotherLog { .. } => Some(self.to_string()),
            Self::Limit(_) | Self::Thread(_) | Self::NotAMember(_) => None,
        }
    }
}
