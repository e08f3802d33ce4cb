//! Inspects the data directory of a stopped etcd member: its identity, and whether its database
//! contains all the writes in its write-ahead log (WAL).
//!
//! etcd acknowledges a write once it is in the WAL, and commits its database up to 100 ms later. If
//! etcd was killed, its database may therefore be missing acknowledged writes.
//!
//! A WAL file is a sequence of records followed by zeros. Each record has an 8-byte little-endian
//! header: seven bytes for its length, and one whose low three bits give the length of the padding
//! after it.

use std::io::{self, Read, Seek};

use bytes::Bytes;

use super::bolt::BoltReader;
use super::{APPLIED_INDEX, BackupError, MEMBERS, META, invalid};
use crate::codec::backup::{self as codec, WalRecord};

/// A block of zeros, used to check in chunks that the rest of a WAL file is unused. etcd
/// preallocates 64 MB for each file.
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

/// The identity and log position of a stopped etcd member, as read from its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdMember {
    /// The id of the member.
    pub id: u64,
    /// The id of the member's cluster.
    pub cluster: u64,
    /// The members that the database lists, each as JSON.
    pub members: Vec<Bytes>,
    /// The index of the last entry that the database includes.
    pub applied: u64,
    /// The index of the last entry in the WAL that may be a write.
    pub last: u64,
    /// The highest term of any entry or snapshot in the WAL. The entries that create the initial
    /// members have term 1, and every leader has a higher one.
    pub term: u64,
}

impl EtcdMember {
    /// Reads the database and the WAL. `wal_files` must be sorted by name.
    ///
    /// # Errors
    ///
    /// If a file is unreadable or corrupt.
    pub fn read<W: Read>(
        database: impl Read + Seek,
        wal_files: impl IntoIterator<Item = io::Result<W>>,
    ) -> Result<EtcdMember, BackupError> {
        let mut database = BoltReader::open(database)?;
        let applied = database.get(META, APPLIED_INDEX)?.and_then(|row| row[..].try_into().ok());
        let mut found =
            EtcdMember { applied: applied.map_or(0, u64::from_be_bytes), ..EtcdMember::default() };

        database.for_each(MEMBERS, &mut |_, member| {
            found.members.push(member);
            Ok(())
        })?;

        for file in wal_files {
            let mut file = file?;
            while let Some(record) = next_record(&mut file)? {
                match codec::read_wal_record(&record).ok_or_else(corrupted)? {
                    Some(WalRecord::Owner { member, cluster }) => {
                        found.id = member;
                        found.cluster = cluster;
                    }
                    // An entry replaces all earlier entries with the same or a higher index.
                    Some(WalRecord::Entry { term, index, is_write }) => {
                        let before = found.last.min(index.saturating_sub(1));
                        found.last = if is_write { index } else { before };
                        found.term = found.term.max(term);
                    }
                    Some(WalRecord::Snapshot { term }) => found.term = found.term.max(term),
                    None => {}
                }
            }
        }
        Ok(found)
    }

    /// The number of entries that are only in the WAL.
    pub fn unapplied_entries(&self) -> u64 {
        self.last.saturating_sub(self.applied)
    }
}

fn corrupted() -> BackupError {
    invalid("etcd's WAL is corrupt, so missing writes cannot be detected")
}

/// Reads the next record of a WAL file. Returns `None` if there are no more records.
fn next_record(file: &mut impl Read) -> Result<Option<Vec<u8>>, BackupError> {
    let mut read = |length: u64| {
        let mut bytes = Vec::new();
        file.by_ref().take(length).read_to_end(&mut bytes).map(|_| bytes)
    };

    let field = read(8)?.try_into().map_or(0, u64::from_le_bytes);

    if field == 0 {
        loop {
            match read(ZEROS.len() as u64)? {
                rest if rest.is_empty() => return Ok(None),
                rest if rest != ZEROS[..rest.len()] => return Err(corrupted()),
                _ => {}
            }
        }
    }

    let length = field & (u64::MAX >> 8);
    let record = read(length)?;
    read((field >> 56) & 7)?;
    if record.len() as u64 == length { Ok(Some(record)) } else { Err(corrupted()) }
}
