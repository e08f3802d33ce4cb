//! Leader election: pre-vote, campaigning and voting.
//!
//! A follower that stops hearing from its leader first asks whether it would be elected (pre-vote,
//! thesis, section 9.6), and only then raises its term. Voters reject candidates while they hear
//! from a healthy leader (thesis, section 4.2.3).
//!
//! Two cases skip the election timeout: the leader's process is known to have exited
//! ([`leader_gone`]), and leadership transfer ([`transfer`]).

mod leader_gone;
mod transfer;

use crate::effect::{Effect, Effects, IgnoreReason};
use crate::invariant::invariant;
use crate::membership::Membership;
use crate::message::{Body, StateStatus};
use crate::raft::Raft;
use crate::role::{Campaign, Role};
use crate::types::{HardState, LogId, NodeId, Term};

pub(crate) use leader_gone::LeaderExit;
pub(crate) use transfer::Transfer;

impl Raft {
    /// Starts a campaign, unless this node is unfit to lead. Called when the election timeout
    /// expires.
    pub(crate) fn campaign_if_healthy(&mut self, fx: &mut Effects) {
        let pre_vote = self.config.pre_vote;
        planted!(IgnoresHealthyLeader, let pre_vote = false);

        if self.election.unsynced_hard_state.is_some() || self.disk_hangs() {
            // The disk is still busy with an earlier write, and a campaign would have to queue
            // behind it. If that write is a vote, a new term would also abort the election that is
            // waiting for the vote (docs/rules.md, rule 12).
            self.reset_election_timer();
            if matches!(self.role, Role::Follower(_)) {
                self.become_follower(None, fx);
                self.retry_soon_if_leader_gone();
            }
        } else if self.state_status() >= StateStatus::StateHangs && self.known_leader().is_some() {
            // The state machine is hung, so let a healthier node campaign first. This node
            // campaigns at the next timeout if there is still no leader.
            self.become_follower(None, fx);
            self.reset_election_timer();
        } else if pre_vote {
            self.pre_campaign(fx);
        } else {
            self.campaign(false, fx);
        }
    }

    /// Starts a pre-vote. The requests are sent immediately, because a pre-vote changes nothing
    /// that must be written to disk first.
    fn pre_campaign(&mut self, fx: &mut Effects) {
        self.become_follower(None, fx);
        self.reset_election_timer();

        // The next pre-vote may start before all responses to this one have arrived. Those
        // responses are not wasted: they count for any later pre-vote in the same term.
        self.retry_soon_if_leader_gone();

        let mut campaign = Campaign::default();
        campaign.votes.insert(self.config.id, true);
        self.role = Role::PreCandidate(campaign);

        let body =
            Body::PreVote { next: self.hard_state.term.next(), last: self.log.summary().last() };
        self.send_to_voters(body, Raft::send, fx);
        self.count_votes(fx);
    }

    /// Campaigns in the next term. `transfer` tells the voters that the leader itself requested
    /// this election.
    ///
    /// The vote requests are held until the hard state is durable. Otherwise a candidate could win,
    /// crash before persisting its hard state, and campaign in the same term again, giving that
    /// term two leaders.
    pub(crate) fn campaign(&mut self, transfer: bool, fx: &mut Effects) {
        self.become_follower(None, fx);
        self.reset_election_timer();
        self.write_hard_state(self.hard_state.term.next(), Some(self.config.id), fx);
        let hard_state_write = self.log.writes().last_issued();
        self.role = Role::Candidate(Campaign { hard_state_write, ..Campaign::default() });
        let body = Body::Vote { last: self.log.summary().last(), transfer };
        planted!(CandidateBeforeDurable, return self.campaign_before_durable(body, fx));
        self.send_to_voters(body, Raft::send_durable, fx);
    }

    /// Writes the term and the vote as one record. If the term increases, messages of the old term
    /// that still wait in the outbox are dropped.
    pub(crate) fn write_hard_state(&mut self, term: Term, vote: Option<NodeId>, fx: &mut Effects) {
        invariant!(term >= self.hard_state.term, "the term never decreases");
        let keeps_vote = self.hard_state.vote.is_none() || self.hard_state.vote == vote;
        invariant!(term > self.hard_state.term || keeps_vote, "one vote per term");
        if term > self.hard_state.term {
            self.outbox.clear();
        }
        planted!(VoteBeforeTerm, self.write_vote_first(term, vote, fx));
        self.hard_state = HardState { term, vote };
        let write = self.log.write_hard_state(self.now, self.hard_state);
        self.election.unsynced_hard_state = Some(write.seq);
        planted!(ElectionIgnoresSyncs, self.election.unsynced_hard_state = None);
        fx.push(Effect::Persist(write));
    }

    /// Counts a candidate's own vote once its hard state is durable.
    pub(crate) fn count_own_vote(&mut self, fx: &mut Effects) {
        let Role::Candidate(campaign) = &mut self.role else { return };
        let may_count = self.log.writes().is_persisted(campaign.hard_state_write);
        planted!(CandidateBeforeDurable, let may_count = true);
        if may_count && campaign.votes.insert(self.config.id, true).is_none() {
            self.count_votes(fx);
        }
    }

    /// Handles a pre-vote response.
    pub(crate) fn on_pre_vote_reply(
        &mut self,
        from: NodeId,
        next: Term,
        granted: bool,
        fx: &mut Effects,
    ) {
        match &mut self.role {
            Role::PreCandidate(campaign) if next == self.hard_state.term.next() => {
                campaign.votes.entry(from).or_insert(granted);
                self.count_votes(fx);
            }
            _ => self.ignore(from, IgnoreReason::Stale, fx),
        }
    }

    /// Handles a RequestVote response.
    pub(crate) fn on_vote_reply(&mut self, from: NodeId, granted: bool, fx: &mut Effects) {
        let Role::Candidate(campaign) = &mut self.role else {
            self.ignore(from, IgnoreReason::Stale, fx);
            return;
        };

        // The requests are not sent until the hard state is durable, so an earlier response cannot
        // belong to this campaign.
        let were_sent = self.log.writes().is_persisted(campaign.hard_state_write);
        planted!(CandidateBeforeDurable, let were_sent = true);

        if were_sent {
            campaign.votes.entry(from).or_insert(granted);
            self.count_votes(fx);
        } else {
            self.ignore(from, IgnoreReason::Stale, fx);
        }
    }

    /// Abandons this node's pre-vote if the other candidate has a more up-to-date log, or the same
    /// log and a lower id. This keeps simultaneous candidates from splitting the vote.
    pub(crate) fn yield_to_better(&mut self, other: NodeId, last: LogId, fx: &mut Effects) {
        let own = (self.log.summary().last(), std::cmp::Reverse(self.config.id));
        let is_better = (last, std::cmp::Reverse(other)) > own;
        if is_better && matches!(self.role, Role::PreCandidate(_)) {
            self.become_follower(None, fx);
            self.reset_election_timer();
        }
    }

    pub(crate) fn send_to_voters(
        &mut self,
        body: Body,
        send: impl Fn(&mut Raft, NodeId, Body, &mut Effects),
        fx: &mut Effects,
    ) {
        let own = self.config.id;
        let voters: Vec<NodeId> = self.electorate().all_voters().collect();
        voters.into_iter().filter(|id| *id != own).for_each(|id| send(self, id, body.clone(), fx));
    }

    /// The membership whose voters decide elections: the last one in the log, committed or not.
    pub(crate) fn electorate(&self) -> &Membership {
        let membership = self.log.summary().membership();
        planted!(ElectsByApplied, let membership = self.applied_membership());
        membership
    }

    /// Counts the votes or pre-votes received so far. If a majority has granted them, a candidate
    /// becomes the leader, and a pre-candidate starts the real election. If too many voters have
    /// rejected the request for this node to win, it becomes a follower.
    fn count_votes(&mut self, fx: &mut Effects) {
        let (campaign, is_candidate) = match &self.role {
            Role::PreCandidate(campaign) => (campaign, false),
            Role::Candidate(campaign) => (campaign, true),
            Role::Follower(_) | Role::Leader(_) => return,
        };

        let membership = self.electorate();
        let won = membership.has_quorum(|id| campaign.votes.get(&id) == Some(&true));
        let rejects = |id: NodeId| campaign.votes.get(&id) == Some(&false);
        let lost = !membership.can_agree_without(rejects);

        // After the leader has exited, the vote is split if every other voter has responded and no
        // other candidate can have won a majority either.
        let is_missing = |id: &NodeId| !campaign.votes.contains_key(id);
        let is_split = self.election.gone_leader.is_some_and(|gone| {
            membership.all_voters().filter(is_missing).eq([gone.leader])
                && !membership.has_quorum(rejects)
        });

        match (won, is_candidate) {
            (true, true) => self.become_leader(fx),
            (true, false) => self.campaign(false, fx),
            (false, _) if lost => self.become_follower(None, fx),
            (false, true) if is_split => self.retry_soon_if_leader_gone(),
            (false, _) => {}
        }
    }

    /// Handles a pre-vote: would this node vote for the sender? No state changes, except that a
    /// pre-candidate may abandon its own pre-vote.
    pub(crate) fn on_pre_vote(&mut self, from: NodeId, next: Term, last: LogId, fx: &mut Effects) {
        // Reject pre-votes while this node is still syncing a vote. The election that waits for
        // that vote has not failed yet, and a new one would abort it.
        let is_voting =
            self.election.unsynced_hard_state.is_some() && self.hard_state.vote.is_some();
        let rejects = self.rejects_because_of_leader(from, fx) || is_voting;
        let granted = !rejects && next > self.hard_state.term && self.is_up_to_date(last);
        if granted {
            self.yield_to_better(from, last, fx);
        }
        self.send(from, Body::PreVoteReply { next, granted }, fx);
    }

    /// Handles RequestVote (Raft paper, section 5.2, with the election restriction of 5.4.1).
    /// `term` is at least this node's term.
    ///
    /// A node that hears from a healthy leader rejects the request and keeps its own term. This
    /// prevents a node that returns from a partition from deposing the leader (thesis, section
    /// 4.2.3).
    pub(crate) fn on_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: LogId,
        transfer: bool,
        fx: &mut Effects,
    ) {
        if !transfer && self.rejects_because_of_leader(from, fx) {
            self.send(from, Body::VoteReply { granted: false }, fx);
            return;
        }

        let is_new_term = term > self.hard_state.term;
        let has_free_vote =
            is_new_term || (self.hard_state.vote.is_none() && self.known_leader().is_none());
        let voted_for_sender = !is_new_term && self.hard_state.vote == Some(from);
        let granted = (has_free_vote || voted_for_sender) && self.is_up_to_date(last);

        if is_new_term || (granted && !voted_for_sender) {
            self.report_if_deposed(from, fx);
            // Write the new term and the vote together, as one record.
            self.write_hard_state(term, Some(from).filter(|_| granted), fx);
            self.become_follower(None, fx);
        }

        if granted {
            self.reset_election_timer();
            self.send_durable(from, Body::VoteReply { granted }, fx);
        } else {
            self.send(from, Body::VoteReply { granted }, fx);
        }
    }

    fn is_up_to_date(&self, last: LogId) -> bool {
        planted!(VotesForAnyLog, return true);
        last >= self.log.summary().last()
    }

    /// Whether this node rejects candidates, because it is the leader itself or hears from a
    /// healthy leader. When a follower rejects a candidate, it also asks the caller to check
    /// whether the leader's process still exists.
    fn rejects_because_of_leader(&self, from: NodeId, fx: &mut Effects) -> bool {
        planted!(IgnoresHealthyLeader, return false);
        planted!(RemembersDeadLeader if self.remembers_leader(), return true);

        let rejects = match &self.role {
            Role::Leader(_) => true,
            Role::Follower(follower) => match follower.leader {
                // The sender is this node's leader. Since it is asking for votes, it must have
                // stepped down.
                Some((leader, _)) if leader == from => false,
                Some((leader, _)) => {
                    let deadline = follower.contact.after(self.config.election_timeout);
                    let is_healthy = self.election.gone_leader.is_none() && self.now < deadline;
                    if is_healthy {
                        fx.push(Effect::Probe(leader));
                    }
                    is_healthy
                }
                None => false,
            },
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        };

        if rejects {
            self.ignore(from, IgnoreReason::LeaderIsHealthy, fx);
        }
        rejects
    }
}
