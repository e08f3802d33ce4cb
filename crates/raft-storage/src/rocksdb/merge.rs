//! Merges of the files of a database: the disk space that they need, and merges on request.
//!
//! RocksDB calls a merge a compaction. This crate does not, because in Raft and in etcd that word
//! has another meaning.
//!
//! A merge frees the space of overwritten and deleted values. It writes new files before it removes
//! the old ones, so it needs additional space for a while. RocksDB merges by itself only when there
//! are writes. [`merge`] merges all keys on request, in ranges of about one file each, and can stop
//! between two ranges. RocksDB chooses which files it merges for a range: whole files of the upper
//! levels, and those that they overlap on the lower ones. So the space is checked for the largest
//! possible merge.

use std::fs;
use std::io::ErrorKind;
use std::sync::{MutexGuard, PoisonError};

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::database::{Database, failed, invalid_input};
use super::directory;
use crate::error::StorageError;
use crate::state_store::Keyspace;

/// A range of keys of one space, both ends included. `None` is the first or the last key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KeyRange {
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
}

/// Merges all files of all spaces, in steps. Before each step, `has_room` is called with the most
/// bytes that the step needs on the disk. If it returns false, the merge stops. Returns whether
/// everything was merged.
pub(super) fn merge(
    database: &Database,
    has_room: &mut dyn FnMut(u64) -> bool,
) -> Result<bool, StorageError> {
    if !has_room(database.buffered_bytes()?) {
        return Ok(false);
    }
    // Recent deletions are only in the buffers.
    database.flush(true)?;
    let errors_before = database.background_errors()?;
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    // Merge the last level too. It may still have deleted values that a view needed until now.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    for name in database.names.iter() {
        let Some(family) = database.rocks().cf_handle(name) else { continue };
        for KeyRange { from, to } in key_ranges(&files_of(database, name)?) {
            // The merge may also flush what was committed meanwhile.
            let largest = database.largest_merge(name, &database.files()?)?;
            if !has_room(largest + database.buffered_bytes()?) {
                return Ok(false);
            }
            database.rocks().compact_range_cf_opt(family, from, to, &options);
            // The call does not return an error.
            if database.background_errors()? > errors_before {
                let what = "its files could not be merged; RocksDB's journal, the file LOG \
                            beside, says why"
                    .to_owned();
                return Err(invalid_input("merge", database.directory(), what));
            }
        }
    }
    Ok(true)
}

fn files_of(database: &Database, space: &str) -> Result<Vec<LiveFile>, StorageError> {
    let mut files = database.files()?;
    files.retain(|file| file.column_family_name == space);
    Ok(files)
}

/// All keys, split at the ends of the files of the last level.
fn key_ranges(files: &[LiveFile]) -> Vec<KeyRange> {
    let last = files.iter().map(|file| file.level).max().unwrap_or(0);
    let of_last = files.iter().filter(|file| file.level == last && last > 0);
    let mut ends: Vec<Vec<u8>> = of_last.filter_map(|file| file.end_key.clone()).collect();
    ends.sort_unstable();
    ends.pop();
    let mut key_ranges = vec![KeyRange::default()];
    for end in ends {
        // The smallest key that is greater than `end`.
        let next = [&end[..], &[0]].concat();
        key_ranges.last_mut().expect("there is one").to = Some(end);
        key_ranges.push(KeyRange { from: Some(next), to: None });
    }
    key_ranges
}

impl Database {
    /// Lets RocksDB begin merges only if `free_bytes` are enough for the files that they write
    /// before the old ones are removed. Returns how many bytes may still be written for merges and
    /// flushes.
    pub(super) fn keep_compactions_within(&self, free_bytes: u64) -> Result<u64, StorageError> {
        if free_bytes >= self.setup.ample_bytes() {
            return self.allow_merges(true).map(|()| 0);
        }
        let files = self.files()?;
        let mut largest = 0;
        for name in self.names.iter() {
            largest = largest.max(self.largest_merge(name, &files)?);
        }
        let largest = largest * self.setup.max_parallel_merges() + self.buffered_bytes()?;
        // Running merges have already written a part of what they need.
        let written = self.temporary_bytes()?;
        // Allow merges again only with some more space, since each change writes a file.
        let margin = if *self.merges_allowed() { 0 } else { self.setup.buffer_bytes() };
        self.allow_merges(largest + margin <= free_bytes.saturating_add(written))?;
        Ok(largest.saturating_sub(written))
    }

    /// The most bytes that one merge of a space writes before it removes a file.
    pub(super) fn largest_merge(
        &self,
        space: &str,
        files: &[LiveFile],
    ) -> Result<u64, StorageError> {
        let files = files.iter().filter(|file| file.column_family_name == space);
        let base = self.property(space, "rocksdb.base-level")?;
        Ok(largest_merge_of(files, base, self.setup.merge_bytes()))
    }

    /// The files of the current state.
    pub(super) fn files(&self) -> Result<Vec<LiveFile>, StorageError> {
        let failed = |error| failed("list the files of", self.directory(), &error);
        self.rocks().live_files().map_err(failed)
    }

    /// An estimate of the size of the files and the buffers without deleted values, in bytes.
    pub(super) fn bytes_in_use(&self, row_counts: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        let layout = || self.sum("rocksdb.current-super-version-number");
        let before = layout()?;
        let in_use = self.estimate_bytes_in_use(row_counts)?;
        if layout()? == before {
            return Ok(in_use);
        }
        // A flush may have ended meanwhile. Its rows were then found in neither files nor buffers.
        self.estimate_bytes_in_use(row_counts)
    }

    fn estimate_bytes_in_use(&self, row_counts: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        let files = self.files()?;
        let mut in_use = 0;
        for (number, name) in self.family_names().enumerate() {
            let mut rows = RowCounts {
                bytes: self.property(name, "rocksdb.cur-size-all-mem-tables")?,
                entries: self.property(name, "rocksdb.num-entries-active-mem-table")?
                    + self.property(name, "rocksdb.num-entries-imm-mem-tables")?,
                deletions: self.property(name, "rocksdb.num-deletes-active-mem-table")?
                    + self.property(name, "rocksdb.num-deletes-imm-mem-tables")?,
            };
            for file in files.iter().filter(|file| file.column_family_name == name) {
                // After a start the number is not yet known for some files.
                match file.num_entries {
                    0 => in_use += file.size as u64,
                    entries => rows.add(file.size as u64, entries, file.num_deletions),
                }
            }
            let known = row_counts.iter().find(|(space, _)| usize::from(space.0) == number);
            in_use += rows.bytes_in_use(known.map_or(0, |(_, count)| *count));
        }
        Ok(in_use)
    }

    /// The size of the files in the directory that are not, or no longer, part of the state: those
    /// that are being written, and replaced ones that will be removed.
    fn temporary_bytes(&self) -> Result<u64, StorageError> {
        let known = self.sum("rocksdb.total-sst-files-size")?;
        let mut found = 0;
        for name in directory::list(self.directory())?.iter().filter(|name| name.ends_with(".sst"))
        {
            let path = self.directory().join(name);
            match fs::metadata(&path) {
                Ok(file) => found += file.len(),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(directory::failed("look at", &path, error)),
            }
        }
        Ok(found.saturating_sub(known))
    }

    fn merges_allowed(&self) -> MutexGuard<'_, bool> {
        self.merges_allowed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allow_merges(&self, are_allowed: bool) -> Result<(), StorageError> {
        let mut allowed = self.merges_allowed();
        if *allowed == are_allowed {
            return Ok(());
        }
        let value = if are_allowed { "false" } else { "true" };
        for family in self.families() {
            let set = self.rocks().set_options_cf(family, &[("disable_auto_compactions", value)]);
            set.map_err(|error| failed("set up merges of", self.directory(), &error))?;
        }
        *allowed = are_allowed;
        Ok(())
    }
}

/// The most bytes that one merge of these files writes. The files of level 0 are merged into the
/// level `base` together. Merges between the lower levels are limited to `bound`.
fn largest_merge_of<'a>(files: impl Iterator<Item = &'a LiveFile>, base: u64, bound: u64) -> u64 {
    let (mut newest, mut at_base, mut older) = (0, 0, 0);
    for file in files {
        let bytes = file.size as u64;
        match u64::try_from(file.level) {
            Ok(0) => newest += bytes,
            Ok(level) if level == base => (at_base, older) = (at_base + bytes, older + bytes),
            _ => older += bytes,
        }
    }
    let with_newest = if newest > 0 { newest + at_base } else { 0 };
    with_newest.max(older.min(bound))
}

/// The rows of one space. Some of them are deletions of older rows.
#[derive(Default)]
struct RowCounts {
    bytes: u64,
    /// The number of all rows, deletions included.
    entries: u64,
    deletions: u64,
}

impl RowCounts {
    fn add(&mut self, bytes: u64, entries: u64, deletions: u64) {
        self.bytes += bytes;
        self.entries += entries;
        self.deletions += deletions;
    }

    /// An estimate. It assumes that each deletion makes one other row obsolete and needs no space
    /// itself, and that all other rows have the same size.
    ///
    /// A flush drops a row that was deleted in the same buffer, but keeps the deletion. That one
    /// makes no further row obsolete. So `live` rows, which are known to exist, count in any case.
    fn bytes_in_use(&self, live: u64) -> u64 {
        let written = self.entries.saturating_sub(self.deletions);
        let left = written.saturating_sub(self.deletions).max(live.min(written));
        match written {
            // Even an empty buffer has a size.
            0 if self.entries == 0 => self.bytes,
            0 => 0,
            written => (u128::from(self.bytes) * u128::from(left) / u128::from(written)) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(level: i32, size: usize) -> LiveFile {
        file_of_keys(level, "", "", size)
    }

    fn file_of_keys(level: i32, start: &str, end: &str, size: usize) -> LiveFile {
        LiveFile {
            column_family_name: "a".to_owned(),
            name: "1.sst".to_owned(),
            size,
            level,
            start_key: Some(start.into()),
            end_key: Some(end.into()),
            num_entries: 1,
            num_deletions: 0,
        }
    }

    #[test]
    fn key_ranges_end_where_files_of_the_last_level_end() {
        let files = [
            file_of_keys(0, "a", "z", 1),
            file_of_keys(6, "n", "y", 20),
            file_of_keys(6, "a", "m", 10),
        ];
        let found = key_ranges(&files);
        let key = |text: &str| Some(text.as_bytes().to_vec());
        let expected =
            [KeyRange { from: None, to: key("m") }, KeyRange { from: key("m\0"), to: None }];
        assert_eq!(found, expected);
        assert_eq!(
            key_ranges(&files[..1]),
            [KeyRange::default()],
            "files of the first level overlap"
        );
        assert_eq!(key_ranges(&[]), [KeyRange::default()]);
    }

    #[test]
    fn the_newest_files_are_merged_as_a_whole_and_others_within_a_bound() {
        let largest = |files: &[LiveFile]| largest_merge_of(files.iter(), 5, 50);
        assert_eq!(largest(&[]), 0);
        assert_eq!(largest(&[file(0, 10), file(0, 10)]), 20);
        assert_eq!(largest(&[file(0, 10), file(0, 10), file(5, 40), file(6, 100)]), 60);
        assert_eq!(largest(&[file(0, 10), file(5, 15), file(6, 100)]), 50);
        assert_eq!(largest(&[file(6, 30)]), 30);
        assert_eq!(largest(&[file(5, 40), file(6, 100)]), 50);
    }

    #[test]
    fn what_was_deleted_is_not_in_use() {
        let in_use = |bytes, entries, deletions, live| {
            RowCounts { bytes, entries, deletions }.bytes_in_use(live)
        };
        assert_eq!(in_use(1000, 10, 0, 0), 1000);
        assert_eq!(in_use(1000, 10, 5, 0), 0);
        assert_eq!(in_use(1000, 5, 1, 0), 750);
        assert_eq!(in_use(1000, 3, 3, 0), 0, "what they delete is gone already");
        assert_eq!(in_use(0, 0, 0, 0), 0);
        assert_eq!(in_use(1000, 10, 5, 2), 400);
        assert_eq!(in_use(1000, 10, 5, 7), 1000, "the caller's count may be of another moment");
    }
}
