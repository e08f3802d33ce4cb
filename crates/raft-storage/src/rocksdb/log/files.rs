//! Checks that a restart would find the files of the log's database.
//!
//! RocksDB does not say which WAL it writes to, so a write counts as found if the newest WAL has
//! grown, or a new one has appeared. The memtables hold whatever a lost WAL held, so a flush makes
//! up for it. A lost table or manifest cannot be restored.

use std::path::Path;

use super::reader::SharedLog;
use super::{DATABASE, RocksLog};
use crate::error::StorageError;
use crate::files::tracked::{SAMPLE_BYTES, TrackedFile};
use crate::log_files::{LogFiles, find_damage};
use crate::rocksdb::database::{corrupt, failed};
use crate::rocksdb::manifest::Manifest;

impl RocksLog {
    /// Checks that the group that was just synced is in a WAL that a restart would find.
    pub(super) fn check_last_write(&mut self) {
        let shared = &self.files.shared;
        let on_append = |wal: &mut TrackedFile| wal.on_append(&*shared.files);
        if shared.tracked().data.last_mut().is_some_and(on_append) {
            return;
        }

        let is_found = self.track_new_wals().unwrap_or(false)
            && verify_wals(&self.shared, &self.files.shared).is_ok();
        self.files.is_in_doubt |= !is_found;
    }

    /// Flushes the memtables if their contents may be in no WAL, and returns what was lost.
    pub(super) fn restore_wals(&mut self) -> Result<Option<String>, StorageError> {
        verify_tables(&self.shared)?;
        let lost = find_damage(verify_wals(&self.shared, &self.files.shared))?;
        if lost.is_none() && !self.files.is_in_doubt {
            return Ok(None);
        }

        self.files.shared.verify_directory()?;
        self.shared.rocks.flush().map_err(|error| failed("flush", self.path(), &error))?;
        self.files.shared.tracked().data.clear();
        self.track_new_wals()?;
        Ok(lost)
    }

    /// Tracks the WALs that RocksDB has created since the last call, and returns whether any of
    /// them has data.
    pub(super) fn track_new_wals(&mut self) -> Result<bool, StorageError> {
        let files = &*self.directory.files;
        let unreadable = |name: &str, error| StorageError::unreadable(files.describe(name), error);
        let names = files.list(DATABASE).map_err(|error| unreadable(DATABASE, error))?;
        let mut wals: Vec<_> =
            names.iter().filter_map(|name| Some((wal_number(name)?, name))).collect();
        wals.sort();
        if self.newest_wal == 0 {
            // RocksDB has flushed the earlier ones when it opened the database.
            wals.drain(..wals.len().saturating_sub(1));
        }

        let mut has_data = false;
        for (number, name) in wals {
            if number <= self.newest_wal {
                continue;
            }
            let name = format!("{DATABASE}/{name}");
            let file = files.open(&name).map_err(|error| unreadable(&name, error))?;
            let length = file.length().map_err(|error| unreadable(&name, error))?;
            let tail = length.checked_sub(SAMPLE_BYTES as u64);
            let wal = TrackedFile::new(files, name, file, length..=u64::MAX, tail)?;
            self.files.shared.tracked().data.push(wal);
            self.newest_wal = number;
            has_data |= length > 0;
        }
        Ok(has_data)
    }
}

/// Checks the WALs that RocksDB still needs, and stops tracking the others.
pub(super) fn verify_wals(log: &SharedLog, files: &LogFiles) -> Result<(), StorageError> {
    let check = |wal: TrackedFile| (wal.verify(&*files.files), wal);
    let checks: Vec<_> = files.data().into_iter().map(check).collect();

    // Ask only now, because RocksDB raises this number before it deletes a WAL.
    let oldest = log.rocks.property_int_value("rocksdb.min-log-number-to-keep");
    let oldest = oldest.map_err(|error| failed("query", &log.directory, &error))?;
    let is_needed = |wal: &TrackedFile| wal_number(&wal.name) >= oldest;
    files.tracked().data.retain(is_needed);
    checks.into_iter().filter(|(_, wal)| is_needed(wal)).try_for_each(|(check, _)| check)
}

/// Checks that the manifest lists all live tables, and that they exist.
pub(super) fn verify_tables(log: &SharedLog) -> Result<(), StorageError> {
    let SharedLog { rocks, directory, .. } = log;
    let live = || rocks.live_files().map_err(|error| failed("list", directory, &error));
    let tables = live()?;
    // RocksDB may replace its manifest during the first attempt.
    let manifest = Manifest::read(directory).or_else(|_| Manifest::read(directory))?;

    for table in tables {
        let name = table.name.trim_start_matches('/');
        let path = directory.join(name);
        let error = match path.metadata() {
            Err(error) => StorageError::unreadable(path.display().to_string(), error),
            Ok(found) if found.len() == table.size as u64 && !manifest.lacks(name) => continue,
            Ok(_) => corrupt(&path, "it does not match the manifest"),
        };
        // A compaction may have replaced the table meanwhile.
        if live()?.iter().any(|current| current.name == table.name) {
            return Err(error);
        }
    }
    Ok(())
}

fn wal_number(name: &str) -> Option<u64> {
    Path::new(name.strip_suffix(".log")?).file_name()?.to_str()?.parse().ok()
}
