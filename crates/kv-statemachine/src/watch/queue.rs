//! The state that the hub, a history reader and a stream's owner share: the watchers, and the
//! stream's queue of updates.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use balsa_memory_budget::Permit;
use balsa_panics::lock;

use super::{Event, WatchMemory, WatchRequest, WatchUpdate};

/// A watcher's events are coalesced into updates of up to this many bytes.
const UPDATE_BYTES: usize = 1 << 20;

/// Who delivers a watcher's next events. The [module's overview](super) describes the states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    UpToDate,
    Joining,
    FarBehind,
    Slow,
    /// The stream's owner has removed the watcher. This state is final.
    Removed,
}

impl State {
    /// Whether the watcher still needs changes that the hub has read.
    pub(super) fn is_behind(self) -> bool {
        matches!(self, State::Joining | State::FarBehind | State::Slow)
    }
}

/// One watcher of a stream.
pub(super) struct Watcher {
    /// The watcher's id within its stream.
    pub id: i64,
    /// A number that identifies the watcher across all streams of the store.
    pub number: u64,
    pub request: WatchRequest,
    /// The first revision to report.
    pub first: i64,
    /// The next revision that the watcher needs. All earlier changes have been delivered.
    ///
    /// For an up-to-date watcher, this is updated only when the watcher receives an event, so it
    /// may lag behind the hub's revision.
    pub next: AtomicI64,
    /// The number of its [`State`]. This changes only while the queue is locked.
    pub state: AtomicU8,
    /// The queue of its stream.
    pub queue: Arc<UpdateQueue>,
    pub _memory: Permit,
}

impl Watcher {
    pub(crate) fn next(&self) -> i64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Records that all changes before `next` have been delivered.
    pub(crate) fn advance(&self, next: i64) {
        self.next.fetch_max(next, Ordering::Relaxed);
    }

    pub(crate) fn state(&self) -> State {
        use State::{FarBehind, Joining, Removed, Slow, UpToDate};
        [UpToDate, Joining, FarBehind, Slow, Removed]
            [usize::from(self.state.load(Ordering::Relaxed))]
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state() == State::Removed || self.queue.is_closed()
    }

    /// Hands the watcher over to its stream's history reader, which resumes at revision `next`.
    pub(crate) fn fall_behind(self: &Arc<Watcher>, next: i64) {
        self.advance(next);
        let mut queued = self.queue.lock();
        if !self.has_ended() {
            self.enter(&mut queued, State::Slow);
            queued.unread.push(Arc::clone(self));
        }
        wake(queued);
    }

    /// Changes the state, and the counts of the watchers that are behind.
    pub(crate) fn enter(&self, queued: &mut QueueState, state: State) {
        let old = self.state();
        if old == State::Removed {
            return;
        }
        self.state.store(state as u8, Ordering::Relaxed);

        // A closed queue has subtracted all its watchers from the counts.
        if state.is_behind() == old.is_behind() || self.queue.is_closed() {
            return;
        }
        let all = &self.queue.counts.behind;
        if state.is_behind() {
            queued.behind += 1;
            all.fetch_add(1, Ordering::Relaxed);
        } else {
            queued.behind -= 1;
            all.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

pub(super) struct UpdateQueue {
    /// The number of the stream.
    pub number: u64,
    pub memory: WatchMemory,
    pub counts: Arc<WatchCounters>,
    /// Whether the stream was dropped. Set while the queue is locked.
    is_closed: AtomicBool,
    queued: Mutex<QueueState>,
}

#[derive(Default)]
pub(super) struct QueueState {
    updates: VecDeque<QueuedUpdate>,
    pub bytes: usize,
    /// The highest revision that any watcher of this stream has reached.
    pub newest: i64,
    /// How many of the updates are stream-wide progress notifications.
    common_progress: usize,
    /// How many of the queued stream-wide progress notifications are cancelled. The oldest
    /// notifications are skipped until this is 0.
    cancelled_progress: usize,
    /// The number of watchers that are behind or joining.
    pub behind: u64,
    /// The watchers that have fallen behind and are waiting for a history reader to pick them up.
    pub unread: Vec<Arc<Watcher>>,
    /// The task that waits for updates.
    pub waker: Option<Waker>,
}

struct QueuedUpdate {
    update: WatchUpdate,
    bytes: usize,
    memory: Vec<Permit>,
    /// The recipient, or `None` for all watchers of the stream. The update is dropped if its
    /// watcher has ended.
    watcher: Option<Arc<Watcher>>,
}

impl UpdateQueue {
    pub(crate) fn new(counts: Arc<WatchCounters>, memory: WatchMemory) -> UpdateQueue {
        counts.streams.fetch_add(1, Ordering::Relaxed);
        let number = counts.next_number();
        let is_closed = AtomicBool::new(false);
        UpdateQueue { number, memory, counts, is_closed, queued: Mutex::default() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.queued)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Queues a watcher's events, and records that the watcher has all changes up to `revision`.
    /// `bytes` is the total size of the events.
    pub(crate) fn push_events(
        &self,
        watcher: &Arc<Watcher>,
        revision: i64,
        mut events: Vec<Event>,
        bytes: usize,
        memory: Permit,
    ) {
        let mut queued = self.lock();
        if watcher.has_ended() {
            return;
        }

        watcher.advance(revision + 1);
        self.counts.events.fetch_add(events.len() as u64, Ordering::Relaxed);
        self.counts.queued_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        queued.bytes += bytes;
        queued.newest = queued.newest.max(revision);

        if let Some(last) = queued.updates.back_mut()
            && let WatchUpdate::Events { revision: end, events: earlier, .. } = &mut last.update
            && last.watcher.as_ref().is_some_and(|last| Arc::ptr_eq(last, watcher))
            && last.bytes + bytes <= UPDATE_BYTES
        {
            earlier.append(&mut events);
            *end = revision;
            last.bytes += bytes;
            last.memory.push(memory);
            return;
        }

        let update = WatchUpdate::Events { watcher: watcher.id, revision, events };
        let memory = vec![memory];
        let watcher = Some(Arc::clone(watcher));
        queued.updates.push_back(QueuedUpdate { update, bytes, memory, watcher });
    }

    /// Queues an update that has no events, such as a progress notification. With `watcher` set to
    /// `None`, the update is for all watchers of the stream.
    pub(crate) fn push(
        &self,
        queued: &mut QueueState,
        watcher: Option<&Arc<Watcher>>,
        update: WatchUpdate,
    ) {
        if !watcher.is_some_and(|watcher| watcher.has_ended()) {
            queued.common_progress += usize::from(watcher.is_none());
            let memory = Vec::new();
            let watcher = watcher.cloned();
            queued.updates.push_back(QueuedUpdate { update, bytes: 0, memory, watcher });
        }
    }

    /// Pops the next update, with the permits for its memory.
    pub(crate) fn take(&self, queued: &mut QueueState) -> Option<(WatchUpdate, Vec<Permit>)> {
        while let Some(QueuedUpdate { update, bytes, memory, watcher }) = queued.updates.pop_front()
        {
            queued.bytes -= bytes;
            self.counts.queued_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);

            let is_cancelled = match watcher {
                Some(watcher) => watcher.has_ended(),
                None => {
                    queued.common_progress -= 1;
                    let is_cancelled = queued.cancelled_progress > 0;
                    queued.cancelled_progress -= usize::from(is_cancelled);
                    is_cancelled
                }
            };
            if !is_cancelled {
                return Some((update, memory));
            }
        }
        None
    }

    /// Cancels the queued stream-wide progress notifications. Returns whether there were any.
    pub(crate) fn cancel_common_progress(&self) -> bool {
        let mut queued = self.lock();
        let are_some = queued.common_progress > queued.cancelled_progress;
        queued.cancelled_progress = queued.common_progress;
        are_some
    }

    /// Ends all watchers. This empties the queue, which breaks the reference cycle between the
    /// queue and its watchers.
    pub(crate) fn close(&self) {
        let mut queued = self.lock();
        self.is_closed.store(true, Ordering::Relaxed);
        let QueueState { bytes, behind, .. } = std::mem::take(&mut *queued);
        self.counts.queued_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
        self.counts.behind.fetch_sub(behind, Ordering::Relaxed);
        self.counts.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl QueueState {
    /// Whether there are no updates.
    pub(crate) fn is_empty(&self) -> bool {
        self.updates.is_empty()
    }
}

/// Unlocks a queue, and wakes the task that is waiting for its updates.
pub(super) fn wake(mut queued: MutexGuard<'_, QueueState>) {
    let waker = queued.waker.take();
    drop(queued);
    waker.into_iter().for_each(Waker::wake);
}

/// Counters across all streams; see [`WatchCounts`].
#[derive(Default)]
pub(super) struct WatchCounters {
    last_number: AtomicU64,
    pub streams: AtomicU64,
    pub behind: AtomicU64,
    pub events: AtomicU64,
    pub queued_bytes: AtomicU64,
}

impl WatchCounters {
    /// A number for a new stream or watcher.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }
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
