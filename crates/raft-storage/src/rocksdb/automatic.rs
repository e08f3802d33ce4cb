//! Pauses the automatic compactions of a column family if they lack disk space, or might read a
//! [damaged file](super::damage). A compaction that fails makes RocksDB reject all further writes.

use std::collections::BTreeMap;

use balsa_panics::lock;

use super::damage::Damage;
use super::database::{Database, failed};
use super::options::StoreOptions;
use crate::error::StorageError;

/// How a column family is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Automatic,
    Paused,
    /// Only manual compactions run, on a [detour](super::damage::Detour) around damaged files. The
    /// smallest of those has this size.
    Detour {
        file_bytes: u64,
    },
}

/// The mode of each column family, and the facts that decide it.
pub(super) struct Modes {
    /// The disk space that compactions may use, in bytes.
    free_bytes: u64,
    /// Whether a manual compaction is running.
    is_compacting: bool,
    families: BTreeMap<String, Mode>,
}

impl Modes {
    /// The modes in which a database is opened.
    pub(super) fn new<'a>(names: impl Iterator<Item = &'a str>, setup: &StoreOptions) -> Modes {
        let (mode, free_bytes) = if setup.compactions_at_start() {
            (Mode::Automatic, u64::MAX)
        } else {
            (Mode::Paused, 0)
        };
        let families = names.map(|name| (name.to_owned(), mode)).collect();
        Modes { free_bytes, is_compacting: false, families }
    }
}

impl Database {
    /// Pauses the automatic compactions that might need more than `free_bytes`, and resumes the
    /// others.
    pub(super) fn keep_compactions_within(&self, free_bytes: u64) -> Result<(), StorageError> {
        lock(&self.modes).free_bytes = free_bytes;
        self.update_modes()
    }

    /// Records whether a manual compaction is running. From the next update of the modes, automatic
    /// compactions leave it the space for a step.
    pub(super) fn set_compacting(&self, is_compacting: bool) {
        lock(&self.modes).is_compacting = is_compacting;
    }

    /// Whether the compactions of any column family are paused entirely.
    pub(super) fn has_paused_compactions(&self) -> bool {
        lock(&self.modes).families.values().any(|mode| *mode == Mode::Paused)
    }

    /// Gives each column family the mode that the free space and the damage allow.
    pub(super) fn update_modes(&self) -> Result<(), StorageError> {
        let mut modes = lock(&self.modes);
        let needs = self.compaction_needs()?;
        let is_suspect = *lock(&self.damage) == Damage::Suspected;
        let manual_bytes = if modes.is_compacting { needs.max_bytes() } else { 0 };
        let free_bytes = modes.free_bytes.saturating_sub(manual_bytes + self.memtable_bytes()?);

        for (name, mode) in &mut modes.families {
            // Hysteresis: each option change writes a file, so resuming needs some extra space.
            let margin = if *mode == Mode::Automatic { 0 } else { self.setup.memtable_size() };
            let bytes = needs.of(name).automatic_bytes * self.setup.max_parallel_compactions();
            let wanted = match self.damaged_files(name)?.iter().map(|file| file.size).min() {
                Some(size) => Mode::Detour { file_bytes: size as u64 },
                None if !is_suspect && bytes + margin < free_bytes => Mode::Automatic,
                None => Mode::Paused,
            };
            if wanted != *mode {
                self.set_mode(name, wanted)?;
                *mode = wanted;
            }
        }
        Ok(())
    }

    fn set_mode(&self, name: &str, mode: Mode) -> Result<(), StorageError> {
        let (base_bytes, compaction_bytes) = match mode {
            Mode::Automatic | Mode::Paused => {
                (self.setup.base_level_bytes(), self.setup.compaction_bytes())
            }
            Mode::Detour { file_bytes } => (1, (file_bytes / 2).max(1)),
        };
        let options = [
            ("disable_auto_compactions", &*(mode != Mode::Automatic).to_string()),
            ("max_bytes_for_level_base", &*base_bytes.to_string()),
            ("max_compaction_bytes", &*compaction_bytes.to_string()),
        ];
        let set = self.rocks().set_options_cf(self.family_named(name), &options);
        set.map_err(|error| failed("configure compactions of", self.directory(), &error))
    }
}
