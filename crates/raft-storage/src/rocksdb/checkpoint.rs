//! Checkpoints of the state, without blocking commits.
//!
//! RocksDB can make a checkpoint only of what is in files, and not of the latest commits, which are
//! in buffers in memory. So a checkpoint of the state after a certain commit has three steps:
//!
//! ```text
//!   pin        close the buffers and begin to write them         the apply thread, quick
//!   commits    go to new buffers                                 the apply thread
//!   capture    wait for the writing, then link the files         another thread
//! ```
//!
//! The new buffers must not be written before the capture. So some operations capture first: a
//! commit that might fill a buffer, a flush, a merge on request, and the next pin. During a merge
//! on request, a state is captured as soon as it is pinned. (A merge is what RocksDB calls a
//! compaction.)

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rocksdb::checkpoint::Checkpoint as RocksDbCheckpoint;

use super::database::{self, Database, RocksView, invalid_input};
use super::directory::{self, Directory, failed};
use super::options::Setup;
use crate::error::StorageError;
use crate::snapshot_store::SnapshotSink;
use crate::state_store::{Checkpoint, StateView};

/// How often to check whether the buffers are written. RocksDB has no notification for it.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// RocksDB flushes before a checkpoint unless its write-ahead log is shorter than this. The new
/// buffers must not be flushed.
const NEVER_FLUSH: u64 = u64::MAX;

/// The state after a certain commit, which is captured later.
pub(super) struct PinnedState {
    database: Arc<Database>,
    /// The directory for the captured files.
    target: PathBuf,
    /// How many flushes and merges had failed when the state was pinned.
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
    /// Pins the current state. No commit may run at the same time. With `wait`, the buffers are
    /// written on return.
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

    /// Captures the state, if that is not done yet.
    pub(super) fn capture(&self) {
        drop(self.captured());
    }

    /// Captures the state, if that is not done yet, and returns the directory with its files.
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

    /// The result of the capture, which this call performs if that is not done yet.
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
        while self.database.waiting_buffers()? > 0 {
            if self.database.background_errors()? > self.errors_before {
                let what = "its buffers could not be written out; RocksDB's journal, the file LOG \
                            beside, says why"
                    .to_owned();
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
    pub(super) setup: Setup,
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

/// The files of a captured state, without RocksDB's write-ahead log, which is always empty.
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
