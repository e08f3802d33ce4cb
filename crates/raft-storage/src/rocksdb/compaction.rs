//! RocksDB compactions: the disk space that they need, and manual compaction.
//!
//! Here, "compaction" always means merging SST files. It is unrelated to Raft log compaction.
//!
//! A compaction frees the space of overwritten and deleted values. It writes new files before it
//! removes the old ones, so it temporarily needs extra space.
//!
//! RocksDB compacts automatically only while there are writes. [`compact`] manually compacts all
//! keys, in ranges of about one SST file each, and can stop between ranges.
//!
//! A small range can still need a lot of space. RocksDB compacts whole files of the upper levels
//! together with all files that they overlap in the lower levels, and one file of tombstones can
//! overlap many files in every level. In addition, a checkpoint keeps the replaced files on disk.
//! The space check therefore assumes the largest possible compaction in each level.

use std::collections::BTreeMap;

use balsa_panics::lock;
use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::database::{Database, TAILS_FAMILY, failed, invalid_input};
use crate::error::StorageError;
use crate::state_store::Keyspace;

/// A keyspace up to this size is compacted only if it may contain deletes.
///
/// RocksDB flushes all keyspaces before it compacts one. That takes a dozen syncs, and writes about
/// as many bytes as compacting such a small keyspace could free.
const TINY_KEYSPACE_BYTES: usize = 64 << 10;

/// An inclusive key range within one keyspace. `from` is `None` for the keyspace's first range.
#[derive(Debug, PartialEq, Eq)]
struct KeyRange {
    from: Option<Vec<u8>>,
    to: Vec<u8>,
}

/// Compacts all keyspaces in steps, and returns whether everything was compacted.
///
/// Before each step, `has_room` is called with an upper bound on the disk space that the step
/// needs. If it returns false, the rest of the current keyspace is skipped. The remaining keyspaces
/// are still tried, since compacting them may free the missing space.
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

    let min_bytes = database.setup.memtable_size() / 4;
    let mut is_complete = true;
    for name in database.family_names() {
        let Some(family) = database.rocks().cf_handle(name) else { continue };
        let files = files_of(database, name)?;
        if !is_worth_compacting(&files) {
            continue;
        }

        for KeyRange { from, to } in key_ranges(&files, min_bytes) {
            let base = database.property(name, "rocksdb.base-level")?;
            let bound = database.setup.compaction_bytes();
            let needed = step_bytes(&files_of(database, name)?, base, bound);
            // The compaction may also flush what has been committed since.
            if !has_room(needed + database.memtable_bytes()?) {
                is_complete = false;
                break;
            }
            database.rocks().compact_range_cf_opt(family, from, Some(to), &options);

            // That call reports failures only through the background error count.
            if database.background_errors()? > errors_before {
                // If corruption made the compaction fail, every write now returns that error. Try a
                // flush, so that the caller gets the more precise error.
                database.flush(false)?;
                let what = "the compaction failed; see RocksDB's LOG file there".to_owned();
                return Err(invalid_input("compact", database.directory(), what));
            }
        }
    }

    Ok(is_complete)
}

fn files_of(database: &Database, keyspace: &str) -> Result<Vec<LiveFile>, StorageError> {
    let mut files = database.files()?;
    files.retain(|file| file.column_family_name == keyspace);
    Ok(files)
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

/// An upper bound on the bytes that one step of a manual compaction writes.
///
/// A step merges all files of level 0 into the level `base`, and then writes at most `bound` bytes
/// into each other level.
fn step_bytes(files: &[LiveFile], base: u64, bound: u64) -> u64 {
    let mut levels = BTreeMap::<u64, u64>::new();
    for file in files {
        *levels.entry(file.level as u64).or_default() += file.size as u64;
    }

    let newest = levels.remove(&0).unwrap_or(0);
    let into_base = if newest > 0 { newest + levels.remove(&base).unwrap_or(0) } else { 0 };
    into_base + levels.values().map(|bytes| bound.min(*bytes)).sum::<u64>()
}

/// Whether both lists have the same files in the same levels.
fn is_same_layout(before: &[LiveFile], after: &[LiveFile]) -> bool {
    let after = after.iter().map(|file| (&file.name, file.level));
    before.iter().map(|file| (&file.name, file.level)).eq(after)
}

impl Database {
    /// An upper bound on the bytes that compactions write before they free any space.
    ///
    /// The bound is computed from the store's options. It is capped at the size of the state,
    /// because a compaction writes no more than it reads.
    pub(super) fn compaction_headroom(&self) -> Result<u64, StorageError> {
        let state_bytes = self.sum("rocksdb.live-sst-files-size")? + self.memtable_bytes()?;
        Ok(state_bytes.min(self.setup.ample_bytes()))
    }

    /// Enables automatic compactions if `free_bytes` is enough for their worst case, and disables
    /// them otherwise.
    pub(super) fn keep_compactions_within(&self, free_bytes: u64) -> Result<(), StorageError> {
        let mut allowed = lock(&self.compactions_allowed);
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

    /// Estimates the size of the SST files without overwritten and deleted rows, in bytes. Assumes
    /// that the live rows of a keyspace compress as well as its other rows.
    pub(super) fn bytes_in_use(&self, live: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        // The files and their compression ratios come from separate queries, so they do not match
        // if a flush or a compaction ends in between. That is rare, and the estimate is repeated.
        let mut files = self.files()?;
        loop {
            let in_use = self.bytes_in_use_of(&files, live)?;
            let files_after = self.files()?;
            if is_same_layout(&files, &files_after) {
                return Ok(in_use);
            }
            files = files_after;
        }
    }

    fn bytes_in_use_of(
        &self,
        files: &[LiveFile],
        live: &[(Keyspace, u64)],
    ) -> Result<u64, StorageError> {
        let mut in_use = 0;
        // The bytes of live rows that exceed the size of their keyspace's files. These are mostly
        // the tails of long keys, which are stored in a separate column family.
        let mut elsewhere = 0_u64;

        for (number, name) in self.names.iter().enumerate() {
            let stored = self.stored_size(name, files)?;
            let known = live.iter().find(|(keyspace, _)| usize::from(keyspace.0) == number);
            let live_bytes = known.map_or(stored.raw_bytes, |(_, bytes)| *bytes);
            in_use += stored.share_of(live_bytes);
            elsewhere = elsewhere.saturating_add(live_bytes.saturating_sub(stored.raw_bytes));
        }

        Ok(in_use + self.stored_size(TAILS_FAMILY, files)?.share_of(elsewhere))
    }

    /// Estimates the compressed and uncompressed size of a column family's files.
    ///
    /// RocksDB's table properties would be more precise, but fetching them reads files and blocks
    /// commits meanwhile.
    fn stored_size(&self, name: &str, files: &[LiveFile]) -> Result<StoredSize, StorageError> {
        let mut levels = BTreeMap::<i32, u64>::new();
        for file in files.iter().filter(|file| file.column_family_name == name) {
            *levels.entry(file.level).or_default() += file.size as u64;
        }

        // After a start, RocksDB loads the statistics of only 20 files at a time, so some levels
        // have no compression ratio yet. Assume that they compress like the other levels.
        let mut known_bytes = 0.0;
        let mut known_raw_bytes = 0.0;
        for (level, bytes) in &levels {
            if let Some(ratio) = self.compression_ratio(name, *level)? {
                known_bytes += *bytes as f64;
                known_raw_bytes += *bytes as f64 * ratio;
            }
        }

        let file_bytes: u64 = levels.values().sum();
        let ratio = if known_bytes > 0.0 { known_raw_bytes / known_bytes } else { 0.0 };
        Ok(StoredSize { file_bytes, raw_bytes: (file_bytes as f64 * ratio) as u64 })
    }

    /// The uncompressed size of a level divided by its size on disk; `None` if unknown.
    fn compression_ratio(&self, name: &str, level: i32) -> Result<Option<f64>, StorageError> {
        let Some(family) = self.rocks().cf_handle(name) else { return Ok(None) };
        let property = format!("rocksdb.compression-ratio-at-level{level}");
        let text = self.rocks().property_value_cf(family, property.as_str());
        let text = text.map_err(|error| failed("query", self.directory(), &error))?;
        Ok(text.and_then(|text| text.parse::<f64>().ok()).filter(|ratio| *ratio > 0.0))
    }
}

/// The size of some SST files, in bytes.
struct StoredSize {
    file_bytes: u64,
    /// The uncompressed size of all rows in the files, including obsolete rows; 0 if unknown.
    raw_bytes: u64,
}

impl StoredSize {
    /// Estimates the size on disk of rows whose uncompressed size is `raw_bytes`.
    fn share_of(&self, raw_bytes: u64) -> u64 {
        if raw_bytes >= self.raw_bytes {
            return self.file_bytes;
        }
        (u128::from(self.file_bytes) * u128::from(raw_bytes) / u128::from(self.raw_bytes)) as u64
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

    #[test]
    fn a_manual_step_needs_space_for_a_compaction_into_each_level() {
        let step = |files: &[LiveFile]| step_bytes(files, 4, 50);
        assert_eq!(step(&[]), 0);
        assert_eq!(step(&[file(6, 100), file(6, 100)]), 50);
        assert_eq!(step(&[file(0, 60), file(4, 70), file(5, 30), file(6, 100)]), 210);
    }
}
