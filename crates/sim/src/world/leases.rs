//! A simulated client that holds leases. It uses few ids, so that ids are often reused. It renews
//! some leases for a while and abandons others.
//!
//! When a leader finds that a lease has expired, it proposes the expiry after a delay, as a busy
//! node would. By then the leader may have been deposed, and the lease revoked and granted again.

use balsa_kv_statemachine::background::leases::LeaseTiming;
use balsa_kv_statemachine::{
    GrantLeaseResponse, LeaseId, LeaseTimeEvent, LeaseTimeRequest, Operation, Response, codec,
};
use balsa_raft_core::{Entry, Index, NodeId, Random, RoleName, Time};

use super::{Phase, World, WorldEvent};
use crate::checks::Fact;
use crate::counts::Counter;
use crate::report::Failure;
use crate::workload::{Generator, LEASES, LeaseOutcome, Mix, Outcome, Request};

/// The client id.
const LEASE_CLIENT: u64 = 996;

/// The maximum delay before a leader proposes a lease's expiry, in microseconds.
const PROPOSAL_US: u64 = 3_000_000;

/// The client's state, and the clock jumps that affect its leases.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    rng: Random,
    generator: Generator,
    /// The time and size, in microseconds, of each forward clock jump. A lease may expire that much
    /// earlier.
    jumps: Vec<(Time, u64)>,
    /// The client sends nothing until then.
    pub(super) silent_until: Time,
}

impl LeaseHolder {
    pub(super) fn new(rng: Random) -> LeaseHolder {
        let mix = Mix { keys: 6, long_values: 10 };
        let generator = Generator::new(rng.fork("requests"), mix, LEASE_CLIENT);
        LeaseHolder { rng, generator, jumps: Vec::new(), silent_until: Time(0) }
    }

    /// Records a forward clock jump.
    pub(super) fn record_jump(&mut self, now: Time, by_us: u64) {
        self.jumps.push((now, by_us));
    }

    /// The simulated time plus all clock jumps up to that time.
    fn time_at(&self, time: Time) -> Time {
        let jumped = self.jumps.iter().filter(|(at, _)| *at <= time).map(|(_, by_us)| by_us);
        Time(time.0 + jumped.sum::<u64>())
    }
}

impl World {
    /// Sends the client's next request, usually to a node that considers itself the leader.
    pub(super) fn send_lease_request(&mut self) -> Result<(), Failure> {
        if self.phase != Phase::Chaos {
            return Ok(());
        }

        let think_us = self.leases.rng.between(1, self.setup.lease_think_us);
        self.queue.push(Time(self.now.0 + think_us), WorldEvent::LeaseRequest);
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
        self.send_after_pause(LEASE_CLIENT, node, request)
    }

    /// Sends a request to a node. While the process is paused, the request waits in its socket. It
    /// is handled just before the frames that are also waiting, so a deposed leader does not yet
    /// know that it was deposed.
    pub(super) fn send_after_pause(
        &mut self,
        client: u64,
        node: NodeId,
        request: Request,
    ) -> Result<(), Failure> {
        let Some(target) = self.nodes.get(&node) else { return Ok(()) };
        let process_run = target.process_run;
        let until = target.paused_until;
        let at = Time(until.0.saturating_sub(1));
        if at <= self.now {
            return self.send_request(client, node, request);
        }
        let request = Box::new(request);
        self.queue.push(at, WorldEvent::LateRequest { client, node, process_run, request });
        Ok(())
    }

    /// Pauses a leader for long enough that short leases expire, even under its successor. The
    /// client renews them only at the paused leader, which gets the renewals just before it learns
    /// that it was deposed.
    pub(super) fn renew_at_paused_leader(
        &mut self,
        leader: NodeId,
        rng: &mut Random,
    ) -> Result<(), Failure> {
        let LeaseTiming { long_ttl, election_timeout, .. } = self.setup.lease_timing;
        let earliest = self.now.after(long_ttl + 2 * election_timeout);
        let until = Time(earliest.0 + rng.between(500_000, 2_000_000));
        self.pause(leader, until);
        self.leases.silent_until = until;
        self.counts.add(Counter::LeaseRenewedPaused);
        for lease in 1..=LEASES {
            self.send_after_pause(
                LEASE_CLIENT,
                leader,
                Request::RenewLease(LeaseId(lease as i64)),
            )?;
        }
        Ok(())
    }

    /// Schedules a proposal of a lease expiry or tick. It is dropped if the process exits first.
    pub(super) fn propose_lease_time(&mut self, client: u64, node: NodeId, operation: Operation) {
        let process_run = self.nodes.get(&node).map_or(0, |node| node.process_run);
        let is_late = self.delays.one_in(self.setup.late_expiry_one_in);
        let max_us = if is_late { PROPOSAL_US } else { 1_000 };
        let at = Time(self.now.0 + self.delays.between(1, max_us));
        let request = Box::new(Request::Write(operation));
        self.queue.push(at, WorldEvent::LateRequest { client, node, process_run, request });
    }

    /// Records how long a lease must exist, given a response to its client. `sent` is when the
    /// request was sent.
    pub(super) fn record_lease_response(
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
                self.observe(&Fact::LeaseRenewed { lease: *lease, granted_at: *granted_at, sent })?;
                (*lease, *granted_at, *ttl_seconds, self.now)
            }
            _ => return Ok(()),
        };

        let ttl_us = ttl_seconds.unsigned_abs() * 1_000_000;
        let min_us = ttl_us.saturating_sub(self.setup.lease_tolerance_us(ttl_us));
        let until = Time(self.leases.time_at(from).0 + min_us);
        self.observe(&Fact::LeasePromised { lease, granted_at, until })
    }

    /// Records the leases that these entries expired or revoked. `known` is the highest index
    /// previously applied on any node.
    pub(super) fn record_ended_leases(
        &mut self,
        entries: &[Entry],
        known: Index,
    ) -> Result<(), Failure> {
        for entry in entries.iter().filter(|entry| entry.index > known) {
            let index = entry.index;
            let Some(Ok(Response::LeaseTime { has_effect: true } | Response::RevokeLease { .. })) =
                self.checks.known().outcomes.get(&index)
            else {
                continue;
            };
            let Ok(Ok((_, operation))) = codec::decode(entry) else { continue };

            match operation {
                Operation::RevokeLease { lease } => {
                    self.observe(&Fact::LeaseRevoked { lease, index, at: self.now })?;
                }
                Operation::LeaseTime(LeaseTimeRequest { event, .. }) => match event {
                    LeaseTimeEvent::Expired { lease, renewed_at } => {
                        self.counts.add(Counter::LeaseExpired);
                        let at = self.leases.time_at(self.now);
                        self.observe(&Fact::LeaseExpired { lease, renewed_at, index, at })?;
                    }
                    LeaseTimeEvent::Ticked { .. } => self.counts.add(Counter::LeaseClockTicked),
                },
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use balsa_kv_statemachine::GrantLeaseRequest;

    use super::*;
    use crate::network::Profile;
    use crate::options::Options;
    use crate::trace::Trace;

    const MINUTE_US: u64 = 60_000_000;

    impl World {
        /// A healthy three-node cluster with production lease timing.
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
            // Heartbeats are most of the work, so they are rare.
            world.setup.heartbeat_interval = Duration::from_millis(500);
            world.setup.election_timeout = Duration::from_secs(2);
            world.setup.lease_timing = LeaseTiming::new(world.setup.election_timeout);
            world.setup.max_drift_ppm = 0;
            world.begin();
            world
        }

        /// Advances time without running the lease, user and watch clients.
        fn run_until(&mut self, until: Time) {
            while self.now < until {
                let (at, event) = self.queue.pop().expect("event queue is never empty");
                self.now = at;
                use WorldEvent::{LeaseRequest, UserRequests, WatchStep};
                if !matches!(event, LeaseRequest | UserRequests | WatchStep { .. }) {
                    self.handle(event).expect("run should not fail");
                }
            }
        }

        fn leases_at(&self, node: NodeId) -> u64 {
            let process = self.nodes[&node].process.as_ref().expect("node should be running");
            process.view().lease_count()
        }
    }

    /// The lease is never renewed, and each new leader restarts its TTL.
    #[test]
    fn a_lease_of_an_hour_ends_within_65_minutes_though_leaders_change() {
        for seed in 1..=3 {
            let mut world = World::with_real_lease_timing(seed);
            world.run_until(Time(MINUTE_US / 6));
            let (mut leader, _) = world.leader().expect("a leader should be elected");
            let request = GrantLeaseRequest { lease: LeaseId(1), ttl_seconds: 3600 };
            let grant = Request::Write(Operation::GrantLease(request));
            world.send_request(LEASE_CLIENT, leader, grant).expect("run should not fail");
            let granted = world.now;
            world.run_until(Time(granted.0 + MINUTE_US / 60));
            assert_eq!(world.leases_at(leader), 1, "seed {seed}: the lease was not granted");
            let mut minutes = 0;
            let mut changes = 0;
            while world.leases_at(leader) > 0 {
                minutes += 1;
                assert!(minutes <= 65, "seed {seed}: the lease exists after 65 minutes");
                if minutes % 5 == 0 {
                    world.transfer(leader, None);
                }
                world.run_until(Time(granted.0 + minutes * MINUTE_US));
                let (now, _) = world.leader().expect("cluster should have a leader");
                changes += u64::from(now != leader);
                leader = now;
            }
            assert!(minutes > 60, "seed {seed}: the lease ended in minute {minutes}");
            assert!(changes >= 11, "seed {seed}: there were only {changes} new leaders");
        }
    }
}
