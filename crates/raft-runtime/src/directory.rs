//! The data directory of a node.
//!
//! ```text
//!   data_dir/
//!     member/
//!       log/         the log and the hard state, and the name of the store that holds them
//!       snapshots/   complete snapshots, local and received
//!       state/       the state machine, if it is on disk
//!       record       whether the directory is complete, and which cluster it belongs to
//!       …            other metadata
//!     member.damaged/  the previous member, until its repair is complete
//!     member.diverged-N/  old data of a read replica, which differed from the voters' data
//!     member.removed-N/   old data of a member that was removed and has joined again
//! ```
//!
//! All of a node's persistent data is below `member`. To move, delete or replace a member's data,
//! you need to touch only that directory.
//!
//! The log directory is created before the other directories. It records which node and cluster own
//! the data; see [`DirectoryId`].
//!
//! An in-memory state machine has no `state/`. On startup, the node rebuilds its state by loading
//! the newest snapshot and replaying the log after it. An on-disk state is rebuilt in the same way
//! if `state/` is empty or older than the snapshot.
//!
//! A metadata file holds one value: a line of JSON, and a line with its checksum. It is replaced
//! atomically.
//!
//! All file access goes through the trait [`Files`], so a node runs the same way on a real
//! directory, in memory and on a simulated disk.

use std::fmt;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::{HardState, NodeId, SnapshotMeta};
use balsa_raft_storage::files::{Files, Lock, OsFiles, ReadOnlyFiles, read_file, replace_file};
use balsa_raft_storage::memory::MemoryFiles;
use balsa_raft_storage::segments::SegmentLogFactory;
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::{
    DirectoryId, LogDirectory, LogFactory, LogStore, LogWrite, SnapshotSource, SnapshotStore,
    StorageError, built_in_log_store,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::identity::{self, ClusterRecord, Record, Stage};
use crate::membership::short_hash;
use crate::restore_guard::{APPROVAL, ATTEMPT};
use crate::settings::Settings;
use crate::space::DiskReserve;
use crate::watermark;

pub(crate) const MEMBER: &str = "member";
pub(crate) const SET_ASIDE: &str = "member.damaged";
/// A read replica whose data differs from the voters' data moves it to a directory whose name is
/// this prefix and a number.
pub(crate) const DIVERGED: &str = "member.diverged-";
/// A removed member that joins again moves its old data to a directory whose name is this prefix
/// and a number.
pub(crate) const REMOVED: &str = "member.removed-";
pub(crate) const LOG: &str = "log";
pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const STATE: &str = "state";
/// The parts of a member's data. Each may be a symlink or a mount point.
const PARTS: [&str; 3] = [LOG, SNAPSHOTS, STATE];
/// A file in [`LOG`] that holds the name of the log's storage engine, followed by a checksum.
///
/// The name is plain text instead of JSON, so that it can be recognized even if the rest of the
/// file is damaged.
const STORE: &str = "store";
/// A file in [`LOG`] that exists if the log is reached through a symlink. It holds the path of the
/// `member` directory that owns the log.
const LINKED_FROM: &str = "linked-from";
/// This directory holds the temporary files of a [`Restore`].
const TEMPORARY: &str = "temporary";
/// A directory that exists at the root of many file systems, and is not part of the member's data.
const LOST_AND_FOUND: &str = "lost+found";

/// The directory that holds all of a member's data.
pub fn member_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER)
}

/// Whether `name` is a directory in which the node keeps the data of an earlier member, such as
/// `member.damaged`.
pub fn is_set_aside(name: &str) -> bool {
    name == SET_ASIDE || name.starts_with(DIVERGED) || name.starts_with(REMOVED)
}

/// The directory in which an on-disk state machine keeps its files.
pub fn state_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join(STATE)
}

/// A data directory, which need not exist yet. Any path converts into one. The methods block.
#[derive(Clone)]
pub struct DataDir {
    files: Arc<dyn Files>,
    /// Whether the files end with the process, so that each run of a program begins without data.
    is_transient: bool,
}

impl<P: Into<PathBuf>> From<P> for DataDir {
    fn from(path: P) -> DataDir {
        DataDir::new(OsFiles::at(path))
    }
}

impl fmt::Debug for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DataDir").field(&self.files.describe("")).finish()
    }
}

/// The node and cluster that a data directory belongs to.
#[derive(Clone, Debug)]
pub struct Owner {
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: u64,
    /// The initial position and membership of a new log and a new state.
    pub bootstrap: SnapshotMeta,
}

/// An operation on a data directory that takes many writes, and so is not atomic.
///
/// The operation is recorded before it begins, so that no node starts on half-written data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PendingOperation {
    /// The member's data is being deleted, so that the node can start afresh.
    Clearing,
    /// The existing data of a state machine is being written as the first snapshot.
    Import,
    /// A backup is [restored](Restore::begin).
    Restore,
    /// The files of another program are [converted](Restore::convert).
    Conversion,
}

impl PendingOperation {
    /// The subdirectories that the operation writes. They are emptied if it does not finish.
    fn parts(self) -> &'static [&'static str] {
        match self {
            // Never delete the state here: it may be the only copy of the data that is being
            // imported.
            PendingOperation::Import => &[LOG, SNAPSHOTS],
            PendingOperation::Clearing
            | PendingOperation::Restore
            | PendingOperation::Conversion => &PARTS,
        }
    }
}

impl DataDir {
    /// A data directory at the root of `files`, such as a simulated disk.
    pub fn new(files: impl Files + 'static) -> DataDir {
        DataDir { files: Arc::new(files), is_transient: false }
    }

    /// Like [`DataDir::new`], for files that end with the process. A node restores its backup into
    /// such a directory at every run, and needs no [approval](DataDir::approve_restore).
    pub fn transient(files: impl Files + 'static) -> DataDir {
        DataDir { files: Arc::new(files), is_transient: true }
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.is_transient
    }

    /// Creates an empty directory in memory. Its files exist until the last clone of the `DataDir`
    /// is dropped.
    pub fn in_memory() -> DataDir {
        DataDir::transient(MemoryFiles::new())
    }

    /// The files of the directory. The node touches only those whose names begin with `member`.
    pub fn files(&self) -> &dyn Files {
        &*self.files
    }

    /// The path; `None` if the directory is in memory or simulated.
    pub fn path(&self) -> Option<PathBuf> {
        self.files.real_path("")
    }

    /// Whether both are the same directory, however their paths are spelled.
    pub(crate) fn is_same(&self, other: &DataDir) -> bool {
        let resolve = |data_dir: &DataDir| data_dir.path()?.canonicalize().ok();
        Arc::ptr_eq(&self.files, &other.files)
            || resolve(self).is_some_and(|path| Some(path) == resolve(other))
    }

    /// Formats the directory's name for log and error messages.
    pub fn display(&self) -> impl fmt::Display + use<> {
        self.files.describe("")
    }

    /// Returns the node and the cluster that own the directory, without creating anything.
    ///
    /// Returns `None` if the directory is new, or holds only unfinished work that the next start
    /// will discard.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if it holds an unfinished restore or conversion, is in another
    /// format, or links to a log that is missing; other variants if it cannot be read.
    pub fn identify(&self) -> Result<Option<DirectoryId>, StorageError> {
        self.check_is_no_member_dir()?;
        self.check_log_is_mounted()?;
        match self.pending_operation()? {
            Some(operation @ (PendingOperation::Restore | PendingOperation::Conversion)) => {
                Err(self.unfinished_error(operation))
            }
            None if self.has(LOG)? => DirectoryId::read(&*self.part(LOG)?),
            Some(PendingOperation::Clearing | PendingOperation::Import) | None => Ok(None),
        }
    }

    /// Whether a node has already run with this directory. If so, the settings for bootstrapping a
    /// cluster are ignored.
    ///
    /// This is false for a freshly restored directory, because its first start still compares those
    /// settings with the restored members.
    ///
    /// # Errors
    ///
    /// Those of [`DataDir::identify`].
    pub fn has_started(&self) -> Result<bool, StorageError> {
        Ok(self.identify()?.is_some() && Record::read(self)?.stage != Stage::Restored)
    }

    /// Returns the operation that was begun on this directory but has not finished, if any.
    ///
    /// # Errors
    ///
    /// If the directory's record is corrupt or cannot be read.
    pub fn pending_operation(&self) -> Result<Option<PendingOperation>, StorageError> {
        Ok(match Record::read(self)?.stage {
            Stage::Unfinished(operation) => Some(operation),
            Stage::Settled | Stage::Restored => None,
        })
    }

    /// Opens or creates the log, and returns it with its storage id.
    ///
    /// A new log derives its storage id from the random `seed`. If `chosen` is `None`, an existing
    /// log is opened with the built-in store that created it, and a new log uses segments.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the log is locked, owned by another node or kept by another
    /// store. Otherwise the errors of the store.
    pub fn open_log(
        &self,
        chosen: Option<Arc<dyn LogFactory>>,
        owner: &Owner,
        seed: u64,
    ) -> Result<(Box<dyn LogStore>, u64), StorageError> {
        let (factory, directory) = self.lock_log(chosen, owner, seed)?;
        let storage_id = directory.id.storage_id;
        Ok((factory.open(directory)?, storage_id))
    }

    /// Locks the log's directory, and creates a log if the directory is new.
    pub(crate) fn lock_log(
        &self,
        chosen: Option<Arc<dyn LogFactory>>,
        owner: &Owner,
        seed: u64,
    ) -> Result<(Arc<dyn LogFactory>, LogDirectory), StorageError> {
        let files = self.part(LOG)?;
        let factory = self.log_factory(&*files, chosen)?;
        let directory = LogDirectory::open(files, owner.node, owner.cluster, seed, |directory| {
            write_line(&*directory.files, STORE, factory.name())?;
            factory.create(directory, &owner.bootstrap)
        })?;
        // An earlier process may have been killed after it created the identity file, but before it
        // synced the directory.
        self.sync(&member(LOG))?;
        Ok((factory, directory))
    }

    /// Returns the metadata of the newest snapshot. It looks in the `custom` store if one is given,
    /// and in this directory otherwise.
    pub(crate) fn newest_snapshot(
        &self,
        custom: Option<&dyn SnapshotStore>,
    ) -> Result<Option<SnapshotMeta>, StorageError> {
        Ok(match custom {
            Some(snapshots) => snapshots.newest(),
            None => self.read_newest_snapshot()?.map(|snapshot| snapshot.meta().clone()),
        })
    }

    /// Opens the newest snapshot for reading, and changes nothing.
    pub(crate) fn read_newest_snapshot(
        &self,
    ) -> Result<Option<Box<dyn SnapshotSource>>, StorageError> {
        if !self.has(SNAPSHOTS)? {
            return Ok(None);
        }
        FileSnapshots::read_newest(ReadOnlyFiles::protect(self.part(SNAPSHOTS)?))
    }

    /// Opens the snapshot store. The store leaves half of `reserve` free when it writes a snapshot,
    /// so that the log still has room.
    ///
    /// # Errors
    ///
    /// Those of [`FileSnapshots::open`].
    pub fn open_snapshots(
        &self,
        reserve: DiskReserve,
    ) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(self.with_reserve(FileSnapshots::open(self.part(SNAPSHOTS)?)?, reserve))
    }

    /// Like [`DataDir::open_snapshots`], but succeeds even if the newest snapshot is damaged.
    pub(crate) fn open_snapshots_for_repair(
        &self,
        reserve: DiskReserve,
    ) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(self.with_reserve(FileSnapshots::open_for_repair(self.part(SNAPSHOTS)?)?, reserve))
    }

    fn with_reserve(
        &self,
        snapshots: FileSnapshots,
        reserve: DiskReserve,
    ) -> Arc<dyn SnapshotStore> {
        // If the disk's size is unknown, so is its free space, and a reserve could not be enforced.
        let disk_space = self.files.disk_space(&member(SNAPSHOTS)).unwrap_or_default();
        let reserve = disk_space.map_or(0, |disk_space| reserve.bytes(disk_space.total_bytes) / 2);
        Arc::new(snapshots.with_reserve(reserve))
    }

    /// The directory of an on-disk state machine, which is created if it does not exist.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if it cannot be created.
    pub fn state_files(&self) -> Result<Arc<dyn Files>, StorageError> {
        self.part(STATE)
    }

    /// The directory `member`, which is created if it does not exist.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if it cannot be created.
    pub fn member_files(&self) -> Result<Arc<dyn Files>, StorageError> {
        self.files.directory(MEMBER).map_err(self.failed("create", MEMBER))
    }

    /// Durably writes a metadata file in the directory `member`, and creates that directory if
    /// necessary. A crash leaves the old value or the new one.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the directory cannot be written.
    pub fn write_metadata(&self, name: &str, value: &impl Serialize) -> Result<(), StorageError> {
        write_value(&*self.member_files()?, name, value)
    }

    /// Reads a metadata file written by [`DataDir::write_metadata`]; `None` if there is no such
    /// file.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the file is damaged or holds another type, and
    /// [`StorageError::Io`] if it cannot be read.
    pub fn read_metadata<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, StorageError> {
        read_value(&*ReadOnlyFiles::protect(Arc::clone(&self.files)), &member(name))
    }

    /// Reads a metadata file without checking or parsing it.
    pub(crate) fn read_metadata_text(&self, name: &str) -> Result<Option<String>, StorageError> {
        read_text(&*ReadOnlyFiles::protect(Arc::clone(&self.files)), &member(name))
    }

    /// Durably deletes a metadata file written by [`DataDir::write_metadata`], if it exists.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the directory cannot be written.
    pub fn remove_metadata(&self, name: &str) -> Result<(), StorageError> {
        if !self.has(name)? {
            return Ok(());
        }
        let path = member(name);
        self.files.remove_all(&path).map_err(self.failed("remove", &path))?;
        self.sync(MEMBER)
    }

    /// The path of a metadata file, for messages.
    pub fn metadata_path(&self, name: &str) -> PathBuf {
        self.files.describe(&member(name)).into()
    }

    /// Syncs the directory that holds the metadata files. Call this at startup, before relying on
    /// those files.
    ///
    /// A process that was killed may have left a change unsynced, which a power loss would then
    /// undo.
    pub(crate) fn sync_metadata(&self) -> Result<(), StorageError> {
        if self.exists(MEMBER)? { self.sync(MEMBER) } else { Ok(()) }
    }

    /// Fails if the path is the `member` subdirectory instead of the data directory above it.
    /// Without this check, the node would mistake it for a new, empty data directory.
    pub(crate) fn check_is_no_member_dir(&self) -> Result<(), StorageError> {
        if self.exists("log/identity").unwrap_or(false) && !self.has(LOG)? {
            return Err(self.rejected(
                "it holds a member's files, which belong in the subdirectory `member` of a data \
                 directory: if this is that subdirectory, use its parent; otherwise move them \
                 there",
            ));
        }
        Ok(())
    }

    /// Fails if `member/log` is a dangling symlink, as when the log's disk is not mounted. Without
    /// this check, the node would mistake itself for a new member.
    pub(crate) fn check_log_is_mounted(&self) -> Result<(), StorageError> {
        let target = self.files.real_path(&member(LOG)).and_then(|link| link.read_link().ok());
        match target {
            Some(target) if !self.has(LOG)? => Err(self.rejected(&format!(
                "its log, {}, is missing: mount its disk. If that is lost, replace the member",
                target.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if a directory that has no log still has a member's state or snapshots.
    ///
    /// The node must not create a new log there. That log would not match the old data, and an
    /// export would then reject the directory as a mix of two members' files.
    pub(crate) fn check_has_lost_no_log(&self) -> Result<(), StorageError> {
        let has_state = self.has(STATE)? && DirectoryId::read(&*self.part(STATE)?)?.is_some();
        // A state alone does not prove that a log was lost: a new member may start from an
        // application's existing data. It counts only if the member has run before.
        let has_run = ClusterRecord::read(self)?.is_some();
        // A state in memory leaves only the watermark behind.
        let has_data = has_state || self.has(watermark::FILE)?;
        if (has_data && has_run) || self.read_newest_snapshot()?.is_some() {
            let what = "the log or its identity is missing, although the member has data";
            return Err(StorageError::corrupt(self.files.describe(&member(LOG)), what));
        }
        Ok(())
    }

    /// If `member/log` is a symlink, writes this member's path to a file in the link's target, to
    /// mark the log as belonging to this data directory.
    pub(crate) fn claim_log(&self) -> Result<(), StorageError> {
        let Some(owner) = self.linking_member() else { return Ok(()) };
        let log = self.part(LOG)?;
        let owner = owner.to_string_lossy();
        if read_value(&*log, LINKED_FROM).is_ok_and(|found| found.as_ref() == Some(&owner)) {
            return Ok(());
        }
        write_value(&*log, LINKED_FROM, &owner)
    }

    /// Fails if this data directory is a copy, and its `member/log` symlink still points to the log
    /// of the original directory.
    ///
    /// A directory that was moved is accepted, because nothing at its old path links to the log.
    pub(crate) fn check_log_is_own(&self) -> Result<(), StorageError> {
        let Some(own) = self.linking_member() else { return Ok(()) };
        let Ok(Some(owner)) = self.read_metadata::<String>(&format!("{LOG}/{LINKED_FROM}")) else {
            return Ok(());
        };

        let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
        let original = Path::new(&owner);
        if inode(original) != inode(&own) && inode(&original.join(LOG)) == inode(&own.join(LOG)) {
            return Err(self.rejected(&format!(
                "it is a copy, and its member/log links to the log of the original, {owner}: \
                 make that link lead to a copy of the log"
            )));
        }
        Ok(())
    }

    /// Returns the canonical path of the `member` directory if its log is a symlink, and `None`
    /// otherwise.
    fn linking_member(&self) -> Option<PathBuf> {
        let member = self.files.real_path(MEMBER)?;
        member.join(LOG).is_symlink().then(|| member.canonicalize().ok())?
    }

    /// Builds the error for a directory that cannot be used because `operation` has not finished.
    pub(crate) fn unfinished_error(&self, operation: PendingOperation) -> StorageError {
        self.rejected(match operation {
            PendingOperation::Clearing => "its data is being deleted; use another member",
            PendingOperation::Import => "its first start has not finished; start it again",
            PendingOperation::Restore => {
                "a restore into it has not finished: run the restore again, or delete the \
                 directory to start with an empty state"
            }
            PendingOperation::Conversion => {
                "a conversion of other data into it has not finished: put that data back, or \
                 delete the directory to start with an empty state"
            }
        })
    }

    /// Marks the member's data for deletion. [`DataDir::discard_unfinished`] then deletes the
    /// files.
    pub(crate) fn begin_clearing(&self) -> Result<(), StorageError> {
        Record { stage: Stage::Unfinished(PendingOperation::Clearing), ..Record::default() }
            .write(self)
    }

    /// Deletes the files of an unfinished operation, so that the directory counts as new again.
    pub(crate) fn discard_unfinished(&self) -> Result<(), StorageError> {
        let _lock = self.lock_member()?;
        let record = Record::read(self)?;
        // Another process may have finished the work meanwhile.
        let Stage::Unfinished(operation) = record.stage else { return Ok(()) };
        self.delete_parts(operation)?;
        Record { announced: record.announced, ..Record::default() }.write(self)
    }

    /// Locks a directory that was empty when the node examined it at startup. Fails if another
    /// process has begun to create a member there in the meantime.
    pub(crate) fn lock_empty(&self) -> Result<Box<dyn Lock>, StorageError> {
        let lock = self.lock_member()?;
        if self.identify()?.is_some() || self.pending_operation()?.is_some() {
            return Err(self.rejected("another process is using it"));
        }
        Ok(lock)
    }

    /// Durably deletes the state machine's files, so that the node rebuilds its state. A symlink is
    /// not followed, because in a copied directory it leads to the state of the original.
    pub(crate) fn discard_state(&self) -> Result<(), StorageError> {
        let is_link = self.files.real_path(&member(STATE)).is_some_and(|path| path.is_symlink());
        if self.has(STATE)? && !is_link { self.empty(&member(STATE)) } else { Ok(()) }
    }

    fn delete_parts(&self, operation: PendingOperation) -> Result<(), StorageError> {
        for part in operation.parts() {
            if self.has(part)? {
                self.empty(&member(part))?;
            }
        }
        self.remove_metadata(TEMPORARY)
    }

    /// Returns the storage engine with which to open the log in `log`.
    ///
    /// Fails if `chosen` is not the engine that created the log. A different engine would not find
    /// the log, or would misread it.
    pub(crate) fn log_factory(
        &self,
        log: &dyn Files,
        chosen: Option<Arc<dyn LogFactory>>,
    ) -> Result<Arc<dyn LogFactory>, StorageError> {
        let text = read_text(log, STORE)?;
        let recorded = match &text {
            Some(text) => text.lines().next().unwrap_or_default().to_owned(),
            // A log without the `store` file was created by a program that uses the segment log
            // directly, without a node.
            None if DirectoryId::read(log)?.is_some() => SegmentLogFactory::NAME.to_owned(),
            None => return Ok(chosen.unwrap_or_else(|| Arc::new(SegmentLogFactory::default()))),
        };
        let is_intact = text.is_some_and(|text| checked_text(&text).is_some());
        match chosen {
            Some(chosen) if chosen.name() == recorded => Ok(chosen),
            _ if !is_intact && built_in_log_store(&recorded).is_none() => {
                Err(StorageError::corrupt(log.describe(STORE), "its checksum does not match"))
            }
            Some(chosen) => Err(self.rejected(&format!(
                "its log store is {recorded:?}, not {:?}: keep the recorded one. To change it, \
                 replace this member by one with an empty directory, or restore a backup",
                chosen.name()
            ))),
            None => built_in_log_store(&recorded).ok_or_else(|| {
                self.rejected(&format!(
                    "its log store is {recorded:?}, which is not built into this program: use the \
                     build and the settings that have created it"
                ))
            }),
        }
    }

    /// A subdirectory of `member`, which is created if it does not exist.
    pub(crate) fn part(&self, name: &str) -> Result<Arc<dyn Files>, StorageError> {
        self.member_files()?.directory(name).map_err(self.failed("create", &member(name)))
    }

    /// Whether `member` has a file or a directory with this name.
    pub(crate) fn has(&self, name: &str) -> Result<bool, StorageError> {
        self.exists(&member(name))
    }

    /// Returns the numbers of the set-aside directories whose names begin with `prefix`, which is
    /// [`DIVERGED`] or [`REMOVED`].
    pub(crate) fn set_aside_numbers(&self, prefix: &str) -> Result<Vec<u32>, StorageError> {
        let names = self.files.list("").map_err(self.failed("list", ""))?;
        Ok(names.iter().filter_map(|name| name.strip_prefix(prefix)?.parse().ok()).collect())
    }

    /// Returns an unused name for a set-aside directory: `prefix`, followed by the next number.
    pub(crate) fn next_set_aside_name(&self, prefix: &str) -> Result<String, StorageError> {
        let last = self.set_aside_numbers(prefix)?.into_iter().max().unwrap_or(0);
        Ok(format!("{prefix}{}", u64::from(last) + 1))
    }

    /// Whether a running node has the directory open.
    pub fn is_in_use(&self) -> bool {
        PARTS.iter().any(|part| {
            let lock = member(&format!("{part}/lock"));
            self.exists(&lock).unwrap_or(false)
                && self.files.lock(&lock).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        })
    }

    pub(crate) fn rejected(&self, why: &str) -> StorageError {
        StorageError::Rejected { directory: self.files.describe(""), why: why.to_owned() }
    }

    /// Locks the directory `member`, so that no other restore or start can write to it. Creates the
    /// directory if necessary.
    pub(crate) fn lock_member(&self) -> Result<Box<dyn Lock>, StorageError> {
        self.member_files()?;
        self.files.lock(MEMBER).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => self.rejected("another restore or start is using it"),
            _ => self.failed("lock", MEMBER)(error),
        })
    }

    /// Fails with `why` if one of these directories has files.
    fn check_unused(&self, paths: &[String], why: &str) -> Result<(), StorageError> {
        for path in paths {
            if self.exists(path)? && self.has_files(path)? {
                let directory = self.files.describe(path);
                return Err(StorageError::Rejected { directory, why: why.to_owned() });
            }
        }
        Ok(())
    }

    fn exists(&self, path: &str) -> Result<bool, StorageError> {
        self.files.exists(path).map_err(self.failed("look into", path))
    }

    /// Whether `path` is or contains a file. Empty directories do not count, even if they are
    /// symlinks or mount points.
    fn has_files(&self, path: &str) -> Result<bool, StorageError> {
        let names = match self.files.list(path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound) =>
            {
                return Ok(true);
            }
            names => names.map_err(self.failed("list", path))?,
        };
        // A node that is waiting for its cluster or for an approval has written only these files,
        // which hold no user data.
        let is_from_waiting = |name: &str| {
            let files = [identity::RECORD, ATTEMPT, APPROVAL];
            files.iter().any(|file| name == *file || name == unfinished_metadata(file))
        };
        for name in names.iter().filter(|name| *name != LOST_AND_FOUND && !is_from_waiting(name)) {
            if self.has_files(&format!("{path}/{name}"))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Durably deletes the contents of a directory, except for `lost+found`. The directory itself
    /// is kept, because it may be a symlink or a mount point.
    fn empty(&self, path: &str) -> Result<(), StorageError> {
        let names = self.files.list(path).map_err(self.failed("list", path))?;
        for name in names.iter().filter(|name| *name != LOST_AND_FOUND) {
            self.files.remove_all(&format!("{path}/{name}")).map_err(self.failed("empty", path))?;
        }
        self.sync(path)
    }

    pub(crate) fn sync(&self, path: &str) -> Result<(), StorageError> {
        self.files.sync_dir(path).map_err(self.failed("sync", path))
    }

    pub(crate) fn failed(
        &self,
        operation: &'static str,
        path: &str,
    ) -> impl Fn(io::Error) -> StorageError {
        move |error| StorageError::io(operation, self.files.describe(path), error)
    }
}

/// The source of a new cluster's initial state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The state machine's existing data. Its files may be the only copy, so they are never
    /// deleted.
    StateMachine,
    /// A backup, which replaces the state machine's files.
    Backup,
}

/// The path of a file in `member`, relative to the data directory.
fn member(name: &str) -> String {
    format!("{MEMBER}/{name}")
}

/// The name of a metadata file while it is being written.
fn unfinished_metadata(name: &str) -> String {
    format!("{name}.part")
}

pub(crate) fn write_value(
    files: &dyn Files,
    name: &str,
    value: &impl Serialize,
) -> Result<(), StorageError> {
    write_line(files, name, &serde_json::to_string(value).expect("metadata has a form in JSON"))
}

/// Reads the metadata file at `path`; see [`DataDir::read_metadata`].
pub(crate) fn read_value<T: DeserializeOwned>(
    files: &dyn Files,
    path: &str,
) -> Result<Option<T>, StorageError> {
    let Some(text) = read_text(files, path)? else { return Ok(None) };
    let value = checked_text(&text).and_then(|line| serde_json::from_str(line).ok());
    let corrupt = || StorageError::corrupt(files.describe(path), "its contents are invalid");
    value.map(Some).ok_or_else(corrupt)
}

fn write_line(files: &dyn Files, name: &str, line: &str) -> Result<(), StorageError> {
    replace_file(files, name, &unfinished_metadata(name), with_checksum(line).as_bytes())
}

/// Formats the contents of a metadata file: `line`, followed by a second line with its checksum.
fn with_checksum(line: &str) -> String {
    format!("{line}\n{:016x}\n", short_hash([line.as_bytes()].into_iter()))
}

/// Parses the output of [`with_checksum`], and returns its first line; `None` if the text is
/// damaged.
pub(crate) fn checked_text(text: &str) -> Option<&str> {
    text.lines().next().filter(|line| with_checksum(line) == text)
}

fn read_text(files: &dyn Files, path: &str) -> Result<Option<String>, StorageError> {
    let failed = |error| StorageError::io("read", files.describe(path), error);
    // Invalid UTF-8 fails to parse, so the caller reports it as corruption.
    let bytes = read_file(files, path).map_err(failed)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Creates a member whose log begins with a snapshot. Restores, imports and conversions all take
/// these steps:
///
/// ```text
///   begin, convert   lock the directory, and check that it has no data
///   write_snapshot   record the work as unfinished, then write the snapshot
///   finish           create the log, then record the member
/// ```
///
/// A node refuses to start on an unfinished restore or conversion, because it would begin with an
/// empty state. The methods block.
pub struct Restore {
    data_dir: DataDir,
    operation: PendingOperation,
    /// The [`Stage`] that is written to the directory's record when the restore finishes.
    final_stage: Stage,
    log_store: Option<Arc<dyn LogFactory>>,
    snapshot_store: Option<Arc<dyn SnapshotStore>>,
    disk_reserve: DiskReserve,
    record: ClusterRecord,
    /// The directory `member`, locked against other restores and starts.
    _lock: Box<dyn Lock>,
}

impl fmt::Debug for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Restore").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

impl Restore {
    /// Begins to restore a backup, before the node is started.
    ///
    /// The directory `member` must have no files, or only those of an unfinished restore. The first
    /// start afterwards checks that its settings match the restored members.
    ///
    /// # Errors
    ///
    /// If the directory has other files, is locked by another restore, or cannot be written.
    pub fn begin(settings: &Settings) -> Result<Restore, StorageError> {
        let restore =
            Restore::before_start(settings, PendingOperation::Restore, &[MEMBER.to_owned()])?;
        Ok(Restore { final_stage: Stage::Restored, ..restore })
    }

    /// Like [`Restore::begin`], but for an application that converts another program's data at
    /// startup.
    ///
    /// The directory may hold that program's files, which are left alone. The first start does not
    /// compare the members with the settings.
    ///
    /// # Errors
    ///
    /// Those of [`Restore::begin`]. Existing files are an error only if they are in `member/log`,
    /// `member/snapshots` or `member/state`.
    pub fn convert(settings: &Settings) -> Result<Restore, StorageError> {
        Restore::before_start(settings, PendingOperation::Conversion, &PARTS.map(member))
    }

    /// Begins to write a new member's initial state. The node calls this at startup, after it has
    /// found its directory empty.
    pub(crate) fn during_start(
        settings: &Settings,
        origin: Origin,
        record: ClusterRecord,
    ) -> Result<Restore, StorageError> {
        let lock = settings.data_dir.lock_empty()?;
        let operation = match origin {
            Origin::StateMachine => PendingOperation::Import,
            Origin::Backup => PendingOperation::Restore,
        };

        // The log directory need not be empty. A crash may have left a half-created log there,
        // which holds no data.
        let parts = operation.parts().iter().filter(|part| **part != LOG);
        let paths: Vec<String> = parts.map(|part| member(part)).collect();
        let why = "it is not empty, but the member has no log: put the log back, or start with a \
                   new directory";
        settings.data_dir.check_unused(&paths, why)?;
        Ok(Restore { record, ..Restore::new(settings, operation, lock) })
    }

    /// Locks the directory for `operation`, and deletes what an interrupted attempt has left.
    ///
    /// On a first attempt, this fails if any directory in `unused` has files. Otherwise a retry
    /// would mistake those files for leftovers and delete them.
    fn before_start(
        settings: &Settings,
        operation: PendingOperation,
        unused: &[String],
    ) -> Result<Restore, StorageError> {
        let data_dir = &settings.data_dir;
        let lock = data_dir.lock_member()?;
        if data_dir.pending_operation()? == Some(operation) {
            data_dir.delete_parts(operation)?;
        } else {
            // This fails if a conversion is unfinished and this is a restore, or the reverse.
            data_dir.identify()?;
            data_dir.check_unused(unused, "it is not empty; restore into a new directory")?;
        }
        Ok(Restore::new(settings, operation, lock))
    }

    fn new(settings: &Settings, operation: PendingOperation, lock: Box<dyn Lock>) -> Restore {
        Restore {
            data_dir: settings.data_dir.clone(),
            operation,
            final_stage: Stage::Settled,
            log_store: settings.storage.log_store.clone(),
            snapshot_store: settings.storage.snapshot_store.clone(),
            disk_reserve: settings.storage.disk_reserve,
            record: ClusterRecord { is_restored: true, ..ClusterRecord::new(settings) },
            _lock: lock,
        }
    }

    /// Calls `write` to create the first snapshot. `write` gets the snapshot store and a temporary
    /// directory, which is deleted when it returns.
    ///
    /// # Errors
    ///
    /// Those of `write`, or if the directory cannot be written.
    pub fn write_snapshot<T, E: From<StorageError>>(
        &self,
        write: impl FnOnce(&dyn SnapshotStore, &DataDir) -> Result<T, E>,
    ) -> Result<T, E> {
        let data_dir = &self.data_dir;
        let announced = Record::read(data_dir)?.announced;
        Record { stage: Stage::Unfinished(self.operation), announced, cluster: None }
            .write(data_dir)?;

        let snapshots = match &self.snapshot_store {
            Some(snapshots) => Arc::clone(snapshots),
            None => data_dir.open_snapshots(self.disk_reserve)?,
        };
        let written =
            write(&*snapshots, &DataDir { files: data_dir.part(TEMPORARY)?, ..*data_dir });
        let deleted = data_dir.remove_metadata(TEMPORARY);
        let written = written?;
        deleted?;
        Ok(written)
    }

    /// Completes the restore by creating an empty log for `owner`, after which a node can start.
    ///
    /// `covered` is the metadata of the snapshot that the log follows. The log derives its storage
    /// id from the random `seed`.
    ///
    /// # Errors
    ///
    /// Those of [`DataDir::open_log`], or if the directory cannot be written.
    pub fn finish(
        self,
        covered: SnapshotMeta,
        owner: &Owner,
        seed: u64,
    ) -> Result<(), StorageError> {
        let (mut log, _) = self.data_dir.open_log(self.log_store, owner, seed)?;
        let hard_state = HardState { term: covered.position.term, vote: None };
        log.write(&[LogWrite::HardState(hard_state), LogWrite::Reset(covered)])?;
        drop(log);

        identity::forget_previous_member(&self.data_dir)?;
        Record { stage: self.final_stage, announced: None, cluster: Some(self.record) }
            .write(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use balsa_raft_core::LogId;
    use balsa_raft_storage::testing::{Outage, SimFiles};

    use super::*;

    fn begin_log(data_dir: &DataDir) {
        let owner = Owner { node: NodeId(1), cluster: 1, bootstrap: SnapshotMeta::default() };
        let segments = Arc::new(SegmentLogFactory { segment_bytes: 1024 });
        data_dir.open_log(Some(segments), &owner, 1).expect("open the log");
        assert!(data_dir.identify().expect("identify the directory").is_some());
    }

    fn clear(data_dir: &DataDir) -> Result<(), StorageError> {
        data_dir.begin_clearing()?;
        data_dir.discard_unfinished()
    }

    fn settings(data_dir: &DataDir) -> Settings {
        Settings::new(data_dir.clone())
    }

    #[test]
    fn a_cleared_directory_is_new_and_keeps_links_and_mounts() {
        let home = tempfile::tempdir().unwrap();
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir_all(state_dir(home.path()).join("db-1")).unwrap();
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        symlink(disk.path(), member_dir(home.path()).join(LOG)).unwrap();
        let data_dir = DataDir::from(home.path());
        begin_log(&data_dir);

        clear(&data_dir).expect("clear the directory");
        assert!(data_dir.identify().expect("identify the directory").is_none());
        assert_eq!(fs::read_dir(state_dir(home.path())).unwrap().count(), 0);
        assert_eq!(fs::read_dir(disk.path()).unwrap().count(), 1, "lost+found stays");

        begin_log(&data_dir);
        assert!(disk.path().join("identity").exists());
    }

    #[test]
    fn an_interrupted_conversion_starts_over_and_keeps_other_files() {
        let home = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(home.path());
        data_dir.write_metadata("other", &"").unwrap();
        let settings = settings(&data_dir);
        let conversion = Restore::convert(&settings).expect("begin a conversion");
        conversion.write_snapshot(|_, _| Ok::<_, StorageError>(())).expect("write the snapshot");
        let owner = Owner { node: NodeId(2), cluster: 2, bootstrap: SnapshotMeta::default() };
        data_dir.open_log(None, &owner, 1).expect("open the log");
        assert!(Restore::convert(&settings).is_err(), "the directory is locked");
        drop(conversion);
        assert!(data_dir.identify().is_err(), "no node starts on half of the data");
        assert!(Restore::begin(&settings).is_err());

        let owner = Owner { node: NodeId(3), ..owner };
        let covered = SnapshotMeta { position: LogId::new(1, 1), ..SnapshotMeta::default() };
        let conversion = Restore::convert(&settings).expect("convert again");
        conversion.finish(covered, &owner, 1).expect("finish the conversion");
        assert_eq!(data_dir.identify().unwrap().map(|id| id.node), Some(owner.node));
        assert!(data_dir.metadata_path("other").exists());
    }

    #[test]
    fn a_backup_is_restored_where_a_node_has_only_waited_for_its_cluster() {
        let settings = settings(&DataDir::in_memory());
        identity::announce_id(&settings).expect("announce an id");
        Restore::begin(&settings).expect("begin a restore");
    }

    #[test]
    fn a_conversion_does_not_take_over_files_that_it_would_delete() {
        let data_dir = DataDir::in_memory();
        data_dir.part(SNAPSHOTS).unwrap().create("backup.db").unwrap();
        assert!(Restore::convert(&settings(&data_dir)).is_err());
        assert_eq!(data_dir.pending_operation().expect("read the directory"), None);
    }

    #[test]
    fn the_member_directory_is_not_taken_for_a_new_data_directory() {
        let home = tempfile::tempdir().unwrap();
        begin_log(&DataDir::from(home.path()));
        let error = DataDir::from(member_dir(home.path())).identify().unwrap_err();
        assert!(error.to_string().contains("use its parent"), "{error}");
    }

    #[test]
    fn a_log_of_a_store_that_is_not_built_in_is_rejected_and_kept() {
        let data_dir = DataDir::in_memory();
        begin_log(&data_dir);
        write_line(&*data_dir.part(LOG).unwrap(), STORE, "tape").unwrap();

        let owner = Owner { node: NodeId(1), cluster: 1, bootstrap: SnapshotMeta::default() };
        let open = |chosen| data_dir.open_log(chosen, &owner, 1).err().unwrap().to_string();
        assert!(open(None).contains(r#""tape", which is not built into this program"#));
        assert!(open(built_in_log_store("segments")).contains(r#""tape", not "segments""#));
        assert!(data_dir.identify().unwrap().is_some());
    }

    #[test]
    fn a_clearing_happens_completely_or_not_at_all_wherever_the_power_fails() {
        for seed in 0..20 {
            for operation in 1.. {
                let files = SimFiles::new(seed);
                let data_dir = DataDir::new(files.clone());
                begin_log(&data_dir);
                data_dir.state_files().unwrap().directory("db").unwrap();
                files.crash_at(Some(files.counters().operations + operation));
                let is_complete = clear(&data_dir).is_ok();

                let data_dir = DataDir::new(files.restart(Outage::PowerLoss));
                data_dir.discard_unfinished().unwrap();
                let is_new = data_dir.identify().unwrap().is_none();
                let has_state = data_dir.has("state/db").unwrap();
                assert_eq!(is_new, !has_state, "seed {seed}, operation {operation}");
                begin_log(&data_dir);
                if is_complete {
                    assert!(is_new, "seed {seed}");
                    break;
                }
            }
        }
    }

    #[test]
    fn any_flipped_bit_or_truncation_of_a_metadata_file_is_damage() {
        let data_dir = DataDir::in_memory();
        let value = (1234, "two\nlines".to_owned());
        data_dir.write_metadata("note", &value).unwrap();
        assert_eq!(data_dir.read_metadata("note").unwrap(), Some(value));

        let files = data_dir.member_files().unwrap();
        let intact = read_file(&*files, "note").unwrap().unwrap();
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped[..], &intact[..bit / 8]] {
                replace_file(&*files, "note", "new", damaged).unwrap();
                let error = data_dir.read_metadata::<(u32, String)>("note").unwrap_err();
                assert!(error.is_damage(), "{error}");
            }
        }
    }

    #[test]
    fn a_note_that_a_start_has_read_survives_a_power_loss() {
        for seed in 0..20 {
            for operation in 1.. {
                let files = SimFiles::new(seed);
                files.crash_at(Some(operation));
                if DataDir::new(files.clone()).write_metadata("note", &"text").is_ok() {
                    break;
                }

                let files = files.restart(Outage::Kill);
                let data_dir = DataDir::new(files.clone());
                data_dir.sync_metadata().unwrap();
                let read = data_dir.read_metadata::<String>("note").unwrap();
                let left = DataDir::new(files.restart(Outage::PowerLoss)).read_metadata("note");
                assert_eq!(left.unwrap(), read, "seed {seed}, operation {operation}");
            }
        }
    }
}
