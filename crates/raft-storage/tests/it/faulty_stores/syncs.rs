//! Stores that skip an fsync.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use balsa_raft_core::{NodeId, SnapshotMeta};
use balsa_raft_storage::files::{File, Files, Lock};
use balsa_raft_storage::segments::{SegmentLog, SegmentsConfig};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::conformance::{
    LogFixture, SnapshotFixture, log_store_with_seeds, snapshot_store_with_seeds,
};
use balsa_raft_storage::testing::{Outage, SimFiles};
use balsa_raft_storage::{LogStore, SnapshotStore, StorageError};

/// Files on which the syncs of files, or of directories, can be turned into no-ops.
#[derive(Clone)]
struct FilesWithoutSync {
    files: SimFiles,
    syncs_files: bool,
    syncs_dirs: bool,
}

impl Files for FilesWithoutSync {
    fn describe(&self, name: &str) -> String {
        self.files.describe(name)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(FileWithoutSync { file: self.files.create(name)?, syncs: self.syncs_files }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(FileWithoutSync { file: self.files.open(name)?, syncs: self.syncs_files }))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.files.create_dir(name)
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        self.files.directory(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn remove_dir(&self, name: &str) -> io::Result<()> {
        self.files.remove_dir(name)
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        self.files.is_same_file(one, other)
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        if self.syncs_dirs { self.files.sync_dir(name) } else { Ok(()) }
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        self.files.list(name)
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        self.files.lock(name)
    }

    fn real_path(&self, name: &str) -> Option<PathBuf> {
        self.files.real_path(name)
    }
}

struct FileWithoutSync {
    file: Arc<dyn File>,
    syncs: bool,
}

impl File for FileWithoutSync {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, bytes)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.file.preallocate(length)
    }

    fn sync(&self) -> io::Result<()> {
        if self.syncs { self.file.sync() } else { Ok(()) }
    }

    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }
}

impl FilesWithoutSync {
    fn new(seed: u64, syncs_files: bool, syncs_dirs: bool) -> FilesWithoutSync {
        FilesWithoutSync { files: SimFiles::new(seed), syncs_files, syncs_dirs }
    }

    fn schedule_crash(&self, operation: u64) -> bool {
        self.files.crash_at(Some(self.files.counters().operations + operation));
        true
    }
}

impl LogFixture for FilesWithoutSync {
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError> {
        let seed = self.files.counters().operations;
        let mut config = SegmentsConfig::new(NodeId(1), 7, seed, bootstrap.clone());
        config.segment_bytes = 8 * 1024;
        Ok(Box::new(SegmentLog::open(Arc::new(self.clone()), config)?))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.schedule_crash(operation)
    }

    fn fail_at(&mut self, _operation: u64) -> bool {
        false
    }

    fn restart(&mut self) {
        self.files = self.files.restart(Outage::PowerLoss);
    }
}

impl SnapshotFixture for FilesWithoutSync {
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(FileSnapshots::open(Arc::new(self.clone()))?))
    }

    fn crash_at(&mut self, operation: u64) -> bool {
        self.schedule_crash(operation)
    }

    fn restart(&mut self) {
        self.files = self.files.restart(Outage::PowerLoss);
    }
}

/// Shows that the tests below fail because of the missing syncs, not because of the fixture.
#[test]
fn a_store_that_syncs_everything_passes() {
    log_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, true, true)));
    snapshot_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, true, true)));
}

#[test]
#[should_panic]
fn a_log_that_does_not_sync_its_files_is_caught() {
    log_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, false, true)));
}

#[test]
#[should_panic]
fn a_log_that_does_not_sync_its_directory_is_caught() {
    log_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, true, false)));
}

#[test]
#[should_panic]
fn snapshots_whose_files_are_not_synced_are_caught() {
    snapshot_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, false, true)));
}

#[test]
#[should_panic]
fn snapshots_whose_directories_are_not_synced_are_caught() {
    snapshot_store_with_seeds(1, &mut |seed| Box::new(FilesWithoutSync::new(seed, true, false)));
}
