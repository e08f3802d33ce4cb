//! Lease deadlines. Only the leader tracks them, on its monotonic clock.
//!
//! ```text
//!   n1 leads    grant ├──── TTL ────▶ renewal ├──── TTL ────▶ (n1 is deposed)
//!   n2 leads                               begin ├──── TTL ────┼ election timeout ┤ expired
//! ```
//!
//! A leader starts expiring leases once it has applied the first entry of its term. It does not
//! know when they were last renewed, so it gives each lease its full TTL plus one election timeout.
//!
//! A *long* lease, whose TTL exceeds [`LeaseTiming::long_ttl`], is renewed through the log and
//! timed by a replicated clock. A new leader subtracts the time that has elapsed on that clock, so
//! that repeated elections cannot keep the lease alive forever; see `state/leases.rs`.
//!
//! # Renewals
//!
//! A renewal moves the deadline in the leader's memory. If the node had been deposed, the next
//! leader would not know about the renewal, and could expire a lease that its client has just
//! renewed. A renewal therefore takes three steps, none of which waits for the state machine:
//!
//! 1. [`LeaseKeeper::arrive`] records the term. It also moves the deadline, which is
//!    always safe, so the lease does not expire while the renewal waits.
//! 2. The caller reads the committed entries that are not applied yet, and passes them to
//!    [`LeaseKeeper::read_log`]. The heartbeat round of that read starts after the request arrived,
//!    and proves that no later leader existed at that time.
//! 3. [`LeaseKeeper::renew`] checks that the term is unchanged, and that the lease exists at the
//!    end of those entries.
//!
//! Any later leader must have been elected after step 1, and gives the lease its TTL plus an
//! election timeout from its election. The caller may therefore promise the client the whole TTL,
//! provided that it responds within an election timeout of step 1.
//!
//! The renewal of a long lease must also be recorded in the log, but not every renewal needs its
//! own entry. Once an entry is committed, the lease can be renewed in memory until one tick of the
//! replicated clock has passed since the entry was proposed. A later leader cannot see those
//! renewals, so it assumes that the lease is one tick younger than the log indicates.
//!
//! A lease cannot be renewed once its expiry has been proposed or its revocation has been
//! committed. The caller then waits until the lease is deleted or the leader changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use balsa_raft_core::{Entry, Index, Term, Time, planted};
use balsa_raft_storage::StorageError;

use super::unapplied::{LeaseLookup, UnappliedLog};
use crate::read::view::KvView;
use crate::state::leases;
use crate::types::alarm::AlarmKind;
use crate::types::ids::LeaseId;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation};
use crate::types::response::Lease;

/// The maximum interval between calls to [`LeaseKeeper::run`]. This also bounds how long a new
/// lease goes without a deadline, because `run` discovers new leases.
const MAX_RUN_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of expiries that one run proposes.
const MAX_EXPIRIES: usize = 500;

/// The time that always counts as elapsed when a client asks how long a lease has left. The
/// reported time is therefore less than the TTL, and rounds down to the same second as in etcd.
const MIN_ELAPSED: Duration = Duration::from_micros(1);

/// How many deadlines of deleted leases may always stay in memory. The stale deadlines are purged
/// once `deadlines > 2 * leases + MAX_DELETED`.
const MAX_DELETED: usize = 10_000;

/// Lease timing settings. They must be the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTiming {
    /// The election timeout of the members.
    pub election_timeout: Duration,
    /// A lease with a longer TTL is *long*, and is renewed through the log.
    pub long_ttl: Duration,
    /// The tick interval of the replicated clock for long leases.
    pub clock_interval: Duration,
}

impl LeaseTiming {
    /// Returns the default settings for this election timeout.
    pub fn new(election_timeout: Duration) -> LeaseTiming {
        LeaseTiming {
            election_timeout,
            long_ttl: Duration::from_secs(60),
            clock_interval: Duration::from_secs(10),
        }
    }

    fn is_long(&self, lease: &Lease) -> bool {
        lease.ttl() > self.long_ttl
    }

    /// How long a lease lasts, counted from the log entry that granted or renewed it.
    ///
    /// This is the TTL, plus one election timeout for a long lease. The extra time covers the delay
    /// between that entry and the response to the client.
    fn lifetime(&self, lease: &Lease) -> Duration {
        if self.is_long(lease) {
            lease.ttl().saturating_add(self.election_timeout)
        } else {
            lease.ttl()
        }
    }
}

/// Tracks the deadlines of all leases while this node is the leader.
///
/// Deadlines are ordered by time, so leases that are not due add nothing to the cost of a run.
#[derive(Debug)]
pub struct LeaseKeeper {
    timing: LeaseTiming,
    /// `None` while this node is not the leader.
    leading: Option<LeaderState>,
}

/// The deadlines of one term.
#[derive(Debug)]
struct LeaderState {
    timing: LeaseTiming,
    term: Term,
    /// The applied index of the newest view seen so far. Older views are rejected, because they may
    /// still contain a lease that has been deleted.
    applied: Index,
    unapplied: UnappliedLog,
    /// Every lease that was granted or renewed at or before this log index has a deadline. `None`
    /// until the first entry of the term is applied.
    seen: Option<Index>,
    /// The deadline of each lease. May include leases that are already deleted.
    deadlines: BTreeMap<LeaseId, Deadline>,
    /// The leases, ordered by deadline.
    order: BTreeSet<(Time, LeaseId)>,
    /// The number of long leases with a deadline.
    long_leases: usize,
    /// The tick count of the replicated clock, as this node last saw it.
    ticks: u64,
    ticked_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Time,
    /// The lease as it was last seen.
    lease: Lease,
    /// When a renewal of this long lease was last proposed.
    proposed_at: Option<Time>,
    /// The time at which the latest committed renewal of this long lease was proposed.
    logged_at: Option<Time>,
    /// Whether the lease's expiry has been proposed. If so, the field `at` holds the time at which
    /// to repeat that proposal, in case it was lost.
    is_expiring: bool,
}

/// A renewal or time-to-live request that arrived while this node was the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseCall {
    /// The term in which the request arrived.
    pub term: Term,
    /// The last log index that the [`LeaseKeeper`] has seen. The caller must pass the committed
    /// entries after this index to [`LeaseKeeper::read_log`].
    pub known: Index,
    /// The [`LeaseKeeper`] can answer the request only after it has seen all entries up to this
    /// index.
    read_index: Index,
}

/// The response to a renewal or time-to-live request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseResponse {
    /// The time until the lease expires, unless it is renewed again.
    Remaining {
        /// The lease.
        lease: Lease,
        /// The remaining time: the granted TTL after a renewal, and less otherwise.
        remaining: Duration,
    },
    /// There is no such lease.
    NotFound,
    /// The lease is long, so the caller must propose its renewal, call [`LeaseKeeper::logged`] once
    /// that is committed, and retry.
    Propose(Lease),
    /// The request cannot be served: this node is no longer the leader, or the lease is about to
    /// end. The caller must retry, possibly on another node.
    Retry,
}

impl LeaseKeeper {
    /// Creates a keeper for a node that is not the leader.
    pub fn new(timing: LeaseTiming) -> LeaseKeeper {
        LeaseKeeper { timing, leading: None }
    }

    /// Returns the operations to propose now: lease expiries and ticks of the replicated clock.
    /// `leads` is the term in which this node is the leader, if any.
    ///
    /// The first run in a term reads all leases.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn run(
        &mut self,
        now: Time,
        view: &KvView,
        leads: Option<Term>,
    ) -> Result<Vec<Operation>, StorageError> {
        let Some(leading) = self.lead(leads) else { return Ok(Vec::new()) };

        let term = leading.term;
        // Wait until this leader has applied an entry of its own term. A standby expires nothing:
        // clients renew its leases on the source cluster, so their TTLs start at the promotion.
        if !leading.accept(view) || view.applied().term != term || view.standby().is_some() {
            return Ok(Vec::new());
        }

        if leading.seen.is_none() {
            leading.begin(now, view)?;
        }
        leading.add_new(now, view)?;
        leading.remove_deleted(view)?;

        let mut events = leading.expire(now, view)?;
        events.extend(leading.tick(now, view));
        let propose = |event| Operation::LeaseTime(LeaseTimeRequest { term, event });
        Ok(events.into_iter().map(propose).collect())
    }

    /// How long to wait before the next call to [`LeaseKeeper::run`]. A change of leader should end
    /// the wait early.
    pub fn next_run_in(&self, now: Time) -> Duration {
        let begun = self.leading.as_ref().filter(|leading| leading.seen.is_some());
        let next = begun.and_then(|leading| leading.order.first());
        next.map_or(MAX_RUN_INTERVAL, |(at, _)| at.since(now).min(MAX_RUN_INTERVAL))
    }

    /// Whether deadlines are being tracked for this term.
    pub fn has_begun(&self, term: Term) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.term == term && leading.seen.is_some())
    }

    /// Records the arrival of a batch of requests, and extends the deadlines of the leases listed
    /// in `renews`. Returns `None` if this node is not the leader.
    pub fn arrive(
        &mut self,
        now: Time,
        leads: Option<Term>,
        renews: impl IntoIterator<Item = LeaseId>,
    ) -> Option<LeaseCall> {
        let leading = self.lead(leads)?;
        for id in renews {
            // A lease that has no deadline yet needs no extension: its first deadline will be at
            // least an election timeout away.
            if let Some(deadline) =
                leading.deadlines.get(&id).filter(|deadline| !deadline.is_expiring)
            {
                let extension = deadline.lease.ttl().max(leading.timing.election_timeout);
                leading.extend(*deadline, now.after(extension));
            }
        }

        let term = leading.term;
        let known = leading.unapplied.through;
        Some(LeaseCall { term, known, read_index: Index::LAST })
    }

    /// Passes the keeper the result of a linearizable read of the log. The read must have begun
    /// after `call` arrived.
    ///
    /// `entries` are the committed entries after [`LeaseCall::known`], up to `read_index`. Entries
    /// that are already applied in `view` may be omitted.
    pub fn read_log(
        &mut self,
        view: &KvView,
        call: &mut LeaseCall,
        read_index: Index,
        entries: &[Entry],
    ) {
        call.read_index = read_index;
        planted!(IgnoresUnappliedEntries, return call.read_index = Index::ZERO);
        planted!(RenewalWaitsForApply, return);
        if let Some(leading) = &mut self.leading {
            leading.accept(view);
            entries.iter().for_each(|entry| leading.unapplied.add(entry));
        }
    }

    /// Renews a lease. The caller must first pass `call` to [`LeaseKeeper::read_log`].
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn renew(
        &mut self,
        now: Time,
        view: &KvView,
        leads: Option<Term>,
        call: LeaseCall,
        id: LeaseId,
    ) -> Result<LeaseResponse, StorageError> {
        let response = self.time_to_live(now, view, leads, call, id)?;
        let LeaseResponse::Remaining { lease, .. } = response else { return Ok(response) };
        let leading = self.leading.as_mut().expect("the lease has a deadline");

        let deadline = leading.deadlines.get_mut(&id).expect("the lease has a deadline");
        let is_within = |time: Option<Time>, age| time.is_some_and(|time| now.since(time) <= age);

        if self.timing.is_long(&lease) && !is_within(deadline.logged_at, self.timing.clock_interval)
        {
            if is_within(deadline.proposed_at, self.timing.election_timeout) {
                return Ok(LeaseResponse::Retry);
            }
            deadline.proposed_at = Some(now);
            return Ok(LeaseResponse::Propose(lease));
        }

        let deadline = *deadline;
        leading.extend(deadline, now.after(lease.ttl()));
        Ok(LeaseResponse::Remaining { lease, remaining: lease.ttl() })
    }

    /// Records that the renewal of a long lease was committed in an entry of `term`. `proposed_at`
    /// is the time at which [`LeaseKeeper::renew`] returned [`LeaseResponse::Propose`].
    pub fn logged(&mut self, term: Term, lease: &Lease, proposed_at: Time) {
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term)
            && let Some(deadline) = leading.deadlines.get_mut(&lease.id)
            && deadline.lease.granted_at == lease.granted_at
        {
            deadline.logged_at = deadline.logged_at.max(Some(proposed_at));
            deadline.proposed_at = None;
        }
    }

    /// Returns the remaining time of a lease. The caller must first pass `call` to
    /// [`LeaseKeeper::read_log`].
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn time_to_live(
        &mut self,
        now: Time,
        view: &KvView,
        leads: Option<Term>,
        call: LeaseCall,
        id: LeaseId,
    ) -> Result<LeaseResponse, StorageError> {
        if leads != Some(call.term) {
            return Ok(LeaseResponse::Retry);
        }

        // The member that forwarded the request has applied the standby's promotion, but this node
        // has not. Its state may not contain the lease yet.
        if view.standby().is_some() {
            return Ok(LeaseResponse::Retry);
        }

        let leading = self.leading.as_mut().filter(|leading| leading.term == call.term);
        let Some(leading) = leading else { return Ok(LeaseResponse::Retry) };
        if !leading.accept(view) || leading.unapplied.through < call.read_index {
            return Ok(LeaseResponse::Retry);
        }

        let lease = match leading.unapplied.find(view, id)? {
            LeaseLookup::Exists(lease) => lease,
            LeaseLookup::Missing => return Ok(LeaseResponse::NotFound),
            LeaseLookup::Unsure => return Ok(LeaseResponse::Retry),
        };

        let deadline = leading.deadline_of(&lease, now.after(self.timing.lifetime(&lease)));
        let is_expiring = deadline.is_expiring;
        planted!(RenewsExpiredLease, let is_expiring = false);
        if is_expiring {
            return Ok(LeaseResponse::Retry);
        }

        // Always report less than the TTL, so that clients see the same whole seconds as with etcd,
        // which rounds down.
        let max = lease.ttl().saturating_sub(MIN_ELAPSED);
        let remaining = deadline.at.since(now).min(max);
        Ok(LeaseResponse::Remaining { lease, remaining })
    }

    /// Returns the deadlines of the term in which this node is the leader, or `None` if it is not
    /// the leader. Discards the deadlines of any other term.
    fn lead(&mut self, leads: Option<Term>) -> Option<&mut LeaderState> {
        self.leading.take_if(|leading| Some(leading.term) != leads);
        let term = leads?;
        let timing = self.timing;

        Some(self.leading.get_or_insert_with(|| LeaderState {
            timing,
            term,
            applied: Index::ZERO,
            unapplied: UnappliedLog::default(),
            seen: None,
            deadlines: BTreeMap::new(),
            order: BTreeSet::new(),
            long_leases: 0,
            ticks: 0,
            ticked_at: Time(0),
        }))
    }
}

impl LeaderState {
    /// Gives every lease a deadline when this node starts to lead. The time that the replicated
    /// clock has counted since a long lease's last renewal is subtracted from that lease's
    /// lifetime.
    fn begin(&mut self, now: Time, view: &KvView) -> Result<(), StorageError> {
        let timing = self.timing;
        self.ticks = view.leases.ticks;
        self.ticked_at = now;

        for lease in view.leases() {
            let lease = lease?;
            // Two of the ticks since the lease's last entry do not count as elapsed time. The entry
            // may have been applied just before the first tick, and it covers renewals for one more
            // interval.
            let ticks = self.ticks.saturating_sub(lease.tick.saturating_add(2));
            let ticks = if timing.is_long(&lease) { ticks } else { 0 };

            let passed =
                timing.clock_interval.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX));
            let left = timing.lifetime(&lease).saturating_sub(passed);
            let at = now.after(left.saturating_add(timing.election_timeout));

            let deadline = self.deadline_of(&lease, at);
            self.extend(deadline, at);
        }

        self.seen = Some(view.leases.newest);
        Ok(())
    }

    /// Records the view's applied index. Returns false if the view is older than a previous one.
    fn accept(&mut self, view: &KvView) -> bool {
        self.applied = self.applied.max(view.applied().index);
        self.unapplied.advance(self.applied);
        view.applied().index == self.applied
    }

    /// Sets the deadlines of the leases that were granted or renewed through the log since the last
    /// run.
    fn add_new(&mut self, now: Time, view: &KvView) -> Result<(), StorageError> {
        let Some(seen) = self.seen.filter(|seen| *seen != view.leases.newest) else {
            return Ok(());
        };
        for lease in leases::renewed_after(view.view.as_ref(), seen) {
            let lease = lease?;
            self.deadline_of(&lease, now.after(self.timing.lifetime(&lease)));
        }
        self.seen = Some(view.leases.newest);
        Ok(())
    }

    /// Returns a lease's deadline. If the lease is new, or has been renewed through the log since
    /// its deadline was set, the deadline is first set to `initial`.
    fn deadline_of(&mut self, lease: &Lease, initial: Time) -> Deadline {
        let lease = *lease;
        let at = initial;
        let new = Deadline { at, lease, proposed_at: None, logged_at: None, is_expiring: false };

        let deadline = match self.deadlines.get(&lease.id) {
            Some(known) if known.lease.renewed_at == lease.renewed_at => return *known,
            Some(known) if known.lease.granted_at == lease.granted_at => {
                Deadline { proposed_at: known.proposed_at, logged_at: known.logged_at, ..new }
            }
            _ => new,
        };

        self.set(deadline);
        deadline
    }

    /// Postpones a deadline to `at`. Does nothing if the deadline is already later.
    fn extend(&mut self, deadline: Deadline, at: Time) {
        if at > deadline.at {
            self.set(Deadline { at, ..deadline });
        }
    }

    fn set(&mut self, deadline: Deadline) {
        let id = deadline.lease.id;
        self.remove(id);
        self.order.insert((deadline.at, id));
        self.long_leases += usize::from(self.timing.is_long(&deadline.lease));
        self.deadlines.insert(id, deadline);
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.deadlines.remove(&id) {
            self.order.remove(&(deadline.at, id));
            self.long_leases -= usize::from(self.timing.is_long(&deadline.lease));
        }
    }

    /// Purges the deadlines of deleted leases once there are many. Otherwise clients that grant and
    /// revoke leases with long TTLs would exhaust memory.
    fn remove_deleted(&mut self, view: &KvView) -> Result<(), StorageError> {
        let existing = usize::try_from(view.lease_count()).unwrap_or(usize::MAX);
        if self.deadlines.len() <= existing.saturating_mul(2).saturating_add(MAX_DELETED) {
            return Ok(());
        }
        let existing = view.leases().map(|lease| Ok(lease?.id));
        let existing: BTreeSet<LeaseId> = existing.collect::<Result<_, StorageError>>()?;
        let deleted: Vec<LeaseId> =
            self.deadlines.keys().copied().filter(|id| !existing.contains(id)).collect();
        deleted.into_iter().for_each(|id| self.remove(id));
        Ok(())
    }

    /// Returns an expiry event for each lease whose deadline has passed. An expiry that is not
    /// applied within an election timeout is returned again.
    ///
    /// While a `CORRUPT` alarm is active, leases cannot be deleted. This then returns no events, so
    /// that clients can keep renewing their leases.
    fn expire(&mut self, now: Time, view: &KvView) -> Result<Vec<LeaseTimeEvent>, StorageError> {
        let can_end = !view.alarms().is_raised(AlarmKind::CORRUPT);
        let next = now.after(self.timing.election_timeout);
        let mut expired = Vec::new();

        while expired.len() < MAX_EXPIRIES {
            let Some((_, id)) = self.order.first().copied().filter(|(at, _)| *at <= now) else {
                break;
            };

            let deadline = self.deadlines[&id];
            self.remove(id);
            let renewed_at = deadline.lease.renewed_at;
            if !can_end {
                self.set(Deadline { at: next, ..deadline });
            } else if view.lease(id)?.is_some_and(|lease| lease.renewed_at == renewed_at) {
                self.set(Deadline { at: next, is_expiring: true, ..deadline });
                expired.push(LeaseTimeEvent::Expired { lease: id, renewed_at });
            }
        }
        Ok(expired)
    }

    /// Returns the next tick of the replicated clock, if it is due. The clock stops while there are
    /// no long leases.
    ///
    /// The wait for the next tick starts when this node sees the previous tick applied, so ticks
    /// are at least `clock_interval` apart. As a result, counting ticks overestimates the time
    /// since a lease's renewal by at most one tick.
    fn tick(&mut self, now: Time, view: &KvView) -> Option<LeaseTimeEvent> {
        if self.ticks != view.leases.ticks || self.long_leases == 0 {
            self.ticks = view.leases.ticks;
            self.ticked_at = now;
        }
        let is_due = now.since(self.ticked_at) >= self.timing.clock_interval;
        is_due.then_some(LeaseTimeEvent::Ticked { ticks: self.ticks + 1 })
    }
}
