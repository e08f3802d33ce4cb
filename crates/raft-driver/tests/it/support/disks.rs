//! A node's simulated disks, whose contents survive restarts.

use std::sync::{Arc, Mutex};

use balsa_raft_core::{Entry, Index, SnapshotMeta};
use balsa_raft_driver::recovery::Stores;
use balsa_raft_storage::files::Files;
use balsa_raft_storage::memory::{MemoryDisk, MemoryLog, MemoryLogDisk, MemoryState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::{Outage, SimFiles};
use balsa_raft_storage::{
    LogReader, LogStore, LogWrite, RawStateMachine, RecoveredLog, SnapshotStore, StorageError,
};
use balsa_testkit::journal::{Journal, SPACES};

/// The disks of one node.
pub(crate) struct Disks {
    pub log: MemoryLogDisk,
    pub state: MemoryDisk,
    pub snapshots: SimFiles,
    /// The size of each group that the log has written, across restarts.
    pub groups: Groups,
    /// Counts other calls to the log, across restarts.
    pub counters: Arc<Mutex<LogCounters>>,
    bootstrap: SnapshotMeta,
}

/// The number of writes in each group.
pub(crate) type Groups = Arc<Mutex<Vec<usize>>>;

/// Calls to a log and its reader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LogCounters {
    pub idle_calls: u64,
    /// The last commit index passed to the log.
    pub committed: Index,
    /// The total size of the entries read, in bytes.
    pub read_bytes: u64,
}

impl Disks {
    pub(crate) fn new(seed: u64, bootstrap: SnapshotMeta) -> Disks {
        Disks {
            log: MemoryLogDisk::new(),
            state: MemoryDisk::with_seed(seed),
            snapshots: SimFiles::new(seed),
            groups: Groups::default(),
            counters: Default::default(),
            bootstrap,
        }
    }

    /// Opens all stores.
    pub(crate) fn open(&self) -> Stores<Journal> {
        let log = self.open_log();
        let state = MemoryState::open(&self.state, &SPACES).expect("open state store");
        let machine = Journal::open(Arc::new(state), self.bootstrap.clone());
        Stores { log, machine: Box::new(machine), snapshots: self.open_snapshots() }
    }

    pub(crate) fn open_log(&self) -> Box<dyn LogStore> {
        let inner = MemoryLog::open(&self.log, self.bootstrap.clone());
        Box::new(CountedLog { inner, groups: self.groups.clone(), counters: self.counters.clone() })
    }

    pub(crate) fn open_snapshots(&self) -> Arc<dyn SnapshotStore> {
        let files = Arc::new(self.snapshots.clone());
        Arc::new(FileSnapshots::open(files).expect("open snapshot store"))
    }

    /// Corrupts all snapshots that the node has written itself.
    pub(crate) fn damage_snapshots(&self) {
        let files = &self.snapshots;
        let own = files.list("").expect("list files");
        for directory in own.iter().filter(|name| name.starts_with("own-")) {
            for file in files.list(directory).expect("list files") {
                let path = format!("{directory}/{file}");
                let first = files.contents(&path).expect("read file")[0];
                files.damage(&path, 0, &[!first]).expect("corrupt file");
            }
        }
    }

    /// Simulates a power loss: data that was not synced is lost.
    pub(crate) fn restart(&mut self) {
        self.log.restart();
        self.state.restart();
        self.snapshots = self.snapshots.restart(Outage::PowerLoss);
    }
}

/// Writes a new snapshot of the state machine.
pub(crate) fn take_snapshot(machine: &mut Journal, store: &dyn SnapshotStore) -> SnapshotMeta {
    let mut sink = store.create().expect("create snapshot");
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    let meta = job.run(sink.as_mut()).expect("write snapshot");
    sink.finish(meta.clone()).expect("finish snapshot");
    meta
}

/// A log that counts its calls.
struct CountedLog {
    inner: MemoryLog,
    groups: Groups,
    counters: Arc<Mutex<LogCounters>>,
}

impl LogStore for CountedLog {
    fn recovered(&self) -> &RecoveredLog {
        self.inner.recovered()
    }

    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError> {
        self.groups.lock().expect("lock mutex").push(group.len());
        self.inner.write(group)
    }

    fn idle(&mut self) -> Result<(), StorageError> {
        self.counters.lock().expect("lock mutex").idle_calls += 1;
        self.inner.idle()
    }

    fn note_committed(&mut self, index: Index) -> Result<(), StorageError> {
        self.counters.lock().expect("lock mutex").committed = index;
        self.inner.note_committed(index)
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(CountedReader { inner: self.inner.reader(), counters: self.counters.clone() })
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }
}

struct CountedReader {
    inner: Arc<dyn LogReader>,
    counters: Arc<Mutex<LogCounters>>,
}

impl LogReader for CountedReader {
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let entries = self.inner.read(first, last, max_bytes)?;
        let bytes = entries.iter().map(Entry::size).sum::<u64>();
        self.counters.lock().expect("lock mutex").read_bytes += bytes;
        Ok(entries)
    }
}
