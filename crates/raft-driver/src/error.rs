//! The errors that stop a driver, or prevent its start.

use raft_core::{NodeId, Position, RestoreError};
use raft_storage::StorageError;

use crate::config::InvalidLimit;

/// A write failed, or the state needs entries that cannot be read. After a failed write the
/// contents of the disk are unknown, so nothing may be acknowledged any more. The process
/// ends, and waiting clients get the error that the outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The log cannot be written.
    #[error("the log cannot be written: {0}; repair the disk and restart the node")]
    Log(StorageError),
    /// Entries that the state lacks cannot be read from the log.
    #[error("the log cannot be read, and the state machine needs it: {0}")]
    Unreadable(StorageError),
    /// The state cannot be written.
    #[error("the state cannot be written: {0}; repair the disk and restart the node")]
    State(StorageError),
    /// An entry or a snapshot was written by a later version, which this one does not know.
    #[error("{0}")]
    Outdated(StorageError),
    /// A received snapshot cannot become this node's newest one, so it cannot be installed.
    #[error("the received snapshot cannot be kept: {0}; repair the disk and restart the node")]
    Snapshots(StorageError),
}

/// Why a node cannot start from what its disks hold.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// With this limit, messages would be too large for other nodes.
    #[error(transparent)]
    Limit(#[from] InvalidLimit),
    /// A disk operation failed, or the contents are damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Log, state and snapshots contradict each other, or a setting is invalid.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The system refuses to start a thread.
    #[error("a thread cannot be started: {0}; raise the limit of threads")]
    Thread(std::io::Error),
    /// The state was made from other entries than those in the log.
    #[error(
        "the state has applied entry {applied}, but the log holds another one there: \
         state and log are not of the same member; remove this member and add it anew"
    )]
    StateOfAnotherLog {
        /// The last entry that the state has applied.
        applied: Position,
    },
    /// A node that was removed, or has not joined yet, cannot be the start of a new cluster.
    #[error(
        "no new cluster can be made of member {0:x}: it is no member by its own log, for it was \
         removed or has not caught up since it was added; take another member's directory"
    )]
    NotAMember(NodeId),
}
