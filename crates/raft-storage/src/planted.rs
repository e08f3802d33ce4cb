//! The bugs that can be planted in this crate. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use std::sync::Arc;

use crate::memory::state::{DurableState, Keyspaces};

/// A storage bug that a real system had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// Writes to the log are reported as durable without a sync (etcd#14143).
    SkipsSync,
    /// The keyspaces are flushed one at a time, so the applied index may be durable while the data
    /// is not (measured on RocksDB without `atomic_flush`).
    FlushesByParts,
    /// After a restart, the log does not record that its last frame is synced until the next write.
    /// If that frame is corrupted, recovery mistakes it for a torn write and truncates synced
    /// entries.
    MarksEndOnlyAfterWrite,
}

impl Bug {
    /// All bugs, in the order of their rows in `tests/known-failures.md`.
    pub const ALL: &[Bug] = &[Bug::SkipsSync, Bug::FlushesByParts, Bug::MarksEndOnlyAfterWrite];

    /// The name that selects this bug on a command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::SkipsSync => "skips-sync",
            Bug::FlushesByParts => "flushes-by-parts",
            Bug::MarksEndOnlyAfterWrite => "marks-end-only-after-write",
        }
    }

    /// The row in `tests/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::SkipsSync => 23,
            Bug::FlushesByParts => 41,
            Bug::MarksEndOnlyAfterWrite => 69,
        }
    }
}

impl DurableState {
    /// [`Bug::FlushesByParts`]: makes only the first keyspace of a state durable.
    pub(crate) fn flush_first_keyspace(&mut self, state: &Keyspaces, commits: u64) {
        match &mut self.state {
            Some(durable) => Arc::make_mut(&mut durable.maps)[0] = state.maps[0].clone(),
            None => self.flush(state, commits),
        }
    }
}
