//! Checks that a lease which is renewed on time holds while state machines are stalled.
//!
//! ```text
//!   grant ─▶ apply stalls on the leader, or on all members ─────────────▶ apply resumes
//!            renewal ── a third of the TTL ── renewal ── … ── renewal ──▶ one more TTL
//! ```
//!
//! Every renewal must be confirmed before the previous one has run out. That can be demanded only
//! of a cluster with a working majority, so this is the last step of some runs, after the recovery.

use std::time::Duration;

use balsa_kv_statemachine::{GrantLeaseRequest, LeaseId, Operation};
use balsa_raft_core::{Random, Time};

use super::World;
use super::setup::FinalStage;
use crate::counts::Counter;
use crate::report::Failure;
use crate::workload::{LEASES, LeaseOutcome, Outcome, Request};

/// The id of the client, and of its lease.
const CLIENT: u64 = 994;
const LEASE: LeaseId = LeaseId(LEASES as i64 + 1);

/// The renewals of a long lease stay in memory until they are applied, and need this much room.
const LONG_LEASE_LOG_BYTES: u64 = 16 << 10;

/// The progress of this step.
#[derive(Debug)]
pub(super) enum SlowApply {
    NotBegun,
    Granting { ttl: Duration, rng: Random },
    Renewing(RenewalProbe),
    Over,
}

#[derive(Debug)]
pub(super) struct RenewalProbe {
    ttl: Duration,
    confirmed_at: Time,
    until: Time,
    /// See [`World::process_runs`].
    process_runs: u64,
    /// Whether a write has been sent, so that the stalled members have an entry to apply.
    has_written: bool,
}

impl World {
    /// Grants the lease, in one of four runs. Returns whether it did.
    pub(super) fn begin_slow_apply(&mut self) -> Result<bool, Failure> {
        let mut rng = self.rng.fork("slow apply");
        let leader = self.healed_leader().map(|status| status.id);
        let stalls = match self.setup.final_stage {
            Some(final_stage) => final_stage == FinalStage::StalledApply,
            None => rng.one_in(4),
        };

        if !stalls || !matches!(self.slow_apply, SlowApply::NotBegun) {
            return Ok(false);
        }
        let Some(leader) = leader else { return Ok(false) };

        // A leader whose apply is stalled hands over, and the lease must outlast that.
        let seconds = rng.between(0, 3) + (3 * self.setup.election_timeout).as_secs() + 1;
        let is_long = Duration::from_secs(seconds) > self.setup.lease_timing.long_ttl;
        if is_long && self.setup.limits.pending_bytes < LONG_LEASE_LOG_BYTES {
            return Ok(false);
        }

        self.slow_apply = SlowApply::Granting { ttl: Duration::from_secs(seconds), rng };
        let grant = GrantLeaseRequest { lease: LEASE, ttl_seconds: seconds as i64 };
        self.send_request(CLIENT, leader, Request::Write(Operation::GrantLease(grant)))?;
        Ok(true)
    }

    /// Sends a renewal if one is due. Returns whether this step is in progress.
    pub(super) fn renew_during_stall(&mut self) -> Result<bool, Failure> {
        let SlowApply::Renewing(RenewalProbe { ttl, confirmed_at, until, process_runs, .. }) =
            self.slow_apply
        else {
            return Ok(matches!(self.slow_apply, SlowApply::Granting { .. }));
        };

        let has_crashed = process_runs != self.process_runs();
        if has_crashed || self.now > until {
            self.counts.add_many(Counter::LeaseHeldThroughStall, u64::from(!has_crashed));
            self.slow_apply = SlowApply::Over;
            return Ok(false);
        }

        let age = self.now.since(confirmed_at);
        if age > ttl {
            let what = format!("no renewal of lease {LEASE} was confirmed since {confirmed_at}");
            return Err(Failure::LeaseLost(what));
        }

        let Some(leader) = self.healed_leader().map(|status| status.id) else { return Ok(true) };
        if let SlowApply::Renewing(renewing) = &mut self.slow_apply
            && !std::mem::replace(&mut renewing.has_written, true)
        {
            let unrelated = Operation::RevokeLease { lease: LeaseId(LEASE.0 + 1) };
            self.send_request(CLIENT, leader, Request::Write(unrelated))?;
        }

        if age > ttl / 3 {
            self.send_request(CLIENT, leader, Request::RenewLease(LEASE))?;
        }

        Ok(true)
    }

    /// Handles the response to the grant or to a renewal.
    pub(super) fn record_steady_response(
        &mut self,
        client: u64,
        outcome: &Outcome,
    ) -> Result<(), Failure> {
        match (&mut self.slow_apply, outcome) {
            _ if client != CLIENT => {}
            (SlowApply::Granting { ttl, rng }, Outcome::Written(_, Ok(_))) => {
                let ttl = *ttl;
                let stalls_all = rng.one_in(2);
                let resumes = self.now.after(ttl * rng.between(2, 3) as u32);
                self.stall_apply(stalls_all, resumes);

                let until = resumes.after(ttl);
                let process_runs = self.process_runs();
                self.slow_apply = SlowApply::Renewing(RenewalProbe {
                    ttl,
                    confirmed_at: self.now,
                    until,
                    process_runs,
                    has_written: false,
                });
            }
            // A disk that stays full rejects grants.
            (SlowApply::Granting { .. }, _) => self.slow_apply = SlowApply::Over,
            (SlowApply::Renewing(it), Outcome::Lease(LeaseOutcome::Renewed { .. })) => {
                it.confirmed_at = self.now
            }
            (SlowApply::Renewing(_), Outcome::Lease(LeaseOutcome::NotFound)) => {
                return Err(Failure::LeaseLost(format!("lease {LEASE} has expired")));
            }
            _ => {}
        }
        Ok(())
    }

    fn stall_apply(&mut self, stalls_all: bool, until: Time) {
        let leader = self.healed_leader().map(|status| status.id);
        for id in self.healed.clone().into_iter().filter(|id| stalls_all || Some(*id) == leader) {
            self.trace_node(id, "stalled", &format_args!("apply, until {until}"));
            if let Some(node) = self.nodes.get_mut(&id) {
                node.apply_stalled_until = until;
            }
        }
    }

    /// Changes when a healed node's process ends. A disk failure that was armed earlier may still
    /// cause that, and the cluster is then without a majority for a while.
    fn process_runs(&self) -> u64 {
        self.healed.iter().filter_map(|id| self.process_run_of(*id)).map(|run| run + 1).sum()
    }
}
