//! The time of leases. Only the leader measures it, on its monotonic clock.
//!
//! ```text
//!   n1 leads    grant ├──── TTL ────▶ renewal ├──── TTL ────▶ (n1 is deposed)
//!   n2 leads                               begin ├──── TTL ────┼ election timeout ┤ expired
//! ```
//!
//! A leader begins when it has applied the first entry of its term. It does not know when the
//! leases were renewed before. So it gives each of them its whole TTL, and one election timeout
//! more. For long leases, those with a TTL above [`LeaseTiming::long_ttl`], it subtracts the time
//! that has passed according to a replicated clock; see `lease.rs`.
//!
//! # Renewals
//!
//! A renewal of a short lease only moves the deadline in the leader's memory. If the node were no
//! longer the leader, the next leader would not know the renewal, and could delete a lease that its
//! client has just renewed. So a renewal has three steps:
//!
//! 1. [`LeaseKeeper::begin`] records the term and the time at which the request arrived.
//! 2. The caller does a linearizable read. Its round of heartbeats begins after the request has
//!    arrived, and shows that no later leader existed then.
//! 3. [`LeaseKeeper::renew`] checks that the term is the same, and that at most one election
//!    timeout has passed since step 1. A later leader began after step 1, and gives the lease its
//!    TTL and an election timeout from then. So it keeps the lease for at least a TTL from step 3.
//!
//! After the expiry of a lease was proposed, the lease is not renewed any more: the caller waits
//! until the lease is deleted or another node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_core::{Index, Term, Time, planted};
use raft_storage::StorageError;

use crate::read::view::KvView;
use crate::state::leases;
use crate::types::alarm::AlarmKind;
use crate::types::request::{LeaseTimeEvent, LeaseTimeRequest, Operation};
use crate::types::response::Lease;

/// The longest pause between two runs. New leases get their deadline at the next run.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The maximum number of expiries that one run proposes.
const MAX_EXPIRIES: usize = 500;

/// At least this much of a lease's TTL has passed when a client gets the remaining time.
const MIN_ELAPSED: Duration = Duration::from_micros(1);

/// The deadlines of deleted leases are removed when there are more deadlines than twice the number
/// of leases plus this number.
const MAX_DELETED: usize = 10_000;

/// The settings for the time of leases. They must be the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTiming {
    /// The election timeout of the members.
    pub election_timeout: Duration,
    /// A lease with a longer TTL is long: it is renewed by the log.
    pub long_ttl: Duration,
    /// The time between two ticks of the replicated clock for long leases.
    pub clock_interval: Duration,
}

impl LeaseTiming {
    /// The settings of a node with this election timeout.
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

    /// How long a lease lasts after the entry that granted or renewed it. A long lease lasts an
    /// election timeout more than its TTL, since its client may get the answer that much later.
    fn lifetime(&self, lease: &Lease) -> Duration {
        match self.is_long(lease) {
            true => lease.ttl().saturating_add(self.election_timeout),
            false => lease.ttl(),
        }
    }
}

/// Measures the time of all leases while this node leads.
///
/// Deadlines are ordered by time. So a run costs nothing for leases that are not due, however many
/// there are.
#[derive(Debug)]
pub struct LeaseKeeper {
    timing: LeaseTiming,
    /// `None` while this node does not lead.
    leading: Option<Leading>,
}

/// The deadlines of one term.
#[derive(Debug)]
struct Leading {
    timing: LeaseTiming,
    term: Term,
    /// The newest state that was used. An older one could lack the end of a lease.
    applied: Index,
    /// All leases that were granted or renewed by entries up to this one have a deadline.
    seen: Index,
    /// The deadline of each lease. Some leases may be deleted already.
    deadlines: BTreeMap<i64, Deadline>,
    /// The leases, ordered by deadline.
    order: BTreeSet<(Time, i64)>,
    /// How many long leases have a deadline.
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
    /// The expiry is proposed. `at` is the time to propose it again.
    is_expiring: bool,
}

/// A request about the time of a lease that has arrived at this node while it led.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseCall {
    term: Term,
    arrived: Time,
}

/// The answer to a request about the time of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAnswer {
    /// The time until the lease expires, unless it is renewed again.
    Remaining {
        /// The lease.
        lease: Lease,
        /// The remaining time: less than the granted TTL, or the same after a renewal.
        remaining: Duration,
    },
    /// There is no such lease.
    NotFound,
    /// The lease is long, so the caller must propose its renewal. The request has succeeded if that
    /// is applied within one election timeout after the request arrived.
    Propose(Lease),
    /// There is no answer yet: this node no longer leads, the answer came too late, or the expiry
    /// of the lease is proposed. The caller has to begin again, perhaps at another node.
    Retry,
}

impl LeaseKeeper {
    /// A keeper for a node that does not lead.
    pub fn new(timing: LeaseTiming) -> LeaseKeeper {
        LeaseKeeper { timing, leading: None }
    }

    /// The operations to propose now: leases that have expired, and ticks of the replicated clock.
    /// `leads` is the term in which this node leads, if it does.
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
        let leading = self.leading.as_mut().expect("the deadlines have begun");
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

    /// How long to wait before the next run, if the leader does not change.
    pub fn pause(&self, now: Time) -> Duration {
        let next = self.leading.as_ref().and_then(|leading| leading.order.first());
        next.map_or(MAX_PAUSE, |(at, _)| at.since(now).min(MAX_PAUSE))
    }

    /// Whether the deadlines of this term have begun.
    pub fn has_begun(&self, term: Term) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.term == term)
    }

    /// Accepts a request that has just arrived. `None` if this node does not lead.
    pub fn begin(now: Time, leads: Option<Term>) -> Option<LeaseCall> {
        leads.map(|term| LeaseCall { term, arrived: now })
    }

    /// Whether an answer may still be given: at most one election timeout after the request
    /// arrived.
    pub fn is_in_time(&self, now: Time, call: LeaseCall) -> bool {
        now.since(call.arrived) <= self.timing.election_timeout
    }

    /// Renews a lease. `view` must include what was committed when the request arrived.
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
    ) -> Result<LeaseAnswer, StorageError> {
        let answer = self.time_to_live(now, view, leads, call, id)?;
        let LeaseAnswer::Remaining { lease, .. } = answer else { return Ok(answer) };
        if self.timing.is_long(&lease) {
            return Ok(LeaseAnswer::Propose(lease));
        }
        let leading = self.leading.as_mut().expect("the lease has a deadline");
        leading.set(&lease, now.after(lease.ttl()));
        Ok(LeaseAnswer::Remaining { lease, remaining: lease.ttl() })
    }

    /// The remaining time of a lease. `view` must include what was committed when the request
    /// arrived.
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
    ) -> Result<LeaseAnswer, StorageError> {
        if leads != Some(call.term) || !self.is_in_time(now, call) {
            return Ok(LeaseAnswer::Retry);
        }
        let leading = self.leading.as_mut().filter(|leading| leading.term == call.term);
        // The deadlines of a term begin at the first run in it.
        let Some(leading) = leading else { return Ok(LeaseAnswer::Retry) };
        if !leading.accept(view) {
            return Ok(LeaseAnswer::Retry);
        }
        let Some(lease) = view.lease(id)? else { return Ok(LeaseAnswer::NotFound) };
        let deadline = leading.deadline_of(&lease, now);
        let is_expiring = deadline.is_expiring;
        planted!(RenewsExpiredLease, let is_expiring = false);
        if is_expiring {
            return Ok(LeaseAnswer::Retry);
        }
        // The remaining time is always less than the TTL. So clients see the same whole seconds as
        // with etcd, which rounds down.
        let max = lease.ttl().saturating_sub(MIN_ELAPSED);
        let remaining = deadline.at.since(now).min(max);
        Ok(LeaseAnswer::Remaining { lease, remaining })
    }
}

impl Leading {
    /// Begins the deadlines of a term.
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

    /// Records which state is used. Returns whether it is at least as new as the last one.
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

    /// The deadline of a lease. It begins now if no run has seen the lease's last entry.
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

    /// Removes the deadlines of deleted leases, if there are many. Otherwise clients that grant and
    /// revoke leases with a long TTL would fill the memory.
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

    /// The leases whose deadline has passed. If an expiry is not applied within an election
    /// timeout, it is returned again.
    ///
    /// While the data of a member are damaged, no lease can end. Then none is returned, so that
    /// they can still be renewed.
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

    /// The next tick of the clock for long leases, if it is due. Without long leases the clock
    /// stands still.
    ///
    /// The interval begins when this node sees the last tick applied. So two ticks are never closer
    /// than an interval, and a lease that is renewed between them is at most one tick younger than
    /// the clock says.
    fn tick(&mut self, now: Time, view: &KvView) -> Option<LeaseTimeEvent> {
        if self.ticks != view.leases.ticks || self.long_leases == 0 {
            self.ticks = view.leases.ticks;
            self.ticked_at = now;
        }
        let is_due = now.since(self.ticked_at) >= self.timing.clock_interval;
        is_due.then_some(LeaseTimeEvent::Ticked { ticks: self.ticks + 1 })
    }
}
