//! Defragmentation: frees the disk space of overwritten, deleted and compacted data.

use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::storage_error;
use balsa_raft_storage::{StateStore, StorageError};
use tokio::time::Instant;

use crate::backend::{Backend, Maintenance};
use crate::error::Error;

/// How much disk space a snapshot may pin during a defragmentation, in bytes.
///
/// The newest snapshot keeps the state's old files on disk while they are being rewritten. Each
/// time the free space has shrunk by this much, the node takes a new snapshot to release them.
const MAX_KEPT_BYTES: u64 = 1 << 30;

/// How long a defragmentation waits for the log or for a snapshot. After a timeout it continues
/// anyway, and some of the space is freed later.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The callback with which the store asks for disk space; see [`StateStore::reclaim`].
type HasRoom<'a> = dyn FnMut(u64) -> bool + 'a;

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
        self.backend.defragment(Initiator::Operator).await
    }
}

/// Who has asked to free space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Initiator {
    /// The log is purged as far as possible.
    Operator,
    /// The log is kept for lagging members, unless this member needs the space.
    Member,
}

impl Backend {
    /// Defragments the state on the member's own initiative.
    pub(crate) async fn defragment_automatically(&self) -> Result<(), Error> {
        self.defragment(Initiator::Member).await
    }

    /// See [`StateStore::compact_around_damage`].
    pub(crate) async fn compact_around_damage(&self) -> Result<(), Error> {
        self.compact_store(Initiator::Member, |store, has_room| {
            store.compact_around_damage(has_room)
        })
        .await
    }

    /// See [`StateStore::merge_small_files`].
    pub(crate) async fn merge_small_files(&self) -> Result<(), Error> {
        self.compact_store(Initiator::Member, |store, has_room| store.merge_small_files(has_room))
            .await
    }

    async fn defragment(&self, initiator: Initiator) -> Result<(), Error> {
        let lock = Arc::clone(&self.inner.defragmenting).lock_owned().await;
        let backend = self.clone();
        let defragment = async move {
            let _lock = lock;
            backend.defragment_state(initiator).await
        };
        self.inner.runtime.spawn(defragment).await.unwrap_or(Err(Error::Stopped))
    }

    async fn defragment_state(&self, initiator: Initiator) -> Result<(), Error> {
        let inner = &self.inner;
        // The store avoids its damaged files only while the state is suspect. A damaged snapshot
        // may share them, and its repair first finds that out.
        if let Some(what) = inner.replica.damage()
            && !inner.replica.is_state_suspect()
        {
            let why = format!("it cannot be defragmented until this damage is repaired: {what}");
            return Err(storage_error(StorageError::Rejected {
                directory: "the state".to_owned(),
                why,
            }));
        }

        // Wait until the log is synced. Deletes reach the store only after their entries are
        // fsynced.
        let applied = inner.replica.status().applied;
        self.wait_until(|| inner.replica.status().durable >= applied).await;
        // Wait until compacted history is removed. That happens in the background, and the rows
        // count as in use until then.
        self.wait_until(|| inner.reader.view().is_compaction_finished()).await;

        let before_bytes = inner.store().size_bytes();
        let done = self.compact_store(initiator, |store, has_room| store.reclaim(has_room)).await;
        // Even a compaction that has failed may have replaced files.
        self.renew_snapshot(initiator).await;
        let done = done?;

        // Check the disk, so that puts are accepted again before this returns.
        inner.replica.check_space().await;
        let after_bytes = inner.store().size_bytes();
        inner.replica.span().in_scope(|| {
            tracing::info!(before_bytes, after_bytes, done, "defragmentation finished");
        });

        if done {
            Ok(())
        } else if inner.replica.has_ended() {
            Err(Error::Stopped)
        } else {
            Err(Error::NoSpaceToReclaim)
        }
    }

    /// Runs a compaction of the store, and passes it the callback that asks for disk space.
    async fn compact_store<T: Send + 'static>(
        &self,
        initiator: Initiator,
        compact: fn(&dyn StateStore, &mut HasRoom<'_>) -> Result<T, StorageError>,
    ) -> Result<T, Error> {
        let backend = self.clone();
        // An in-memory store never calls `has_room`, so `block_on` cannot block a simulation.
        #[expect(clippy::disallowed_methods, reason = "see above")]
        let run = move || {
            let inner = &backend.inner;
            let runtime = inner.runtime.tokio();
            let mut free_before = inner.replica.space().spare_bytes.unwrap_or(u64::MAX);
            compact(&*inner.store(), &mut |bytes| {
                let has_room =
                    runtime.block_on(backend.has_room(bytes, &mut free_before, initiator));
                // The store may not have heard of the latest finding yet.
                if inner.replica.is_state_suspect() {
                    inner.store().suspect_damage(true);
                }
                has_room
            })
        };
        self.inner
            .runtime
            .spawn_blocking(run)
            .await
            .map_err(|_| Error::Stopped)?
            .map_err(storage_error)
    }

    /// Whether the disk has `bytes` of free space for the next step of a defragmentation.
    ///
    /// If space is short, or the current snapshot pins too many old files, this first takes a new
    /// snapshot to release those files.
    ///
    /// The size of the pinned files is estimated from how far the free space has dropped below
    /// `free_before`. The caller sets `free_before` to the free space at the start of the
    /// defragmentation, and this function resets it after each snapshot.
    async fn has_room(&self, bytes: u64, free_before: &mut u64, initiator: Initiator) -> bool {
        let free = self.free_for_compactions().await;
        // A member that is low on disk releases pinned files at once. Otherwise they would use up
        // the space that is reserved for deletes.
        let max_kept = if self.inner.replica.space().needs_space() { 0 } else { MAX_KEPT_BYTES };
        if free < bytes || free.saturating_add(max_kept) < *free_before {
            self.renew_snapshot(initiator).await;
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
    async fn renew_snapshot(&self, initiator: Initiator) {
        let space = self.inner.replica.space();
        if !space.has_room_for_flush() {
            return;
        }

        let purges_all = initiator == Initiator::Operator || space.needs_space();
        self.inner.replica.workers.reclaim_space(purges_all);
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
