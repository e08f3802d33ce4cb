//! A stream's queue of updates that its owner has not consumed yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use super::hub::Counts;
use super::{Event, SMALL_BATCH_BYTES, WatchUpdate, Watcher};
use crate::types::limits::MAX_QUEUED_WATCH_BYTES;

/// A watcher's events are coalesced into updates of up to this many bytes.
const UPDATE_BYTES: usize = 1 << 20;

pub(super) struct Queue {
    /// The number of the stream.
    pub number: u64,
    queued: Mutex<Queued>,
    counts: Arc<Counts>,
}

#[derive(Default)]
pub(super) struct Queued {
    updates: VecDeque<QueuedUpdate>,
    bytes: usize,
    /// How many of the updates are stream-wide progress notifications.
    common_progress: usize,
    /// How many of those, oldest first, are cancelled and will be skipped.
    cancelled_progress: usize,
    /// The watchers that are behind, by id. Their next changes must be read from history.
    pub behind: BTreeMap<i64, Arc<Watcher>>,
    /// Whether a [`HistoryReader`](super::HistoryReader) exists.
    pub is_reading: bool,
    /// The task that waits for updates.
    pub waker: Option<Waker>,
}

struct QueuedUpdate {
    update: WatchUpdate,
    bytes: usize,
    /// The recipient, or `None` for all watchers of the stream. The update is dropped if its
    /// watcher has ended.
    watcher: Option<Arc<Watcher>>,
}

impl Queue {
    pub fn new(counts: Arc<Counts>) -> Queue {
        let number = counts.all_streams.fetch_add(1, Ordering::Relaxed);
        Queue { number, queued: Mutex::default(), counts }
    }

    pub fn lock(&self) -> MutexGuard<'_, Queued> {
        lock(&self.queued)
    }

    /// Wakes the task that is waiting for updates. No lock may be held.
    pub fn wake(&self) {
        let waker = self.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Adds events if the queue stays within `max_bytes`. An empty queue accepts any amount,
    /// because all changes of a revision must be in one update.
    pub fn push_if_room(
        &self,
        watcher: &Arc<Watcher>,
        revision: i64,
        events: Vec<Event>,
        max_bytes: usize,
    ) -> bool {
        let bytes: usize = events.iter().map(Event::bytes).sum();
        let mut queued = self.lock();
        let queued_by_all = self.counts.queued_bytes.load(Ordering::Relaxed);
        let is_low_on_memory = queued_by_all > MAX_QUEUED_WATCH_BYTES;
        let max_bytes = if is_low_on_memory { max_bytes.min(SMALL_BATCH_BYTES) } else { max_bytes };
        let is_full = queued.bytes + bytes > max_bytes;
        if is_full && !queued.updates.is_empty() {
            return false;
        }
        self.push_events(&mut queued, watcher, revision, events, bytes);
        true
    }

    /// Adds events of this size, even if there is no room.
    pub fn push_events(
        &self,
        queued: &mut Queued,
        watcher: &Arc<Watcher>,
        revision: i64,
        mut events: Vec<Event>,
        bytes: usize,
    ) {
        self.counts.events.fetch_add(events.len() as u64, Ordering::Relaxed);
        self.counts.queued_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        queued.bytes += bytes;
        if let Some(QueuedUpdate { update, bytes: size, watcher: Some(last) }) =
            queued.updates.back_mut()
            && let WatchUpdate::Events { revision: end, events: earlier, .. } = update
            && Arc::ptr_eq(last, watcher)
            && *size + bytes <= UPDATE_BYTES
        {
            earlier.append(&mut events);
            *end = revision;
            *size += bytes;
            return;
        }
        let update = WatchUpdate::Events { watcher: watcher.id, revision, events };
        let watcher = Some(Arc::clone(watcher));
        queued.updates.push_back(QueuedUpdate { update, bytes, watcher });
    }

    /// Adds an update without events, for one watcher or for all.
    pub fn push(&self, queued: &mut Queued, watcher: Option<&Arc<Watcher>>, update: WatchUpdate) {
        queued.common_progress += usize::from(watcher.is_none());
        queued.updates.push_back(QueuedUpdate { update, bytes: 0, watcher: watcher.cloned() });
    }

    /// Pops the next update.
    pub fn take(&self, queued: &mut Queued) -> Option<WatchUpdate> {
        while let Some(QueuedUpdate { update, bytes, watcher }) = queued.updates.pop_front() {
            self.subtract_bytes(queued, bytes);
            let is_cancelled = match watcher {
                Some(watcher) => watcher.has_ended.load(Ordering::Relaxed),
                None => {
                    queued.common_progress -= 1;
                    let is_cancelled = queued.cancelled_progress > 0;
                    queued.cancelled_progress -= usize::from(is_cancelled);
                    is_cancelled
                }
            };
            if !is_cancelled {
                return Some(update);
            }
        }
        None
    }

    /// Ends a watcher. Its queued updates are dropped.
    pub fn remove(&self, watcher: &Arc<Watcher>) {
        let mut queued = self.lock();
        watcher.has_ended.store(true, Ordering::Relaxed);
        if queued.is_behind(watcher) {
            self.remove_behind(&mut queued, watcher);
        }
    }

    /// Cancels the queued stream-wide progress notifications. Returns whether there were any.
    pub fn cancel_common_progress(&self) -> bool {
        let mut queued = self.lock();
        let are_some = queued.common_progress > queued.cancelled_progress;
        queued.cancelled_progress = queued.common_progress;
        are_some
    }

    /// Removes all updates.
    pub fn clear(&self) {
        let mut queued = self.lock();
        queued.updates.clear();
        (queued.common_progress, queued.cancelled_progress) = (0, 0);
        let bytes = queued.bytes;
        self.subtract_bytes(&mut queued, bytes);
    }

    pub fn add_behind(&self, watcher: Arc<Watcher>) {
        self.counts.behind.fetch_add(1, Ordering::Relaxed);
        self.lock().behind.insert(watcher.id, watcher);
    }

    pub fn remove_behind(&self, queued: &mut Queued, watcher: &Watcher) {
        self.counts.behind.fetch_sub(1, Ordering::Relaxed);
        queued.behind.remove(&watcher.id);
    }

    fn subtract_bytes(&self, queued: &mut Queued, bytes: usize) {
        queued.bytes -= bytes;
        self.counts.queued_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

impl Queued {
    /// Whether there are no updates.
    pub fn is_empty(&self) -> bool {
        self.updates.is_empty()
    }

    /// Whether this watcher is behind. Compares by identity, because ids can be reused.
    pub fn is_behind(&self, watcher: &Arc<Watcher>) -> bool {
        self.behind.get(&watcher.id).is_some_and(|found| Arc::ptr_eq(found, watcher))
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
