//! Writes the directory of a new snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use balsa_raft_core::SnapshotMeta;

use super::manifest::{FileRecord, MANIFEST, Manifest};
use super::registry::{Registry, StoredSnapshot};
use crate::error::StorageError;
use crate::files::File;
use crate::snapshot_store::is_file_name;

/// How many bytes are read at a time to compute a checksum.
const BUFFER_BYTES: usize = 256 * 1024;

/// A snapshot file is synced each time it has grown by this many bytes. An fsync of the log then
/// never has to wait for the whole file to be written to disk.
const BYTES_PER_SYNC: u64 = 4 << 20;

/// A snapshot directory under construction. Dropping it before [`SnapshotBuilder::close`] removes
/// the directory.
pub(super) struct SnapshotBuilder {
    registry: Arc<Registry>,
    pub(super) directory: String,
    /// The files that the state machine has placed in the directory, and has synced itself.
    pub(super) synced: BTreeSet<String>,
    /// The expected checksums of files that the state machine has placed in the directory.
    pub(super) expected: BTreeMap<String, u32>,
    finished: Vec<FileRecord>,
    current: Option<OpenFile>,
    closed: bool,
}

/// The file that is being written.
struct OpenFile {
    name: String,
    file: Arc<dyn File>,
    length: u64,
    checksum: u32,
}

impl SnapshotBuilder {
    pub(super) fn new(registry: Arc<Registry>) -> Result<SnapshotBuilder, StorageError> {
        let directory = registry.new_dir()?;
        Ok(SnapshotBuilder {
            registry,
            directory,
            synced: BTreeSet::new(),
            expected: BTreeMap::new(),
            finished: Vec::new(),
            current: None,
            closed: false,
        })
    }

    /// Ends the current file and starts a new one.
    pub(super) fn begin(&mut self, name: &str) -> Result<(), StorageError> {
        self.end_file()?;
        if let Some(why) = find_error(name) {
            return Err(self.rejected(name, why));
        }
        if self.finished.iter().any(|file| file.name == name) {
            return Err(self.rejected(name, "the snapshot already has a file with this name"));
        }

        let file = self
            .registry
            .files
            .create(&self.path(name))
            .map_err(|error| self.failed("create", name, error))?;
        self.current = Some(OpenFile { name: name.to_owned(), file, length: 0, checksum: 0 });
        Ok(())
    }

    /// Appends to the current file.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        let Some(current) = &mut self.current else {
            return Err(self.rejected("", "write was called before begin_file"));
        };
        let end = current.length + bytes.len() as u64;
        let mut written = current.file.write_at(current.length, bytes);
        if written.is_ok() && end / BYTES_PER_SYNC > current.length / BYTES_PER_SYNC {
            written = current.file.sync();
        }
        if let Err(error) = written {
            let name = current.name.clone();
            return Err(self.failed("write", &name, error));
        }
        current.length = end;
        current.checksum = crc32c::crc32c_append(current.checksum, bytes);
        Ok(())
    }

    /// The name of the current file and its length so far.
    pub(super) fn current(&self) -> Option<(&str, u64)> {
        self.current.as_ref().map(|current| (current.name.as_str(), current.length))
    }

    /// Syncs and ends the current file.
    pub(super) fn end_file(&mut self) -> Result<(), StorageError> {
        let Some(OpenFile { name, file, length, checksum }) = self.current.take() else {
            return Ok(());
        };
        file.sync().map_err(|error| self.failed("sync", &name, error))?;
        self.finished.push(FileRecord { name, length, checksum });
        Ok(())
    }

    /// Adds the files that the state machine placed in the directory itself.
    ///
    /// A hard link to a file of the previous snapshot inherits that file's checksum. This avoids
    /// rereading a large state. It also keeps later corruption detectable: a new checksum would be
    /// computed from the corrupt bytes, and would match them.
    pub(super) fn add_files_in_directory(
        &mut self,
        previous: Option<&StoredSnapshot>,
    ) -> Result<(), StorageError> {
        let directory = previous.map(StoredSnapshot::directory).unwrap_or_default();
        let records = previous.iter().flat_map(|previous| &previous.manifest.files);
        let known: BTreeMap<_, _> = records.map(|file| (file.name.as_str(), file)).collect();
        let listed = self.registry.files.list(&self.directory);

        for name in listed.map_err(|error| self.failed("list", "", error))? {
            if self.finished.iter().any(|file| file.name == name) {
                continue;
            }
            if let Some(why) = find_error(&name) {
                return Err(self.rejected(&name, why));
            }

            let is_linked = |_: &&&FileRecord| {
                let link = format!("{directory}/{name}");
                self.registry.files.is_same_file(&link, &self.path(&name)).unwrap_or(false)
            };

            let record = match known.get(name.as_str()).filter(is_linked) {
                Some(record) => self.inherit(record)?,
                None => {
                    self.checksum_file(&name).map_err(|error| self.failed("read", &name, error))?
                }
            };
            if self.expected.get(&name).is_some_and(|expected| *expected != record.checksum) {
                return Err(StorageError::checksum_mismatch(format!("the state's file {name}")));
            }
            self.finished.push(record);
        }

        Ok(())
    }

    /// Writes the manifest, and makes the contents of the directory durable. The caller then gives
    /// the directory its final name.
    pub(super) fn close(mut self, meta: SnapshotMeta) -> Result<(String, Manifest), StorageError> {
        self.end_file()?;
        if self.finished.is_empty() {
            return Err(self.rejected("", "a snapshot needs at least one file"));
        }
        let manifest = Manifest { meta, files: std::mem::take(&mut self.finished) };
        self.write_manifest(&manifest).map_err(|error| self.failed("write", MANIFEST, error))?;
        self.closed = true;
        Ok((self.directory.clone(), manifest))
    }

    fn write_manifest(&self, manifest: &Manifest) -> io::Result<()> {
        let files = &self.registry.files;
        let file = files.create(&self.path(MANIFEST))?;
        file.write_at(0, &manifest.encode())?;
        file.sync()?;
        files.sync_dir(&self.directory)
    }

    /// Takes over the record of a file that the previous snapshot has too. If its length has
    /// changed, the state itself is damaged, and another snapshot would not help.
    fn inherit(&self, record: &FileRecord) -> Result<FileRecord, StorageError> {
        let name = &record.name;
        let length = self.registry.files.open(&self.path(name)).and_then(|file| file.length());
        if length.map_err(|error| self.failed("read", name, error))? != record.length {
            let what = "its length has changed since the previous snapshot";
            return Err(StorageError::corrupt(format!("the state's file {name}"), what));
        }
        Ok(record.clone())
    }

    /// Checksums and syncs a file.
    fn checksum_file(&self, name: &str) -> io::Result<FileRecord> {
        let file = self.registry.files.open(&self.path(name))?;
        let length = file.length()?;
        let mut checksum = 0;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut offset = 0;

        while offset < length {
            let part = &mut buffer[..(length - offset).min(BUFFER_BYTES as u64) as usize];
            file.read_at(offset, part)?;
            checksum = crc32c::crc32c_append(checksum, part);
            offset += part.len() as u64;
        }

        if !self.synced.contains(name) {
            file.sync()?;
        }
        Ok(FileRecord { name: name.to_owned(), length, checksum })
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }

    fn failed(&self, operation: &'static str, name: &str, error: io::Error) -> StorageError {
        StorageError::io(operation, self.registry.files.describe(&self.path(name)), error)
    }

    fn rejected(&self, name: &str, why: &str) -> StorageError {
        let source = io::Error::new(io::ErrorKind::InvalidInput, format!("{name:?}: {why}"));
        self.failed("write", name, source)
    }
}

impl Drop for SnapshotBuilder {
    fn drop(&mut self) {
        if !self.closed {
            // On failure, the directory is removed at the next startup.
            let _ = self.registry.remove(&self.directory);
        }
    }
}

/// Returns why a file name is invalid, if it is.
fn find_error(name: &str) -> Option<&'static str> {
    if !is_file_name(name) {
        Some("it must be a file name of 1 to 255 bytes, not a path")
    } else if name == MANIFEST {
        Some("this name is reserved for the manifest")
    } else {
        None
    }
}
