//! A file that is always replaced atomically, as a whole.
//!
//! ```text
//!   create NAME.new, write, sync     NAME is unchanged
//!   rename NAME.new to NAME          atomic: the old bytes or the new ones
//!   sync the directory               the new ones, from now on
//! ```
//!
//! The last four bytes are a little-endian CRC-32C of the rest, to detect corruption on disk.

use std::io::ErrorKind;
use std::sync::Arc;

use balsa_raft_core::{BrokenLog, Index, LogId, Membership, SnapshotMeta, Term};
use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::Files;
use bytes::{Buf, BufMut, Bytes, TryGetError};

/// A named file in a directory. The bytes that [`ReplacedFile::read`] returns are durable.
pub struct ReplacedFile {
    files: Arc<dyn Files>,
    name: &'static str,
    /// Whether a write has failed, which leaves the contents of the disk unknown.
    has_failed: bool,
}

impl ReplacedFile {
    /// Opens the file, which need not exist.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    pub fn open(files: Arc<dyn Files>, name: &'static str) -> Result<ReplacedFile, StorageError> {
        let file = ReplacedFile { files, name, has_failed: false };
        match file.files.remove(&file.new_name()) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(file.failed("remove an unfinished copy of", error));
            }
            _ => {}
        }
        // The previous process may have been killed between the rename and the sync. The caller
        // will rely on the new bytes, so they must be durable.
        file.files.sync_dir("").map_err(|error| file.failed("sync the directory of", error))?;
        Ok(file)
    }

    /// Opens the file without changing the directory. All writes are rejected.
    pub fn read_only(files: Arc<dyn Files>, name: &'static str) -> ReplacedFile {
        ReplacedFile { files, name, has_failed: true }
    }

    /// Reads the contents. Returns `None` before the first replacement.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] on a checksum mismatch, or [`StorageError::Io`].
    pub fn read(&self) -> Result<Option<Bytes>, StorageError> {
        let failed = |error| self.failed("read", error);
        let file = match self.files.open(self.name) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(failed)?,
        };
        let length = file.length().map_err(failed)?;
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
        file.read_at(0, &mut bytes).map_err(failed)?;
        match bytes.split_last_chunk::<4>() {
            Some((body, checksum)) if checksum[..] == crc32c::crc32c(body).to_le_bytes() => {
                let length = body.len();
                Ok(Some(Bytes::from(bytes).slice(..length)))
            }
            _ => Err(self.corrupt("its checksum does not match")),
        }
    }

    /// Durably replaces the contents. A crash during the call leaves either the old or the new
    /// contents.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails, after which all later writes fail too.
    pub fn replace(&mut self, mut bytes: Vec<u8>) -> Result<(), StorageError> {
        self.check()?;
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        // This stays set if any of the following steps fails.
        self.has_failed = true;
        let new_name = self.new_name();
        let file = self.files.create(&new_name).map_err(|error| self.failed("create", error))?;
        file.write_at(0, &bytes).map_err(|error| self.failed("write", error))?;
        file.sync().map_err(|error| self.failed("sync", error))?;
        let renamed = self.files.rename(&new_name, self.name);
        renamed.map_err(|error| self.failed("rename", error))?;
        let synced = self.files.sync_dir("");
        synced.map_err(|error| self.failed("sync the directory of", error))?;
        self.has_failed = false;
        Ok(())
    }

    /// Rejects all later writes, as after a failure.
    pub fn reject_writes(&mut self) {
        self.has_failed = true;
    }

    /// Checks that the file can still be replaced.
    ///
    /// # Errors
    ///
    /// If a replacement has failed.
    pub fn check(&self) -> Result<(), StorageError> {
        if self.has_failed {
            Err(StorageError::rejected_after_error(self.describe()))
        } else {
            Ok(())
        }
    }

    /// Builds the error for corrupt or invalid contents.
    pub fn corrupt(&self, what: &str) -> StorageError {
        StorageError::Corrupt {
            file: self.describe(),
            offset: 0,
            index: None,
            what: what.to_owned(),
            advice: StorageError::REPLACE_MEMBER,
        }
    }

    /// The file's path, for error messages.
    pub fn describe(&self) -> String {
        self.files.describe(self.name)
    }

    fn new_name(&self) -> String {
        format!("{}.new", self.name)
    }

    fn failed(&self, operation: &'static str, error: std::io::Error) -> StorageError {
        StorageError::io(operation, self.describe(), error)
    }
}

/// Why bytes cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated.
    #[error("it is truncated")]
    Truncated,
    /// The input is invalid.
    #[error("{0}")]
    Invalid(&'static str),
    /// The entries do not form a valid log.
    #[error(transparent)]
    BrokenLog(#[from] BrokenLog),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> DecodeError {
        DecodeError::Truncated
    }
}

/// Appends length-prefixed bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("a field is shorter than 4 GiB"));
    out.put_slice(bytes);
}

/// Reads length-prefixed bytes.
pub fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = bytes.try_get_u32_le()? as usize;
    if bytes.len() < length { Err(DecodeError::Truncated) } else { Ok(bytes.split_to(length)) }
}

/// Appends a position and its membership: term u64, index u64, membership format u8, length u32,
/// membership. All integers are little-endian.
pub fn put_meta(out: &mut Vec<u8>, meta: &SnapshotMeta) {
    out.put_u64_le(meta.position.term.0);
    out.put_u64_le(meta.position.index.0);
    out.put_u8(Membership::FORMAT);
    put_bytes(out, &meta.membership.encode());
}

/// Reads a position with its membership.
pub fn take_meta(bytes: &mut Bytes) -> Result<SnapshotMeta, DecodeError> {
    let term = Term(bytes.try_get_u64_le()?);
    let index = Index(bytes.try_get_u64_le()?);
    let format = bytes.try_get_u8()?;
    let membership = Membership::decode(format, &take_bytes(bytes)?)
        .map_err(|_| DecodeError::Invalid("its membership cannot be decoded"))?;
    Ok(SnapshotMeta { position: LogId { term, index }, membership })
}
