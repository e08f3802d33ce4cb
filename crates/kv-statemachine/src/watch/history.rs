//! Reads older changes for the watchers of one stream, at the pace of its client.
//!
//! A history reader continues only as long as it finds events, so its work is proportional to what
//! the client receives. After a batch without events, its watchers return to the hub, which reads
//! for all streams at once.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use balsa_memory_budget::Permit;
use balsa_panics::lock;
use balsa_raft_storage::StorageError;

use super::WatchUpdate;
use super::batch::{BatchPlan, EventBatch, WatcherIndex};
use super::hub::WatchHub;
use super::queue::{UpdateQueue, Watcher, wake};
use crate::mvcc::rows::{Change, changes};

/// A [`HistoryReader`] releases its thread after this many batches, so that other streams get their
/// turn.
const READ_AHEAD_BATCHES: usize = 128;

/// A stream's slow watchers, which a [`HistoryReader`] serves. Each reader hands the backlog on to
/// the next reader, so that the index of watchers is built only once.
#[derive(Default)]
pub(super) struct Backlog {
    pub watchers: Vec<Arc<Watcher>>,
    index: WatcherIndex,
    /// A watcher whose next events did not fit in memory, and how many bytes it needed.
    refused: Option<(Arc<Watcher>, u64)>,
}

/// Reads missed changes from the store for the slow watchers of one stream. A watcher is slow if
/// its events did not fit in the stream's queue.
///
/// The reader may block on disk I/O, so it must not run on a thread that serves connections.
pub struct HistoryReader {
    pub(super) hub: Arc<WatchHub>,
    pub(super) queue: Arc<UpdateQueue>,
    pub(super) backlog: Backlog,
    /// The stream's slot for the backlog. The reader puts the backlog back here when it is done, so
    /// that the stream can create the next reader.
    pub(super) home: Arc<Mutex<Option<Backlog>>>,
}

impl fmt::Debug for HistoryReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryReader")
            .field("watchers", &self.backlog.watchers.len())
            .finish_non_exhaustive()
    }
}

/// Changes that a [`HistoryReader`] has read.
pub struct HistoryBatch {
    reader: HistoryReader,
    /// `None` if there were no changes to read.
    batch: Option<EventBatch>,
    /// The latest revision when the batch was read.
    latest: i64,
}

impl fmt::Debug for HistoryBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryBatch")
            .field("reader", &self.reader)
            .field("latest", &self.latest)
            .finish_non_exhaustive()
    }
}

impl HistoryReader {
    /// How many bytes of memory the caller should acquire before the next read.
    ///
    /// Normally this returns 0. If the last batch ran out of memory, it returns twice the amount
    /// that the batch needed.
    ///
    /// If the batch needed more than `largest`, retrying cannot help. The affected watcher is then
    /// ended with [`WatchUpdate::TooLarge`], and the result is 0.
    pub fn memory_needed(&mut self, largest: u64) -> u64 {
        match self.backlog.refused.take() {
            Some((watcher, bytes)) if bytes > largest => {
                let update = WatchUpdate::TooLarge { watcher: watcher.id };
                self.end_watchers(|other| Arc::ptr_eq(other, &watcher).then(|| update.clone()));
                0
            }
            refused => refused.map_or(0, |(_, bytes)| 2 * bytes),
        }
    }

    /// Reads and delivers batches of changes until the stream has enough to send for a while; see
    /// [`HistoryReader::read`].
    ///
    /// Several batches are read in one call because thread handoffs are slow on a busy machine.
    /// With one handoff per batch, the reader could not keep up with the writers.
    ///
    /// The permit `memory` is used for the first batch. Later batches draw on the stream's own
    /// account for events, and the call returns when that account is exhausted.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn run(mut self, mut memory: Permit) -> Result<(), StorageError> {
        for _ in 0..READ_AHEAD_BATCHES {
            let batch = self.read(memory)?;
            let is_complete = batch.batch.as_ref().is_some_and(|batch| batch.skipped.is_empty());
            self = batch.deliver_and_continue();

            let has_room = self.queue.lock().bytes < self.hub.config().queue_bytes / 2;
            if !is_complete || !has_room || self.backlog.watchers.is_empty() {
                break;
            }
            memory = self.queue.memory.events.empty_permit();
        }
        Ok(())
    }

    /// Reads the next batch of changes, to be delivered with [`HistoryBatch::deliver`].
    ///
    /// The permit `memory` is enlarged to cover the events, as long as that is possible without
    /// waiting. The read ends early if the stream is dropped.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn read(mut self, mut memory: Permit) -> Result<HistoryBatch, StorageError> {
        let queue = Arc::clone(&self.queue);
        let view = self.hub.view().cancellable(move || queue.is_closed());

        let unread = std::mem::take(&mut self.queue.lock().unread);
        unread.iter().for_each(|watcher| self.backlog.index.insert(watcher));
        self.backlog.watchers.extend(unread);

        let compact_revision = view.compact_revision();
        self.end_watchers(|watcher| {
            let update = WatchUpdate::Compacted { watcher: watcher.id, compact_revision };
            (watcher.next() < view.first_complete_revision()).then_some(update)
        });

        let config = self.hub.config();
        let latest = view.revision();
        let first = self.backlog.watchers.iter().map(|watcher| watcher.next()).min();
        let batch = first.filter(|first| *first <= latest).map(|first| {
            let plan = BatchPlan {
                view: view.view.as_ref(),
                first,
                last: latest,
                changes: config.live_changes,
                queue_bytes: config.queue_bytes,
            };
            let changes = changes(plan.view, Change::first_of(first), latest);
            EventBatch::read(&plan, changes, &mut self.backlog.index, |_| {
                std::mem::take(&mut memory)
            })
        });

        // Once the stream is dropped, an error only means that the read was cancelled.
        let batch = batch.filter(|_| !self.queue.is_closed()).transpose()?;
        Ok(HistoryBatch { batch, reader: self, latest })
    }

    /// Removes the watchers that have ended. Also ends each watcher for which `last_update` returns
    /// a final update, and queues that update.
    fn end_watchers(&mut self, last_update: impl Fn(&Arc<Watcher>) -> Option<WatchUpdate>) {
        let Backlog { watchers, index, .. } = &mut self.backlog;
        watchers.retain(|watcher| {
            match last_update(watcher) {
                Some(update) => self.queue.push(&mut self.queue.lock(), Some(watcher), update),
                None if watcher.has_ended() => {}
                None => return true,
            }
            index.remove(watcher);
            false
        });
    }
}

impl HistoryBatch {
    /// Delivers the changes. A watcher returns to the hub if it now has all changes that existed
    /// when the batch was read, or if the batch has no events.
    pub fn deliver(self) {
        drop(self.deliver_and_continue());
    }

    fn deliver_and_continue(mut self) -> HistoryReader {
        let HistoryReader { hub, queue, backlog, .. } = &mut self.reader;
        let quiet_through = self.batch.as_ref().filter(|batch| !batch.has_events());
        let quiet_through = quiet_through.map(|batch| batch.through);
        if let Some(mut batch) = self.batch {
            batch.deliver();

            // Advance all watchers past the batch, then restore the positions of the skipped
            // watchers, which received none of its events.
            let before: Vec<i64> =
                batch.skipped.iter().map(|(watcher, _)| watcher.next()).collect();
            backlog.watchers.iter().for_each(|watcher| watcher.advance(batch.through + 1));
            for ((watcher, refused), next) in batch.skipped.into_iter().zip(before) {
                watcher.next.store(next, Ordering::Relaxed);
                backlog.index.insert(&watcher);
                backlog.refused = refused.map(|bytes| (watcher, bytes)).or(backlog.refused.take());
            }

            let mut queued = queue.lock();
            queued.newest = queued.newest.max(batch.through);
        }

        let returns = |watcher: &mut Arc<Watcher>| {
            watcher.next() > self.latest || quiet_through == Some(watcher.next() - 1)
        };
        let joining: Vec<_> = backlog.watchers.extract_if(.., returns).collect();
        if !joining.is_empty() {
            joining.iter().for_each(|watcher| backlog.index.remove(watcher));
            hub.rejoin(joining);
            hub.wake();
        }
        self.reader
    }
}

impl Drop for HistoryReader {
    fn drop(&mut self) {
        *lock(&self.home) = Some(std::mem::take(&mut self.backlog));
        wake(self.queue.lock());
    }
}
