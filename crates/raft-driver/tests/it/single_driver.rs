//! Tests of a single driver: overlapping worker runs, idle time and status.

use balsa_raft_core::{
    Body, Config, Entry, Incarnation, Index, LogId, Membership, Message, NodeId, SnapshotMeta,
    Status, Term, Time, TransferId,
};
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::request::{CallId, RequestBody};
use balsa_raft_driver::{Driver, DriverConfig, Worker};
use balsa_raft_net::{Frame, FrameBody, SnapshotChunk, SnapshotHeader, TransportEvent};
use balsa_raft_storage::RawStateMachine;
use balsa_testkit::journal::{Journal, command};

use crate::support::disks::{Disks, take_snapshot};
use crate::support::{entry, run_until_idle, run_worker};

/// Starts node 1 of a cluster of `voters` nodes. Its state machine has background work
/// for three idle runs.
fn driver(voters: u64) -> (Disks, Driver<Journal>) {
    let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters((1..=voters).map(NodeId)));
    let disks = Disks::new(1, bootstrap);
    let config = DriverConfig::new(Config::new(NodeId(1), Incarnation(1)));
    let mut stores = disks.open();
    stores.machine.upkeep = 3;
    let opened = Driver::open(&config, stores, Time(0));
    (disks, opened.expect("open driver").0)
}

/// A frame from node 2.
fn frame(body: FrameBody) -> TransportEvent {
    TransportEvent::Frame { from: NodeId(2), incarnation: Incarnation(1), frame: Frame::new(body) }
}

fn message(term: u64, body: Body) -> TransportEvent {
    let from = NodeId(2);
    let to = NodeId(1);
    frame(FrameBody::Raft(Message { from, to, term: Term(term), body }))
}

fn append(term: u64, entries: Vec<Entry>) -> TransportEvent {
    message(term, Body::Append { prev: LogId::ZERO, entries, commit: Index(0) })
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
    let write = RequestBody::Write { format: 1, payload: command("a") };
    driver.submit(CallId(1), Time::NEVER, write).expect("submit request");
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
    let sender = Disks::new(2, driver.machine().applied());
    let Stores { mut machine, snapshots, .. } = sender.open();
    machine.apply(&[entry(1, 1, "a")], &|_| true, &mut Vec::new()).expect("apply entries");
    let meta = take_snapshot(&mut machine, snapshots.as_ref());
    let id = TransferId::default();
    let term = Term(1);
    driver.deliver(frame(FrameBody::SnapshotHeader(
        SnapshotHeader { id, term, meta, bytes: 0 }.into(),
    )));
    let mut source = snapshots.open_newest().expect("open newest snapshot");
    for number in 0.. {
        let Some(chunk) = source.next_chunk(1000).expect("read snapshot chunk") else { break };
        driver.deliver(frame(FrameBody::SnapshotChunk(SnapshotChunk { id, number, chunk })));
    }
    let mut was_installing = false;
    while run_worker(&mut driver) {
        let Status { applied, base, .. } = driver.status();
        was_installing |= applied < base.index;
    }
    assert!(was_installing && driver.status().applied == Index(1));
    assert_eq!(driver.machine().texts(), [(1, "a".to_owned())]);
}
