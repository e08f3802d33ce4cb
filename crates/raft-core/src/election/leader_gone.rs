//! Faster elections when the leader's process has ended (docs/rules.md, rule 4).
//!
//! The transport reports that a process has ended when the connections in both directions are
//! closed, and a redial is rejected or reaches a new process of the node. A follower with such a
//! report about its leader no longer rejects votes because of that leader, and campaigns within
//! milliseconds instead of an election timeout.
//!
//! No node relies on the report of another one. An election still needs a majority that noticed by
//! itself. Safety does not depend on the report: terms and votes work as usual.

use std::time::Duration;

use crate::effect::{Effects, Ignored};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Incarnation, NodeId, Time};

/// A report of the transport that the process of this term's leader has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct GoneLeader {
    pub(crate) leader: NodeId,
    pub(crate) incarnation: Incarnation,
    /// When the report came.
    reported_at: Time,
}

impl GoneLeader {
    /// For model checkers ([`Raft::normalize`]): sets the time of the report to 0.
    pub(crate) fn reset_time(&mut self) {
        self.reported_at = Time(0);
    }
}

/// Followers campaign one after another, by rank. Each waits this much longer than the one before.
const RANK_STEP: Duration = Duration::from_millis(25);
/// The maximum random part of that delay.
const RANK_JITTER: Duration = Duration::from_millis(10);
/// The minimum delay before the next pre-vote, after one that was rejected or split.
const RETRY_MIN: Duration = Duration::from_millis(30);
/// The maximum delay before the next pre-vote.
const RETRY_MAX: Duration = Duration::from_millis(150);

impl Raft {
    /// Handles the report that a peer's process has ended.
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
            // The process did not lead this term, or a new process of the node leads now.
            _ => {
                self.ignore(peer, Ignored::Stale, fx);
                return;
            }
        }
        self.election.gone_leader =
            Some(GoneLeader { leader: peer, incarnation, reported_at: self.now });
        let rank = self.rank_without(peer);
        let delay = RANK_STEP * rank + self.election.jitter.draw(self.hard_state.term, RANK_JITTER);
        self.election.deadline = self.election.deadline.min(self.now.after(delay));
    }

    /// Handles contact with the leader: resets the election timer and withdraws the report that the
    /// leader has ended.
    ///
    /// A message from the reported process may have been sent before the process ended. It is
    /// ignored here for one election timeout after the report. If messages still come after that,
    /// the report was wrong.
    pub(crate) fn on_leader_contact(&mut self, leader: NodeId, incarnation: Incarnation) {
        let timeout = self.config.election_timeout;
        let is_late = |gone: GoneLeader| {
            (gone.leader, gone.incarnation) == (leader, incarnation)
                && self.now < gone.reported_at.after(timeout)
        };
        if self.election.gone_leader.is_some_and(is_late) {
            return;
        }
        self.election.gone_leader = None;
        let now = self.now;
        if let Some(follower) = self.follower() {
            follower.contact = now;
        }
        self.reset_election_timer();
    }

    /// Sets an earlier deadline for the next pre-vote if the leader's process has ended. Without
    /// pre-votes the deadline stays: a campaign raises the term of all other nodes, and needs time
    /// for their disks and for the round trip.
    pub(crate) fn retry_soon_if_leader_gone(&mut self) {
        if self.election.gone_leader.is_some() && self.config.pre_vote {
            let span = RETRY_MAX - RETRY_MIN;
            let delay = RETRY_MIN + self.election.jitter.draw(self.hard_state.term, span);
            self.election.deadline = self.election.deadline.min(self.now.after(delay));
        }
    }

    /// The number of voters with a lower id than this node, without `leader`.
    fn rank_without(&self, leader: NodeId) -> u32 {
        let voters = self.log.summary().membership().all_voters();
        let before = voters.filter(|id| *id != leader && *id < self.config.id).count();
        u32::try_from(before).unwrap_or(u32::MAX)
    }
}
