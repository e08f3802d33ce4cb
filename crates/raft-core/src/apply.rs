//! Passes committed entries to the state machine.
//!
//! After a restart the log is not in memory, and the state machine may be gigabytes behind the log.
//! Committed entries are then read from disk in batches. Each batch is read while the previous
//! batch is being applied. Memory use is bounded by
//! [`Limits::applying_bytes`](crate::Limits::applying_bytes) plus one batch.
//!
//! An entry is usually passed to the state machine once it is committed and on this node's disk.
//! While that disk is slow, a committed entry is passed *ahead* of the disk, before the local write
//! has finished. That is safe because a quorum has already synced the entry (docs/rules.md, rule
//! 2):
//!
//! ```text
//!   committed ─▶ ApplyAhead ─▶ clients see it
//!   Persisted ─▶ Synced     ─▶ the state may store it
//! ```

use std::collections::VecDeque;

use crate::effect::{Effect, Effects};
use crate::entry::Entry;
use crate::invariant::invariant;
use crate::raft::Raft;
use crate::role::Role;
use crate::snapshot::Installation;
use crate::types::{Index, NodeId, Time, TransferId, WriteSeq};

/// Tracks which entries were passed to the state machine, and which it has applied.
///
/// ```text
///   log   ═════════════════════════════════════════════
///         applied │ in flight           │ may be passed │
///               applied             passed         min(commit, durable)
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ApplyCursor {
    applied: Index,
    passed: Index,
    /// Last index and size of each batch in flight, oldest first.
    in_flight: VecDeque<(Index, u64)>,
    bytes_in_flight: u64,
    /// The time at which the state machine began to apply the oldest batch in flight, or began to
    /// wait for entries from disk.
    busy_since: Time,
    /// The last entry that the state machine may be working on. This can be beyond the oldest batch
    /// in flight, because the state machine may apply several queued batches together.
    busy_up_to: Index,
    /// The received snapshot that is replacing the state. No entries are passed to the state
    /// machine until the snapshot is applied.
    installing: Option<Installation>,
    /// The id of the in-flight fetch of entries for the state machine.
    fetch: Option<u64>,
    unsynced: Option<Unsynced>,
    /// See [`Event::RepairState`](crate::Event::RepairState).
    pub(crate) wants_repair: bool,
    /// See [`Event::StateFailed`](crate::Event::StateFailed).
    pub(crate) has_failed: bool,
}

/// The entries that were passed to the state machine before they were on this node's disk, and for
/// which no [`Effect::Synced`] was emitted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Unsynced {
    first: Index,
    last: Index,
    bytes: u64,
}

impl ApplyCursor {
    pub(crate) fn new(applied: Index) -> ApplyCursor {
        ApplyCursor {
            applied,
            passed: applied,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            busy_since: Time(0),
            busy_up_to: applied,
            installing: None,
            fetch: None,
            unsynced: None,
            wants_repair: false,
            has_failed: false,
        }
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// Starts the installation of a snapshot.
    pub(crate) fn begin_install(&mut self, installation: Installation) {
        invariant!(installation.index > self.applied, "a snapshot is never older than the state");
        self.installing = Some(installation);
        self.passed = installation.index;
        self.forget_in_flight();
    }

    /// Records that the state machine has failed. It applies no more entries, not even those that
    /// were already passed to it.
    pub(crate) fn fail(&mut self) {
        self.has_failed = true;
        self.forget_in_flight();
    }

    fn forget_in_flight(&mut self) {
        self.in_flight.clear();
        self.bytes_in_flight = 0;
        self.fetch = None;
    }

    /// Whether the snapshot that arrived in the transfer `id` was passed to the state machine.
    /// Returns `None` if that snapshot is not being installed.
    pub(crate) fn is_snapshot_passed(&self, from: NodeId, id: TransferId) -> Option<bool> {
        let current = self.installing.filter(|current| (current.from, current.id) == (from, id));
        current.map(|current| current.is_passed)
    }

    /// For model checkers ([`Raft::normalize`]): renumbers the writes, so that the number `base`
    /// becomes 0.
    pub(crate) fn renumber(&mut self, base: WriteSeq) {
        if let Some(installation) = &mut self.installing {
            installation.write = installation.write.relative_to(base);
        }
    }

    /// For model checkers ([`Raft::normalize`]): sets `busy_since` to 0.
    pub(crate) fn reset_time(&mut self) {
        self.busy_since = Time(0);
    }

    /// The time at which the state machine began to apply its current batch, or began to wait for
    /// entries from disk. `None` if the state machine is idle.
    pub(crate) fn busy_since(&self) -> Option<Time> {
        let is_busy = !self.in_flight.is_empty() || self.fetch.is_some();
        is_busy.then_some(self.busy_since)
    }

    /// The last entry that the state machine may be working on.
    pub(crate) fn busy_up_to(&self) -> Index {
        self.busy_up_to
    }

    /// Records that a fetch of entries from disk has begun.
    fn begin_fetch(&mut self, now: Time, id: u64) {
        if self.in_flight.is_empty() {
            self.busy_since = now;
        }
        self.fetch = Some(id);
    }

    /// Ends the fetch with this id. Returns whether it was in progress.
    pub(crate) fn end_fetch(&mut self, id: u64) -> bool {
        self.fetch.take_if(|current| *current == id).is_some()
    }

    fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    /// Records that all entries up to `index` are applied, and returns whether the applied index
    /// has advanced. If it has, `busy_since` is reset, because the state machine starts on its next
    /// batch now.
    fn record_applied(&mut self, now: Time, index: Index) -> bool {
        assert!(index <= self.passed, "entry {index} was reported as applied but never passed");
        while let Some((_, bytes)) = self.in_flight.front().filter(|(last, _)| *last <= index) {
            self.bytes_in_flight -= bytes;
            self.in_flight.pop_front();
        }

        let is_new = index > self.applied;
        if is_new {
            self.applied = index;
            if self.installing.take_if(|installation| installation.index <= index).is_some() {
                self.wants_repair = false;
                self.has_failed = false;
            }
            self.busy_since = now;
            self.busy_up_to = self.passed;
        }
        is_new
    }

    /// The index of the next entry to pass to the state machine.
    pub(crate) fn next(&self) -> Index {
        self.passed.next()
    }

    fn add_batch(&mut self, now: Time, last: Index, bytes: u64) {
        if self.in_flight.is_empty() {
            self.busy_since = now;
        }
        if self.busy_since == now {
            self.busy_up_to = last;
        }
        self.passed = last;
        self.in_flight.push_back((last, bytes));
        self.bytes_in_flight += bytes;
    }
}

impl Raft {
    /// Gives the state machine the entries that are ready to be applied.
    pub(crate) fn apply_committed(&mut self, fx: &mut Effects) {
        let end = self.may_apply_to();
        let limit = self.config.limits.applying_bytes;
        while self.apply.installing.is_none()
            && !self.is_apply_paused()
            && self.apply.passed < end
            && self.apply.bytes_in_flight < limit
        {
            let free_bytes = limit - self.apply.bytes_in_flight;
            if self.apply.next() < self.log.cache().first() {
                self.fetch_for_state(end, free_bytes, fx);
                return;
            }

            let batch = self.cached_batch(end, free_bytes);
            self.apply_batch(batch, fx);
        }
    }

    /// Passes committed entries to the state machine before they are on this node's disk, if that
    /// disk is slow.
    pub(crate) fn apply_ahead(&mut self, fx: &mut Effects) {
        planted!(AppendEndsLog if self.commit > self.log.last_index(), return);
        if self.apply.passed >= self.commit || !self.may_apply_ahead() {
            return;
        }

        let first = self.apply.next();
        let earlier = self.apply.unsynced.unwrap_or(Unsynced { first, last: first, bytes: 0 });
        let used_bytes = self.apply.bytes_in_flight.max(earlier.bytes);
        let free_bytes = self.config.limits.applying_bytes.saturating_sub(used_bytes);
        if free_bytes == 0 {
            return;
        }

        let batch = self.cached_batch(self.commit, free_bytes);
        let bytes = earlier.bytes + self.record_passed(&batch);
        self.apply.unsynced = Some(Unsynced { last: self.apply.passed, bytes, ..earlier });
        fx.push(Effect::ApplyAhead(batch));
    }

    /// Whether the next entry may be applied before it is on this node's disk.
    ///
    /// Applying ahead is allowed only while the disk is slow. The state machine must then keep the
    /// results in memory until the entries are synced. With a fast disk, it is cheaper to wait for
    /// the sync.
    ///
    /// No entry is applied ahead while a membership entry is being written. A member that has
    /// applied a membership change therefore still has that change after a restart, which is what
    /// operators and joining nodes expect.
    fn may_apply_ahead(&self) -> bool {
        let writes = self.log.writes();
        self.config.apply_ahead_after.is_some_and(|slow| writes.write_time(self.now) >= slow)
            && self.apply.installing.is_none()
            && !self.is_apply_paused()
            && self.apply.passed >= writes.durable()
            && self.log.summary().history.index() <= writes.durable()
    }

    /// Tells the state machine which of the entries from [`Effect::ApplyAhead`] have since reached
    /// this node's disk.
    pub(crate) fn report_synced(&mut self, fx: &mut Effects) {
        let Some(Unsynced { first, last, bytes }) = self.apply.unsynced else { return };
        let synced = self.log.writes().durable().min(last);
        if synced < first {
            return;
        }

        let synced_bytes: u64 = self.log.cache().cached(first, synced).map(Entry::size).sum();
        let rest = Unsynced { first: synced.next(), last, bytes: bytes - synced_bytes };
        self.apply.unsynced = (synced < last).then_some(rest);
        fx.push(Effect::Synced(synced));
    }

    /// Returns the next batch for the state machine from the cache. The batch contains no entry
    /// after `end`, and fits in `max_bytes`. The first entry is included even if it is larger than
    /// that.
    fn cached_batch(&self, end: Index, max_bytes: u64) -> Vec<Entry> {
        let mut bytes = 0;
        let mut batch: Vec<Entry> = Vec::new();
        for entry in self.log.cache().range(self.apply.next(), end) {
            if !batch.is_empty() && bytes + entry.size() > max_bytes {
                break;
            }
            bytes += entry.size();
            batch.push(entry.clone());
        }
        batch
    }

    /// Passes a non-empty batch of durable entries to the state machine.
    fn apply_batch(&mut self, batch: Vec<Entry>, fx: &mut Effects) {
        self.record_passed(&batch);
        fx.push(Effect::Apply(batch));
    }

    /// Records that a non-empty batch is passed to the state machine, and returns its size.
    fn record_passed(&mut self, batch: &[Entry]) -> u64 {
        let last = batch.last().expect("a batch is not empty").index;
        let bytes = batch.iter().map(Entry::size).sum();
        self.apply.add_batch(self.now, last, bytes);
        self.snapshots.count_bytes(bytes);
        bytes
    }

    /// Whether there are entries that may be applied but were not passed to the state machine yet.
    pub(crate) fn has_committed_waiting(&self) -> bool {
        self.apply.passed < self.may_apply_to()
    }

    /// The last entry that is both committed and durable on this node.
    ///
    /// The state machine may store results only up to this entry. Otherwise a crash could leave the
    /// state ahead of the log (docs/rules.md, rule 2).
    fn may_apply_to(&self) -> Index {
        let durable = self.log.writes().durable();
        planted!(AppliesBeforeDurable, let durable = self.commit);
        self.commit.min(durable)
    }

    /// Handles the report that all entries up to `index` are applied.
    pub(crate) fn on_applied(&mut self, index: Index) {
        let before = self.apply.applied;
        if self.apply.record_applied(self.now, index)
            && let Role::Leader(leader) = &mut self.role
        {
            let applied_bytes =
                self.log.cache().cached(before.next(), index).map(Entry::size).sum();
            leader.pending_bytes = leader.pending_bytes.saturating_sub(applied_bytes);
        }
    }

    /// Passes the received snapshot to the state machine, once the write that reset the log is
    /// durable.
    pub(crate) fn apply_snapshot(&mut self, fx: &mut Effects) {
        if let Some(installation) = &mut self.apply.installing
            && !installation.is_passed
            && self.log.writes().is_persisted(installation.write)
        {
            installation.is_passed = true;
            self.snapshots.on_installed(installation.index);
            fx.push(Effect::ApplySnapshot(installation.index));
        }
    }

    /// Whether a snapshot is being installed.
    pub fn is_installing(&self) -> bool {
        self.apply.installing.is_some()
    }

    /// Evicts entries that are no longer needed from the cache.
    ///
    /// A follower's state machine may wait minutes for a snapshot. Meanwhile the follower also
    /// evicts committed entries that are not applied yet, to make room for new entries. It reads
    /// the evicted entries back from disk later.
    ///
    /// A leader never evicts unapplied entries, because it uses their total size to limit
    /// proposals.
    pub(crate) fn evict_cached_entries(&mut self) {
        let awaits_snapshot = self.is_installing() || self.is_apply_paused();
        let fetches_later = awaits_snapshot && !matches!(self.role, Role::Leader(_));
        let last_removable = if fetches_later { self.commit } else { self.apply.applied() };
        self.log.evict(last_removable, &self.config.limits);
    }

    pub(crate) fn assert_cursor(&self) {
        let last_unsynced = self.apply.unsynced.map_or(Index::ZERO, |unsynced| unsynced.last);
        let end = self.may_apply_to().max(last_unsynced.min(self.commit));
        let is_installing = self.apply.installing.is_some();
        invariant!(
            self.apply.applied <= self.apply.passed,
            "applied entries were passed to the state machine"
        );
        invariant!(
            is_installing || self.apply.passed <= end,
            "passed entries are committed, and durable unless they were passed ahead"
        );
    }

    /// Asks the caller to read the next entries up to `end` from disk, unless a fetch is in flight.
    fn fetch_for_state(&mut self, end: Index, free_bytes: u64, fx: &mut Effects) {
        if self.apply.is_fetching() {
            return;
        }

        self.counter += 1;
        self.apply.begin_fetch(self.now, self.counter);
        fx.push(Effect::Fetch {
            id: self.counter,
            epoch: self.log.epoch(),
            first: self.apply.next(),
            last: end.min(self.log.cache().first().prev()),
            max_bytes: self.config.limits.message_bytes.min(free_bytes),
            for_state: true,
        });
    }

    /// Passes entries that were fetched from disk to the state machine.
    ///
    /// The fetched entries cannot be stale, because committed entries are never replaced, and
    /// installing a snapshot cancels the fetch.
    ///
    /// # Panics
    ///
    /// If these are not the requested entries, which violates the caller's contract.
    pub(crate) fn on_fetched_for_state(&mut self, entries: Option<Vec<Entry>>, fx: &mut Effects) {
        let first = Some(self.apply.next());
        let requested = entries.filter(|entries| self.are_in_log(first, entries));
        self.apply_batch(requested.expect("committed, unapplied entries are in the log"), fx);
    }
}
