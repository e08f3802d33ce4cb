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
//! All file access goes through the trait [`Files`], so a node runs the same way on a real
//! directory, in memory and on a simulated disk.

mod checks;
mod metadata;
mod restore;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::{NodeId, SnapshotMeta};
use balsa_raft_storage::files::{Files, Lock, OsFiles, ReadOnlyFiles};
use balsa_raft_storage::memory::MemoryFiles;
use balsa_raft_storage::segments::SegmentLogFactory;
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::{
    DirectoryId, LogDirectory, LogFactory, LogStore, SnapshotSource, SnapshotStore, StorageError,
    built_in_log_store,
};
use serde::{Deserialize, Serialize};

use self::metadata::{read_text, unfinished_metadata, write_line};
use crate::identity::{self, Record, Stage};
use crate::space::DiskReserve;

pub(crate) use metadata::{checked_text, read_value, write_value};
pub use restore::{Origin, Restore};

/// The name of the file that marks a member as damaged. It holds when the damage was first found,
/// and a description.
pub(crate) const DAMAGED: &str = "damaged";
/// The names of the files that record a restore from a backup, and its approval.
pub(crate) const ATTEMPT: &str = "restore";
pub(crate) const APPROVAL: &str = "restore-approved";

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

/// The path of a file in `member`, relative to the data directory.
fn member(name: &str) -> String {
    format!("{MEMBER}/{name}")
}

/// Treats a damaged file as a missing one.
pub(crate) fn unless_damaged<T>(
    read: Result<Option<T>, StorageError>,
) -> Result<Option<T>, StorageError> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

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
}
