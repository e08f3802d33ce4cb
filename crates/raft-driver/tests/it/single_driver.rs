//! Tests of a single driver, whose peers are played by the test: overlapping worker runs, idle time,
//! status, and requests that pass through several workers. The simulator tests clusters of drivers.

use std::time::Duration;

use balsa_raft_core::{
    Body, Change, Config, Entry, Incarnation, Index, LeaveMode, LogId, Membership, Message, NodeId,
    RoleName, SnapshotMeta, Status, Step, Term, Time, TransferId,
};
use balsa_raft_driver::queues::Notice;
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::request::{
    CallId, Completion, IndeterminateReason, RejectReason, RequestBody, RequestError,
};
use balsa_raft_driver::{Driver, DriverConfig, FatalError, Worker};
use balsa_raft_net::{Frame, FrameBody, SnapshotChunk, SnapshotHeader, TransportEvent};
use balsa_raft_storage::RawStateMachine;
use balsa_testkit::journal::{Journal, Reply, command};

use crate::support::disks::{Disks, take_snapshot};
use crate::support::{entry, run_until_idle, run_worker};

const PEER: NodeId = NodeId(2);
const OTHER_PEER: NodeId = NodeId(3);
const REPLACED: RequestError = RequestError::Rejected(RejectReason::Replaced);

fn config() -> DriverConfig {
    DriverConfig::new(Config::new(NodeId(1), Incarnation(1)))
}

/// Starts node 1 of a cluster of `voters` nodes. Its state machine has background work
/// for three idle runs.
fn driver(voters: u64) -> (Disks, Driver<Journal>) {
    driver_with(voters, &config())
}

fn driver_with(voters: u64, config: &DriverConfig) -> (Disks, Driver<Journal>) {
    let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters((1..=voters).map(NodeId)));
    let disks = Disks::new(1, bootstrap);
    let mut stores = disks.open();
    stores.machine.upkeep = 3;
    let opened = Driver::open(config, stores, Time(0));
    (disks, opened.expect("open driver").0)
}

/// Node 1 of three as the leader of term 2. It has applied entry 1, the first of its term.
fn leader(config: &DriverConfig) -> Driver<Journal> {
    let (_disks, mut driver) = driver_with(3, config);
    for event in [
        append(1, Vec::new()),
        message(1, Body::TimeoutNow { recent: Default::default() }),
        message(2, Body::VoteReply { granted: true }),
        message(2, Body::AppendAccepted { matched: Index(1) }),
    ] {
        driver.deliver(event);
        run_until_idle(&mut driver);
    }
    let Status { role, applied, .. } = driver.status();
    assert_eq!((role, applied), (RoleName::Leader, Index(1)));
    driver
}

fn frame(from: NodeId, body: FrameBody) -> TransportEvent {
    TransportEvent::Frame { from, incarnation: Incarnation(1), frame: Frame::new(body) }
}

fn message_from(from: NodeId, term: u64, body: Body) -> TransportEvent {
    frame(from, FrameBody::Raft(Message { from, to: NodeId(1), term: Term(term), body }))
}

fn message(term: u64, body: Body) -> TransportEvent {
    message_from(PEER, term, body)
}

fn append(term: u64, entries: Vec<Entry>) -> TransportEvent {
    message(term, Body::Append { prev: LogId::ZERO, entries, commit: Index(0) })
}

/// Node 2 sends a snapshot of entry 1, in term 1.
fn deliver_snapshot(driver: &mut Driver<Journal>) {
    let sender = Disks::new(2, driver.machine().applied());
    let Stores { mut machine, snapshots, .. } = sender.open();
    machine.apply(&[entry(1, 1, "a")], &|_| true, &mut Vec::new()).expect("apply entries");
    let meta = take_snapshot(&mut machine, snapshots.as_ref());

    let id = TransferId::default();
    let header = SnapshotHeader { id, term: Term(1), meta, bytes: 0 };
    driver.deliver(frame(PEER, FrameBody::SnapshotHeader(header.into())));
    let mut source = snapshots.open_newest().expect("open newest snapshot");
    for number in 0.. {
        let Some(chunk) = source.next_chunk(1000).expect("read snapshot chunk") else { break };
        driver.deliver(frame(PEER, FrameBody::SnapshotChunk(SnapshotChunk { id, number, chunk })));
    }
}

fn write(text: &str) -> RequestBody {
    RequestBody::Write { format: 1, payload: command(text) }
}

/// Submits a request without a deadline.
fn submit(driver: &mut Driver<Journal>, call: u64, body: RequestBody) {
    driver.submit(CallId(call), Time::NEVER, body).expect("submit request");
}

/// Runs the workers until none has work, and returns the responses.
fn results(driver: &mut Driver<Journal>) -> Vec<Result<Completion<Reply>, RequestError>> {
    run_until_idle(driver);
    driver.take_outgoing().responses.into_iter().map(|response| response.result).collect()
}

/// Runs all workers but one until they have no work, and returns the messages that they send.
fn run_without(driver: &mut Driver<Journal>, hanging: Worker) -> Vec<Body> {
    let others = || Worker::ALL.into_iter().filter(|worker| *worker != hanging);
    while let Some(worker) = others().find(|worker| driver.has_work(*worker, Time(0))) {
        driver.run(worker, Time(0)).expect("run worker");
    }
    let body = |(_, frame): (NodeId, Frame)| match frame.body {
        FrameBody::Raft(message) => Some(message.body),
        _ => None,
    };
    driver.take_outgoing().frames.into_iter().filter_map(body).collect()
}

/// The core may have effects right after startup, such as committed entries to apply.
#[test]
fn after_a_start_the_raft_worker_has_work() {
    let (_disks, driver) = driver(3);
    assert!(driver.next_wakeup() > Time(0));
    assert!(driver.has_work(Worker::Raft, Time(0)));
}

#[test]
fn a_run_has_no_visible_effect_before_it_ends() {
    // The only voter becomes a candidate immediately.
    let (_disks, mut driver) = driver(1);
    assert!(driver.has_work(Worker::Raft, Time(0)));
    driver.begin(Worker::Raft, Time(0)).expect("begin worker run");
    assert!(driver.is_busy(Worker::Raft) && !driver.is_busy(Worker::Log));
    assert!(!driver.has_work(Worker::Raft, Time(0)), "the worker is already running");
    driver.deliver(message(9, Body::HigherTerm));
    driver.run(Worker::Raft, Time(0)).expect("run worker");
    driver.begin(Worker::Raft, Time(0)).expect("begin worker run");
    assert_eq!(driver.status().hard_state.term, Term(1));
    assert!(driver.take_outgoing().notices.is_empty());
    assert!(!driver.has_work(Worker::Log, Time(0)));

    driver.end(Worker::Raft);
    assert!(!driver.is_busy(Worker::Raft));
    assert!(!driver.take_outgoing().notices.is_empty(), "the node became a candidate");
    assert!(driver.has_work(Worker::Log, Time(0)));
}

#[test]
fn an_idle_driver_does_all_background_work() {
    let (disks, mut driver) = driver(1);
    run_until_idle(&mut driver);
    for left in [2, 1, 0] {
        assert!(driver.has_idle_work());
        driver.idle().expect("do idle work");
        assert_eq!(driver.machine().upkeep, left);
    }
    assert!(!driver.has_idle_work());
    // After a hard state write, the log has idle work again. The state machine has none.
    driver.deliver(message(9, Body::HigherTerm));
    driver.run(Worker::Raft, Time(0)).expect("run worker");
    driver.run(Worker::Log, Time(0)).expect("run worker");
    assert!(driver.has_idle_work());

    disks.log.crash_at(Some(disks.log.writes() + 1));
    driver.deliver(message(10, Body::HigherTerm));
    driver.run(Worker::Raft, Time(0)).expect("run worker");
    driver.run(Worker::Log, Time(0)).expect_err("the disk fails");
    assert!(!driver.has_idle_work(), "a failed node has no work");
}

#[test]
fn after_close_no_entry_must_be_applied_again() {
    let (_disks, mut driver) = driver(1);
    run_until_idle(&mut driver);
    assert_eq!(driver.machine().durable().expect("read durable index"), Index(0));
    driver.close().expect("close driver");
    assert_eq!(driver.machine().durable().expect("read durable index"), Index(1));
}

#[test]
fn a_waiting_write_that_replaces_entries_is_reported() {
    let (_disks, mut driver) = driver(3);
    driver.deliver(append(1, vec![entry(1, 1, "a"), entry(1, 2, "b")]));
    run_until_idle(&mut driver);
    assert!(!driver.is_replacement_waiting(Index(2)));
    driver.deliver(append(2, vec![entry(1, 1, "a"), entry(2, 2, "c")]));
    driver.run(Worker::Raft, Time(0)).expect("run worker");
    assert!(driver.is_replacement_waiting(Index(2)));
    assert!(!driver.is_replacement_waiting(Index(1)), "the first entry stays");
}

#[test]
fn refresh_updates_a_copy_of_the_status() {
    let (_disks, mut driver) = driver(3);
    let mut status = driver.status();
    assert!(!driver.refresh(&mut status), "nothing has changed");
    driver.deliver(message(1, Body::HigherTerm));
    run_until_idle(&mut driver);
    assert!(driver.refresh(&mut status));
    assert_eq!(status, driver.status());
}

#[test]
fn entries_come_before_background_work() {
    let (_disks, mut driver) = driver(1);
    run_until_idle(&mut driver);
    submit(&mut driver, 1, write("a"));
    for worker in [Worker::Raft, Worker::Log, Worker::Raft] {
        driver.run(worker, Time(0)).expect("run worker");
    }
    assert!(driver.has_work(Worker::Apply, Time(0)));
    driver.idle().expect("do idle work");
    assert_eq!(driver.machine().upkeep, 3);
}

#[test]
fn the_status_shows_an_installation_until_it_is_complete() {
    let (_disks, mut driver) = driver(3);
    deliver_snapshot(&mut driver);
    let mut was_installing = false;
    while run_worker(&mut driver) {
        let Status { applied, base, .. } = driver.status();
        was_installing |= applied < base.index;
    }
    assert!(was_installing && driver.status().applied == Index(1));
    assert_eq!(driver.machine().texts(), [(1, "a".to_owned())]);
    let notices = driver.take_outgoing().notices;
    assert!(notices.iter().any(|notice| matches!(notice, Notice::SnapshotInstalled(_))));
}

/// Replacing a state may take minutes. The member must count toward the quorum in the meantime.
#[test]
fn during_an_installation_a_member_votes_and_stores_entries_durably() {
    let (mut disks, mut driver) = driver(3);
    deliver_snapshot(&mut driver);
    run_without(&mut driver, Worker::Apply);

    let last = LogId::new(1, 1);
    driver.deliver(message_from(OTHER_PEER, 2, Body::Vote { last, transfer: true }));
    assert_eq!(run_without(&mut driver, Worker::Apply), [Body::VoteReply { granted: true }]);
    let append = Body::Append { prev: last, entries: vec![entry(2, 2, "b")], commit: Index(1) };
    driver.deliver(message_from(OTHER_PEER, 2, append));
    let accepted = Body::AppendAccepted { matched: Index(2) };
    assert_eq!(run_without(&mut driver, Worker::Apply), [accepted]);
    assert_eq!(driver.machine().texts(), [], "the state is still the old one");

    drop(driver);
    disks.restart();
    let (mut driver, _) = Driver::open(&config(), disks.open(), Time(0)).expect("open driver");
    let commit = Body::Append { prev: LogId::new(2, 2), entries: Vec::new(), commit: Index(2) };
    driver.deliver(message_from(OTHER_PEER, 2, commit));
    run_until_idle(&mut driver);
    assert_eq!(driver.machine().texts(), [(1, "a".to_owned()), (2, "b".to_owned())]);
}

#[test]
fn old_entries_are_served_while_a_snapshot_is_written() {
    let mut config = config();
    config.raft.limits.snapshot_entries = 10;
    config.raft.limits.cached_entries = 0;
    let mut driver = leader(&config);
    for index in 2..=30 {
        submit(&mut driver, index, write("a"));
        run_without(&mut driver, Worker::Snapshot);
        driver.deliver(message(2, Body::AppendAccepted { matched: Index(index) }));
        run_without(&mut driver, Worker::Snapshot);
    }
    assert!(driver.has_work(Worker::Snapshot, Time(0)), "a snapshot is being written");
    assert_eq!(driver.pending_calls(), 0, "the writes do not wait for the snapshot");

    driver.deliver(message_from(OTHER_PEER, 2, Body::AppendAccepted { matched: Index(1) }));
    let sent = run_without(&mut driver, Worker::Snapshot);
    let has_all = |body: &Body| matches!(body, Body::Append { entries, .. } if entries.len() == 29);
    assert!(sent.iter().any(has_all), "{sent:?}");

    run_until_idle(&mut driver);
    assert!(driver.status().snapshot >= Index(10), "the core learns of the snapshot");
}

#[test]
fn writes_up_to_the_limit_share_a_sync_and_further_requests_are_rejected() {
    let mut config = config();
    config.limits.admitted_requests = 20;
    let (disks, mut driver) = driver_with(1, &config);
    run_until_idle(&mut driver);
    disks.groups.lock().expect("lock mutex").clear();

    (0..20).for_each(|call| submit(&mut driver, call, write("a")));
    let rejected = driver.submit(CallId(20), Time::NEVER, RequestBody::Read);
    assert_eq!(rejected.expect_err("admission limit reached").requests, 20);
    assert_eq!(results(&mut driver).iter().flatten().count(), 20);
    assert_eq!(driver.pending_calls(), 0);
    // The log syncs once for each group.
    assert_eq!(disks.groups.lock().expect("lock mutex").len(), 1);
}

#[test]
fn a_membership_change_completes_when_it_is_applied() {
    let mut driver = leader(&config());
    let change = Change::Steps { steps: vec![Step::Demote(OTHER_PEER)], leave: LeaveMode::Auto };
    submit(&mut driver, 1, RequestBody::ChangeMembership(change.clone()));
    assert_eq!(results(&mut driver), []);
    driver.deliver(message(2, Body::AppendAccepted { matched: Index(2) }));
    assert_eq!(results(&mut driver), [Ok(Completion::Changed(LogId::new(2, 2)))]);
    assert!(driver.machine().applied().membership.is_learner(OTHER_PEER));

    submit(&mut driver, 2, RequestBody::ChangeMembership(change));
    let again = results(&mut driver);
    assert!(matches!(again[..], [Err(RequestError::Rejected(RejectReason::Core(_)))]), "{again:?}");
}

#[test]
fn storage_ids_are_recorded_once_when_members_first_connect() {
    let mut driver = leader(&DriverConfig { storage_id: Some(11), ..config() });
    for (peer, storage_id) in [(PEER, 22), (OTHER_PEER, 33), (PEER, 22)] {
        driver.deliver(message(2, Body::AppendAccepted { matched: driver.status().last.index }));
        let incarnation = Incarnation(1);
        driver.deliver(TransportEvent::PeerConnected { peer, incarnation, storage_id });
        run_until_idle(&mut driver);
    }

    let Status { membership, last, .. } = driver.status();
    let recorded: Vec<_> = membership.members.values().map(|member| member.storage_id).collect();
    assert_eq!(recorded, [Some(11), Some(22), Some(33)]);
    assert_eq!(last.index, Index(4), "one entry begins the term, and one records each member");
}

#[test]
fn without_a_leader_reads_and_writes_are_rejected() {
    let (_disks, mut driver) = driver(3);
    for body in [write("a"), RequestBody::Read] {
        submit(&mut driver, 1, body);
        assert_eq!(results(&mut driver), [Err(RequestError::Rejected(RejectReason::NoLeader))]);
    }
}

#[test]
fn at_its_deadline_a_write_is_unknown_and_a_read_is_rejected() {
    for (body, error) in [
        (write("a"), RequestError::Unknown(IndeterminateReason::TimedOut)),
        (RequestBody::Read, RequestError::Rejected(RejectReason::TimedOut)),
    ] {
        let mut driver = leader(&config());
        let deadline = Time(0).after(Duration::from_millis(1));
        driver.submit(CallId(1), deadline, body).expect("submit request");
        assert_eq!(results(&mut driver), []);
        assert_eq!(driver.next_wakeup(), deadline);
        driver.run(Worker::Raft, deadline).expect("run worker");
        assert_eq!(results(&mut driver), [Err(error)]);

        let matched = driver.status().last.index;
        driver.deliver(message(2, Body::AppendAccepted { matched }));
        driver.run(Worker::Raft, deadline).expect("run worker");
        driver.run(Worker::Apply, deadline).expect("run worker");
        assert_eq!(driver.take_outgoing().responses, [], "a request has one response");
    }
}

#[test]
fn a_deposed_leader_responds_to_a_write_only_when_its_outcome_is_known() {
    let mut driver = leader(&config());
    submit(&mut driver, 1, write("lost"));
    run_until_idle(&mut driver);
    driver.deliver(message(3, Body::HigherTerm));
    assert_eq!(results(&mut driver), [], "the next leader may have the entry");

    let entries = vec![entry(3, 2, "other")];
    driver.deliver(message(3, Body::Append { prev: LogId::new(2, 1), entries, commit: Index(2) }));
    assert_eq!(results(&mut driver), [Err(REPLACED)]);
    assert_eq!(driver.machine().texts(), [(2, "other".to_owned())]);
}

/// Whenever the leader crashes, the client learns whether a retry is safe.
#[test]
fn a_forwarded_write_has_a_known_outcome_after_its_leader_has_crashed() {
    // The old leader may restart and win the election.
    for next_leader in [PEER, OTHER_PEER] {
        for holders in [&[][..], &[NodeId(1)], &[next_leader], &[NodeId(1), next_leader]] {
            let result = forward_to_crashing_leader(holders, next_leader);
            let expected = if holders.contains(&next_leader) { Ok(()) } else { Err(REPLACED) };
            assert_eq!(result, expected, "{next_leader} leads, and {holders:?} had the entry");
        }
    }
}

/// Node 1 forwards a write to node 2, which crashes when only `holders` have the entry.
fn forward_to_crashing_leader(holders: &[NodeId], next_leader: NodeId) -> Result<(), RequestError> {
    let (_disks, mut driver) = driver(3);
    driver.deliver(append(1, Vec::new()));
    submit(&mut driver, 1, write("forwarded"));
    run_until_idle(&mut driver);
    let forward_id = |(_, frame): &(NodeId, Frame)| match frame.body {
        FrameBody::Forward { request, .. } => Some(request),
        _ => None,
    };
    let request = driver.take_outgoing().frames.iter().find_map(forward_id);
    let forwarded = Entry { request, ..entry(1, 1, "forwarded") };

    if holders.contains(&NodeId(1)) {
        driver.deliver(append(1, vec![forwarded.clone()]));
    }
    driver.deliver(TransportEvent::PeerGone { peer: PEER, incarnation: Incarnation(1) });
    run_until_idle(&mut driver);

    let mut entries = Vec::from_iter(holders.contains(&next_leader).then_some(forwarded));
    let commit = Index(entries.len() as u64 + 1);
    entries.push(entry(2, commit.0, "other"));
    let append = Body::Append { prev: LogId::ZERO, entries, commit };
    driver.deliver(message_from(next_leader, 2, append));
    run_until_idle(&mut driver);

    let mut outgoing = driver.take_outgoing();
    assert_eq!(outgoing.frames.iter().find_map(forward_id), None, "a write is forwarded only once");
    outgoing.responses.pop().expect("the client has a response").result.map(drop)
}

#[test]
fn a_failed_disk_ends_the_node_and_waiting_writes_are_unknown() {
    let (disks, mut driver) = driver(1);
    run_until_idle(&mut driver);
    submit(&mut driver, 1, write("a"));
    disks.log.crash_at(Some(disks.log.writes() + 1));
    driver.run(Worker::Raft, Time(0)).expect("the Raft worker needs no disk");
    let error = driver.run(Worker::Log, Time(0)).expect_err("the disk fails");
    assert!(matches!(error, FatalError::Log(_)), "{error}");

    assert!(Worker::ALL.iter().all(|worker| !driver.has_work(*worker, Time(0))));
    assert_eq!(results(&mut driver), [Err(RequestError::Unknown(IndeterminateReason::Stopping))]);
    assert_eq!(driver.pending_calls(), 0);
}
