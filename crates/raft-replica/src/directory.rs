//! The data directory of a node.
//!
//! ```text
//!   data_dir/
//!     member/
//!       log/         the log and the hard state, in segments
//!       snapshots/   complete snapshots, local and received
//!       state/       the state machine, if it is on disk
//!       …            markers of unfinished work, and notes
//! ```
//!
//! Everything that a node remembers is below `member`, so moving, deleting or replacing that one
//! directory does the same to the member. The functions here take the data directory.
//!
//! The log directory is created first. It records which node and cluster own the data; see
//! [`DirectoryId`].
//!
//! An in-memory state machine has no `state/`. On startup the node then loads the newest snapshot
//! and replays the log after it. It does the same if `state/` is empty or older than the snapshot.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::{NodeId, SnapshotMeta};
use raft_storage::files::{DiskSpace, OsFiles};
use raft_storage::segments::{SegmentLog, SegmentsConfig};
use raft_storage::snapshots::FileSnapshots;
use raft_storage::{DirectoryId, LogStore, SnapshotStore, StorageError};

/// The log preallocates at most the file system's size divided by this number: about a third of the
/// default disk reserve.
const LOG_BUFFER_DIVISOR: u64 = 64;
/// The lower limit of a [`scaled`] buffer, in bytes.
const MIN_BUFFER_BYTES: u64 = 1024 * 1024;

const MEMBER: &str = "member";
pub(crate) const LOG: &str = "log";
pub(crate) const SNAPSHOTS: &str = "snapshots";
const STATE: &str = "state";
/// This file exists while the data directory is being cleared.
pub(crate) const CLEARING: &str = "clearing";
/// This directory exists from the start of a [`Restore`] until the restore has succeeded.
const RESTORING: &str = "restoring";
/// The same for a restore that [converts](Restore::convert) the files of another program.
const CONVERTING: &str = "converting";
/// This file exists from the end of a [`Restore`] until the first start.
const RESTORED: &str = "restored";
/// The root of a file system has this directory.
const LOST_AND_FOUND: &str = "lost+found";

/// The directory that holds all of a member's data.
pub fn member_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER)
}

/// Returns the node and cluster that own a data directory; `None` if it is new. Opens and creates
/// nothing. If a crash interrupted the clearing of the directory, this completes it.
///
/// # Errors
///
/// If the directory cannot be read, or holds an unfinished restore.
pub fn identify(data_dir: &Path) -> Result<Option<DirectoryId>, StorageError> {
    check_usable(data_dir)?;
    if exists(&member_dir(data_dir).join(CLEARING))? {
        clear(data_dir)?;
    }
    let log = member_dir(data_dir).join(LOG);
    if exists(&log)? { DirectoryId::read(&files(&log)?) } else { Ok(None) }
}

/// Rejects a directory that would be mistaken for a new or a complete one.
pub(crate) fn check_usable(data_dir: &Path) -> Result<(), StorageError> {
    if exists(&member_dir(data_dir).join(RESTORING))? {
        let why = "a restore into it has not finished: run the restore again, or delete the \
                   directory to start with an empty state";
        return Err(rejected(data_dir, why));
    }
    if is_converting(data_dir)? {
        let why = "a conversion of other data into it has not finished: put that data back, or \
                   delete the directory to start with an empty state";
        return Err(rejected(data_dir, why));
    }
    if data_dir.join(LOG).join("identity").exists() && !exists(&member_dir(data_dir).join(LOG))? {
        let why = "it holds a member's files, which belong in the subdirectory `member` of a data \
                   directory: name its parent if this is that subdirectory, or else move them there";
        return Err(rejected(data_dir, why));
    }
    Ok(())
}

/// Whether a [conversion](Restore::convert) into this directory has begun and not finished.
///
/// # Errors
///
/// If the directory cannot be read.
pub fn is_converting(data_dir: &Path) -> Result<bool, StorageError> {
    exists(&member_dir(data_dir).join(CONVERTING))
}

/// A data directory that is being restored from a backup. No node can start on it before
/// [`Restore::finish`], since the node would start with an empty state.
pub struct Restore<'a> {
    data_dir: &'a Path,
    /// [`RESTORING`] or [`CONVERTING`].
    marker: &'static str,
    /// The [`member_dir`], locked against other restores.
    _lock: fs::File,
}

impl Restore<'_> {
    /// Starts a restore. The [`member_dir`] must have no files, or only those of an unfinished
    /// restore.
    ///
    /// # Errors
    ///
    /// If the directory has other files, is locked by another restore, or cannot be written.
    pub fn begin(data_dir: &Path) -> Result<Restore<'_>, StorageError> {
        Restore::begin_with(data_dir, RESTORING, &[member_dir(data_dir)])
    }

    /// Like [`Restore::begin`], for a conversion that the application makes by itself at startup.
    /// The directory may hold the files of another program, which are left alone. The first start
    /// does not compare the members with the settings.
    ///
    /// # Errors
    ///
    /// As [`Restore::begin`], if other files are where a node keeps its own.
    pub fn convert(data_dir: &Path) -> Result<Restore<'_>, StorageError> {
        let parts = [LOG, SNAPSHOTS, STATE].map(|name| member_dir(data_dir).join(name));
        Restore::begin_with(data_dir, CONVERTING, &parts)
    }

    /// Unless an earlier attempt has left `marker`, the directories `unused` must have no files. A
    /// later attempt would delete them.
    fn begin_with<'a>(
        data_dir: &'a Path,
        marker: &'static str,
        unused: &[PathBuf],
    ) -> Result<Restore<'a>, StorageError> {
        let failed = |error| StorageError::io("prepare", data_dir.display().to_string(), error);
        files(&member_dir(data_dir))?;
        let lock = fs::File::open(member_dir(data_dir)).map_err(failed)?;
        lock.try_lock().map_err(|_| rejected(data_dir, "another restore is using it"))?;
        let temporary = member_dir(data_dir).join(marker);
        if exists(&temporary)? {
            empty(&temporary).map_err(failed)?;
            clear(data_dir)?;
        } else {
            // This fails if the other kind of restore is unfinished.
            identify(data_dir)?;
            for directory in unused {
                if exists(directory)? && has_files(directory).map_err(failed)? {
                    return Err(rejected(
                        directory,
                        "it is not empty; restore into a new directory",
                    ));
                }
            }
        }
        files(&temporary)?;
        Ok(Restore { data_dir, marker, _lock: lock })
    }

    /// A directory for temporary files.
    pub fn temporary(&self) -> PathBuf {
        member_dir(self.data_dir).join(self.marker)
    }

    /// Deletes the temporary files. From now on a node can start.
    ///
    /// # Errors
    ///
    /// If the directory cannot be written.
    pub fn finish(self) -> Result<(), StorageError> {
        if self.marker == RESTORING {
            write_note(self.data_dir, RESTORED, "")?;
        }
        let marker = self.temporary();
        let removed = fs::remove_dir_all(&marker).and_then(|()| sync(&member_dir(self.data_dir)));
        removed.map_err(|error| StorageError::io("remove", marker.display().to_string(), error))
    }
}

impl Drop for Restore<'_> {
    /// Frees the space of a failed restore. The marker stays.
    fn drop(&mut self) {
        let _ = empty(&self.temporary());
    }
}

/// The path of the file that [`write_note`] writes.
pub fn note_path(data_dir: &Path, name: &str) -> PathBuf {
    member_dir(data_dir).join(name)
}

/// Writes a small file in the [`member_dir`], durably, and creates that directory if necessary. A
/// crash leaves the old text or the new one.
///
/// # Errors
///
/// If the directory cannot be written.
pub fn write_note(data_dir: &Path, name: &str, text: &str) -> Result<(), StorageError> {
    let member = member_dir(data_dir);
    files(&member)?;

    let path = member.join(name);
    let part = member.join(format!("{name}.part"));
    let write = || {
        fs::write(&part, text)?;
        fs::File::open(&part)?.sync_all()?;
        fs::rename(&part, &path)?;
        sync(&member)
    };
    write().map_err(|error| StorageError::io("create", path.display().to_string(), error))
}

/// Reads the text of [`write_note`]; `None` if there is no such file.
///
/// # Errors
///
/// If the file cannot be read.
pub fn read_note(data_dir: &Path, name: &str) -> Result<Option<String>, StorageError> {
    let path = member_dir(data_dir).join(name);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io("read", path.display().to_string(), error)),
    }
}

/// Deletes the file of [`write_note`], durably.
///
/// # Errors
///
/// If there is no such file, or the directory cannot be written.
pub fn remove_note(data_dir: &Path, name: &str) -> Result<(), StorageError> {
    let path = member_dir(data_dir).join(name);
    let removed = fs::remove_file(&path).and_then(|()| sync(&member_dir(data_dir)));
    removed.map_err(|error| StorageError::io("remove", path.display().to_string(), error))
}

/// Whether a node has run with this directory, so that the settings for bootstrapping no longer
/// matter. The first start after a restore still compares them with the restored members.
///
/// # Errors
///
/// Those of [`identify`].
pub fn has_started(data_dir: &Path) -> Result<bool, StorageError> {
    Ok(identify(data_dir)?.is_some() && !is_just_restored(data_dir)?)
}

/// Whether the directory was restored, and no node has run with it yet.
pub(crate) fn is_just_restored(data_dir: &Path) -> Result<bool, StorageError> {
    exists(&member_dir(data_dir).join(RESTORED))
}

/// Records that a node has started on a restored directory.
pub(crate) fn use_restored(data_dir: &Path) -> Result<(), StorageError> {
    remove_note(data_dir, RESTORED)
}

/// Whether a directory contains anything but empty directories, which may be symlinks or mount
/// points.
fn has_files(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if !path.ends_with(LOST_AND_FOUND) && (!path.is_dir() || has_files(&path)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn rejected(directory: &Path, why: &str) -> StorageError {
    StorageError::Rejected { directory: directory.display().to_string(), why: why.to_owned() }
}

pub(crate) fn exists(path: &Path) -> Result<bool, StorageError> {
    let failed = |error| StorageError::io("look into", path.display().to_string(), error);
    path.try_exists().map_err(failed)
}

/// Measures the free space of a data directory, whose parts may be on different file systems.
pub fn disk_space(data_dir: &Path, reserve: DiskReserve) -> DirectoryDiskSpace {
    let below = [LOG, SNAPSHOTS, STATE].map(|name| member_dir(data_dir).join(name));
    let directories = [vec![member_dir(data_dir)], below.into()].concat();
    DirectoryDiskSpace { directories, state: member_dir(data_dir).join(STATE), reserve }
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

/// Opens or creates the log in a data directory, and returns it with the directory's id. A new
/// directory derives its id from the random `seed`.
///
/// # Errors
///
/// If the log is locked, corrupt or owned by another node, or on an I/O error.
pub fn open_log(
    data_dir: &Path,
    owner: &Owner,
    seed: u64,
) -> Result<(Box<dyn LogStore>, u64), StorageError> {
    let files = Arc::new(files(&member_dir(data_dir).join(LOG))?);
    let bootstrap = owner.bootstrap.clone();
    let mut config = SegmentsConfig::new(owner.node, owner.cluster, seed, bootstrap);
    config.segment_bytes =
        scaled(&member_dir(data_dir).join(LOG), config.segment_bytes, LOG_BUFFER_DIVISOR);
    let log = SegmentLog::open(files, config)?;
    let storage_id = log.storage_id();
    Ok((Box::new(log), storage_id))
}

/// Deletes the log, the snapshots and the state; notes stay. After a crash midway, the rest of the
/// log would be rejected as corrupt, so a marker file makes the next start complete the deletion.
pub(crate) fn clear(data_dir: &Path) -> Result<(), StorageError> {
    let marker = member_dir(data_dir).join(CLEARING);
    let marked = fs::File::create(&marker).and_then(|_| sync(&member_dir(data_dir)));
    marked.map_err(|error| StorageError::io("create", marker.display().to_string(), error))?;
    for part in [LOG, SNAPSHOTS, STATE].map(|name| member_dir(data_dir).join(name)) {
        if exists(&part)? {
            let failed = |error| StorageError::io("empty", part.display().to_string(), error);
            empty(&part).map_err(failed)?;
        }
    }
    let unmarked = fs::remove_file(&marker).and_then(|()| sync(&member_dir(data_dir)));
    unmarked.map_err(|error| StorageError::io("remove", marker.display().to_string(), error))
}

/// Deletes the contents of a directory. The directory itself stays, since it may be a symlink or a
/// mount point, and so does `lost+found`.
fn empty(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    sync(directory)
}

/// Fsyncs a directory, which makes its entries durable.
fn sync(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}

/// Opens the snapshots in a data directory. A received snapshot must leave half of the reserve
/// free; until it is installed, the node writes very little else.
///
/// # Errors
///
/// If the snapshots are locked or corrupt, or on an I/O error.
pub fn open_snapshots(
    data_dir: &Path,
    reserve: DiskReserve,
) -> Result<Arc<dyn SnapshotStore>, StorageError> {
    let directory = member_dir(data_dir).join(SNAPSHOTS);
    let snapshots = FileSnapshots::open(Arc::new(files(&directory)?))?;
    // If the size of the disk is unknown, its free space is unknown too.
    let reserve =
        DiskSpace::at(&directory).map_or(0, |disk_space| reserve.bytes(disk_space.total_bytes) / 2);
    Ok(Arc::new(snapshots.with_reserve(reserve)))
}

/// The directory in which an on-disk state machine keeps its files.
pub fn state_dir(data_dir: &Path) -> PathBuf {
    member_dir(data_dir).join(STATE)
}

/// Creates [`state_dir`] if it does not exist.
pub(crate) fn create_state_dir(data_dir: &Path) -> Result<(), StorageError> {
    files(&state_dir(data_dir)).map(drop)
}

/// Caps a buffer of `bytes` at the file system's size divided by `divisor`; the cap is at least 1
/// MiB. The directory need not exist yet.
pub fn scaled(directory: &Path, bytes: u64, divisor: u64) -> u64 {
    match directory.ancestors().find_map(|directory| DiskSpace::at(directory).ok()) {
        Some(disk_space) => bytes.min((disk_space.total_bytes / divisor).max(MIN_BUFFER_BYTES)),
        // The next write reports the error.
        None => bytes,
    }
}

fn files(directory: &Path) -> Result<OsFiles, StorageError> {
    OsFiles::new(directory)
        .map_err(|error| StorageError::io("create", directory.display().to_string(), error))
}

/// How much space a node keeps free on the file systems of its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskReserve {
    /// 5% of the file system, up to 256 MiB.
    #[default]
    Auto,
    /// This many bytes. With 0 nothing is checked, and the node fails when the disk is full.
    Bytes(u64),
}

impl DiskReserve {
    const AUTO_DIVISOR: u64 = 20;
    const AUTO_MAX_BYTES: u64 = 256 * 1024 * 1024;

    /// The reserve for a file system of this size, in bytes.
    pub fn bytes(self, total_bytes: u64) -> u64 {
        match self {
            DiskReserve::Auto => {
                (total_bytes / DiskReserve::AUTO_DIVISOR).min(DiskReserve::AUTO_MAX_BYTES)
            }
            DiskReserve::Bytes(bytes) => bytes,
        }
    }

    /// Whether the free space of `one` is a smaller fraction of its reserve than that of `other`.
    pub fn is_nearer_to_limit(self, one: DiskSpace, other: DiskSpace) -> bool {
        let reserve = |disk_space: DiskSpace| u128::from(self.bytes(disk_space.total_bytes).max(1));
        u128::from(one.free_bytes) * reserve(other) < u128::from(other.free_bytes) * reserve(one)
    }
}

/// Measures the free disk space of a node.
pub trait DiskSpaceSource: Send + Sync {
    /// The file system whose free space is the smallest fraction of its reserve.
    ///
    /// # Errors
    ///
    /// If the file system cannot be queried.
    fn disk_space(&self) -> io::Result<DiskSpace>;

    /// The file system of the state. The default is [`DiskSpaceSource::disk_space`].
    ///
    /// # Errors
    ///
    /// If the file system cannot be queried.
    fn state_disk_space(&self) -> io::Result<DiskSpace> {
        self.disk_space()
    }
}

/// Measures the file systems of the directories that exist.
pub struct DirectoryDiskSpace {
    /// The directories.
    pub directories: Vec<PathBuf>,
    /// The directory of the state.
    pub state: PathBuf,
    /// The reserve on each of their file systems.
    pub reserve: DiskReserve,
}

impl DiskSpaceSource for DirectoryDiskSpace {
    fn disk_space(&self) -> io::Result<DiskSpace> {
        let mut least: Option<DiskSpace> = None;
        for directory in &self.directories {
            let disk_space = match DiskSpace::at(directory) {
                Ok(disk_space) => disk_space,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            least = least
                .filter(|least| !self.reserve.is_nearer_to_limit(disk_space, *least))
                .or(Some(disk_space));
        }
        least.ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn state_disk_space(&self) -> io::Result<DiskSpace> {
        match DiskSpace::at(&self.state) {
            // The state is in memory.
            Err(error) if error.kind() == ErrorKind::NotFound => self.disk_space(),
            found => found,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn begin_log(data_dir: &Path) {
        let owner = Owner { node: NodeId(1), cluster: 1, bootstrap: SnapshotMeta::default() };
        open_log(data_dir, &owner, 1).expect("open the log");
        assert!(identify(data_dir).expect("identify the directory").is_some());
    }

    #[test]
    fn a_cleared_directory_is_new_and_keeps_links_and_mounts() {
        let (home, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data_dir = home.path();
        fs::create_dir(member_dir(data_dir)).expect("create a directory");
        symlink(disk.path(), member_dir(data_dir).join(LOG)).expect("create a symlink");
        fs::create_dir(disk.path().join("lost+found")).expect("create a directory");
        fs::create_dir_all(member_dir(data_dir).join(STATE).join("db-1"))
            .expect("create a directory");
        begin_log(data_dir);
        clear(data_dir).expect("clear the directory");
        assert!(identify(data_dir).expect("identify the directory").is_none());
        assert_eq!(
            fs::read_dir(member_dir(data_dir).join(STATE)).expect("list the directory").count(),
            0
        );
        assert_eq!(
            fs::read_dir(disk.path()).expect("list the directory").count(),
            1,
            "lost+found stays"
        );
        begin_log(data_dir);
        assert!(disk.path().join("identity").exists());
    }

    #[test]
    fn an_interrupted_conversion_starts_over_and_keeps_other_files() {
        let home = tempfile::tempdir().expect("create a directory");
        let data_dir = home.path();
        let other = member_dir(data_dir).join("other");
        write_note(data_dir, "other", "").expect("write a file");
        let conversion = Restore::convert(data_dir).expect("begin a conversion");
        let owner = Owner { node: NodeId(2), cluster: 2, bootstrap: SnapshotMeta::default() };
        open_log(data_dir, &owner, 1).expect("open the log");
        drop(conversion);
        assert!(identify(data_dir).is_err(), "no node starts on half of the data");
        assert!(Restore::begin(data_dir).is_err());

        Restore::convert(data_dir).and_then(Restore::finish).expect("convert again");
        assert!(identify(data_dir).expect("identify the directory").is_none());
        assert!(other.exists());
    }

    #[test]
    fn a_conversion_does_not_take_over_files_that_it_would_delete() {
        let home = tempfile::tempdir().expect("create a directory");
        fs::create_dir_all(member_dir(home.path()).join(SNAPSHOTS)).expect("create a directory");
        fs::write(member_dir(home.path()).join(SNAPSHOTS).join("backup.db"), "")
            .expect("write a file");
        assert!(Restore::convert(home.path()).is_err());
        assert!(!is_converting(home.path()).expect("read the directory"));
    }

    #[test]
    fn the_member_directory_is_not_taken_for_a_new_data_directory() {
        let home = tempfile::tempdir().expect("create a directory");
        begin_log(home.path());
        let error = identify(&member_dir(home.path())).expect_err("it is not a data directory");
        assert!(error.to_string().contains("name its parent"), "{error}");
    }

    #[test]
    fn a_start_completes_an_interrupted_clearing() {
        let home = tempfile::tempdir().expect("create a directory");
        begin_log(home.path());
        fs::write(member_dir(home.path()).join(CLEARING), "").expect("write a file");
        for file in fs::read_dir(member_dir(home.path()).join(LOG)).expect("list the directory") {
            let path = file.expect("list the directory").path();
            if !path.ends_with("identity") {
                fs::remove_file(path).expect("the file is deleted");
            }
        }
        assert!(identify(home.path()).expect("identify the directory").is_none());
        assert!(!member_dir(home.path()).join(CLEARING).exists());
        begin_log(home.path());
    }
}
