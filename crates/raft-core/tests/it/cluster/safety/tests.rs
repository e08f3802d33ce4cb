//! Tests that the checker detects each broken property. Most tests are named after the state that
//! breaks the property.

use std::collections::BTreeSet;

use balsa_raft_core::{
    Body, Entry, EntryKind, HardState, Incarnation, Index, LogId, Membership, Message, NodeId,
    Reply, RequestId, RoleName, SnapshotMeta, Term, Ticket,
};
use bytes::Bytes;

use super::{Checker, CoreStatus, Outcome, View, always_meet};
use crate::cluster::{LogView, State};

/// A node for these tests: three voters, and all entries on disk.
#[derive(Clone)]
struct TestNode {
    id: u64,
    boots: u64,
    core: Option<CoreStatus>,
    memory: LogView,
    disk: LogView,
    snapshot: SnapshotMeta,
    state: State,
}

fn membership() -> Membership {
    Membership::from_voters([1, 2, 3].map(NodeId))
}

fn entry(term: u64, index: u64, text: &'static str) -> Entry {
    let term = Term(term);
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    let payload = Bytes::from_static(text.as_bytes());
    Entry { term, index, kind, format: 0, payload, request: None }
}

fn membership_entry(index: u64, membership: &Membership) -> Entry {
    let kind = EntryKind::MEMBERSHIP;
    let format = Membership::FORMAT;
    Entry { kind, format, payload: membership.encode(), ..entry(1, index, "") }
}

/// A follower in `term` whose memory and disk hold `entries`.
fn node(id: u64, term: u64, entries: &[Entry]) -> TestNode {
    let mut log = LogView::new(SnapshotMeta::bootstrap(membership()));
    log.hard_state.term = Term(term);
    log.entries = entries.to_vec();
    let membership = log.membership();
    let core =
        CoreStatus { role: RoleName::Follower, term: Term(term), commit: Index(0), membership };
    let snapshot = SnapshotMeta::bootstrap(self::membership());
    let memory = log.clone();
    let disk = log;
    TestNode { id, boots: 1, core: Some(core), memory, disk, snapshot, state: State::default() }
}

impl TestNode {
    /// Makes the node a leader that voted for itself.
    fn leads(mut self) -> TestNode {
        self.core.as_mut().expect("node is running").role = RoleName::Leader;
        let id = self.id;
        self.votes(id)
    }

    fn commits(mut self, index: u64) -> TestNode {
        self.core.as_mut().expect("node is running").commit = Index(index);
        self
    }

    fn votes(mut self, vote: u64) -> TestNode {
        self.disk.hard_state.vote = Some(NodeId(vote));
        self
    }

    fn view(&self) -> View<'_> {
        View {
            id: NodeId(self.id),
            boots: self.boots,
            core: self.core.clone(),
            memory: &self.memory,
            disk: &self.disk,
            snapshot: &self.snapshot,
            state: &self.state,
        }
    }
}

fn observe(checker: &mut Checker, nodes: &[TestNode]) -> Outcome {
    let views: Vec<View> = nodes.iter().map(TestNode::view).collect();
    checker.observe(&views)
}

/// The last state must violate a property, with an error that starts with `error`. The earlier
/// states must violate none.
#[track_caller]
fn breaks(error: &str, states: &[&[TestNode]]) {
    let mut checker = Checker::default();
    let (last, before) = states.split_last().expect("there is a state");
    before.iter().for_each(|nodes| observe(&mut checker, nodes).expect("nothing is broken yet"));
    let what = observe(&mut checker, last).expect_err("the property is broken");
    assert!(what.starts_with(error), "unexpected error: {what:?}");
}

#[test]
fn two_leaders_in_one_term() {
    breaks("n1 and n2 both lead", &[&[node(1, 2, &[]).leads()], &[node(2, 2, &[]).leads()]]);
}

#[test]
fn a_leader_whose_own_vote_is_not_on_its_disk() {
    let mut early = node(1, 2, &[]).leads();
    early.disk.hard_state = HardState { term: Term(1), vote: Some(NodeId(1)) };
    breaks("leader's hard state", &[&[early]]);
}

#[test]
fn two_votes_in_one_term() {
    breaks("n1 votes for n1 and", &[&[node(1, 2, &[]).votes(1)], &[node(1, 2, &[]).votes(3)]]);
}

#[test]
fn a_term_that_goes_back_on_the_disk() {
    breaks("terms grow", &[&[node(1, 3, &[])], &[node(1, 2, &[])]]);
}

#[test]
fn a_term_that_is_behind_the_disk() {
    let mut behind = node(1, 3, &[]);
    behind.core.as_mut().expect("node is running").term = Term(2);
    breaks("terms grow", &[&[behind]]);
}

#[test]
fn two_entries_at_one_position() {
    breaks("one log holds", &[&[node(1, 1, &[entry(1, 1, "a")]), node(2, 1, &[entry(1, 1, "b")])]]);
}

#[test]
fn two_requests_at_one_position() {
    let forwarded = |counter| {
        let request = RequestId { node: NodeId(2), incarnation: Incarnation(1), counter };
        Entry { request: Some(request), ..entry(1, 1, "a") }
    };
    breaks("one log holds", &[&[node(1, 1, &[forwarded(1)]), node(2, 1, &[forwarded(2)])]]);
}

#[test]
fn one_position_with_two_predecessors() {
    let one = node(1, 2, &[entry(1, 1, "a"), entry(2, 2, "c")]);
    let mut other = node(2, 2, &[entry(2, 1, "b"), entry(2, 2, "c")]);
    other.core = None;
    breaks("one log holds", &[&[one, other]]);
}

#[test]
fn a_leader_that_loses_an_entry() {
    let before = node(1, 2, &[entry(1, 1, "a"), entry(2, 2, "b")]).leads();
    let after = node(1, 2, &[entry(1, 1, "a")]).leads();
    breaks("leader append-only", &[&[before], &[after]]);
}

#[test]
fn a_leader_without_a_committed_entry() {
    let log = [entry(1, 1, "a")];
    let first = [node(1, 1, &log).leads().commits(1), node(2, 1, &log)];
    let second = [node(3, 2, &[]).leads()];
    breaks("n3 leads term 2 without", &[&first, &second]);
}

#[test]
fn a_deposed_leader_may_lack_later_commits() {
    let mut checker = Checker::default();
    let log = [entry(2, 1, "a")];
    let later = [node(2, 2, &log).leads().commits(1), node(3, 2, &log), node(1, 1, &[]).leads()];
    observe(&mut checker, &later).expect("an old leader may be behind");
}

#[test]
fn a_commit_index_that_goes_back() {
    let log = [entry(1, 1, "a")];
    let other = node(2, 1, &log);
    let before = [node(1, 1, &log).leads().commits(1), other.clone()];
    breaks("commit monotonic", &[&before, &[node(1, 1, &log).leads(), other]]);
}

#[test]
fn another_entry_committed_at_an_index() {
    let one = [entry(1, 1, "a")];
    let other = [entry(2, 1, "b")];
    let first = [node(1, 1, &one).leads().commits(1), node(2, 1, &one)];
    let second = [node(2, 2, &other).commits(1), node(3, 2, &other)];
    breaks("n2 has committed [1@2 command b]", &[&first, &second]);
}

#[test]
fn a_commit_beyond_the_log() {
    breaks("commit: n1 commits 1 without", &[&[node(1, 1, &[]).leads().commits(1)]]);
}

#[test]
fn a_commit_that_only_one_disk_has() {
    let log = [entry(1, 1, "a")];
    let mut unsynced = node(2, 1, &log);
    unsynced.disk.entries.clear();
    breaks("durable commit", &[&[node(1, 1, &log).leads().commits(1), unsynced]]);
}

#[test]
fn a_commit_that_only_one_voter_set_of_a_joint_membership_has() {
    let joint = Membership {
        outgoing: BTreeSet::from([1, 2, 3].map(NodeId)),
        voters: BTreeSet::from([1, 4, 5].map(NodeId)),
        ..Membership::from_voters([1, 2, 3, 4, 5].map(NodeId))
    };
    let log = [membership_entry(1, &joint)];
    let nodes = [node(1, 1, &log).leads().commits(1), node(4, 1, &log), node(5, 1, &log)];
    breaks("durable commit", &[&nodes]);
}

#[test]
fn an_applied_entry_that_is_not_committed() {
    let mut eager = node(1, 1, &[entry(1, 1, "a")]);
    eager.state.applied.push(entry(1, 1, "a"));
    breaks("state machine safety", &[&[eager]]);
}

#[test]
fn a_state_with_a_gap() {
    let log = [entry(1, 1, "a"), entry(1, 2, "b")];
    let mut jumps = node(1, 1, &log).leads().commits(2);
    jumps.state.applied.push(entry(1, 2, "b"));
    breaks("state machine safety", &[&[jumps, node(2, 1, &log)]]);
}

#[test]
fn a_state_ahead_of_its_log() {
    let log = [entry(1, 1, "a")];
    let mut lost = node(3, 1, &log);
    lost.disk.entries.clear();
    lost.state.applied.push(entry(1, 1, "a"));
    let rest = [node(1, 1, &log).leads().commits(1), node(2, 1, &log)];
    breaks("state ahead of log", &[&[rest[0].clone(), rest[1].clone(), lost]]);
}

#[test]
fn memberships_with_disjoint_majorities() {
    let five = Membership::from_voters([1, 2, 3, 4, 5].map(NodeId));
    breaks("configuration", &[&[node(1, 1, &[membership_entry(1, &five)])]]);
    assert!(!always_meet(&membership(), &five));
    let four = Membership::from_voters([1, 2, 3, 4].map(NodeId));
    assert!(always_meet(&membership(), &four));
}

#[test]
fn a_membership_that_is_not_the_last_one_in_the_log() {
    let mut stale =
        node(1, 1, &[membership_entry(1, &Membership::from_voters([1, 2].map(NodeId)))]);
    stale.core.as_mut().expect("node is running").membership = membership();
    breaks("configuration: n1 does not use", &[&[stale]]);
}

#[test]
fn two_open_changes_of_one_leader() {
    let four = Membership::from_voters([1, 2, 3, 4].map(NodeId));
    let five = Membership::from_voters([1, 2, 3, 4, 5].map(NodeId));
    let log = [membership_entry(1, &four), membership_entry(2, &five)];
    breaks("configuration: n1 has 2", &[&[node(1, 1, &log).leads()]]);
}

#[test]
fn a_new_leader_that_does_not_know_what_is_committed() {
    let four = Membership::from_voters([1, 2, 3, 4].map(NodeId));
    let five = Membership::from_voters([1, 2, 3, 4, 5].map(NodeId));
    let one = [membership_entry(1, &four)];
    let both = [membership_entry(1, &four), membership_entry(2, &five)];
    let mut checker = Checker::default();
    let old = [node(1, 1, &one).leads().commits(1), node(2, 1, &one), node(3, 1, &one)];
    observe(&mut checker, &old).expect("the first change is committed");
    let new = [node(1, 1, &both).commits(1), node(2, 2, &both).leads(), node(3, 1, &one)];
    observe(&mut checker, &new).expect("only the second change is uncommitted");
}

#[test]
fn a_snapshot_with_another_membership() {
    let log = [entry(1, 1, "a")];
    let mut wrong = node(2, 1, &log);
    wrong.snapshot = SnapshotMeta { position: LogId::new(1, 1), membership: Membership::default() };
    breaks("snapshot's membership", &[&[node(1, 1, &log).leads().commits(1), wrong]]);
}

#[test]
fn a_log_that_began_with_an_empty_membership_is_valid() {
    let log = [entry(1, 1, "a")];
    let mut joined = node(2, 1, &log);
    let base = SnapshotMeta { position: LogId::new(1, 1), membership: Membership::default() };
    (joined.disk, joined.memory) = (LogView::new(base.clone()), LogView::new(base));
    (joined.disk.hard_state.term, joined.core) = (Term(1), None);
    let mut checker = Checker::default();
    let third = node(3, 1, &log);
    observe(&mut checker, &[node(1, 1, &log).leads().commits(1), third, joined])
        .expect("nothing is broken");
}

/// After observing `leader`, the checker must reject this message from `sender` with an error that
/// starts with `error`.
#[track_caller]
fn rejects(error: &str, sender: &TestNode, leader: Option<TestNode>, term: u64, body: Body) {
    let mut checker = Checker::default();
    leader.iter().for_each(|leader| {
        observe(&mut checker, std::slice::from_ref(leader)).expect("the leader breaks nothing");
    });
    let message = Message { from: NodeId(sender.id), to: NodeId(3), term: Term(term), body };
    let what =
        checker.sends(&sender.view(), &message).expect_err("the message contradicts the disk");
    assert!(what.starts_with(error), "unexpected error: {what:?}");
}

#[test]
fn an_acknowledgement_ahead_of_the_disk() {
    let sender = node(2, 1, &[entry(1, 1, "a")]);
    let body = Body::AppendAccepted { matched: Index(2) };
    rejects("acknowledgement", &sender, None, 1, body);
}

#[test]
fn an_acknowledgement_in_a_term_that_is_not_on_the_disk() {
    let sender = node(2, 1, &[entry(1, 1, "a")]);
    let body = Body::AppendAccepted { matched: Index(1) };
    rejects("acknowledgement", &sender, None, 2, body);
}

#[test]
fn an_acknowledgement_of_entries_that_the_leader_lacks() {
    let sender = node(2, 2, &[entry(1, 1, "a"), entry(1, 2, "b")]);
    let leader = node(3, 2, &[entry(1, 1, "a")]).leads();
    let body = Body::AppendAccepted { matched: Index(2) };
    rejects("acknowledgement", &sender, Some(leader), 2, body);
}

#[test]
fn a_vote_that_is_not_on_the_disk() {
    rejects("hard state", &node(2, 1, &[]), None, 1, Body::VoteReply { granted: true });
}

#[test]
fn a_candidate_without_its_own_vote_on_the_disk() {
    let body = Body::Vote { last: LogId::ZERO, transfer: false };
    rejects("hard state", &node(2, 1, &[]), None, 1, body);
}

#[test]
fn votes_granted_to_two_candidates() {
    let mut checker = Checker::default();
    let granted = |to| Message {
        from: NodeId(2),
        to: NodeId(to),
        term: Term(1),
        body: Body::VoteReply { granted: true },
    };
    let first = node(2, 1, &[]).votes(1);
    checker.sends(&first.view(), &granted(1)).expect("the vote is on the disk");
    let second = node(2, 1, &[]).votes(3);
    let what = checker.sends(&second.view(), &granted(3)).expect_err("a second vote");
    assert!(what.starts_with("n2 votes for n1 and"), "unexpected error: {what:?}");
}

#[test]
fn an_append_of_entries_that_the_sender_lacks() {
    let body =
        Body::Append { prev: LogId::ZERO, entries: vec![entry(1, 1, "a")], commit: Index(0) };
    rejects("append", &node(2, 1, &[]), None, 1, body);
}

#[test]
fn a_read_that_misses_what_was_committed() {
    let log = [entry(1, 1, "a")];
    let mut checker = Checker::default();
    observe(&mut checker, &[node(1, 1, &log).leads().commits(1), node(2, 1, &log)])
        .expect("nothing is broken");
    checker.read_begins(Ticket(7));
    checker.read_begins(Ticket(8));
    checker.response(Ticket(7), &Reply::ReadAt(Index(1))).expect("read sees entry 1");
    let what = checker.response(Ticket(8), &Reply::ReadAt(Index(0))).expect_err("stale");
    assert!(what.starts_with("stale read"), "unexpected error: {what:?}");
    assert!(checker.has_response(Ticket(7)) && !checker.has_response(Ticket(9)));
}

#[test]
fn a_request_with_two_responses() {
    let mut checker = Checker::default();
    checker.response(Ticket(1), &Reply::ReadAt(Index(1))).expect("first response");
    let what = checker.response(Ticket(1), &Reply::ReadAt(Index(1))).expect_err("second response");
    assert!(what.starts_with("second response"), "unexpected error: {what:?}");
}
