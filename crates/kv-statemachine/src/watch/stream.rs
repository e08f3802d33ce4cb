//! Watch streams: the API for the task that consumes updates.
//!
//! No method waits for the hub. Only [`WatchStream::notify_progress`] takes time proportional to
//! the number of watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use balsa_memory_budget::Permit;
use balsa_panics::lock;
use balsa_raft_core::planted;
use bytes::Bytes;

use super::history::{Backlog, HistoryReader};
use super::hub::WatchHub;
use super::queue::{State, UpdateQueue, Watcher};
use super::{WatchMemory, WatchRequest, WatchUpdate};
use crate::types::error::KvError;
use crate::types::request::KeyRange;

/// The memory for a watcher apart from its keys, in bytes.
const WATCHER_BYTES: usize = 640;

/// A set of watchers that share a queue. They end when the stream is dropped.
pub struct WatchStream {
    hub: Arc<WatchHub>,
    queue: Arc<UpdateQueue>,
    watchers: BTreeMap<i64, WatcherEntry>,
    /// One pair for each watcher: the lowest revision that a progress notification may report to
    /// it, and the watcher's id.
    first_progress: BTreeSet<(i64, i64)>,
    /// The watchers that need a history reader. This is `None` while a reader exists, because the
    /// reader owns the backlog.
    backlog: Arc<Mutex<Option<Backlog>>>,
    /// The next id to assign automatically.
    next_id: i64,
    is_progress_requested: bool,
    /// The revision that the stream is waiting for the hub to reach. It is part of the key of the
    /// stream's entry in the hub's waiting list.
    wakes_at: i64,
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream")
            .field("watchers", &self.watchers.len())
            .finish_non_exhaustive()
    }
}

/// A watcher of a stream.
struct WatcherEntry {
    watcher: Arc<Watcher>,
    /// Whether the watcher has had no events since the last [`WatchStream::notify_progress`].
    is_quiet: bool,
}

impl WatchStream {
    /// Creates an empty stream on the store of a [`KvReader`](crate::KvReader).
    ///
    /// While the stream has watchers, [`WatchHub::distribute`] must be called after each commit.
    /// The state machine cannot remove compacted history that the hub has not read.
    pub fn new(reader: impl Into<Arc<WatchHub>>, memory: WatchMemory) -> WatchStream {
        let hub: Arc<WatchHub> = reader.into();
        WatchStream {
            queue: Arc::new(UpdateQueue::new(Arc::clone(&hub.counts), memory)),
            hub,
            watchers: BTreeMap::new(),
            first_progress: BTreeSet::new(),
            backlog: Arc::new(Mutex::new(Some(Backlog::default()))),
            next_id: 0,
            is_progress_requested: false,
            wakes_at: 0,
        }
    }

    /// Adds a watcher, and returns its id. If `id` is 0, the watcher gets the next free id.
    ///
    /// # Errors
    ///
    /// [`KvError::EmptyWatchRange`], [`KvError::DuplicateWatchId`], [`KvError::TooManyWatchers`],
    /// or [`KvError::Compacted`] if the start revision is negative. A start revision that has been
    /// compacted is not an error here: the watcher is added, and then ends with
    /// [`WatchUpdate::Compacted`].
    pub fn add(&mut self, id: i64, mut request: WatchRequest) -> Result<i64, KvError> {
        if request.start_revision < 0 {
            return Err(KvError::Compacted);
        }
        if request.range.is_empty() {
            return Err(KvError::EmptyWatchRange);
        }
        if id != 0 && self.watchers.contains_key(&id) {
            return Err(KvError::DuplicateWatchId);
        }

        let KeyRange { key, range_end } = &request.range;
        let bytes = WATCHER_BYTES + 2 * key.len() + range_end.len();
        let memory = self.queue.memory.watchers.try_acquire(bytes as u64);
        let memory = memory.ok_or(KvError::TooManyWatchers)?;

        // Slices would keep the buffer of the whole request alive.
        request.range = KeyRange::between(Bytes::copy_from_slice(key), range_end.to_vec());
        let id = if id == 0 { self.free_id() } else { id };

        // A queued stream-wide progress notification would be wrong for the new watcher.
        self.is_progress_requested |= self.queue.cancel_common_progress();

        let watcher = self.start(id, request, memory);
        self.first_progress.insert((first_progress(&watcher), id));
        self.watchers.insert(id, WatcherEntry { watcher, is_quiet: true });
        Ok(id)
    }

    fn start(&self, id: i64, request: WatchRequest, memory: Permit) -> Arc<Watcher> {
        let (mut inbox, latest, compact_revision) = self.hub.count_watcher();
        let first = if request.start_revision == 0 { latest + 1 } else { request.start_revision.0 };
        let watcher = Arc::new(Watcher {
            id,
            number: self.hub.counts.next_number(),
            request,
            first,
            next: first.into(),
            state: (State::UpToDate as u8).into(),
            queue: Arc::clone(&self.queue),
            _memory: memory,
        });

        let mut queued = self.queue.lock();
        if first <= latest {
            watcher.enter(&mut queued, State::Joining);
        }
        if first < compact_revision {
            let update = WatchUpdate::Compacted { watcher: id, compact_revision };
            self.queue.push(&mut queued, Some(&watcher), update);
        } else {
            inbox.joining.push(Arc::clone(&watcher));
        }

        drop((queued, inbox));
        self.hub.wake();
        watcher
    }

    /// The first revision that a watcher reports, or `None` if there is no such watcher.
    pub fn start_revision(&self, id: i64) -> Option<i64> {
        self.watchers.get(&id).map(|entry| entry.watcher.first)
    }

    /// The ids of all watchers, with their keys.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (i64, &KeyRange)> {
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
        let Some(WatcherEntry { watcher, .. }) = self.watchers.remove(&id) else { return false };
        self.first_progress.remove(&(first_progress(&watcher), id));
        watcher.enter(&mut self.queue.lock(), State::Removed);
        self.hub.forget(1, Box::new(std::iter::once(watcher)));
        true
    }

    /// Requests a [`WatchUpdate::Progress`] for all watchers. It is sent once all of them are up to
    /// date and none starts in the future. Does nothing if there are no watchers.
    pub fn request_progress(&mut self) {
        self.is_progress_requested = !self.watchers.is_empty();
    }

    /// Queues a [`WatchUpdate::Progress`] for each watcher that has `progress_notify` set and has
    /// had no events since the last call. Call this periodically.
    pub fn notify_progress(&mut self) {
        // The hub queues events before it advances this revision, so all events up to it precede
        // the notifications in the queue.
        let revision = self.hub.inbox().through;

        for (id, WatcherEntry { watcher, is_quiet }) in &mut self.watchers {
            if !std::mem::replace(is_quiet, true) || !watcher.request.progress_notify {
                continue;
            }
            let mut queued = self.queue.lock();

            let is_behind = watcher.state().is_behind();
            planted!(ProgressBeforeEvents, let is_behind = false);

            // Never report a revision below the watcher's own position. A client resumes after the
            // reported revision when it reconnects, and would receive events twice.
            let reached = watcher.next() - 1;
            planted!(ProgressGoesBack, let reached = 0);

            if !is_behind && watcher.request.start_revision.0.max(reached) <= revision {
                let update = WatchUpdate::Progress { watcher: Some(*id), revision };
                self.queue.push(&mut queued, Some(watcher), update);
            }
        }
    }

    /// Queues a stream-wide progress notification if all watchers are up to date and none starts in
    /// the future. Returns whether it did.
    ///
    /// If the notification cannot be sent yet, the hub wakes the stream's task later to try again.
    /// That happens after the hub's next batch or, if a watcher starts in the future, once the hub
    /// has reached that revision.
    fn push_common_progress(&mut self) -> bool {
        let mut inbox = self.hub.inbox();
        let revision = inbox.through;
        let mut queued = self.queue.lock();

        let are_behind = queued.behind > 0;
        planted!(ProgressBeforeEvents, let are_behind = false);
        let reached = queued.newest;
        planted!(ProgressGoesBack, let reached = 0);

        // The watchers may have ended since the request.
        let first = self.first_progress.last().map_or(i64::MAX, |(first, _)| *first);
        let have_all_changes = !are_behind && first.max(reached) <= revision;

        if have_all_changes {
            self.queue.push(&mut queued, None, WatchUpdate::Progress { watcher: None, revision });
        } else {
            inbox.waiting.remove(&(self.wakes_at, self.queue.number));
            inbox.waiting.insert((first, self.queue.number), Arc::clone(&self.queue));
            self.wakes_at = first;
        }
        have_all_changes
    }

    /// Returns the next update, and the permits to keep for as long as its events are in memory.
    ///
    /// If no update is queued, the task is woken when an update arrives or [`WatchStream::history`]
    /// has work to do.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<(WatchUpdate, Vec<Permit>)> {
        // Register the waker first, so that no wakeup is lost.
        self.queue.lock().waker = Some(context.waker().clone());
        if self.is_progress_requested {
            self.is_progress_requested = !self.push_common_progress();
        }

        let taken = self.queue.take(&mut self.queue.lock());
        let Some((update, memory)) = taken else { return Poll::Pending };

        match &update {
            WatchUpdate::Events { watcher, .. } => {
                if let Some(entry) = self.watchers.get_mut(watcher) {
                    entry.is_quiet = false;
                }
            }
            WatchUpdate::Compacted { watcher, .. } | WatchUpdate::TooLarge { watcher } => {
                self.remove(*watcher);
            }
            WatchUpdate::Progress { .. } => {}
        }
        Poll::Ready((update, memory))
    }

    /// Returns a reader for the watchers that are behind.
    ///
    /// Returns `None` if no watcher needs a reader, if queued updates must be consumed first, or
    /// while another reader exists.
    pub fn history(&self) -> Option<HistoryReader> {
        let queued = self.queue.lock();
        let is_due = |backlog: &mut Backlog| {
            queued.is_empty() && !(backlog.watchers.is_empty() && queued.unread.is_empty())
        };
        let backlog = lock(&self.backlog).take_if(is_due)?;
        let hub = Arc::clone(&self.hub);
        let queue = Arc::clone(&self.queue);
        Some(HistoryReader { hub, queue, backlog, home: Arc::clone(&self.backlog) })
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.queue.close();
        self.hub.inbox().waiting.remove(&(self.wakes_at, self.queue.number));
        let watchers = std::mem::take(&mut self.watchers).into_values();
        self.hub.forget(watchers.len(), Box::new(watchers.map(|entry| entry.watcher)));
    }
}

/// The lowest revision that a progress notification may report to a new watcher. A client that
/// resumed from a lower revision would receive changes from before the start of its watch.
fn first_progress(watcher: &Watcher) -> i64 {
    watcher.request.start_revision.0.max(watcher.first - 1)
}
