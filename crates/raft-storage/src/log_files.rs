//! Checks that a restart would find the files of an open log. Both built-in stores use this.
//!
//! The writer checks the file that it has just synced, and a reader checks all files from time to
//! time. A store may write a lost file again, but only into its own directory: the one whose
//! `identity` and `lock` it has opened. Any other directory at that path is an operator's copy, or
//! belongs to another process.
//!
//! If no data is lost, a missing `lock` is simply taken again, as a restart would do.

use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;

use crate::directory::{self, DirectoryId, LOCK};
use crate::error::StorageError;
use crate::files::tracked::{TrackedFile, displaced, is_missing};
use crate::files::{FileId, Files, Lock};
use crate::log_factory::LogDirectory;
use crate::progress::{LogProgress, ProgressFile};

const IDENTITY: &str = "identity";

/// The files of an open log, as its writer and its readers share them.
pub(crate) struct LogFiles {
    pub(crate) files: Arc<dyn Files>,
    id: DirectoryId,
    tracked: Mutex<Tracked>,
}

/// What the directory of a log must hold.
#[derive(Clone)]
pub(crate) struct Tracked {
    /// The files with entries and votes, from the oldest to the newest.
    pub(crate) data: Vec<TrackedFile>,
    /// The last group that was recorded in the file `progress`.
    synced: u64,
    identity: TrackedFile,
    /// `None` if the file system has locks without files.
    lock: Option<FileId>,
}

/// The writer's access to the [`LogFiles`], which also maintains the file `progress`.
pub(crate) struct LogFilesWriter {
    pub(crate) shared: Arc<LogFiles>,
    /// Whether a write since the last restoration has failed its check.
    pub(crate) is_in_doubt: bool,
    progress: ProgressFile,
    /// The lock that has replaced a deleted one.
    new_lock: Option<Box<dyn Lock>>,
}

impl LogFiles {
    pub(crate) fn tracked(&self) -> MutexGuard<'_, Tracked> {
        lock(&self.tracked)
    }

    /// Returns the data files, so that they can be checked without blocking the writer.
    pub(crate) fn data(&self) -> Vec<TrackedFile> {
        self.tracked().data.clone()
    }

    /// Checks the files other than the data files.
    pub(crate) fn verify_metadata(&self) -> Result<(), StorageError> {
        self.verify_directory()?;
        self.verify_progress()
    }

    /// Checks that the path still leads to the directory that was opened and locked.
    pub(crate) fn verify_directory(&self) -> Result<(), StorageError> {
        self.verify_identity()?;
        self.verify_lock()
    }

    fn verify_identity(&self) -> Result<(), StorageError> {
        let identity = self.tracked().identity.clone();
        identity.verify(&*self.files)
    }

    fn verify_lock(&self) -> Result<(), StorageError> {
        let held = self.tracked().lock;
        if held.is_none() || held == lock_id(&*self.files)? {
            return Ok(());
        }
        Err(displaced(&*self.files, LOCK))
    }

    /// A start does not need this file, but could not notice a lost tail without it.
    fn verify_progress(&self) -> Result<(), StorageError> {
        let synced = self.tracked().synced;
        if ProgressFile::open(&*self.files, self.id.storage_id)?.current().synced >= synced {
            return Ok(());
        }
        Err(StorageError::corrupt(self.files.describe(""), "its file progress is lost or outdated"))
    }
}

impl LogFilesWriter {
    /// Tracks a directory that was just opened, and these data files in it.
    pub(crate) fn new(
        directory: &LogDirectory,
        progress: ProgressFile,
        data: Vec<TrackedFile>,
    ) -> Result<LogFilesWriter, StorageError> {
        let files = Arc::clone(&directory.files);
        let identity = track_identity(&*files)?;
        let synced = progress.current().synced;
        let tracked = Mutex::new(Tracked { data, synced, identity, lock: lock_id(&*files)? });
        let shared = Arc::new(LogFiles { files, id: directory.id, tracked });
        Ok(LogFilesWriter { shared, is_in_doubt: false, progress, new_lock: None })
    }

    /// Records which groups are synced and which entries are committed.
    pub(crate) fn note_progress(&mut self, later: LogProgress) -> Result<(), StorageError> {
        self.progress.raise(&*self.shared.files, later)?;
        self.shared.tracked().synced = self.progress.current().synced;
        Ok(())
    }

    /// Finds out whether a write has failed because the directory is gone.
    pub(crate) fn on_failed_write(&mut self) {
        self.is_in_doubt = self.shared.verify_directory().is_err_and(|error| error.is_damage());
    }

    /// Ends a restoration, once all data files are in place. Returns what else was lost.
    pub(crate) fn restore_metadata(&mut self) -> Result<Option<String>, StorageError> {
        let LogFiles { files, id, .. } = &*self.shared;
        let files = &**files;

        let identity = find_damage(self.shared.verify_identity())?;
        if identity.is_some() {
            // A copy of the identity is as good as the original, but it is never written again.
            if DirectoryId::read(files)? != Some(*id) {
                return Err(displaced(files, IDENTITY));
            }
            let copy = track_identity(files)?;
            self.shared.tracked().identity = copy;
        }

        let lock = find_damage(self.shared.verify_lock())?;
        if lock.is_some() {
            let new_lock = directory::lock(files)?;
            let new_id = lock_id(files)?;
            self.shared.tracked().lock = new_id;
            self.new_lock = Some(new_lock);
        }

        let progress = find_damage(self.shared.verify_progress())?;
        if progress.is_some() {
            self.progress = self.progress.recreate(files)?;
        }

        self.is_in_doubt = false;
        Ok(identity.or(lock).or(progress))
    }
}

/// Returns the damage that a check has found. Fails if the check could not be made.
pub(crate) fn find_damage(check: Result<(), StorageError>) -> Result<Option<String>, StorageError> {
    match check {
        Err(error) if error.is_damage() => Ok(error.damage()),
        check => check.map(|()| None),
    }
}

fn track_identity(files: &dyn Files) -> Result<TrackedFile, StorageError> {
    let file = files.open(IDENTITY);
    let file = file.map_err(|error| StorageError::unreadable(files.describe(IDENTITY), error))?;
    TrackedFile::new(files, IDENTITY.to_owned(), file, 0..=u64::MAX, Some(0))
}

fn lock_id(files: &dyn Files) -> Result<Option<FileId>, StorageError> {
    match files.status(LOCK) {
        Ok(status) => Ok(status.map(|status| status.id)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(StorageError::io("check", files.describe(LOCK), error)),
    }
}
