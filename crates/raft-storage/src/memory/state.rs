//! An in-memory state store.

use std::fmt;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::Random;
use balsa_raft_core::planted;
use bytes::Bytes;
use rpds::RedBlackTreeMapSync;

use crate::dump::{self, CHUNK_BYTES, invalid_snapshot};
use crate::error::StorageError;
use crate::snapshot_store::{SnapshotSink, SnapshotSource};
use crate::state_store::{Checkpoint, Keyspace, Mutation, Order, Scan, StateStore, StateView};

/// A lower bound on the memory that a row needs on top of its key and value: one tree node and two
/// `Bytes`.
const ROW_OVERHEAD_BYTES: u64 = 128;

/// An in-memory [`StateStore`]. Views and checkpoints are cheap.
pub struct MemoryState {
    disk: MemoryDisk,
    names: Arc<Vec<String>>,
    /// Identifies this store among those opened on the disk. Only the latest store may write.
    incarnation: u64,
    current: Mutex<LiveState>,
}

struct LiveState {
    state: Keyspaces,
    /// The number of commits since this store was opened.
    commits: u64,
}

impl MemoryState {
    /// Opens the durable state on `disk`, with one keyspace per name. Older stores on the same disk
    /// can no longer write.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the disk was written with a different number of keyspaces.
    pub fn open(disk: &MemoryDisk, keyspaces: &[&str]) -> Result<MemoryState, StorageError> {
        let mut durable = disk.lock();
        let state = durable.state.clone().unwrap_or_else(|| Keyspaces::empty(keyspaces.len()));

        if state.count() != keyspaces.len() {
            return Err(StorageError::Rejected {
                directory: "memory".to_owned(),
                why: format!(
                    "it was written with {} keyspaces, not {}; open it with the same ones",
                    state.count(),
                    keyspaces.len()
                ),
            });
        }

        durable.incarnation += 1;
        durable.commits = 0;
        let incarnation = durable.incarnation;
        drop(durable);

        let names = Arc::new(keyspaces.iter().map(|name| (*name).to_owned()).collect());
        let current = Mutex::new(LiveState { state, commits: 0 });
        Ok(MemoryState { disk: disk.clone(), names, incarnation, current })
    }

    fn current(&self) -> MutexGuard<'_, LiveState> {
        lock(&self.current)
    }
}

impl fmt::Debug for MemoryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryState")
            .field("keyspaces", &self.names)
            .field("incarnation", &self.incarnation)
            .finish_non_exhaustive()
    }
}

impl StateStore for MemoryState {
    fn view(&self) -> Arc<dyn StateView> {
        Arc::new(self.current().state.clone())
    }

    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        let mut current = self.current();
        let mut durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "commit")?;

        let count = current.state.count();
        let known = |keyspace: &Keyspace| usize::from(keyspace.0) < count;
        if !batch.iter().all(|mutation| match mutation {
            Mutation::Put(keyspace, ..) | Mutation::Delete(keyspace, _) => known(keyspace),
        }) {
            let source = io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("a mutation refers to an unknown keyspace; the store has {count}"),
            );
            return Err(StorageError::io("commit to", "memory", source));
        }

        current.state.apply(batch);
        current.commits += 1;
        if durable.should_flush_early() {
            durable.flush_early(&current.state, current.commits);
        }

        Ok(())
    }

    fn flush(&self) -> Result<(), StorageError> {
        let current = self.current();
        let mut durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "flush")?;
        durable.flush(&current.state, current.commits);
        Ok(())
    }

    fn durable_get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "read")?;
        Ok(durable.state.as_ref().and_then(|state| state.value(keyspace, key)))
    }

    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError> {
        let current = self.current();
        Ok(Box::new(MemoryCheckpoint {
            disk: self.disk.clone(),
            names: self.names.clone(),
            incarnation: self.incarnation,
            state: current.state.clone(),
            commits: current.commits,
        }))
    }

    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        preview(&self.names, snapshot, keyspace)
    }

    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let state = read_snapshot(&self.names, snapshot, &|_| true)?;
        // Read all files, so that their checksums are verified.
        while snapshot.next_chunk(CHUNK_BYTES)?.is_some() {}

        let mut current = self.current();
        let mut durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "install into")?;
        current.state = state;
        current.commits += 1;
        durable.flush(&current.state, current.commits);
        durable.installing = true;
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.disk.lock().installing
    }

    fn finish_install(&self) -> Result<(), StorageError> {
        let mut durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "finish an install in")?;
        durable.installing = false;
        Ok(())
    }

    fn reclaim(&self, _: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError> {
        Ok(true)
    }

    fn size_bytes(&self) -> u64 {
        self.current().state.bytes()
    }

    fn overhead_bytes(&self) -> u64 {
        let rows: usize = self.current().state.maps.iter().map(Map::size).sum();
        rows as u64 * ROW_OVERHEAD_BYTES
    }
}

struct MemoryCheckpoint {
    disk: MemoryDisk,
    names: Arc<Vec<String>>,
    incarnation: u64,
    state: Keyspaces,
    commits: u64,
}

impl Checkpoint for MemoryCheckpoint {
    fn write(
        self: Box<Self>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        dump::write(&self.names, self.state.rows(), sink)?;
        let mut durable = self.disk.lock();
        check_incarnation(&durable, self.incarnation, "write a checkpoint of")?;
        durable.flush(&self.state, self.commits);
        Ok(Arc::new(self.state))
    }
}

/// Implements [`StateStore::preview`] for both built-in stores, since each can read the other's
/// snapshots.
pub(crate) fn preview(
    names: &[String],
    snapshot: &mut dyn SnapshotSource,
    keyspace: Keyspace,
) -> Result<Arc<dyn StateView>, StorageError> {
    Ok(Arc::new(read_snapshot(names, snapshot, &|other| other == keyspace)?))
}

/// Like [`preview`], but reads the RocksDB database in `directory`.
#[cfg(feature = "rocksdb")]
pub(crate) fn preview_database(
    names: &[String],
    directory: &std::path::Path,
    keyspace: Keyspace,
) -> Result<Arc<dyn StateView>, StorageError> {
    let mut state = Keyspaces::empty(names.len());
    crate::rocksdb::read_snapshot(directory, names, &|other| other == keyspace, &mut |batch| {
        state.apply(batch);
        Ok(())
    })?;
    Ok(Arc::new(state))
}

/// Reads some keyspaces from a snapshot, which is either a dump or a RocksDB checkpoint.
fn read_snapshot(
    names: &[String],
    snapshot: &mut dyn SnapshotSource,
    is_wanted: &dyn Fn(Keyspace) -> bool,
) -> Result<Keyspaces, StorageError> {
    let mut state = Keyspaces::empty(names.len());
    let mut take = |mut batch: Vec<Mutation>| {
        batch.retain(|(Mutation::Put(keyspace, ..) | Mutation::Delete(keyspace, _))| {
            is_wanted(*keyspace)
        });
        state.apply(batch);
        Ok(())
    };

    match snapshot.next_chunk(CHUNK_BYTES)? {
        Some(first) if first.file == dump::FILE => {
            dump::read_records(names, first, snapshot, &mut take)?
        }
        Some(_) => read_checkpoint(names, snapshot, is_wanted, &mut take)?,
        None => return Err(invalid_snapshot("it is empty")),
    }
    Ok(state)
}

/// Reads the records of a RocksDB checkpoint.
#[cfg(feature = "rocksdb")]
fn read_checkpoint(
    names: &[String],
    snapshot: &mut dyn SnapshotSource,
    is_wanted: &dyn Fn(Keyspace) -> bool,
    take: &mut dyn FnMut(Vec<Mutation>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let directory = snapshot.directory();
    let directory = directory.ok_or_else(|| {
        invalid_snapshot("it is a RocksDB checkpoint, but is not in a real directory")
    })?;
    crate::rocksdb::read_snapshot(&directory, names, is_wanted, take)
}

/// Fails, because a checkpoint cannot be read without RocksDB.
#[cfg(not(feature = "rocksdb"))]
fn read_checkpoint(
    _: &[String],
    _: &mut dyn SnapshotSource,
    _: &dyn Fn(Keyspace) -> bool,
    _: &mut dyn FnMut(Vec<Mutation>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    Err(invalid_snapshot(
        "it is not a snapshot of an in-memory state. It may be a RocksDB checkpoint, but this \
         binary was built without RocksDB: build it with the `rocksdb` feature",
    ))
}

/// Rejects operations of a store whose process has exited.
fn check_incarnation(
    durable: &DurableState,
    incarnation: u64,
    operation: &'static str,
) -> Result<(), StorageError> {
    if durable.incarnation == incarnation {
        return Ok(());
    }
    let source = io::Error::other("the process that opened this store has exited");
    Err(StorageError::io(operation, "memory", source))
}

/// On a disk created with [`MemoryDisk::with_seed`], a commit becomes durable without a flush with
/// a probability of 1 in this number.
const EARLY_FLUSH_ODDS: u64 = 8;

/// The simulated disk of a [`MemoryState`]. Clones share the contents, which outlive the stores
/// opened on the disk.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    durable: Arc<Mutex<DurableState>>,
}

#[derive(Default)]
pub(crate) struct DurableState {
    /// `None` before the first flush.
    pub(crate) state: Option<Keyspaces>,
    /// How many of the open store's commits are durable.
    pub(super) commits: u64,
    /// Set by [`StateStore::install`], cleared by [`StateStore::finish_install`].
    pub(super) installing: bool,
    /// The incarnation of the store that may write.
    pub(super) incarnation: u64,
    random: Option<Random>,
}

impl MemoryDisk {
    /// An empty disk on which only flushed commits are durable.
    pub fn new() -> MemoryDisk {
        MemoryDisk::default()
    }

    /// An empty disk on which some commits become durable without a flush, as they do on a real
    /// disk. The seed determines which commits.
    pub fn with_seed(seed: u64) -> MemoryDisk {
        let durable = DurableState { random: Some(Random::new(seed)), ..DurableState::default() };
        MemoryDisk { durable: Arc::new(Mutex::new(durable)) }
    }

    /// Simulates a process restart: the open store can no longer write, and its unflushed commits
    /// are lost.
    pub fn restart(&self) {
        self.lock().incarnation += 1;
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, DurableState> {
        lock(&self.durable)
    }
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryDisk").finish_non_exhaustive()
    }
}

impl DurableState {
    /// Makes `state` durable, unless a later state is already durable. `commits` is the number of
    /// commits that `state` includes, and decides which state is later.
    pub(crate) fn flush(&mut self, state: &Keyspaces, commits: u64) {
        if self.state.is_none() || commits > self.commits {
            self.state = Some(state.clone());
            self.commits = commits;
        }
    }

    /// Makes a state durable without an explicit flush, as a real store may.
    pub(super) fn flush_early(&mut self, state: &Keyspaces, commits: u64) {
        planted!(FlushesByParts, return self.flush_first_keyspace(state, commits));
        self.flush(state, commits);
    }

    /// Randomly decides whether the current commit becomes durable without a flush.
    pub(super) fn should_flush_early(&mut self) -> bool {
        self.random.as_mut().is_some_and(|random| random.one_in(EARLY_FLUSH_ODDS))
    }
}

type Map = RedBlackTreeMapSync<Bytes, Bytes>;

/// All keyspaces of a state, each a persistent map. Clones are cheap and independent, and a
/// mutation takes O(log n).
#[derive(Clone)]
pub(crate) struct Keyspaces {
    pub(crate) maps: Arc<Vec<Map>>,
    bytes: u64,
}

impl Keyspaces {
    pub(super) fn empty(count: usize) -> Keyspaces {
        Keyspaces { maps: Arc::new(vec![Map::new_sync(); count]), bytes: 0 }
    }

    pub(super) fn count(&self) -> usize {
        self.maps.len()
    }

    /// The size of all keys and values, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn apply(&mut self, batch: Vec<Mutation>) {
        let maps = Arc::make_mut(&mut self.maps);
        for mutation in batch {
            match mutation {
                Mutation::Put(keyspace, key, value) => {
                    // Copy the bytes, which may be a small slice of a large buffer.
                    let key = owned(&key);
                    let value = owned(&value);
                    let map = &mut maps[usize::from(keyspace.0)];
                    if let Some(old) = map.get(&key) {
                        self.bytes -= size(&key, old);
                    }
                    self.bytes += size(&key, &value);
                    map.insert_mut(key, value);
                }
                Mutation::Delete(keyspace, key) => {
                    let map = &mut maps[usize::from(keyspace.0)];
                    if let Some(old) = map.get(&key) {
                        self.bytes -= size(&key, old);
                        map.remove_mut(&key);
                    }
                }
            }
        }
    }

    pub(super) fn value(&self, keyspace: Keyspace, key: &[u8]) -> Option<Bytes> {
        self.map(keyspace).get(key).cloned()
    }

    /// All rows, sorted by keyspace and key.
    fn rows(&self) -> impl Iterator<Item = (Keyspace, &Bytes, &Bytes)> {
        self.maps.iter().enumerate().flat_map(|(index, map)| {
            map.iter().map(move |(key, value)| (Keyspace(index as u8), key, value))
        })
    }

    fn map(&self, keyspace: Keyspace) -> &Map {
        &self.maps[usize::from(keyspace.0)]
    }
}

impl StateView for Keyspaces {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.value(keyspace, key))
    }

    fn scan<'a>(
        &'a self,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a> {
        if end.is_some_and(|end| end <= start) {
            return Box::new(std::iter::empty());
        }
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(owned(end)));
        let found = self.map(keyspace).range((Bound::Included(owned(start)), end));
        let copy = |(key, value): (&Bytes, &Bytes)| Ok((key.clone(), value.clone()));
        match order {
            Order::Ascending => Box::new(found.map(copy)),
            Order::Descending => Box::new(found.rev().map(copy)),
        }
    }
}

fn owned(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn size(key: &Bytes, value: &Bytes) -> u64 {
    (key.len() + value.len()) as u64
}
