//! The `progress` file, which records how far the log is known to be synced and committed.
//!
//! ```text
//!   synced u64   committed u64   checksum u32
//! ```
//!
//! `synced` is the sequence number of the last group of writes (or frame) that is known to be
//! synced. `committed` is a log index. The checksum is the CRC-32C of the directory's storage id
//! and these two numbers. All integers are little-endian.
//!
//! The file is written after each fsync of the log, but is never synced itself. After a crash its
//! numbers may be stale, but they are still valid lower bounds. The file is ignored if its checksum
//! does not match.
//!
//! The file is separate from the log's data, so that corruption of the log's tail cannot also destroy
//! the evidence that the tail existed.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use balsa_raft_core::Index;

use crate::error::StorageError;
use crate::files::bad_sectors::is_bad_sector;
use crate::files::{File, Files};

const FILE_NAME: &str = "progress";
const LENGTH: usize = 20;

/// The open file and its contents.
pub(crate) struct ProgressFile {
    file: Option<Arc<dyn File>>,
    storage_id: u64,
    current: LogProgress,
    /// Whether the file has a bad sector. Overwriting part of that sector would fail too, so the
    /// next update replaces the file.
    is_unreadable: bool,
}

/// Lower bounds on how far the log is synced and committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogProgress {
    /// All frames or groups up to this number are synced.
    pub(crate) synced: u64,
    /// All entries up to this index are committed and synced.
    pub(crate) committed: Index,
}

impl ProgressFile {
    /// Opens the file if it exists. A corrupt or incomplete file is treated as empty.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    pub(crate) fn open(files: &dyn Files, storage_id: u64) -> Result<ProgressFile, StorageError> {
        let failed = |error| StorageError::io("read", files.describe(FILE_NAME), error);
        let file = match files.open(FILE_NAME) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(failed(error)),
        };
        let found = file.as_ref().map_or(Ok(None), |file| read(file.as_ref(), storage_id));
        let is_unreadable = found.as_ref().is_err_and(is_bad_sector);
        let current = if is_unreadable { None } else { found.map_err(failed)? };
        Ok(ProgressFile { file, storage_id, current: current.unwrap_or_default(), is_unreadable })
    }

    /// Durably removes the file. A missing file counts as no progress: both numbers are 0.
    pub(crate) fn remove(files: &dyn Files) -> Result<(), StorageError> {
        let removed = files.remove(FILE_NAME).and_then(|()| files.sync_dir(""));
        removed.map_err(|error| StorageError::io("remove", files.describe(FILE_NAME), error))
    }

    /// Records the same progress in a new file, after this one was deleted or replaced.
    pub(crate) fn recreate(&self, files: &dyn Files) -> Result<ProgressFile, StorageError> {
        let mut new = ProgressFile::open(files, self.storage_id)?;
        if new.file.is_some() {
            ProgressFile::remove(files)?;
            new = ProgressFile::open(files, self.storage_id)?;
        }
        new.raise(files, self.current)?;
        Ok(new)
    }

    /// The recorded progress.
    pub(crate) fn current(&self) -> LogProgress {
        self.current
    }

    /// Records progress. Neither value ever decreases.
    pub(crate) fn raise(
        &mut self,
        files: &dyn Files,
        later: LogProgress,
    ) -> Result<(), StorageError> {
        let synced = self.current.synced.max(later.synced);
        let committed = self.current.committed.max(later.committed);
        let progress = LogProgress { synced, committed };
        if progress == self.current {
            return Ok(());
        }

        let failed = |error| StorageError::io("write", files.describe(FILE_NAME), error);
        if std::mem::take(&mut self.is_unreadable) {
            self.file = None;
            files.remove(FILE_NAME).map_err(failed)?;
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(files.create(FILE_NAME).map_err(failed)?),
        };

        file.write_at(0, &encode(self.storage_id, progress)).map_err(failed)?;
        self.current = progress;
        Ok(())
    }
}

fn read(file: &dyn File, storage_id: u64) -> io::Result<Option<LogProgress>> {
    if file.length()? != LENGTH as u64 {
        return Ok(None);
    }

    let mut found = [0; LENGTH];
    file.read_at(0, &mut found)?;
    let (synced, rest) = found.split_first_chunk::<8>().expect("the file has 20 bytes");
    let (committed, _) = rest.split_first_chunk::<8>().expect("the file has 20 bytes");
    let progress = LogProgress {
        synced: u64::from_le_bytes(*synced),
        committed: Index(u64::from_le_bytes(*committed)),
    };
    Ok((encode(storage_id, progress) == found).then_some(progress))
}

fn encode(storage_id: u64, progress: LogProgress) -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    bytes[..8].copy_from_slice(&progress.synced.to_le_bytes());
    bytes[8..16].copy_from_slice(&progress.committed.0.to_le_bytes());
    let sum = crc32c::crc32c_append(crc32c::crc32c(&storage_id.to_le_bytes()), &bytes[..16]);
    bytes[16..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Outage, SimFiles};

    fn progress(synced: u64, committed: u64) -> LogProgress {
        LogProgress { synced, committed: Index(committed) }
    }

    #[test]
    fn progress_only_advances_and_is_recovered_unless_corrupt() {
        let files = SimFiles::new(1);
        let mut file = ProgressFile::open(&files, 7).unwrap();
        assert_eq!(file.current(), progress(0, 0));
        for (later, current) in [((5, 0), (5, 0)), ((3, 4), (5, 4)), ((9, 2), (9, 4))] {
            file.raise(&files, progress(later.0, later.1)).unwrap();
            assert_eq!(file.current(), progress(current.0, current.1));
        }
        files.crash();
        let files = files.restart(Outage::Kill);
        assert_eq!(ProgressFile::open(&files, 7).unwrap().current(), progress(9, 4));
        let found = ProgressFile::open(&files, 8).unwrap().current();
        assert_eq!(found, progress(0, 0), "the file of another directory is ignored");
        files.damage(FILE_NAME, 2, b"x").unwrap();
        assert_eq!(ProgressFile::open(&files, 7).unwrap().current(), progress(0, 0));
        files.damage(FILE_NAME, 19, b"longer").unwrap();
        assert_eq!(ProgressFile::open(&files, 7).unwrap().current(), progress(0, 0));
    }
}
