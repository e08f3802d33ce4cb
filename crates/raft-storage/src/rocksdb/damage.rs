//! Keeps compactions away from damaged SST files.
//!
//! A compaction that reads a damaged block makes RocksDB reject all further writes. While damage is
//! only suspected, nothing is compacted. The store then verifies its files, and the column families
//! without a damaged file go on as usual.
//!
//! RocksDB cannot exclude a file from automatic compactions. A column family with a damaged file is
//! therefore compacted manually, on a *detour*:
//!
//! ```text
//!   level 0   [a ──────────────────────── z]     merged into the base level
//!   level 5   [a ── f] [g ──── m] [n ──── z]     cut at both ends of the damaged file
//!   level 6   [a ── f] [ damaged] [n ──── z]     only a to f and n to z are compacted
//! ```
//!
//! Two options make that possible; see [`Mode::Detour`](super::automatic::Mode::Detour). A tiny
//! `max_bytes_for_level_base` moves the base level above the damaged file. A `max_compaction_bytes`
//! of half the file's size makes RocksDB cut the files of the level above at the ends of the damaged
//! file, and keeps it from adding that file to a compaction of its neighbours.
//!
//! There is no detour around a file in level 0 or 1, since the base level cannot be above it.

use std::collections::BTreeSet;

use balsa_panics::lock;
use rocksdb::{LiveFile, WriteBatch};

use super::compaction::KeyRange;
use super::database::{Database, failed};
use super::long_keys::HEAD_BYTES;
use super::manifest::Manifest;
use super::space::level_bytes;
use crate::error::StorageError;
use crate::files::ChecksummedFile;

/// Keys at the two ends of a column family. No row has such a key, because long keys are split.
const LOWEST_KEY: [u8; HEAD_BYTES + 2] = [0; HEAD_BYTES + 2];
pub(super) const HIGHEST_KEY: [u8; HEAD_BYTES + 2] = [0xff; HEAD_BYTES + 2];

/// How many bytes of a file are verified at a time.
const VERIFY_BYTES: u64 = 1 << 20;

/// On a detour, level 0 is merged once it has the smaller number of files and half the size of the
/// base level, which each merge rewrites. With the larger number it is merged in any case, because
/// a read may have to look into each file.
const MIN_LEVEL_0_FILES: usize = 4;
const MAX_LEVEL_0_FILES: usize = 20;

/// What is known about damage in the SST files of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    None,
    /// Any file may be damaged.
    Suspected,
    /// All files were verified, and those with these names are damaged.
    Located(BTreeSet<String>),
}

impl Damage {
    /// Records the error of a read. The file that it names may have been intact when it was
    /// verified.
    fn add_file_in(&mut self, message: &str) {
        if let Damage::Located(names) = self {
            let mut words = message.split(['/', ' ', ':']);
            names.extend(words.find(|word| word.ends_with(".sst")).map(str::to_owned));
        } else {
            *self = Damage::Suspected;
        }
    }
}

/// The key ranges that a column family with damaged files can compact without reading them.
pub(super) struct Detour {
    /// The damaged files, and the files that RocksDB would merge into them.
    avoided: Vec<LiveFile>,
    /// Whether level 0 is merged into a level above all damaged files. Any compaction may begin
    /// with that merge.
    is_open: bool,
}

impl Detour {
    fn new(files: Vec<LiveFile>, damaged: &[LiveFile], base_level: i32) -> Detour {
        let leads_to = |file: &LiveFile, bad: &LiveFile| {
            (bad.level - 1..=bad.level).contains(&file.level)
                && file.start_key <= bad.end_key
                && bad.start_key <= file.end_key
        };
        let mut avoided = files;
        avoided.retain(|file| damaged.iter().any(|bad| leads_to(file, bad)));
        Detour { avoided, is_open: damaged.iter().all(|bad| base_level < bad.level) }
    }

    /// Whether a manual compaction of this range reads no damaged file.
    pub(super) fn allows(&self, range: &KeyRange) -> bool {
        let is_beside = |file: &LiveFile| {
            file.end_key < range.from || Some(&range.to) < file.start_key.as_ref()
        };
        self.is_open && self.avoided.iter().all(is_beside)
    }
}

impl Database {
    pub(super) fn suspect_damage(&self, is_suspect: bool) {
        let mut damage = lock(&self.damage);
        if !is_suspect {
            *damage = Damage::None;
        } else if *damage == Damage::None {
            *damage = Damage::Suspected;
        }
    }

    /// Stops the compactions that might meet the damage that a read has just reported. Under load,
    /// the next one would otherwise start before the store's owner reacts.
    pub(super) fn avoid_file_in(&self, message: &str) {
        lock(&self.damage).add_file_in(message);
        // After an error, the next call of `keep_compactions_within` tries again.
        let _ = self.update_modes();
    }

    /// Verifies all SST files if damage is suspected, and returns whether that has finished.
    /// `has_room` is called with 0 before each file, and can stop the verification.
    pub(super) fn locate_damage(
        &self,
        has_room: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool, StorageError> {
        let is_suspected = || *lock(&self.damage) == Damage::Suspected;
        if !is_suspected() {
            return Ok(true);
        }

        let live = self.files()?;
        let manifest = Manifest::read(self.directory())?;
        let mut damaged = BTreeSet::new();
        for table in &live {
            if !is_suspected() {
                return Ok(true);
            }
            if !has_room(0) {
                return Ok(false);
            }
            let file = self.checksummed_table(table, &manifest);
            match file.and_then(|file| file.as_ref().map_or(Ok(()), verify)) {
                Err(error) if error.is_damage() => drop(damaged.insert(name_of(table).to_owned())),
                verified => verified?,
            }
        }

        let mut damage = lock(&self.damage);
        if *damage == Damage::Suspected {
            *damage = Damage::Located(damaged);
        }
        drop(damage);
        self.update_modes().map(|()| true)
    }

    /// Whether no file of a column family is known or suspected to be damaged.
    pub(super) fn is_intact(&self, name: &str) -> Result<bool, StorageError> {
        let is_suspected = *lock(&self.damage) == Damage::Suspected;
        Ok(!is_suspected && self.damaged_files(name)?.is_empty())
    }

    /// The files of a column family that are known to be damaged.
    pub(super) fn damaged_files(&self, name: &str) -> Result<Vec<LiveFile>, StorageError> {
        let Damage::Located(damaged) = lock(&self.damage).clone() else { return Ok(Vec::new()) };
        let mut files = self.files_of(name)?;
        files.retain(|file| damaged.contains(name_of(file)));
        Ok(files)
    }

    /// Sets the options for the detour of a column family, and returns that detour. `None` if the
    /// column family has no damaged file.
    pub(super) fn detour(&self, name: &str) -> Result<Option<Detour>, StorageError> {
        let damaged = self.damaged_files(name)?;
        if damaged.is_empty() {
            return Ok(None);
        }
        self.update_modes()?;
        Ok(Some(Detour::new(self.files_of(name)?, &damaged, self.base_level(name)?)))
    }

    /// Fails if a column family cannot be compacted at all, because it has no open detour.
    pub(super) fn check_detours(&self) -> Result<(), StorageError> {
        for name in self.family_names() {
            if self.detour(name)?.is_some_and(|detour| !detour.is_open) {
                return Err(StorageError::Rejected {
                    directory: self.directory().display().to_string(),
                    why: format!("any compaction of the keyspace {name} would read a damaged file"),
                });
            }
        }
        Ok(())
    }

    /// Whether a column family is on a detour, and it is time to merge its level 0.
    pub(super) fn is_merge_due(&self, name: &str) -> Result<bool, StorageError> {
        if !self.detour(name)?.is_some_and(|detour| detour.is_open) {
            return Ok(false);
        }
        let files = self.files_of(name)?;
        let count = files.iter().filter(|file| file.level == 0).count();
        let levels = level_bytes(&files);
        let bytes = |level| levels.get(&level).copied().unwrap_or(0);
        let is_large = bytes(0) >= bytes(self.base_level(name)?) / 2;
        Ok(count >= MAX_LEVEL_0_FILES || (count >= MIN_LEVEL_0_FILES && is_large))
    }

    /// Deletes [`LOWEST_KEY`] and [`HIGHEST_KEY`], which changes no row. The next file of level 0
    /// then overlaps all others. A compaction of just the highest key merges all of them into the
    /// base level, and takes only the last of the new files further down.
    pub(super) fn span_level_0(&self, name: &str) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        for key in [LOWEST_KEY, HIGHEST_KEY] {
            batch.delete_cf(self.family_named(name), key);
        }
        let written = self.rocks().write_without_wal(batch);
        written.map_err(|error| failed("commit to", self.directory(), &error))
    }
}

/// The name of an SST file in the database's directory.
pub(super) fn name_of(file: &LiveFile) -> &str {
    file.name.trim_start_matches('/')
}

fn verify(file: &ChecksummedFile) -> Result<(), StorageError> {
    let mut checksum = 0;
    for start in (0..file.length).step_by(VERIFY_BYTES as usize) {
        match file.verify(start..file.length.min(start + VERIFY_BYTES), checksum)? {
            Some(so_far) => checksum = so_far,
            None => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rocksdb::compaction::tests::file_of_keys;

    #[test]
    fn a_detour_avoids_the_damaged_file_and_what_would_be_merged_into_it() {
        let damaged = [file_of_keys(6, "g", "m", 1)];
        let files = [(4, "a", "z"), (5, "k", "p"), (6, "a", "f"), (6, "g", "m"), (6, "n", "z")];
        let allows = |base_level, from: &str, to: &str| {
            let files = files.map(|(level, start, end)| file_of_keys(level, start, end, 1));
            let range = KeyRange { from: Some(from.into()), to: to.into() };
            Detour::new(files.into(), &damaged, base_level).allows(&range)
        };
        assert!(allows(4, "a", "f") && allows(4, "q", "z"));
        assert!(!allows(4, "a", "g") && !allows(4, "p", "z") && !allows(4, "a", "z"));
        assert!(!allows(6, "a", "f"));
    }

    #[test]
    fn a_read_adds_its_file_to_the_located_damage() {
        let mut damage = Damage::Located(BTreeSet::new());
        damage.add_file_in("block checksum mismatch: stored = 1, in /s/000008.sst offset 77");
        assert_eq!(damage, Damage::Located(["000008.sst".to_owned()].into()));
    }
}
