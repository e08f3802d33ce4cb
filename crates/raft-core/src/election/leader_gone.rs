//! Fast failover when the leader's process has exited (docs/rules.md, rule 4).
//!
//! The transport reports that a process has exited when the connections in both directions are
//! closed, and a redial is refused or reaches a new process. A follower with such a report about
//! its leader stops rejecting candidates, and campaigns within milliseconds instead of an election
//! timeout.
//!
//! No node relies on another's report: an election needs a majority whose members each noticed
//! independently. Safety does not depend on the report, since terms and votes work as usual.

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

/// Followers campaign in order of rank, each this much later than the previous one.
const RANK_STEP: Duration = Duration::from_millis(25);
/// The maximum jitter of that delay.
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
            // That process was not this term's leader, or its successor on the node leads now.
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
    /// A message from the reported process may have been in flight when it exited, so such messages
    /// are ignored here for one election timeout. If they keep arriving after that, the report was
    /// wrong.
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

    /// Moves the next pre-vote up if the leader's process has exited.
    pub(crate) fn retry_soon_if_leader_gone(&mut self) {
        if self.election.gone_leader.is_some() {
            self.pre_campaign_soon();
        }
    }

    /// Moves the next pre-vote up. With pre-vote disabled the deadline is unchanged: a campaign
    /// raises every other node's term, and needs time for their disk writes and the round trip.
    pub(crate) fn pre_campaign_soon(&mut self) {
        if self.config.pre_vote {
            let span = RETRY_MAX - RETRY_MIN;
            let delay = RETRY_MIN + self.election.jitter.draw(self.hard_state.term, span);
            self.election.deadline = self.election.deadline.min(self.now.after(delay));
        }
    }

    /// The number of voters with a lower id than this node, excluding `leader`.
    fn rank_without(&self, leader: NodeId) -> u32 {
        let voters = self.log.summary().membership().all_voters();
        let before = voters.filter(|id| *id != leader && *id < self.config.id).count();
        u32::try_from(before).unwrap_or(u32::MAX)
    }
}
