//! The role of a node in its term, with the state that belongs to it (Raft paper, figure 4, with
//! the pre-candidate of the thesis, section 9.6).
//!
//! ```text
//!               timeout                 would win             wins
//!   Follower ───────────▶ PreCandidate ───────────▶ Candidate ─────▶ Leader
//!      ▲  ▲                    │                        │              │
//!      │  └── leader heard, ───┘                        │              │
//!      │      rejected                                   │              │
//!      └───── leader heard, rejected, higher term ───────┴── no quorum ─┘
//! ```
//!
//! Learner is not a separate role here: a learner is a follower that has no vote in the current
//! membership. A node campaigns only if it has a vote. But even a learner responds to vote
//! requests, because it may have been promoted without knowing it yet (docs/rules.md, rule 8).

use std::collections::BTreeMap;

use crate::effect::{Effect, Effects, IgnoreReason, Rejection, RoleName, StopReason};
use crate::invariant::invariant;
use crate::leader::Leader;
use crate::raft::Raft;
use crate::reads::{FollowerReads, PendingRead};
use crate::types::{Incarnation, Index, NodeId, Term, Time, WriteSeq};

/// The role and its state, which is dropped when the role ends.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leader>),
}

/// The responses to the vote or pre-vote requests of one campaign.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Campaign {
    /// Granted and rejected votes. A candidate's own vote is added once its hard state is durable.
    pub(crate) votes: BTreeMap<NodeId, bool>,
    /// The write of the candidate's hard state.
    pub(crate) hard_state_write: WriteSeq,
}

/// A follower's volatile state, which is dropped when the term ends. The vote is kept in the hard
/// state instead.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Follower {
    /// The leader of this term and the incarnation of its process, if known.
    pub(crate) leader: Option<(NodeId, Incarnation)>,
    /// When the last message from the leader arrived.
    pub(crate) contact: Time,
    /// The index up to which this node's log is known to match the leader's. It starts at the
    /// commit index, since every later leader has all committed entries (Leader Completeness, Raft
    /// paper, section 5.4).
    pub(crate) verified: Index,
    /// Reads waiting for a read index from the leader.
    pub(crate) reads: FollowerReads,
}

impl Raft {
    /// Becomes a follower in `term`. If the term is new, it is persisted and the vote is cleared.
    /// If the term is unchanged, the vote is kept, so that the node cannot vote twice.
    pub(crate) fn follow_term(&mut self, term: Term, fx: &mut Effects) {
        invariant!(term >= self.hard_state.term, "the term never decreases");
        planted!(StepDownForgetsVote if term <= self.hard_state.term, self.forget_vote(fx));
        if term > self.hard_state.term {
            self.write_hard_state(term, None, fx);
        }
        self.become_follower(None, fx);
    }

    /// Ends the current role and becomes a follower of `leader`, if known.
    ///
    /// A leader has no election timer, so the timer is started when a leader steps down. Other
    /// nodes keep their timer running. As an exception, a candidate retries sooner if the last
    /// leader's process is known to have exited.
    pub(crate) fn become_follower(
        &mut self,
        leader: Option<(NodeId, Incarnation)>,
        fx: &mut Effects,
    ) {
        let reads = self.take_reads();
        match &self.role {
            Role::Leader(_) => self.reset_election_timer(),
            Role::PreCandidate(_) | Role::Candidate(_) => self.retry_soon_if_leader_gone(),
            Role::Follower(_) => {}
        }

        self.role = Role::Follower(Follower {
            leader,
            contact: self.now,
            verified: self.commit,
            reads: FollowerReads::default(),
        });

        // Reject the reads after the role change, so that the response does not name the old
        // leader.
        reads.into_iter().for_each(|read| self.reject_read(read, Rejection::LeadershipLost, fx));
    }

    /// Removes and returns the current role's pending reads.
    fn take_reads(&mut self) -> Vec<PendingRead> {
        match &mut self.role {
            Role::Leader(leader) => leader.reads.take_all(),
            Role::Follower(follower) => follower.reads.take_all(),
            Role::PreCandidate(_) | Role::Candidate(_) => Vec::new(),
        }
    }

    /// Accepts `from` as the leader of this term, after it has sent an append, a heartbeat or a
    /// snapshot. Returns `false` if another node leads this term.
    pub(crate) fn accept_leader(
        &mut self,
        from: NodeId,
        incarnation: Incarnation,
        fx: &mut Effects,
    ) -> bool {
        if self.is_rolled_back_sole_voter(from) {
            fx.push(Effect::Stop(StopReason::RolledBack));
            return false;
        }

        match &mut self.role {
            Role::Leader(_) => {
                self.ignore(from, IgnoreReason::SecondLeader, fx);
                return false;
            }
            Role::Follower(follower) => match follower.leader {
                Some((leader, _)) if leader != from => {
                    self.ignore(from, IgnoreReason::SecondLeader, fx);
                    return false;
                }
                Some(_) => follower.leader = Some((from, incarnation)),
                None => self.become_follower(Some((from, incarnation)), fx),
            },
            Role::PreCandidate(_) | Role::Candidate(_) => {
                planted!(StepDownForgetsVote, self.forget_vote(fx));
                self.become_follower(Some((from, incarnation)), fx);
            }
        }

        planted!(RemembersDeadLeader, self.remember_leader());
        self.finish_transfer(from, fx);
        self.on_leader_contact(from, incarnation);
        true
    }

    /// The follower's state, if this node is a follower.
    pub(crate) fn follower(&mut self) -> Option<&mut Follower> {
        match &mut self.role {
            Role::Follower(follower) => Some(follower),
            _ => None,
        }
    }

    /// The leader of this term, if known.
    pub(crate) fn known_leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Leader(_) => Some(self.config.id),
            Role::Follower(follower) => follower.leader.map(|(leader, _)| leader),
            Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Whether this node may campaign. A learner may not, but is otherwise like any follower: it
    /// receives entries, responds to vote requests and serves reads.
    ///
    /// A voter that is being removed may still campaign until its removal is committed (thesis,
    /// section 4.2.2). For example, the voters are A and B. The leader A appends a membership that
    /// has only B, and loses leadership before B receives that entry. B cannot be elected: it still
    /// needs A's vote, and A has the longer log. So A must be able to campaign. It steps down once
    /// the new membership is committed.
    pub(crate) fn can_campaign(&self) -> bool {
        let log = self.log.summary();
        let is_voter = self.electorate().is_voter(self.config.id);
        is_voter || (self.commit < log.membership_index() && self.was_voter_before_change())
    }

    fn was_voter_before_change(&self) -> bool {
        self.log.summary().membership_before_last().is_voter(self.config.id)
    }

    /// The name of the current role.
    pub(crate) fn role_name(&self) -> RoleName {
        match &self.role {
            Role::Follower(_) if self.can_campaign() => RoleName::Follower,
            Role::Follower(_) if self.membership().is_read_replica(self.config.id) => {
                RoleName::ReadReplica
            }
            Role::Follower(_) => RoleName::Learner,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }
}
