//! Subdirectories of a store's directory, and operations on their files.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::StorageError;
use crate::files::bad_sectors::find_bad_sector;
use crate::files::{Files as _, OsFiles};

/// A directory that can be removed automatically when this value is dropped.
pub(super) struct Directory {
    path: PathBuf,
    removed_on_drop: AtomicBool,
}

impl Directory {
    /// A directory that stays on disk when this value is dropped.
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, removed_on_drop: AtomicBool::new(false) }
    }

    /// A directory that is removed when this value is dropped.
    pub(super) fn temporary(path: PathBuf) -> Directory {
        Directory { path, removed_on_drop: AtomicBool::new(true) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Arranges for the directory to be removed when this value is dropped.
    pub(super) fn remove_on_drop(&self) {
        self.removed_on_drop.store(true, Ordering::Release);
    }

    /// Whether the directory is removed when this value is dropped.
    pub(super) fn is_temporary(&self) -> bool {
        self.removed_on_drop.load(Ordering::Acquire)
    }

    /// Drops this value without removing the directory.
    pub(super) fn keep(self) {
        self.removed_on_drop.store(false, Ordering::Release);
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.removed_on_drop.load(Ordering::Acquire) {
            // On failure, the directory is removed at the next startup.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Lists the names in a directory, sorted.
pub(super) fn list(directory: &Path) -> Result<Vec<String>, StorageError> {
    OsFiles::at(directory).list("").map_err(|error| failed("list", directory, error))
}

/// Moves a file to another directory. If the destination is on another file system, the file is
/// copied instead.
pub(super) fn relocate(from: &Path, to: &Path) -> Result<(), StorageError> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            copy(from, to).map_err(|error| failed("copy", from, error))
        }
        other => other.map_err(|error| failed("move", from, error)),
    }
}

/// Hard-links a file, or copies it if the file system does not support links.
pub(super) fn link(from: &Path, to: &Path) -> Result<(), StorageError> {
    match fs::hard_link(from, to) {
        Err(error) if cannot_link(error.kind()) => {
            copy(from, to).map_err(|error| failed("copy", from, error))
        }
        other => other.map_err(|error| failed("link", from, error)),
    }
}

/// Whether the file system that holds `file` supports hard links. The only way to find out is to
/// try to link the file.
pub(super) fn has_hard_links(file: &Path) -> bool {
    let probe = file.with_extension("link");
    // A crash may have left the probe file behind.
    let _ = fs::remove_file(&probe);
    let linked = fs::hard_link(file, &probe);
    let _ = fs::remove_file(&probe);

    // Other errors, such as a full disk, say nothing about links.
    !linked.is_err_and(|error| cannot_link(error.kind()))
}

/// Fsyncs a directory.
pub(super) fn sync(directory: &Path) -> Result<(), StorageError> {
    let synced = fs::File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(|error| failed("sync", directory, error))
}

/// Wraps an I/O error with the operation and the path.
pub(super) fn failed(operation: &'static str, path: &Path, error: io::Error) -> StorageError {
    let error = find_bad_sector(path).unwrap_or(error);
    StorageError::io(operation, path.display().to_string(), error)
}

/// Copies a file, and syncs the copy. Unlike [`fs::copy`], this does not set permissions, because
/// file systems without hard links often do not support permissions either.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = fs::File::open(from)?;
    let mut target = fs::File::create(to)?;
    io::copy(&mut source, &mut target)?;
    target.sync_all()
}

fn cannot_link(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::CrossesDevices
            | ErrorKind::Unsupported
            | ErrorKind::PermissionDenied
            | ErrorKind::TooManyLinks
    )
}
