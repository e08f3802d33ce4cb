//! Checks that a stopped etcd's database contains all writes in its write-ahead log (WAL).
//!
//! etcd acknowledges a write once it is in the WAL, and commits its database up to 100 ms later. If
//! etcd was killed, its database may therefore be missing acknowledged writes.
//!
//! A WAL file is a sequence of records followed by zeros. Each record has an 8-byte little-endian
//! header: seven bytes for its length, and one whose low three bits give the length of the padding
//! after it.

use std::io::{self, Read, Seek};

use super::bolt::Reader;
use super::{APPLIED_INDEX, BackupError, META, invalid};
use crate::codec::backup as codec;

/// Counts the WAL entries that are not in the database, up to the last non-empty one. `wal_files`
/// must be sorted by name.
///
/// # Errors
///
/// If a file is unreadable or corrupt.
pub fn unapplied_entries<W: Read>(
    database: impl Read + Seek,
    wal_files: impl IntoIterator<Item = io::Result<W>>,
) -> Result<u64, BackupError> {
    let applied = Reader::open(database)?.get(META, APPLIED_INDEX)?;
    let applied = applied.and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes);
    let mut last = 0;
    for file in wal_files {
        let mut file = file?;
        while let Some(record) = next_record(&mut file)? {
            match codec::read_wal_entry(&record) {
                // An entry overwrites all entries from its index on. A new leader's entry is empty.
                Some((index, true)) => last = last.min(index.saturating_sub(1)),
                Some((index, false)) => last = index,
                None => {}
            }
        }
    }
    Ok(last.saturating_sub(applied))
}

/// Returns `None` after the last record.
fn next_record(file: &mut impl Read) -> Result<Option<Vec<u8>>, BackupError> {
    let corrupted = || invalid("etcd's WAL is corrupt, so missing writes cannot be detected");
    let mut read = |length: u64| {
        let mut bytes = Vec::new();
        file.by_ref().take(length).read_to_end(&mut bytes).map(|_| bytes)
    };
    let field = read(8)?.try_into().map_or(0, u64::from_le_bytes);
    if field == 0 {
        loop {
            match read(1 << 16)? {
                rest if rest.is_empty() => return Ok(None),
                rest if rest.iter().any(|byte| *byte != 0) => return Err(corrupted()),
                _ => {}
            }
        }
    }
    let length = field & (u64::MAX >> 8);
    let record = read(length)?;
    read((field >> 56) & 7)?;
    if record.len() as u64 == length { Ok(Some(record)) } else { Err(corrupted()) }
}
