//! The hub delivers new changes to all up-to-date watchers: those that have received all earlier
//! changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use raft_core::planted;
use raft_storage::{Mutation, StorageError};

use super::queue::{Queue, lock};
use super::{
    BATCH_BYTES, BatchLimits, EventBatch, MAX_REVISION_BYTES, WatchConfig, Watcher, WatcherIndex,
};
use crate::mvcc::rows::{LATEST, Version};
use crate::read::view::{KvView, LatestView};
use crate::types::error::KvError;
use crate::types::limits::MAX_WATCHER_BYTES;

/// The value of [`WatchHub::read_through`] if there are no up-to-date watchers.
const NO_WATCHERS: i64 = i64::MAX;

/// The maximum number of bytes that [`WatchHub::offer`] caches.
const MAX_OFFERED_BYTES: usize = 4 << 20;

/// Delivers new changes to the watchers of one store.
pub struct WatchHub {
    latest: LatestView,
    up_to_date: Mutex<UpToDate>,
    /// The revision up to which no up-to-date watcher still needs history: [`UpToDate::through`],
    /// or [`NO_WATCHERS`]. It is outside the lock because the state machine must never wait for the
    /// hub.
    read_through: AtomicI64,
    /// The rows from [`WatchHub::offer`], and their size in bytes.
    offered: Mutex<(Vec<Bytes>, usize)>,
    has_ended: AtomicBool,
    /// See [`WatchHub::set_wake`].
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// See [`WatchHub::configure`].
    config: OnceLock<WatchConfig>,
    pub(super) counts: Arc<Counts>,
}

/// The watchers that are up to date.
#[derive(Default)]
pub(super) struct UpToDate {
    /// The watchers have received all changes up to this revision.
    pub through: i64,
    pub watchers: WatcherIndex,
    /// The streams to wake when the hub has read further, by stream number.
    pub waiting: BTreeMap<u64, Arc<Queue>>,
}

/// Counters across all streams.
#[derive(Default)]
pub(super) struct Counts {
    /// The number of streams ever created.
    pub all_streams: AtomicU64,
    /// The number of open streams.
    pub streams: AtomicU64,
    pub watchers: AtomicU64,
    pub watcher_bytes: AtomicU64,
    pub behind: AtomicU64,
    pub events: AtomicU64,
    /// The size of all updates in the queues.
    pub queued_bytes: AtomicU64,
}

/// Watch statistics of a store, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// The number of streams.
    pub streams: u64,
    /// The number of watchers.
    pub watchers: u64,
    /// The number of watchers that are behind: they still need older changes.
    pub behind: u64,
    /// The total number of events delivered. An event counts once per watcher that receives it.
    pub events: u64,
    /// The size of all queued updates, in bytes. A value shared by several updates is counted for
    /// each of them.
    pub queued_bytes: u64,
}

impl WatchHub {
    pub(crate) fn new(latest: LatestView) -> WatchHub {
        WatchHub {
            latest,
            up_to_date: Mutex::default(),
            read_through: AtomicI64::new(NO_WATCHERS),
            offered: Mutex::default(),
            has_ended: AtomicBool::new(false),
            wake: OnceLock::new(),
            config: OnceLock::new(),
            counts: Arc::default(),
        }
    }

    /// Registers the callback to run after each commit that has changes for
    /// [`WatchHub::distribute`]. It runs on the apply thread, so it must return quickly. Only the
    /// first registration takes effect.
    pub fn set_wake(&self, wake: impl Fn() + Send + Sync + 'static) {
        // An error means that a callback is already registered.
        let _ = self.wake.set(Box::new(wake));
    }

    /// Replaces the default configuration. Call this once, before adding any watchers.
    pub fn configure(&self, config: WatchConfig) {
        // An error means that a configuration is already in use.
        let _ = self.config.set(config);
    }

    /// Returns the latest state of the store.
    pub(super) fn view(&self) -> KvView {
        self.latest.read().clone()
    }

    pub(super) fn config(&self) -> &WatchConfig {
        self.config.get_or_init(WatchConfig::default)
    }

    /// Delivers new changes to the up-to-date watchers. Returns whether more remain.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn distribute(&self, view: &KvView) -> Result<bool, StorageError> {
        let mut up_to_date = lock(&self.up_to_date);
        let first = up_to_date.through + 1;
        if up_to_date.watchers.is_empty() || view.revision() < first {
            return Ok(false);
        }
        // Changes that the hub has not read can be missing only after a snapshot install.
        let is_complete = first >= view.first_complete_revision();
        let &WatchConfig { live_changes, live_revision, queue_bytes, .. } = self.config();
        let limits = BatchLimits {
            changes: live_changes,
            bytes: BATCH_BYTES,
            revision_changes: live_revision,
            revision_bytes: MAX_REVISION_BYTES,
        };
        let (rows, _) = std::mem::take(&mut *lock(&self.offered));
        let versions = rows.iter().map(|row| Version::decode("latest", row));
        let versions = versions.collect::<Result<Vec<_>, _>>()?;
        let known = versions.iter().map(|version| (version.written, version)).collect();
        let read = || EventBatch::read(view, &up_to_date.watchers, first, &limits, &known);
        let Some(batch) = is_complete.then(read).transpose()?.flatten() else {
            // Each stream works out for itself which changes its watchers need, and whether those
            // changes still exist.
            let watchers = up_to_date.watchers.take();
            watchers.iter().for_each(|watcher| watcher.fall_behind(first));
            self.finish(up_to_date, view.revision());
            watchers.iter().for_each(|watcher| watcher.queue.wake());
            return Ok(false);
        };
        let mut notified = Vec::with_capacity(batch.events.len());
        for (watcher, events) in batch.events.into_values() {
            if !watcher.queue.push_if_room(&watcher, batch.through, events, queue_bytes) {
                up_to_date.watchers.remove(&watcher);
                watcher.fall_behind(first);
            }
            notified.push(watcher);
        }
        let waiting = std::mem::take(&mut up_to_date.waiting);
        self.finish(up_to_date, batch.through);
        waiting.values().for_each(|queue| queue.wake());
        notified.iter().for_each(|watcher| watcher.queue.wake());
        Ok(batch.through < view.revision())
    }

    /// The current counts.
    pub fn counts(&self) -> WatchCounts {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        WatchCounts {
            streams: read(&self.counts.streams),
            watchers: read(&self.counts.watchers),
            behind: read(&self.counts.behind),
            events: read(&self.counts.events),
            queued_bytes: read(&self.counts.queued_bytes),
        }
    }

    /// Caches a commit's new versions for the next [`WatchHub::distribute`], if there is room. This
    /// saves a lookup per event; anything not cached is read from the store.
    pub(crate) fn offer(&self, batch: &[Mutation]) {
        if self.read_through() == NO_WATCHERS {
            return;
        }
        let (rows, bytes) = &mut *lock(&self.offered);
        for mutation in batch {
            if let Mutation::Put(LATEST, _, row) = mutation
                && *bytes + row.len() <= MAX_OFFERED_BYTES
            {
                *bytes += size_of::<Bytes>() + row.len();
                rows.push(row.clone());
            }
        }
    }

    /// Called after each commit, with the latest revision.
    pub(crate) fn committed(&self, revision: i64) {
        if revision > self.read_through() {
            self.wake();
        }
    }

    /// Runs the callback registered with [`WatchHub::set_wake`].
    pub fn wake(&self) {
        if let Some(wake) = self.wake.get() {
            wake();
        }
    }

    /// Records that [`WatchHub::distribute`] will not be called again, so that the removal of
    /// compacted history stops waiting for the hub.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    /// The revision up to which no up-to-date watcher still needs history.
    pub(crate) fn read_through(&self) -> i64 {
        match self.has_ended.load(Ordering::SeqCst) {
            true => NO_WATCHERS,
            false => self.read_through.load(Ordering::SeqCst),
        }
    }

    /// Locks the up-to-date watchers in order to add some. Unlock with [`WatchHub::finish`].
    pub(super) fn lock_to_add(&self) -> MutexGuard<'_, UpToDate> {
        let mut up_to_date = lock(&self.up_to_date);
        if up_to_date.watchers.is_empty() {
            // Stop the removal of history before reading the latest revision. In the other order, a
            // commit between the two could remove changes after that revision.
            self.read_through.store(0, Ordering::SeqCst);
            up_to_date.through = self.view().revision();
        }
        up_to_date
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, UpToDate> {
        lock(&self.up_to_date)
    }

    /// The first revision that a progress notification may report to a watcher that is not behind.
    /// A client may reconnect and resume from there. With an earlier revision, it would receive
    /// changes from before its start, or duplicates of those already read from history.
    pub(super) fn first_progress(&self, watcher: &Watcher) -> i64 {
        let read = watcher.next() - 1;
        planted!(ProgressGoesBack, let read = 0);
        watcher.request.start_revision.max(read)
    }

    /// Unlocks the up-to-date watchers, which have now received all changes up to `through`.
    pub(super) fn finish(&self, mut up_to_date: MutexGuard<'_, UpToDate>, through: i64) {
        up_to_date.through = through;
        let through = if up_to_date.watchers.is_empty() { NO_WATCHERS } else { through };
        self.read_through.store(through, Ordering::SeqCst);
    }
}

impl Counts {
    /// Counts a new watcher.
    ///
    /// # Errors
    ///
    /// If the watchers would exceed their memory limit.
    pub fn add_watcher(&self, bytes: u64) -> Result<(), KvError> {
        if self.watcher_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_WATCHER_BYTES {
            self.watcher_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(KvError::TooManyWatchers);
        }
        self.watchers.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub fn remove_watcher(&self, bytes: u64) {
        self.watcher_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Watcher {
    /// Marks the watcher as behind: its queue has no room for the changes from revision `next` on.
    fn fall_behind(self: &Arc<Watcher>, next: i64) {
        self.advance(next);
        self.queue.add_behind(Arc::clone(self));
    }
}
