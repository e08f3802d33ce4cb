//! Lease deadlines. Only the leader tracks them, on its monotonic clock.
//!
//! ```text
//!   n1 leads    grant ├──── TTL ────▶ renewal ├──── TTL ────▶ (n1 is deposed)
//!   n2 leads                               begin ├──── TTL ────┼ election timeout ┤ expired
//! ```
//!
//! A leader starts tracking once it has applied the first entry of its term. It does not know when
//! the leases were last renewed, so it gives each one its full TTL plus one election timeout. For
//! long leases, whose TTL exceeds [`LeaseTiming::long_ttl`], it subtracts the time that has elapsed
//! on a replicated clock; see `state/leases.rs`.
//!
//! # Renewals
//!
//! Renewing a short lease only moves the deadline in the leader's memory. If the node had been
//! deposed, the next leader would not know about the renewal, and could expire a lease that its
//! client has just renewed. A renewal therefore takes three steps:
//!
//! 1. [`LeaseKeeper::begin`] records the term and the time at which the request arrived.
//! 2. The caller performs a linearizable read. Its heartbeat round starts after the request
//!    arrived, and proves that no later leader existed at that time.
//! 3. [`LeaseKeeper::renew`] checks that the term is unchanged and that at most one election
//!    timeout has passed since step 1. Any later leader started after step 1, and gives the lease
//!    its TTL plus an election timeout from then, so it keeps the lease for at least a TTL after
//!    step 3.
//!
//! Once its expiry has been proposed, a lease can no longer be renewed: the caller waits until the
//! lease is deleted or the leader changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_core::{Index, Term, Time, planted};
use raft_storage::StorageError;

use crate::read::view::KvView;
use crate::state::leases;
use crate::types::alarm::AlarmKind;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation};
use crate::types::response::Lease;

/// The maximum interval between runs. New leases get their deadline on the next run.
const MAX_RUN_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of expiries that one run proposes.
const MAX_EXPIRIES: usize = 500;

/// The remaining time reported to a client is at least this much less than the TTL.
const MIN_ELAPSED: Duration = Duration::from_micros(1);

/// Deadlines of deleted leases are purged once the number of deadlines exceeds twice the number of
/// leases plus this slack.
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

    /// How long a lease lasts after the entry that granted or renewed it. A long lease gets an
    /// extra election timeout, because the response may reach its client that much later.
    fn lifetime(&self, lease: &Lease) -> Duration {
        match self.is_long(lease) {
            true => lease.ttl().saturating_add(self.election_timeout),
            false => lease.ttl(),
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
    leading: Option<Leading>,
}

/// The deadlines of one term.
#[derive(Debug)]
struct Leading {
    timing: LeaseTiming,
    term: Term,
    /// The applied index of the newest view seen. An older view could miss the end of a lease.
    applied: Index,
    /// All leases that were granted or renewed by entries up to this one have a deadline.
    seen: Index,
    /// The deadline of each lease. May include leases that are already deleted.
    deadlines: BTreeMap<i64, Deadline>,
    /// The leases, ordered by deadline.
    order: BTreeSet<(Time, i64)>,
    /// The number of long leases with a deadline.
    long_leases: usize,
    /// The replicated clock when this node last saw it change.
    ticks: u64,
    ticked_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Time,
    /// The entry that granted or renewed the lease.
    renewed_at: Index,
    is_long: bool,
    /// The expiry has been proposed, and `at` is the time to retry the proposal.
    is_expiring: bool,
}

/// A renewal or time-to-live request that arrived while this node was the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseCall {
    term: Term,
    arrived: Time,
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
    /// The lease is long, so the caller must propose its renewal. The request succeeds if the
    /// renewal is applied within one election timeout of the request's arrival.
    Propose(Lease),
    /// The request cannot be served: this node is no longer the leader, the request took too long,
    /// or the lease's expiry has been proposed. The caller must retry, possibly on another node.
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
        // Only this leader's own entries have its term.
        let Some(term) = leads.filter(|term| view.applied().term == *term) else {
            self.leading = None;
            return Ok(Vec::new());
        };
        if self.leading.as_ref().is_none_or(|leading| leading.term != term) {
            self.leading = Some(Leading::begin(now, view, term, self.timing)?);
        }
        let leading = self.leading.as_mut().expect("deadlines were initialized above");
        if !leading.accept(view) {
            return Ok(Vec::new());
        }
        leading.add_new(now, view)?;
        leading.remove_deleted(view)?;
        let mut events = leading.expire(now, view)?;
        events.extend(leading.tick(now, view));
        let propose = |event| Operation::LeaseTime(LeaseTimeRequest { term, event });
        Ok(events.into_iter().map(propose).collect())
    }

    /// How long to wait before the next run, unless the leader changes.
    pub fn next_run_in(&self, now: Time) -> Duration {
        let next = self.leading.as_ref().and_then(|leading| leading.order.first());
        next.map_or(MAX_RUN_INTERVAL, |(at, _)| at.since(now).min(MAX_RUN_INTERVAL))
    }

    /// Whether deadlines are being tracked for this term.
    pub fn has_begun(&self, term: Term) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.term == term)
    }

    /// Records the arrival of a request. Returns `None` if this node is not the leader.
    pub fn begin(now: Time, leads: Option<Term>) -> Option<LeaseCall> {
        leads.map(|term| LeaseCall { term, arrived: now })
    }

    /// Whether a response may still be sent, which is the case for one election timeout after the
    /// request arrived.
    pub fn is_in_time(&self, now: Time, call: LeaseCall) -> bool {
        now.since(call.arrived) <= self.timing.election_timeout
    }

    /// Renews a lease. `view` must include everything committed before the request arrived.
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
        id: i64,
    ) -> Result<LeaseResponse, StorageError> {
        let response = self.time_to_live(now, view, leads, call, id)?;
        let LeaseResponse::Remaining { lease, .. } = response else { return Ok(response) };
        if self.timing.is_long(&lease) {
            return Ok(LeaseResponse::Propose(lease));
        }
        let leading = self.leading.as_mut().expect("the lease has a deadline");
        leading.set(&lease, now.after(lease.ttl()));
        Ok(LeaseResponse::Remaining { lease, remaining: lease.ttl() })
    }

    /// Returns the remaining time of a lease. `view` must include everything committed before the
    /// request arrived.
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
        id: i64,
    ) -> Result<LeaseResponse, StorageError> {
        if leads != Some(call.term) || !self.is_in_time(now, call) {
            return Ok(LeaseResponse::Retry);
        }
        let leading = self.leading.as_mut().filter(|leading| leading.term == call.term);
        // A term has no deadlines until its first run.
        let Some(leading) = leading else { return Ok(LeaseResponse::Retry) };
        if !leading.accept(view) {
            return Ok(LeaseResponse::Retry);
        }
        let Some(lease) = view.lease(id)? else { return Ok(LeaseResponse::NotFound) };
        let deadline = leading.deadline_of(&lease, now);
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
}

impl Leading {
    /// Sets the initial deadlines of a term.
    fn begin(
        now: Time,
        view: &KvView,
        term: Term,
        timing: LeaseTiming,
    ) -> Result<Leading, StorageError> {
        let mut leading = Leading {
            timing,
            term,
            applied: view.applied().index,
            seen: view.leases.newest,
            deadlines: BTreeMap::new(),
            order: BTreeSet::new(),
            long_leases: 0,
            ticks: view.leases.ticks,
            ticked_at: now,
        };
        for lease in view.leases() {
            let lease = lease?;
            // The lease may have been renewed right before the first tick that counts.
            let ticks = leading.ticks.saturating_sub(lease.tick.saturating_add(1));
            let ticks = if timing.is_long(&lease) { ticks } else { 0 };
            let passed =
                timing.clock_interval.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX));
            let left = timing.lifetime(&lease).saturating_sub(passed);
            leading.set(&lease, now.after(left.saturating_add(timing.election_timeout)));
        }
        Ok(leading)
    }

    /// Records the view's applied index. Returns false if the view is older than a previous one.
    fn accept(&mut self, view: &KvView) -> bool {
        let applied = view.applied().index;
        let is_new = applied >= self.applied;
        self.applied = self.applied.max(applied);
        is_new
    }

    /// Adds the leases that were granted or renewed by entries since the last run.
    fn add_new(&mut self, now: Time, view: &KvView) -> Result<(), StorageError> {
        if self.seen == view.leases.newest {
            return Ok(());
        }
        for lease in leases::renewed_after(view.view.as_ref(), self.seen) {
            self.deadline_of(&lease?, now);
        }
        self.seen = view.leases.newest;
        Ok(())
    }

    /// Returns a lease's deadline. The TTL starts now if no run has seen the lease's last entry.
    fn deadline_of(&mut self, lease: &Lease, now: Time) -> Deadline {
        match self.deadlines.get(&lease.id) {
            Some(deadline) if deadline.renewed_at == lease.renewed_at => *deadline,
            _ => self.set(lease, now.after(self.timing.lifetime(lease))),
        }
    }

    fn set(&mut self, lease: &Lease, at: Time) -> Deadline {
        self.remove(lease.id);
        let (renewed_at, is_long) = (lease.renewed_at, self.timing.is_long(lease));
        let deadline = Deadline { at, renewed_at, is_long, is_expiring: false };
        self.insert(lease.id, deadline);
        deadline
    }

    fn insert(&mut self, id: i64, deadline: Deadline) {
        self.order.insert((deadline.at, id));
        self.long_leases += usize::from(deadline.is_long);
        self.deadlines.insert(id, deadline);
    }

    fn remove(&mut self, id: i64) {
        if let Some(deadline) = self.deadlines.remove(&id) {
            self.order.remove(&(deadline.at, id));
            self.long_leases -= usize::from(deadline.is_long);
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
        let existing: BTreeSet<i64> = existing.collect::<Result<_, StorageError>>()?;
        let deleted: Vec<i64> =
            self.deadlines.keys().copied().filter(|id| !existing.contains(id)).collect();
        deleted.into_iter().for_each(|id| self.remove(id));
        Ok(())
    }

    /// Returns the leases whose deadline has passed. An expiry that is not applied within an
    /// election timeout is returned again.
    ///
    /// No lease can end while a `CORRUPT` alarm is active. In that case nothing is returned, so
    /// that the leases can still be renewed.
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
            let is_same = |lease: &Lease| lease.renewed_at == deadline.renewed_at;
            if !can_end {
                self.insert(id, Deadline { at: next, ..deadline });
            } else if view.lease(id)?.is_some_and(|lease| is_same(&lease)) {
                self.insert(id, Deadline { at: next, is_expiring: true, ..deadline });
                expired
                    .push(LeaseTimeEvent::Expired { lease: id, renewed_at: deadline.renewed_at });
            }
        }
        Ok(expired)
    }

    /// Returns the next tick of the replicated clock, if it is due. The clock stops while there are
    /// no long leases.
    ///
    /// The interval starts when this node sees the previous tick applied. Ticks are therefore at
    /// least an interval apart, and a lease renewed between two ticks is at most one tick younger
    /// than the clock indicates.
    fn tick(&mut self, now: Time, view: &KvView) -> Option<LeaseTimeEvent> {
        if self.ticks != view.leases.ticks || self.long_leases == 0 {
            self.ticks = view.leases.ticks;
            self.ticked_at = now;
        }
        let is_due = now.since(self.ticked_at) >= self.timing.clock_interval;
        is_due.then_some(LeaseTimeEvent::Ticked { ticks: self.ticks + 1 })
    }
}
