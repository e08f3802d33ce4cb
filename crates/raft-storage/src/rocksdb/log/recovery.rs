//! Opens the log's database and checks all rows against the head, the row that holds the state of
//! the log after its last group.

use std::io::ErrorKind;
use std::path::Path;

use raft_core::{Index, LogSummary};
use rocksdb::{DBRecoveryMode, IteratorMode, Options, ReadOptions};

use super::rows::{self, ENTRIES_END, GROUPS_END, Group, HEAD, Head};
use crate::error::StorageError;
use crate::files::Files;
use crate::rocksdb::database::{Rocks, corrupt, failed, failed_to_open};
use crate::rocksdb::options;

/// The file with the number of a group that is known to be durable.
pub(super) const DURABLE: &str = "durable";

/// The length of the `durable` file in bytes: a u64 group number and its u32 CRC-32C.
const DURABLE_LENGTH: usize = 12;

/// The recovered log.
pub(super) struct Recovered {
    pub(super) head: Head,
    pub(super) log: LogSummary,
}

/// Opens the database. With `create`, it must not exist and is created.
pub(super) fn open(
    directory: &Path,
    write_buffer_bytes: usize,
    create: bool,
) -> Result<Rocks, StorageError> {
    let mut options = options::base_options()?;
    configure(&mut options, write_buffer_bytes);
    options.create_if_missing(create);
    options.set_error_if_exists(create);
    Rocks::open(&options, directory).map_err(|error| {
        if create { failed("create", directory, &error) } else { failed_to_open(directory, &error) }
    })
}

/// Reads and checks all rows. `directory` is the database's directory, and `files` is its parent,
/// which contains the `durable` file.
pub(super) fn recover(
    rocks: &Rocks,
    directory: &Path,
    files: &dyn Files,
) -> Result<Recovered, StorageError> {
    let head = rocks.get(HEAD).map_err(|error| failed("read", directory, &error))?;
    let head = head.ok_or_else(|| corrupt(directory, "it has no head"))?;
    let mut head = Head::decode(&head).map_err(|what| corrupt(directory, what))?;
    let oldest = check_groups(rocks, directory, &mut head)?;
    let log = check_entries(rocks, directory, &head, oldest)?;
    let durable = read_durable(files)?;
    if durable.is_some_and(|durable| durable > head.group.number) {
        return Err(corrupt(directory, "its last groups are missing, although they were durable"));
    }
    Ok(Recovered { head, log })
}

/// Whether nothing has been written to the database since its (possibly incomplete) creation.
pub(super) fn has_no_groups(rocks: &Rocks, directory: &Path) -> Result<bool, StorageError> {
    let head = rocks.get(HEAD).map_err(|error| failed("read", directory, &error))?;
    let head = head.map(|row| Head::decode(&row)).transpose();
    let head = head.map_err(|what| corrupt(directory, what))?;
    Ok(head.is_none_or(|head| head.group.number == 0))
}

/// The contents of the `durable` file for a group.
pub(super) fn durable_row(number: u64) -> [u8; DURABLE_LENGTH] {
    let mut row = [0; DURABLE_LENGTH];
    row[..8].copy_from_slice(&number.to_le_bytes());
    let checksum = crc32c::crc32c(&row[..8]);
    row[8..].copy_from_slice(&checksum.to_le_bytes());
    row
}

fn configure(options: &mut Options, write_buffer_bytes: usize) {
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // A recycled WAL file could contain stale records.
    options.set_recycle_log_file_num(0);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_background_jobs(2);
    options.set_max_open_files(128);
}

/// Follows the chain of groups to the head, and fills in the field of the head that is stored only
/// in its group's row. Returns the number of the oldest group.
fn check_groups(rocks: &Rocks, directory: &Path, head: &mut Head) -> Result<u64, StorageError> {
    let mut before: Option<Group> = None;
    let mut oldest = None;
    let mut bounds = ReadOptions::default();
    bounds.set_iterate_lower_bound(rows::group_key(0));
    bounds.set_iterate_upper_bound(GROUPS_END);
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
    rocks: &Rocks,
    directory: &Path,
    head: &Head,
    oldest: u64,
) -> Result<LogSummary, StorageError> {
    let mut log = LogSummary::new(head.base.clone());
    let mut group = oldest;
    let mut last_group = Vec::new();
    let mut bounds = ReadOptions::default();
    bounds.set_iterate_lower_bound(rows::entry_key(Index(0)));
    bounds.set_iterate_upper_bound(ENTRIES_END);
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
            let (found, last) = (row.group, head.group.number);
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

/// The last group that is known to be durable. An incomplete file is ignored, because the file is
/// never synced.
fn read_durable(files: &dyn Files) -> Result<Option<u64>, StorageError> {
    let failed = |error| StorageError::io("read", files.describe(DURABLE), error);
    let file = match files.open(DURABLE) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    if file.length().map_err(failed)? < DURABLE_LENGTH as u64 {
        return Ok(None);
    }
    let mut row = [0; DURABLE_LENGTH];
    file.read_at(0, &mut row).map_err(failed)?;
    let number =
        u64::from_le_bytes([row[0], row[1], row[2], row[3], row[4], row[5], row[6], row[7]]);
    Ok((durable_row(number) == row).then_some(number))
}
