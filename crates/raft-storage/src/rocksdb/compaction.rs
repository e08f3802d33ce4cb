//! Manual compactions.
//!
//! Here, "compaction" always means merging SST files. It is unrelated to Raft log compaction.
//!
//! A compaction frees the space of overwritten and deleted values. It writes new files before it
//! removes the old ones, so it temporarily needs [extra space](super::space).
//!
//! RocksDB compacts automatically only while there are writes. [`ManualCompaction::run`] compacts
//! all keys, in ranges of about one SST file each, and can stop between ranges. It leaves out the
//! ranges that would read a [damaged file](super::damage).

use std::collections::BTreeMap;
use std::sync::Arc;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::damage::HIGHEST_KEY;
use super::database::{Database, invalid_input};
use crate::error::StorageError;

/// A keyspace up to this size is compacted only if it may contain deletes.
///
/// RocksDB flushes all keyspaces before it compacts one. That takes a dozen syncs, and writes about
/// as many bytes as compacting such a small keyspace could free.
const TINY_KEYSPACE_BYTES: usize = 64 << 10;

/// This many adjacent small files are merged. RocksDB moves files of appended keys between levels
/// without merging them, so each flush would otherwise leave one more file for good.
const MIN_SMALL_FILES: usize = 64;

/// A file is small if this many of its size fit into a memtable.
const SMALL_FILES_PER_MEMTABLE: u64 = 16;

/// An inclusive key range within one keyspace. `from` is `None` for the keyspace's first range.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeyRange {
    pub from: Option<Vec<u8>>,
    pub to: Vec<u8>,
}

/// A compaction in steps, each of which first asks for disk space.
pub(super) struct ManualCompaction<'a> {
    database: &'a Arc<Database>,
    /// Called before each step with an upper bound on the bytes that the step writes.
    has_room: &'a mut dyn FnMut(u64) -> bool,
    /// RocksDB's count of failed flushes and compactions at the start.
    errors_before: u64,
}

impl<'a> ManualCompaction<'a> {
    pub(super) fn new(
        database: &'a Arc<Database>,
        has_room: &'a mut dyn FnMut(u64) -> bool,
    ) -> Result<ManualCompaction<'a>, StorageError> {
        Ok(ManualCompaction { database, has_room, errors_before: database.background_errors()? })
    }

    /// Compacts all keyspaces, and returns whether there was room for that.
    ///
    /// A keyspace for which there is no room is tried again after the others, since compacting them
    /// may free the missing space.
    pub(super) fn run(mut self) -> Result<bool, StorageError> {
        if !self.has_room_for(0)? {
            return Ok(false);
        }
        // Recent tombstones are only in the memtables.
        self.database.flush(true)?;

        let mut pending: Vec<&str> = self.database.family_names().collect();
        while !pending.is_empty() {
            let mut failed = Vec::new();
            for name in &pending {
                if !self.compact_keyspace(name)? {
                    failed.push(*name);
                }
            }
            if failed.len() == pending.len() {
                return Ok(false);
            }
            pending = failed;
        }

        self.database.check_detours().map(|()| true)
    }

    /// Merges level 0 of a keyspace with damaged files into the level below it, and returns whether
    /// there was room for that. Does nothing if that is impossible without reading such a file.
    pub(super) fn merge_level_0(&mut self, name: &str) -> Result<bool, StorageError> {
        let range = KeyRange { from: Some(HIGHEST_KEY.into()), to: HIGHEST_KEY.into() };
        if !self.has_room_for_step(name)? {
            return Ok(false);
        }
        if self.database.detour(name)?.is_some_and(|detour| detour.allows(&range)) {
            self.database.span_level_0(name)?;
            self.compact_range(name, range)?;
        }
        Ok(true)
    }

    /// Compacts a range of [small files](Database::small_files), and returns whether there was room
    /// for that. Does nothing if the keyspace may be damaged.
    pub(super) fn merge(&mut self, name: &str, range: KeyRange) -> Result<bool, StorageError> {
        if !self.has_room_for_step(name)? {
            return Ok(false);
        }
        if self.database.is_intact(name)? {
            self.compact_range(name, range)?;
        }
        Ok(true)
    }

    /// Returns whether there was room to compact the keyspace.
    fn compact_keyspace(&mut self, name: &str) -> Result<bool, StorageError> {
        if !is_worth_compacting(&self.database.files_of(name)?) {
            return Ok(true);
        }
        if !self.database.locate_damage(self.has_room)?
            || (self.database.detour(name)?.is_some() && !self.merge_level_0(name)?)
        {
            return Ok(false);
        }

        let min_bytes = self.database.setup.memtable_size() / 4;
        for range in key_ranges(&self.database.files_of(name)?, min_bytes) {
            if !self.has_room_for_step(name)? {
                return self.compact_at_once(name);
            }
            if !self.database.locate_damage(self.has_room)? {
                return Ok(false);
            }
            if self.database.detour(name)?.is_none_or(|detour| detour.allows(&range)) {
                self.compact_range(name, range)?;
            }
        }
        Ok(true)
    }

    /// Compacts a whole keyspace in one step, and returns whether there was room for that.
    ///
    /// A step over a part of the keys also rewrites deleted rows beside that part. A step over all
    /// keys writes only what survives. After a large delete, it therefore fits on a disk that has no
    /// room for the smaller steps.
    fn compact_at_once(&mut self, name: &str) -> Result<bool, StorageError> {
        if !self.database.is_intact(name)? {
            return Ok(false);
        }
        let Some(bytes) = self.database.whole_compaction_bytes(name)? else { return Ok(false) };
        if !self.has_room_for(bytes)? || !self.database.is_intact(name)? {
            return Ok(false);
        }
        self.compact_range(name, KeyRange { from: None, to: HIGHEST_KEY.into() })?;
        Ok(true)
    }

    fn has_room_for_step(&mut self, name: &str) -> Result<bool, StorageError> {
        self.has_room_for(self.database.compaction_needs()?.of(name).step_bytes)
    }

    /// Whether there is room for `bytes`, and for the flush with which a compaction may begin.
    fn has_room_for(&mut self, bytes: u64) -> Result<bool, StorageError> {
        Ok((self.has_room)(bytes + self.database.memtable_bytes()?))
    }

    fn compact_range(&self, name: &str, range: KeyRange) -> Result<(), StorageError> {
        let database = self.database;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // Compact the bottommost level too. It may hold deleted values that a view needed until now.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let family = database.family_named(name);
        database.rocks().compact_range_cf_opt(family, range.from, Some(range.to), &options);

        // That call reports failures only through the background error count.
        if database.background_errors()? > self.errors_before {
            // If corruption made the compaction fail, every write now returns that error. Try a
            // flush, so that the caller gets the more precise error.
            database.flush(false)?;
            let what = "the compaction failed; see RocksDB's LOG file there".to_owned();
            return Err(invalid_input("compact", database.directory(), what));
        }
        Ok(())
    }
}

impl Database {
    /// The keys of the first [`MIN_SMALL_FILES`] adjacent small files below level 0, if a keyspace
    /// has so many.
    pub(super) fn small_files(&self, name: &str) -> Result<Option<KeyRange>, StorageError> {
        let mut files = self.files_of(name)?;
        files.retain(|file| file.level > 0);
        files.sort_by(|a, b| a.start_key.cmp(&b.start_key));

        let max_bytes = self.setup.memtable_size() / SMALL_FILES_PER_MEMTABLE;
        let mut runs = files.split(|file| file.size as u64 > max_bytes);
        Ok(runs.find_map(<[_]>::first_chunk::<MIN_SMALL_FILES>).and_then(|[first, .., last]| {
            Some(KeyRange { from: first.start_key.clone(), to: last.end_key.clone()? })
        }))
    }
}

/// Whether a keyspace with these files should be compacted. Only a tiny keyspace without deletes is
/// skipped. A keyspace with deletes is always compacted, so that deleted data leaves the disk.
fn is_worth_compacting(files: &[LiveFile]) -> bool {
    let bytes: usize = files.iter().map(|file| file.size).sum();
    // After a start, RocksDB reports no rows for the files that it has not looked at yet.
    let may_have_deletes = |file: &LiveFile| file.num_deletions > 0 || file.num_entries == 0;
    bytes > TINY_KEYSPACE_BYTES || files.iter().any(may_have_deletes)
}

/// Splits the keys of these files into ranges of about one file each. Files of less than
/// `min_bytes` share a range, because compacting even a small range costs several fsyncs.
///
/// The last key of each file, in any level, is a candidate for the end of a range. A candidate is
/// skipped if it lies within a file of the bottommost level. That file would otherwise belong to
/// two ranges, and be rewritten twice.
///
/// The candidates cannot come from the bottommost level alone. If keys are written in ascending
/// order, the upper levels hold a large part of the keyspace, all of it beyond the bottommost
/// level's last key.
///
/// Keys that are appended during the compaction belong to no range. Otherwise the last range could
/// grow without bound.
fn key_ranges(files: &[LiveFile], min_bytes: u64) -> Vec<KeyRange> {
    let last = files.iter().map(|file| file.level).max().filter(|last| *last > 0);
    let bottommost: Vec<_> = files.iter().filter(|file| Some(file.level) == last).collect();
    let splits_a_file = |end: &Option<Vec<u8>>| {
        bottommost.iter().any(|file| (&file.start_key..&file.end_key).contains(&end))
    };

    let mut bytes_by_end = BTreeMap::<_, u64>::new();
    for file in files {
        *bytes_by_end.entry(&file.end_key).or_default() += file.size as u64;
    }
    let mut ends: Vec<&Vec<u8>> = Vec::new();
    let mut range_bytes = 0;
    while let Some((end, bytes)) = bytes_by_end.pop_first() {
        range_bytes += bytes;
        if bytes_by_end.is_empty() || (range_bytes >= min_bytes && !splits_a_file(end)) {
            ends.extend(end);
            range_bytes = 0;
        }
    }

    // The smallest key that is greater than each end.
    let starts = ends.iter().map(|end| Some([&end[..], &[0]].concat()));
    let ranges = [None].into_iter().chain(starts).zip(&ends);
    ranges.map(|(from, to)| KeyRange { from, to: to.to_vec() }).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn file_of_keys(level: i32, start: &str, end: &str, size: usize) -> LiveFile {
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
        assert_eq!(key_ranges(&files, 1), [range(None, "m"), range(Some("m\0"), "y")]);
        assert_eq!(key_ranges(&files[..1], 1), [range(None, "y")]);
        assert_eq!(key_ranges(&[], 1), []);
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
        assert_eq!(key_ranges(&files, 1), expected.map(|(from, to)| range(from, to)));

        // Unless they are small.
        assert_eq!(key_ranges(&files, 30), [range(None, "f"), range(Some("f\0"), "h")]);
    }
}
