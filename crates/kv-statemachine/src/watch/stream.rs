//! Streams of watchers, as their owners see them.
//!
//! A watcher is *behind* while it needs older changes, which a [`HistoryReader`] reads for it. Then
//! it is *up to date*, and the hub gives it new changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use raft_core::planted;
use raft_storage::StorageError;

use super::hub::WatchHub;
use super::queue::{Queue, Queued};
use super::{
    Event, MAX_REVISION_BYTES, PIECE_BYTES, Piece, PieceLimits, SMALL_PIECE_BYTES, WatchRequest,
    WatchUpdate, Watcher,
};

use crate::read::view::KvView;
use crate::types::error::KvError;
use crate::types::limits::MAX_QUEUED_WATCH_BYTES;
use crate::types::request::KeyRange;

/// Watchers with a common queue. They end when the stream is dropped.
pub struct WatchStream {
    hub: Arc<WatchHub>,
    queue: Arc<Queue>,
    watchers: BTreeMap<i64, Entry>,
    /// The next id for a watcher without one.
    next_id: i64,
    is_progress_requested: bool,
    /// Before this revision, some watcher cannot be notified of the progress. 0 if this has to be
    /// found out.
    progress_from: i64,
}

/// A watcher of a stream.
struct Entry {
    watcher: Arc<Watcher>,
    /// Whether it got no events since the last call of [`WatchStream::notify_progress`].
    is_quiet: bool,
}

impl WatchStream {
    /// A stream without watchers. While it has some, [`WatchHub::distribute`] must be called after
    /// each commit; compacted history is not removed before.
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
        // A notification for all watchers that is not taken yet would be wrong for this one.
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

    /// The first revision whose changes a watcher gets. `None` if there is no such watcher.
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

    /// Ends a watcher, and drops the updates for it. Returns whether there was one with this id.
    pub fn remove(&mut self, id: i64) -> bool {
        let Some(Entry { watcher, .. }) = self.watchers.remove(&id) else { return false };
        self.progress_from = 0;
        let hub = &self.hub;
        let mut up_to_date = hub.lock();
        up_to_date.watchers.remove(&watcher);
        // This is done under the lock, so that a reader of history cannot add it again in between.
        self.queue.remove(&watcher);
        let through = up_to_date.through;
        hub.finish(up_to_date, through);
        hub.counts.remove_watcher(watcher.bytes());
        true
    }

    /// Requests a [`WatchUpdate::Progress`] for all watchers. It comes when all of them are up to
    /// date and none starts in the future. It has no effect if there are no watchers.
    pub fn request_progress(&mut self) {
        self.is_progress_requested = !self.watchers.is_empty();
    }

    /// Adds a [`WatchUpdate::Progress`] for each watcher that wants it, and that got no events
    /// since the last call. To be called at regular intervals.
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

    /// Adds a notification for one watcher, if all changes so far are in the queue.
    fn push_progress(&self, id: i64) {
        let Some(Entry { watcher, .. }) = self.watchers.get(&id) else { return };
        let hub = &self.hub;
        // The hub adds events only while it has this lock. So all events up to this revision are in
        // the queue before the notification.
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

    /// Adds a notification for all watchers, if all changes so far are in the queue. Otherwise the
    /// hub wakes the task when it has read more. Most calls do not look at each watcher, since this
    /// is called for each update.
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

    /// Returns the next update. If there is none, the task is woken when there is one, or when
    /// [`WatchStream::history`] returns something.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<WatchUpdate> {
        // The waker is set before anything else, so that no wake-up is lost.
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

    /// A reader for the watchers that are behind. `None` if there are none, if there are updates
    /// that must be taken first, or while another reader exists.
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
        // The queue must not keep the watchers, since they have the queue.
        self.queue.clear();
        let hub = &self.hub;
        hub.lock().waiting.remove(&self.queue.number);
        hub.counts.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads changes for the watchers of a stream that are behind. It may have to wait for a disk, so
/// it must not run on a thread that serves connections.
pub struct HistoryReader {
    hub: Arc<WatchHub>,
    queue: Arc<Queue>,
}

impl HistoryReader {
    /// Reads the next changes and gives them to the watchers. After the last ones, the watchers are
    /// up to date.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn run(self) -> Result<(), StorageError> {
        self.read()?.give();
        Ok(())
    }

    /// Reads the next changes. The watchers get them by [`HistoryBatch::give`]. Until then, other
    /// threads may commit changes, give them to the up-to-date watchers, and end watchers.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn read(self) -> Result<HistoryBatch, StorageError> {
        let view = self.hub.view();
        let mut behind = self.end_compacted(&view);
        behind.sort_by_key(|watcher| watcher.next());
        let first = behind.first().map(|watcher| watcher.next());
        let piece = match first.filter(|first| *first <= view.revision()) {
            Some(first) => Some(self.read_from(first, &view, &mut behind)?),
            None => None,
        };
        Ok(HistoryBatch { reader: self, behind, piece })
    }

    /// Reads changes for the watchers that are behind. If there are too many events for them in a
    /// single revision, only those that are most behind remain in the list.
    fn read_from(
        &self,
        first: i64,
        view: &KvView,
        behind: &mut Vec<Arc<Watcher>>,
    ) -> Result<Piece, StorageError> {
        let hub = &self.hub;
        let is_short = hub.counts().queued_bytes > MAX_QUEUED_WATCH_BYTES;
        loop {
            let limits = PieceLimits {
                changes: hub.config().history_changes,
                bytes: if is_short { SMALL_PIECE_BYTES } else { PIECE_BYTES },
                revision_changes: u32::MAX,
                // All events of a revision must be in one update.
                revision_bytes: if behind.len() == 1 { usize::MAX } else { MAX_REVISION_BYTES },
            };
            let watchers = behind.iter().cloned().collect();
            if let Some(piece) = Piece::read(view, &watchers, first, &limits, &BTreeMap::new())? {
                return Ok(piece);
            }
            behind.truncate((behind.len() / 8).max(1));
        }
    }

    /// Ends the watchers whose next changes are removed. Returns the others.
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

    /// Adds the events of a piece to the queue.
    fn push(&self, piece: Piece, behind: &[Arc<Watcher>]) {
        let mut queued = self.queue.lock();
        for (watcher, events) in piece.events.into_values() {
            // It may have ended in the meantime.
            if queued.is_behind(&watcher) {
                let bytes = events.iter().map(Event::bytes).sum();
                self.queue.push_events(&mut queued, &watcher, piece.through, events, bytes);
            }
        }
        behind.iter().for_each(|watcher| watcher.advance(piece.through + 1));
    }

    /// Makes the hub serve those watchers again that have been given all changes.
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
    /// The watchers that were behind then.
    behind: Vec<Arc<Watcher>>,
    /// `None` if there were no changes for them.
    piece: Option<Piece>,
}

impl HistoryBatch {
    /// Gives the changes to the watchers. If there are no later ones, the watchers are up to date.
    pub fn give(self) {
        if let Some(piece) = self.piece {
            self.reader.push(piece, &self.behind);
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
