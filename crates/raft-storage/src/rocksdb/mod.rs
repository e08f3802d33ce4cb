//! A state store on RocksDB. The [`log`] module can keep the Raft log in RocksDB too.
//!
//! ```text
//!   identity   lock
//!   current               which database is the state, and whether an install is unfinished
//!   db-0000000000000001/  the database: a column family per keyspace
//!   pin-0000000000000002/ a checkpoint that has not yet been moved into a snapshot
//! ```
//!
//! **No WAL.** The Raft log serves as the write-ahead log: after a crash, the missing entries are
//! applied again. A commit goes to the memtables. When a memtable is full or a flush is requested,
//! the memtables of all column families are flushed atomically, between two commits. A crash
//! therefore leaves the exact state after some commit. [`StateStore::durable_get`] reads the SST
//! files and skips the memtables.
//!
//! **Views** are RocksDB snapshots. They are cheap, and any thread can read them while commits
//! continue. A view keeps its database open even after an install has replaced it. The old
//! directory is then removed when the last view is dropped.
//!
//! **Checkpoints** are hard links to the SST files, which are moved into the snapshot's directory.
//! On a file system without hard links they are copies. The `checkpoint` module explains how a
//! checkpoint pins the state while commits continue.
//!
//! **An install** creates a second database from the snapshot's files, opens it, and then replaces
//! the `current` file. After a crash, `current` names either the old database, or the new database
//! with a mark that the install is unfinished. If the snapshot came from an
//! [in-memory](crate::memory) state, its records are written to a new database.
//!
//! **The cache and the memtables** can grow with the data; see the `memory` module.
//!
//! **Long keys** are split into several rows, so that they slow down no other keys; see the
//! `long_keys` module.
//!
//! **Compactions** remove overwritten and deleted values from the SST files. RocksDB starts them
//! automatically; [`StateStore::reclaim`] runs a manual compaction.
//!
//! **Tombstones** stand for deleted rows until a compaction removes them, and a scan has to skip
//! each one. In the [scanned keyspaces](RocksOptions::scanned_keyspaces), an SST file with a dense
//! run of tombstones is compacted immediately. The memtables are flushed early once they hold
//! 10,000 such tombstones, or when [`StateStore::purge_tombstones`] is called.
//!
//! **Corruption** is reported as [`StorageError::Corrupt`]. Opening the database detects missing
//! files and wrong lengths. Each block is verified when it is read, and each SST file when it is
//! added to a snapshot (see the `manifest` module). The `damage` module keeps compactions away from
//! damaged files.
//!
//! After a failed write, the store rejects all further writes. If the write failed because of
//! corruption, the store still accepts an install, which replaces the corrupt data.

mod automatic;
mod checkpoint;
mod compaction;
mod cursor;
mod damage;
mod database;
mod directory;
mod install;
pub mod log;
mod long_keys;
mod manifest;
mod memory;
mod options;
mod pointer;
mod space;
mod stopped;
mod usage;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use balsa_panics::lock;
use balsa_raft_core::{NodeId, Random};
use bytes::Bytes;

use self::checkpoint::{CaptureMethod, PinnedState, RocksCheckpoint};
use self::compaction::ManualCompaction;
use self::database::{Database, RocksView, TAILS_FAMILY, corrupt};
use self::directory::{Directory, failed};
use self::options::{MAX_TOMBSTONES, MIN_TOMBSTONES, StoreOptions};
use self::pointer::{POINTER, POINTER_TEMPORARY, Pointer};
use crate::directory::DirectoryId;
use crate::error::StorageError;
use crate::files::{ChecksummedFile, Files, Lock, OsFiles};
use crate::snapshot_store::SnapshotSource;
use crate::state_store::{
    Checkpoint, DamageObserver, Keyspace, Mutation, SpaceNeeds, StateStore, StateView,
};

pub(crate) use self::install::read_snapshot;
pub use self::log::{RocksLog, RocksLogConfig, RocksLogFactory};
pub use self::options::RocksOptions;
pub use self::stopped::StoppedState;

/// The name prefixes of database and checkpoint directories.
const DATABASE: &str = "db-";
const CHECKPOINT: &str = "pin-";
/// The number of the empty database that stands in for a damaged one until it is repaired. The
/// `current` file never names this number.
const PLACEHOLDER: u64 = 0;

/// An upper bound on the memtable overhead of a mutation beyond its key and value, in bytes.
const ROW_OVERHEAD: u64 = 64;

/// The configuration of a [`RocksState`].
#[derive(Clone, Debug)]
pub struct RocksConfig {
    /// The node that the state belongs to.
    pub node: NodeId,
    /// The cluster of the node.
    pub cluster: u64,
    /// A fresh random number for each start, from which a new directory's id is derived.
    pub seed: u64,
    /// Tuning options for memory, files and threads.
    pub options: RocksOptions,
}

impl RocksConfig {
    /// A configuration with the default options.
    pub fn new(node: NodeId, cluster: u64, seed: u64) -> RocksConfig {
        RocksConfig { node, cluster, seed, options: RocksOptions::default() }
    }
}

/// A [`StateStore`] on RocksDB; see the [module](self).
///
/// Views keep their database open. Drop them before the same directory is opened again in this
/// process.
pub struct RocksState {
    files: OsFiles,
    root: PathBuf,
    id: DirectoryId,
    names: Arc<Vec<String>>,
    /// The ids of the keyspaces that [`RocksOptions::scanned_keyspaces`] names.
    scanned: Vec<u8>,
    setup: StoreOptions,
    capture_method: CaptureMethod,
    current: Mutex<Arc<Database>>,
    writer: Mutex<Writer>,
    /// Held during a manual compaction.
    compaction_lock: Mutex<()>,
    /// The number to put into the name of the next database or checkpoint directory.
    next_dir: AtomicU64,
    _lock: Box<dyn Lock>,
}

/// The bookkeeping that writes to the store need. Its lock lets only one write run at a time.
struct Writer {
    failed: bool,
    /// A description of the corruption, if corruption has made a write fail.
    damage: Option<String>,
    pointer: Pointer,
    /// The state that was last pinned for a checkpoint, unless that checkpoint has been dropped.
    pin: Weak<PinnedState>,
    /// An upper bound on the fraction of a memtable that commits have filled while the pinned state
    /// was waiting for its capture. It must be captured before a memtable is flushed.
    share_since_pin: f64,
    /// The number of deletes in [`RocksOptions::scanned_keyspaces`] since the memtables were last
    /// flushed to get rid of tombstones.
    tombstones: usize,
    /// Whether [`StateStore::purge_tombstones`] has requested a flush that has not started yet.
    is_purge_due: bool,
    /// Whether a manual compaction is running. It may flush the memtables at any time, so a pinned
    /// state is captured immediately.
    is_compacting: bool,
}

impl RocksState {
    /// Opens or creates the state in a directory, with one keyspace per name. Removes anything that
    /// a crash left incomplete.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use, belongs to another node or cluster,
    /// has an unsupported format, or was written with different keyspaces.
    /// [`StorageError::Corrupt`] if data is missing or corrupt. [`StorageError::Io`] if an I/O
    /// operation fails.
    ///
    /// # Panics
    ///
    /// If a keyspace has the reserved name `default`.
    pub fn open(
        directory: &Path,
        keyspaces: &[&str],
        config: RocksConfig,
    ) -> Result<RocksState, StorageError> {
        RocksState::open_database(directory, keyspaces, config, false)
    }

    /// Like [`RocksState::open`], for a state that is too damaged to open.
    ///
    /// The store starts empty, and forgets its contents when it is closed. The damaged files stay
    /// untouched until a snapshot is [installed](StateStore::install). After that, the store
    /// behaves normally.
    ///
    /// # Errors
    ///
    /// Those of [`RocksState::open`], except that damage is not an error.
    pub fn open_for_repair(
        directory: &Path,
        keyspaces: &[&str],
        config: RocksConfig,
    ) -> Result<RocksState, StorageError> {
        RocksState::open_database(directory, keyspaces, config, true)
    }

    fn open_database(
        directory: &Path,
        keyspaces: &[&str],
        config: RocksConfig,
        is_damaged: bool,
    ) -> Result<RocksState, StorageError> {
        assert!(!keyspaces.contains(&TAILS_FAMILY), "the keyspace {TAILS_FAMILY:?} is reserved");

        let files = OsFiles::new(directory).map_err(|error| failed("create", directory, error))?;
        let lock = crate::directory::lock(&files)?;
        let names = Arc::new(keyspaces.iter().map(|name| (*name).to_owned()).collect());
        let setup = StoreOptions::new(config.options.clone());

        let new_id = DirectoryId {
            storage_id: Random::new(config.seed).bits(),
            node: config.node,
            cluster: config.cluster,
        };
        let id = match DirectoryId::read(&files) {
            Ok(Some(id)) => id,
            Ok(None) | Err(StorageError::Corrupt { .. }) if is_damaged => new_id,
            Ok(None) => {
                create(&files, directory, &names, &setup, new_id)?;
                new_id
            }
            Err(error) => return Err(error),
        };
        id.check(&files, config.node, config.cluster)?;

        let (pointer, database) = if is_damaged {
            (
                Pointer { database: PLACEHOLDER, installing: false },
                create_placeholder(directory, &names, &setup)?,
            )
        } else {
            let pointer = read_pointer(&files)?;
            remove_all_but(directory, pointer.database)?;
            (pointer, Database::open(database_dir(directory, pointer.database), &names, &setup)?)
        };
        let pin = Weak::new();

        let capture_method = if directory::has_hard_links(&directory.join(crate::directory::LOCK)) {
            CaptureMethod::Link
        } else {
            CaptureMethod::Copy
        };

        Ok(RocksState {
            files,
            root: directory.to_owned(),
            id,
            names,
            scanned: (0..=u8::MAX)
                .zip(keyspaces)
                .filter(|(_, name)| setup.is_scanned(name))
                .map(|(at, _)| at)
                .collect(),
            setup,
            capture_method,
            current: Mutex::new(Arc::new(database)),
            writer: Mutex::new(Writer {
                failed: false,
                damage: None,
                pointer,
                pin,
                share_since_pin: 0.0,
                tombstones: 0,
                is_purge_due: false,
                is_compacting: false,
            }),
            compaction_lock: Mutex::new(()),
            next_dir: AtomicU64::new(highest_number(directory)? + 1),
            _lock: lock,
        })
    }

    /// The random id of the directory, chosen when it was created.
    pub fn storage_id(&self) -> u64 {
        self.id.storage_id
    }

    fn database(&self) -> Arc<Database> {
        lock(&self.current).clone()
    }

    /// Locks the writer. Fails if an earlier write failed.
    fn writer(&self) -> Result<MutexGuard<'_, Writer>, StorageError> {
        let writer = lock(&self.writer);
        if let Some(what) = &writer.damage {
            return Err(corrupt(&self.root, what));
        }
        if writer.failed {
            return Err(StorageError::rejected_after_error(self.files.describe("")));
        }
        Ok(writer)
    }

    /// Runs a step that writes to disk. After one error, all later steps are rejected.
    fn guarded(
        &self,
        step: impl FnOnce(&mut Writer) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut writer = self.writer()?;
        step(&mut writer).inspect_err(|error| writer.fail(error))
    }

    /// Writes a batch to the memtables, and counts its tombstones.
    fn write(&self, writer: &mut Writer, batch: Vec<Mutation>) -> Result<(), StorageError> {
        let is_tombstone = |mutation: &&Mutation| match mutation {
            Mutation::Delete(keyspace, _) => self.scanned.contains(&keyspace.0),
            Mutation::Put(..) => false,
        };
        writer.tombstones += batch.iter().filter(is_tombstone).count();

        let database = self.database();
        if writer.has_pin() {
            writer.share_since_pin += database.memtable_share(&batch);
            // Half a memtable allows for RocksDB's own overhead.
            if writer.share_since_pin > 0.5 {
                writer.capture_pin();
            }
        }

        database.commit(batch)
    }

    /// Starts a flush if the memtables hold too many tombstones, or if
    /// [`StateStore::purge_tombstones`] has requested one. Does nothing if the flush would stall
    /// commits.
    fn flush_tombstones(&self, writer: &mut Writer) -> Result<(), StorageError> {
        // Postpone a purge while compactions are paused for lack of disk space. The flush alone
        // would remove no tombstones, and could fill the disk.
        let is_purging = writer.is_purge_due && !self.database().has_paused_compactions();
        if !is_purging && writer.tombstones < MAX_TOMBSTONES {
            return Ok(());
        }

        self.flush_in_background(writer).map(drop)
    }

    /// Starts a flush, unless that would stall commits or fail. Returns whether it has started one.
    fn flush_in_background(&self, writer: &mut Writer) -> Result<bool, StorageError> {
        let database = self.database();
        if !database.can_flush_without_stall()? || check_can_create_file(&database).is_err() {
            return Ok(false);
        }
        writer.capture_pin();
        writer.tombstones = 0;
        writer.is_purge_due = false;
        database.flush(false)?;
        Ok(true)
    }

    fn replace_database(
        &self,
        writer: &mut Writer,
        snapshot: &mut dyn SnapshotSource,
    ) -> Result<(), StorageError> {
        // Recreate the store's directory, in case the damage being repaired is that it was deleted.
        self.files.create_dir("").map_err(|error| failed("create", &self.root, error))?;
        let number = self.next_number();
        let target = database_dir(&self.root, number);
        let received = install::create_from_snapshot(snapshot, target, &self.names, &self.setup)?;
        directory::sync(&self.root)?;
        let database = Database::open(received.path().to_owned(), &self.names, &self.setup)?;

        // Keep the new database from here on: even if writing the `current` file fails, that file
        // may already name it.
        received.keep();
        let pointer = Pointer { database: number, installing: true };
        pointer.write(&self.files)?;
        if DirectoryId::verify(&self.files).is_err() {
            self.id.write(&self.files)?;
        }

        let replaced = std::mem::replace(&mut writer.pointer, pointer);
        writer.failed = false;
        writer.damage = None;
        std::mem::replace(&mut *lock(&self.current), Arc::new(database)).remove_on_drop();
        if replaced.database == PLACEHOLDER {
            for name in directory::list(&self.root)? {
                if number_of(&name, DATABASE).is_some_and(|old| old != PLACEHOLDER && old < number)
                {
                    drop(Directory::temporary(self.root.join(name)));
                }
            }
        }
        Ok(())
    }

    /// Runs a manual compaction, and returns whether it has finished. It stops, and counts as
    /// finished, if a snapshot replaces the database.
    fn compact_manually(
        &self,
        has_room: &mut dyn FnMut(u64) -> bool,
        run: impl FnOnce(ManualCompaction<'_>) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        let _lock = lock(&self.compaction_lock);
        let guard = {
            let mut writer = self.writer()?;
            writer.capture_pin();
            writer.is_compacting = true;
            CompactionGuard { writer: &self.writer, database: self.database() }
        };
        let database = &guard.database;
        database.set_compacting(true);
        database.update_modes()?;

        let mut has_room = |bytes| self.is_current(database) && has_room(bytes);
        let is_done = run(ManualCompaction::new(database, &mut has_room)?)?;
        Ok(is_done || !self.is_current(database))
    }

    fn is_current(&self, database: &Arc<Database>) -> bool {
        Arc::ptr_eq(database, &self.database())
    }

    fn next_number(&self) -> u64 {
        self.next_dir.fetch_add(1, Ordering::Relaxed)
    }
}

impl fmt::Debug for RocksState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksState")
            .field("root", &self.root)
            .field("storage_id", &self.id.storage_id)
            .field("keyspaces", &self.names)
            .finish_non_exhaustive()
    }
}

impl Writer {
    fn fail(&mut self, error: &StorageError) {
        self.failed = true;
        self.damage = error.damage();
    }

    /// Whether a checkpoint may be waiting for its capture.
    fn has_pin(&self) -> bool {
        self.pin.strong_count() > 0
    }

    /// Captures the files of a pending checkpoint. Call this before any flush, which would
    /// otherwise add later commits to the checkpoint.
    fn capture_pin(&mut self) {
        if let Some(pin) = std::mem::take(&mut self.pin).upgrade() {
            pin.capture();
        }
    }
}

impl StateStore for RocksState {
    fn view(&self) -> Arc<dyn StateView> {
        Arc::new(RocksView::new(self.database()))
    }

    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        self.guarded(|writer| {
            self.write(writer, batch)?;
            self.flush_tombstones(writer)
        })
    }

    /// Commits without flushing, however many tombstones have accumulated. A large delete would
    /// otherwise cause dozens of compactions, each rewriting keys that are about to be deleted.
    fn commit_part(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        self.guarded(|writer| self.write(writer, batch))
    }

    fn purge_tombstones(&self) -> Result<(), StorageError> {
        self.guarded(|writer| {
            writer.is_purge_due = writer.tombstones >= MIN_TOMBSTONES;
            self.flush_tombstones(writer)
        })
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.guarded(|writer| {
            writer.capture_pin();
            self.database().flush(true)
        })
    }

    fn begin_flush(&self) -> Result<bool, StorageError> {
        let mut writer = self.writer()?;
        self.flush_in_background(&mut writer).inspect_err(|error| writer.fail(error))
    }

    fn durable_get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.database().durable_get(keyspace, key)
    }

    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError> {
        let mut writer = self.writer()?;
        check_can_create_file(&self.database())?;
        writer.capture_pin();
        let target = self.root.join(format!("{CHECKPOINT}{:016x}", self.next_number()));
        let pin =
            PinnedState::new(self.database(), target, self.capture_method, writer.is_compacting)?;
        let pin = Arc::new(pin);
        if writer.is_compacting {
            pin.capture();
        }

        writer.pin = Arc::downgrade(&pin);
        writer.share_since_pin = 0.0;

        let names = self.names.clone();
        let setup = self.setup.clone();
        Ok(Box::new(RocksCheckpoint { pin, names, setup }))
    }

    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        if snapshot.directory().is_some() {
            return crate::memory::preview(&self.names, snapshot, keyspace);
        }

        // RocksDB opens only real files. The copy is removed on drop, or else by the next start.
        let target = database_dir(&self.root, self.next_number());
        let copy = install::create_from_snapshot(snapshot, target, &self.names, &self.setup)?;
        crate::memory::preview_database(&self.names, copy.path(), keyspace)
    }

    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let mut writer = lock(&self.writer);
        if writer.failed && writer.damage.is_none() {
            return Err(StorageError::rejected_after_error(self.files.describe("")));
        }
        self.replace_database(&mut writer, snapshot).inspect_err(|error| writer.fail(error))
    }

    fn install_unfinished(&self) -> bool {
        lock(&self.writer).pointer.installing
    }

    fn finish_install(&self) -> Result<(), StorageError> {
        self.guarded(|writer| {
            let pointer = Pointer { installing: false, ..writer.pointer };
            pointer.write(&self.files)?;
            writer.pointer = pointer;
            Ok(())
        })
    }

    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError> {
        self.compact_manually(has_room, |compaction| compaction.run())
    }

    fn merge_small_files(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError> {
        let database = self.database();
        for name in database.family_names() {
            if let Some(range) = database.small_files(name)? {
                self.compact_manually(has_room, |mut compaction| compaction.merge(name, range))?;
            }
        }
        Ok(())
    }

    fn suspect_damage(&self, is_suspect: bool) {
        self.database().suspect_damage(is_suspect);
    }

    fn compact_around_damage(
        &self,
        has_room: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        let database = self.database();
        database.locate_damage(&mut |bytes| self.is_current(&database) && has_room(bytes))?;
        for name in database.family_names() {
            if database.is_merge_due(name)? {
                self.compact_manually(has_room, |mut compaction| compaction.merge_level_0(name))?;
            }
        }
        database.check_detours()
    }

    fn checksummed_files(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        DirectoryId::verify(&self.files)?;
        read_pointer(&self.files)?;
        let database = self.database();
        if database.directory() == database_dir(&self.root, PLACEHOLDER) {
            return Err(corrupt(&self.root, "its database cannot be opened"));
        }
        database.checksummed_tables()
    }

    fn observe_damage(&self, observer: DamageObserver) {
        *lock(&self.setup.damage_observer) = Some(observer);
    }

    fn size_bytes(&self) -> u64 {
        // This cannot fail: every database has the properties that it reads.
        self.database().sum("rocksdb.live-sst-files-size").unwrap_or(0)
    }

    fn space_needs(&self) -> SpaceNeeds {
        let database = self.database();
        let flush_bytes = database.memtable_bytes().unwrap_or(0);
        // The flushed rows are written once more when they are compacted.
        let compaction_bytes =
            flush_bytes + database.compaction_needs().map_or(0, |needs| needs.max_bytes());
        let snapshot_bytes = match self.capture_method {
            CaptureMethod::Link => 0,
            CaptureMethod::Copy => self.size_bytes() + flush_bytes,
        };

        // A snapshot from the leader has to fit beside the state. Room for it is kept only as far
        // as the state consists of large rows (docs/adr/0030-disk-space.md).
        let appended = database.family_names().filter(|name| self.setup.is_appended(name));
        let size = |name| database.property(name, "rocksdb.live-sst-files-size").unwrap_or(0);
        let copy_bytes = appended.map(size).sum::<u64>().min(self.setup.max_copy_bytes());

        SpaceNeeds {
            flush_bytes,
            headroom_bytes: flush_bytes + compaction_bytes.max(copy_bytes) + snapshot_bytes,
            reclaim_bytes: flush_bytes + compaction_bytes + snapshot_bytes / 2,
        }
    }

    fn keep_compactions_within(&self, free_bytes: u64) -> Result<(), StorageError> {
        self.database().keep_compactions_within(free_bytes)?;

        // Take and release a RocksDB snapshot. A file that was moved to the last level without
        // being rewritten still has its tombstones. RocksDB looks for such files only when a
        // snapshot is released, which never happens in an idle store.
        drop(self.view());

        let Ok(mut writer) = self.writer.try_lock() else { return Ok(()) };
        if writer.failed {
            return Ok(());
        }

        // Retry a postponed purge of tombstones, which would otherwise wait for the next commit.
        if writer.is_purge_due {
            self.flush_tombstones(&mut writer).inspect_err(|error| writer.fail(error))?;
        }

        if writer.has_pin() { Ok(()) } else { self.database().fit_memory_to_data() }
    }

    fn bytes_in_use(&self, live: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        self.database().bytes_in_use(live)
    }
}

/// Clears `is_compacting` when dropped, even if `has_room` panics.
struct CompactionGuard<'a> {
    writer: &'a Mutex<Writer>,
    database: Arc<Database>,
}

impl Drop for CompactionGuard<'_> {
    fn drop(&mut self) {
        lock(self.writer).is_compacting = false;
        self.database.set_compacting(false);
    }
}

/// Checks that the database's directory is in place and writable, and that neither file descriptors
/// nor inodes are used up.
///
/// RocksDB rejects all writes after a flush has failed. So a flush that can wait must not begin
/// during a fault that may pass.
fn check_can_create_file(database: &Database) -> Result<(), StorageError> {
    let probe = database.directory().join("probe");
    let created = fs::File::create(&probe).and_then(|_| fs::remove_file(&probe));
    created.map_err(|error| failed("create", &probe, error))
}

/// Creates a new state in a directory that has no identity file. The identity is written last, so
/// after a crash the next attempt removes the leftovers and starts again.
fn create(
    files: &OsFiles,
    root: &Path,
    names: &Arc<Vec<String>>,
    setup: &StoreOptions,
    id: DirectoryId,
) -> Result<(), StorageError> {
    for name in directory::list(root)?.iter().filter(|name| name.starts_with(DATABASE)) {
        let path = root.join(name);
        if directory::list(&path)?.iter().any(|file| file.ends_with(".sst")) {
            return Err(corrupt(&path, "it holds a state, but the identity file is missing"));
        }
    }

    let pointer = Pointer { database: 1, installing: false };
    // Databases are numbered from 1, so this removes all of them.
    remove_all_but(root, 0)?;
    Database::create(database_dir(root, pointer.database), names, setup)?;
    directory::sync(root)?;
    pointer.write(files)?;

    id.write(files)
}

/// Creates the [`PLACEHOLDER`] database, after removing any placeholder of an earlier process.
fn create_placeholder(
    root: &Path,
    names: &Arc<Vec<String>>,
    setup: &StoreOptions,
) -> Result<Database, StorageError> {
    let path = database_dir(root, PLACEHOLDER);
    drop(Directory::temporary(path.clone()));
    let database = Database::create(path, names, setup)?;
    database.remove_on_drop();
    Ok(database)
}

/// The highest number in the names of the database and checkpoint directories in `root`.
fn highest_number(root: &Path) -> Result<u64, StorageError> {
    let number = |name: &String| number_of(name, DATABASE).or(number_of(name, CHECKPOINT));
    Ok(directory::list(root)?.iter().filter_map(number).max().unwrap_or(PLACEHOLDER))
}

fn number_of(name: &str, prefix: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(prefix)?, 16).ok()
}

fn read_pointer(files: &OsFiles) -> Result<Pointer, StorageError> {
    let what = "it is missing, although the directory has an identity";
    Pointer::read(files)?.ok_or_else(|| StorageError::corrupt(files.describe(POINTER), what))
}

fn database_dir(root: &Path, number: u64) -> PathBuf {
    root.join(format!("{DATABASE}{number:016x}"))
}

/// Removes all checkpoints, and all databases except the current one. A crash or a long-lived view
/// may have left them behind.
fn remove_all_but(root: &Path, database: u64) -> Result<(), StorageError> {
    let kept = format!("{DATABASE}{database:016x}");
    for name in directory::list(root)? {
        let path = root.join(&name);
        let failed = |error| failed("remove", &path, error);
        if name == POINTER_TEMPORARY {
            fs::remove_file(&path).map_err(failed)?;
        } else if [DATABASE, CHECKPOINT].iter().any(|prefix| name.starts_with(prefix))
            && name != kept
        {
            fs::remove_dir_all(&path).map_err(failed)?;
        }
    }
    Ok(())
}
