//! [`Files`] on the operating system's file system.
//!
//! **Removed files.** A file system frees a file's space in a journal transaction, which blocks
//! fsyncs of other files. Freeing 64 MB blocks them for about 15 ms, and freeing a gigabyte for
//! half a second. This module therefore keeps a removed file open while a background thread
//! truncates it in small steps. If the process exits, the kernel frees the rest.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use balsa_panics::lock;
use rustix::io::Errno;

use super::{File, FileId, FileStatus, Files, Lock, bad_sectors};

/// A write waits for a free file descriptor for three seconds in all.
const DESCRIPTOR_ATTEMPTS: u32 = 150;
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(20);

/// A real directory.
#[derive(Clone, Debug)]
pub struct OsFiles {
    root: PathBuf,
}

impl OsFiles {
    /// Opens the directory at `root`, durably creating it and its parents if necessary.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    pub fn new(root: impl Into<PathBuf>) -> io::Result<OsFiles> {
        let root = root.into();
        create_all(&root)?;
        Ok(OsFiles { root })
    }

    /// The directory at `root`, which need not exist. [`Files::directory`] creates it.
    pub fn at(root: impl Into<PathBuf>) -> OsFiles {
        OsFiles { root: root.into() }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.root.clone() } else { self.root.join(name) }
    }
}

impl Files for OsFiles {
    fn describe(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let path = self.path(name);
        let create = || fs::OpenOptions::new().read(true).write(true).create_new(true).open(&path);
        let file = wait_for_descriptor(create)?;
        Ok(Arc::new(OsFile { file, root: self.root.clone() }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new().read(true).write(true).open(self.path(name))?;
        Ok(Arc::new(OsFile { file, root: self.root.clone() }))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        create_one(&self.path(name))
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        Ok(Arc::new(OsFiles::new(self.path(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        remove(&self.path(name), None)
    }

    fn remove_gradually(&self, name: &str, file: Arc<dyn File>) -> io::Result<()> {
        remove(&self.path(name), Some(file))
    }

    fn remove_dir(&self, name: &str) -> io::Result<()> {
        fs::remove_dir(self.path(name))
    }

    fn remove_all(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        if path.symlink_metadata()?.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.path(name).try_exists()
    }

    fn disk_space(&self, name: &str) -> io::Result<Option<DiskSpace>> {
        DiskSpace::at(&self.path(name)).map(Some)
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        let one = fs::metadata(self.path(one))?;
        let other = fs::metadata(self.path(other))?;
        Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
    }

    /// Joins the path on the stack, because this runs after each sync of the log, and an allocation
    /// would be most of its cost.
    fn status(&self, name: &str) -> io::Result<Option<FileStatus>> {
        let root = self.root.as_os_str().as_bytes();
        let mut buffer = [b'/'; 256];
        let found = match buffer.get_mut(..root.len() + 1 + name.len()) {
            Some(path) if !root.is_empty() => {
                path[..root.len()].copy_from_slice(root);
                path[root.len() + 1..].copy_from_slice(name.as_bytes());
                status(Path::new(OsStr::from_bytes(path)))
            }
            _ => status(&self.path(name)),
        };
        found.map(Some)
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        sync_path(&self.path(name))
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.path(name))? {
            let name = entry?.file_name().into_string().map_err(|name| {
                io::Error::new(ErrorKind::InvalidData, format!("the name {name:?} is not UTF-8"))
            })?;
            names.push(name);
        }
        names.sort();
        Ok(names)
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let path = self.path(name);
        let file = if path.is_dir() {
            fs::File::open(path)?
        } else {
            fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?
        };
        match file.try_lock() {
            Ok(()) => Ok(Box::new(OsLock { file })),
            Err(fs::TryLockError::WouldBlock) => Err(ErrorKind::WouldBlock.into()),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn real_path(&self, name: &str) -> Option<PathBuf> {
        Some(self.path(name))
    }
}

pub(super) struct OsFile {
    pub(super) file: fs::File,
    /// A directory on the same disk, in which a test write is made if a read fails.
    pub(super) root: PathBuf,
}

impl File for OsFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        bad_sectors::read_at(&self.file, &self.root, offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        let old = self.length()?;
        if length <= old {
            return Ok(());
        }

        let flags = rustix::fs::FallocateFlags::empty();
        let allocate = || rustix::fs::fallocate(&self.file, flags, 0, length);
        let allocated = match allocate() {
            Err(rustix::io::Errno::NOSPC) if free_all() => allocate(),
            other => other,
        };

        match allocated {
            Ok(()) => Ok(()),
            // The file system does not support `fallocate`. Only set the length, so a later write
            // may fail with ENOSPC.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                self.file.set_len(length)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    #[cfg(target_os = "linux")]
    fn disable_readahead(&self) {
        // This is only advice, so a failure changes nothing.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::Random);
    }

    #[cfg(target_os = "linux")]
    fn drop_cache(&self, offset: u64, length: u64) {
        let length = std::num::NonZero::new(length);
        let _ = rustix::fs::fadvise(&self.file, offset, length, rustix::fs::Advice::DontNeed);
    }
}

/// A file with an exclusive or shared lock. The kernel releases the lock when the file is closed,
/// even if the process is killed.
pub(super) struct OsLock {
    pub(super) file: fs::File,
}

impl Lock for OsLock {}

impl Drop for OsLock {
    /// Unlocks the file explicitly. Closing it is not enough: if another thread is starting a child
    /// process, the child has a copy of the descriptor until it calls `exec`, and would keep the
    /// lock.
    fn drop(&mut self) {
        // If unlocking fails, the lock is still released when the last descriptor is closed.
        let _ = self.file.unlock();
    }
}

/// Looks up a file. This does not ask for its times: since Linux 6.13, that would make the next
/// write update the inode.
#[cfg(target_os = "linux")]
pub(super) fn status(path: &Path) -> io::Result<FileStatus> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

    let found = match statx(CWD, path, AtFlags::empty(), StatxFlags::INO | StatxFlags::SIZE) {
        Err(Errno::NOSYS) => return portable_status(path),
        found => found?,
    };
    let device = makedev(found.stx_dev_major, found.stx_dev_minor);
    Ok(FileStatus { id: FileId { device, inode: found.stx_ino }, length: found.stx_size })
}

#[cfg(not(target_os = "linux"))]
pub(super) fn status(path: &Path) -> io::Result<FileStatus> {
    portable_status(path)
}

fn portable_status(path: &Path) -> io::Result<FileStatus> {
    let found = fs::metadata(path)?;
    Ok(FileStatus { id: FileId { device: found.dev(), inode: found.ino() }, length: found.len() })
}

fn create_all(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = parent_of(path);
    create_all(parent)?;
    create_one(path)?;
    sync_path(parent)
}

/// Creates a directory that only its owner can access. Otherwise every user of the machine could
/// read the replicated data.
fn create_one(path: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        other => other,
    }
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Removes a file. Its space is freed in the background.
fn remove(path: &Path, handle: Option<Arc<dyn File>>) -> io::Result<()> {
    // Opened for writing, so that it can be truncated.
    let file = fs::OpenOptions::new().write(true).open(path);
    fs::remove_file(path)?;
    if let Ok(file) = file {
        free_gradually(file, handle);
    }
    Ok(())
}

fn sync_path(path: &Path) -> io::Result<()> {
    wait_for_descriptor(|| fs::File::open(path))?.sync_all()
}

/// Calls `open` until the process has a free file descriptor, for at most [`DESCRIPTOR_ATTEMPTS`].
///
/// A failed write of the log ends the node. A lack of descriptors says nothing about the disk, and
/// usually passes as connections close.
fn wait_for_descriptor<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let lacks_descriptor = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    };
    for _ in 1..DESCRIPTOR_ATTEMPTS {
        match open() {
            Err(error) if lacks_descriptor(&error) => thread::sleep(DESCRIPTOR_PAUSE),
            opened => return opened,
        }
    }
    open()
}

/// The space on a file system as seen by an unprivileged process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// How many more bytes this process may write. For root, this can be more than `df` shows.
    pub free_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Queries the file system that contains `path`.
    ///
    /// # Errors
    ///
    /// If `path` does not exist or `statvfs` fails.
    pub fn at(path: &Path) -> io::Result<DiskSpace> {
        let found = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        let mut free = found.f_bavail;
        if may_use_reserved_blocks(path) {
            // ext4 withholds up to 4096 blocks even from root; see `reserved_clusters` in its
            // documentation.
            free = free.max(found.f_bfree.saturating_sub(4096));
        }
        Ok(DiskSpace { free_bytes: bytes(free), total_bytes: bytes(found.f_blocks) })
    }
}

/// Whether this process can write to the blocks that the file system reserves for root.
///
/// ext4 reserves 5 % of its blocks for the real root user, but not for root in a user namespace. On
/// other file systems, reserved blocks may be unusable even for root, so they are not counted.
#[cfg(target_os = "linux")]
fn may_use_reserved_blocks(path: &Path) -> bool {
    const EXT4_MAGIC: rustix::fs::FsWord = 0xef53;
    static HAS_REAL_IDS: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        map.split_whitespace().eq(["0", "0", "4294967295"])
    });

    rustix::process::geteuid().is_root()
        && *HAS_REAL_IDS
        && rustix::fs::statfs(path).is_ok_and(|found| found.f_type == EXT4_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn may_use_reserved_blocks(_path: &Path) -> bool {
    false
}

/// How much is freed in one step, in bytes.
const STEP_BYTES: u64 = 1024 * 1024;

/// The delay after each step, which limits the rate to 128 MB/s.
const STEP_DELAY: Duration = Duration::from_millis(8);

/// Limits on the queue of removed files, in total bytes and in files (each holds a file
/// descriptor). Beyond these limits, space is freed immediately.
const MAX_WAITING_BYTES: u64 = 2 * 1024 * 1024 * 1024;
const MAX_WAITING_FILES: usize = 128;

/// How many times the background thread checks whether a removed file still has readers, before it
/// stops waiting for them.
const READER_CHECKS: u32 = 100;

static REMOVED_FILES: Mutex<RemovedFiles> =
    Mutex::new(RemovedFiles { files: VecDeque::new(), bytes: 0, has_thread: false });

struct RemovedFiles {
    files: VecDeque<RemovedFile>,
    bytes: u64,
    /// Whether the background thread is running.
    has_thread: bool,
}

/// An open file that has been unlinked.
struct RemovedFile {
    file: fs::File,
    bytes: u64,
    /// The handle that all readers of the file share, if the caller has provided it. Its reference
    /// count shows when the last reader has finished.
    handle: Option<Arc<dyn File>>,
}

/// Frees a removed file's space in the background. If the `handle` that all readers share is known,
/// the file is truncated in small steps once the last reader has dropped it.
fn free_gradually(file: fs::File, handle: Option<Arc<dyn File>>) {
    let bytes = file.metadata().map_or(0, |metadata| freed_bytes(&metadata));
    let mut waiting = removed_files();
    let full =
        waiting.files.len() >= MAX_WAITING_FILES || waiting.bytes + bytes > MAX_WAITING_BYTES;
    if bytes <= STEP_BYTES || full {
        return;
    }

    if !waiting.has_thread {
        let thread = thread::Builder::new().name("balsa-free".to_owned()).spawn(free_waiting);
        waiting.has_thread = thread.is_ok();
    }
    if waiting.has_thread {
        waiting.bytes += bytes;
        waiting.files.push_back(RemovedFile { file, bytes, handle });
    }
}

/// Immediately frees the space of all queued files, and returns whether there were any. This is
/// called when the disk is full.
fn free_all() -> bool {
    let mut waiting = removed_files();
    waiting.bytes = 0;
    let files = std::mem::take(&mut waiting.files);
    drop(waiting);
    !files.is_empty()
}

/// The background thread: frees the queued files, and exits when the queue is empty.
fn free_waiting() {
    loop {
        let mut waiting = removed_files();
        let Some(removed) = waiting.files.pop_front() else {
            waiting.has_thread = false;
            return;
        };
        waiting.bytes -= removed.bytes;
        drop(waiting);
        removed.free();
    }
}

impl RemovedFile {
    fn free(self) {
        let mut left = self.bytes;
        if self.wait_for_readers() {
            while left > STEP_BYTES {
                left -= STEP_BYTES;
                // On failure, the space is freed when the file is closed.
                let _ = self.file.set_len(left);
                thread::sleep(STEP_DELAY);
            }
        }

        drop(self.file);
        // The rest was freed at once. Sleep for as long as small steps would have taken.
        thread::sleep(STEP_DELAY * u32::try_from(left / STEP_BYTES).unwrap_or(u32::MAX));
    }

    /// Waits until all readers have dropped their shared handle. Returns false on timeout, or if
    /// there is no shared handle to watch.
    fn wait_for_readers(&self) -> bool {
        let Some(handle) = &self.handle else { return false };
        (0..READER_CHECKS).any(|check| {
            if check > 0 {
                thread::sleep(STEP_DELAY);
            }
            Arc::strong_count(handle) == 1
        })
    }
}

/// The disk space that is freed when this removed file is closed, in bytes. It is 0 if the file has
/// another hard link.
fn freed_bytes(metadata: &fs::Metadata) -> u64 {
    if metadata.nlink() == 0 { metadata.len() } else { 0 }
}

fn removed_files() -> MutexGuard<'static, RemovedFiles> {
    lock(&REMOVED_FILES)
}

#[cfg(test)]
mod tests {
    use balsa_testkit::wait::until_blocking;

    use super::*;

    #[test]
    fn only_a_lack_of_descriptors_is_waited_out() {
        let mut results =
            [Err(Errno::MFILE), Err(Errno::NFILE), Ok(7), Err(Errno::IO), Ok(8)].into_iter();
        let mut open = || results.next().unwrap().map_err(io::Error::from);
        assert_eq!(wait_for_descriptor(&mut open).unwrap(), 7);
        wait_for_descriptor(&mut open).unwrap_err();
    }

    #[test]
    fn files_directories_and_locks_work() {
        let temp = tempfile::tempdir().unwrap();
        let files = OsFiles::new(temp.path().join("a/b")).unwrap();
        assert_eq!(fs::metadata(temp.path().join("a/b")).unwrap().mode() & 0o777, 0o700);
        let file = files.create("one").unwrap();
        file.preallocate(100).unwrap();
        file.write_at(10, b"here").unwrap();
        file.sync().unwrap();
        let mut read = [0; 5];
        file.read_at(9, &mut read).unwrap();
        assert_eq!(&read, b"\0here");
        assert_eq!(file.length().unwrap(), 100);
        assert_eq!(
            file.read_at(98, &mut read).unwrap_err().kind(),
            ErrorKind::UnexpectedEof,
            "beyond the end"
        );

        assert_eq!(files.create("one").err().unwrap().kind(), ErrorKind::AlreadyExists);
        assert_eq!(files.open("none").err().unwrap().kind(), ErrorKind::NotFound);
        files.rename("one", "two").unwrap();
        let below = files.directory("sub").unwrap();
        below.create("three").unwrap();
        files.sync_dir("").unwrap();
        assert_eq!(files.list("").unwrap(), ["sub", "two"]);
        assert_eq!(files.list("sub").unwrap(), ["three"]);
        assert!(files.remove_dir("sub").is_err(), "it is not empty");
        files.remove("sub/three").unwrap();
        files.remove_dir("sub").unwrap();

        let held = files.lock("lock").unwrap();
        assert_eq!(files.lock("lock").err().unwrap().kind(), ErrorKind::WouldBlock);
        drop(held);
        files.lock("lock").unwrap();
    }

    #[test]
    fn a_file_has_the_same_status_by_a_short_and_a_long_path() {
        let temp = tempfile::tempdir().unwrap();
        let files = OsFiles::new(temp.path()).unwrap();
        files.create("one").unwrap().preallocate(7).unwrap();
        let expected = portable_status(&files.path("one")).unwrap();
        for steps in 0..200 {
            let name = format!("{}one", "./".repeat(steps));
            assert_eq!(files.status(&name).unwrap(), Some(expected));
        }
    }

    const LENGTH: u64 = 3 * 1024 * 1024;

    /// Creates a file, and a closure that returns its length even after it is removed.
    fn create_watched(files: &OsFiles, name: &str) -> (Arc<dyn File>, impl Fn() -> u64) {
        let file = files.create(name).unwrap();
        file.preallocate(LENGTH).unwrap();
        let descriptor = fs::File::open(files.path(name)).unwrap();
        (file, move || descriptor.metadata().unwrap().len())
    }

    #[test]
    fn a_gradually_removed_file_is_truncated_only_if_it_has_no_reader() {
        let temp = tempfile::tempdir().unwrap();
        let files = OsFiles::new(temp.path()).unwrap();
        let (file, _) = create_watched(&files, "gradual");
        let reader = file.clone();
        files.remove_gradually("gradual", file).unwrap();
        assert_eq!(files.list("").unwrap(), [""; 0], "its name is removed immediately");

        let (_file, length) = create_watched(&files, "removed");
        files.remove("removed").unwrap();
        assert_eq!(length(), LENGTH, "it may have other readers");

        let (file, length) = create_watched(&files, "linked");
        fs::hard_link(files.path("linked"), files.path("other")).unwrap();
        files.remove_gradually("linked", file).unwrap();
        let (file, last) = create_watched(&files, "last");
        files.remove_gradually("last", file).unwrap();
        // Files are freed in the order of their removal.
        until_blocking("the truncation of the last file", || last() < LENGTH);
        assert_eq!(length(), LENGTH, "it has another name");

        let mut read = [1; 8];
        reader.read_at(LENGTH - 8, &mut read).unwrap();
        assert_eq!(read, [0; 8], "an open handle can still read the first file");
    }

    #[test]
    fn disk_space_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let space = DiskSpace::at(temp.path()).unwrap();
        assert!(space.total_bytes > 0 && space.free_bytes <= space.total_bytes, "{space:?}");
        assert!(DiskSpace::at(&temp.path().join("none")).is_err());
    }
}
