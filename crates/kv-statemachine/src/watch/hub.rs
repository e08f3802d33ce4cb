//! The hub gives new changes to all watchers that are up to date. These are the watchers that have
//! been given all earlier changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use raft_core::planted;
use raft_storage::{Mutation, StorageError};

use super::queue::{Queue, lock};
use super::{
    MAX_REVISION_BYTES, PIECE_BYTES, Piece, PieceLimits, WatchConfig, Watcher, WatcherIndex,
};

use crate::mvcc::rows::{LATEST, Version};
use crate::read::view::{KvView, LatestView};
use crate::types::error::KvError;
use crate::types::limits::MAX_WATCHER_BYTES;

/// The value of [`WatchHub::read_through`] if there are no up-to-date watchers.
const NO_WATCHERS: i64 = i64::MAX;

/// How many bytes [`WatchHub::offer`] keeps at most.
const MAX_OFFERED_BYTES: usize = 4 << 20;

/// Gives new changes to the watchers of one store.
pub struct WatchHub {
    latest: LatestView,
    up_to_date: Mutex<UpToDate>,
    /// The revision up to which no up-to-date watcher needs the history any more:
    /// [`UpToDate::through`], or [`NO_WATCHERS`]. It is not in the lock, since the state machine
    /// must not wait for the hub.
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
    /// They have been given all changes up to this revision.
    pub through: i64,
    pub watchers: WatcherIndex,
    /// The streams that want to know when the hub has read more, by number.
    pub waiting: BTreeMap<u64, Arc<Queue>>,
}

/// Counts of all streams.
#[derive(Default)]
pub(super) struct Counts {
    /// The number of streams so far.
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

/// The watchers of a store, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// The number of streams.
    pub streams: u64,
    /// The number of watchers.
    pub watchers: u64,
    /// The number of watchers that are behind: they still need older changes.
    pub behind: u64,
    /// The number of events so far. An event counts once for each watcher that gets it.
    pub events: u64,
    /// The size of the updates that are not taken yet, in bytes. Values that several updates share
    /// count several times.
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

    /// Sets the function that is called after each commit that has changes for
    /// [`WatchHub::distribute`]. The thread that applies entries calls it, so it must return
    /// quickly. Only the first call of this method has an effect.
    pub fn set_wake(&self, wake: impl Fn() + Send + Sync + 'static) {
        // An error means that a function is set already.
        let _ = self.wake.set(Box::new(wake));
    }

    /// Replaces the default configuration. To be called once, before there are any watchers.
    pub fn configure(&self, config: WatchConfig) {
        // An error means that the configuration is in use already.
        let _ = self.config.set(config);
    }

    /// Returns the latest state of the store.
    pub(super) fn view(&self) -> KvView {
        self.latest.read().clone()
    }

    pub(super) fn config(&self) -> &WatchConfig {
        self.config.get_or_init(WatchConfig::default)
    }

    /// Gives new changes to the up-to-date watchers. Returns whether there are more.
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
        // Only a snapshot that was installed can lack changes that the hub has not read.
        let is_complete = first >= view.first_complete_revision();
        let &WatchConfig { live_changes, live_revision, queue_bytes, .. } = self.config();
        let limits = PieceLimits {
            changes: live_changes,
            bytes: PIECE_BYTES,
            revision_changes: live_revision,
            revision_bytes: MAX_REVISION_BYTES,
        };
        let (rows, _) = std::mem::take(&mut *lock(&self.offered));
        let versions = rows.iter().map(|row| Version::decode("latest", row));
        let versions = versions.collect::<Result<Vec<_>, _>>()?;
        let known = versions.iter().map(|version| (version.written, version)).collect();
        let read = || Piece::read(view, &up_to_date.watchers, first, &limits, &known);
        let Some(piece) = is_complete.then(read).transpose()?.flatten() else {
            // Each stream finds out by itself which changes its watchers need, and whether these
            // changes still exist.
            let watchers = up_to_date.watchers.take();
            watchers.iter().for_each(|watcher| watcher.fall_behind(first));
            self.finish(up_to_date, view.revision());
            watchers.iter().for_each(|watcher| watcher.queue.wake());
            return Ok(false);
        };
        let mut given = Vec::with_capacity(piece.events.len());
        for (watcher, events) in piece.events.into_values() {
            if !watcher.queue.push_if_room(&watcher, piece.through, events, queue_bytes) {
                up_to_date.watchers.remove(&watcher);
                watcher.fall_behind(first);
            }
            given.push(watcher);
        }
        let waiting = std::mem::take(&mut up_to_date.waiting);
        self.finish(up_to_date, piece.through);
        waiting.values().for_each(|queue| queue.wake());
        given.iter().for_each(|watcher| watcher.queue.wake());
        Ok(piece.through < view.revision())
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

    /// Keeps the new versions of a commit for the next [`WatchHub::distribute`], if there is room.
    /// That saves a lookup for each event; what is missing is read from the store.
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

    /// Calls the function of [`WatchHub::set_wake`].
    pub fn wake(&self) {
        if let Some(wake) = self.wake.get() {
            wake();
        }
    }

    /// Records that [`WatchHub::distribute`] will not be called again. Then compacted history is
    /// removed without waiting for it.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    /// No up-to-date watcher needs the history up to this revision any more.
    pub(crate) fn read_through(&self) -> i64 {
        match self.has_ended.load(Ordering::SeqCst) {
            true => NO_WATCHERS,
            false => self.read_through.load(Ordering::SeqCst),
        }
    }

    /// Locks the up-to-date watchers, to add some. End with [`WatchHub::finish`].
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

    /// The first revision at which a watcher that is not behind can be notified of the progress. A
    /// client may connect again and continue there. With an earlier one, it would get changes
    /// before its start, or again those that the watcher has read from the history.
    pub(super) fn first_progress(&self, watcher: &Watcher) -> i64 {
        let read = watcher.next() - 1;
        planted!(ProgressGoesBack, let read = 0);
        watcher.request.start_revision.max(read)
    }

    /// Unlocks the up-to-date watchers. They have been given all changes up to a revision.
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
    /// If all watchers together would be too large.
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
    /// The watcher needs changes from revision `next` on, which its queue has no room for.
    fn fall_behind(self: &Arc<Watcher>, next: i64) {
        self.advance(next);
        self.queue.add_behind(Arc::clone(self));
    }
}
