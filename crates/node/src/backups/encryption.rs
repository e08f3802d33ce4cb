//! Reads and writes backup files that may be encrypted.
//!
//! The cryptography comes with the feature `server`. Without it, there are never any keys, and an
//! encrypted file is rejected.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

#[cfg(feature = "server")]
use balsa_backup::{KeyFile, SnapshotFile, SnapshotWriter};

/// How an age file begins, in its binary and in its text format.
const MAGICS: [&[u8]; 2] = [b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE"];

/// The keys for backup files, if there are any.
#[derive(Clone, Default)]
pub(crate) struct BackupKeys(#[cfg(feature = "server")] pub Option<KeyFile>);

pub(crate) trait BackupReader: Read + Seek {}

impl<T: Read + Seek> BackupReader for T {}

/// An encrypted backup whose key has been found.
pub(crate) trait EncryptedBackup: Send + Sync {
    /// A new reader of the plain backup. What it reads is not authenticated.
    fn reader(&self) -> Box<dyn BackupReader>;

    /// Checks that the file is unchanged since it was encrypted.
    fn authenticate(&self) -> io::Result<()>;

    /// Checks that the file is unchanged, and that it contains an intact backup.
    fn verify(&self) -> io::Result<()>;
}

/// Whether a backup that begins with these bytes is encrypted.
pub(crate) fn is_encrypted(start: &[u8]) -> bool {
    MAGICS.iter().any(|magic| start.starts_with(magic))
}

impl BackupKeys {
    /// Opens an encrypted file. Returns `None` if the file is plain.
    pub(crate) fn decrypt(&self, file: &File) -> io::Result<Option<Arc<dyn EncryptedBackup>>> {
        let mut start = [0; 32];
        if file.read_exact_at(&mut start, 0).is_err() || !is_encrypted(&start) {
            return Ok(None);
        }
        self.open(file).map(Some)
    }
}

#[cfg(feature = "server")]
impl BackupKeys {
    /// Lets `write` produce an intact backup, and stores that in `file`. It is encrypted if there
    /// are keys.
    pub(crate) fn write<E: From<io::Error>>(
        &self,
        file: &File,
        write: impl FnOnce(&mut dyn Write) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut out = SnapshotWriter::new(file, self.0.as_ref()).map_err(io::Error::other)?;
        write(&mut out)?;
        Ok(out.finish()?)
    }

    fn open(&self, file: &File) -> io::Result<Arc<dyn EncryptedBackup>> {
        // The caller's message already has the path.
        let opened = SnapshotFile::unverified(file.try_clone()?, "it".as_ref(), self.0.as_ref());
        Ok(Arc::new(opened.map_err(io::Error::other)?))
    }
}

#[cfg(not(feature = "server"))]
impl BackupKeys {
    /// Lets `write` produce a backup, and stores that in `file`.
    pub(crate) fn write<E>(
        &self,
        mut file: &File,
        write: impl FnOnce(&mut dyn Write) -> Result<(), E>,
    ) -> Result<(), E> {
        write(&mut file)
    }

    fn open(&self, _: &File) -> io::Result<Arc<dyn EncryptedBackup>> {
        let why = "it is encrypted: decrypt it with `age -d`, or build with the feature `server`";
        Err(io::Error::other(why))
    }
}

#[cfg(feature = "server")]
impl EncryptedBackup for SnapshotFile {
    fn reader(&self) -> Box<dyn BackupReader> {
        Box::new(self.clone())
    }

    fn authenticate(&self) -> io::Result<()> {
        SnapshotFile::authenticate(self).map_err(io::Error::other)
    }

    fn verify(&self) -> io::Result<()> {
        SnapshotFile::verify(self).map_err(io::Error::other)
    }
}
