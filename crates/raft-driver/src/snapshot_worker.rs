//! The snapshot worker: writes snapshots of this node's state.
//!
//! This may take minutes. A separate worker does it, so that the fetch worker can send old entries
//! and the previous snapshot to peers at the same time.

use std::fmt;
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

    /// Writes the next snapshot. If this fails, the protocol requests another one later.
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

    /// Writes a snapshot. Returns `None` if a newer snapshot was installed since this one was
    /// prepared. Then this one is not needed. If a newer one is installed during the call of
    /// `finish`, the newer one stays the newest.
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

impl fmt::Debug for SnapshotWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWorker").finish_non_exhaustive()
    }
}
