//! RocksDB compactions: the disk space that they need, and manual compaction.
//!
//! Here, "compaction" always means merging SST files. It is unrelated to Raft log compaction.
//!
//! A compaction frees the space of overwritten and deleted values. It writes new files before it
//! removes the old ones, so it temporarily needs extra space. RocksDB compacts automatically only
//! while there are writes. [`compact`] manually compacts all keys, in ranges of about one SST file
//! each, and can stop between ranges. RocksDB picks the input files for a range: whole files of the
//! upper levels, and the files that they overlap in the lower ones. A file of tombstones can
//! overlap many, in every level on its way down, and a checkpoint keeps all replaced files on disk.
//! The space check therefore assumes the largest possible compaction in each level.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::database::{Database, failed, invalid_input};
use crate::error::StorageError;
use crate::state_store::Keyspace;

/// An inclusive key range within one keyspace. The first one has no lower bound.
#[derive(Debug, PartialEq, Eq)]
struct KeyRange {
    from: Option<Vec<u8>>,
    to: Vec<u8>,
}

/// Compacts all keyspaces, in steps. Before each step, `has_room` is called with an upper bound on
/// the disk space that the step needs, and the compaction stops if it returns false. Returns
/// whether everything was compacted.
pub(super) fn compact(
    database: &Database,
    has_room: &mut dyn FnMut(u64) -> bool,
) -> Result<bool, StorageError> {
    if !has_room(database.memtable_bytes()?) {
        return Ok(false);
    }

    // Recent tombstones are only in the memtables.
    database.flush(true)?;
    let errors_before = database.background_errors()?;
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);

    // Compact the bottommost level too. It may hold deleted values that a view needed until now.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);

    for name in database.family_names() {
        let Some(family) = database.rocks().cf_handle(name) else { continue };
        for KeyRange { from, to } in key_ranges(&files_of(database, name)?) {
            let base = database.property(name, "rocksdb.base-level")?;
            let bound = database.setup.compaction_bytes();
            let needed = step_bytes(&files_of(database, name)?, base, bound);
            // The compaction may also flush what has been committed since.
            if !has_room(needed + database.memtable_bytes()?) {
                return Ok(false);
            }
            database.rocks().compact_range_cf_opt(family, from, Some(to), &options);

            // That call reports failures only through the background error count.
            if database.background_errors()? > errors_before {
                let what = "the compaction failed; see RocksDB's LOG file there".to_owned();
                return Err(invalid_input("compact", database.directory(), what));
            }
        }
    }

    Ok(true)
}

fn files_of(database: &Database, keyspace: &str) -> Result<Vec<LiveFile>, StorageError> {
    let mut files = database.files()?;
    files.retain(|file| file.column_family_name == keyspace);
    Ok(files)
}

/// Splits the keys of these files into ranges of about one file each.
///
/// A range ends where a file of any level ends, unless that would split a file of the bottommost
/// level, which would then be rewritten twice. The upper levels matter for appended keys: they hold
/// a large part of the keyspace, all of it beyond the bottommost level's last key. Keys that are
/// appended later belong to no range, since they would make the last one grow without bound.
fn key_ranges(files: &[LiveFile]) -> Vec<KeyRange> {
    let last = files.iter().map(|file| file.level).max().filter(|last| *last > 0);
    let bottommost: Vec<_> = files.iter().filter(|file| Some(file.level) == last).collect();
    let splits_a_file = |end: &&Option<Vec<u8>>| {
        bottommost.iter().any(|file| (&file.start_key..&file.end_key).contains(end))
    };
    let ends = files.iter().map(|file| &file.end_key).filter(|end| !splits_a_file(end));
    let ends: BTreeSet<_> = ends.flatten().collect();
    // The smallest key that is greater than each end.
    let starts = ends.iter().map(|end| Some([&end[..], &[0]].concat()));
    let ranges = [None].into_iter().chain(starts).zip(&ends);
    ranges.map(|(from, to)| KeyRange { from, to: to.to_vec() }).collect()
}

/// An upper bound on what one step writes, in bytes. It compacts all level 0 files into the level
/// `base` together, and then writes at most `bound` into each other level.
fn step_bytes(files: &[LiveFile], base: u64, bound: u64) -> u64 {
    let mut levels = BTreeMap::<u64, u64>::new();
    for file in files {
        *levels.entry(file.level as u64).or_default() += file.size as u64;
    }

    let newest = levels.remove(&0).unwrap_or(0);
    let into_base = if newest > 0 { newest + levels.remove(&base).unwrap_or(0) } else { 0 };
    into_base + levels.values().map(|bytes| bound.min(*bytes)).sum::<u64>()
}

impl Database {
    /// The most that compactions write before they free anything, in bytes. A compaction writes no
    /// more than it reads, so a small state needs less than the bound that the options give.
    pub(super) fn compaction_headroom(&self) -> Result<u64, StorageError> {
        let state_bytes = self.sum("rocksdb.live-sst-files-size")? + self.memtable_bytes()?;
        Ok(state_bytes.min(self.setup.ample_bytes()))
    }

    /// Enables automatic compactions only if their whole headroom is free.
    pub(super) fn keep_compactions_within(&self, free_bytes: u64) -> Result<(), StorageError> {
        let mut allowed = self.compactions_allowed.lock().unwrap_or_else(PoisonError::into_inner);
        // Hysteresis: each option change writes a file, so re-enabling needs some extra space.
        let margin = if *allowed { 0 } else { self.setup.memtable_size() };
        let fits = self.compaction_headroom()? + margin <= free_bytes;
        if fits == *allowed {
            return Ok(());
        }

        let value = if fits { "false" } else { "true" };
        for family in self.families() {
            let set = self.rocks().set_options_cf(family, &[("disable_auto_compactions", value)]);
            set.map_err(|error| failed("configure compactions of", self.directory(), &error))?;
        }

        *allowed = fits;
        Ok(())
    }

    /// The live SST files.
    pub(super) fn files(&self) -> Result<Vec<LiveFile>, StorageError> {
        let failed = |error| failed("list the files of", self.directory(), &error);
        self.rocks().live_files().map_err(failed)
    }

    /// Estimates the size of the SST files and memtables without deleted values, in bytes.
    pub(super) fn bytes_in_use(&self, row_counts: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        let layout = || self.sum("rocksdb.current-super-version-number");
        let before = layout()?;
        let in_use = self.estimate_bytes_in_use(row_counts)?;
        if layout()? == before {
            return Ok(in_use);
        }
        // A flush may have finished during the estimate, which then missed the flushed rows.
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
                tombstones: self.property(name, "rocksdb.num-deletes-active-mem-table")?
                    + self.property(name, "rocksdb.num-deletes-imm-mem-tables")?,
            };

            for file in files.iter().filter(|file| file.column_family_name == name) {
                // After startup, the entry count of some files is not known yet.
                match file.num_entries {
                    0 => in_use += file.size as u64,
                    entries => rows.add(file.size as u64, entries, file.num_deletions),
                }
            }

            let known = row_counts.iter().find(|(keyspace, _)| usize::from(keyspace.0) == number);
            in_use += rows.bytes_in_use(known.map_or(0, |(_, count)| *count));
        }

        Ok(in_use)
    }
}

/// The rows of one keyspace, some of which are tombstones.
#[derive(Default)]
struct RowCounts {
    bytes: u64,
    /// The number of rows, including tombstones.
    entries: u64,
    tombstones: u64,
}

impl RowCounts {
    fn add(&mut self, bytes: u64, entries: u64, tombstones: u64) {
        self.bytes += bytes;
        self.entries += entries;
        self.tombstones += tombstones;
    }

    /// Estimates the live bytes. Assumes that each tombstone takes no space and makes one other row
    /// obsolete, and that all other rows have the same size.
    ///
    /// A flush drops a row that was deleted in the same memtable but keeps the tombstone, which
    /// then makes no other row obsolete. So the `live` rows, which are known to exist, always
    /// count.
    fn bytes_in_use(&self, live: u64) -> u64 {
        let written = self.entries.saturating_sub(self.tombstones);
        let left = written.saturating_sub(self.tombstones).max(live.min(written));
        match written {
            // Even an empty memtable has a size.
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

    fn range(from: Option<&str>, to: &str) -> KeyRange {
        KeyRange { from: from.map(Vec::from), to: to.into() }
    }

    #[test]
    fn key_ranges_do_not_split_files_of_the_bottommost_level() {
        let files = [
            file_of_keys(0, "a", "y", 1),
            file_of_keys(5, "c", "n", 2),
            file_of_keys(6, "n", "y", 20),
            file_of_keys(6, "a", "m", 10),
        ];
        assert_eq!(key_ranges(&files), [range(None, "m"), range(Some("m\0"), "y")]);
        assert_eq!(key_ranges(&files[..1]), [range(None, "y")]);
        assert_eq!(key_ranges(&[]), []);
    }

    #[test]
    fn appended_files_of_the_upper_levels_have_a_key_range_each() {
        let files = [
            file_of_keys(0, "g", "h", 10),
            file_of_keys(5, "c", "d", 10),
            file_of_keys(5, "e", "f", 10),
            file_of_keys(6, "a", "b", 10),
        ];
        let expected = [(None, "b"), (Some("b\0"), "d"), (Some("d\0"), "f"), (Some("f\0"), "h")];
        assert_eq!(key_ranges(&files), expected.map(|(from, to)| range(from, to)));
    }

    #[test]
    fn a_manual_step_needs_space_for_a_compaction_into_each_level() {
        let step = |files: &[LiveFile]| step_bytes(files, 4, 50);
        assert_eq!(step(&[]), 0);
        assert_eq!(step(&[file(6, 100), file(6, 100)]), 50);
        assert_eq!(step(&[file(0, 60), file(4, 70), file(5, 30), file(6, 100)]), 210);
    }

    #[test]
    fn deleted_rows_are_not_in_use() {
        let in_use = |bytes, entries, tombstones, live| {
            RowCounts { bytes, entries, tombstones }.bytes_in_use(live)
        };
        assert_eq!(in_use(1000, 10, 0, 0), 1000);
        assert_eq!(in_use(1000, 10, 5, 0), 0);
        assert_eq!(in_use(1000, 5, 1, 0), 750);
        assert_eq!(in_use(1000, 3, 3, 0), 0, "the deleted rows are already gone");
        assert_eq!(in_use(0, 0, 0, 0), 0);
        assert_eq!(in_use(1000, 10, 5, 2), 400);
        assert_eq!(in_use(1000, 10, 5, 7), 1000, "the caller's count may be stale");
    }
}
