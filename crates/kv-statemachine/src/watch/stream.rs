//! Watch streams: the API for the task that consumes updates.
//!
//! A watcher is *behind* while it needs older changes, which a [`HistoryReader`] reads for it.
//! After that it is *up to date*, and the hub delivers new changes to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use raft_core::planted;
use raft_storage::StorageError;

use super::hub::WatchHub;
use super::queue::{Queue, Queued};
use super::{
    BATCH_BYTES, BatchLimits, Event, EventBatch, MAX_REVISION_BYTES, SMALL_BATCH_BYTES,
    WatchRequest, WatchUpdate, Watcher,
};
use crate::read::view::KvView;
use crate::types::error::KvError;
use crate::types::limits::MAX_QUEUED_WATCH_BYTES;
use crate::types::request::KeyRange;

/// A set of watchers that share a queue. They end when the stream is dropped.
pub struct WatchStream {
    hub: Arc<WatchHub>,
    queue: Arc<Queue>,
    watchers: BTreeMap<i64, Entry>,
    /// The next id to assign automatically.
    next_id: i64,
    is_progress_requested: bool,
    /// The first revision that a progress notification may report to every watcher, or 0 if it must
    /// be recomputed.
    progress_from: i64,
}

/// A watcher of a stream.
struct Entry {
    watcher: Arc<Watcher>,
    /// Whether the watcher has had no events since the last [`WatchStream::notify_progress`].
    is_quiet: bool,
}

impl WatchStream {
    /// Creates an empty stream on the store of a [`KvReader`](crate::KvReader). While the stream
    /// has watchers, [`WatchHub::distribute`] must be called after each commit; compacted history
    /// is not removed until then.
    pub fn new(reader: impl Into<Arc<WatchHub>>) -> WatchStream {
        let hub: Arc<WatchHub> = reader.into();
        let counts = Arc::clone(&hub.counts);
        counts.streams.fetch_add(1, Ordering::Relaxed);
        WatchStream {
            hub,
            queue: Arc::new(Queue::new(counts)),
            watchers: BTreeMap::new(),
            next_id: 0,
            is_progress_requested: false,
            progress_from: 0,
        }
    }

    /// Adds a watcher, and returns its id. If `id` is 0, the watcher gets the next free id.
    ///
    /// # Errors
    ///
    /// [`KvError::EmptyWatchRange`], [`KvError::DuplicateWatchId`], [`KvError::TooManyWatchers`],
    /// or [`KvError::Compacted`] for a negative revision. If the revision is too old, the watcher
    /// ends with [`WatchUpdate::Compacted`].
    pub fn add(&mut self, id: i64, request: WatchRequest) -> Result<i64, KvError> {
        if request.start_revision < 0 {
            return Err(KvError::Compacted);
        }
        if request.range.is_empty() {
            return Err(KvError::EmptyWatchRange);
        }
        if id != 0 && self.watchers.contains_key(&id) {
            return Err(KvError::DuplicateWatchId);
        }
        let mut watcher = Watcher::new(id, request, Arc::clone(&self.queue));
        self.hub.counts.add_watcher(watcher.bytes())?;
        if id == 0 {
            watcher.id = self.free_id();
        }
        // A queued stream-wide progress notification would be wrong for the new watcher.
        self.is_progress_requested |= self.queue.cancel_common_progress();
        let (id, watcher) = (watcher.id, self.start(watcher));
        self.watchers.insert(id, Entry { watcher, is_quiet: true });
        Ok(id)
    }

    fn start(&self, mut watcher: Watcher) -> Arc<Watcher> {
        let hub = &self.hub;
        let mut up_to_date = hub.lock_to_add();
        let view = self.hub.view();
        if watcher.request.start_revision == 0 {
            watcher.first = view.revision() + 1;
            watcher.advance(watcher.first);
        }
        let watcher = Arc::new(watcher);
        if watcher.next() < view.compact_revision() {
            self.queue.push_compacted(&mut self.queue.lock(), &watcher, &view);
        } else if watcher.next() > up_to_date.through {
            up_to_date.watchers.insert(Arc::clone(&watcher));
        } else {
            self.queue.add_behind(Arc::clone(&watcher));
        }
        let through = up_to_date.through;
        hub.finish(up_to_date, through);
        watcher
    }

    /// The first revision that a watcher reports, or `None` if there is no such watcher.
    pub fn start_revision(&self, id: i64) -> Option<i64> {
        self.watchers.get(&id).map(|entry| entry.watcher.first)
    }

    /// The ids of all watchers, with their keys.
    pub fn ranges(&self) -> impl Iterator<Item = (i64, &KeyRange)> {
        self.watchers.iter().map(|(id, entry)| (*id, &entry.watcher.request.range))
    }

    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Ends a watcher and drops its updates. Returns whether the watcher existed.
    pub fn remove(&mut self, id: i64) -> bool {
        let Some(Entry { watcher, .. }) = self.watchers.remove(&id) else { return false };
        self.progress_from = 0;
        let hub = &self.hub;
        let mut up_to_date = hub.lock();
        up_to_date.watchers.remove(&watcher);
        // Do this under the lock, so that a history reader cannot re-add the watcher in between.
        self.queue.remove(&watcher);
        let through = up_to_date.through;
        hub.finish(up_to_date, through);
        hub.counts.remove_watcher(watcher.bytes());
        true
    }

    /// Requests a [`WatchUpdate::Progress`] for all watchers. It is sent once all of them are up to
    /// date and none starts in the future. Does nothing if there are no watchers.
    pub fn request_progress(&mut self) {
        self.is_progress_requested = !self.watchers.is_empty();
    }

    /// Queues a [`WatchUpdate::Progress`] for each watcher that asked for them and has had no
    /// events since the last call. Call this periodically.
    pub fn notify_progress(&mut self) {
        let mut quiet = Vec::new();
        for (id, entry) in &mut self.watchers {
            let was_quiet = std::mem::replace(&mut entry.is_quiet, true);
            if was_quiet && entry.watcher.request.progress_notify {
                quiet.push(*id);
            }
        }
        for id in quiet {
            self.push_progress(id);
        }
    }

    /// Queues a progress notification for one watcher, if all changes so far are queued.
    fn push_progress(&self, id: i64) {
        let Some(Entry { watcher, .. }) = self.watchers.get(&id) else { return };
        let hub = &self.hub;
        // The hub adds events only while it holds this lock, so all events up to this revision
        // precede the notification in the queue.
        let up_to_date = hub.lock();
        let mut queued = self.queue.lock();
        let is_behind = queued.is_behind(watcher);
        planted!(ProgressBeforeEvents, let is_behind = false);
        if !is_behind && hub.first_progress(watcher) <= up_to_date.through {
            let (watcher_id, revision) = (Some(id), up_to_date.through);
            let update = WatchUpdate::Progress { watcher: watcher_id, revision };
            self.queue.push(&mut queued, Some(watcher), update);
        }
    }

    /// Queues a stream-wide progress notification, if all changes so far are queued. Otherwise the
    /// hub wakes the task once it has read further. This runs for every update, so most calls avoid
    /// visiting each watcher.
    fn push_common_progress(&mut self) -> bool {
        let hub = &self.hub;
        let mut up_to_date = hub.lock();
        let revision = up_to_date.through;
        let mut queued = self.queue.lock();
        let are_behind = !queued.behind.is_empty();
        planted!(ProgressBeforeEvents, let are_behind = false);
        if !are_behind && self.progress_from <= revision {
            let watchers = self.watchers.values();
            let needed = watchers.map(|entry| hub.first_progress(&entry.watcher)).max();
            self.progress_from = needed.unwrap_or(0);
        }
        // The watchers may have ended since the request.
        let have_all_changes =
            !self.watchers.is_empty() && !are_behind && self.progress_from <= revision;
        if have_all_changes {
            self.queue.push(&mut queued, None, WatchUpdate::Progress { watcher: None, revision });
        } else {
            up_to_date.waiting.insert(self.queue.number, Arc::clone(&self.queue));
        }
        have_all_changes
    }

    /// Returns the next update. If there is none, the task is woken when an update arrives or
    /// [`WatchStream::history`] has work to do.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<WatchUpdate> {
        // Register the waker first, so that no wakeup is lost.
        self.queue.lock().waker = Some(context.waker().clone());
        if self.is_progress_requested {
            self.is_progress_requested = !self.push_common_progress();
        }
        let update = self.queue.take(&mut self.queue.lock());
        let Some(update) = update else { return Poll::Pending };
        match &update {
            WatchUpdate::Events { watcher, .. } => {
                if let Some(entry) = self.watchers.get_mut(watcher) {
                    entry.is_quiet = false;
                }
            }
            WatchUpdate::Compacted { watcher, .. } => {
                self.remove(*watcher);
            }
            WatchUpdate::Progress { .. } => {}
        }
        Poll::Ready(update)
    }

    /// Returns a reader for the watchers that are behind. Returns `None` if there are none, if
    /// queued updates must be consumed first, or while another reader exists.
    pub fn history(&self) -> Option<HistoryReader> {
        let mut queued = self.queue.lock();
        if !queued.is_empty() || queued.behind.is_empty() || queued.is_reading {
            return None;
        }
        queued.is_reading = true;
        let (hub, queue) = (Arc::clone(&self.hub), Arc::clone(&self.queue));
        Some(HistoryReader { hub, queue })
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        while let Some((&id, _)) = self.watchers.first_key_value() {
            self.remove(id);
        }
        // Break the reference cycle between the queue and its watchers.
        self.queue.clear();
        let hub = &self.hub;
        hub.lock().waiting.remove(&self.queue.number);
        hub.counts.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads changes for a stream's watchers that are behind. It may block on disk I/O, so it must not
/// run on a thread that serves connections.
pub struct HistoryReader {
    hub: Arc<WatchHub>,
    queue: Arc<Queue>,
}

impl HistoryReader {
    /// Reads the next batch of changes and delivers it. After the last batch, the watchers are up
    /// to date.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn run(self) -> Result<(), StorageError> {
        self.read()?.deliver();
        Ok(())
    }

    /// Reads the next batch of changes, to be delivered with [`HistoryBatch::deliver`]. Meanwhile
    /// other threads may commit changes, deliver them to up-to-date watchers, and end watchers.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn read(self) -> Result<HistoryBatch, StorageError> {
        let view = self.hub.view();
        let mut behind = self.end_compacted(&view);
        behind.sort_by_key(|watcher| watcher.next());
        let first = behind.first().map(|watcher| watcher.next());
        let batch = match first.filter(|first| *first <= view.revision()) {
            Some(first) => Some(self.read_from(first, &view, &mut behind)?),
            None => None,
        };
        Ok(HistoryBatch { reader: self, behind, batch })
    }

    /// Reads changes for the watchers that are behind. If a single revision has too many events for
    /// them, only the watchers that are furthest behind remain in the list.
    fn read_from(
        &self,
        first: i64,
        view: &KvView,
        behind: &mut Vec<Arc<Watcher>>,
    ) -> Result<EventBatch, StorageError> {
        let hub = &self.hub;
        let is_low_on_memory = hub.counts().queued_bytes > MAX_QUEUED_WATCH_BYTES;
        loop {
            let limits = BatchLimits {
                changes: hub.config().history_changes,
                bytes: if is_low_on_memory { SMALL_BATCH_BYTES } else { BATCH_BYTES },
                revision_changes: u32::MAX,
                // All events of a revision must be in one update.
                revision_bytes: if behind.len() == 1 { usize::MAX } else { MAX_REVISION_BYTES },
            };
            let watchers = behind.iter().cloned().collect();
            if let Some(batch) =
                EventBatch::read(view, &watchers, first, &limits, &BTreeMap::new())?
            {
                return Ok(batch);
            }
            behind.truncate((behind.len() / 8).max(1));
        }
    }

    /// Ends the watchers whose next changes have been removed, and returns the rest.
    fn end_compacted(&self, view: &KvView) -> Vec<Arc<Watcher>> {
        let mut queued = self.queue.lock();
        let behind = queued.behind.values().cloned();
        let (behind, compacted): (Vec<_>, Vec<_>) =
            behind.partition(|watcher| watcher.next() >= view.first_complete_revision());
        for watcher in compacted {
            self.queue.remove_behind(&mut queued, &watcher);
            self.queue.push_compacted(&mut queued, &watcher, view);
        }
        behind
    }

    /// Queues the events of a batch.
    fn push(&self, batch: EventBatch, behind: &[Arc<Watcher>]) {
        let mut queued = self.queue.lock();
        for (watcher, events) in batch.events.into_values() {
            // The watcher may have ended in the meantime.
            if queued.is_behind(&watcher) {
                let bytes = events.iter().map(Event::bytes).sum();
                self.queue.push_events(&mut queued, &watcher, batch.through, events, bytes);
            }
        }
        behind.iter().for_each(|watcher| watcher.advance(batch.through + 1));
    }

    /// Hands the watchers that have caught up back to the hub.
    fn rejoin(&self, behind: &[Arc<Watcher>]) {
        let hub = &self.hub;
        let mut up_to_date = hub.lock_to_add();
        let mut queued = self.queue.lock();
        for watcher in behind {
            let has_all = watcher.next() > up_to_date.through;
            planted!(JoinsTooEarly, let has_all = true);
            if has_all && queued.is_behind(watcher) {
                self.queue.remove_behind(&mut queued, watcher);
                up_to_date.watchers.insert(Arc::clone(watcher));
            }
        }
        drop(queued);
        let through = up_to_date.through;
        hub.finish(up_to_date, through);
    }
}

/// Changes that a [`HistoryReader`] has read.
pub struct HistoryBatch {
    reader: HistoryReader,
    /// The watchers that were behind when the batch was read.
    behind: Vec<Arc<Watcher>>,
    /// `None` if there were no changes for them.
    batch: Option<EventBatch>,
}

impl HistoryBatch {
    /// Delivers the changes. If there are no later ones, the watchers become up to date.
    pub fn deliver(self) {
        if let Some(batch) = self.batch {
            self.reader.push(batch, &self.behind);
        }
        self.reader.rejoin(&self.behind);
    }
}

impl Drop for HistoryReader {
    fn drop(&mut self) {
        self.queue.lock().is_reading = false;
        self.queue.wake();
    }
}

impl Queue {
    fn push_compacted(&self, queued: &mut Queued, watcher: &Arc<Watcher>, view: &KvView) {
        let compact_revision = view.compact_revision();
        let update = WatchUpdate::Compacted { watcher: watcher.id, compact_revision };
        self.push(queued, Some(watcher), update);
    }
}
