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
//! The new memtables must not be flushed before the capture. These operations therefore capture
//! first: a commit that might fill a memtable, a flush, a manual compaction, and the next pin.
//! During a manual compaction, a state is captured as soon as it is pinned.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rocksdb::checkpoint::Checkpoint as RocksDbCheckpoint;

use super::database::{self, Database, RocksView, invalid_input};
use super::directory::{self, Directory, failed};
use super::options::StoreOptions;
use crate::error::StorageError;
use crate::snapshot_store::SnapshotSink;
use crate::state_store::{Checkpoint, StateView};

/// How often to poll for the flush to finish. RocksDB has no notification for it.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// RocksDB flushes before a checkpoint unless its WAL is smaller than this. The new memtables must
/// not be flushed.
const NEVER_FLUSH: u64 = u64::MAX;

/// The state as of a given commit, to be captured later.
pub(super) struct PinnedState {
    database: Arc<Database>,
    /// The directory for the captured files.
    target: PathBuf,
    /// The number of failed flushes and compactions when the state was pinned.
    errors_before: u64,
    capture_state: Mutex<Capture>,
}

enum Capture {
    Pending,
    Captured(Directory),
    Failed(StorageError),
    Taken,
}

impl PinnedState {
    /// Pins the current state. Must not run concurrently with a commit. With `wait`, blocks until
    /// the memtables are flushed.
    pub(super) fn new(
        database: Arc<Database>,
        target: PathBuf,
        wait: bool,
    ) -> Result<PinnedState, StorageError> {
        let errors_before = database.background_errors()?;
        database.flush(wait)?;
        Ok(PinnedState {
            database,
            target,
            errors_before,
            capture_state: Mutex::new(Capture::Pending),
        })
    }

    /// Captures the state. Idempotent.
    pub(super) fn capture(&self) {
        drop(self.captured());
    }

    /// Captures the state if necessary, and returns the directory with its files.
    pub(super) fn take(&self) -> Result<Directory, StorageError> {
        match std::mem::replace(&mut *self.captured(), Capture::Taken) {
            Capture::Captured(directory) => Ok(directory),
            Capture::Failed(error) => Err(error),
            Capture::Pending | Capture::Taken => {
                let what = "a checkpoint can be written only once".to_owned();
                Err(invalid_input("capture", &self.target, what))
            }
        }
    }

    /// Captures the state if necessary, and returns the result.
    fn captured(&self) -> MutexGuard<'_, Capture> {
        let mut capture_state = self.capture_state.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*capture_state, Capture::Pending) {
            *capture_state = match self.link_files() {
                Ok(directory) => Capture::Captured(directory),
                Err(error) => Capture::Failed(error),
            };
        }
        capture_state
    }

    fn link_files(&self) -> Result<Directory, StorageError> {
        while self.database.immutable_memtables()? > 0 {
            if self.database.background_errors()? > self.errors_before {
                let what =
                    "its memtables could not be flushed; see RocksDB's LOG file there".to_owned();
                return Err(invalid_input("flush", self.database.directory(), what));
            }
            std::thread::sleep(POLL_INTERVAL);
        }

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
        let captured = self.pin.take()?;
        let files = files_of(captured.path())?;

        let written = match sink.directory() {
            Some(target) => {
                for name in &files {
                    directory::relocate(&captured.path().join(name), &target.join(name))?;
                }
                directory::sync(&target)?;
                Directory::new(target)
            }
            None => {
                for name in &files {
                    stream(&captured.path().join(name), name, sink)?;
                }
                captured
            }
        };

        let database = Database::open_read_only(written, &self.names, &self.setup)?;
        Ok(Arc::new(RocksView::new(Arc::new(database))))
    }
}

/// The files of a captured state, excluding the WAL, which is always empty.
fn files_of(captured: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = directory::list(captured)?;
    names.retain(|name| !name.ends_with(".log"));
    Ok(names)
}

/// Copies a file into the sink.
fn stream(path: &Path, name: &str, sink: &mut dyn SnapshotSink) -> Result<(), StorageError> {
    sink.begin_file(name)?;
    let mut file = File::open(path).map_err(|error| failed("open", path, error))?;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match file.read(&mut buffer).map_err(|error| failed("read", path, error))? {
            0 => return Ok(()),
            length => sink.write(&buffer[..length])?,
        }
    }
}
