//! Keeps the keys of one revision in a temporary file, with 40 bytes of memory for each.

use std::env;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;

use balsa_client::kv::{KeyValue, Revision};
use balsa_client::lease::LeaseId;
use bytes::{Buf, Bytes};
use twox_hash::XxHash3_128;

use crate::error::Error;
use crate::restore::scratch_file;

/// A row begins with its lease and the length of its key. The key and the value follow.
const HEADER_BYTES: usize = 16;

/// Replaced versions are not dropped from memory while there are fewer slots than this.
const MIN_SLOTS: usize = 1 << 16;

/// The place of a version in the file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    hash: [u8; 16],
    /// [`Revision::NONE`] for a deletion.
    created: Revision,
    offset: u64,
    pub bytes: usize,
}

/// Receives versions in the order of their revisions, and keeps the last one of each key.
pub(super) struct SpoolWriter {
    file: BufWriter<File>,
    bytes: u64,
    slots: Vec<Slot>,
    /// The number of slots at which the replaced versions are dropped next.
    compact_at: usize,
}

/// The selected keys of one revision, in a temporary file.
#[derive(Debug)]
pub struct Spool {
    file: File,
    pub(super) revision: Revision,
    /// The keys in the order of their creation.
    pub(super) slots: Vec<Slot>,
}

impl SpoolWriter {
    pub(super) fn new() -> Result<SpoolWriter, Error> {
        let file = BufWriter::new(scratch_file(&env::temp_dir())?);
        Ok(SpoolWriter { file, bytes: 0, slots: Vec::new(), compact_at: MIN_SLOTS })
    }

    /// Adds a version, or a deletion, which has no create revision.
    pub(super) fn add(&mut self, kv: &KeyValue) -> io::Result<()> {
        self.file.write_all(&kv.lease.0.to_be_bytes())?;
        self.file.write_all(&(kv.key.len() as u64).to_be_bytes())?;
        self.file.write_all(&kv.key)?;
        self.file.write_all(&kv.value)?;

        let hash = XxHash3_128::oneshot(&kv.key).to_le_bytes();
        let bytes = HEADER_BYTES + kv.key.len() + kv.value.len();
        self.slots.push(Slot { hash, created: kv.create_revision, offset: self.bytes, bytes });
        self.bytes += bytes as u64;

        if self.slots.len() >= self.compact_at {
            self.compact();
            self.compact_at = MIN_SLOTS.max(self.slots.len() * 3 / 2);
        }
        Ok(())
    }

    pub(super) fn finish(mut self, revision: Revision) -> Result<Spool, Error> {
        self.compact();
        self.slots.sort_unstable_by_key(|slot| (slot.created, slot.offset));
        let file = self.file.into_inner().map_err(|error| spool_error(error.into_error()))?;
        Ok(Spool { file, revision, slots: self.slots })
    }

    /// Drops the slots of the versions that have been replaced or deleted.
    fn compact(&mut self) {
        self.slots.sort_unstable_by_key(|slot| (u128::from_le_bytes(slot.hash), !slot.offset));
        self.slots.dedup_by_key(|slot| slot.hash);
        self.slots.retain(|slot| slot.created != Revision::NONE);
    }
}

impl Spool {
    /// Reads a key with its value, its lease and its create revision.
    pub(super) fn read(&self, slot: &Slot) -> Result<KeyValue, Error> {
        let mut row = vec![0; slot.bytes];
        self.file.read_exact_at(&mut row, slot.offset).map_err(spool_error)?;

        let mut value = Bytes::from(row);
        let lease = LeaseId(value.get_i64());
        let key_bytes = value.get_u64() as usize;
        let key = value.split_to(key_bytes);
        Ok(KeyValue { key, value, lease, create_revision: slot.created, ..KeyValue::default() })
    }
}

pub(super) fn spool_error(error: io::Error) -> Error {
    Error::file(&env::temp_dir())(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_version_of_each_key_is_kept_in_the_order_of_creation() {
        let keys = MIN_SLOTS as i64;
        let version = |key: i64, created: i64, value: &'static str| KeyValue {
            key: key.to_string().into(),
            create_revision: Revision(created),
            value: value.into(),
            lease: LeaseId(key),
            ..KeyValue::default()
        };

        let mut writer = SpoolWriter::new().expect("a temporary file");
        let created = (1..=keys).map(|key| version(key, key, "old"));
        let deleted = (3..=keys).map(|key| version(key, 0, ""));
        let last = [version(1, 1, "new"), version(2, 2, "old"), version(3, keys + 1, "again")];
        for kv in created.chain(deleted).chain([last[2].clone(), last[0].clone()]) {
            writer.add(&kv).expect("there is space");
        }

        let spool = writer.finish(Revision(keys + 2)).expect("there is space");
        let read = spool.slots.iter().map(|slot| spool.read(slot).expect("read the row"));
        assert_eq!(read.collect::<Vec<_>>(), last);
    }
}
