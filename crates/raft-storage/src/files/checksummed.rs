//! Immutable files with known checksums. A *scrub*, the background check for corruption on disk,
//! verifies them piece by piece.

use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use super::Files;
use crate::error::StorageError;

/// The size of the largest page in Linux's page cache. Only whole pages can be dropped from the
/// cache, so cached data is dropped in ranges of this size.
const LARGEST_PAGE_BYTES: u64 = 2 << 20;

/// A file that never changes. Its store may delete it at any time.
#[derive(Clone)]
pub struct ChecksummedFile {
    /// The directory that holds the file.
    pub files: Arc<dyn Files>,
    /// The name of the file in that directory.
    pub name: String,
    /// Its length when it was written, in bytes.
    pub length: u64,
    /// The CRC-32C of what was written.
    pub checksum: u32,
}

impl ChecksummedFile {
    /// Reads a range of the file from the disk, and returns the CRC-32C of the file up to the end
    /// of that range.
    ///
    /// `checksum` is the CRC-32C of the bytes before the range. Returns `None` if the file has been
    /// deleted.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the file is too short, or if the range reaches the end of the
    /// file and the checksum differs. [`StorageError::Io`] if it cannot be read.
    pub fn verify(&self, range: Range<u64>, checksum: u32) -> Result<Option<u32>, StorageError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = self.files.open(&self.name).and_then(|file| {
            file.disable_readahead();
            if range.start.is_multiple_of(LARGEST_PAGE_BYTES) {
                file.drop_cache(range.start, LARGEST_PAGE_BYTES);
            }
            file.read_at(range.start, &mut bytes)
        });

        let path = self.files.describe(&self.name);
        match read {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StorageError::unreadable(path, error)),
        }

        let checksum = crc32c::crc32c_append(checksum, &bytes);
        if range.end == self.length && checksum != self.checksum {
            return Err(StorageError::checksum_mismatch(path));
        }
        Ok(Some(checksum))
    }

    /// Whether `self` and `other` are known to be hard links to the same file.
    pub fn is_same_file(&self, other: &ChecksummedFile) -> bool {
        let inode = |file: &ChecksummedFile| {
            let metadata = file.files.real_path(&file.name)?.metadata().ok()?;
            Some((metadata.dev(), metadata.ino()))
        };
        self.checksum == other.checksum && inode(self).is_some_and(|own| Some(own) == inode(other))
    }
}

impl fmt::Debug for ChecksummedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ChecksummedFile").field(&self.files.describe(&self.name)).finish()
    }
}
