//! Normalizes equivalent states to equal values, for model checkers.
//!
//! Two [`Raft`] values are equivalent if they differ only in times and write sequence numbers. Such
//! nodes behave the same, except that their timers fire at different times.

use crate::leadership::{Standing, TransferBackoff};
use crate::raft::Raft;
use crate::replication::{Progress, SendMode};
use crate::role::Role;
use crate::timers::Jitter;
use crate::types::{Index, Time, WriteSeq};

impl Raft {
    /// Resets all times to 0, including the current time, and resets the jitter of the election
    /// timeout. Also renumbers the writes, so that the oldest write in flight has number 1.
    ///
    /// All timers are then due at the next [`Event::Wakeup`](crate::Event::Wakeup). Terms, votes,
    /// logs and roles do not change. A leader forgets its measurements, so it starts no transfer by
    /// itself.
    ///
    /// For model checkers only.
    pub fn normalize(&mut self) {
        let persisted = self.log.renumber_writes();
        self.outbox.renumber(persisted);
        self.apply.renumber(persisted);
        self.apply.reset_time();
        self.now = Time(0);
        self.transfer_backoff = TransferBackoff::default();

        self.election.deadline = Time(0);
        self.election.rounds = 0;
        if let Some(write) = &mut self.election.unsynced_hard_state {
            *write = write.relative_to(persisted);
        }
        self.election.jitter = Jitter::new(self.config.id, self.config.incarnation);
        if let Some(gone) = &mut self.election.gone_leader {
            gone.reset_time();
        }
        if let Some(transfer) = &mut self.transfer {
            transfer.deadline = Time(0);
        }

        match &mut self.role {
            Role::Follower(follower) => {
                follower.contact = Time(0);
                follower.reads.reset_time();
            }
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => {
                campaign.hard_state_write = campaign.hard_state_write.relative_to(persisted);
            }
            Role::Leader(leader) => {
                leader.heartbeat_at = Time(0);
                leader.ping_at = Time::NEVER;
                leader.reads.reset_times();
                leader.peers.values_mut().for_each(reset_times);
            }
        }
    }
}

fn reset_times(peer: &mut Progress) {
    peer.contact = Time(0);
    peer.checked_at = Time(0);
    peer.repair.not_before = Time(0);
    peer.standing = Standing::default();
    if let SendMode::Replicate(inflight) = &mut peer.mode {
        inflight.received = Index::ZERO;
    }
    if let SendMode::Snapshot { delivered_at: Some(at), .. } = &mut peer.mode {
        *at = Time(0);
    }

    // Give a removed peer a new deadline. With a deadline of 0, the next wake-up would drop the
    // peer before it has learned of its removal.
    if let Some(removal) = peer.removal.take() {
        peer.begin_removal(removal.index, Time(0));
        if let Some(new) = &mut peer.removal {
            new.informed_in_round = removal.informed_in_round;
        }
    }
}

impl WriteSeq {
    /// This sequence number minus `base`, or 0 if it is not above `base`.
    pub(crate) fn relative_to(self, base: WriteSeq) -> WriteSeq {
        WriteSeq(self.0.saturating_sub(base.0))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Config;
    use crate::effect::{Effect, Effects};
    use crate::event::{Event, Proposal};
    use crate::log::{PersistentState, SnapshotMeta};
    use crate::membership::Membership;
    use crate::message::{Body, Message, Round};
    use crate::types::{Incarnation, LogId, NodeId, Term, Ticket, TransferId};

    fn fresh() -> Raft {
        let config = Config { pre_vote: false, ..Config::new(NodeId(1), Incarnation(1)) };
        let voters = Membership::from_voters([1, 2, 3].map(NodeId));
        let saved = PersistentState::bootstrap(SnapshotMeta::bootstrap(voters));
        Raft::restore(config, saved, Time(0)).expect("restore core")
    }

    fn step(raft: &mut Raft, now: u64, event: Event) -> Vec<Effect> {
        let mut effects = Effects::new();
        raft.step(Time(now), event, &mut effects);
        effects.drain().collect()
    }

    fn message(term: u64, body: Body) -> Event {
        let from = NodeId(2);
        let to = NodeId(1);
        let message = Message { from, to, term: Term(term), body };
        Event::Message { incarnation: Incarnation(1), message }
    }

    /// Becomes the leader of term 1 and gets two commands. The first event comes `first` µs after
    /// the election deadline, and each further one `gap` µs after the previous one.
    fn leader(first: u64, gap: u64) -> Raft {
        let mut raft = fresh();
        let now = raft.next_wakeup().0 + first;
        step(&mut raft, now, Event::Wakeup);
        step(&mut raft, now + gap, Event::Persisted(WriteSeq(1)));
        step(&mut raft, now + 2 * gap, message(1, Body::VoteReply { granted: true }));
        let payload = Bytes::new();
        let command =
            |n| Proposal { ticket: Ticket(n), format: 0, payload: payload.clone(), request: None };
        step(&mut raft, now + 3 * gap, Event::Propose(vec![command(1), command(2)]));
        raft
    }

    #[test]
    fn the_same_events_at_other_times_lead_to_equal_states() {
        let mut quick = leader(0, 10);
        let mut slow = leader(70_000, 900);
        assert_ne!(quick, slow);
        quick.normalize();
        slow.normalize();
        assert_eq!(quick, slow);
        let heartbeat = |effect: &Effect| matches!(effect, Effect::Send(message) if matches!(message.body, Body::Heartbeat { .. }));
        let effects = step(&mut quick, 0, Event::Wakeup);
        assert_eq!(effects.iter().filter(|effect| heartbeat(effect)).count(), 2);
    }

    /// Follows node 2, asks it for a read index, and gets the report that its process has exited.
    /// The first event comes after `first` µs, and each further one `gap` µs after the previous
    /// one.
    fn follower(first: u64, gap: u64) -> Raft {
        let mut raft = fresh();
        let heartbeat = Body::Heartbeat { round: Round(0), commit: Index(0), keep_log_from: None };
        step(&mut raft, first, message(1, heartbeat));
        step(&mut raft, first + gap, Event::Read(vec![Ticket(1)]));
        let gone = Event::PeerGone { peer: NodeId(2), incarnation: Incarnation(1) };
        step(&mut raft, first + 2 * gap, gone);
        raft
    }

    #[test]
    fn the_times_of_a_follower_are_reset() {
        let mut quick = follower(0, 10);
        let mut slow = follower(70_000, 900);
        assert_ne!(quick, slow);
        quick.normalize();
        slow.normalize();
        assert_eq!(quick, slow);
    }

    #[test]
    fn writes_in_flight_keep_their_order() {
        // Two writes are in flight: the leader's first entry, and the two commands together.
        let mut raft = leader(0, 10);
        raft.normalize();
        let effects = step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        assert_eq!(raft.status().durable.0, 1, "{effects:?}");
        raft.normalize();
        step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        assert_eq!(raft.status().durable.0, 3);
        raft.normalize();
        let effects = step(&mut raft, 0, message(2, Body::HigherTerm));
        let first =
            |effect: &Effect| matches!(effect, Effect::Persist(write) if write.seq == WriteSeq(1));
        assert!(effects.iter().any(first), "{effects:?}");
    }

    #[test]
    fn a_snapshot_is_applied_when_its_write_is_done() {
        let mut raft = fresh();
        step(&mut raft, 0, message(1, Body::HigherTerm));
        step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        let membership = raft.status().membership;
        let meta = SnapshotMeta { position: LogId::new(1, 5), membership };
        let from = NodeId(2);
        let id = TransferId::default();
        step(&mut raft, 0, Event::SnapshotReceived { from, term: Term(1), id, meta });
        raft.normalize();
        let effects = step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        assert!(effects.contains(&Effect::ApplySnapshot(Index(5))), "{effects:?}");
        raft.normalize();
        assert_eq!(step(&mut raft, 0, Event::Applied(Index(5))), []);
        assert_eq!(raft.status().applied, Index(5));
    }

    #[test]
    fn a_message_that_waits_for_a_write_is_sent_after_it() {
        let mut raft = fresh();
        step(&mut raft, 0, message(1, Body::HigherTerm));
        step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        let last = LogId::ZERO;
        step(&mut raft, 0, message(1, Body::Vote { last, transfer: false }));
        raft.normalize();
        let effects = step(&mut raft, 0, Event::Persisted(WriteSeq(1)));
        let granted = |effect: &Effect| matches!(effect, Effect::Send(message) if message.body == Body::VoteReply { granted: true });
        assert!(effects.iter().any(granted), "{effects:?}");
    }
}
