//! A log store on RocksDB. It is not the default, because [`segments`](crate::segments) writes each
//! entry only once and detects more kinds of corruption.
//!
//! ```text
//!   identity   lock
//!   db/        a separate database with one column family
//!   progress   the number of the last synced group, and the commit index
//! ```
//!
//! Each group of writes is one write batch with a synced WAL. There are three kinds of rows; see
//! the `rows` module:
//!
//! ```text
//!   e index   an entry, the number of its group, a checksum
//!   g number  a group: its checksum, and that of the previous group
//!   h         the head: number and checksum of the last group, hard state, base, end
//! ```
//!
//! The base is the position before the first entry of the log, and the end is the position of its
//! last entry.
//!
//! A group's checksum covers the previous group, the head and the checksums of the entries, so the
//! groups form a chain. To detect missing, corrupt and stale rows, recovery checks three things:
//!
//! - The groups form an unbroken chain, from the group of the first entry to the head.
//! - Every entry from the base to the end exists, and belongs to a group in that chain.
//! - The checksum of the last group matches when it is computed again.
//!
//! **Torn writes.** A power loss may leave any part of the last, unsynced group in the WAL. So
//! RocksDB replays its WAL up to the first damaged record, and drops the rest. What remains is
//! always a valid chain of groups, so the database itself does not show whether a synced group was
//! dropped. Recovery therefore compares it with the `progress` file, and fails if a synced group is
//! missing. [`RecoveredLog::cut_off_bytes`] is always zero, because RocksDB does not report how
//! much it has dropped.
//!
//! **Undetected loss.** `progress` is written after each sync, but is never synced itself. Synced
//! groups can therefore be lost unnoticed if two faults coincide: power fails before the kernel has
//! written `progress` back, and the WAL is corrupted within the groups that the lost update
//! covered.
//!
//! **Purging** only writes a tombstone. A background thread then compacts the range, since RocksDB
//! by itself would keep the space until much more has been written.

mod compactor;
mod files;
mod reader;
mod recovery;
mod rows;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use balsa_raft_core::{Entry, HardState, Index, LogId, LogSummary, NodeId, SnapshotMeta};
use rocksdb::{WriteBatch, WriteOptions};

use self::compactor::Compactor;
use self::reader::{IndexRange, RocksLogReader, SharedLog};
use self::recovery::{AccessMode, Recovery};
use self::rows::{Group, HEAD, Head};
use crate::error::StorageError;
use crate::files::{OsFiles, scaled};
use crate::log_factory::{LogDirectory, LogFactory, LogLoss, ReadOnlyLog};
use crate::log_files::LogFilesWriter;
use crate::log_store::{LogReader, LogStore, LogWrite, RecoveredLog, check_entry_sizes};
use crate::progress::{LogProgress, ProgressFile};
use crate::rocksdb::database::{RocksHandle, corrupt, failed, invalid_input};
use crate::rocksdb::directory;

/// The name of the database's directory.
const DATABASE: &str = "db";

/// The memtable size is capped at the size of the file system divided by this number. At any time,
/// the disk may hold the WALs of two memtables, plus the SST file of a memtable that is being
/// flushed.
const WRITE_BUFFER_DIVISOR: u64 = 256;

/// Opens a node's log as a [`RocksLog`]. It needs a directory on a real file system.
#[derive(Clone, Copy, Debug)]
pub struct RocksLogFactory {
    /// The memtable size, in bytes; 16 MiB by default, and [less](scaled) on a small disk. The log
    /// has up to two memtables.
    pub write_buffer_bytes: usize,
}

impl RocksLogFactory {
    fn write_buffer_bytes(&self, directory: &LogDirectory) -> usize {
        scaled(&*directory.files, self.write_buffer_bytes as u64, WRITE_BUFFER_DIVISOR) as usize
    }

    /// Opens a log for reading only. Fails if the log lacks a group that `progress` records as
    /// synced.
    fn read(
        &self,
        directory: &LogDirectory,
        progress: LogProgress,
    ) -> Result<ReadOnlyLog, StorageError> {
        let path = directory.path()?.join(DATABASE);
        let rocks = recovery::open(&path, self.write_buffer_bytes, AccessMode::ReadOnly)?;
        let Recovery { recovered, .. } = recovery::recover(&rocks, &path, progress)?;

        let shared = Arc::new(SharedLog::new(rocks, path, range_of(&recovered.log)));
        Ok(ReadOnlyLog { recovered, reader: Arc::new(RocksLogReader { shared, files: None }) })
    }
}

impl Default for RocksLogFactory {
    fn default() -> RocksLogFactory {
        RocksLogFactory { write_buffer_bytes: RocksLogConfig::WRITE_BUFFER_BYTES }
    }
}

impl LogFactory for RocksLogFactory {
    fn name(&self) -> &str {
        "rocksdb"
    }

    fn create(
        &self,
        directory: &mut LogDirectory,
        bootstrap: &SnapshotMeta,
    ) -> Result<(), StorageError> {
        create(directory, bootstrap, self.write_buffer_bytes(directory))
    }

    fn open(&self, directory: LogDirectory) -> Result<Box<dyn LogStore>, StorageError> {
        let write_buffer_bytes = self.write_buffer_bytes(&directory);
        Ok(Box::new(RocksLog::recover(directory, write_buffer_bytes)?))
    }

    fn open_read_only(&self, directory: &LogDirectory) -> Result<ReadOnlyLog, StorageError> {
        let progress = ProgressFile::open(&*directory.files, directory.id.storage_id)?;
        self.read(directory, progress.current())
    }

    /// Reports every loss as [`LogLoss::Damage`], never as [`LogLoss::Tail`]. RocksDB discards
    /// everything after the first damaged record of its WAL, so damage in the middle looks the same
    /// as a missing tail.
    fn rescue(
        &self,
        directory: &LogDirectory,
    ) -> Result<(ReadOnlyLog, Option<LogLoss>), StorageError> {
        let damage = match self.open_read_only(directory) {
            Err(damage @ StorageError::Corrupt { .. }) => damage,
            opened => return Ok((opened?, None)),
        };
        let progress = ProgressFile::open(&*directory.files, directory.id.storage_id)?;
        let log = self.read(directory, LogProgress { synced: 0, ..progress.current() })?;
        Ok((log, Some(LogLoss::Damage(damage))))
    }
}

/// The configuration of a [`RocksLog`] that is opened without a node.
#[derive(Clone, Debug)]
pub struct RocksLogConfig {
    /// The node that the log belongs to.
    pub node: NodeId,
    /// The cluster of the node.
    pub cluster: u64,
    /// A fresh random number for each start, from which a new directory's id is derived.
    pub seed: u64,
    /// The memtable size, in bytes.
    pub write_buffer_bytes: usize,
    /// The position after which a new log starts. Ignored for an existing log.
    pub bootstrap: SnapshotMeta,
}

impl RocksLogConfig {
    /// The default of [`RocksLogConfig::write_buffer_bytes`].
    pub const WRITE_BUFFER_BYTES: usize = 16 * 1024 * 1024;

    /// A configuration with the default memtable size.
    pub fn new(node: NodeId, cluster: u64, seed: u64, bootstrap: SnapshotMeta) -> RocksLogConfig {
        let write_buffer_bytes = RocksLogConfig::WRITE_BUFFER_BYTES;
        RocksLogConfig { node, cluster, seed, write_buffer_bytes, bootstrap }
    }
}

/// A [`LogStore`] on RocksDB; see the [module](self) for the corruption that it cannot detect.
///
/// Readers keep the database open. Drop them before the same directory is opened again in this
/// process.
pub struct RocksLog {
    shared: Arc<SharedLog>,
    recovered: RecoveredLog,
    log: LogSummary,
    head: Head,
    /// The commit index to record in the next update of `progress`.
    committed: Index,
    failed: bool,
    compactor: Compactor,
    /// The highest number of a WAL that was seen; 0 if none was.
    newest_wal: u64,
    files: LogFilesWriter,
    /// This field is declared last, so that the directory is unlocked after the database is closed.
    directory: LogDirectory,
}

impl RocksLog {
    /// Opens or creates the log in a directory.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use, belongs to another node or cluster,
    /// or has an unsupported format. [`StorageError::Corrupt`] or [`StorageError::BrokenLog`] if
    /// data is missing or corrupt. [`StorageError::Io`] if an I/O operation fails.
    pub fn open(directory: &Path, config: RocksLogConfig) -> Result<RocksLog, StorageError> {
        let files = OsFiles::new(directory)
            .map_err(|error| directory::failed("create", directory, error))?;
        let RocksLogConfig { node, cluster, seed, write_buffer_bytes, bootstrap } = config;
        let directory = LogDirectory::open(Arc::new(files), node, cluster, seed, |directory| {
            create(directory, &bootstrap, write_buffer_bytes)
        })?;
        RocksLog::recover(directory, write_buffer_bytes)
    }

    /// The random id of the directory, chosen when it was created.
    pub fn storage_id(&self) -> u64 {
        self.directory.id.storage_id
    }

    fn recover(
        directory: LogDirectory,
        write_buffer_bytes: usize,
    ) -> Result<RocksLog, StorageError> {
        let path = directory.path()?.join(DATABASE);
        let progress = ProgressFile::open(&*directory.files, directory.id.storage_id)?;

        // RocksDB flushes what it replays, so a group that a killed process had not synced yet is
        // durable from here on.
        let rocks = recovery::open(&path, write_buffer_bytes, AccessMode::Write)?;
        let Recovery { head, recovered } = recovery::recover(&rocks, &path, progress.current())?;

        let shared = Arc::new(SharedLog::new(rocks, path, range_of(&recovered.log)));
        let mut store = RocksLog {
            compactor: Compactor::start(Arc::clone(&shared))?,
            shared,
            log: recovered.log.clone(),
            committed: recovered.committed,
            recovered,
            head,
            newest_wal: 0,
            files: LogFilesWriter::new(&directory, progress, Vec::new())?,
            failed: false,
            directory,
        };

        store.track_new_wals()?;
        store.note_progress()?;
        Ok(store)
    }

    /// Runs a step that writes to disk. After one error, all later steps are rejected.
    fn guarded(
        &mut self,
        step: impl FnOnce(&mut RocksLog) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::rejected_after_error(self.path().display().to_string()));
        }
        let done = step(self);
        self.failed = done.is_err();
        if self.failed {
            self.files.on_failed_write();
        }
        done
    }

    fn write_group(&mut self, writes: &[LogWrite]) -> Result<(), StorageError> {
        check_entry_sizes(writes).map_err(|why| self.invalid_input(why))?;

        let number = self.head.group.number + 1;
        let mut group =
            GroupBuilder { number, batch: WriteBatch::default(), written: BTreeMap::new() };

        for write in writes {
            self.apply(write, &mut group)?;
        }

        let GroupBuilder { mut batch, written, .. } = group;
        let previous = self.head.group.checksum;
        self.head.group = Group { number, previous, checksum: 0 };
        self.head.end = self.log.last();
        self.head.group.checksum = self.head.group_checksum(written.into_iter());

        batch.put(rows::group_key(number), self.head.group.encode());
        batch.put(HEAD, self.head.encode());

        // Hide the entries that this write removes before writing. Publish the new entries only
        // once they are durable.
        self.shared.shrink(range_of(&self.log));
        write_synced(&self.shared.rocks, self.path(), batch)?;
        self.check_last_write();
        self.shared.publish(range_of(&self.log));

        if writes.iter().any(|write| matches!(write, LogWrite::Purge(_) | LogWrite::Reset(_))) {
            self.compactor.wake();
        }

        self.note_progress()
    }

    /// Records which groups are synced and which entries are committed.
    fn note_progress(&mut self) -> Result<(), StorageError> {
        let synced = self.head.group.number;
        let committed = self.committed.min(self.log.last().index);
        self.files.note_progress(LogProgress { synced, committed })
    }

    /// Applies a write to the log summary and the batch, or rejects it as invalid.
    fn apply(&mut self, write: &LogWrite, group: &mut GroupBuilder) -> Result<(), StorageError> {
        match write {
            LogWrite::HardState(hard_state) => self.head.hard_state = *hard_state,
            LogWrite::Append(entries) => self.append(entries, group)?,
            LogWrite::Purge(meta) => {
                if !self.log.holds(meta.position) {
                    return Err(
                        self.invalid_input(format!("the log does not contain {}", meta.position))
                    );
                }
                self.log.purge(meta.position.index);
                self.head.base = meta.clone();
                let first = meta.position.index.next();
                group.remove_entries(Index(0), first);
                let oldest = self.group_of(first, group)?;
                group.batch.delete_range(rows::group_key(0), rows::group_key(oldest));
            }
            LogWrite::Reset(meta) => {
                self.log = LogSummary::new(meta.clone());
                self.head.base = meta.clone();
                group.remove_entries(Index(0), Index(u64::MAX));
                group.batch.delete_range(rows::group_key(0), rows::group_key(group.number));
            }
        }

        Ok(())
    }

    fn append(&mut self, entries: &[Entry], group: &mut GroupBuilder) -> Result<(), StorageError> {
        let first = entries.first().map(|entry| entry.index);
        let first =
            first.ok_or_else(|| self.invalid_input("an append without entries".to_owned()))?;
        let last = self.log.last().index;
        if first <= last {
            group.remove_entries(first, last.next());
        }

        for entry in entries {
            self.log.append(entry).map_err(|broken| StorageError::BrokenLog {
                file: self.path().display().to_string(),
                broken,
            })?;
            group.put_entry(entry);
        }

        Ok(())
    }

    /// Returns the number of the group that wrote the entry at `index`. If `index` is beyond the
    /// end of the log, returns the number of `group`, which is about to be written.
    fn group_of(&self, index: Index, group: &GroupBuilder) -> Result<u64, StorageError> {
        if index > self.log.last().index || group.written.contains_key(&index) {
            return Ok(group.number);
        }
        let key = rows::entry_key(index);
        let row = self.shared.rocks.get_pinned(key);
        let row = row.map_err(|error| failed("read", self.path(), &error))?;
        let row =
            row.ok_or_else(|| corrupt(self.path(), &format!("its entry {index} is missing")))?;
        let row = rows::decode_entry(&key, &row).map_err(|what| corrupt(self.path(), what))?;
        Ok(row.group)
    }

    fn path(&self) -> &Path {
        &self.shared.directory
    }

    fn invalid_input(&self, what: String) -> StorageError {
        invalid_input("write", self.path(), what)
    }
}

impl fmt::Debug for RocksLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksLog")
            .field("directory", &self.directory)
            .field("last", &self.log.last())
            .field("committed", &self.committed)
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}

impl LogStore for RocksLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        self.guarded(|store| store.write_group(group))
    }

    fn may_have_lost_files(&self) -> bool {
        self.files.is_in_doubt
    }

    fn restore_files(&mut self) -> Result<Option<String>, StorageError> {
        let wals = self.restore_wals()?;
        Ok(wals.or(self.files.restore_metadata()?))
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        self.guarded(RocksLog::note_progress)
    }

    fn note_committed(&mut self, index: Index) -> Result<(), StorageError> {
        self.committed = self.committed.max(index);
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        let files = Some(Arc::clone(&self.files.shared));
        Arc::new(RocksLogReader { shared: self.shared.clone(), files })
    }

    fn size_bytes(&self) -> u64 {
        let property = |name: &str| self.shared.rocks.property_int_value(name).ok().flatten();
        let files = property("rocksdb.live-sst-files-size").unwrap_or(0);
        files + property("rocksdb.cur-size-all-mem-tables").unwrap_or(0)
    }
}

/// A group of writes that is being assembled into a RocksDB write batch.
struct GroupBuilder {
    number: u64,
    batch: WriteBatch,
    /// The entries in the group, with their checksums.
    written: BTreeMap<Index, u32>,
}

impl GroupBuilder {
    fn put_entry(&mut self, entry: &Entry) {
        let (row, checksum) = rows::encode_entry(self.number, entry);
        self.batch.put(rows::entry_key(entry.index), row);
        self.written.insert(entry.index, checksum);
    }

    /// Removes the entries in `first..end`.
    fn remove_entries(&mut self, first: Index, end: Index) {
        self.batch.delete_range(rows::entry_key(first), rows::entry_key(end));
        self.written.retain(|index, _| *index < first || *index >= end);
    }
}

/// Creates the database, after removing any database that an interrupted attempt has left behind.
fn create(
    directory: &LogDirectory,
    bootstrap: &SnapshotMeta,
    write_buffer_bytes: usize,
) -> Result<(), StorageError> {
    let path = directory.path()?.join(DATABASE);
    remove_empty_database(&path, write_buffer_bytes)?;

    let rocks = recovery::open(&path, write_buffer_bytes, AccessMode::Create)?;
    let mut head = Head {
        group: Group { number: 0, previous: 0, checksum: 0 },
        hard_state: HardState::default(),
        end: bootstrap.position,
        base: bootstrap.clone(),
    };
    head.group.checksum = head.group_checksum(std::iter::empty());

    let mut batch = WriteBatch::default();
    batch.put(rows::group_key(0), head.group.encode());
    batch.put(HEAD, head.encode());

    write_synced(&rocks, &path, batch)?;
    directory::sync(directory.path()?)
}

/// Removes the empty database that a crash during the creation of the log has left behind.
fn remove_empty_database(path: &Path, write_buffer_bytes: usize) -> Result<(), StorageError> {
    let failed = |error| directory::failed("remove", path, error);
    if !path.try_exists().map_err(failed)? {
        return Ok(());
    }

    // If this file is missing, the database was never fully created.
    if path.join("CURRENT").try_exists().map_err(failed)? {
        let rocks = recovery::open(path, write_buffer_bytes, AccessMode::ReadOnly)?;
        if !recovery::has_no_groups(&rocks, path)? {
            return Err(corrupt(path, "it holds a log, but the identity file is missing"));
        }
    }

    std::fs::remove_dir_all(path).map_err(failed)
}

fn write_synced(
    rocks: &RocksHandle,
    directory: &Path,
    batch: WriteBatch,
) -> Result<(), StorageError> {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    rocks.write_opt(batch, &options).map_err(|error| failed("write", directory, &error))
}

fn range_of(log: &LogSummary) -> IndexRange {
    let LogId { index: last, .. } = log.last();
    IndexRange { first: log.first_index(), last }
}
