//! Decides whether another voter would be a better leader. The decision is a pure function of what
//! the leader has measured and what the voters have reported.

use std::cmp::{Ordering, Reverse};
use std::time::Duration;

use super::{Fitness, is_much_longer, is_stall};
use crate::config::Config;
use crate::effect::StepDownReason;
use crate::membership::Membership;
use crate::message::StateStatus;
use crate::types::{Index, NodeId};

/// What the leader knows about itself, or about a voter that responds to its heartbeats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    pub(super) id: NodeId,
    /// How long the oldest unanswered ping to this voter has been outstanding. The time that the
    /// ping is expected to spend queued behind entries is subtracted.
    pub(super) in_transit: Duration,
    /// How long a write to the voter's log takes. For a write that is still in progress, this is
    /// the time that has elapsed so far.
    pub(super) write_time: Duration,
    pub(super) state_status: StateStatus,
    pub(super) needs_snapshot: bool,
    /// The last entry that the voter has received.
    pub(super) received: Index,
    /// The last entry that the voter has applied. For the leader itself, this is the last entry
    /// that its state machine may be working on.
    pub(super) applied: Index,
    pub(super) fitness: Option<Fitness>,
}

/// Everything that the leader knows when it decides whether another voter should lead.
pub(super) struct Voters<'a> {
    pub(super) config: &'a Config,
    pub(super) membership: &'a Membership,
    pub(super) leader: Voter,
    pub(super) peers: Vec<Voter>,
}

impl Voters<'_> {
    /// The peers that would lead better, the best one first, each with the reason.
    pub(super) fn better_than_leader(&self) -> Vec<(NodeId, StepDownReason)> {
        let candidates = self.peers.iter().filter(|peer| self.can_lead(peer));
        let mut better: Vec<_> =
            candidates.filter_map(|peer| Some((peer, self.advantage(peer)?))).collect();

        better.sort_by_key(|(peer, reason)| {
            // If the leader's links are stalled, it cannot bring any peer up to date, so prefer the
            // peer with the longest log, which can win the election. Among equal logs, prefer the
            // next id after the leader's. Leadership then rotates through all voters, instead of
            // bouncing between two that both have bad links.
            let turn = peer.id.0.wrapping_sub(self.leader.id.0);
            let without_links = (Reverse(peer.received), turn);
            let fitness = peer.fitness.unwrap_or_default();
            (
                (*reason == StepDownReason::LinksStalled).then_some(without_links),
                peer.state_status,
                fitness.is_state_damaged,
                fitness.is_damaged,
                fitness.is_low_on_disk,
                Reverse(fitness.reached_voters),
                fitness.has_slow_disk,
                Reverse(fitness.priority),
                fitness.quorum_delay.unwrap_or(Duration::MAX),
            )
        });
        better.into_iter().map(|(peer, reason)| (peer.id, reason)).collect()
    }

    /// Whether the link that carries entries to some peer is stalled, although the peer responds to
    /// heartbeats.
    pub(super) fn has_late_link(&self) -> bool {
        self.peers.iter().any(|peer| !peer.needs_snapshot && self.is_stall(peer.in_transit))
    }

    /// Returns why the peer would be a better leader, or `None` if it would not be. The criteria
    /// are checked in order of importance. The first criterion on which the peer and the leader
    /// differ decides.
    fn advantage(&self, peer: &Voter) -> Option<StepDownReason> {
        let leader = &self.leader;
        let syncs = |other: &Voter| !self.is_log_stalled(other, leader);
        if self.are_links_stalled() && self.has_fast_links(peer) && self.has_quorum(peer, syncs) {
            return Some(StepDownReason::LinksStalled);
        }

        // If the leader loses packets, each of its links stalls now and then. Such a stall must not
        // cancel a peer's advantage in priority or latency. That would restart the wait before the
        // transfer each time, and the lossy leader would never be replaced.
        let reason = self.advantage_beyond_links(peer)?;
        (!is_stall(reason) || !self.is_stall(peer.in_transit)).then_some(reason)
    }

    /// Like [`Voters::advantage`], but skips the first criterion, which is whether the leader's
    /// links are stalled.
    fn advantage_beyond_links(&self, peer: &Voter) -> Option<StepDownReason> {
        let leader = &self.leader;
        if self.is_log_stalled(leader, peer)
            && self.has_quorum(peer, |other| self.is_log_stalled(leader, other))
        {
            return Some(StepDownReason::DiskHangs);
        }

        match (peer.state_status.cmp(&leader.state_status), leader.state_status) {
            (Ordering::Greater, _) => None,
            // The same command may be slow on every member. The peer is better only if it has
            // already applied the entries on which the leader hangs.
            (Ordering::Less, StateStatus::StateHangs) => {
                (peer.applied >= leader.applied).then_some(StepDownReason::StateHangs)
            }
            (Ordering::Less, StateStatus::AwaitsSnapshot) => Some(StepDownReason::Damaged),
            (Ordering::Less, _) => Some(StepDownReason::SnapshotUnreadable),
            (Ordering::Equal, _) => self.preference(&leader.fitness?, &peer.fitness?),
        }
    }

    /// Compares the [`Fitness`] of the leader and a peer, and returns why the peer would be the
    /// better leader, if it would be. This is the tie-breaker after the checks for stalls.
    fn preference(&self, leader: &Fitness, peer: &Fitness) -> Option<StepDownReason> {
        let delays = leader.quorum_delay.zip(peer.quorum_delay);
        let is_faster = self.config.transfer_slow_leader
            && delays.is_some_and(|(own, other)| is_much_longer(own, other));
        let criteria = [
            (StepDownReason::Damaged, leader.is_state_damaged.cmp(&peer.is_state_damaged)),
            (StepDownReason::Damaged, leader.is_damaged.cmp(&peer.is_damaged)),
            (StepDownReason::LowOnDisk, leader.is_low_on_disk.cmp(&peer.is_low_on_disk)),
            (StepDownReason::ReachesFewer, peer.reached_voters.cmp(&leader.reached_voters)),
            (StepDownReason::LowerPriority, peer.priority.cmp(&leader.priority)),
            (StepDownReason::Slower, is_faster.cmp(&false)),
        ];
        let (reason, order) = criteria.into_iter().find(|(_, order)| order.is_ne())?;
        let is_needed = !matches!(reason, StepDownReason::LowerPriority | StepDownReason::Slower);
        (order.is_gt() && (is_needed || !peer.has_slow_disk)).then_some(reason)
    }

    fn can_lead(&self, peer: &Voter) -> bool {
        self.membership.voters.contains(&peer.id)
            && peer.state_status < StateStatus::StateHangs
            && !peer.needs_snapshot
            && !self.is_log_stalled(peer, &self.leader)
    }

    /// Whether stalled links prevent the leader's entries from reaching a quorum.
    fn are_links_stalled(&self) -> bool {
        planted!(LeaderIgnoresLinks, return false);
        let acknowledges = |peer: &Voter| {
            !peer.needs_snapshot
                && !self.is_stall(peer.in_transit)
                && !self.is_log_stalled(peer, &self.leader)
        };
        let syncs = !self.peers.iter().all(|peer| self.is_log_stalled(&self.leader, peer));
        let counts = |id| self.peer(id).map_or(id == self.leader.id && syncs, acknowledges);
        self.has_late_link() && !self.membership.has_quorum(counts)
    }

    /// Whether the peer's round-trip time to a majority is below half an election timeout, or is
    /// unknown. It is measured with small messages, so it does not prove that the peer's links can
    /// carry large messages.
    fn has_fast_links(&self, peer: &Voter) -> bool {
        let delay = peer.fitness.and_then(|fitness| fitness.quorum_delay);
        delay.is_none_or(|delay| delay < self.config.election_timeout / 2)
    }

    /// Whether `voter`'s log is stalled: its writes take at least an election timeout, and much
    /// longer than those of `other`. If both disks are equally slow, neither counts as stalled.
    fn is_log_stalled(&self, voter: &Voter, other: &Voter) -> bool {
        self.is_stall(voter.write_time) && is_much_longer(voter.write_time, other.write_time)
    }

    fn is_stall(&self, delay: Duration) -> bool {
        delay >= self.config.election_timeout
    }

    /// Whether `successor` would have a quorum as the new leader, counting only the voters for
    /// which `counts` returns `true`. The current leader is never counted.
    ///
    /// The leader cannot evaluate `counts` for voters that do not respond to it. It assumes that
    /// they satisfy `counts` if `successor` can reach more voters than the leader can.
    fn has_quorum(&self, successor: &Voter, counts: impl Fn(&Voter) -> bool) -> bool {
        let reached = successor.fitness.map_or(0, |fitness| fitness.reached_voters);
        let reaches_more = reached as usize > self.peers.len();
        self.membership
            .has_quorum(|id| id != self.leader.id && self.peer(id).map_or(reaches_more, &counts))
    }

    fn peer(&self, id: NodeId) -> Option<&Voter> {
        self.peers.iter().find(|peer| peer.id == id)
    }
}
