//! The persistent state from which a node starts.

use std::fmt;

use super::{LogSummary, SnapshotMeta};
use crate::types::{HardState, Index};

/// A node's persistent state, without the log entries. Entries are read on demand, so a long log
/// needs no extra memory at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistentState {
    /// The last hard state that was written; the default one on a new node.
    pub hard_state: HardState,
    /// The summary of the log. In a new cluster the log is empty.
    pub log: LogSummary,
    /// The state on disk has applied all entries up to here.
    pub applied: Index,
    /// The last index that is known to be committed. When the node starts, this index is raised to
    /// at least `applied`, and capped at the end of the log.
    pub committed: Index,
    /// The last index that the newest complete snapshot covers. Without a snapshot, this is the
    /// index before the log's first entry. It may be above `applied`, since the state on disk may
    /// be older than the snapshot.
    pub snapshot: Index,
}

impl PersistentState {
    /// The persistent state of a new node. Its log is empty, and continues from the position and
    /// the membership in `meta`.
    ///
    /// All initial members of a cluster must pass the same [`SnapshotMeta::bootstrap`] as `meta`. A
    /// node that joins later should pass the same `meta` too. If the joining node does not know the
    /// initial members, it passes `SnapshotMeta::default()`, which has no members. Such a node
    /// neither campaigns nor takes snapshots until the leader has sent it the membership.
    pub fn bootstrap(meta: SnapshotMeta) -> PersistentState {
        let index = meta.position.index;
        PersistentState {
            hard_state: HardState::default(),
            log: LogSummary::new(meta),
            applied: index,
            committed: index,
            snapshot: index,
        }
    }

    /// Checks that the hard state, the log, the applied index and the snapshot are consistent with
    /// each other.
    pub(crate) fn check(&self) -> Result<(), RestoreError> {
        let base = self.log.base().index;
        let last = self.log.last();
        let applied = self.applied;
        if applied > last.index {
            return Err(RestoreError::StateAheadOfLog { applied, last: last.index });
        }
        if applied < base {
            return Err(RestoreError::LogBeginsTooLate { applied, first: base.next() });
        }
        if last.term > self.hard_state.term {
            return Err(RestoreError::HardStateBehindLog);
        }
        if self.snapshot < base {
            return Err(RestoreError::NoSnapshotForLog { snapshot: self.snapshot, base });
        }

        Ok(())
    }
}

/// Why a node cannot start from its saved state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreError {
    /// A setting is invalid.
    Config(crate::config::InvalidConfig),
    /// The state is ahead of the log: synced entries are lost.
    StateAheadOfLog {
        /// The last index that the state has applied.
        applied: Index,
        /// The last index of the log.
        last: Index,
    },
    /// There is a gap between the last entry that the state has applied and the first entry in the
    /// log.
    LogBeginsTooLate {
        /// The last index that the state has applied.
        applied: Index,
        /// The first index of the log.
        first: Index,
    },
    /// There is a gap between the newest snapshot and the first entry in the log. This node would
    /// be unable to bring a lagging peer up to date.
    NoSnapshotForLog {
        /// The newest complete snapshot.
        snapshot: Index,
        /// The index just before the log's first entry.
        base: Index,
    },
    /// The last log entry has a higher term than the hard state, which means that a write of the
    /// hard state was lost.
    HardStateBehindLog,
}

impl fmt::Display for RestoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestoreError::Config(error) => error.fmt(f),
            RestoreError::StateAheadOfLog { applied, last } => write!(
                f,
                "the state has applied entry {applied} but the log ends at {last}: \
                 synced entries are lost; \
                 if the other members have a quorum, remove this member and add it again"
            ),
            RestoreError::LogBeginsTooLate { applied, first } => write!(
                f,
                "the state has applied entry {applied} but the log begins at {first}: \
                 entries in between are lost; \
                 if the other members have a quorum, remove this member and add it again"
            ),
            RestoreError::NoSnapshotForLog { snapshot, base } => write!(
                f,
                "the log begins after entry {base} but the newest snapshot ends at {snapshot}: \
                 a snapshot is lost; \
                 if the other members have a quorum, remove this member and add it again"
            ),
            RestoreError::HardStateBehindLog => f.write_str(
                "the log holds entries of a later term than the hard state: \
                 the hard state is lost; \
                 if the other members have a quorum, remove this member and add it again",
            ),
        }
    }
}

impl std::error::Error for RestoreError {}
