//! The bugs that can be planted in this crate. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use std::sync::Arc;

use crate::memory::state::{DurableState, Keyspaces};

balsa_raft_core::planted_bugs! {
    /// A storage bug that a real system had.
    pub enum Bug {
        /// Writes to the log are reported as durable without a sync (etcd#14143).
        SkipsSync = "skips-sync", row 23;
        /// The keyspaces are flushed one at a time, so the applied index may be durable while the
        /// data is not (measured on RocksDB without `atomic_flush`).
        FlushesByParts = "flushes-by-parts", row 41;
        /// After a restart, the log does not record that its last frame is synced until the next
        /// write. If that frame is corrupted, recovery mistakes it for a torn write and truncates
        /// synced entries.
        MarksEndOnlyAfterWrite = "marks-end-only-after-write", row 69;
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
