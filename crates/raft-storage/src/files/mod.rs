//! The file system operations that a node needs for its data directory.
//!
//! ```text
//!   segments ───┐                 ┌── OsFiles              a real directory
//!               │                 ├── ReadOnlyFiles        the same, for reading only
//!   snapshots ──┼──▶ Files, File ─┼── memory::MemoryFiles  for nodes without a disk
//!   small files ┘                 └── testing::SimFiles    simulates crashes and I/O errors
//! ```
//!
//! Only two calls make anything durable: [`File::sync`] for a file's contents, and
//! [`Files::sync_dir`] for a directory's entries. Any other change may or may not survive a power
//! loss, in any order.

pub(crate) mod bad_sectors;
mod checksummed;
mod os;
mod partial;
mod read_only;
pub(crate) mod tracked;

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

pub use crate::directory::replace_file;
pub use checksummed::ChecksummedFile;
pub use os::{DiskSpace, OsFiles};
pub use partial::PartialFile;
pub use read_only::ReadOnlyFiles;

/// [`scaled`] never shrinks a buffer below this size, in bytes.
const MIN_BUFFER_BYTES: u64 = 1024 * 1024;

/// A directory tree. Names are relative paths with `/` as the separator. The empty name is the root
/// directory.
pub trait Files: Send + Sync {
    /// The full path of `name`, for error messages.
    fn describe(&self, name: &str) -> String;

    /// Creates an empty file.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::AlreadyExists`] if it exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Creates a directory if it does not exist.
    ///
    /// # Errors
    ///
    /// Any error of the file system.
    fn create_dir(&self, name: &str) -> io::Result<()>;

    /// Returns a view rooted at a subdirectory, which is created durably if it does not exist.
    ///
    /// # Errors
    ///
    /// Any error of the file system.
    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>>;

    /// Atomically renames a file or directory within its parent directory, replacing any existing
    /// file named `to`.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it, and its space is freed later.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes a file, and may free its disk space in small steps. All readers of the file must
    /// share the handle `file`. The space is freed after the last reader has dropped that handle.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn remove_gradually(&self, name: &str, file: Arc<dyn File>) -> io::Result<()> {
        drop(file);
        self.remove(name)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, [`io::ErrorKind::DirectoryNotEmpty`] if it
    /// is not empty, or another error of the file system.
    fn remove_dir(&self, name: &str) -> io::Result<()>;

    /// Removes a file, or a directory with all its contents, and frees the space immediately.
    /// Symbolic links are not followed.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn remove_all(&self, name: &str) -> io::Result<()> {
        let entries = match self.list(name) {
            Err(error) if error.kind() == ErrorKind::NotADirectory => return self.remove(name),
            entries => entries?,
        };
        for entry in entries {
            self.remove_all(&format!("{name}/{entry}"))?;
        }
        self.remove_dir(name)
    }

    /// Whether there is a file or a directory with this name.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotADirectory`] if a parent in the path is a file, or another error of the
    /// file system.
    fn exists(&self, name: &str) -> io::Result<bool> {
        let (parent, name) = name.rsplit_once('/').unwrap_or(("", name));
        match self.list(parent) {
            Ok(entries) => Ok(name.is_empty() || entries.iter().any(|entry| entry == name)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The free and total space of the file system that holds `name`. The default returns `None`,
    /// which suits files in memory, since they have no fixed limit.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if `name` does not exist.
    fn disk_space(&self, _name: &str) -> io::Result<Option<DiskSpace>> {
        Ok(None)
    }

    /// Whether two names are hard links to the same file.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if either does not exist, or another error of the file system.
    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool>;

    /// Which file a name leads to. A log calls this after each sync, to notice a file that was
    /// deleted or replaced.
    ///
    /// The default asks the operating system about the [real path](Files::real_path). Without one,
    /// it returns `None`, which suits files that no other program can reach.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn status(&self, name: &str) -> io::Result<Option<FileStatus>> {
        self.real_path(name).map(|path| os::status(&path)).transpose()
    }

    /// Fsyncs a directory, making the creations, renames and removals in it durable.
    ///
    /// # Errors
    ///
    /// Any error of the file system, in which case it is unknown what is durable.
    fn sync_dir(&self, name: &str) -> io::Result<()>;

    /// When a file was created and last written. A node compares these times with those of its last
    /// run, to tell whether its directory is a copy.
    ///
    /// The default asks the operating system about the [real path](Files::real_path). Without one,
    /// both times are unknown.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn times(&self, name: &str) -> io::Result<FileTimes> {
        let Some(path) = self.real_path(name) else { return Ok(FileTimes::default()) };
        let found = path.metadata()?;
        Ok(FileTimes { created: found.created().ok(), modified: found.modified().ok() })
    }

    /// Lists the names in a directory, sorted.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::NotFound`] if it does not exist, or another error of the file system.
    fn list(&self, name: &str) -> io::Result<Vec<String>>;

    /// Locks a file or a directory until the returned value is dropped or the process ends. It is
    /// not an error if `name` does not exist yet.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::WouldBlock`] if the file is already locked.
    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>>;

    /// The OS path of `name`, or `None` for in-memory and simulated files.
    fn real_path(&self, name: &str) -> Option<PathBuf>;
}

/// What [`Files::status`] has found under a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStatus {
    /// Which file it is.
    pub id: FileId,
    /// Its length in bytes.
    pub length: u64,
}

/// Distinguishes a file from all others that exist or are open at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The number of its file system.
    pub device: u64,
    /// Its number within that file system.
    pub inode: u64,
}

/// An open file. Offsets and lengths are in bytes.
pub trait File: Send + Sync {
    /// Fills `into` with the bytes starting at `offset`.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`. They are not durable until [`File::sync`].
    ///
    /// # Errors
    ///
    /// Any error of the file system, possibly after a partial write.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Allocates disk space and zero-extends the file to at least `length`.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::StorageFull`] if there is not enough space.
    fn preallocate(&self, length: u64) -> io::Result<()>;

    /// Makes all writes so far durable, including the file's length.
    ///
    /// # Errors
    ///
    /// Any error of the file system. It is then unknown what is durable, even after a later
    /// successful sync.
    fn sync(&self) -> io::Result<()>;

    /// The length of the file.
    ///
    /// # Errors
    ///
    /// Any error of the file system.
    fn length(&self) -> io::Result<u64>;

    /// Advises the operating system not to read ahead, because the file gets small synced writes.
    ///
    /// Linux reads ahead into pages of up to 2 MiB. Every later write into such a page, and every
    /// sync, then processes the whole page.
    fn disable_readahead(&self) {}

    /// Advises the operating system to drop its cached copy of a range, so that the next read
    /// reaches the disk.
    fn drop_cache(&self, _offset: u64, _length: u64) {}
}

/// The result of [`Files::times`]. A time is `None` if the file system does not record it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileTimes {
    /// The birth time, which no copy preserves.
    pub created: Option<SystemTime>,
    /// The modification time, which `cp -a`, `rsync -a` and `tar` preserve.
    pub modified: Option<SystemTime>,
}

/// A lock that is released when it is dropped.
pub trait Lock: Send + Sync {}

/// Reads a small file; `None` if it does not exist.
///
/// # Errors
///
/// Any error of the file system.
pub fn read_file(files: &dyn Files, name: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match files.open(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = vec![0; usize::try_from(file.length()?).map_err(io::Error::other)?];
    file.read_at(0, &mut bytes)?;
    Ok(Some(bytes))
}

/// Scales a buffer size down for a small disk. Returns `bytes`, capped at the size of the file
/// system divided by `divisor`.
///
/// For example, a 64 MiB buffer with a divisor of 64 shrinks to 16 MiB on a 1 GiB disk. The cap is
/// never below 1 MiB, and is exactly 1 MiB for files in memory.
pub fn scaled(files: &dyn Files, bytes: u64, divisor: u64) -> u64 {
    match files.disk_space("") {
        Ok(space) => {
            let total_bytes = space.map_or(0, |space| space.total_bytes);
            bytes.min((total_bytes / divisor).max(MIN_BUFFER_BYTES))
        }
        // Ignore the error. If the disk is unusable, the next write reports it.
        Err(_) => bytes,
    }
}
