//! Linearizable reads with ReadIndex (thesis, section 6.4; docs/rules.md, rule 5).
//!
//! When a read arrives, the leader notes its commit index, the *read index*. It then confirms its
//! leadership with a heartbeat round. The read may be served once the state machine has applied the
//! read index. A follower asks its leader for the read index.
//!
//! ```text
//!   reads arrive     a  b        c d e            f
//!   rounds           ├─ r7: a ──────────┤├─ r8: b c d e ──────┤├─ r9: f …
//! ```
//!
//! A read can only join a round that has not been sent yet. A round that was sent earlier proves
//! nothing for the read: after the followers acknowledged it, a new leader may have been elected
//! and committed a write. One round is in flight at a time, and reads that arrive in the meantime
//! share the next round.
//!
//! Three things keep the rounds few and small:
//!
//! - A round goes only to the voters that confirmed the previous round. If they do not respond
//!   soon, it goes to all voters. The first round after each periodic heartbeat also goes to all
//!   voters.
//! - A round that served several reads is followed by a short batching delay, so that the next
//!   round serves more reads. The delay ends early once as many reads are waiting as were
//!   outstanding before. With few clients it is therefore rarely noticeable, and with a single
//!   client there is no delay.
//! - A follower's request for a read index proves that it follows this leader. If the two form a
//!   majority, as in a three-node cluster, that request needs no round. In larger clusters the
//!   request waits for a round like any other read, and does not count as a response to that round.

use std::time::Duration;

use crate::effect::{Effect, Effects, IgnoreReason, Rejection, Reply, StopReason};
use crate::message::{Body, Round};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{Index, LogId, NodeId, RequestId, Ticket, Time};

/// The timeout of a heartbeat round for reads is the heartbeat interval divided by this number, 5
/// ms by default. A round first goes only to a quorum. After the timeout, it is sent to all voters.
const ROUND_TIMEOUT_DIVISOR: u32 = 20;

/// The batching delay after a round grows by this much for each read served, up to a limit.
const DELAY_PER_READ: Duration = Duration::from_micros(80);
const MAX_BATCHING_DELAY: Duration = Duration::from_millis(2);

/// The wait for more reads between two rounds.
///
/// Clients often send their next read as soon as they get a response. Without a delay, those reads
/// would be spread over many small heartbeat rounds. That is wasteful, because one round costs as
/// much as serving more than a dozen reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct BatchingDelay {
    until: Time,
    /// The delay ends early once this many reads are waiting. By then, every client that was active
    /// has sent its next read, so more reads are unlikely to arrive.
    expected: usize,
}

impl BatchingDelay {
    /// Starts the delay after a heartbeat round. The round has confirmed `served` reads, and
    /// `waiting` further reads arrived while it was in flight.
    fn new(now: Time, served: usize, waiting: usize) -> BatchingDelay {
        let delay = match u32::try_from(served) {
            Ok(0 | 1) => Duration::ZERO,
            Ok(reads) => DELAY_PER_READ.saturating_mul(reads).min(MAX_BATCHING_DELAY),
            Err(_) => MAX_BATCHING_DELAY,
        };
        BatchingDelay { until: now.after(delay), expected: served + waiting }
    }

    /// When the next round may begin, given the number of reads that are `waiting` for it.
    fn end(&self, waiting: usize) -> Time {
        if waiting >= self.expected { Time(0) } else { self.until }
    }
}

/// Where a read arrived from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadOrigin {
    /// The caller.
    Local(Ticket),
    /// A follower, for a batch of reads.
    Peer(NodeId, RequestId),
}

/// A read that waits for a heartbeat round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingRead {
    pub(crate) origin: ReadOrigin,
    /// The commit index when the read arrived.
    pub(crate) index: Index,
}

/// The leader's reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReadRounds {
    /// The newest heartbeat round sent in this term.
    round: Round,
    /// The reads of the round in flight; empty if there is none.
    pub(crate) in_flight: Vec<PendingRead>,
    /// The round that confirms `in_flight`.
    awaited: Round,
    /// Reads for the next round.
    pub(crate) waiting: Vec<PendingRead>,
    /// The voters that confirmed the previous round. The next round goes only to them.
    quorum: Vec<NodeId>,
    /// The deadline of the in-flight round. If the round is not confirmed by then, it is sent to
    /// all voters.
    retry_at: Time,
    delay: BatchingDelay,
}

impl ReadRounds {
    /// The newest round.
    pub(crate) fn round(&self) -> Round {
        self.round
    }

    /// Begins a new round. The caller must send it.
    pub(crate) fn begin_round(&mut self) -> Round {
        self.round = Round(self.round.0 + 1);
        self.round
    }

    /// For model checkers ([`Raft::normalize`]): sets all times to 0.
    pub(crate) fn reset_times(&mut self) {
        self.delay = BatchingDelay::default();
        if self.retry_at != Time::NEVER {
            self.retry_at = Time(0);
        }
    }

    /// Forgets which voters confirmed the previous round. The next round then goes to all voters,
    /// which shows which of them respond fastest.
    pub(crate) fn forget_quorum(&mut self) {
        self.quorum.clear();
    }

    /// Removes and returns all reads.
    pub(crate) fn take_all(&mut self) -> Vec<PendingRead> {
        let mut all = std::mem::take(&mut self.in_flight);
        all.append(&mut self.waiting);
        all
    }
}

impl Raft {
    /// Handles a read.
    pub(crate) fn on_read(&mut self, ticket: Ticket, fx: &mut Effects) {
        planted!(ReadsByLease if self.has_lease(), return self.read_by_lease(ticket, fx));
        match &self.role {
            Role::Leader(_) => self.queue_read(ReadOrigin::Local(ticket), fx),
            Role::Follower(follower) if follower.leader.is_some() => {
                self.queue_follower_read(ticket, fx);
            }
            _ => self.reject(ticket, Rejection::NotLeader, fx),
        }
    }

    /// Handles a follower's ReadIndex request for a batch of reads.
    ///
    /// If the follower and this leader form a majority, no heartbeat round is needed. The request
    /// shows that the follower was still in this term after the reads had arrived. No other leader
    /// can have been elected by then, since that would have needed the vote of one of these two
    /// nodes.
    pub(crate) fn on_read_index(&mut self, from: NodeId, id: RequestId, fx: &mut Effects) {
        planted!(ReadRequestConfirmsRound, self.confirm_next_round(from));
        // A read index is meaningless to a read replica with a different history. If the replica's
        // history is merely not verified yet, the replica will repeat its request.
        if self.doubts_history_of(from) {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        }

        let own = self.config.id;
        let is_quorum = |member: NodeId| member == own || member == from;
        if self.has_committed_in_term() && self.log.summary().membership().has_quorum(is_quorum) {
            let index = Some(self.commit);
            self.send(from, Body::ReadIndexReply { id, index }, fx);
        } else if matches!(self.role, Role::Leader(_)) {
            self.queue_read(ReadOrigin::Peer(from, id), fx);
        } else {
            self.send(from, Body::ReadIndexReply { id, index: None }, fx);
        }
    }

    fn queue_read(&mut self, origin: ReadOrigin, fx: &mut Effects) {
        let read = PendingRead { origin, index: self.commit };
        let limit = self.config.limits.waiting_reads;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.waiting.len() as u64 >= limit {
            self.reject_read(read, Rejection::Overloaded, fx);
            return;
        }
        leader.reads.waiting.push(read);
    }

    /// Raises the read index of each waiting read to at least this leader's first entry. Called
    /// once that entry is committed. Until then, the leader's commit index may have lagged behind
    /// what earlier leaders had committed.
    pub(crate) fn raise_read_indexes(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let term_start = leader.term_start;
        leader.reads.waiting.iter_mut().for_each(|read| read.index = read.index.max(term_start));
    }

    /// Starts a round for the waiting reads, if none is in flight and the leader has committed an
    /// entry of its term.
    pub(crate) fn begin_read_round(&mut self, fx: &mut Effects) {
        let knows_commit = self.has_committed_in_term();
        planted!(ReadsBeforeOwnTerm, let knows_commit = true);
        if !knows_commit {
            return;
        }

        let own = self.config.id;
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        let reads = &mut leader.reads;
        planted!(ReadJoinsRound, reads.join_round_in_flight());
        let is_delayed = now < reads.delay.end(reads.waiting.len());
        if !reads.in_flight.is_empty() || reads.waiting.is_empty() || is_delayed {
            return;
        }

        std::mem::swap(&mut reads.in_flight, &mut reads.waiting);
        reads.awaited = reads.begin_round();

        let quorum = std::mem::take(&mut reads.quorum);
        let suffices = |id: NodeId| id == own || quorum.contains(&id);
        if self.log.summary().membership().has_quorum(suffices) {
            reads.retry_at = now.after(self.config.heartbeat_interval / ROUND_TIMEOUT_DIVISOR);
            quorum.into_iter().for_each(|id| self.send_heartbeat(id, fx));
        } else {
            reads.retry_at = Time::NEVER;
            self.send_round_to_voters(fx);
        }

        self.confirm_reads(fx);
    }

    fn send_round_to_voters(&mut self, fx: &mut Effects) {
        let voters: Vec<NodeId> = self.membership().all_voters().collect();
        voters.into_iter().for_each(|id| self.send_heartbeat(id, fx));
    }

    /// When the leader must wake up to resend the heartbeat round in flight, or to begin the next
    /// round for the waiting reads.
    pub(crate) fn reads_wakeup(&self, reads: &ReadRounds) -> Time {
        if !reads.in_flight.is_empty() {
            reads.retry_at
        } else if !reads.waiting.is_empty() && self.has_committed_in_term() {
            reads.delay.end(reads.waiting.len())
        } else {
            Time::NEVER
        }
    }

    /// Sends the in-flight round to all voters if the chosen voters have not responded in time.
    pub(crate) fn retry_read_round(&mut self, fx: &mut Effects) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.reads.in_flight.is_empty() && leader.reads.retry_at <= now {
            leader.reads.retry_at = Time::NEVER;
            self.send_round_to_voters(fx);
        }
    }

    /// Completes the reads of the in-flight round once a majority of each voter set has confirmed
    /// it.
    ///
    /// A membership change can also complete a round, by removing voters that have not responded.
    /// That is safe, because a quorum of the new voters overlaps with every quorum that could have
    /// elected another leader, even under the previous membership.
    pub(crate) fn confirm_reads(&mut self, fx: &mut Effects) {
        let own = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.reads.in_flight.is_empty() {
            return;
        }

        let awaited = leader.reads.awaited;
        let confirmed = |id: NodeId| match leader.peers.get(&id) {
            Some(peer) => peer.confirmed >= awaited,
            None => id == own,
        };
        let is_confirmed = self.log.summary().membership().has_quorum(confirmed);
        planted!(OneConfirmsReads if leader.has_any_confirmed(awaited), let is_confirmed = true);
        if !is_confirmed {
            return;
        }

        let voters = self.log.summary().membership();
        let responded = leader.peers.iter().filter(|(_, peer)| peer.confirmed >= awaited);
        leader.reads.quorum =
            responded.map(|(id, _)| *id).filter(|id| voters.is_voter(*id)).collect();

        let mut reads = std::mem::take(&mut leader.reads.in_flight);
        leader.reads.delay = BatchingDelay::new(self.now, reads.len(), leader.reads.waiting.len());
        for read in reads.drain(..) {
            match read.origin {
                ReadOrigin::Local(ticket) => {
                    fx.push(Effect::Respond { ticket, reply: Reply::ReadAt(read.index) });
                }
                ReadOrigin::Peer(node, id) => {
                    self.send(node, Body::ReadIndexReply { id, index: Some(read.index) }, fx);
                }
            }
        }

        // Keep the allocation for a later round.
        if let Role::Leader(leader) = &mut self.role {
            leader.reads.in_flight = reads;
        }
    }

    /// Rejects a read.
    pub(crate) fn reject_read(&mut self, read: PendingRead, reason: Rejection, fx: &mut Effects) {
        match read.origin {
            ReadOrigin::Local(ticket) => self.reject(ticket, reason, fx),
            ReadOrigin::Peer(node, id) => {
                self.send(node, Body::ReadIndexReply { id, index: None }, fx);
            }
        }
    }
}

/// A follower's reads. One batch waits for the leader's response; later reads form the next batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FollowerReads {
    /// The batch whose index was requested from the leader.
    requested: Option<ReadBatch>,
    /// The next batch.
    waiting: Vec<Ticket>,
    delay: BatchingDelay,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ReadBatch {
    id: RequestId,
    tickets: Vec<Ticket>,
    sent_at: Time,
}

impl FollowerReads {
    /// For model checkers ([`Raft::normalize`]): sets all times to 0.
    pub(crate) fn reset_time(&mut self) {
        self.delay = BatchingDelay::default();
        if let Some(batch) = &mut self.requested {
            batch.sent_at = Time(0);
        }
    }

    /// When the next batch is to be sent.
    pub(crate) fn wakeup(&self) -> Time {
        let is_batch_ready = self.requested.is_none() && !self.waiting.is_empty();
        if is_batch_ready { self.delay.end(self.waiting.len()) } else { Time::NEVER }
    }

    /// Removes and returns all reads.
    pub(crate) fn take_all(&mut self) -> Vec<PendingRead> {
        let requested = self.requested.take().map_or(Vec::new(), |batch| batch.tickets);
        let all = requested.into_iter().chain(std::mem::take(&mut self.waiting));
        let pending =
            |ticket| PendingRead { origin: ReadOrigin::Local(ticket), index: Index::ZERO };
        all.map(pending).collect()
    }
}

impl Raft {
    pub(crate) fn queue_follower_read(&mut self, ticket: Ticket, fx: &mut Effects) {
        let limit = self.config.limits.waiting_reads;
        let Some(follower) = self.follower() else { return };
        if follower.reads.waiting.len() as u64 >= limit {
            self.reject(ticket, Rejection::Overloaded, fx);
            return;
        }
        follower.reads.waiting.push(ticket);
    }

    /// Asks the leader for the index of the waiting reads, if no request is in flight.
    pub(crate) fn ask_read_index(&mut self, fx: &mut Effects) {
        let own = self.config.id;
        let incarnation = self.config.incarnation;
        let now = self.now;
        let counter = self.counter + 1;
        let Some(follower) = self.follower() else { return };
        let Some((leader, _)) = follower.leader else { return };
        if follower.reads.wakeup() > now {
            return;
        }

        let id = RequestId { node: own, incarnation, counter };
        let tickets = std::mem::take(&mut follower.reads.waiting);
        follower.reads.requested = Some(ReadBatch { id, tickets, sent_at: now });
        self.counter = counter;
        self.send(leader, Body::ReadIndex { id }, fx);
    }

    /// Resends the ReadIndex request if the leader has not responded within a heartbeat interval.
    /// Called on each heartbeat. A late response to the original request is still valid, since that
    /// request too was sent after the reads arrived.
    pub(crate) fn resend_read(&mut self, fx: &mut Effects) {
        let now = self.now;
        let retry_interval = self.config.heartbeat_interval;
        let Some(follower) = self.follower() else { return };
        let Some((leader, _)) = follower.leader else { return };
        let Some(batch) = &mut follower.reads.requested else { return };
        if batch.sent_at.after(retry_interval) <= now {
            batch.sent_at = now;
            let id = batch.id;
            self.send(leader, Body::ReadIndex { id }, fx);
        }
    }

    /// Handles the leader's ReadIndex response.
    pub(crate) fn on_read_index_reply(
        &mut self,
        from: NodeId,
        id: RequestId,
        index: Option<Index>,
        fx: &mut Effects,
    ) {
        let responded = self
            .follower()
            .and_then(|follower| follower.reads.requested.take_if(|batch| batch.id == id));
        let Some(batch) = responded else {
            self.ignore(from, IgnoreReason::Stale, fx);
            return;
        };

        // A read index always refers to a committed entry of the leader's own term, so it can
        // reveal that this node has committed a different entry there.
        let term = self.hard_state.term;
        if index.is_some_and(|index| self.has_committed_other_than(LogId { term, index })) {
            for ticket in batch.tickets {
                self.reject(ticket, Rejection::NotLeader, fx);
            }
            fx.push(Effect::Stop(StopReason::Forked));
            return;
        }

        let now = self.now;
        if let Some(follower) = self.follower() {
            let reads = &mut follower.reads;
            reads.delay = BatchingDelay::new(now, batch.tickets.len(), reads.waiting.len());
        }

        for ticket in batch.tickets {
            match index {
                Some(index) => fx.push(Effect::Respond { ticket, reply: Reply::ReadAt(index) }),
                None => self.reject(ticket, Rejection::NotLeader, fx),
            }
        }
    }
}
