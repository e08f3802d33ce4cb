//! Notices when another program deletes, replaces or overwrites a file that is open for writing.
//!
//! Writes and syncs keep succeeding in all these cases, so the writer has to look:
//!
//! | What has happened | How it shows | The open file |
//! |---|---|---|
//! | `rm`, `mv`, or a copy that is renamed over it | the name no longer leads to its inode | has everything |
//! | `cp` over it, or a truncation | its length, or bytes that were written last, differ | has lost data |
//!
//! A link count would be cheaper than looking up the name, but does not show a rename.

use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::bad_sectors::is_bad_sector;
use super::{File, FileId, Files};
use crate::error::StorageError;

/// The length of a [`Sample`], which covers the header of a frame.
pub(crate) const SAMPLE_BYTES: usize = 40;

/// An open file, and what it must look like under its name.
#[derive(Clone)]
pub(crate) struct TrackedFile {
    pub(crate) name: String,
    /// While this is open, no other file can get its id.
    pub(crate) file: Arc<dyn File>,
    /// `None` if the file system has no ids, because no other program can reach it.
    id: Option<FileId>,
    lengths: RangeInclusive<u64>,
    /// A sample of the last write, after those of any earlier writes that have failed their check.
    samples: Vec<Sample>,
}

/// A few written bytes, which a copy from before that write lacks.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) offset: u64,
    pub(crate) bytes: [u8; SAMPLE_BYTES],
}

/// Where the contents of a [`TrackedFile`] are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// They are under the file's name, and have this length.
    InPlace(u64),
    /// They are only in the open file.
    Displaced,
    /// Some are nowhere.
    Overwritten,
}

impl TrackedFile {
    /// Tracks a file that was just opened under `name`, and that may have any of these lengths. Its
    /// last write includes the bytes at `sample_offset`.
    pub(crate) fn new(
        files: &dyn Files,
        name: String,
        file: Arc<dyn File>,
        lengths: RangeInclusive<u64>,
        sample_offset: Option<u64>,
    ) -> Result<TrackedFile, StorageError> {
        let failed = |error| StorageError::unreadable(files.describe(&name), error);
        let id = files.status(&name).map_err(failed)?.map(|status| status.id);
        let sample = sample_offset.map(|offset| Sample::read(&*file, offset));
        let samples = Vec::from_iter(sample.transpose().map_err(failed)?);
        Ok(TrackedFile { name, file, id, lengths, samples })
    }

    /// Tracks `copy`, which has taken the place of this file.
    pub(crate) fn replaced_by(
        &self,
        files: &dyn Files,
        copy: Arc<dyn File>,
    ) -> Result<TrackedFile, StorageError> {
        let tracked = TrackedFile::new(files, self.name.clone(), copy, self.lengths.clone(), None)?;
        Ok(TrackedFile { samples: self.samples.clone(), ..tracked })
    }

    /// Looks for the file under its name, and for its samples in the file.
    pub(crate) fn find(&self, files: &dyn Files) -> Result<Presence, StorageError> {
        let find = || {
            let (is_named, length) = match files.status(&self.name) {
                Ok(Some(status)) if Some(status.id) == self.id => (true, status.length),
                Ok(status) => (status.is_none(), self.file.length()?),
                Err(error) if is_missing(&error) => (false, self.file.length()?),
                Err(error) => return Err(error),
            };
            if !self.lengths.contains(&length) || !self.has_samples()? {
                return Ok(Presence::Overwritten);
            }
            Ok(if is_named { Presence::InPlace(length) } else { Presence::Displaced })
        };
        find().map_err(|error| StorageError::io("check", files.describe(&self.name), error))
    }

    /// Fails unless the file is in place.
    pub(crate) fn verify(&self, files: &dyn Files) -> Result<(), StorageError> {
        match self.find(files)? {
            Presence::InPlace(_) => Ok(()),
            Presence::Displaced => Err(displaced(files, &self.name)),
            Presence::Overwritten => {
                let what = "it was overwritten or truncated while the member was running";
                Err(StorageError::corrupt(files.describe(&self.name), what))
            }
        }
    }

    /// Records a write, and returns whether the file is in place with all earlier ones.
    pub(crate) fn on_write(&mut self, files: &dyn Files, sample: Sample) -> bool {
        let is_in_place = matches!(self.find(files), Ok(Presence::InPlace(_)));
        if is_in_place {
            self.samples.clear();
        }
        self.samples.push(sample);
        is_in_place
    }

    /// Returns whether the file is in place and has grown, and records that write if so. This suits
    /// a file to which a library appends.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn on_append(&mut self, files: &dyn Files) -> bool {
        let Ok(Presence::InPlace(length)) = self.find(files) else { return false };
        let has_grown = length > *self.lengths.start();
        let Ok(sample) = Sample::read(&*self.file, length.saturating_sub(SAMPLE_BYTES as u64))
        else {
            return false;
        };
        self.lengths = length..=u64::MAX;
        self.samples.clear();
        self.samples.push(sample);
        has_grown
    }

    /// A flipped bit or a bad sector is no sign of an older copy. Such damage is left to the scrub,
    /// since it can be repaired like that of any other entry.
    fn has_samples(&self) -> io::Result<bool> {
        for expected in &self.samples {
            match Sample::read(&*self.file, expected.offset) {
                Ok(found) if found.bytes == expected.bytes => {}
                Ok(found) if found.differing_bytes(expected) == 1 => {}
                Err(error) if is_bad_sector(&error) => {}
                Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(error),
                Ok(_) | Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }
}

impl Sample {
    fn read(file: &dyn File, offset: u64) -> io::Result<Sample> {
        let mut bytes = [0; SAMPLE_BYTES];
        file.read_at(offset, &mut bytes)?;
        Ok(Sample { offset, bytes })
    }

    fn differing_bytes(&self, other: &Sample) -> usize {
        self.bytes.iter().zip(other.bytes).filter(|(one, other)| **one != *other).count()
    }
}

/// The error for a name that no longer leads to the file that was opened under it.
pub(crate) fn displaced(files: &dyn Files, name: &str) -> StorageError {
    let what = "it was deleted, moved or replaced while the member was running";
    StorageError::corrupt(files.describe(name), what)
}

/// Whether an error says that a file, or one of its parent directories, does not exist.
pub(crate) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}
