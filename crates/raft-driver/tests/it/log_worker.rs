//! Tests of the log worker: group commit, snapshot installation, purges and errors. The writes in a
//! group share one fsync.

use balsa_raft_core::{
    Event, HardState, Incarnation, Index, LogId, Membership, NodeId, SnapshotMeta, Term,
    TransferId, Write, WriteOp, WriteSeq,
};
use balsa_raft_driver::FatalError;
use balsa_raft_driver::log_worker::LogWorker;
use balsa_raft_driver::queues::{ApplyItem, FetchItem, LogInbox, Output, PurgeBound};
use balsa_raft_storage::Chunk;
use bytes::Bytes;

use crate::support::disks::Disks;
use crate::support::entry;

const SENDER: NodeId = NodeId(2);
const ID: TransferId = TransferId { incarnation: Incarnation(5), counter: 1 };
/// The log size that triggers a flush of the state: two entries.
const MAX_UNFLUSHED_BYTES: u64 = 66;

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]))
}

fn meta(term: u64, index: u64) -> SnapshotMeta {
    SnapshotMeta { position: LogId::new(term, index), ..bootstrap() }
}

fn worker(disks: &Disks) -> LogWorker {
    let log = disks.open_log();
    let snapshots = disks.open_snapshots();
    LogWorker::new(log, snapshots, PurgeBound::default(), MAX_UNFLUSHED_BYTES)
}

/// An inbox with these writes, numbered from `first`.
fn inbox(first: u64, ops: Vec<WriteOp>) -> LogInbox {
    let writes = (first..).zip(ops).map(|(seq, op)| Write { seq: WriteSeq(seq), op });
    LogInbox { writes: writes.collect(), ..LogInbox::default() }
}

fn hard_state(term: u64) -> WriteOp {
    WriteOp::HardState(HardState { term: Term(term), vote: None })
}

fn append(term: u64, index: u64) -> WriteOp {
    WriteOp::Append(vec![entry(term, index, "x")])
}

fn install(index: u64) -> WriteOp {
    WriteOp::Install { from: SENDER, id: ID, meta: meta(1, index) }
}

#[test]
fn all_waiting_writes_are_one_group() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let mut out = Output::<()>::new();
    let mut inbox = inbox(1, vec![hard_state(1), append(1, 1), append(1, 2), append(1, 3)]);
    assert!(worker.has_work(&inbox));
    worker.run(&mut inbox, &mut out).expect("run worker");
    assert_eq!(*disks.groups.lock().expect("lock mutex"), [4]);
    assert_eq!(out.completions, [Event::Persisted(WriteSeq(4))]);
    assert!(!worker.has_work(&inbox));
}

#[test]
fn the_idle_work_of_the_log_is_done_once_after_each_write() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let none = LogInbox::default();
    assert!(worker.has_idle_work(&none), "the log may have work after a start");
    worker.idle(&none).expect("do idle work");
    assert!(!worker.has_idle_work(&none), "nothing was written since the last time");
    let mut inbox = inbox(1, vec![hard_state(1)]);
    worker.run(&mut inbox, &mut Output::<()>::new()).expect("run worker");
    assert!(worker.has_idle_work(&inbox));
    worker.idle(&inbox).expect("do idle work");
    assert!(!worker.has_idle_work(&inbox));
    assert_eq!(disks.counters.lock().expect("lock mutex").idle_calls, 2);
}

#[test]
fn the_log_gets_the_commit_index_with_a_write_or_when_idle() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let committed = || disks.counters.lock().expect("lock mutex").committed;
    let mut inbox = inbox(1, vec![append(1, 1), append(1, 2)]);
    inbox.committed = Index(1);
    worker.run(&mut inbox, &mut Output::<()>::new()).expect("run worker");
    assert_eq!(committed(), Index(1));
    worker.idle(&inbox).expect("do idle work");
    inbox.committed = Index(2);
    assert!(worker.has_idle_work(&inbox));
    worker.idle(&inbox).expect("do idle work");
    assert_eq!(committed(), Index(2));
    assert!(!worker.has_idle_work(&inbox));
}

#[test]
fn a_vote_is_written() {
    let disks = Disks::new(1, bootstrap());
    let hard_state = HardState { term: Term(3), vote: Some(NodeId(2)) };
    let mut inbox = inbox(1, vec![WriteOp::HardState(hard_state)]);
    worker(&disks).run(&mut inbox, &mut Output::<()>::new()).expect("run worker");
    assert_eq!(disks.open_log().recovered().hard_state, hard_state);
}

#[test]
fn an_installation_is_a_separate_group() {
    let disks = Disks::new(1, bootstrap());
    let snapshots = disks.open_snapshots();
    let mut received = snapshots.receive(SENDER, ID, meta(1, 9)).expect("start receiving snapshot");
    received.write(&Chunk::new("state", 0, Bytes::new(), true, true)).expect("write to store");
    received.finish().expect("finish snapshot");
    let mut worker = LogWorker::new(
        disks.open_log(),
        snapshots.clone(),
        PurgeBound::default(),
        MAX_UNFLUSHED_BYTES,
    );
    let mut out = Output::<()>::new();
    let mut inbox = inbox(1, vec![hard_state(1), append(1, 1), install(9), append(1, 10)]);

    worker.run(&mut inbox, &mut out).expect("run worker");
    let persisted = |seq| Event::Persisted(WriteSeq(seq));
    assert_eq!(out.completions, [persisted(2), persisted(3)]);
    assert_eq!(snapshots.newest(), Some(meta(1, 9)));
    let discards = |item: &FetchItem| matches!(item, FetchItem::Discard { from: SENDER, id: ID });
    assert!(out.fetch.iter().any(discards), "the received copy can be deleted: {:?}", out.fetch);

    worker.run(&mut inbox, &mut out).expect("run worker");
    assert_eq!(out.completions[2..], [persisted(4)]);
    let log = disks.open_log().recovered().log.clone();
    assert_eq!((log.base(), log.last()), (LogId::new(1, 9), LogId::new(1, 10)));
    assert_eq!(*disks.groups.lock().expect("lock mutex"), [2, 1, 1]);
}

/// The log may be purged up to the lower of the two indexes in a `PurgeBound`.
#[test]
fn a_purge_deletes_entries_covered_by_the_state_and_a_snapshot() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let mut out = Output::<()>::new();
    let mut inbox = inbox(1, vec![append(1, 1), append(1, 2), WriteOp::Purge(meta(1, 1))]);
    let bound = PurgeBound { durable: Index(1), snapshot: Index(2) };
    inbox.purge_bounds.push_back(bound);
    worker.run(&mut inbox, &mut out).expect("run worker");
    assert_eq!(disks.open_log().recovered().log.base(), LogId::new(1, 1));
}

#[test]
#[should_panic(expected = "a purge through 2 would lose entries")]
fn a_purge_beyond_what_is_durable_is_a_broken_invariant() {
    let disks = Disks::new(1, bootstrap());
    let mut inbox = inbox(1, vec![append(1, 1), append(1, 2), WriteOp::Purge(meta(1, 2))]);
    let bound = PurgeBound { durable: Index(1), snapshot: Index(2) };
    inbox.purge_bounds.push_back(bound);
    let result = worker(&disks).run(&mut inbox, &mut Output::<()>::new());
    panic!("the purge was not noticed: {result:?}");
}

#[test]
fn after_an_error_nothing_is_written_or_acknowledged() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let mut out = Output::<()>::new();
    disks.log.crash_at(Some(2));
    let mut first = inbox(1, vec![append(1, 1), append(1, 2)]);
    let error = worker.run(&mut first, &mut out).expect_err("the disk fails");
    assert!(matches!(error, FatalError::Log(_)), "{error}");
    assert!(out.completions.is_empty());
    let mut later = inbox(3, vec![append(1, 3)]);
    assert!(!worker.has_work(&later));
    worker.run(&mut later, &mut out).expect("a failed worker does not retry");
    assert!(out.completions.is_empty());
}

#[test]
fn the_state_is_flushed_when_the_log_exceeds_its_limit() {
    let disks = Disks::new(1, bootstrap());
    let mut worker = worker(&disks);
    let mut out = Output::<()>::new();
    let size = entry(1, 1, "x").size();
    assert_eq!(2 * size, MAX_UNFLUSHED_BYTES);
    let run_worker = |worker: &mut LogWorker, out: &mut Output<()>, index| {
        let mut inbox = inbox(index, vec![append(1, index)]);
        worker.run(&mut inbox, out).expect("run worker");
    };

    (1..=2).for_each(|index| run_worker(&mut worker, &mut out, index));
    assert_eq!(out.apply, []);
    // A bound that comes from a snapshot does not count as a flush.
    let mut snapshot =
        LogInbox { purge_bounds: [PurgeBound::default()].into(), ..LogInbox::default() };
    worker.run(&mut snapshot, &mut out).expect("run worker");
    assert_eq!(worker.size_bytes(), MAX_UNFLUSHED_BYTES);
    run_worker(&mut worker, &mut out, 3);
    assert_eq!(out.apply, [ApplyItem::Flush]);
    // The next flush is requested only after the same number of bytes again.
    run_worker(&mut worker, &mut out, 4);
    assert_eq!(out.apply, [ApplyItem::Flush]);
    let bound = PurgeBound { durable: Index(3), ..PurgeBound::default() };
    let mut response = LogInbox { purge_bounds: [bound].into(), ..LogInbox::default() };
    worker.run(&mut response, &mut out).expect("run worker");
    (5..=6).for_each(|index| run_worker(&mut worker, &mut out, index));
    assert_eq!(out.apply, [ApplyItem::Flush]);
    run_worker(&mut worker, &mut out, 7);
    assert_eq!(out.apply, [ApplyItem::Flush, ApplyItem::Flush]);
}
