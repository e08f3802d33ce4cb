//! Writes a file that gets its name only once it is complete.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The file `NAME.part`, which is deleted on drop unless it has been renamed to `NAME`.
///
/// The temporary name is always the same, so the next attempt replaces a file that a killed process
/// has left behind. Only the process that holds the file's lock may write, rename or delete it.
#[derive(Debug)]
pub struct PartialFile {
    file: File,
    path: PathBuf,
    destination: PathBuf,
}

impl PartialFile {
    /// Creates an empty file next to `destination`. Only the file's owner can read it.
    ///
    /// # Errors
    ///
    /// Another process is writing the same destination, or the file cannot be created.
    pub fn create(destination: &Path) -> io::Result<PartialFile> {
        let mut path = destination.to_owned();
        path.as_mut_os_string().push(".part");

        // A leftover is not reused, since other users may be able to read it.
        if let Ok(metadata) = path.symlink_metadata() {
            if !metadata.is_file() {
                return Err(io::Error::other(format!("{} is not a regular file", path.display())));
            }
            let leftover = File::options().write(true).open(&path)?;
            lock(&leftover, &path)?;
            fs::remove_file(&path)?;
        }

        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        lock(&file, &path)?;
        Ok(PartialFile { file, path, destination: destination.to_owned() })
    }

    /// The file, open for reading and writing.
    pub fn as_file(&self) -> &File {
        &self.file
    }

    /// The directory that the file is in.
    pub fn directory(&self) -> &Path {
        self.path.parent().filter(|directory| *directory != Path::new("")).unwrap_or(Path::new("."))
    }

    /// Durably replaces the destination with this file.
    ///
    /// # Errors
    ///
    /// A sync or the rename failed.
    pub fn persist(self) -> io::Result<()> {
        self.file.sync_all()?;
        // Check that the path still refers to our file. On a file system without locks, another
        // process may have replaced it with its own unfinished file.
        lock(&self.file, &self.path)?;
        fs::rename(&self.path, &self.destination)?;
        File::open(self.directory())?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if is_at(&self.file, &self.path) {
            // If this fails, the next attempt deletes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn lock(file: &File, path: &Path) -> io::Result<()> {
    // Other errors mean that the file system has no locks, which must not prevent a backup.
    let is_held = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    // The previous holder may have renamed or deleted the file since it was opened.
    if is_held || !is_at(file, path) {
        let why = format!("another process is writing {}", path.display());
        return Err(io::Error::new(ErrorKind::ResourceBusy, why));
    }
    Ok(())
}

fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.symlink_metadata()) {
        (Ok(open), Ok(named)) => open.ino() == named.ino(),
        _ => false,
    }
}
