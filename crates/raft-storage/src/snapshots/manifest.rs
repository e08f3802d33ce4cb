//! The manifest of a snapshot: what it covers, and its files.
//!
//! All integers are little-endian:
//!
//! ```text
//!   magic     8 bytes  "BALSASNP"
//!   format    u32      1
//!   meta               term u64, index u64, membership format u8, length u32, membership
//!   count     u32      of the files, then each:
//!                      name length u32, name, length u64, CRC-32C u32
//!   checksum  u32      CRC-32C of everything before
//! ```

use balsa_raft_core::SnapshotMeta;
use bytes::BufMut;

use crate::encoding::{Reader, put_meta};
use crate::error::StorageError;
use crate::files::Files;

/// The manifest's file name, which no other file of a snapshot may use.
pub(super) const MANIFEST: &str = "balsa-manifest";

const MAGIC: &[u8; 8] = b"BALSASNP";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) meta: SnapshotMeta,
    pub(super) files: Vec<FileRecord>,
}

/// One file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileRecord {
    pub(super) name: String,
    /// The length of the file, in bytes.
    pub(super) length: u64,
    /// CRC-32C of the whole file.
    pub(super) checksum: u32,
}

impl Manifest {
    /// Reads the manifest of the snapshot in a directory. Checks that all files exist and have the
    /// recorded length.
    pub(super) fn read(files: &dyn Files, directory: &str) -> Result<Manifest, StorageError> {
        let corrupt = |path: &str, what: &str| StorageError::corrupt(files.describe(path), what);
        let failed = |path: &str, error| StorageError::unreadable(files.describe(path), error);

        let path = format!("{directory}/{MANIFEST}");
        let file = files.open(&path).map_err(|error| failed(&path, error))?;
        let mut bytes = vec![0; file.length().map_err(|error| failed(&path, error))? as usize];
        file.read_at(0, &mut bytes).map_err(|error| failed(&path, error))?;

        let manifest = decode(&bytes).map_err(|error| match error {
            ManifestError::Damaged(what) => corrupt(&path, what),
            ManifestError::Newer(format) => StorageError::Rejected {
                directory: files.describe(directory),
                why: format!(
                    "its format is {format}, but this version reads up to {FORMAT}; \
                     run the version that wrote it, or a later one"
                ),
            },
        })?;

        for record in &manifest.files {
            let path = format!("{directory}/{}", record.name);
            let length = files.open(&path).and_then(|file| file.length());
            if length.map_err(|error| failed(&path, error))? != record.length {
                return Err(corrupt(&path, "its length differs from the manifest"));
            }
        }

        Ok(manifest)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        put_meta(&mut out, &self.meta);
        out.put_u32_le(self.files.len() as u32);

        for file in &self.files {
            out.put_u32_le(file.name.len() as u32);
            out.put_slice(file.name.as_bytes());
            out.put_u64_le(file.length);
            out.put_u32_le(file.checksum);
        }

        out.put_u32_le(crc32c::crc32c(&out));
        out
    }
}

/// Why a manifest cannot be read.
#[derive(Debug)]
enum ManifestError {
    Damaged(&'static str),
    Newer(u32),
}

impl From<&'static str> for ManifestError {
    fn from(what: &'static str) -> ManifestError {
        ManifestError::Damaged(what)
    }
}

fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
    let (body, checksum) = bytes.split_last_chunk::<4>().ok_or("it is truncated")?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return Err(ManifestError::Damaged("its checksum does not match"));
    }

    let rest = body.strip_prefix(MAGIC).ok_or("it is not a manifest")?;
    let mut reader = Reader { rest };
    let format = reader.u32()?;
    if format != FORMAT {
        return Err(ManifestError::Newer(format));
    }

    let meta = reader.meta()?;
    let mut files = Vec::new();
    for _ in 0..reader.u32()? {
        let length = reader.u32()? as usize;
        let name = String::from_utf8(reader.take(length)?.to_vec())
            .map_err(|_| "a file's name is not UTF-8")?;
        files.push(FileRecord { name, length: reader.u64()?, checksum: reader.u32()? });
    }

    if !reader.rest.is_empty() {
        return Err(ManifestError::Damaged("it has trailing bytes"));
    }

    Ok(Manifest { meta, files })
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{LogId, Membership, NodeId};

    use super::*;

    #[test]
    fn a_manifest_is_read_back_and_every_flipped_bit_is_detected() {
        let membership = Membership::from_voters([NodeId(1), NodeId(2)]);
        let meta = SnapshotMeta { position: LogId::new(3, 70), membership };
        let file = FileRecord { name: "state".to_owned(), length: 9, checksum: 77 };
        let manifest = Manifest { meta, files: vec![file] };
        let whole = manifest.encode();
        assert_eq!(decode(&whole).unwrap(), manifest);
        let hex: String = whole.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN, "the format is pinned");
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            decode(&bytes).unwrap_err();
        }
    }

    const GOLDEN: &str = "42414c5341534e500100000003000000000000004600000000000000014f00000002000000010000\
         00000000000000000000000000000000000002000000000000000000000000000000000000000002\
         00000001000000000000000200000000000000000000000000000000000000000100000005000000\
         737461746509000000000000004d000000e57d67bb";
}
