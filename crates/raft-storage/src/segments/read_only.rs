//! Reads a log without repairing it.

use std::sync::Arc;

use super::progress::{Progress, ProgressFile};
use super::reader::SharedIndex;
use super::recovery::{self, Recovered};
use crate::directory::{self, DirectoryId};
use crate::error::StorageError;
use crate::files::{Files, Lock};
use crate::log_store::{LogReader, RecoveredLog};

/// The log that [`SegmentLog::open`](super::SegmentLog::open) would recover. A torn last group is
/// skipped instead of truncated. The directory is locked until this value is dropped.
pub struct ReadOnlyLog {
    /// The owner of the directory.
    pub id: DirectoryId,
    /// The hard state, the shape of the log and the recorded commit index.
    pub recovered: RecoveredLog,
    /// Reads the entries.
    pub reader: Arc<dyn LogReader>,
    _lock: Box<dyn Lock>,
}

impl ReadOnlyLog {
    /// Reads and checks the log in a directory; `None` if there is none.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use or has an unsupported format.
    /// [`StorageError::Corrupt`] or [`StorageError::BrokenLog`] if data that may have been synced is
    /// missing or corrupt. [`StorageError::Io`] if a read fails.
    pub fn open(files: &dyn Files) -> Result<Option<ReadOnlyLog>, StorageError> {
        let lock = directory::lock(files)?;
        let Some(id) = DirectoryId::read(files)? else { return Ok(None) };
        let Progress { synced, committed } = ProgressFile::open(files, id.storage_id)?.current();
        let (Recovered { hard_state, log, index, cut_off_bytes, .. }, _) =
            recovery::scan(files, id.storage_id, synced)?;

        let committed = committed.clamp(log.base().index, log.last().index);
        Ok(Some(ReadOnlyLog {
            id,
            recovered: RecoveredLog { hard_state, log, committed, cut_off_bytes },
            reader: Arc::new(SharedIndex::new(index)),
            _lock: lock,
        }))
    }
}
