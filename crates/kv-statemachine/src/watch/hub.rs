//! The hub delivers new changes to all up-to-date watchers: those that have received all earlier
//! changes.
//!
//! [`WatchHub::distribute`] locks the index of watchers while it runs. Streams do not need that
//! lock: they leave their requests in an inbox, which is locked only briefly. Neither streams nor
//! the state machine therefore have to wait while the hub reads a large revision.
//!
//! Waking a thread costs more than delivering a few events. The state machine therefore delivers a
//! small commit itself, if the index is not locked and the hub has no backlog; see
//! [`WatchConfig::inline_events`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use balsa_panics::lock;
use balsa_raft_core::planted;
use balsa_raft_storage::StateView;

use super::WatchConfig;
use super::batch::{BatchPlan, WatcherIndex, deliver};
use super::catch_up::CatchUp;
use super::previous::PreviousValues;
use super::queue::{State, UpdateQueue, WatchCounters, WatchCounts, Watcher, wake};
use super::recent::{Commit, KnownChange, RecentCommits};
use crate::mvcc::rows::{Change, ChangeRow, changes};
use crate::read::view::{KvView, LatestView};

/// The value of [`WatchHub::read_through`] if there are no watchers.
const NO_WATCHERS: i64 = i64::MAX;

/// The most bytes of previous values that the apply thread may read when it delivers a commit
/// itself. A commit that needs more is left to the hub's thread.
const MAX_INLINE_PREVIOUS_BYTES: usize = 32 << 10;

/// Delivers new changes to the watchers of one store.
pub struct WatchHub {
    latest: LatestView,
    up_to_date: Mutex<LiveWatchers>,
    catching_up: Mutex<CatchUp>,
    inbox: Mutex<Inbox>,
    /// The revision up to which the hub has read all changes, so that older history may be removed.
    /// This is a lock-free copy of [`Inbox::through`], or [`NO_WATCHERS`].
    read_through: AtomicI64,
    recent: Mutex<RecentCommits>,
    has_ended: AtomicBool,
    /// See [`WatchHub::set_wake`].
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// See [`WatchHub::set_catch_up_wake`].
    wake_catch_up: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// See [`WatchHub::configure`].
    config: OnceLock<WatchConfig>,
    pub(super) counts: Arc<WatchCounters>,
}

impl fmt::Debug for WatchHub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchHub")
            .field("read_through", &self.read_through())
            .finish_non_exhaustive()
    }
}

/// The up-to-date watchers. Only the thread that is delivering changes accesses them.
#[derive(Default)]
struct LiveWatchers {
    watchers: WatcherIndex,
    /// Ended watchers that may still be in the index. Each batch removes some of them.
    ended: Vec<Watchers>,
    previous: PreviousValues,
}

/// A lazy iterator over watchers. It lets a stream hand all its watchers to the hub in constant
/// time.
pub(super) type Watchers = Box<dyn Iterator<Item = Arc<Watcher>> + Send>;

/// The state through which streams and the hub communicate.
#[derive(Default)]
pub(super) struct Inbox {
    /// The up-to-date watchers have received all changes up to this revision.
    pub through: i64,
    /// The number of watchers, including those that are behind.
    watchers: u64,
    /// The watchers to add to the index.
    pub joining: Vec<Arc<Watcher>>,
    /// The watchers to remove from the index.
    ended: Vec<Watchers>,
    /// The watchers that are far behind, and wait for [`WatchHub::catch_up`] to pick them up.
    far_behind: Vec<Arc<Watcher>>,
    /// The streams to wake once `through` reaches a given revision, keyed by that revision and the
    /// stream's number.
    pub waiting: BTreeMap<(i64, u64), Arc<UpdateQueue>>,
}

impl WatchHub {
    pub(crate) fn new(latest: LatestView) -> WatchHub {
        WatchHub {
            latest,
            up_to_date: Mutex::default(),
            catching_up: Mutex::default(),
            inbox: Mutex::default(),
            read_through: AtomicI64::new(NO_WATCHERS),
            recent: Mutex::default(),
            has_ended: AtomicBool::new(false),
            wake: OnceLock::new(),
            wake_catch_up: OnceLock::new(),
            config: OnceLock::new(),
            counts: Arc::default(),
        }
    }

    /// Registers the callback to run whenever there is work for [`WatchHub::distribute`]. It also
    /// runs on the apply thread, so it must return quickly. Only the first registration takes
    /// effect.
    pub fn set_wake(&self, wake: impl Fn() + Send + Sync + 'static) {
        // An error means that a callback is already registered.
        let _ = self.wake.set(Box::new(wake));
    }

    /// Registers the callback to run whenever there is work for [`WatchHub::catch_up`], and when
    /// the hub [ends](WatchHub::end). The rules of [`WatchHub::set_wake`] apply.
    pub fn set_catch_up_wake(&self, wake: impl Fn() + Send + Sync + 'static) {
        // An error means that a callback is already registered.
        let _ = self.wake_catch_up.set(Box::new(wake));
    }

    /// Replaces the default configuration. Call this once, before adding any watchers.
    pub fn configure(&self, config: WatchConfig) {
        // An error means that a configuration is already in use.
        let _ = self.config.set(config);
    }

    /// Adds joining watchers to the index, and delivers one batch of new changes. Returns whether
    /// work remains.
    ///
    /// The caller must take `view` before the call. This ensures that a watcher that is added
    /// concurrently starts after the last change in `view`, and so cannot miss any change that this
    /// call delivers.
    ///
    /// If the state cannot be read, the watchers are handed over to their [history
    /// readers](super::HistoryReader), which report the error to the affected streams.
    pub fn distribute(&self, view: &KvView) -> bool {
        let live = &mut *lock(&self.up_to_date);
        let LiveWatchers { watchers, ended, .. } = live;

        let (mut through, joining) = {
            let mut inbox = self.inbox();
            if view.revision() < inbox.through {
                return true;
            }
            ended.append(&mut inbox.ended);
            (inbox.through, std::mem::take(&mut inbox.joining))
        };

        for _ in 0..self.config().history_changes {
            let Some(last) = ended.last_mut() else { break };
            if let Some(watcher) = last.next() {
                watchers.remove(&watcher);
            } else {
                ended.pop();
            }
        }

        for watcher in self.close_gap(view, through, joining) {
            watchers.insert(&watcher);
            if watcher.state().is_behind() {
                watcher.enter(&mut watcher.queue.lock(), State::UpToDate);
            }
        }

        if through < view.revision() {
            through = self.deliver_next(view, through + 1, live);
        }

        self.advance(through);
        through < view.revision() || !live.ended.is_empty()
    }

    /// Delivers one batch of older changes to the watchers that are too far behind to join the hub
    /// directly. Returns whether work remains.
    ///
    /// Call this on a different thread from [`WatchHub::distribute`], so that it does not delay new
    /// changes.
    pub fn catch_up(&self, view: &KvView) -> bool {
        let mut catch_up = lock(&self.catching_up);
        let far_behind = std::mem::take(&mut self.inbox().far_behind);
        far_behind.into_iter().for_each(|watcher| catch_up.add(watcher));

        let joining = catch_up.step(view, self.config());
        if !joining.is_empty() {
            self.rejoin(joining);
            self.wake();
        }
        !catch_up.is_empty()
    }

    /// Takes back watchers that have nearly caught up. The caller must wake the hub.
    pub(super) fn rejoin(&self, mut watchers: Vec<Arc<Watcher>>) {
        for watcher in &watchers {
            watcher.enter(&mut watcher.queue.lock(), State::Joining);
        }
        self.inbox().joining.append(&mut watchers);
    }

    /// Records that the up-to-date watchers have all changes up to `through`, and wakes the streams
    /// that wait for that.
    fn advance(&self, through: i64) {
        lock(&self.recent).remove_through(through);

        let mut inbox = self.inbox();
        inbox.through = inbox.through.max(through);
        self.publish(&inbox);

        let first_later = (inbox.through + 1, 0);
        let later = inbox.waiting.split_off(&first_later);
        let waiting = std::mem::replace(&mut inbox.waiting, later);
        drop(inbox);

        waiting.values().for_each(|queue| wake(queue.lock()));
    }

    /// Brings joining watchers up to revision `through`, and returns the watchers that are then up
    /// to date. Watchers that are so far behind that this would delay new changes are handed over
    /// to [`WatchHub::catch_up`] instead.
    fn close_gap(
        &self,
        view: &KvView,
        through: i64,
        mut joining: Vec<Arc<Watcher>>,
    ) -> Vec<Arc<Watcher>> {
        joining.retain(|watcher| !watcher.has_ended());
        planted!(JoinsTooEarly, return joining);

        let first_near = through + 1 - self.config().live_changes as i64;
        let first_near = first_near.max(view.first_complete_revision());
        self.leave_behind(joining.extract_if(.., |watcher| watcher.next() < first_near).collect());

        let late: Vec<_> = joining.extract_if(.., |watcher| watcher.next() <= through).collect();
        let Some(mut first) = late.iter().map(|watcher| watcher.next()).min() else {
            return joining;
        };
        if self.is_wide_gap(view, first, through) {
            self.leave_behind(late);
            return joining;
        }

        let mut index = WatcherIndex::default();
        late.iter().for_each(|watcher| index.insert(watcher));
        while first <= through && !index.is_empty() {
            let plan = self.plan(view.view.as_ref(), first, through);
            let changes = changes(plan.view, Change::first_of(first), through);
            first = deliver(&plan, changes, &mut index).map_or(through, |batch| batch.through) + 1;
        }
        joining.extend(index.take());
        joining
    }

    /// Hands watchers that are far behind over to [`WatchHub::catch_up`].
    fn leave_behind(&self, mut watchers: Vec<Arc<Watcher>>) {
        if watchers.is_empty() {
            return;
        }
        for watcher in &watchers {
            watcher.enter(&mut watcher.queue.lock(), State::FarBehind);
        }
        self.inbox().far_behind.append(&mut watchers);
        self.wake_catch_up();
    }

    fn wake_catch_up(&self) {
        if let Some(wake) = self.wake_catch_up.get() {
            wake();
        }
    }

    /// Whether reading the revisions from `first` to `last` would delay the delivery of new
    /// changes. That is the case if they have many changes or very long keys.
    fn is_wide_gap(&self, view: &KvView, first: i64, last: i64) -> bool {
        let mut rows = 0;
        changes(view.view.as_ref(), Change::first_of(first), last).map_while(Result::ok).any(
            |change| {
                rows += change.cost_rows();
                rows > self.config().history_changes
            },
        )
    }

    /// Delivers one batch of the view's changes, from revision `first` on. Returns the last revision
    /// of the batch.
    fn deliver_next(&self, view: &KvView, first: i64, live: &mut LiveWatchers) -> i64 {
        let LiveWatchers { watchers, previous, .. } = live;
        if first < view.first_complete_revision() {
            // A snapshot has replaced the state, and the next changes are no longer stored.
            // `catch_up` ends the watchers that need them, and keeps those that start at a later
            // revision.
            let behind = watchers.take();
            behind.iter().for_each(|watcher| watcher.advance(first));
            self.leave_behind(behind);
        }
        if watchers.is_empty() {
            return view.revision();
        }

        let commits = lock(&self.recent).between(first, view.revision());
        let last = commits.last().map_or(view.revision(), |commit| commit.last);
        let plan = self.plan(view.view.as_ref(), first, last);
        let batch = if commits.is_empty() {
            deliver(&plan, changes(plan.view, Change::first_of(first), last), watchers)
        } else {
            let known = commits.iter().flat_map(|commit| &commit.changes);
            let known = known.skip_while(|change| change.row.at.main < first);
            let with_previous_value = |mut change: KnownChange| {
                change.ended.iter_mut().for_each(|ended| previous.take_into(ended));
                change.row.written.iter().for_each(|written| previous.insert(written));
                Ok(change)
            };
            deliver(&plan, known.cloned().map(with_previous_value), watchers)
        };
        batch.map_or(view.revision(), |batch| batch.through)
    }

    fn plan<'a>(&self, view: &'a dyn StateView, first: i64, last: i64) -> BatchPlan<'a> {
        let &WatchConfig { live_changes: changes, queue_bytes, .. } = self.config();
        BatchPlan { view, first, last, changes, queue_bytes }
    }

    /// The current counts.
    pub fn counts(&self) -> WatchCounts {
        let WatchCounters { streams, behind, events, queued_bytes, .. } = &*self.counts;
        let [streams, behind, events, queued_bytes] =
            [streams, behind, events, queued_bytes].map(|count| count.load(Ordering::Relaxed));
        WatchCounts { streams, watchers: self.inbox().watchers, behind, events, queued_bytes }
    }

    /// Whether the state machine should collect its changes for [`WatchHub::offer`].
    pub(crate) fn has_watchers(&self) -> bool {
        self.read_through() != NO_WATCHERS
    }

    /// Keeps a commit in memory until it is delivered, if there is room.
    pub(crate) fn offer(&self, commit: &Arc<Commit>) {
        lock(&self.recent).push(commit, self.config().live_changes);
    }

    /// Forgets the offered commits. Call this before publishing an installed snapshot, in which a
    /// compaction may have removed the versions that they refer to.
    pub(crate) fn forget_offers(&self) {
        *lock(&self.recent) = RecentCommits::default();
    }

    /// Notifies the hub of a new state. If `commit` has led to that state and is small, this call
    /// may deliver it without waking the hub's thread.
    pub(crate) fn committed(&self, view: &KvView, commit: Option<&Commit>) {
        if let Some(commit) = commit.filter(|_| view.revision() > self.read_through()) {
            self.deliver_inline(view, commit);
        }
        if view.revision() > self.read_through() {
            self.wake();
        }
    }

    /// Delivers the last commit on the apply thread. Does nothing if the commit is large, the hub is
    /// busy or too many watchers match, in which case the hub's thread delivers the changes.
    fn deliver_inline(&self, view: &KvView, commit: &Commit) {
        let Commit { changes, first, .. } = commit;
        if !is_small(changes, self.config().inline_events) {
            return;
        }
        let Ok(mut live) = self.up_to_date.try_lock() else { return };

        // Deliver inline only if the hub has no backlog and no watcher is joining. A joining
        // watcher is not in the index yet, so it would miss these changes and fall behind again.
        let is_next = {
            let inbox = self.inbox();
            inbox.joining.is_empty() && *first == inbox.through + 1
        };
        let limit = self.config().inline_events / changes.len();
        let is_cheap = |change: &KnownChange| live.watchers.visits_at_most(&change.row, limit);
        if !is_next || !changes.iter().all(is_cheap) {
            return;
        }

        self.advance(self.deliver_next(view, *first, &mut live));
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
        self.wake_catch_up();
    }

    /// The number of revisions in `view` that [`WatchHub::distribute`] has not delivered yet.
    pub fn backlog(&self, view: &KvView) -> u64 {
        u64::try_from(view.revision() - self.read_through()).unwrap_or(0)
    }

    /// The revision up to which the hub has delivered all changes. Compacted history may be removed
    /// only up to this revision.
    pub(crate) fn read_through(&self) -> i64 {
        if self.has_ended.load(Ordering::SeqCst) {
            NO_WATCHERS
        } else {
            self.read_through.load(Ordering::SeqCst)
        }
    }

    /// Returns the latest state of the store.
    pub(super) fn view(&self) -> KvView {
        self.latest.read().clone()
    }

    pub(super) fn config(&self) -> &WatchConfig {
        self.config.get_or_init(WatchConfig::default)
    }

    /// Locks the inbox. To avoid deadlocks, always lock the inbox before a stream's queue.
    pub(super) fn inbox(&self) -> MutexGuard<'_, Inbox> {
        lock(&self.inbox)
    }

    /// Counts a new watcher. Returns the locked inbox, the latest revision and the compact
    /// revision.
    ///
    /// As long as the caller keeps the inbox locked, the hub cannot start delivering changes that
    /// are newer than the returned latest revision.
    pub(super) fn count_watcher(&self) -> (MutexGuard<'_, Inbox>, i64, i64) {
        let mut inbox = self.inbox();
        inbox.watchers += 1;

        if inbox.watchers == 1 {
            // Stop the removal of history before reading the latest revision. In the other order, a
            // commit between the two could remove changes after that revision.
            self.read_through.store(0, Ordering::SeqCst);
            inbox.through = self.latest.read().revision();
            self.publish(&inbox);
        }

        let latest = self.latest.read();
        (inbox, latest.revision(), latest.compact_revision())
    }

    /// Unregisters `count` watchers that have ended. The hub's thread later removes them from the
    /// index and frees them.
    pub(super) fn forget(&self, count: usize, watchers: Watchers) {
        let mut inbox = self.inbox();
        inbox.watchers -= count as u64;
        inbox.ended.push(watchers);
        self.publish(&inbox);
        drop(inbox);
        self.wake();
    }

    fn publish(&self, inbox: &Inbox) {
        let through = if inbox.watchers == 0 { NO_WATCHERS } else { inbox.through };
        self.read_through.store(through, Ordering::SeqCst);
    }
}

/// Whether changes count as at most `limit` rows, and their previous values are small.
fn is_small(changes: &[KnownChange], limit: usize) -> bool {
    let rows = || changes.iter().map(|change| &change.row);
    let previous_bytes = rows().filter_map(|row| row.previous).map(|link| link.value_bytes);
    rows().map(ChangeRow::cost_rows).sum::<usize>() <= limit
        && previous_bytes.sum::<usize>() <= MAX_INLINE_PREVIOUS_BYTES
}
