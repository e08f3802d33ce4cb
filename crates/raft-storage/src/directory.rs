//! The lock file and the identity file in each store's directory.
//!
//! The `identity` file is 40 bytes long. All integers are little-endian:
//!
//! ```text
//!    0  magic     8 bytes  "BALSADIR"
//!    8  format    u32      the version of everything in the directory; 1
//!   12  storage   u64      a random id, chosen when the directory was created
//!   20  node      u64      the node that the directory belongs to
//!   28  cluster   u64      the cluster of that node
//!   36  checksum  u32      CRC-32C of all bytes before it; later formats must end with it too
//! ```
//!
//! The identity file is the last file written when a directory is created. Once all other files are
//! durable, the identity is written under a temporary name, synced and renamed. A directory that
//! has an identity file is therefore complete.

use std::io::ErrorKind;

use balsa_raft_core::NodeId;
use bytes::{Buf, BufMut};

use crate::error::StorageError;
use crate::files::{Files, Lock};

const IDENTITY: &str = "identity";
const IDENTITY_TEMPORARY: &str = "identity.tmp";
pub(crate) const LOCK: &str = "lock";
const MAGIC: &[u8; 8] = b"BALSADIR";
const LENGTH: usize = 40;

/// The identity of a store's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryId {
    /// A random id, chosen when the directory was created. A node that restarts with a different id
    /// has had its disk replaced and has lost its vote and its log.
    pub storage_id: u64,
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// The cluster that the node belongs to.
    pub cluster: u64,
}

impl DirectoryId {
    /// The version of the directory format. Other versions are rejected.
    pub const FORMAT: u32 = 1;

    /// Reads a directory's identity without taking its lock. Returns `None` if the directory is
    /// new.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the format is unsupported, [`StorageError::Corrupt`] if the
    /// identity is corrupt.
    pub fn read(files: &dyn Files) -> Result<Option<DirectoryId>, StorageError> {
        let Some(bytes) = read_small_file(files, IDENTITY)? else { return Ok(None) };
        decode(&bytes, files.describe(""), files.describe(IDENTITY)).map(Some)
    }

    /// Checks that the identity file of an open directory still exists and is intact.
    ///
    /// # Errors
    ///
    /// The errors of [`DirectoryId::read`], and [`StorageError::Corrupt`] if the file is missing.
    pub fn verify(files: &dyn Files) -> Result<(), StorageError> {
        match DirectoryId::read(files)? {
            Some(_) => Ok(()),
            None => Err(StorageError::corrupt(files.describe(IDENTITY), "it is missing")),
        }
    }

    /// Rejects the directory unless it belongs to this node of this cluster.
    pub(crate) fn check(
        &self,
        files: &dyn Files,
        node: NodeId,
        cluster: u64,
    ) -> Result<(), StorageError> {
        let why = if self.cluster != cluster {
            format!(
                "it belongs to cluster {:x}, not to {cluster:x}; \
                 give this node its own data directory",
                self.cluster
            )
        } else if self.node != node {
            format!(
                "it belongs to node {:x}, not to {node:x}; give this node its own data directory",
                self.node
            )
        } else {
            return Ok(());
        };

        Err(StorageError::Rejected { directory: files.describe(""), why })
    }

    /// Durably writes the identity, which completes the creation of the directory.
    pub(crate) fn write(&self, files: &dyn Files) -> Result<(), StorageError> {
        replace_file(files, IDENTITY, IDENTITY_TEMPORARY, &encode(self))
    }
}

/// Atomically and durably replaces a file, by writing a temporary file and renaming it. A crash
/// leaves either the old or the new contents. Both names must be directly in `files`.
///
/// # Errors
///
/// [`StorageError::Io`] if an I/O operation fails.
pub fn replace_file(
    files: &dyn Files,
    name: &str,
    temporary: &str,
    bytes: &[u8],
) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("write", files.describe(name), error);
    match files.remove(temporary) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let file = files.create(temporary).map_err(failed)?;
    file.write_at(0, bytes).map_err(failed)?;
    file.sync().map_err(failed)?;
    files.rename(temporary, name).map_err(failed)?;
    files.sync_dir("").map_err(failed)
}

/// Reads up to 4 KiB from the start of a file. Returns `None` if the file does not exist.
pub(crate) fn read_small_file(
    files: &dyn Files,
    name: &str,
) -> Result<Option<Vec<u8>>, StorageError> {
    let failed = |error| StorageError::io("read", files.describe(name), error);
    let file = match files.open(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed)?,
    };
    let mut bytes = vec![0; file.length().map_err(failed)?.min(4_096) as usize];
    file.read_at(0, &mut bytes).map_err(failed)?;
    Ok(Some(bytes))
}

/// Locks the directory.
pub(crate) fn lock(files: &dyn Files) -> Result<Box<dyn Lock>, StorageError> {
    files.lock(LOCK).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => StorageError::Rejected {
            directory: files.describe(""),
            why: "another process uses it; stop that process first".to_owned(),
        },
        _ => StorageError::io("lock", files.describe(LOCK), error),
    })
}

fn encode(id: &DirectoryId) -> Vec<u8> {
    let mut out = Vec::with_capacity(LENGTH);
    out.put_slice(MAGIC);
    out.put_u32_le(DirectoryId::FORMAT);
    out.put_u64_le(id.storage_id);
    out.put_u64_le(id.node.0);
    out.put_u64_le(id.cluster);
    out.put_u32_le(crc32c::crc32c(&out));
    out
}

fn decode(bytes: &[u8], directory: String, file: String) -> Result<DirectoryId, StorageError> {
    let corrupt = |what: &str| StorageError::corrupt(&file, what);

    let Some((body, mut checksum)) = bytes.split_last_chunk::<4>().map(|(b, c)| (b, &c[..])) else {
        return Err(corrupt("it is truncated"));
    };
    if crc32c::crc32c(body) != checksum.get_u32_le() {
        return Err(corrupt("its checksum does not match"));
    }

    let Some(mut rest) = body.strip_prefix(MAGIC).filter(|rest| rest.len() >= 4) else {
        return Err(corrupt("it is not a Balsa identity file"));
    };
    let format = rest.get_u32_le();
    if format != DirectoryId::FORMAT {
        return Err(StorageError::Rejected {
            directory,
            why: format!(
                "its format is {format}, but this version reads only format {}; \
                 run the version that wrote it",
                DirectoryId::FORMAT
            ),
        });
    }
    if bytes.len() != LENGTH {
        return Err(corrupt("its length is wrong for its format"));
    }

    Ok(DirectoryId {
        storage_id: rest.get_u64_le(),
        node: NodeId(rest.get_u64_le()),
        cluster: rest.get_u64_le(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::SimFiles;

    const ID: DirectoryId = DirectoryId { storage_id: 1, node: NodeId(2), cluster: 3 };

    #[test]
    fn an_identity_is_read_back_and_checked() {
        let files = SimFiles::new(1);
        assert_eq!(DirectoryId::read(&files).unwrap(), None);
        ID.write(&files).unwrap();
        assert_eq!(DirectoryId::read(&files).unwrap(), Some(ID));
        ID.check(&files, NodeId(2), 3).unwrap();
        assert!(matches!(ID.check(&files, NodeId(4), 3), Err(StorageError::Rejected { .. })));
        assert!(matches!(ID.check(&files, NodeId(2), 4), Err(StorageError::Rejected { .. })));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let whole = encode(&ID);
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            decode(&bytes, String::new(), String::new()).unwrap_err();
        }
        for length in 0..whole.len() {
            decode(&whole[..length], String::new(), String::new()).unwrap_err();
        }
    }

    #[test]
    fn an_unknown_format_is_not_reported_as_corruption() {
        // The identity of a later format may be longer.
        for (format, additional) in [(0, ""), (2, "another field")] {
            let mut bytes = encode(&ID);
            bytes.truncate(LENGTH - 4);
            bytes[8] = format;
            bytes.put_slice(additional.as_bytes());
            bytes.put_u32_le(crc32c::crc32c(&bytes));
            let error = decode(&bytes, "f".to_owned(), String::new()).unwrap_err();
            assert!(matches!(error, StorageError::Rejected { .. }), "{error}");
        }
    }
}
