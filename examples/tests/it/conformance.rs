//! Runs the conformance suites on the custom components, and checks that the suites detect a
//! missing fsync.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use balsa_raft_core::{NodeId, SnapshotMeta};
use balsa_raft_storage::files::{File, Files, Lock};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::conformance::{
    LogFixture, MachineFixture, log_store, state_machine,
};
use balsa_raft_storage::testing::{Failure, Outage, SimFiles};
use balsa_raft_storage::{
    LogDirectory, LogFactory, LogStore, RawStateMachine, SnapshotStore, StorageError,
};
use bytes::Bytes;
use custom_storage::{Counters, FileLogFactory, counters};

/// A simulated disk.
struct Disk {
    files: SimFiles,
    outage: Outage,
    /// Whether directory syncs are no-ops.
    skips_dir_syncs: bool,
}

impl Disk {
    fn new(seed: u64, outage: Outage) -> Disk {
        Disk { files: SimFiles::new(seed), outage, skips_dir_syncs: false }
    }

    fn without_dir_syncs(seed: u64) -> Disk {
        Disk { skips_dir_syncs: true, ..Disk::new(seed, Outage::PowerLoss) }
    }

    fn files(&self) -> Arc<dyn Files> {
        let files = self.files.clone();
        if self.skips_dir_syncs {
            Arc::new(FilesWithoutDirectorySync(files))
        } else {
            Arc::new(files)
        }
    }
}

/// Simulated files whose [`Files::sync_dir`] does nothing.
struct FilesWithoutDirectorySync(SimFiles);

impl Files for FilesWithoutDirectorySync {
    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        self.0.is_same_file(one, other)
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn describe(&self, name: &str) -> String {
        self.0.describe(name)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        self.0.open(name)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.0.create_dir(name)
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        self.0.directory(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn remove_dir(&self, name: &str) -> io::Result<()> {
        self.0.remove_dir(name)
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        self.0.list(name)
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        self.0.lock(name)
    }

    fn real_path(&self, name: &str) -> Option<PathBuf> {
        self.0.real_path(name)
    }
}

fn open_log(
    files: Arc<dyn Files>,
    bootstrap: &SnapshotMeta,
) -> Result<Box<dyn LogStore>, StorageError> {
    let create = |directory: &mut LogDirectory| FileLogFactory.create(directory, bootstrap);
    FileLogFactory.open(LogDirectory::open(files, NodeId(1), 1, 1, create)?)
}

impl LogFixture for Disk {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        open_log(self.files(), bootstrap)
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

impl MachineFixture for Disk {
    type Machine = Counters;

    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Counters, StorageError> {
        Counters::open(self.files(), bootstrap.clone())
    }

    fn restart(&mut self) {
        self.files = self.files.restart(self.outage);
    }

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        let directory = self.files.directory("snapshots").expect("create directory");
        Arc::new(FileSnapshots::open(directory).expect("open snapshot store"))
    }

    fn command(&self, number: u64) -> (u8, Bytes) {
        let name = ["pears", "plums", "quinces"][number as usize % 3];
        // Some of them overflow, and some are invalid.
        let payload = match number % 10 {
            0 => counters::add(name, u64::MAX),
            1 => Bytes::from_static(b"?"),
            _ => counters::add(name, number),
        };
        (counters::FORMAT, payload)
    }

    fn digest(&self, machine: &Counters) -> Vec<u8> {
        let reader = machine.reader();
        ["pears", "plums", "quinces"].map(|name| reader.get(name).to_le_bytes()).concat()
    }
}

#[test]
fn the_log_conforms_when_the_power_fails() {
    log_store(&mut |seed| Box::new(Disk::new(seed, Outage::PowerLoss)));
}

#[test]
fn the_log_conforms_when_the_process_is_killed() {
    log_store(&mut |seed| Box::new(Disk::new(seed, Outage::Kill)));
}

#[test]
fn the_counters_conform_when_the_power_fails() {
    state_machine(&mut |seed| Disk::new(seed, Outage::PowerLoss));
}

#[test]
fn the_counters_conform_when_the_process_is_killed() {
    state_machine(&mut |seed| Disk::new(seed, Outage::Kill));
}

// A failed suite panics with the seed of the failed run.
#[test]
#[should_panic(expected = "seed")]
fn the_suite_detects_a_log_that_never_syncs_its_directory() {
    log_store(&mut |seed| Box::new(Disk::without_dir_syncs(seed)));
}

#[test]
#[should_panic(expected = "seed")]
fn the_suite_detects_counters_that_never_sync_their_directory() {
    state_machine(&mut Disk::without_dir_syncs);
}

#[test]
fn each_flipped_byte_of_a_file_is_found() {
    let bootstrap = SnapshotMeta::default();
    let files = SimFiles::new(1);
    let mut log = open_log(Arc::new(files.clone()), &bootstrap).expect("open store");
    log.write(&[balsa_raft_storage::LogWrite::HardState(balsa_raft_core::HardState::default())])
        .expect("write to log");
    let mut counters =
        Counters::open(Arc::new(files.clone()), bootstrap.clone()).expect("open store");
    counters.flush().expect("flush state");
    drop(log);
    for name in ["log", "counters"] {
        let bytes = files.contents(name).expect("read file");
        for (offset, byte) in bytes.iter().enumerate() {
            files.damage(name, offset as u64, &[byte ^ 1]).expect("overwrite file");
            let files: Arc<dyn Files> = Arc::new(files.clone());
            let error = match name {
                "log" => open_log(files, &bootstrap).err(),
                _ => Counters::open(files, bootstrap.clone()).err(),
            };
            let is_reported = matches!(error, Some(StorageError::Corrupt { .. }));
            assert!(is_reported, "byte {offset} of {name}: {error:?}");
        }
        files.damage(name, 0, &bytes).expect("overwrite file");
    }
}
