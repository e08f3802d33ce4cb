//! Checks that the database of a stopped etcd has all writes of its write-ahead log (WAL).
//!
//! etcd acknowledges a write when it is in the WAL, and commits its database up to 100 ms later.
//! So the database of an etcd that was killed may lack acknowledged writes.
//!
//! A file of the WAL is a list of records, and then zeros. Before each record are 8 bytes,
//! little-endian: seven with its length, and one whose low three bits are the length of the padding
//! after it.

use std::io::{self, Read, Seek};

use super::bolt::Reader;
use super::{APPLIED_INDEX, BackupError, META, invalid};

use crate::codec::backup as codec;

/// How many entries the WAL has after those in the database, up to the last one that is not empty.
/// `wal_files` must be in the order of their names.
///
/// # Errors
///
/// If a file cannot be read, or is damaged.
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
                // An entry replaces those from its index on. A new leader's entry is empty.
                Some((index, true)) => last = last.min(index.saturating_sub(1)),
                Some((index, false)) => last = index,
                None => {}
            }
        }
    }
    Ok(last.saturating_sub(applied))
}

/// `None` at the end of the records.
fn next_record(file: &mut impl Read) -> Result<Option<Vec<u8>>, BackupError> {
    let damaged = || invalid("etcd's log is damaged, so it is unknown which writes are missing");
    let mut read = |length: u64| {
        let mut bytes = Vec::new();
        file.by_ref().take(length).read_to_end(&mut bytes).map(|_| bytes)
    };
    let field = read(8)?.try_into().map_or(0, u64::from_le_bytes);
    if field == 0 {
        loop {
            match read(1 << 16)? {
                rest if rest.is_empty() => return Ok(None),
                rest if rest.iter().any(|byte| *byte != 0) => return Err(damaged()),
                _ => {}
            }
        }
    }
    let length = field & (u64::MAX >> 8);
    let record = read(length)?;
    read((field >> 56) & 7)?;
    if record.len() as u64 == length { Ok(Some(record)) } else { Err(damaged()) }
}
