//! Runs the conformance suites on this crate's stores. For the RocksDB state store, see
//! `rocksdb_state.rs`.

use std::sync::Arc;

use balsa_raft_core::{NodeId, SnapshotMeta};
use balsa_raft_storage::files::{Files, OsFiles};
use balsa_raft_storage::memory::{MemoryDisk, MemoryFiles, MemoryLog, MemoryLogDisk, MemoryState};
use balsa_raft_storage::segments::{SegmentLog, SegmentsConfig};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::conformance::{
    LogFixture, SnapshotFixture, StateFixture, log_store, log_store_with_seeds, snapshot_store,
    snapshot_store_with_seeds, state_store_with_seeds,
};
use balsa_raft_storage::testing::{Failure, Outage, SimFiles};
use balsa_raft_storage::{LogStore, SnapshotStore, StateStore, StorageError};

use crate::support::{TempDir, temp_dir};

/// Segments on simulated files, short enough that each run needs many of them.
struct SimSegments {
    files: SimFiles,
    outage: Outage,
    seed: u64,
}

impl LogFixture for SimSegments {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        // Each start needs a fresh seed, because segment ids are derived from it.
        self.seed += 1_000_000;
        let mut config = SegmentsConfig::new(NodeId(1), 7, self.seed, bootstrap.clone());
        config.segment_bytes = 8 * 1024;
        Ok(Box::new(SegmentLog::open(Arc::new(self.files.clone()), config)?))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.files.crash_at(Some(self.files.counters().operations + operation));
        true
    }

    fn fail_at(&mut self, operation: u64) -> bool {
        self.files.fail_at(self.files.counters().operations + operation, Failure::Device);
        true
    }

    fn restart(&mut self) {
        self.files = self.files.restart(self.outage);
    }
}

fn sim_segments(outage: Outage) -> impl FnMut(u64) -> Box<dyn LogFixture> {
    move |seed| Box::new(SimSegments { files: SimFiles::new(seed), outage, seed })
}

#[test]
fn the_segmented_log_passes_all_checks_when_the_power_fails() {
    log_store_with_seeds(4, &mut sim_segments(Outage::PowerLoss));
}

#[test]
fn the_segmented_log_passes_all_checks_when_the_process_is_killed() {
    log_store_with_seeds(3, &mut sim_segments(Outage::Kill));
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn the_segmented_log_passes_all_checks_long() {
    log_store(&mut sim_segments(Outage::PowerLoss));
    log_store(&mut sim_segments(Outage::Kill));
}

/// Segments on real files.
struct OsSegments {
    directory: TempDir,
    seed: u64,
}

impl LogFixture for OsSegments {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        // Each start needs a fresh seed, because segment ids are derived from it.
        self.seed += 1_000_000;
        let files = OsFiles::new(self.directory.path()).expect("open directory");
        let mut config = SegmentsConfig::new(NodeId(1), 7, self.seed, bootstrap.clone());
        config.segment_bytes = 64 * 1024;
        Ok(Box::new(SegmentLog::open(Arc::new(files), config)?))
    }

    fn crash_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn fail_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {}
}

#[test]
fn the_segmented_log_passes_all_checks_on_real_files() {
    check_segments_on_real_files(1);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn the_segmented_log_passes_all_checks_on_real_files_long() {
    check_segments_on_real_files(12);
}

fn check_segments_on_real_files(seeds: u64) {
    log_store_with_seeds(seeds, &mut |seed| {
        let directory = temp_dir();
        Box::new(OsSegments { directory, seed })
    });
}

struct MemoryLogs {
    disk: MemoryLogDisk,
}

impl LogFixture for MemoryLogs {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        Ok(Box::new(MemoryLog::open(&self.disk, bootstrap.clone())))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.disk.crash_at(Some(self.disk.writes() + operation));
        true
    }

    fn fail_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {
        self.disk.restart();
    }
}

#[test]
fn the_in_memory_log_passes_all_checks() {
    log_store(&mut |_| Box::new(MemoryLogs { disk: MemoryLogDisk::new() }));
}

struct MemoryStates {
    disk: MemoryDisk,
}

impl StateFixture for MemoryStates {
    fn open(&mut self, keyspaces: &[&str]) -> Result<Box<dyn StateStore>, StorageError> {
        Ok(Box::new(MemoryState::open(&self.disk, keyspaces)?))
    }

    fn restart(&mut self) {
        self.disk.restart();
    }

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        let files = Arc::new(SimFiles::new(1));
        Arc::new(FileSnapshots::open(files).expect("open new store"))
    }
}

#[test]
fn the_in_memory_state_passes_all_checks() {
    check_memory_state(10);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn the_in_memory_state_passes_all_checks_long() {
    check_memory_state(30);
}

fn check_memory_state(seeds: u64) {
    state_store_with_seeds(seeds, &mut |_| Box::new(MemoryStates { disk: MemoryDisk::new() }));
    state_store_with_seeds(seeds, &mut |seed| {
        Box::new(MemoryStates { disk: MemoryDisk::with_seed(seed) })
    });
}

struct Snapshots {
    files: SimFiles,
    outage: Outage,
}

impl SnapshotFixture for Snapshots {
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(FileSnapshots::open(Arc::new(self.files.clone()))?))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.files.crash_at(Some(self.files.counters().operations + operation));
        true
    }

    fn restart(&mut self) {
        self.files = self.files.restart(self.outage);
    }
}

#[test]
fn the_snapshot_store_passes_all_checks_when_the_power_fails_or_the_process_is_killed() {
    check_snapshots(3);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn the_snapshot_store_passes_all_checks_long() {
    check_snapshots(10);
}

fn check_snapshots(seeds: u64) {
    for outage in [Outage::PowerLoss, Outage::Kill] {
        snapshot_store_with_seeds(seeds, &mut |seed| {
            Box::new(Snapshots { files: SimFiles::new(seed), outage })
        });
    }
}

struct OsSnapshots {
    directory: TempDir,
}

impl SnapshotFixture for OsSnapshots {
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        let files: Arc<dyn Files> =
            Arc::new(OsFiles::new(self.directory.path()).expect("open directory"));
        Ok(Arc::new(FileSnapshots::open(files)?))
    }

    fn crash_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {}
}

#[test]
fn the_snapshot_store_passes_all_checks_on_real_files() {
    snapshot_store(&mut |_| Box::new(OsSnapshots { directory: temp_dir() }));
}

struct MemorySnapshots(MemoryFiles);

impl SnapshotFixture for MemorySnapshots {
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(FileSnapshots::open(self.0.directory("snapshots").expect("create directory"))?))
    }

    fn crash_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {}
}

#[test]
fn the_snapshot_store_passes_all_checks_on_in_memory_files() {
    snapshot_store(&mut |_| Box::new(MemorySnapshots(MemoryFiles::new())));
}

#[cfg(feature = "rocksdb")]
mod on_rocksdb {
    use balsa_raft_core::{Entry, EntryKind, Index, LogId, Term};
    use balsa_raft_storage::LogWrite;
    use balsa_raft_storage::rocksdb::{RocksLog, RocksLogConfig};
    use balsa_testkit::wait::until_blocking;

    use super::*;

    struct RocksLogs {
        directory: TempDir,
    }

    impl LogFixture for RocksLogs {
        fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
            let mut config = RocksLogConfig::new(NodeId(1), 7, 42, bootstrap.clone());
            // A small memtable, so that flushes are frequent.
            config.write_buffer_bytes = 64 * 1024;
            Ok(Box::new(RocksLog::open(self.directory.path(), config)?))
        }

        fn crash_at(&mut self, _operation: u64) -> bool {
            false
        }

        fn fail_at(&mut self, _operation: u64) -> bool {
            false
        }

        fn restart(&mut self) {}
    }

    #[test]
    fn the_rocksdb_log_passes_all_checks() {
        check_log(1);
    }

    #[test]
    #[ignore = "more seeds; run by `make test-long`"]
    fn the_rocksdb_log_passes_all_checks_long() {
        check_log(12);
    }

    #[test]
    fn the_rocksdb_log_recovers_its_commit_index() {
        let mut logs = RocksLogs { directory: temp_dir() };
        let mut log = logs.open(&SnapshotMeta::default()).expect("open the log");
        (1..=3).for_each(|index| append(&mut *log, index));
        log.note_committed(Index(2)).and_then(|()| log.idle()).expect("record the index");
        drop(log);

        let log = logs.open(&SnapshotMeta::default()).expect("open the log again");
        assert_eq!(log.recovered().committed, Index(2));
    }

    /// A node whose disk is full purges its log, and then writes nothing more.
    #[test]
    fn the_rocksdb_log_frees_purged_entries_without_further_writes() {
        let mut logs = RocksLogs { directory: temp_dir() };
        let mut log = logs.open(&SnapshotMeta::default()).expect("open the log");
        (1..=40).for_each(|index| append(&mut *log, index));
        assert!(log.size_bytes() > 30 * ENTRY_BYTES);

        let purged = SnapshotMeta { position: LogId::new(1, 39), ..SnapshotMeta::default() };
        log.write(&[LogWrite::Purge(purged)]).expect("purge the log");
        until_blocking("a small log", || log.size_bytes() < 10 * ENTRY_BYTES);
        assert_eq!(log.reader().read(Index(40), Index(u64::MAX), 0).expect("read").len(), 1);
    }

    const ENTRY_BYTES: u64 = 8 * 1024;

    fn append(log: &mut dyn LogStore, index: u64) {
        let entry = Entry {
            term: Term(1),
            index: Index(index),
            kind: EntryKind::COMMAND,
            format: 1,
            payload: vec![7; ENTRY_BYTES as usize].into(),
            request: None,
        };
        log.write(&[LogWrite::Append(vec![entry])]).expect("append an entry");
    }

    fn check_log(seeds: u64) {
        log_store_with_seeds(seeds, &mut |_| Box::new(RocksLogs { directory: temp_dir() }));
    }
}
