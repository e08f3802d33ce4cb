//! Leadership transfer (thesis, section 3.10; docs/rules.md, rule 15) and leader health
//! (docs/rules.md, rule 12).
//!
//! A transfer blocks proposals, waits until the target has the whole log, and then sends it
//! `TimeoutNow`. The target campaigns immediately, and voters do not reject it in favour of the
//! current leader. If the target does not take over within an election timeout, the leader resumes.
//!
//! An operator can request a transfer. A leader also starts one automatically if it cannot do its
//! work and another voter can. A leader with a hung disk always steps down. A leader with a hung
//! state machine or an unreadable snapshot can still commit entries, so it stays until it knows of
//! a healthier voter. Followers report their [`Health`] in every heartbeat response.
//!
//! ```text
//!  last applied         half the timeout           the apply timeout
//!     ├─── healthy ─────────────┼── not a successor ────────┼── a leader transfers ──▶
//! ```
//!
//! A state machine that is installing a snapshot counts as hung. A potential successor counts as
//! hung after half the timeout. It must be healthier than the leader, so leadership does not flap
//! between two unhealthy nodes.
//!
//! The same command may be slow on every node, in which case a transfer would not help. The
//! successor must therefore have applied the entries that the leader's state machine is stuck on.

use std::time::Duration;

use crate::effect::{Effect, Effects, IgnoreReason, Rejection, Reply, StepDownReason};
use crate::message::{Body, Health};
use crate::raft::Raft;
use crate::replication::Progress;
use crate::role::Role;
use crate::types::{Index, NodeId, Ticket, Time};

impl Raft {
    /// The health that this node reports to its leader.
    pub(crate) fn health(&self) -> Health {
        if self.is_installing() || self.state_hangs_for(self.apply_timeout() / 2) {
            Health::StateHangs
        } else if self.snapshots.are_unreadable() {
            Health::SnapshotUnreadable
        } else {
            Health::Healthy
        }
    }

    /// Records the health and the applied index that a peer reported.
    pub(crate) fn note_health(&mut self, from: NodeId, health: Health, applied: Index) {
        if let Some((_, peer)) = self.peer(from) {
            peer.health = Some(health);
            peer.applied = applied;
        }
    }

    /// Transfers leadership to a healthier voter if this leader is unhealthy. Called on every
    /// heartbeat. A failed transfer is followed by a backoff, since proposals are rejected during a
    /// transfer.
    pub(crate) fn transfer_if_unhealthy(&mut self, fx: &mut Effects) {
        let leader_health = self.leader_health();
        let reason = match leader_health {
            Health::Healthy => return,
            Health::SnapshotUnreadable => StepDownReason::SnapshotUnreadable,
            Health::StateHangs => StepDownReason::StateHangs,
        };

        let Some(successor) = self.best_successor(|peer| self.is_healthier(peer, leader_health))
        else {
            return;
        };

        let timeout = self.apply_timeout();
        let first = self.log.summary().first_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let can_catch_up =
            leader.peers.get(&successor).is_some_and(|peer| !peer.needs_snapshot(first));
        if can_catch_up && self.transfer.is_none() && leader.no_transfer_before <= self.now {
            leader.no_transfer_before = self.now.after(timeout);
            self.begin_transfer(None, successor, reason, fx);
        }
    }

    /// Whether this follower skips this election timeout to let a healthier node campaign. It skips
    /// only the first timeout after losing a leader, since no other node may have the whole log.
    pub(crate) fn defers_to_others(&self) -> bool {
        self.health() == Health::StateHangs && self.known_leader().is_some()
    }

    /// Whether a peer is healthier than this leader. If the leader's state machine hangs, the peer
    /// must also have applied the entries that the leader is working on.
    fn is_healthier(&self, peer: &Progress, leader_health: Health) -> bool {
        let has_applied_slow_entries = || peer.applied >= self.apply.busy_up_to();
        peer.health < Some(leader_health)
            && (leader_health < Health::StateHangs || has_applied_slow_entries())
    }

    /// This leader's health. The timeout is longer than in [`Raft::health`], so a leader may stay
    /// in a condition in which it would not be chosen as a successor.
    fn leader_health(&self) -> Health {
        let Role::Leader(leader) = &self.role else { return Health::Healthy };
        let first = self.log.summary().first_index();
        let needs_snapshot = |peer: &Progress| peer.removal.is_none() && peer.needs_snapshot(first);
        if self.is_installing() || self.state_hangs_for(self.apply_timeout()) {
            Health::StateHangs
        } else if self.snapshots.are_unreadable() && leader.peers.values().any(needs_snapshot) {
            Health::SnapshotUnreadable
        } else {
            Health::Healthy
        }
    }

    /// How long a leader's state machine may take for one batch: the configured timeout, but at
    /// least two election timeouts.
    fn apply_timeout(&self) -> Duration {
        self.config.apply_timeout.max(self.config.election_timeout * 2)
    }

    fn state_hangs_for(&self, timeout: Duration) -> bool {
        let since = self.apply.busy_since().unwrap_or(Time::NEVER);
        since.after(timeout) <= self.now
    }
}

/// A leadership transfer in progress. It is kept after the leader steps down, until the next leader
/// is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    /// The request to respond to; `None` for an automatic transfer.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) to: NodeId,
    /// Why the leader steps down when the target takes over.
    pub(crate) reason: StepDownReason,
    pub(crate) deadline: Time,
    /// `TimeoutNow` was sent to the target.
    pub(crate) timeout_now_sent: bool,
}

impl Raft {
    /// Handles a leadership transfer request.
    pub(crate) fn on_transfer(&mut self, ticket: Ticket, to: Option<NodeId>, fx: &mut Effects) {
        if let (Role::Leader(_), Some(transfer)) = (&self.role, &mut self.transfer)
            && transfer.ticket.is_none()
            && to.is_none_or(|to| to == transfer.to)
        {
            // The leader has already started this transfer automatically.
            transfer.ticket = Some(ticket);
            return;
        }

        let target = to.or_else(|| self.best_successor(Progress::can_lead));
        let rejection = match (&self.role, target) {
            (Role::Leader(_), _) if self.transfer.is_some() => Some(Rejection::Transferring),
            (Role::Leader(_), Some(id)) if self.is_transfer_target(id) => None,
            (Role::Leader(_), _) => Some(Rejection::BadTransferTarget),
            _ => Some(Rejection::NotLeader),
        };

        match (rejection, target) {
            (None, Some(to)) => {
                self.begin_transfer(Some(ticket), to, StepDownReason::HandedOver, fx);
            }
            (reason, _) => {
                self.reject(ticket, reason.unwrap_or(Rejection::BadTransferTarget), fx);
            }
        }
    }

    /// Starts a transfer. Proposals are rejected until it ends.
    pub(crate) fn begin_transfer(
        &mut self,
        ticket: Option<Ticket>,
        to: NodeId,
        reason: StepDownReason,
        fx: &mut Effects,
    ) {
        let deadline = self.now.after(self.config.election_timeout);
        self.transfer = Some(Transfer { ticket, to, reason, deadline, timeout_now_sent: false });
        self.advance_transfer(fx);
    }

    /// Sends `TimeoutNow` to the target once it has the whole log.
    pub(crate) fn advance_transfer(&mut self, fx: &mut Effects) {
        let last = self.log.last_index();
        let Some(transfer) = self.transfer.as_ref().filter(|transfer| !transfer.timeout_now_sent)
        else {
            return;
        };

        let to = transfer.to;
        if self.peer_matched(to) == Some(last) {
            self.send(to, Body::TimeoutNow, fx);
            if let Some(transfer) = &mut self.transfer {
                transfer.timeout_now_sent = true;
            }
        }
    }

    /// Responds to the transfer request, now that the next leader is known.
    pub(crate) fn finish_transfer(&mut self, leader: NodeId, fx: &mut Effects) {
        let Some(Transfer { ticket: Some(ticket), to, .. }) = self.transfer.take() else { return };
        if leader == to {
            fx.push(Effect::Respond { ticket, reply: Reply::Transferred(leader) });
        } else {
            self.reject(ticket, Rejection::LeadershipLost, fx);
        }
    }

    /// Aborts a transfer that timed out. The leader resumes.
    pub(crate) fn expire_transfer(&mut self, fx: &mut Effects) {
        let expired = self.transfer.take_if(|transfer| transfer.deadline <= self.now);
        if let Some(Transfer { ticket: Some(ticket), .. }) = expired {
            self.reject(ticket, Rejection::TransferTimedOut, fx);
        }
    }

    /// Handles `TimeoutNow`: campaigns immediately.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, fx: &mut Effects) {
        let is_from_leader = self.known_leader() == Some(from);
        let can_lead = !self.disk_hangs() && self.health() < Health::StateHangs;
        if !is_from_leader || !self.can_campaign() || !can_lead {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        }
        // There is no pre-vote, since the leader itself requested the election.
        self.campaign(true, fx);
    }

    /// The best transfer target: the voter with the highest applied index among those that
    /// responded to the latest heartbeats or, failing that, within an election timeout.
    pub(crate) fn best_successor(&self, is_fit: impl Fn(&Progress) -> bool) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let alive = leader.peers.iter().filter(|(id, peer)| {
            self.is_transfer_target(**id)
                && is_fit(peer)
                && peer.contact.after(self.config.election_timeout) > self.now
        });

        // A voter that missed the latest heartbeats may be down. A voter that lacks entries
        // receives them before the transfer.
        let two_heartbeats = self.config.heartbeat_interval.saturating_mul(2);
        let rank = |(id, peer): &(&NodeId, &Progress)| {
            let acks_heartbeats = peer.contact.after(two_heartbeats) > self.now;
            (acks_heartbeats, peer.applied, peer.matched, std::cmp::Reverse(**id))
        };
        alive.max_by_key(rank).map(|(id, _)| *id)
    }

    fn is_transfer_target(&self, id: NodeId) -> bool {
        id != self.config.id && self.log.summary().membership().voters.contains(&id)
    }
}
