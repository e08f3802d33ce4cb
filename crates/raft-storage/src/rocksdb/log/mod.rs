//! A log store on RocksDB. It is not the default, because [`segments`](crate::segments) is faster
//! and detects more kinds of corruption.
//!
//! ```text
//!   identity   lock
//!   db/        a separate database with one column family
//!   durable    the number of the last group, written when the log is idle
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
//! groups form a chain. Recovery checks all rows against the head: the groups must be linked,
//! starting with the first entry's group; every entry from the base to the end must exist and
//! belong to a group in the chain; and the last group's checksum is recomputed. This detects
//! missing, corrupt and stale rows.
//!
//! **What is not detected.** RocksDB replays its WAL with `TolerateCorruptedTailRecords`, which
//! rejects a corrupt record that is followed by valid ones. But a record with a corrupt length in
//! the last 32 KiB looks like the end of the WAL. Synced groups are then dropped, an older hard
//! state is recovered, and the shorter chain is valid. The `durable` file reveals this only if the
//! store was idle after those groups. [`RecoveredLog::cut_off_bytes`] is always zero, because
//! RocksDB does not report it.

mod reader;
mod recovery;
mod rows;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::{Entry, HardState, Index, LogSummary, NodeId, Position, Random, SnapshotMeta};
use rocksdb::{WriteBatch, WriteOptions};

use self::reader::{IndexRange, RocksLogReader, SharedLog};
use self::recovery::{DURABLE, Recovered};
use self::rows::{Group, HEAD, Head};
use crate::directory::{DirectoryId, lock};
use crate::error::StorageError;
use crate::files::{File, Files, Lock, OsFiles};
use crate::log_store::{LogReader, LogStore, LogWrite, RecoveredLog};
use crate::rocksdb::database::{Rocks, corrupt, failed, invalid_input};
use crate::rocksdb::directory;

/// The name of the database's directory.
const DATABASE: &str = "db";

/// The maximum length of an entry's payload, in bytes. RocksDB does not support much longer values.
const MAX_ENTRY_BYTES: usize = 1024 * 1024 * 1024;

/// The configuration of a [`RocksLog`].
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
    pub const WRITE_BUFFER_BYTES: usize = 64 * 1024 * 1024;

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
    /// The open `durable` file.
    durable: Arc<dyn File>,
    /// The group recorded in the `durable` file.
    recorded: u64,
    failed: bool,
    storage_id: u64,
    _lock: Box<dyn Lock>,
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
        let lock = lock(&files)?;
        let storage_id = match DirectoryId::read(&files)? {
            Some(id) => {
                id.check(&files, config.node, config.cluster)?;
                id.storage_id
            }
            None => create(&files, directory, &config)?,
        };
        let path = directory.join(DATABASE);
        let rocks = recovery::open(&path, config.write_buffer_bytes, false)?;
        let Recovered { head, log } = recovery::recover(&rocks, &path, &files)?;
        let durable = files.open(DURABLE).or_else(|_| files.create(DURABLE));
        let durable =
            durable.map_err(|error| StorageError::io("open", files.describe(DURABLE), error))?;
        let recovered = RecoveredLog {
            hard_state: head.hard_state,
            log: log.clone(),
            committed: log.base().index,
            cut_off_bytes: 0,
        };
        let shared = Arc::new(SharedLog::new(rocks, path, range_of(&log)));
        Ok(RocksLog {
            shared,
            recovered,
            log,
            head,
            durable,
            recorded: 0,
            failed: false,
            storage_id,
            _lock: lock,
        })
    }

    /// The random id of the directory, chosen when it was created.
    pub fn storage_id(&self) -> u64 {
        self.storage_id
    }

    /// Runs a step that writes to disk. After one error, all later steps are rejected.
    fn guarded(
        &mut self,
        step: impl FnOnce(&mut RocksLog) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::rejected_after_error(self.directory().display().to_string()));
        }
        let done = step(self);
        self.failed = done.is_err();
        done
    }

    fn write_group(&mut self, writes: &[LogWrite]) -> Result<(), StorageError> {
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
        write_synced(&self.shared.rocks, self.directory(), batch)?;
        self.shared.publish(range_of(&self.log));
        Ok(())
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
            if entry.payload.len() > MAX_ENTRY_BYTES {
                return Err(self.invalid_input(format!(
                    "entry {} of {} bytes exceeds the limit of {MAX_ENTRY_BYTES}",
                    entry.index,
                    entry.payload.len()
                )));
            }
            self.log.append(entry).map_err(|broken| StorageError::BrokenLog {
                file: self.directory().display().to_string(),
                broken,
            })?;
            group.put_entry(entry);
        }
        Ok(())
    }

    /// The number of the group that wrote an entry, or of the new group if there is no such entry.
    fn group_of(&self, index: Index, group: &GroupBuilder) -> Result<u64, StorageError> {
        if index > self.log.last().index || group.written.contains_key(&index) {
            return Ok(group.number);
        }
        let key = rows::entry_key(index);
        let row = self.shared.rocks.get_pinned(key);
        let row = row.map_err(|error| failed("read", self.directory(), &error))?;
        let row =
            row.ok_or_else(|| corrupt(self.directory(), &format!("its entry {index} is missing")))?;
        let row = rows::decode_entry(&key, &row).map_err(|what| corrupt(self.directory(), what))?;
        Ok(row.group)
    }

    fn directory(&self) -> &Path {
        &self.shared.directory
    }

    fn invalid_input(&self, what: String) -> StorageError {
        invalid_input("write", self.directory(), what)
    }
}

impl LogStore for RocksLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        self.guarded(|store| store.write_group(group))
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        self.guarded(|store| {
            let number = store.head.group.number;
            if store.recorded == number {
                return Ok(());
            }
            let path = || store.directory().with_file_name(DURABLE).display().to_string();
            store
                .durable
                .write_at(0, &recovery::durable_row(number))
                .map_err(|error| StorageError::io("write", path(), error))?;
            store.recorded = number;
            Ok(())
        })
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(RocksLogReader { shared: self.shared.clone() })
    }

    fn size_bytes(&self) -> u64 {
        let property = |name: &str| self.shared.rocks.property_int_value(name).ok().flatten();
        let files = property("rocksdb.live-sst-files-size").unwrap_or(0);
        files + property("rocksdb.cur-size-all-mem-tables").unwrap_or(0)
    }
}

/// A group that is not yet written.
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

/// Creates a log in a directory that has no identity, and returns its storage id. The identity is
/// written last, and the next attempt cleans up after a crash before that.
fn create(files: &OsFiles, root: &Path, config: &RocksLogConfig) -> Result<u64, StorageError> {
    let path = root.join(DATABASE);
    remove_empty_database(&path, config)?;
    let rocks = recovery::open(&path, config.write_buffer_bytes, true)?;
    let mut head = Head {
        group: Group { number: 0, previous: 0, checksum: 0 },
        hard_state: HardState::default(),
        end: config.bootstrap.position,
        base: config.bootstrap.clone(),
    };
    head.group.checksum = head.group_checksum(std::iter::empty());
    let mut batch = WriteBatch::default();
    batch.put(rows::group_key(0), head.group.encode());
    batch.put(HEAD, head.encode());
    write_synced(&rocks, &path, batch)?;
    directory::sync(root)?;
    let storage_id = Random::new(config.seed).bits();
    DirectoryId { storage_id, node: config.node, cluster: config.cluster }.write(files)?;
    Ok(storage_id)
}

/// Removes a database without groups, left behind by an interrupted creation.
fn remove_empty_database(path: &PathBuf, config: &RocksLogConfig) -> Result<(), StorageError> {
    let failed = |error| directory::failed("remove", path, error);
    if !path.try_exists().map_err(failed)? {
        return Ok(());
    }
    // If this file is missing, the database was never fully created.
    if path.join("CURRENT").try_exists().map_err(failed)? {
        let rocks = recovery::open(path, config.write_buffer_bytes, false)?;
        if !recovery::has_no_groups(&rocks, path)? {
            return Err(corrupt(path, "it holds a log, but the identity file is missing"));
        }
    }
    fs::remove_dir_all(path).map_err(failed)
}

fn write_synced(rocks: &Rocks, directory: &Path, batch: WriteBatch) -> Result<(), StorageError> {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    rocks.write_opt(batch, &options).map_err(|error| failed("write", directory, &error))
}

fn range_of(log: &LogSummary) -> IndexRange {
    let Position { index: last, .. } = log.last();
    IndexRange { first: log.first_index(), last }
}
