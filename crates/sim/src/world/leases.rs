//! A simulated client that holds leases. There are few ids, so that leases with the same id follow
//! each other. Some leases are renewed for a while, others are not.
//!
//! When a leader has measured that a lease has expired, it proposes this a little later, as a node
//! with much work does. By then the leader may be deposed, and the lease revoked and granted again.

use kv_statemachine::background::leases::LeaseTiming;
use kv_statemachine::{
    GrantLeaseResponse, LeaseTimeEvent, LeaseTimeRequest, Operation, Response, codec,
};
use raft_core::{Entry, Index, NodeId, RoleName, Time};

use super::{Phase, World, WorldEvent};
use crate::checks::Fact;
use crate::counts::Counter;
use crate::report::Failure;
use crate::rng::Rng;
use crate::workload::{Generator, LEASES, LeaseOutcome, Mix, Outcome, Request};

/// The client number.
const LEASE_CLIENT: u64 = 996;

/// The longest time between two requests, in microseconds.
const THINK_US: u64 = 300_000;

/// The longest time until a leader proposes that a lease has expired, in microseconds.
const PROPOSAL_US: u64 = 3_000_000;

/// The client, and the jumps of clocks.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    rng: Rng,
    generator: Generator,
    /// When a clock has jumped ahead, and by how many microseconds. A lease may end that much
    /// earlier.
    jumps: Vec<(Time, u64)>,
    /// The client sends nothing until then.
    silent_until: Time,
}

impl LeaseHolder {
    pub(super) fn new(rng: Rng) -> LeaseHolder {
        let mix = Mix { keys: 6, long_values: 10 };
        let generator = Generator::new(rng.fork("requests"), mix, LEASE_CLIENT);
        LeaseHolder { rng, generator, jumps: Vec::new(), silent_until: Time(0) }
    }

    /// A clock has jumped ahead.
    pub(super) fn note_jump(&mut self, now: Time, by_us: u64) {
        self.jumps.push((now, by_us));
    }

    /// The simulated time, plus all jumps of clocks until then.
    fn time_at(&self, time: Time) -> Time {
        let jumped = self.jumps.iter().filter(|(at, _)| *at <= time).map(|(_, by_us)| by_us);
        Time(time.0 + jumped.sum::<u64>())
    }
}

impl World {
    /// The client sends its next request, in most cases to a node that considers itself the leader.
    pub(super) fn send_lease_request(&mut self) -> Result<(), Failure> {
        if self.phase != Phase::Chaos {
            return Ok(());
        }
        let pause_us = self.leases.rng.between(1, THINK_US);
        self.queue.push(Time(self.now.0 + pause_us), WorldEvent::LeaseRequest);
        if self.now < self.leases.silent_until {
            return Ok(());
        }
        let request = self.leases.generator.next_for_leases();
        let running = self.running();
        let leads = |id: &NodeId| {
            let status = self.nodes.get(id).and_then(|node| node.last_status.as_deref());
            status.is_some_and(|status| status.role == RoleName::Leader)
        };
        let leaders: Vec<NodeId> = running.iter().copied().filter(leads).collect();
        let to_leader = !leaders.is_empty() && !self.leases.rng.one_in(5);
        let nodes = if to_leader { leaders } else { running };
        let Some(&node) = self.leases.rng.pick(&nodes) else { return Ok(()) };
        self.send_when_awake(LEASE_CLIENT, node, request)
    }

    /// Sends a request to a node. While the process is paused, the request waits in its socket. It
    /// is handled a moment before the frames that wait too, so a deposed leader does not know yet
    /// that it is deposed.
    pub(super) fn send_when_awake(
        &mut self,
        client: u64,
        node: NodeId,
        request: Request,
    ) -> Result<(), Failure> {
        let Some(target) = self.nodes.get(&node) else { return Ok(()) };
        let (process_run, until) = (target.process_run, target.paused_until);
        let at = Time(until.0.saturating_sub(1));
        if at <= self.now {
            return self.send_request(client, node, request);
        }
        let request = Box::new(request);
        self.queue.push(at, WorldEvent::LateRequest { client, node, process_run, request });
        Ok(())
    }

    /// A leader is paused for longer than the short leases last, also under a later leader. The
    /// client renews them there, and nowhere else. The old leader gets the renewals a moment before
    /// it learns that it is deposed.
    pub(super) fn renew_at_paused_leader(
        &mut self,
        leader: NodeId,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        let LeaseTiming { long_ttl, election_timeout, .. } = self.setup.lease_timing;
        let least = self.now.after(long_ttl + 2 * election_timeout);
        let until = Time(least.0 + rng.between(500_000, 2_000_000));
        self.pause(leader, until);
        self.leases.silent_until = until;
        self.counts.add(Counter::LeaseRenewedPaused);
        for lease in 1..=LEASES {
            self.send_when_awake(LEASE_CLIENT, leader, Request::RenewLease(lease as i64))?;
        }
        Ok(())
    }

    /// Schedules a proposal about the time of leases. It is dropped if the node's process ends
    /// before.
    pub(super) fn propose_lease_time(&mut self, client: u64, node: NodeId, operation: Operation) {
        let process_run = self.nodes.get(&node).map_or(0, |node| node.process_run);
        let most_us = if self.delays.one_in(4) { PROPOSAL_US } else { 1_000 };
        let at = Time(self.now.0 + self.delays.between(1, most_us));
        let request = Box::new(Request::Write(operation));
        self.queue.push(at, WorldEvent::LateRequest { client, node, process_run, request });
    }

    /// Records until when a lease must exist, after an answer to its client. `sent` is the time of
    /// the request.
    pub(super) fn note_lease_answer(
        &mut self,
        sent: Time,
        outcome: &Outcome,
    ) -> Result<(), Failure> {
        let (lease, granted_at, ttl_seconds, from) = match outcome {
            Outcome::Written(at, Ok(Response::GrantLease(response))) => {
                // The leader may have applied the entry long before this node.
                let GrantLeaseResponse { lease, ttl_seconds, .. } = response;
                self.counts.add(Counter::LeaseGranted);
                (*lease, at.index, *ttl_seconds, sent)
            }
            Outcome::Lease(LeaseOutcome::Renewed { lease, granted_at, ttl_seconds }) => {
                self.counts.add(Counter::LeaseRenewed);
                (*lease, *granted_at, *ttl_seconds, self.now)
            }
            _ => return Ok(()),
        };
        let ttl_us = ttl_seconds.unsigned_abs() * 1_000_000;
        let least_us = ttl_us.saturating_sub(self.setup.lease_tolerance_us(ttl_us));
        let until = Time(self.leases.time_at(from).0 + least_us);
        self.observe(&Fact::LeasePromised { lease, granted_at, until })
    }

    /// Records the leases that these entries ended because of their time. `known` is the last entry
    /// that was applied anywhere before.
    pub(super) fn note_expired_leases(
        &mut self,
        entries: &[Entry],
        known: Index,
    ) -> Result<(), Failure> {
        for entry in entries.iter().filter(|entry| entry.index > known) {
            let outcome = self.checks.known().outcomes.get(&entry.index);
            if !matches!(outcome, Some(Ok(Response::LeaseTime { has_effect: true }))) {
                continue;
            }
            let Ok(Ok((_, Operation::LeaseTime(LeaseTimeRequest { event, .. })))) =
                codec::decode(entry)
            else {
                continue;
            };
            match event {
                LeaseTimeEvent::Expired { lease, renewed_at } => {
                    self.counts.add(Counter::LeaseExpired);
                    let (index, at) = (entry.index, self.leases.time_at(self.now));
                    self.observe(&Fact::LeaseExpired { lease, renewed_at, index, at })?;
                }
                LeaseTimeEvent::Ticked { .. } => self.counts.add(Counter::LeaseClockTicked),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_statemachine::GrantLeaseRequest;

    use super::*;
    use crate::network::Profile;
    use crate::options::Options;
    use crate::trace::Trace;

    const MINUTE_US: u64 = 60_000_000;

    impl World {
        /// A calm cluster of three nodes, with the time of leases as on real nodes.
        fn with_real_lease_timing(seed: u64) -> World {
            let options = Options {
                nodes: Some(3),
                learners: Some(0),
                clients: Some(0),
                faults: Some(Vec::new()),
                ..Options::default().with_chaos(Duration::from_secs(2 * 3600))
            };
            let mut world = World::new(seed, &options, Trace::silent());
            world.network.set_profile(Profile::calm());
            world.setup.lease_timing = LeaseTiming::new(world.setup.election_timeout);
            world.setup.max_drift_ppm = 0;
            world.begin();
            world
        }

        /// Lets time pass, without the clients of other tests.
        fn run_until(&mut self, until: Time) {
            while self.now < until {
                let (at, event) = self.queue.pop().expect("the cluster runs");
                self.now = at;
                use WorldEvent::{LeaseRequest, UserRequests, WatchStep};
                if !matches!(event, LeaseRequest | UserRequests | WatchStep { .. }) {
                    self.handle(event).expect("nothing fails");
                }
            }
        }

        fn leases_at(&self, node: NodeId) -> u64 {
            let process = self.nodes[&node].process.as_ref().expect("it runs");
            process.view().lease_count()
        }
    }

    /// Nobody renews the lease, and each new leader measures its time anew.
    #[test]
    fn a_lease_of_an_hour_ends_within_65_minutes_though_leaders_change() {
        for seed in 1..=3 {
            let mut world = World::with_real_lease_timing(seed);
            world.run_until(Time(MINUTE_US / 6));
            let (mut leader, _) = world.leader().expect("one is elected");
            let request = GrantLeaseRequest { lease: 1, ttl_seconds: 3600 };
            let grant = Request::Write(Operation::GrantLease(request));
            world.send_request(LEASE_CLIENT, leader, grant).expect("nothing fails");
            let granted = world.now;
            world.run_until(Time(granted.0 + MINUTE_US / 60));
            assert_eq!(world.leases_at(leader), 1, "seed {seed}: it is not granted");
            let (mut minutes, mut changes) = (0, 0);
            while world.leases_at(leader) > 0 {
                minutes += 1;
                assert!(minutes <= 65, "seed {seed}: the lease exists after 65 minutes");
                if minutes % 5 == 0 {
                    world.transfer(leader, None);
                }
                world.run_until(Time(granted.0 + minutes * MINUTE_US));
                let (now, _) = world.leader().expect("there is a leader");
                changes += u64::from(now != leader);
                leader = now;
            }
            assert!(minutes > 60, "seed {seed}: the lease ended in minute {minutes}");
            assert!(changes >= 11, "seed {seed}: there were only {changes} new leaders");
        }
    }
}
