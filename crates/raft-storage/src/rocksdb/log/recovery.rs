//! Opens the log's database, and checks that all rows agree with the head. The head is the row that
//! describes the log as of the last write.

use std::path::Path;

use balsa_raft_core::{Index, LogSummary};
use rocksdb::{DBCompressionType, DBRecoveryMode, IteratorMode, Options};

use super::reader::scan;
use super::rows::{self, ENTRIES_END, GROUPS_END, Group, HEAD, Head};
use crate::error::StorageError;
use crate::log_store::RecoveredLog;
use crate::progress::LogProgress;
use crate::rocksdb::database::{RocksHandle, corrupt, failed, failed_to_open};
use crate::rocksdb::options;

/// The recovered log.
pub(super) struct Recovery {
    pub(super) head: Head,
    pub(super) recovered: RecoveredLog,
}

/// What a database is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessMode {
    /// Creates the database, which must not exist yet.
    Create,
    Write,
    /// Opens the database without changing any file.
    ReadOnly,
}

/// Opens the database.
pub(super) fn open(
    directory: &Path,
    write_buffer_bytes: usize,
    access: AccessMode,
) -> Result<RocksHandle, StorageError> {
    let mut options = options::base_options()?;
    configure(&mut options, write_buffer_bytes);
    options.create_if_missing(access == AccessMode::Create);
    options.set_error_if_exists(access == AccessMode::Create);

    let unusable = |error| failed_to_open(directory, &error);
    match access {
        AccessMode::Create => RocksHandle::open(&options, directory)
            .map_err(|error| failed("create", directory, &error)),
        AccessMode::Write => RocksHandle::open(&options, directory).map_err(unusable),
        AccessMode::ReadOnly => {
            RocksHandle::open_for_read_only(&options, directory, false).map_err(unusable)
        }
    }
}

/// Reads and checks all rows of the database in `directory`.
pub(super) fn recover(
    rocks: &RocksHandle,
    directory: &Path,
    progress: LogProgress,
) -> Result<Recovery, StorageError> {
    let head = rocks.get(HEAD).map_err(|error| failed("read", directory, &error))?;
    let head = head.ok_or_else(|| corrupt(directory, "its head row is missing"))?;
    let mut head = Head::decode(&head).map_err(|what| corrupt(directory, what))?;
    let oldest = check_groups(rocks, directory, &mut head)?;
    let log = check_entries(rocks, directory, &head, oldest)?;

    if progress.synced > head.group.number {
        return Err(corrupt(directory, "its last writes are missing, although they were synced"));
    }

    let committed = progress.committed.clamp(log.base().index, log.last().index);
    let recovered = RecoveredLog { hard_state: head.hard_state, log, committed, cut_off_bytes: 0 };
    Ok(Recovery { head, recovered })
}

/// Whether no group of writes was ever stored in the database. This is also true if the creation of
/// the database was interrupted.
pub(super) fn has_no_groups(rocks: &RocksHandle, directory: &Path) -> Result<bool, StorageError> {
    let head = rocks.get(HEAD).map_err(|error| failed("read", directory, &error))?;
    let head = head.map(|row| Head::decode(&row)).transpose();
    let head = head.map_err(|what| corrupt(directory, what))?;
    Ok(head.is_none_or(|head| head.group.number == 0))
}

fn configure(options: &mut Options, write_buffer_bytes: usize) {
    // The stricter modes reject a last record with a wrong checksum, which a power loss can leave.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // A recycled WAL file could contain stale records.
    options.set_recycle_log_file_num(0);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_background_jobs(2);
    options.set_max_open_files(64);
    // The manifest is read every few seconds, to check the files.
    options.set_max_manifest_file_size(256 * 1024);
    // Most entries are purged soon, and never read.
    options.set_compression_type(DBCompressionType::None);
}

/// Checks that the groups form a chain that ends at the head, and returns the number of the oldest
/// group.
///
/// Also fills in `head.group.previous`, which is stored in the group's row but not in the head's.
fn check_groups(
    rocks: &RocksHandle,
    directory: &Path,
    head: &mut Head,
) -> Result<u64, StorageError> {
    let mut before: Option<Group> = None;
    let mut oldest = None;
    let bounds = scan(&rows::group_key(0), GROUPS_END);
    for row in rocks.iterator_opt(IteratorMode::Start, bounds) {
        let (key, row) = row.map_err(|error| failed("read", directory, &error))?;
        let group = Group::decode(&key, &row).map_err(|what| corrupt(directory, what))?;
        let linked = before.is_none_or(|before| {
            group.number == before.number + 1 && group.previous == before.checksum
        });
        if !linked {
            let what = format!("its group {} does not follow the previous group", group.number);
            return Err(corrupt(directory, &what));
        }

        oldest.get_or_insert(group.number);
        before = Some(group);
    }

    let last = before
        .filter(|last| (last.number, last.checksum) == (head.group.number, head.group.checksum));
    let last = last.ok_or_else(|| corrupt(directory, "its head does not match its last group"))?;
    head.group = last;
    Ok(oldest.unwrap_or(last.number))
}

/// Reads all entries from the base to the end.
fn check_entries(
    rocks: &RocksHandle,
    directory: &Path,
    head: &Head,
    oldest: u64,
) -> Result<LogSummary, StorageError> {
    let mut log = LogSummary::new(head.base.clone());
    let mut group = oldest;
    let mut last_group = Vec::new();
    let bounds = scan(&rows::entry_key(Index(0)), ENTRIES_END);
    for row in rocks.iterator_opt(IteratorMode::Start, bounds) {
        let (key, row) = row.map_err(|error| failed("read", directory, &error))?;
        let row = rows::decode_entry(&key, &row).map_err(|what| corrupt(directory, what))?;
        let index = row.entry.index;
        let next = log.last().index.next();
        if index != next {
            let what = format!("expected entry {next}, found entry {index}");
            return Err(corrupt(directory, &what));
        }

        if row.group < group || row.group > head.group.number {
            let found = row.group;
            let last = head.group.number;
            let what = format!("entry {index} is in group {found}, expected {group} to {last}");
            return Err(corrupt(directory, &what));
        }

        group = row.group;
        if group == head.group.number {
            last_group.push((index, row.checksum));
        }

        log.append(&row.entry).map_err(|broken| StorageError::BrokenLog {
            file: directory.display().to_string(),
            broken,
        })?;
    }

    if log.last() != head.end {
        let what = format!("it ends at {}, expected {}", log.last(), head.end);
        return Err(corrupt(directory, &what));
    }

    if head.group_checksum(last_group.into_iter()) != head.group.checksum {
        return Err(corrupt(directory, "its last group does not match its checksum"));
    }

    Ok(log)
}
