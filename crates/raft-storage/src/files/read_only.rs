//! [`Files`] that cannot change anything, for looking into the directory of a stopped node.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use super::os::{OsFile, OsFiles, OsLock};
use super::{File, Files, Lock};

/// A read-only view of a real directory: every attempt to change it fails. The directory may be on
/// a read-only file system.
///
/// The locks that it takes are shared. Several readers can hold a lock at once, but not while a
/// writer holds it through [`OsFiles`].
#[derive(Clone, Debug)]
pub struct ReadOnlyFiles(OsFiles);

impl ReadOnlyFiles {
    /// The directory at `root`, which is not created if it is missing.
    pub fn new(root: impl Into<PathBuf>) -> ReadOnlyFiles {
        ReadOnlyFiles(OsFiles::at(root))
    }

    /// Returns a read-only view of `files` if they are in a real directory. In-memory and simulated
    /// files are returned unchanged.
    pub fn protect(files: Arc<dyn Files>) -> Arc<dyn Files> {
        match files.real_path("") {
            Some(path) => Arc::new(ReadOnlyFiles::new(path)),
            None => files,
        }
    }
}

impl Files for ReadOnlyFiles {
    fn describe(&self, name: &str) -> String {
        self.0.describe(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(OsFile { file: fs::File::open(self.0.path(name))?, root: self.0.path("") }))
    }

    fn directory(&self, name: &str) -> io::Result<Arc<dyn Files>> {
        Ok(Arc::new(ReadOnlyFiles::new(self.0.path(name))))
    }

    fn is_same_file(&self, one: &str, other: &str) -> io::Result<bool> {
        self.0.is_same_file(one, other)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.0.exists(name)
    }

    fn list(&self, name: &str) -> io::Result<Vec<String>> {
        self.0.list(name)
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let file = match fs::File::open(self.0.path(name)) {
            Ok(file) => file,
            // There is no lock file, so no writer has ever used this directory.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Box::new(NoLock)),
            Err(error) => return Err(error),
        };

        file.try_lock_shared()?;
        Ok(Box::new(OsLock { file }))
    }

    /// Always `None`, since a caller could change or hard-link the files through their paths.
    fn real_path(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn create(&self, _: &str) -> io::Result<Arc<dyn File>> {
        read_only()
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        read_only()
    }
}

/// A lock that does nothing. It is used if the lock file does not exist, which means that no writer
/// has ever opened the directory.
struct NoLock;

impl Lock for NoLock {}

fn read_only<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}
