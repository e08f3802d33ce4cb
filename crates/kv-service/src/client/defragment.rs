//! Defragmentation: frees the disk space of overwritten, deleted and compacted data.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::Client;
use crate::error::Error;

/// During a defragmentation, the newest snapshot pins the state's old files. A new snapshot, which
/// releases them, is taken each time the free space has shrunk by this many bytes.
const MAX_KEPT_BYTES: u64 = 1 << 30;

/// How long to wait for a snapshot. If it takes longer, the next one frees the space.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to poll whether the snapshot is complete.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Client {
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
    pub async fn defragment(&self) -> Result<(), Error> {
        self.authorize_root("").await?;
        let lock = Arc::clone(&self.inner.defragmenting).lock_owned().await;
        let client = self.clone();
        let defragment = move || {
            let _lock = lock;
            client.defragment_blocking()
        };
        self.inner.runtime.spawn_blocking(defragment).await.unwrap_or(Err(Error::Stopped))
    }

    fn defragment_blocking(&self) -> Result<(), Error> {
        let inner = &self.inner;
        let before_bytes = inner.store.size_bytes();
        let mut free_before = self.free_for_compactions();
        // Whether this many bytes are free. The store asks before it writes the next part.
        let mut has_room = |bytes| {
            let free = self.free_for_compactions();
            // Once puts are rejected, pinned files would use up the space that is kept for deletes.
            let max_kept = if inner.space.check_put().is_ok() { MAX_KEPT_BYTES } else { 0 };
            if free < bytes || free.saturating_add(max_kept) < free_before {
                self.renew_snapshot();
                free_before = self.free_for_compactions();
            }
            !inner.replica.has_ended() && self.free_for_compactions() >= bytes
        };
        let done = inner.store.reclaim(&mut has_room);
        let done = done.map_err(|error| Error::Storage(error.to_string()))?;
        self.renew_snapshot();
        // Check the disk, so that puts are accepted again before this returns.
        self.free_for_compactions();
        let after_bytes = inner.store.size_bytes();
        tracing::info!(before_bytes, after_bytes, done, "defragmentation finished");
        match done {
            true => Ok(()),
            false if inner.replica.has_ended() => Err(Error::Stopped),
            false => Err(Error::NoSpaceToReclaim),
        }
    }

    /// Checks the disk, and returns how many bytes storage compactions may use.
    fn free_for_compactions(&self) -> u64 {
        self.inner.runtime.block_on(self.inner.space.check_now());
        self.inner.space.free_for_compactions()
    }

    /// Takes a snapshot and waits for it. It replaces the previous snapshot, which pins files that
    /// the state no longer uses.
    fn renew_snapshot(&self) {
        let replica = &self.inner.replica;
        let began = Instant::now();
        replica.reclaim_space(true);
        while replica.status().takes_snapshot
            && !replica.has_ended()
            && began.elapsed() < SNAPSHOT_TIMEOUT
        {
            thread::sleep(SNAPSHOT_POLL_INTERVAL);
        }
    }
}
