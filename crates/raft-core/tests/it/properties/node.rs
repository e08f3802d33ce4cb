//! Drives a whole node with random events. Its peers are faulty and send arbitrary messages, while
//! its caller follows the contract of [`Event`]. The node must never panic, and must be
//! deterministic.

use std::collections::VecDeque;
use std::time::Duration;

use balsa_raft_core::{
    Body, Change, Config, Delivery, Effect, Effects, Entry, EntryKind, Event, IgnoreReason,
    Incarnation, Index, LeaveMode, LogId, LogSummary, Membership, Message, NodeId, PersistentState,
    Proposal, Raft, RecentTransfers, RequestId, Round, SnapshotMeta, StateStatus, Step, Term,
    Ticket, Time, TransferId, Write, WriteOp, WriteSeq,
};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// Random numbers for one event. Their meaning depends on the node's state, so that events are
/// often realistic.
type Dice = [u64; 8];

fn dice() -> impl Strategy<Value = Dice> {
    prop::array::uniform8(prop_oneof![
        20 => 0_u64..64,
        1 => any::<u64>(),
        1 => Just(u64::MAX),
    ])
}

/// The node, and a caller that follows the contract of [`Event`].
struct NodeHarness {
    raft: Raft,
    config: Config,
    now: Time,
    effects: Effects,
    /// The state on disk.
    saved: PersistentState,
    entries: Vec<Entry>,
    /// The last applied position, and the membership there.
    applied_meta: SnapshotMeta,
    writes: VecDeque<Write>,
    batches: VecDeque<Index>,
    /// Id, epoch, first and last index of each fetch, and whether it may fail. Only a fetch for a
    /// peer may.
    fetches: VecDeque<(u64, u64, Index, Index, bool)>,
    snapshot_wanted: bool,
    transfers: Vec<(NodeId, TransferId)>,
    trace: Vec<String>,
}

impl NodeHarness {
    fn new(voters: u64, pre_vote: bool) -> NodeHarness {
        let mut config = Config::new(NodeId(1), Incarnation(7));
        config.pre_vote = pre_vote;
        // Some cases purge early, others keep enough log to read it from disk.
        let keeps_log = (voters + u64::from(pre_vote)).is_multiple_of(2);
        let limits = &mut config.limits;
        limits.message_entries = 2;
        limits.message_bytes = 80;
        limits.inflight_messages = 2;
        limits.pending_bytes = 400;
        limits.applying_bytes = 100;
        limits.cached_entries = 0;
        limits.waiting_reads = 3;
        limits.snapshot_entries = if keeps_log { 5 } else { 2 };
        limits.trailing_bytes = u64::from(keeps_log) * 2_000;
        limits.catch_up_bytes = 2_500;
        let meta = SnapshotMeta::bootstrap(Membership::from_voters((1..=voters).map(NodeId)));
        let saved = PersistentState::bootstrap(meta.clone());
        let raft = Raft::restore(config.clone(), saved.clone(), Time(0)).expect("restore new core");
        NodeHarness {
            raft,
            config,
            now: Time(0),
            effects: Effects::new(),
            saved,
            entries: Vec::new(),
            applied_meta: meta,
            writes: VecDeque::new(),
            batches: VecDeque::new(),
            fetches: VecDeque::new(),
            snapshot_wanted: false,
            transfers: Vec::new(),
            trace: Vec::new(),
        }
    }

    fn step(&mut self, event: Event) {
        self.trace.push(event.to_string());
        self.raft.step(self.now, event, &mut self.effects);
        let effects: Vec<Effect> = self.effects.drain().collect();
        for effect in effects {
            self.trace.push(format!("{effect:?}"));
            self.handle(effect);
        }
    }

    fn handle(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.writes.push_back(write),
            Effect::Apply(entries) | Effect::ApplyAhead(entries) => {
                self.batches.push_back(entries.last().expect("batches are not empty").index);
            }
            Effect::ApplySnapshot(index) => self.batches.push_back(index),
            Effect::Fetch { id, epoch, first, last, for_state, .. } => {
                self.fetches.push_back((id, epoch, first, last, !for_state));
            }
            Effect::TakeSnapshot => self.snapshot_wanted = true,
            Effect::SendSnapshot { to, id, .. } => self.transfers.push((to, id)),
            Effect::Send(_)
            | Effect::Synced(_)
            | Effect::DiscardSnapshot { .. }
            | Effect::Respond { .. }
            | Effect::RoleChanged { .. }
            | Effect::SteppedDown { .. }
            | Effect::MembershipChanged { .. }
            | Effect::Probe(_)
            | Effect::Ignored { .. }
            | Effect::Stop(_)
            | Effect::TransferFailed { .. }
            | Effect::NeedsAnotherSnapshot(_) => {}
        }
    }

    /// One write reaches the disk.
    fn persist(&mut self) -> Option<WriteSeq> {
        let write = self.writes.pop_front()?;
        let log = &mut self.saved.log;
        match write.op {
            WriteOp::HardState(hard_state) => self.saved.hard_state = hard_state,
            WriteOp::Append(entries) => {
                for entry in entries {
                    log.append(&entry).expect("core writes a valid log");
                    self.entries.retain(|old| old.index < entry.index);
                    self.entries.push(entry);
                }
            }
            WriteOp::Purge(meta) => {
                log.purge(meta.position.index);
                self.entries.retain(|old| old.index > meta.position.index);
            }
            WriteOp::KeepSnapshot { meta, .. } => self.saved.snapshot = meta.position.index,
            WriteOp::Install { meta, .. } => {
                *log = LogSummary::new(meta.clone());
                self.entries.clear();
                self.saved.snapshot = meta.position.index;
            }
        }
        Some(write.seq)
    }

    fn apply(&mut self) -> Option<Index> {
        let index = self.batches.pop_front()?;
        self.saved.applied = index;
        // A batch that was passed before an installation may be applied after it. Then the log no
        // longer has these entries.
        if let Some(meta) = self.saved.log.meta_at(index) {
            self.applied_meta = meta;
        }
        Some(index)
    }

    /// Restarts the process from its disk.
    fn restart(&mut self) {
        self.writes.clear();
        self.batches.clear();
        self.fetches.clear();
        self.transfers.clear();
        self.snapshot_wanted = false;
        self.config.incarnation.0 += 1;
        if self.saved.applied < self.saved.log.base().index {
            self.saved.applied = self.saved.snapshot;
        }
        self.raft = Raft::restore(self.config.clone(), self.saved.clone(), self.now)
            .expect("restore core from disk");
    }

    /// A peer returns without any entries. By chance, a leader rarely gets both events in a row.
    fn reconnect_empty_peer(&mut self, from: NodeId) {
        self.step(Event::PeerUnreachable(from));
        let body = Body::HeartbeatAck {
            round: Round(0),
            verified: Index::ZERO,
            state_status: StateStatus::Healthy,
            applied: Index::ZERO,
            write_time: Duration::ZERO,
            history: None,
            needs_snapshot: None,
        };
        let term = self.raft.status().hard_state.term;
        let message = Message { from, to: self.config.id, term, body };
        self.step(Event::Message { incarnation: Incarnation(1), message });
    }

    /// Performs one event.
    fn perform_event(&mut self, dice: Dice) {
        let [kind, a, b, ..] = dice;
        match kind % 24 {
            0 => {
                self.now = self.now.after(Duration::from_millis(a % 1500));
                self.step(Event::Wakeup);
            }
            1 | 2 => {
                self.now = self.now.max(self.raft.next_wakeup().min(Time(u64::MAX / 4)));
                self.step(Event::Wakeup);
            }
            3..=6 => {
                if let Some(seq) = self.persist() {
                    self.step(Event::Persisted(seq));
                }
            }
            7 | 8 => {
                if let Some(index) = self.apply() {
                    self.step(Event::Applied(index));
                }
            }
            9 => {
                let payload = |i| Bytes::from(vec![b'p'; (i * (a % 50)) as usize]);
                let one = |i| Proposal {
                    ticket: Ticket(i),
                    format: 0,
                    payload: payload(i),
                    request: request(i),
                };
                self.step(Event::Propose((0..1 + b % 3).map(one).collect()));
            }
            10 if a % 8 == 3 => self.step(Event::ReclaimSpace { is_low_on_disk: b % 2 == 0 }),
            10 if a % 8 == 4 => self.step(Event::RepairState(b % 3 > 0)),
            10 => self.step(Event::Read(vec![Ticket(a)])),
            11 => {
                let change = change(dice);
                self.step(Event::ChangeMembership { ticket: Ticket(a), change });
            }
            12 => {
                let to = Some(NodeId(b % 5)).filter(|to| to.0 > 0);
                self.step(Event::TransferLeadership { ticket: Ticket(a), to });
            }
            13 => self.complete_fetch(a),
            14 => self.finish_snapshot(a),
            15 => {
                let event = self.snapshot_event(dice);
                self.step(event);
            }
            16 => {
                let incarnation = Incarnation(b % 3);
                self.step(Event::PeerGone { peer: NodeId(a % 5), incarnation });
            }
            17 if b % 2 == 0 => self.reconnect_empty_peer(NodeId(2)),
            17 => self.step(Event::PeerUnreachable(NodeId(a % 5))),
            18 if a % 4 == 0 => self.restart(),
            _ => {
                let event = self.message(dice);
                self.step(event);
            }
        }
    }

    fn complete_fetch(&mut self, dice: u64) {
        let Some((id, epoch, first, last, may_fail)) = self.fetches.pop_front() else { return };
        let wanted = self.entries.iter().filter(|e| e.index >= first && e.index <= last);
        let found: Vec<Entry> = wanted.take(1 + (dice % 2) as usize).cloned().collect();
        let fails = may_fail && dice.is_multiple_of(5);
        let succeeds = found.first().is_some_and(|entry| entry.index == first) && !fails;
        self.step(Event::Fetched { id, epoch, entries: Some(found).filter(|_| succeeds) });
    }

    fn finish_snapshot(&mut self, dice: u64) {
        if let Some((to, id)) = self.transfers.pop() {
            let delivery = [Delivery::Complete, Delivery::Failed, Delivery::Unreadable];
            self.step(Event::SnapshotSent { to, id, delivery: delivery[(dice % 3) as usize] });
        }
        if std::mem::take(&mut self.snapshot_wanted) {
            if dice.is_multiple_of(4) {
                self.step(Event::SnapshotFailed);
            } else {
                let meta = self.applied_meta.clone();
                self.saved.snapshot = self.saved.snapshot.max(meta.position.index);
                self.step(Event::SnapshotTaken(meta));
            }
        }
    }

    /// A number near `center` if `dice` is below 64, which is the usual case; otherwise `dice`
    /// itself.
    fn near(center: u64, dice: u64) -> u64 {
        if dice < 64 { center.saturating_add(dice % 5).saturating_sub(2) } else { dice }
    }

    /// The position of the node's last entry if `index_dice` is less than 24; otherwise one that is
    /// usually near it.
    fn position(&self, index_dice: u64, term_dice: u64) -> LogId {
        let status = self.raft.status();
        if index_dice < 24 {
            return status.last;
        }
        LogId::new(
            NodeHarness::near(status.last.term.0, term_dice),
            NodeHarness::near(status.last.index.0, index_dice),
        )
    }

    fn snapshot_event(&self, [_, a, b, c, d, e, ..]: Dice) -> Event {
        let status = self.raft.status();
        let membership = Membership::from_voters((1..=1 + e % 4).map(NodeId));
        Event::SnapshotReceived {
            from: NodeId(a % 5),
            term: Term(NodeHarness::near(status.hard_state.term.0, b)),
            id: TransferId { incarnation: Incarnation(1), counter: a },
            meta: SnapshotMeta { position: self.position(c.saturating_add(24), d), membership },
        }
    }

    fn message(&self, dice: Dice) -> Event {
        let [_, a, b, c, d, e, f, g] = dice;
        let status = self.raft.status();
        let index = |dice| Index(NodeHarness::near(status.last.index.0, dice));
        let body = match a % 16 {
            0..=2 => {
                let prev = self.position(b, c);
                Body::Append { prev, entries: entries(prev, d, e, f), commit: index(g) }
            }
            3 => Body::AppendAccepted { matched: index(b) },
            4 => {
                // Sometimes far behind: the sender has nothing.
                let hint = if c % 2 == 0 { LogId::ZERO } else { self.position(c, d) };
                Body::AppendRejected { prev: index(b), hint }
            }
            5 => {
                let keep_log_from = Some(index(d)).filter(|_| e % 2 == 0);
                Body::Heartbeat { round: Round(b), commit: index(c), keep_log_from }
            }
            6 => {
                let state_status = [
                    StateStatus::Healthy,
                    StateStatus::SnapshotUnreadable,
                    StateStatus::StateHangs,
                ];
                let state_status = state_status[(d % 3) as usize];
                Body::HeartbeatAck {
                    round: Round(b % 8),
                    verified: index(c),
                    state_status,
                    applied: index(e),
                    write_time: Duration::from_millis(f),
                    history: None,
                    needs_snapshot: None,
                }
            }
            7 => Body::PreVote { next: Term(b), last: self.position(c, d) },
            8 => {
                let next = Term(status.hard_state.term.0.saturating_add(1 + (b / 40).min(9)));
                Body::PreVoteReply { next, granted: c % 3 != 0 }
            }
            9 => Body::Vote { last: self.position(b, c), transfer: d % 2 == 0 },
            10 | 11 => Body::VoteReply { granted: b % 4 != 0 },
            12 => Body::HigherTerm,
            13 if b % 4 == 0 => Body::Ping { number: c, sent: index(d), is_padded: false },
            13 if b % 4 == 1 => Body::Pong { number: c, is_padded: false },
            13 => {
                let recent = RecentTransfers {
                    links: c as u32,
                    storage: d as u32,
                    space: 0,
                    preferences: 0,
                };
                Body::TimeoutNow { recent }
            }
            14 => {
                let id = RequestId { node: NodeId(b % 4), incarnation: Incarnation(7), counter: c };
                if d % 2 == 0 {
                    Body::ReadIndex { id }
                } else {
                    Body::ReadIndexReply { id, index: Some(index(e)) }
                }
            }
            _ => {
                let id = TransferId { incarnation: Incarnation(7), counter: b % 8 };
                Body::SnapshotAck { id, matched: index(c) }
            }
        };
        let term = if g % 16 == 0 {
            NodeHarness::near(status.hard_state.term.0, f)
        } else {
            status.hard_state.term.0
        };
        let from = NodeId(e % 6);
        let to = NodeId(if d == 63 { 2 } else { 1 });
        let message = Message { from, to, term: Term(term), body };
        Event::Message { incarnation: Incarnation(f % 3), message }
    }
}

/// Every other write was forwarded.
fn request(number: u64) -> Option<RequestId> {
    let node = NodeId(2);
    let incarnation = Incarnation(7);
    (number % 2 == 1).then_some(RequestId { node, incarnation, counter: number })
}

/// Entries after `prev`; sometimes invalid. `kind_dice` determines their kind.
fn entries(prev: LogId, count: u64, dice: u64, kind_dice: u64) -> Vec<Entry> {
    let mut entries = Vec::new();
    for i in 0..count % 4 {
        let gap = u64::from(dice == 1);
        let index = prev.index.0.saturating_add(1 + i + gap);
        let term = if dice == 2 { prev.term.0 / 2 } else { prev.term.0.saturating_add(dice / 32) };
        let (kind, format, payload) = match kind_dice % 16 {
            0 => (EntryKind(9), 0, Bytes::new()),
            1 => (EntryKind::MEMBERSHIP, Membership::FORMAT, Bytes::from_static(b"garbage")),
            2 => {
                let mut membership = Membership::from_voters([2, 3].map(NodeId));
                membership.removed.insert(NodeId(1));
                (EntryKind::MEMBERSHIP, Membership::FORMAT, membership.encode())
            }
            3 => {
                let membership = Membership::from_voters((1..=1 + kind_dice / 16 % 8).map(NodeId));
                (EntryKind::MEMBERSHIP, Membership::FORMAT, membership.encode())
            }
            4 => (EntryKind::MEMBERSHIP, Membership::FORMAT, Membership::default().encode()),
            _ => (EntryKind::COMMAND, 0, Bytes::from_static(b"command")),
        };
        let term = Term(term);
        let index = Index(index);
        let request = request(i);
        entries.push(Entry { term, index, kind, format, payload, request });
    }
    entries
}

fn change([_, a, b, c, d, ..]: Dice) -> Change {
    if a % 8 == 0 {
        return Change::LeaveJoint;
    }
    let step = |dice: u64| {
        let id = NodeId(dice / 6 % 6);
        match dice % 6 {
            0 => Step::AddVoter { id, context: Bytes::new() },
            1 => Step::AddLearner { id, context: Bytes::new() },
            2 => Step::Promote(id),
            3 => Step::Demote(id),
            4 => Step::Remove(id),
            _ => Step::SetStorage { id, storage_id: dice },
        }
    };
    let leave = if d % 2 == 0 { LeaveMode::Auto } else { LeaveMode::Explicit };
    Change::Steps { steps: [b, c].map(step).to_vec(), leave }
}

fn run(voters: u64, pre_vote: bool, events: &[Dice]) -> NodeHarness {
    let mut harness = NodeHarness::new(voters, pre_vote);
    events.iter().for_each(|dice| harness.perform_event(*dice));
    harness
}

properties! {
    #[test]
    fn faulty_peers_cause_no_panic(
        voters in 1_u64..5, pre_vote in any::<bool>(), events in vec(dice(), 0..150),
    ) {
        run(voters, pre_vote, &events);
    }

    #[test]
    fn equal_events_give_equal_effects_and_states(
        voters in 1_u64..5, pre_vote in any::<bool>(), events in vec(dice(), 0..60),
    ) {
        let one = run(voters, pre_vote, &events);
        let other = run(voters, pre_vote, &events);
        prop_assert_eq!(one.trace, other.trace);
        prop_assert_eq!(&one.raft, &other.raft);
        prop_assert!(one.raft == other.raft);
    }
}

#[cfg(feature = "serde")]
properties! {
    #[test]
    fn serde_preserves_messages_and_their_entries(dice in dice()) {
        let Event::Message { message, .. } = NodeHarness::new(3, true).message(dice) else {
            unreachable!("the event is a message")
        };
        let json = serde_json::to_string(&message).expect("serialize as JSON");
        prop_assert_eq!(&serde_json::from_str::<Message>(&json)?, &message);
        let bytes = postcard::to_stdvec(&message).expect("serialize with postcard");
        prop_assert_eq!(&postcard::from_bytes::<Message>(&bytes)?, &message);
    }

    /// The types have no invariants that deserializing could break, because the core checks each
    /// message itself.
    #[test]
    fn serde_builds_no_message_that_causes_a_panic(
        voters in 1_u64..5,
        events in vec((dice(), dice(), any::<prop::sample::Index>(), any::<u8>()), 0..100),
    ) {
        let mut harness = NodeHarness::new(voters, false);
        for (event_dice, message_dice, offset, byte) in events {
            harness.perform_event(event_dice);
            let Event::Message { incarnation, message } = harness.message(message_dice) else {
                unreachable!("the event is a message")
            };
            let mut bytes = postcard::to_stdvec(&message).expect("serialize with postcard");
            *offset.get_mut(&mut bytes) = byte;
            if let Ok(message) = postcard::from_bytes(&bytes) {
                harness.step(Event::Message { incarnation, message });
            }
        }
    }
}

/// A leader sends the entries 1 to 3, then a snapshot with another entry 1, then a heartbeat that
/// commits entry 3. If the snapshot were installed, the log would lack verified entries.
#[test]
fn a_leader_that_contradicts_itself_by_a_snapshot_is_rejected() {
    let from = NodeId(2);
    let term = Term(2);
    let incarnation = Incarnation(1);
    let from_leader =
        |body| Event::Message { incarnation, message: Message { from, to: NodeId(1), term, body } };
    let entry = |index| Entry {
        term,
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: 0,
        payload: Bytes::new(),
        request: None,
    };
    let mut harness = NodeHarness::new(3, false);

    let entries = (1..=3).map(entry).collect();
    harness.step(from_leader(Body::Append { prev: LogId::ZERO, entries, commit: Index(0) }));
    while let Some(seq) = harness.persist() {
        harness.step(Event::Persisted(seq));
    }
    assert_eq!(harness.raft.status().last, LogId::new(2, 3));

    let id = TransferId { incarnation, counter: 1 };
    let meta = SnapshotMeta { position: LogId::new(1, 1), ..harness.applied_meta.clone() };
    let mut effects = Effects::new();
    harness.raft.step(harness.now, Event::SnapshotReceived { from, term, id, meta }, &mut effects);
    let effects: Vec<Effect> = effects.drain().collect();
    let ignored = Effect::Ignored { from: Some(from), reason: IgnoreReason::Malformed };
    assert_eq!(effects, [Effect::DiscardSnapshot { from, id }, ignored]);

    let heartbeat = Body::Heartbeat { round: Round(1), commit: Index(3), keep_log_from: None };
    harness.step(from_leader(heartbeat));
    assert_eq!(harness.raft.status().commit, Index(3));
}

/// Checks that the random events cause each kind of effect and each role.
#[test]
fn the_random_events_cover_everything() {
    let mut missing = vec![
        "Persist(Write",
        "op: HardState",
        "op: Append",
        "op: Purge",
        "op: Install",
        "Apply(",
        "Fetch {",
        "SendSnapshot",
        "TakeSnapshot",
        "DiscardSnapshot",
        "Accepted(",
        "ReadAt(",
        "Rejected",
        "MembershipChanged",
        "Probe(",
        "Stop(Removed",
        "Stop(UnknownEntry",
        "role: Leader",
        "role: Candidate",
        "role: PreCandidate",
        "role: Learner",
        "role: Follower",
        "Malformed",
        "SecondLeader",
        "LeaderIsHealthy",
        "OldTerm",
        "Misdirected",
        "WrongRole",
        "Stale",
        "AppendRejected {",
        "HeartbeatAck {",
        "PreVoteReply {",
        "SnapshotAck {",
        "TimeoutNow",
        "HigherTerm",
        "ReadIndex {",
        "ReadIndexReply {",
    ];
    let mut runner = TestRunner::deterministic();
    let events = vec(dice(), 140..150);
    for i in 0..3_000 {
        let events = events.new_tree(&mut runner).expect("generate events").current();
        let seen = run(1 + i % 4, i % 8 < 4, &events).trace.join("\n");
        missing.retain(|what| !seen.contains(what));
        if missing.is_empty() {
            return;
        }
    }
    panic!("never seen: {missing:?}");
}
