//! An in-memory log store.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{Entry, HardState, Index, LogSummary, SnapshotMeta};

use crate::error::StorageError;
use crate::log_store::{LogReader, LogStore, LogWrite, RecoveredLog};

/// An in-memory [`LogStore`]. Every write is immediately durable.
pub struct MemoryLog {
    disk: MemoryLogDisk,
    /// Identifies this store among those opened on the disk. Only the latest store may write.
    incarnation: u64,
    recovered: RecoveredLog,
    failed: bool,
}

impl MemoryLog {
    /// Opens the log on `disk`. A new log is empty and starts after `bootstrap`. Older stores on
    /// the same disk can no longer write.
    pub fn open(disk: &MemoryLogDisk, bootstrap: SnapshotMeta) -> MemoryLog {
        let mut contents = disk.lock();
        contents.incarnation += 1;

        let incarnation = contents.incarnation;
        let log = contents.log.get_or_insert_with(|| Log::new(bootstrap));
        let recovered = RecoveredLog {
            hard_state: log.hard_state,
            log: log.summary.clone(),
            committed: log.summary.base().index,
            cut_off_bytes: 0,
        };

        drop(contents);
        MemoryLog { disk: disk.clone(), incarnation, recovered, failed: false }
    }
}

impl fmt::Debug for MemoryLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLog")
            .field("incarnation", &self.incarnation)
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}

impl LogStore for MemoryLog {
    fn recovered(&self) -> &RecoveredLog {
        &self.recovered
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::rejected_after_error("memory"));
        }
        let mut contents = self.disk.lock();
        for write in group {
            if let Err(error) = contents.apply(self.incarnation, write) {
                self.failed = true;
                return Err(error);
            }
        }
        Ok(())
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        if self.failed { Err(StorageError::rejected_after_error("memory")) } else { Ok(()) }
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(MemoryLogReader { disk: self.disk.clone() })
    }

    fn size_bytes(&self) -> u64 {
        let contents = self.disk.lock();
        contents.log.iter().flat_map(|log| &log.entries).map(Entry::size).sum()
    }
}

struct MemoryLogReader {
    disk: MemoryLogDisk,
}

impl LogReader for MemoryLogReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let contents = self.disk.lock();
        let log = contents.log.as_ref().expect("opening a store creates the log");
        if first < log.summary.first_index() || first > log.summary.last().index || last < first {
            return Err(StorageError::missing_entry(first));
        }

        let mut bytes = 0;
        let mut read = Vec::new();
        for entry in log.from(first) {
            bytes += entry.size();
            if entry.index > last || (bytes > max_bytes && !read.is_empty()) {
                break;
            }
            read.push(entry.clone());
        }

        Ok(read)
    }
}

/// The simulated disk of a [`MemoryLog`]. Clones share the contents, which outlive the stores
/// opened on the disk.
#[derive(Clone, Default)]
pub struct MemoryLogDisk {
    contents: Arc<Mutex<Contents>>,
}

#[derive(Default)]
struct Contents {
    /// `None` before the first store is opened.
    log: Option<Log>,
    /// The incarnation of the store that may write.
    incarnation: u64,
    writes: u64,
    crash_at: Option<u64>,
    crashed: bool,
}

#[derive(Clone)]
struct Log {
    hard_state: HardState,
    summary: LogSummary,
    /// The entries that have not been purged.
    entries: Vec<Entry>,
}

impl MemoryLogDisk {
    /// An empty disk.
    pub fn new() -> MemoryLogDisk {
        MemoryLogDisk::default()
    }

    /// The total number of writes by all stores.
    pub fn writes(&self) -> u64 {
        self.lock().writes
    }

    /// Schedules a crash at the given write, as counted by [`MemoryLogDisk::writes`]. That write
    /// and all later ones fail until [`MemoryLogDisk::restart`]. Earlier writes of the same group
    /// persist. `None` cancels the crash.
    pub fn crash_at(&self, write: Option<u64>) {
        self.lock().crash_at = write;
    }

    /// Simulates a process restart: the open store can no longer write, and a scheduled crash is
    /// cancelled.
    pub fn restart(&self) {
        let mut contents = self.lock();
        contents.incarnation += 1;
        contents.crashed = false;
        contents.crash_at = None;
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        lock(&self.contents)
    }
}

impl fmt::Debug for MemoryLogDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLogDisk").finish_non_exhaustive()
    }
}

impl Contents {
    /// Applies one write on behalf of a store.
    fn apply(&mut self, incarnation: u64, write: &LogWrite) -> Result<(), StorageError> {
        self.writes += 1;
        if self.crash_at.is_some_and(|at| self.writes >= at) {
            self.crashed = true;
        }
        if self.crashed || self.incarnation != incarnation {
            let source = io::Error::other("the simulated machine is down");
            return Err(StorageError::io("write", "memory", source));
        }
        let log = self.log.as_mut().expect("opening a store creates the log");
        log.apply(write)
    }
}

impl Log {
    fn new(meta: SnapshotMeta) -> Log {
        Log {
            hard_state: HardState::default(),
            summary: LogSummary::new(meta),
            entries: Vec::new(),
        }
    }

    /// The entries starting at `first`.
    fn from(&self, first: Index) -> &[Entry] {
        let skipped = first.distance_from(self.summary.first_index()) as usize;
        self.entries.get(skipped..).unwrap_or_default()
    }

    fn apply(&mut self, write: &LogWrite) -> Result<(), StorageError> {
        match write {
            LogWrite::HardState(hard_state) => self.hard_state = *hard_state,
            LogWrite::Append(entries) => self.append(entries)?,
            LogWrite::Purge(meta) => {
                if !self.summary.holds(meta.position) {
                    return Err(invalid_input(format!(
                        "the log does not contain {}",
                        meta.position
                    )));
                }
                let gone = meta.position.index.distance_from(self.summary.base().index) as usize;
                self.entries.drain(..gone);
                self.summary.purge(meta.position.index);
            }
            LogWrite::Reset(meta) => {
                self.summary = LogSummary::new(meta.clone());
                self.entries.clear();
            }
        }

        Ok(())
    }

    fn append(&mut self, entries: &[Entry]) -> Result<(), StorageError> {
        let broken = |broken| StorageError::BrokenLog { file: "memory".to_owned(), broken };
        self.summary.check(entries).map_err(broken)?;
        let first =
            entries.first().ok_or_else(|| invalid_input("an append without entries".to_owned()))?;
        self.entries.truncate(first.index.distance_from(self.summary.first_index()) as usize);
        for entry in entries {
            self.summary.append(entry).map_err(broken)?;
            self.entries.push(entry.clone());
        }
        Ok(())
    }
}

fn invalid_input(what: String) -> StorageError {
    StorageError::io("write", "memory", io::Error::new(io::ErrorKind::InvalidInput, what))
}
