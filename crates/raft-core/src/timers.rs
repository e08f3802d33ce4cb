//! Timers: the election timeout, and the leader's heartbeat and check-quorum timeouts.
//!
//! There are no ticks. [`Raft::next_wakeup`] returns the earliest deadline of the current role, and
//! all timers that are due fire in [`Event::Wakeup`](crate::Event::Wakeup).
//!
//! | Role | Timer | When it fires |
//! |---|---|---|
//! | follower, candidate | election timeout | campaign |
//! | leader | heartbeat interval | send heartbeats |
//! | leader | no quorum for an election timeout | step down |
//!
//! Reads, leadership transfers and removed peers have deadlines too, kept with their state.

use std::time::Duration;

use crate::effect::{Effects, StepDownReason};
use crate::election::LeaderExit;
use crate::leader::Leader;
use crate::raft::Raft;
use crate::random::split_mix;
use crate::role::Role;
use crate::types::{Incarnation, NodeId, Term, Time, WriteSeq};

/// The election timer of a follower or candidate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ElectionTimer {
    /// When a follower campaigns, or a candidate starts a new campaign.
    pub(crate) deadline: Time,
    pub(crate) jitter: Jitter,
    /// The transport's report that the leader's process has exited, if there is one.
    pub(crate) gone_leader: Option<LeaderExit>,
    /// The latest write of the hard state; `None` once that write is durable.
    pub(crate) unsynced_hard_state: Option<WriteSeq>,
    /// The number of terms in which this node has voted since it last heard from a leader.
    pub(crate) rounds: u32,
}

/// Caps the wait for the result of an election, so that a cluster recovers quickly after a long
/// outage.
///
/// The wait is the sum of a backoff and an allowance for slow disks. Each of the two is at most
/// this many election timeouts.
const MAX_ROUND_TIMEOUTS: u32 = 8;

impl Raft {
    /// When to deliver the next [`Event::Wakeup`](crate::Event::Wakeup), or [`Time::NEVER`] if no
    /// timer is set.
    ///
    /// Timers fire only in `Wakeup`, never as a side effect of another event. After a process
    /// pause, the caller can therefore deliver all queued messages first, so that the node does not
    /// mistake its own pause for a failure of its peers (docs/rules.md, rule 14).
    pub fn next_wakeup(&self) -> Time {
        let role = match &self.role {
            Role::Leader(leader) => self.leader_wakeup(leader),
            Role::Follower(follower) if follower.leader.is_none() && !self.can_campaign() => {
                Time::NEVER
            }
            Role::Follower(follower) => self.election.deadline.min(follower.reads.wakeup()),
            Role::PreCandidate(_) | Role::Candidate(_) => self.election.deadline,
        };
        role.min(self.transfer.as_ref().map_or(Time::NEVER, |transfer| transfer.deadline))
    }

    /// Fires the timers that are due.
    pub(crate) fn on_wakeup(&mut self, fx: &mut Effects) {
        self.expire_transfer(fx);
        match &self.role {
            Role::Leader(_) => self.leader_on_wakeup(fx),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                if self.election.deadline <= self.now {
                    self.on_election_timeout(fx);
                }
            }
        }
    }

    /// Handles the election timeout. A node that cannot campaign, such as a learner, forgets its
    /// leader instead. Its pending reads are then rejected, and the clients can try another node.
    fn on_election_timeout(&mut self, fx: &mut Effects) {
        if self.can_campaign() {
            self.campaign_if_healthy(fx);
        } else if self.known_leader().is_some() {
            self.become_follower(None, fx);
            self.reset_election_timer();
        }
    }

    /// Sets the election deadline to between 1 and 1.5 election timeouts from now. The jitter makes
    /// simultaneous campaigns rare. A silent leader is replaced within two timeouts unless the vote
    /// is split.
    ///
    /// The timer is reset on a message from the leader, a granted vote or a new campaign (Raft
    /// paper, figure 2), and when a leader steps down. It is not reset when a node merely adopts a
    /// term. Otherwise a node whose log is too old to be elected could keep raising the term, and
    /// stop the others from ever campaigning.
    pub(crate) fn reset_election_timer(&mut self) {
        self.set_election_timer(self.config.election_timeout);
    }

    /// Restarts the election timer once this node's vote is durable, to wait for the result of the
    /// election.
    ///
    /// The wait must allow for slow disks, or every election would time out before the votes are
    /// synced. Another voter may have to finish one write before it can sync its vote, so the wait
    /// includes twice the duration of a write on this node. The other disks may be slower still, so
    /// the wait also includes an election timeout that doubles after each failed election.
    ///
    /// For example, with an election timeout of 1 s and writes that take 2 s, this node waits for
    /// at least 1 + 4 s after its first vote, and 2 + 4 s after its second. Pre-votes do not count
    /// as failed elections, so a partition does not lengthen the wait.
    pub(crate) fn restart_timer_after_vote(&mut self) {
        let writes = self.log.writes();
        let synced = self.election.unsynced_hard_state.take_if(|write| writes.is_persisted(*write));
        if synced.is_none() || self.hard_state.vote.is_none() || self.known_leader().is_some() {
            return;
        }

        let timeout = self.config.election_timeout;
        let backoff = timeout * 2_u32.saturating_pow(self.election.rounds).min(MAX_ROUND_TIMEOUTS);
        let syncs = (writes.write_time(self.now) * 2).min(timeout * MAX_ROUND_TIMEOUTS);
        self.election.rounds = self.election.rounds.saturating_add(1);
        self.set_election_timer(backoff + syncs);
    }

    /// Sets the election deadline to between 1 and 1.5 times `timeout` from now.
    pub(crate) fn set_election_timer(&mut self, timeout: Duration) {
        let delay = timeout + self.election.jitter.draw(self.hard_state.term, timeout / 2);
        self.election.deadline = self.now.after(delay);
    }
}

/// The leader's timers.
impl Raft {
    fn leader_wakeup(&self, leader: &Leader) -> Time {
        let quorum_deadline = self.quorum_deadline(leader);
        let removals = leader.peers.values().filter_map(|peer| peer.removal.as_ref());
        let removal = removals.map(|removal| removal.deadline).min().unwrap_or(Time::NEVER);
        let timers = [removal, self.reads_wakeup(&leader.reads)];
        timers.into_iter().fold(leader.heartbeat_at.min(quorum_deadline), Time::min)
    }

    /// Fires the leader's timers: check-quorum, removed peers and heartbeats. Each
    /// heartbeat also checks whether another voter should lead.
    fn leader_on_wakeup(&mut self, fx: &mut Effects) {
        let now = self.now;
        let Role::Leader(leader) = &self.role else { return };
        let quorum_deadline = self.quorum_deadline(leader);
        if quorum_deadline <= now {
            // Check-quorum (thesis, section 6.2). Clients should find another leader, and followers
            // must not reject votes because of a leader that cannot commit.
            self.step_down(StepDownReason::QuorumLost, fx);
            return;
        }

        let Role::Leader(leader) = &mut self.role else { return };
        leader.peers.retain(|_, peer| peer.removal.as_ref().is_none_or(|r| r.deadline > now));

        if leader.heartbeat_at <= now {
            leader.heartbeat_at = now.after(self.config.heartbeat_interval);
            leader.reads.forget_quorum();
            self.broadcast_heartbeat(fx);
            self.ping_voters(fx);
            self.transfer_if_due(fx);
        }

        self.retry_read_round(fx);
    }

    /// When the leader steps down unless a quorum responds.
    pub(crate) fn quorum_deadline(&self, leader: &Leader) -> Time {
        self.quorum_contact(leader).after(self.config.election_timeout)
    }

    /// The time at which the leader last heard from a quorum. With five voters, for example, the
    /// leader needs two peers besides itself, so this is the second most recent of the peers' last
    /// responses. A leader without a vote does not count itself.
    fn quorum_contact(&self, leader: &Leader) -> Time {
        let contact = |id: NodeId| match leader.peers.get(&id) {
            Some(peer) => peer.contact.0,
            None if id == self.config.id => Time::NEVER.0,
            None => 0,
        };
        Time(self.log.summary().membership().reached(contact))
    }
}

/// Randomizes election timeouts (Raft paper, section 5.2) without a random number generator. Each
/// value is a hash of node, incarnation, term and a counter, so delays are deterministic but differ
/// between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Jitter {
    node: NodeId,
    incarnation: Incarnation,
    attempt: u64,
}

impl Jitter {
    pub(crate) fn new(node: NodeId, incarnation: Incarnation) -> Jitter {
        Jitter { node, incarnation, attempt: 0 }
    }

    /// The next delay, below `span`, in whole microseconds.
    pub(crate) fn draw(&mut self, term: Term, span: Duration) -> Duration {
        self.attempt += 1;
        let mut hash = 0;
        for word in [self.incarnation.0, self.node.0, term.0, self.attempt] {
            hash = split_mix(&mut (hash ^ word));
        }
        let span = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(hash.checked_rem(span).unwrap_or(0))
    }
}
