//! The snapshot worker: writes snapshots of this node's state.
//!
//! Writing a snapshot may take minutes. It has a worker of its own, so that the fetch worker can
//! keep sending old entries and the previous snapshot to peers.

use std::sync::Arc;

use balsa_raft_core::{Event, SnapshotMeta};
use balsa_raft_storage::{SnapshotJob, SnapshotStore, StorageError};

use crate::queues::{ApplyItem, Notice, Output, PreparedSnapshot, SnapshotInbox};

/// Writes the snapshots that the apply worker has prepared.
pub struct SnapshotWorker {
    snapshots: Arc<dyn SnapshotStore>,
}

impl SnapshotWorker {
    /// A worker for this store.
    pub fn new(snapshots: Arc<dyn SnapshotStore>) -> SnapshotWorker {
        SnapshotWorker { snapshots }
    }

    /// Whether a run would do something.
    pub fn has_work(&self, inbox: &SnapshotInbox) -> bool {
        !inbox.prepared.is_empty()
    }

    /// Writes the next snapshot in the inbox. If the write fails, the Raft core requests a new
    /// snapshot later.
    pub fn run<R>(&mut self, inbox: &mut SnapshotInbox, out: &mut Output<R>) {
        let Some(PreparedSnapshot(job)) = inbox.prepared.pop_front() else { return };
        match self.write(job) {
            Ok(Some(meta)) => out.apply.push(ApplyItem::SnapshotWritten(meta.into())),
            Ok(None) => out.completions.push(Event::SnapshotFailed),
            Err(error) => {
                out.outgoing.notices.push(Notice::SnapshotFailed(error));
                out.completions.push(Event::SnapshotFailed);
            }
        }
    }

    /// Writes a prepared snapshot. If a newer snapshot from the leader was installed in the
    /// meantime, the prepared snapshot is dropped and the result is `None`.
    ///
    /// A newer snapshot may also be installed after that check. That is harmless, since the store
    /// keeps the newer of the two as its newest snapshot.
    fn write(&self, job: Box<dyn SnapshotJob>) -> Result<Option<SnapshotMeta>, StorageError> {
        let mut sink = self.snapshots.create()?;
        let meta = job.run(sink.as_mut())?;
        let newest = self.snapshots.newest();
        if newest.is_some_and(|newest| newest.position.index > meta.position.index) {
            return Ok(None);
        }
        sink.finish(meta.clone())?;
        Ok(Some(meta))
    }
}
