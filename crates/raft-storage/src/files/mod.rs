//! The file system operations that the log and the snapshot store need.
//!
//! ```text
//!   segments ──┐                 ┌── OsFiles              a real directory
//!              │                 ├── ReadOnlyFiles        the same, for reading only
//!              ├──▶ Files, File ─┼── memory::MemoryFiles  for nodes without a disk
//!   snapshots ─┘                 └── testing::SimFiles    simulates crashes and I/O errors
//! ```
//!
//! Only two calls make anything durable: [`File::sync`] for a file's contents, and
//! [`Files::sync_dir`] for a directory's entries. Any other change may or may not survive a power
//! loss, in any order.

mod os;
mod read_only;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

pub use os::{DiskSpace, OsFiles};
pub use read_only::ReadOnlyFiles;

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
    /// If an I/O operation fails.
    fn create_dir(&self, name: &str) -> io::Result<()>;

    /// Returns a view rooted at a subdirectory, which is created durably if it does not exist.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>>;

    /// Atomically renames a file or directory within its parent directory, replacing any existing
    /// file named `to`.
    ///
    /// # Errors
    ///
    /// If it does not exist or an I/O operation fails.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it, and its space is freed later.
    ///
    /// # Errors
    ///
    /// If it does not exist or an I/O operation fails.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes a file whose readers all share the handle `file`. Once they have dropped it, the
    /// space may be freed incrementally.
    ///
    /// # Errors
    ///
    /// See [`Files::remove`].
    fn remove_gradually(&self, name: &str, file: Arc<dyn File>) -> io::Result<()> {
        drop(file);
        self.remove(name)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    ///
    /// If it does not exist, is not empty, or an I/O operation fails.
    fn remove_dir(&self, name: &str) -> io::Result<()>;

    /// Whether two names are hard links to the same file.
    ///
    /// # Errors
    ///
    /// If either does not exist or an I/O operation fails.
    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool>;

    /// Fsyncs a directory, making the creations, renames and removals in it durable.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails, in which case it is unknown what is durable.
    fn sync_dir(&self, name: &str) -> io::Result<()>;

    /// Lists the names in a directory, sorted.
    ///
    /// # Errors
    ///
    /// If it does not exist or an I/O operation fails.
    fn list(&self, name: &str) -> io::Result<Vec<String>>;

    /// Locks a file until the returned value is dropped or the process ends. The file need not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::WouldBlock`] if the file is already locked.
    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>>;

    /// The OS path of `name`, or `None` for in-memory and simulated files.
    fn real_path(&self, name: &str) -> Option<PathBuf>;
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
    /// If an I/O operation fails, possibly after a partial write.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Allocates disk space and zero-extends the file to at least `length`.
    ///
    /// # Errors
    ///
    /// If there is not enough space.
    fn preallocate(&self, length: u64) -> io::Result<()>;

    /// Makes all writes so far durable, including the file's length.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. It is then unknown what is durable, even after a later successful
    /// sync.
    fn sync(&self) -> io::Result<()>;

    /// The length of the file.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn length(&self) -> io::Result<u64>;

    /// Advises the operating system not to read ahead, because the file gets small synced writes.
    ///
    /// Linux reads ahead into pages of up to 2 MiB. Every later write into such a page, and every
    /// sync, then processes the whole page.
    fn disable_readahead(&self) {}
}

/// A lock that is released when it is dropped.
pub trait Lock: Send + Sync {}
