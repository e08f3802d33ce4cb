//! The file system operations that the log and the snapshot store need.
//!
//! ```text
//!   segments ──┐                 ┌── OsFiles              a real directory
//!              ├──▶ Files, File ─┼── memory::MemoryFiles  for nodes without a disk
//!   snapshots ─┘                 └── testing::SimFiles    simulates crashes and I/O errors
//! ```
//!
//! Only two calls make anything durable: [`File::sync`] the content of a file, and
//! [`Files::sync_dir`] the names in a directory. Everything else may or may not survive a power
//! loss, in any order.

mod os;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

pub use os::{DiskSpace, OsFiles};

/// A directory and everything below it. Names are relative paths with `/` between the parts. The empty
/// name is the directory itself.
pub trait Files: Send + Sync {
    /// The full path of a name, for messages.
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

    /// A view with a subdirectory as its root. The subdirectory is created, durably, if it does not
    /// exist.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>>;

    /// Renames a file or directory within its directory, atomically. An existing file of the new name is
    /// replaced.
    ///
    /// # Errors
    ///
    /// If it does not exist or an I/O operation fails.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still read it. Its space becomes free some time later.
    ///
    /// # Errors
    ///
    /// If it does not exist or an I/O operation fails.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes a file whose readers all share this handle. Once they have dropped it, the space may
    /// be freed in small steps.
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
    /// If one of them does not exist or an I/O operation fails.
    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool>;

    /// Makes the names in a directory durable: creations, renames and removals.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. It is unknown then what is durable.
    fn sync_dir(&self, name: &str) -> io::Result<()>;

    /// The names in a directory, sorted.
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

    /// The real path of a name. `None` for simulated files.
    fn real_path(&self, name: &str) -> Option<PathBuf>;
}

/// An open file. Offsets and lengths are in bytes.
pub trait File: Send + Sync {
    /// Fills the buffer `into` with the bytes from `offset` on.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::UnexpectedEof`] if the file has fewer bytes there.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes all bytes at an offset. They are not durable before [`File::sync`].
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. Some of the bytes may be written then.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Extends the file to at least this length with zeros, and allocates the space.
    ///
    /// # Errors
    ///
    /// If there is not enough space.
    fn preallocate(&self, length: u64) -> io::Result<()>;

    /// Makes everything written so far durable, and the length of the file too.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. It is unknown then what is durable, and a later successful sync
    /// does not change that.
    fn sync(&self) -> io::Result<()>;

    /// The length of the file.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn length(&self) -> io::Result<u64>;
}

/// A lock that is released when it is dropped.
pub trait Lock: Send + Sync {}
