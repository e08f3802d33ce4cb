//! Defragmentation: frees the disk space of overwritten, deleted and compacted data.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_storage::StorageError;

use super::{Backend, Maintenance};
use crate::error::Error;

use tokio::time::Instant;

/// During a defragmentation, the newest snapshot pins the state's old files. A new snapshot, which
/// releases them, is taken each time the free space has shrunk by this many bytes.
const MAX_KEPT_BYTES: u64 = 1 << 30;

/// How long to wait for the log or for a snapshot. If that takes longer, the space is freed later.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Maintenance<'_> {
    /// Frees the disk space that this node's state uses for overwritten, deleted and compacted
    /// data. Reads and writes continue meanwhile. This takes several times as long as writing the
    /// state. It continues if the returned future is dropped; a second call waits for the first. On
    /// return the space is free, and puts that were rejected for lack of space are accepted again.
    ///
    /// # Errors
    ///
    /// [`Error::NoSpaceToReclaim`] if the disk has too little space to write the next part of the
    /// state before the old one is deleted. What was freed until then stays free.
    /// [`Error::Storage`] if the disk fails, [`Error::Stopped`] if the node stops.
    pub async fn defragment(self) -> Result<(), Error> {
        self.backend.authorize_root("").await?;
        let lock = Arc::clone(&self.backend.inner.defragmenting).lock_owned().await;
        let backend = self.backend.clone();
        let defragment = async move {
            let _lock = lock;
            backend.defragment_state().await
        };
        self.backend.inner.runtime.spawn(defragment).await.unwrap_or(Err(Error::Stopped))
    }
}

impl Backend {
    async fn defragment_state(&self) -> Result<(), Error> {
        let inner = &self.inner;
        // A compaction that meets the damage would end the node.
        if let Some(what) = inner.replica.damage() {
            let why = format!("it is not defragmented while it is damaged: {what}");
            return Err(StorageError::Rejected { directory: "the state".to_owned(), why }.into());
        }

        // Deletes that were applied ahead of a slow log are not in the store yet.
        let applied = inner.replica.status().applied;
        self.wait_until(|| inner.replica.status().durable >= applied).await;
        // A compaction responds before its rows are removed, and until then they count as in use.
        self.wait_until(|| inner.reader.view().is_compaction_finished()).await;

        let before_bytes = inner.store.size_bytes();
        let mut free_before = self.free_for_compactions().await;

        // The store asks before it writes the next part. One in memory, as in a simulation, never
        // does.
        let backend = self.clone();
        #[expect(clippy::disallowed_methods, reason = "see above")]
        let reclaim = move || {
            let runtime = backend.inner.runtime.tokio();
            let mut has_room = |bytes| runtime.block_on(backend.has_room(bytes, &mut free_before));
            backend.inner.store.reclaim(&mut has_room)
        };
        let done = inner.runtime.spawn_blocking(reclaim).await.map_err(|_| Error::Stopped)??;

        self.renew_snapshot().await;

        // Check the disk, so that puts are accepted again before this returns.
        inner.replica.check_space().await;
        let after_bytes = inner.store.size_bytes();
        tracing::info!(before_bytes, after_bytes, done, "defragmentation finished");

        if done {
            Ok(())
        } else if inner.replica.has_ended() {
            Err(Error::Stopped)
        } else {
            Err(Error::NoSpaceToReclaim)
        }
    }

    /// Whether this many bytes are free. `free_before` is the free space after the last snapshot.
    async fn has_room(&self, bytes: u64, free_before: &mut u64) -> bool {
        let free = self.free_for_compactions().await;
        // On a member that is low on disk, pinned files would use up the space that is kept for deletes.
        let max_kept = if self.inner.replica.space().needs_space() { 0 } else { MAX_KEPT_BYTES };
        if free < bytes || free.saturating_add(max_kept) < *free_before {
            self.renew_snapshot().await;
            *free_before = self.free_for_compactions().await;
        }
        !self.inner.replica.has_ended() && self.free_for_compactions().await >= bytes
    }

    /// Checks the disk, and returns how many bytes storage compactions may use.
    async fn free_for_compactions(&self) -> u64 {
        self.inner.replica.check_space().await.spare_bytes.unwrap_or(u64::MAX)
    }

    /// Takes a snapshot and waits for it. It replaces the previous snapshot, which pins files that
    /// the state no longer uses.
    async fn renew_snapshot(&self) {
        if !self.inner.replica.space().has_room_for_flush() {
            return;
        }

        self.inner.replica.workers.reclaim_space(true);
        self.wait_until(|| !self.inner.replica.workers.is_reclaiming_space()).await;
    }

    /// Waits until a condition is met, for at most [`WAIT_TIMEOUT`].
    async fn wait_until(&self, is_met: impl Fn() -> bool) {
        let replica = &self.inner.replica;
        let start = Instant::now();
        while !is_met() && !replica.has_ended() && start.elapsed() < WAIT_TIMEOUT {
            self.inner.runtime.sleep(POLL_INTERVAL).await;
        }
    }
}
