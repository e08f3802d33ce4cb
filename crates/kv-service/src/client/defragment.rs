//! Defragmentation: frees the disk space of overwritten, deleted and compacted data.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_storage::StorageError;

use super::{Backend, Maintenance};
use crate::error::Error;

use tokio::time::Instant;

/// How much disk space a snapshot may pin during a defragmentation, in bytes.
///
/// The newest snapshot keeps the state's old files on disk while they are being rewritten. Each
/// time the free space has shrunk by this much, the node takes a new snapshot to release them.
const MAX_KEPT_BYTES: u64 = 1 << 30;

/// How long a defragmentation waits for the log or for a snapshot. After a timeout it continues
/// anyway, and some of the space is freed later.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Maintenance<'_> {
    /// Frees the disk space that this node's state uses for overwritten, deleted and compacted
    /// data.
    ///
    /// This takes several times as long as writing the state once, and reads and writes continue
    /// meanwhile. On return the space is free, and puts that were rejected for lack of space are
    /// accepted again.
    ///
    /// The defragmentation continues if the returned future is dropped. A second call waits for the
    /// first to finish.
    ///
    /// # Errors
    ///
    /// [`Error::NoSpaceToReclaim`] if the disk has no room to rewrite the next part of the state.
    /// Space that was freed before the error stays free. [`Error::Storage`] if the disk fails, and
    /// [`Error::Stopped`] if the node stops.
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
        // Do not rewrite a damaged state: a RocksDB compaction that reads a damaged block would
        // stop the node.
        if let Some(what) = inner.replica.damage() {
            let why = format!("a damaged state cannot be defragmented: {what}");
            return Err(StorageError::Rejected { directory: "the state".to_owned(), why }.into());
        }

        // Wait until the log is synced. Deletes reach the store only after their entries are
        // fsynced.
        let applied = inner.replica.status().applied;
        self.wait_until(|| inner.replica.status().durable >= applied).await;
        // Wait until compacted history is removed. That happens in the background, and the rows
        // count as in use until then.
        self.wait_until(|| inner.reader.view().is_compaction_finished()).await;

        let before_bytes = inner.store.size_bytes();
        let mut free_before = self.free_for_compactions().await;

        // The store calls `has_room` before it rewrites each part. An in-memory store never calls
        // it, so `block_on` cannot block a simulation.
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

    /// Whether the disk has `bytes` of free space for the next step of a defragmentation.
    ///
    /// If space is short, or the current snapshot pins too many old files, this first takes a new
    /// snapshot to release those files.
    ///
    /// The size of the pinned files is estimated from how far the free space has dropped below
    /// `free_before`. The caller sets `free_before` to the free space at the start of the
    /// defragmentation, and this function resets it after each snapshot.
    async fn has_room(&self, bytes: u64, free_before: &mut u64) -> bool {
        let free = self.free_for_compactions().await;
        // A member that is low on disk releases pinned files at once. Otherwise they would use up
        // the space that is reserved for deletes.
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

    /// Takes a new snapshot and waits until it is complete. This releases the obsolete files that
    /// the previous snapshot pinned.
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
