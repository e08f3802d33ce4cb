//! Checkpoints of the state that do not block commits.
//!
//! A RocksDB checkpoint covers only SST files, not the latest commits, which are still in
//! memtables. Checkpointing the state as of a given commit therefore takes three steps:
//!
//! ```text
//!   pin        seal the memtables and start flushing them        the apply thread, fast
//!   commits    go to new memtables                               the apply thread
//!   capture    wait for the flush, then link the SST files       another thread
//! ```
//!
//! The new memtables must not be flushed before the capture, or the checkpoint would include later
//! commits. So every operation that may flush them completes the pending capture first. These
//! operations are a commit that might fill a memtable, an explicit flush, a manual compaction, and
//! the next pin. While a manual compaction is running, a state is captured as soon as it is pinned.
//!
//! Some file systems, such as SMB and many FUSE ones, have no hard links. Copying the files would
//! make the capture slow, and a commit may be waiting for it. On these file systems, the capture
//! only reads the manifest and keeps RocksDB from deleting files. The files are copied later, when
//! the snapshot is written.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use balsa_panics::lock;
use rocksdb::checkpoint::Checkpoint as RocksDbCheckpoint;

use super::database::{self, Database, RocksView, invalid_input};
use super::directory::{self, Directory, failed};
use super::manifest::Manifest;
use super::options::StoreOptions;
use crate::error::StorageError;
use crate::snapshot_store::SnapshotSink;
use crate::state_store::{Checkpoint, StateView};

/// How often to poll for the flush to finish. RocksDB has no notification for it.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The WAL size threshold for creating a checkpoint. RocksDB first flushes its memtables unless its
/// WAL is smaller than this. The maximum value prevents that flush, which would add later commits
/// to the checkpoint.
const NEVER_FLUSH: u64 = u64::MAX;

/// The file that holds the name of a database's manifest. Every RocksDB database has this file.
pub(super) const CURRENT: &str = "CURRENT";

/// How a checkpoint gets the SST files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CaptureMethod {
    Link,
    Copy,
}

/// The state as of a given commit. Its files are collected later, in a step called the *capture*.
pub(super) struct PinnedState {
    database: Arc<Database>,
    /// The directory for the captured files.
    target: PathBuf,
    method: CaptureMethod,
    /// RocksDB's count of failed flushes and compactions when the state was pinned. If the count
    /// rises, the capture stops waiting for the flush and fails.
    errors_before: u64,
    capture_state: Mutex<Capture>,
}

enum Capture {
    Pending,
    Linked(Directory),
    Retained(RetainedFiles),
    Failed(StorageError),
    Taken,
}

impl PinnedState {
    /// Pins the current state. This must not run concurrently with a commit. If `wait` is set, it
    /// blocks until the memtables are flushed.
    pub(super) fn new(
        database: Arc<Database>,
        target: PathBuf,
        method: CaptureMethod,
        wait: bool,
    ) -> Result<PinnedState, StorageError> {
        let errors_before = database.background_errors()?;
        database.flush(wait)?;
        Ok(PinnedState {
            database,
            target,
            method,
            errors_before,
            capture_state: Mutex::new(Capture::Pending),
        })
    }

    /// Waits for the flush and collects the files of the pinned state, unless that was already
    /// done.
    pub(super) fn capture(&self) {
        drop(self.captured());
    }

    /// Captures the state if necessary, and returns the directory with its files.
    pub(super) fn take(&self, sink: &mut dyn SnapshotSink) -> Result<Directory, StorageError> {
        // The lock is released before files are copied, since commits take it too.
        let capture = std::mem::replace(&mut *self.captured(), Capture::Taken);
        match capture {
            Capture::Linked(directory) => Ok(directory),
            Capture::Retained(files) => {
                sink.check_space(files.table_bytes())?;
                files.copy_to(&self.target)
            }
            Capture::Failed(error) => Err(error),
            Capture::Pending | Capture::Taken => {
                let what = "a checkpoint can be written only once".to_owned();
                Err(invalid_input("capture", &self.target, what))
            }
        }
    }

    /// Captures the state if necessary, and returns the result.
    fn captured(&self) -> MutexGuard<'_, Capture> {
        let mut capture_state = lock(&self.capture_state);
        if matches!(*capture_state, Capture::Pending) {
            *capture_state = self.capture_files().unwrap_or_else(Capture::Failed);
        }
        capture_state
    }

    fn capture_files(&self) -> Result<Capture, StorageError> {
        while self.database.immutable_memtables()? > 0 {
            if self.database.background_errors()? > self.errors_before {
                let what =
                    "its memtables could not be flushed; see RocksDB's LOG file there".to_owned();
                return Err(invalid_input("flush", self.database.directory(), what));
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        match self.method {
            CaptureMethod::Link => self.link_files().map(Capture::Linked),
            CaptureMethod::Copy => RetainedFiles::new(&self.database).map(Capture::Retained),
        }
    }

    fn link_files(&self) -> Result<Directory, StorageError> {
        let directory = Directory::temporary(self.target.clone());
        let failed =
            |error| database::failed("take a checkpoint of", self.database.directory(), &error);
        RocksDbCheckpoint::new(self.database.rocks())
            .and_then(|checkpoint| {
                checkpoint.create_checkpoint_with_log_size(&self.target, NEVER_FLUSH)
            })
            .map_err(failed)?;
        Ok(directory)
    }
}

/// A copy of the manifest, and a list of the SST files that the manifest may refer to. RocksDB
/// deletes no files while this value exists.
struct RetainedFiles {
    guard: DeletionGuard,
    manifest_name: String,
    /// The bytes of the manifest. They may end in the middle of a record that a compaction was
    /// writing. RocksDB ignores such a record, as it does after a crash.
    manifest: Vec<u8>,
    /// The names of all SST files in the directory, including obsolete files and files that a
    /// compaction is still writing.
    tables: Vec<String>,
}

impl RetainedFiles {
    fn new(database: &Arc<Database>) -> Result<RetainedFiles, StorageError> {
        let guard = DeletionGuard::new(Arc::clone(database))?;

        let path = database.directory().join(CURRENT);
        let current = fs::read_to_string(&path).map_err(|error| failed("read", &path, error))?;
        let manifest_name = current.trim_end().to_owned();
        let path = database.directory().join(&manifest_name);
        let manifest = fs::read(&path).map_err(|error| failed("read", &path, error))?;

        // List the files after reading the manifest. A file is complete before the manifest names
        // it, so the listing includes every file that the manifest needs.
        let mut tables = directory::list(database.directory())?;
        tables.retain(|name| name.ends_with(".sst"));
        Ok(RetainedFiles { guard, manifest_name, manifest, tables })
    }

    /// The size of the SST files that still exist.
    fn table_bytes(&self) -> u64 {
        let directory = self.guard.0.directory();
        let files = self.tables.iter().filter_map(|name| fs::metadata(directory.join(name)).ok());
        files.map(|file| file.len()).sum()
    }

    /// Copies the manifest and its SST files to a new directory, and syncs the copies.
    fn copy_to(self, target: &Path) -> Result<Directory, StorageError> {
        let database = &self.guard.0;
        fs::create_dir(target).map_err(|error| failed("create", target, error))?;
        let directory = Directory::temporary(target.to_owned());

        write_file(&target.join(&self.manifest_name), &self.manifest)?;
        write_file(&target.join(CURRENT), format!("{}\n", self.manifest_name).as_bytes())?;
        for name in &self.tables {
            let from = database.directory().join(name);
            match directory::copy(&from, &target.join(name)) {
                // RocksDB was already deleting this file when deletions were disabled. If the
                // manifest does need the file, opening the copy fails below.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                copied => copied.map_err(|error| failed("copy", &from, error))?,
            }
        }

        // Only RocksDB can tell which of the files the manifest names.
        let copy = Directory::new(target.to_owned());
        let live = Database::open_read_only(copy, &database.names, &database.setup)?
            .rocks()
            .live_files()
            .map_err(|error| database::failed("query", target, &error))?;
        let live: BTreeSet<_> = live.iter().map(|file| file.name.trim_start_matches('/')).collect();

        for name in directory::list(target)? {
            if name.ends_with(".sst") && !live.contains(name.as_str()) {
                let path = target.join(name);
                fs::remove_file(&path).map_err(|error| failed("remove", &path, error))?;
            }
        }
        Ok(directory)
    }
}

/// Keeps RocksDB from deleting files until it is dropped. RocksDB counts the requests, so several
/// guards may exist at once.
struct DeletionGuard(Arc<Database>);

impl DeletionGuard {
    fn new(database: Arc<Database>) -> Result<DeletionGuard, StorageError> {
        let disabled = database.rocks().disable_file_deletions();
        disabled.map_err(|error| database::failed("retain", database.directory(), &error))?;
        Ok(DeletionGuard(database))
    }
}

impl Drop for DeletionGuard {
    fn drop(&mut self) {
        // On failure, obsolete files are deleted at the next startup.
        let _ = self.0.rocks().enable_file_deletions();
    }
}

/// Creates a file and syncs it.
fn write_file(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let written = File::create_new(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(|error| failed("write", path, error))
}

/// How many bytes are written to the sink at a time.
const BUFFER_BYTES: usize = 256 * 1024;

/// A [`Checkpoint`] of a database.
pub(super) struct RocksCheckpoint {
    pub(super) pin: Arc<PinnedState>,
    pub(super) names: Arc<Vec<String>>,
    pub(super) setup: StoreOptions,
}

impl Checkpoint for RocksCheckpoint {
    fn write(
        self: Box<Self>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        let captured = self.pin.take(sink)?;
        let files = files_of(captured.path())?;
        let manifest = Manifest::read(captured.path())?;

        let written = match sink.directory() {
            Some(target) => {
                for name in &files {
                    directory::relocate(&captured.path().join(name), &target.join(name))?;
                    sink.mark_synced(name);
                    if let Some(checksum) = manifest.checksum(name) {
                        sink.expect_checksum(name, checksum);
                    }
                }
                Directory::new(target)
            }
            None => {
                for name in &files {
                    let checksum = stream(&captured.path().join(name), name, sink)?;
                    if manifest.checksum(name).is_some_and(|expected| expected != checksum) {
                        let file = format!("the state's file {name}");
                        return Err(StorageError::checksum_mismatch(file));
                    }
                }
                captured
            }
        };

        let database = Database::open_read_only(written, &self.names, &self.setup)?;
        Ok(Arc::new(RocksView::new(Arc::new(database))))
    }
}

/// Lists the files of a captured state that belong in a snapshot.
///
/// The WAL is left out because it is always empty. The `OPTIONS` file is left out because nothing
/// reads it. It may also be a hard link to the live database's file, so damage to that one file
/// would affect every new snapshot.
fn files_of(captured: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = directory::list(captured)?;
    names.retain(|name| !name.ends_with(".log") && !name.starts_with("OPTIONS-"));
    Ok(names)
}

/// Copies a file into the sink, and returns its CRC-32C.
fn stream(path: &Path, name: &str, sink: &mut dyn SnapshotSink) -> Result<u32, StorageError> {
    sink.begin_file(name)?;
    let mut file = File::open(path).map_err(|error| failed("open", path, error))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut checksum = 0;
    loop {
        let length = file.read(&mut buffer).map_err(|error| failed("read", path, error))?;
        if length == 0 {
            return Ok(checksum);
        }
        checksum = crc32c::crc32c_append(checksum, &buffer[..length]);
        sink.write(&buffer[..length])?;
    }
}
