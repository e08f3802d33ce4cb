//! Tests recovery from consistent and inconsistent logs, states and snapshots.

use balsa_raft_core::{
    Config, Entry, HardState, Incarnation, Index, LogId, Membership, NodeId, RestoreError,
    SnapshotMeta, Term, Time,
};
use balsa_raft_driver::recovery::{Stores, recover};
use balsa_raft_driver::{Driver, DriverConfig, OpenError, Worker, Workers};
use balsa_raft_storage::memory::MemoryDisk;
use balsa_raft_storage::{LogWrite, RawStateMachine};

use crate::support::disks::Disks;
use crate::support::entry;

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]))
}

fn entries(term: u64, last: u64) -> Vec<Entry> {
    (1..=last).map(|index| entry(term, index, "x")).collect()
}

/// Disks with these writes in the log, and these entries applied and flushed.
fn disks(log: &[LogWrite], applied: &[Entry]) -> Disks {
    let disks = Disks::new(1, bootstrap());
    let mut stores = disks.open();
    let hard_state = LogWrite::HardState(HardState { term: Term(2), vote: None });
    stores.log.write(&[hard_state]).expect("write to store");
    stores.log.write(log).expect("write to store");
    if !applied.is_empty() {
        stores.machine.apply(applied, &|_| true, &mut Vec::new()).expect("apply entries");
    }
    stores.machine.flush().expect("flush state");
    disks
}

/// Takes a snapshot of the applied state.
fn take_snapshot(disks: &Disks) {
    let Stores { mut machine, snapshots, .. } = disks.open();
    let mut sink = snapshots.create().expect("create snapshot");
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    let meta = job.run(sink.as_mut()).expect("write snapshot");
    sink.finish(meta).expect("finish snapshot");
}

fn config() -> DriverConfig {
    DriverConfig::new(Config::new(NodeId(1), Incarnation(1)))
}

fn start(disks: &Disks) -> Result<(), OpenError> {
    start_with(disks, &config())
}

fn start_with(disks: &Disks, config: &DriverConfig) -> Result<(), OpenError> {
    Workers::open(config, disks.open(), Time(0)).map(|_| ())
}

fn purge(index: u64) -> LogWrite {
    LogWrite::Purge(SnapshotMeta { position: LogId::new(1, index), ..bootstrap() })
}

#[test]
fn a_new_node_starts() {
    let disks = Disks::new(1, bootstrap());
    let found = recover(&mut disks.open()).expect("recover stores");
    assert_eq!(found.saved.applied, Index(0));
    assert!(!found.finished_install);
    start(&disks).expect("start driver");
}

#[test]
fn limits_above_the_size_of_a_message_are_rejected() {
    let disks = Disks::new(1, bootstrap());
    let mut largest = config();
    largest.raft.limits.message_entries = 65_536;
    largest.raft.limits.message_bytes = 32 << 20;
    largest.limits.snapshot_chunk_bytes = 4 << 20;
    start_with(&disks, &largest).expect("the largest allowed limits");

    let rejected = |set: fn(&mut DriverConfig)| {
        let mut config = largest.clone();
        set(&mut config);
        start_with(&disks, &config).expect_err("a limit is too large").to_string()
    };
    for (set, words) in [
        (
            (|config| config.raft.limits.message_entries += 1) as fn(&mut DriverConfig),
            "message_entries must be from 1 to 65536, not 65537",
        ),
        (
            |config| config.raft.limits.message_bytes += 1,
            "message_bytes must be from 1 to 33554432, not 33554433",
        ),
        (
            |config| config.limits.snapshot_chunk_bytes += 1,
            "snapshot_chunk_bytes must be from 1 to 4194304, not 4194305",
        ),
        (
            |config| config.limits.snapshot_chunk_bytes = 0,
            "snapshot_chunk_bytes must be from 1 to 4194304, not 0",
        ),
    ] {
        assert_eq!(rejected(set), format!("invalid configuration: {words}"));
    }
}

#[test]
fn the_state_may_be_behind_the_log() {
    let disks = disks(&[LogWrite::Append(entries(1, 50))], &entries(1, 20));
    let found = recover(&mut disks.open()).expect("recover stores");
    assert_eq!(found.saved.applied, Index(20));
    assert_eq!((found.purge_bound.durable, found.purge_bound.snapshot), (Index(20), Index(0)));
    start(&disks).expect("start driver");
}

/// The state may be any number of entries behind. The node must not load them all into memory at
/// once.
#[test]
fn entries_are_read_from_the_log_only_as_fast_as_they_are_applied() {
    let disks = disks(&[LogWrite::Append(entries(1, 1000))], &entries(1, 20));
    let mut config = DriverConfig::new(Config::new(NodeId(1), Incarnation(1)));
    let limits = &mut config.raft.limits;
    (limits.message_bytes, limits.applying_bytes) = (200, 1000);
    let opened = Driver::open(&config, disks.open(), Time(0));
    let mut driver = opened.expect("open driver").0;
    let mut runs = 0;
    while driver.machine().applied().position.index < Index(1000) {
        while let Some(worker) = [Worker::Raft, Worker::Log, Worker::Fetch]
            .into_iter()
            .find(|worker| driver.has_work(*worker, Time(0)))
        {
            driver.run(worker, Time(0)).expect("run worker");
        }
        let applied = driver.machine().applied().position.index.0;
        let applied_bytes = (applied - 20) * entry(1, 1, "x").size();
        let read_bytes = disks.counters.lock().expect("lock mutex").read_bytes;
        // The limits above add up to 1200 bytes.
        assert!(read_bytes <= applied_bytes + 1200, "{read_bytes} bytes, {applied} applied");
        driver.run(Worker::Apply, Time(0)).expect("run worker");
        runs += 1;
    }
    assert!(runs > 20, "{runs} runs");
}

#[test]
fn a_state_ahead_of_its_log_is_rejected() {
    let disks = disks(&[LogWrite::Append(entries(1, 5))], &entries(1, 6));
    let error = start(&disks).expect_err("entry 6 was synced once");
    let expected = RestoreError::StateAheadOfLog { applied: Index(6), last: Index(5) };
    assert!(matches!(&error, OpenError::Restore(found) if *found == expected), "{error}");
    assert!(error.to_string().contains("remove this member and add it again"));
}

#[test]
fn a_log_that_begins_too_late_is_rejected() {
    let disks = disks(&[LogWrite::Append(entries(1, 9)), purge(5)], &entries(1, 3));
    let error = start(&disks).expect_err("entries 4 and 5 are missing");
    let expected = RestoreError::LogBeginsTooLate { applied: Index(3), first: Index(6) };
    assert!(matches!(&error, OpenError::Restore(found) if *found == expected), "{error}");
}

/// This happens after a run with an in-memory state: the state's disk is empty.
#[test]
fn a_state_older_than_the_newest_snapshot_is_replaced_by_it() {
    let mut disks = disks(&[LogWrite::Append(entries(1, 9)), purge(5)], &entries(1, 7));
    take_snapshot(&disks);
    disks.state = MemoryDisk::new();
    for _ in 0..2 {
        let mut stores = disks.open();
        let found = recover(&mut stores).expect("snapshot and log hold everything");
        assert_eq!((found.saved.applied, found.saved.snapshot), (Index(7), Index(7)));
        assert_eq!(found.saved.log.last(), LogId::new(1, 9), "entries 8 and 9 are kept");
        assert_eq!(stores.machine.texts().len(), 7);
        assert!(!found.finished_install && !stores.machine.install_unfinished());
    }
    start(&disks).expect("start driver");
}

/// A crash left the marker of an unfinished installation in the state. The node has since run with
/// another state and written entries after the snapshot.
#[test]
fn an_old_mark_of_an_installation_does_not_delete_later_entries() {
    let disks = disks(&[LogWrite::Append(entries(1, 5))], &entries(1, 5));
    take_snapshot(&disks);
    let mut stores = disks.open();
    let mut snapshot = stores.snapshots.open_newest().expect("open newest snapshot");
    stores.machine.install(snapshot.as_mut()).expect("install snapshot");
    let later = entries(1, 9).split_off(5);
    stores.log.write(&[LogWrite::Append(later)]).expect("write to store");
    drop((snapshot, stores));

    let mut stores = disks.open();
    assert!(stores.machine.install_unfinished());
    let found = recover(&mut stores).expect("recover stores");
    assert_eq!((found.saved.applied, found.saved.log.last().index), (Index(5), Index(9)));
    assert!(!stores.machine.install_unfinished());
    assert_eq!(disks.open_log().recovered().log.last().index, Index(9));
}

#[test]
fn a_log_without_its_snapshot_is_rejected() {
    let log = [LogWrite::Append(entries(1, 9)), purge(5)];
    let without_snapshot = disks(&log, &entries(1, 7));
    let error = start(&without_snapshot).expect_err("entries up to 5 are in no snapshot");
    let expected = RestoreError::NoSnapshotForLog { snapshot: Index(0), base: Index(5) };
    assert!(matches!(&error, OpenError::Restore(found) if *found == expected), "{error}");
    let with_snapshot = disks(&log, &entries(1, 7));
    take_snapshot(&with_snapshot);
    start(&with_snapshot).expect("the snapshot reaches to 7");
}

#[test]
fn a_state_of_another_log_is_rejected() {
    let disks = disks(&[LogWrite::Append(entries(1, 9))], &entries(2, 4));
    let error = start(&disks).expect_err("entry 4 is of term 1");
    let applied = LogId::new(2, 4);
    assert!(
        matches!(error, OpenError::StateOfAnotherLog { applied: found } if found == applied),
        "{error}"
    );
}
