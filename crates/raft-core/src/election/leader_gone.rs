//! Fast failover when the leader's process has exited (docs/rules.md, rule 4).
//!
//! The transport reports that a process has exited when the connections in both directions are
//! closed, and a redial is refused or reaches a new process. A follower with such a report about
//! its leader stops rejecting candidates, and campaigns within milliseconds instead of an election
//! timeout.
//!
//! Nodes do not pass these reports on to each other. A fast election succeeds only if a majority of
//! the voters have each noticed the exit themselves. Safety does not depend on the reports, since
//! terms and votes work as usual.

use std::time::Duration;

use crate::effect::{Effects, IgnoreReason};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Incarnation, NodeId, Time};

/// The transport's report that the process of this term's leader has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaderExit {
    pub(crate) leader: NodeId,
    pub(crate) incarnation: Incarnation,
    /// When the report arrived.
    reported_at: Time,
}

impl LeaderExit {
    /// For model checkers ([`Raft::normalize`]): sets the time of the report to 0.
    pub(crate) fn reset_time(&mut self) {
        self.reported_at = Time(0);
    }
}

/// After the leader has exited, the followers campaign in the order of their ids. Each follower
/// waits this much longer than the previous one.
const RANK_STEP: Duration = Duration::from_millis(25);
/// The maximum jitter that is added to a follower's delay before it campaigns.
const RANK_JITTER: Duration = Duration::from_millis(10);
const _: () = assert!(RANK_JITTER.as_nanos() < RANK_STEP.as_nanos(), "the jitter keeps the order");
/// The minimum backoff after a rejected or split pre-vote.
const RETRY_MIN: Duration = Duration::from_millis(30);
/// The maximum backoff before the next pre-vote.
const RETRY_MAX: Duration = Duration::from_millis(150);

impl Raft {
    /// Handles the report that a peer's process has exited.
    pub(crate) fn on_peer_gone(
        &mut self,
        peer: NodeId,
        incarnation: Incarnation,
        fx: &mut Effects,
    ) {
        self.on_peer_unreachable(peer);
        let Role::Follower(follower) = &self.role else { return };
        match follower.leader {
            Some(leader) if leader == (peer, incarnation) => {}
            // The process that exited is not the one that leads this term. The report may be about
            // another peer, or about an earlier process of the leader's node.
            _ => {
                self.ignore(peer, IgnoreReason::Stale, fx);
                return;
            }
        }

        self.election.gone_leader =
            Some(LeaderExit { leader: peer, incarnation, reported_at: self.now });

        let rank = self.rank_without(peer);
        let delay = RANK_STEP * rank + self.election.jitter.draw(self.hard_state.term, RANK_JITTER);
        self.election.deadline = self.election.deadline.min(self.now.after(delay));
    }

    /// Handles contact with the leader: resets the election timer and withdraws any report that the
    /// leader has exited.
    ///
    /// Messages from a process can still be in flight when it exits. For one election timeout after
    /// the report, messages from that process therefore do not count as contact. A message that
    /// arrives later shows that the report was wrong.
    pub(crate) fn on_leader_contact(&mut self, leader: NodeId, incarnation: Incarnation) {
        let timeout = self.config.election_timeout;
        let is_late = |gone: LeaderExit| {
            (gone.leader, gone.incarnation) == (leader, incarnation)
                && self.now < gone.reported_at.after(timeout)
        };
        if self.election.gone_leader.is_some_and(is_late) {
            return;
        }

        self.election.gone_leader = None;
        self.election.rounds = 0;

        let now = self.now;
        if let Some(follower) = self.follower() {
            follower.contact = now;
        }
        self.reset_election_timer();
    }

    /// If the leader's process has exited, schedules the next pre-vote after a short backoff
    /// instead of a full election timeout.
    pub(crate) fn retry_soon_if_leader_gone(&mut self) {
        if self.election.gone_leader.is_some() {
            self.pre_campaign_soon();
        }
    }

    /// Schedules the next pre-vote after a short backoff instead of a full election timeout.
    ///
    /// Does nothing if pre-vote is disabled. Each retry would then be a real election, which raises
    /// the term. Retrying that quickly would leave the voters no time to sync and return their
    /// votes.
    pub(crate) fn pre_campaign_soon(&mut self) {
        if self.config.pre_vote {
            let span = RETRY_MAX - RETRY_MIN;
            let delay = RETRY_MIN + self.election.jitter.draw(self.hard_state.term, span);
            self.election.deadline = self.election.deadline.min(self.now.after(delay));
        }
    }

    /// This node's place in the order in which followers campaign after `leader` has exited. It is
    /// the number of voters with a lower id than this node, not counting `leader`.
    fn rank_without(&self, leader: NodeId) -> u32 {
        let voters = self.log.summary().membership().all_voters();
        let before = voters.filter(|id| *id != leader && *id < self.config.id).count();
        u32::try_from(before).unwrap_or(u32::MAX)
    }
}
