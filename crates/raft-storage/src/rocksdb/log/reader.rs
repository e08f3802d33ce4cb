//! Reads log entries concurrently with writes.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{Entry, Index};
use rocksdb::{IteratorMode, ReadOptions};

use super::files::{verify_tables, verify_wals};
use super::rows;
use crate::error::StorageError;
use crate::log_files::LogFiles;
use crate::log_store::LogReader;
use crate::rocksdb::database::{RocksHandle, corrupt, failed};

/// The inclusive range of readable indexes. It is empty if `last < first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexRange {
    pub(super) first: Index,
    pub(super) last: Index,
}

impl IndexRange {
    fn holds(&self, index: Index) -> bool {
        self.first <= index && index <= self.last
    }

    fn intersect(&self, other: &IndexRange) -> IndexRange {
        IndexRange { first: self.first.max(other.first), last: self.last.min(other.last) }
    }
}

/// The database and the readable range, shared by the writer and the readers. The range shrinks
/// before a write removes entries and grows after a write is durable, so every entry in it exists.
pub(super) struct SharedLog {
    pub(super) rocks: RocksHandle,
    pub(super) directory: PathBuf,
    readable: Mutex<VersionedRange>,
}

#[derive(Clone, Copy)]
struct VersionedRange {
    range: IndexRange,
    /// How many times the range has changed.
    changes: u64,
}

impl SharedLog {
    pub(super) fn new(rocks: RocksHandle, directory: PathBuf, range: IndexRange) -> SharedLog {
        SharedLog { rocks, directory, readable: Mutex::new(VersionedRange { range, changes: 0 }) }
    }

    /// Hides the entries that a write is about to remove. `range` is the range after the write.
    pub(super) fn shrink(&self, range: IndexRange) {
        let mut readable = self.readable();
        let both = readable.range.intersect(&range);
        *readable = VersionedRange { range: both, changes: readable.changes + 1 };
    }

    /// Sets the readable range after a write.
    pub(super) fn publish(&self, range: IndexRange) {
        let mut readable = self.readable();
        *readable = VersionedRange { range, changes: readable.changes + 1 };
    }

    /// The index of the first entry. If the log is empty, this is the index that the next entry
    /// will get.
    pub(super) fn first_index(&self) -> Index {
        self.readable().range.first
    }

    fn readable(&self) -> MutexGuard<'_, VersionedRange> {
        lock(&self.readable)
    }

    fn read_rows(
        &self,
        first: Index,
        last: Index,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let bounds = scan(&rows::entry_key(first), &rows::entry_key(last.next()));
        let mut bytes = 0;
        let mut entries: Vec<Entry> = Vec::new();

        for (row, index) in self.rocks.iterator_opt(IteratorMode::Start, bounds).zip(first.0..) {
            let (key, row) = row.map_err(|error| failed("read", &self.directory, &error))?;
            let row =
                rows::decode_entry(&key, &row).map_err(|what| corrupt(&self.directory, what))?;
            bytes += row.entry.size();
            if row.entry.index.0 != index || (bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            entries.push(row.entry);
        }

        Ok(entries)
    }
}

/// The options for reading the keys in `start..end`. Rows are rarely read twice, so they are not
/// cached.
pub(super) fn scan(start: &[u8], end: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(start);
    options.set_iterate_upper_bound(end);
    options.fill_cache(false);
    options
}

pub(super) struct RocksLogReader {
    pub(super) shared: Arc<SharedLog>,
    /// `None` if the log is open for reading only.
    pub(super) files: Option<Arc<LogFiles>>,
}

impl LogReader for RocksLogReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let shared = &self.shared;
        loop {
            let before = *shared.readable();
            if !before.range.holds(first) || last < first {
                return Err(StorageError::missing_entry(first));
            }

            let entries = shared.read_rows(first, last.min(before.range.last), max_bytes)?;
            if !entries.is_empty() {
                return Ok(entries);
            }

            // If the range did not change, the entry was not purged or replaced: it is lost.
            if shared.readable().changes == before.changes {
                return Err(corrupt(&shared.directory, &format!("its entry {first} is missing")));
            }
        }
    }

    fn verify_files(&self) -> Result<(), StorageError> {
        let Some(files) = &self.files else { return Ok(()) };
        verify_wals(&self.shared, files)?;
        verify_tables(&self.shared)?;
        files.verify_metadata()
    }
}
