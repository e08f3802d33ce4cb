//! Tests of installing a received snapshot, with a power loss between any two worker runs.

use std::sync::Arc;

use balsa_raft_core::{
    Event, HardState, Incarnation, Index, LogId, Membership, NodeId, SnapshotMeta, Term, Ticket,
    Time, TransferId, Write, WriteOp, WriteSeq,
};
use balsa_raft_driver::apply_worker::ApplyWorker;
use balsa_raft_driver::fetch_worker::FetchWorker;
use balsa_raft_driver::log_worker::LogWorker;
use balsa_raft_driver::queues::{ApplyItem, Inboxes, Output, PurgeBound, WaitTarget};
use balsa_raft_driver::recovery::{RecoveredState, Stores, recover};
use balsa_raft_driver::request::{CallId, RejectReason, RequestError, Waiter};
use balsa_raft_driver::{DriverLimits, FatalError, Worker};
use balsa_raft_storage::memory::MemoryDisk;
use balsa_raft_storage::{AcceptAll, LogWrite, RawStateMachine, SnapshotStore};
use balsa_testkit::Random;
use balsa_testkit::journal::{Journal, Reply};

use crate::support::disks::{Disks, take_snapshot};
use crate::support::entry;

const SENDER: NodeId = NodeId(2);
const ID: TransferId = TransferId { incarnation: Incarnation(5), counter: 1 };
/// The last index in the snapshot. The node itself has entries 1 to 4 and has applied 1 and 2.
/// Its entries 3 and 4 differ from those of the cluster.
const COVERED: u64 = 20;
/// The vote that the node writes after the installation.
const VOTE: HardState = HardState { term: Term(8), vote: Some(NodeId(3)) };

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1), SENDER]))
}

/// The disks of a node with an old log, an old state and an old snapshot.
fn disks_behind(seed: u64) -> Disks {
    let disks = Disks::new(seed, bootstrap());
    let Stores { mut log, mut machine, snapshots } = disks.open();
    let entries: Vec<_> = (1..=4).map(|index| entry(1, index, "old")).collect();
    machine.apply(&entries[..2], &|_| true, &mut Vec::new()).expect("apply entries");
    machine.flush().expect("flush state");
    take_snapshot(&mut machine, snapshots.as_ref());
    let hard_state = HardState { term: Term(3), vote: None };
    log.write(&[LogWrite::HardState(hard_state), LogWrite::Append(entries)])
        .expect("write to store");
    disks
}

/// Writes the sender's snapshot to the store, as if it had just been received.
fn receive_snapshot(store: &dyn SnapshotStore) -> SnapshotMeta {
    let sender = Disks::new(9, bootstrap());
    let Stores { mut machine, snapshots, .. } = sender.open();
    let entries: Vec<_> =
        (1..=COVERED).map(|index| entry(1 + index / 3, index, &format!("new {index}"))).collect();
    machine.apply(&entries, &|_| true, &mut Vec::new()).expect("apply entries");
    let meta = take_snapshot(&mut machine, snapshots.as_ref());
    let mut source = snapshots.open_newest().expect("open newest snapshot");
    let mut received = store.receive(SENDER, ID, meta.clone()).expect("start receiving snapshot");
    while let Some(chunk) = source.next_chunk(100).expect("read snapshot chunk") {
        received.write(&chunk).expect("write to store");
    }
    received.finish().expect("finish snapshot");
    meta
}

/// The workers that take part in an installation, with their inboxes and outputs.
struct Workers {
    log: LogWorker,
    apply: ApplyWorker<Journal>,
    fetch: FetchWorker,
    inboxes: Inboxes,
    out: Output<Reply>,
}

impl Workers {
    /// A node whose log worker is about to install the snapshot, and then write a vote and an
    /// entry.
    fn new(disks: &Disks) -> Workers {
        let Stores { log, machine, snapshots } = disks.open();
        let meta = receive_snapshot(snapshots.as_ref());
        let reader = log.reader();
        let own = (NodeId(1), Incarnation(1));
        let mut inboxes = Inboxes::default();
        let hard_state = WriteOp::HardState(HardState { term: Term(7), vote: Some(SENDER) });
        let install = WriteOp::Install { from: SENDER, id: ID, meta };
        let vote = WriteOp::HardState(VOTE);
        let later = WriteOp::Append(vec![entry(VOTE.term.0, COVERED + 1, "later")]);
        for (seq, op) in (1..).zip([hard_state, install, vote, later]) {
            inboxes.log.writes.push_back(Write { seq: WriteSeq(seq), op });
        }
        inboxes.apply.items.push_back(ApplyItem::Entries(vec![entry(1, 3, "old")]));
        Workers {
            log: LogWorker::new(log, snapshots.clone(), PurgeBound::default(), 1 << 20),
            apply: ApplyWorker::new(machine, snapshots.clone(), own),
            fetch: FetchWorker::new(
                reader,
                snapshots,
                Arc::new(AcceptAll),
                DriverLimits::default(),
            ),
            inboxes,
            out: Output::new(),
        }
    }

    /// Runs a random worker that has work, and returns whether there was one. Once the log begins
    /// with the snapshot, requests that the state be replaced, as the core does.
    fn run_worker(&mut self, random: &mut Random) -> Result<bool, FatalError> {
        let Inboxes { log, apply, fetch, .. } = &mut self.inboxes;
        let ready = [
            (Worker::Log, self.log.has_work(log)),
            (Worker::Apply, self.apply.has_work(apply)),
            (Worker::Fetch, self.fetch.has_work(fetch, Time(0))),
        ];
        let ready: Vec<Worker> =
            ready.into_iter().filter(|(_, has_work)| *has_work).map(|(worker, _)| worker).collect();
        if ready.is_empty() {
            return Ok(false);
        }
        let was_installed = self.is_persisted(2);
        let Inboxes { log, apply, fetch, .. } = &mut self.inboxes;
        match ready[random.below(ready.len() as u64) as usize] {
            Worker::Log => self.log.run(log, &mut self.out),
            Worker::Apply => self.apply.run(apply, &mut self.out),
            Worker::Fetch => self.fetch.run(Time(0), fetch, &mut self.out),
            Worker::Raft | Worker::Snapshot => panic!("there is no such worker here"),
        }?;
        self.out.route(&mut self.inboxes);
        if self.is_persisted(2) && !was_installed {
            self.inboxes.apply.items.push_back(ApplyItem::InstallSnapshot(Index(COVERED)));
        }
        Ok(true)
    }

    /// Whether this write was reported as durable. Write 2 is the installation, 4 the last
    /// write.
    fn is_persisted(&self, seq: u64) -> bool {
        self.inboxes.raft.completions.contains(&Event::Persisted(WriteSeq(seq)))
    }

    fn acknowledged(&self) -> Acknowledged {
        Acknowledged { new_log: self.is_persisted(2), later_writes: self.is_persisted(4) }
    }

    /// Whether the state was replaced by the snapshot.
    fn is_over(&self) -> bool {
        self.inboxes.raft.completions.contains(&Event::Applied(Index(COVERED)))
    }
}

/// What the log worker reported as durable before a crash.
#[derive(Clone, Copy)]
struct Acknowledged {
    /// The log begins with the snapshot.
    new_log: bool,
    /// The vote and the entry that follow the installation.
    later_writes: bool,
}

/// What recovery found on the disks after a crash.
struct Found {
    /// The log began with the snapshot, and the state was still the old one.
    had_old_state: bool,
    /// The snapshot was in place, but the log did not begin with it yet.
    had_old_log: bool,
}

/// Starts the node after a crash. It must have either the old log and state or the new ones,
/// and everything that was acknowledged.
fn check(disks: &Disks, acknowledged: Acknowledged, context: &str) -> Found {
    let mut stores = disks.open();
    let begins_at = stores.log.recovered().log.base().index.0;
    let had_old_state = begins_at == COVERED && stores.machine.applied().position.index.0 < COVERED;
    let found = recover(&mut stores).unwrap_or_else(|error| panic!("{context}: {error}"));
    let RecoveredState { saved, finished_install: had_old_log, purge_bound, .. } = found;
    if saved.applied.0 == COVERED {
        assert_eq!(saved.log.base(), LogId::new(1 + COVERED / 3, COVERED), "{context}");
        assert_eq!(stores.machine.texts().len() as u64, COVERED, "{context}");
        assert_eq!(saved.snapshot.0, COVERED, "{context}");
        assert_eq!(purge_bound.index().0, COVERED, "{context}");
        let has_later = saved.hard_state == VOTE && saved.log.last() == LogId::new(8, COVERED + 1);
        assert!(has_later || !acknowledged.later_writes, "{context}: {:?}", saved.hard_state);
        assert!(
            saved.hard_state.term >= Term(7),
            "{context}: the hard state before the installation is kept"
        );
    } else {
        assert!(!acknowledged.new_log, "{context}: an acknowledged installation is lost");
        assert!(saved.applied.0 <= 3, "{context}");
        assert_eq!(saved.log.last(), LogId::new(1, 4), "{context}");
    }
    assert!(!stores.machine.install_unfinished(), "{context}");
    drop(stores);
    let again = recover(&mut disks.open()).expect("the second start finds everything complete");
    assert!(!again.finished_install, "{context}");
    Found { had_old_state, had_old_log }
}

/// Terms never decrease along the log, so no entry of an older term can follow the snapshot.
#[test]
fn a_write_of_an_older_term_after_the_snapshot_fails_as_rejected() {
    let mut workers = Workers::new(&disks_behind(1));
    let waiter = Waiter { ticket: Ticket(1), call: CallId(1) };
    let position = LogId::new(1, COVERED + 5);
    workers.inboxes.apply.items.push_front(ApplyItem::Await(waiter, WaitTarget::LogId(position)));
    let mut random = Random::new(1);
    while workers.run_worker(&mut random).expect("run worker") {}
    let results: Vec<_> =
        workers.out.outgoing.responses.into_iter().map(|response| response.result).collect();
    assert_eq!(results, [Err(RequestError::Rejected(RejectReason::Replaced))]);
}

#[test]
fn a_crash_after_any_worker_run_leaves_the_old_data_or_the_new() {
    let with_old_state: u64 = (0..30).map(|seed| crash_after_each_run(seed, false)).sum();
    assert!(with_old_state >= 30, "crashes before the state was replaced: {with_old_state}");
}

/// The same, with an in-memory state that a crash wipes.
#[test]
fn a_crash_that_deletes_the_state_leaves_the_old_data_or_the_new() {
    (0..30).for_each(|seed| _ = crash_after_each_run(seed, true));
}

/// Returns how many times recovery found a new log and an old state.
fn crash_after_each_run(seed: u64, loses_state: bool) -> u64 {
    let mut with_old_state = 0;
    for crash_after in 0.. {
        let mut disks = disks_behind(seed);
        let mut workers = Workers::new(&disks);
        let mut random = Random::new(seed);
        let mut runs = 0;
        while runs < crash_after && workers.run_worker(&mut random).expect("run worker") {
            runs += 1;
        }
        let acknowledged = workers.acknowledged();
        let over = workers.is_over();
        drop(workers);
        disks.restart();
        if loses_state {
            disks.state = MemoryDisk::new();
        }
        let context = format!("seed {seed}, crash after run {runs}");
        let Found { had_old_state, .. } = check(&disks, acknowledged, &context);
        assert!(!(had_old_state && over) || loses_state, "{context}: the new state is lost");
        with_old_state += u64::from(had_old_state);
        if runs < crash_after {
            assert!(over, "{context}: all runs complete the installation");
            break;
        }
    }
    with_old_state
}

/// Repeats an installation, failing a disk at its first operation, then at its second, and so on.
/// Returns how many times the next start had to reset the log.
fn fail_at_each_operation(fail: impl Fn(&Disks, u64)) -> u64 {
    let mut resets = 0;
    for operation in 1..200 {
        let mut disks = disks_behind(operation);
        let mut workers = Workers::new(&disks);
        fail(&disks, operation);
        let mut random = Random::new(operation);
        let ended = loop {
            match workers.run_worker(&mut random) {
                Ok(true) => {}
                Ok(false) => break true,
                Err(_) => break false,
            }
        };
        let acknowledged = workers.acknowledged();
        drop(workers);
        disks.restart();
        let Found { had_old_log, .. } =
            check(&disks, acknowledged, &format!("operation {operation}"));
        resets += u64::from(had_old_log);
        if ended {
            return resets;
        }
    }
    panic!("the installation never completed");
}

#[test]
fn a_crash_at_any_operation_of_the_snapshot_store_can_be_recovered() {
    fail_at_each_operation(|disks, operation| {
        let before = disks.snapshots.counters().operations;
        disks.snapshots.crash_at(Some(before + operation));
    });
}

#[test]
fn a_start_completes_an_installation_that_crashed_before_the_log_was_reset() {
    let resets = fail_at_each_operation(|disks, operation| {
        disks.log.crash_at(Some(disks.log.writes() + operation));
    });
    assert!(resets > 0, "no crash came between the steps");
}
