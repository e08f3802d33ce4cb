//! A snapshot store that keeps each snapshot in a directory.
//!
//! ```text
//!   own-0000000000000007/       a complete local snapshot
//!     state  000012.sst  …      its files
//!     balsa-manifest            what it covers; name, length and checksum of each file
//!   new-000000000000000c/       one that is being written, or received and not yet promoted
//!   old-own-0000000000000005/   one that is being removed
//! ```
//!
//! A snapshot becomes valid when its directory gets its final name. The steps are: sync the files,
//! write and sync the manifest, sync the directory, and rename it durably. The previous snapshot is
//! then removed. At startup, every directory except the newest `own-…` is removed.
//!
//! An open [`SnapshotSource`] prevents its snapshot from being removed.

mod builder;
mod manifest;
mod registry;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use balsa_raft_core::{NodeId, SnapshotMeta, TransferId};
use bytes::Bytes;

use self::builder::SnapshotBuilder;
use self::manifest::Manifest;
use self::registry::{Registry, StoredSnapshot, missing};
use crate::directory;
use crate::error::StorageError;
use crate::files::{ChecksummedFile, File, Files};
use crate::snapshot_store::{Chunk, ChunkSink, SnapshotSink, SnapshotSource, SnapshotStore};

/// The free disk space is checked each time a local snapshot has grown by this many bytes. A
/// smaller snapshot is never rejected for lack of space, because it lets the node free space by
/// purging its log.
const SPACE_CHECK_BYTES: u64 = 256 * 1024;

/// A [`SnapshotStore`] in a directory; see the [module](self).
pub struct FileSnapshots {
    registry: Arc<Registry>,
    /// The disk space that must remain free after a new snapshot is written, in bytes.
    reserve: u64,
}

impl FileSnapshots {
    /// Opens the snapshots in a directory. Removes incomplete snapshots, and received snapshots
    /// that were not promoted.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the directory is in use or a snapshot has an unsupported
    /// format, [`StorageError::Corrupt`] if the newest complete snapshot is corrupt, and
    /// [`StorageError::Io`] if an I/O operation fails.
    pub fn open(files: Arc<dyn Files>) -> Result<FileSnapshots, StorageError> {
        let lock = directory::lock(&*files)?;
        Ok(FileSnapshots { registry: Arc::new(Registry::open(files, lock, false)?), reserve: 0 })
    }

    /// Like [`FileSnapshots::open`], but succeeds even if the newest snapshot is corrupt.
    ///
    /// The corrupt snapshot's files stay until another snapshot is complete. Until then,
    /// [`SnapshotStore::checksummed_files`] fails.
    ///
    /// # Errors
    ///
    /// Those of [`FileSnapshots::open`], except that damage is not an error.
    pub fn open_for_repair(files: Arc<dyn Files>) -> Result<FileSnapshots, StorageError> {
        let lock = directory::lock(&*files)?;
        Ok(FileSnapshots { registry: Arc::new(Registry::open(files, lock, true)?), reserve: 0 })
    }

    /// Opens the newest complete snapshot in a directory, if there is one, and removes nothing. The
    /// directory is locked until the source is dropped.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if a snapshot has an unsupported format,
    /// [`StorageError::Corrupt`] if the newest complete snapshot is corrupt, and
    /// [`StorageError::Io`] if an I/O operation fails.
    pub fn read_newest(
        files: Arc<dyn Files>,
    ) -> Result<Option<Box<dyn SnapshotSource>>, StorageError> {
        let lock = directory::lock(&*files)?;
        let (registry, _) = Registry::load(files, lock, false)?;
        let Some(newest) = registry.newest() else { return Ok(None) };
        Ok(Some(Box::new(FileSource::new(Arc::new(registry), newest)?)))
    }

    /// Like [`FileSnapshots::read_newest`], but opens every complete snapshot, including those that
    /// [`FileSnapshots::open`] would remove. The iterator yields an error for each snapshot that
    /// cannot be read.
    ///
    /// # Errors
    ///
    /// If the directory is in use or cannot be listed.
    pub fn read_all(
        files: Arc<dyn Files>,
    ) -> Result<impl Iterator<Item = Result<Box<dyn SnapshotSource>, StorageError>>, StorageError>
    {
        let lock = directory::lock(&*files)?;
        let (registry, snapshots) = Registry::load_all(files, lock)?;
        let registry = Arc::new(registry);
        Ok(snapshots.into_iter().map(move |stored| {
            let source = FileSource::new(Arc::clone(&registry), Arc::new(stored?))?;
            Ok(Box::new(source) as Box<dyn SnapshotSource>)
        }))
    }

    /// Rejects new snapshots that would leave less than `reserve` bytes of disk space free.
    #[must_use]
    pub fn with_reserve(self, reserve: u64) -> FileSnapshots {
        FileSnapshots { reserve, ..self }
    }
}

impl fmt::Debug for FileSnapshots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileSnapshots").field("reserve", &self.reserve).finish_non_exhaustive()
    }
}

impl SnapshotStore for FileSnapshots {
    fn newest(&self) -> Option<SnapshotMeta> {
        self.registry.newest().map(|stored| stored.manifest.meta.clone())
    }

    fn create(&self) -> Result<Box<dyn SnapshotSink>, StorageError> {
        Ok(Box::new(FileSink::new(self.registry.clone(), self.reserve)?))
    }

    fn open_newest(&self) -> Result<Box<dyn SnapshotSource>, StorageError> {
        let newest = self.registry.newest();
        let newest =
            newest.ok_or_else(|| StorageError::Missing { what: "a snapshot".to_owned() })?;
        Ok(Box::new(FileSource::new(self.registry.clone(), newest)?))
    }

    fn checksummed_files(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        let _cleanup = CleanupGuard(Arc::clone(&self.registry));
        if let Some(damaged) = self.registry.damaged() {
            Manifest::read(&*self.registry.files, &damaged)?;
        }

        let Some(newest) = self.registry.newest() else { return Ok(Vec::new()) };
        let directory = newest.directory();
        let records = Manifest::read(&*self.registry.files, &directory)?.files.into_iter();
        let files = records.map(|record| ChecksummedFile {
            files: Arc::clone(&self.registry.files),
            name: format!("{directory}/{}", record.name),
            length: record.length,
            checksum: record.checksum,
        });
        Ok(files.collect())
    }

    fn check_space(&self, bytes: u64) -> Result<(), StorageError> {
        let path = self.registry.files.describe("");
        let disk_space = self.registry.files.disk_space("");
        let disk_space = disk_space.map_err(|error| StorageError::io("stat", &*path, error))?;
        let Some(disk_space) = disk_space else { return Ok(()) };
        if disk_space.free_bytes >= bytes.saturating_add(self.reserve) {
            return Ok(());
        }

        let why = format!(
            "a snapshot of {bytes} bytes does not fit beside the state: {} bytes are free, and {} \
             must stay free; free up disk space, grow the disk, or replace this member",
            disk_space.free_bytes, self.reserve
        );
        let source = io::Error::new(io::ErrorKind::StorageFull, why);
        Err(StorageError::io("receive into", path, source))
    }

    fn receive(
        &self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<Box<dyn ChunkSink>, StorageError> {
        self.registry.drop_received(|sender, _| sender == from)?;
        Ok(Box::new(FileChunkSink::new(self.registry.clone(), from, id, meta)?))
    }

    fn open_received(
        &self,
        from: NodeId,
        id: TransferId,
    ) -> Result<Box<dyn SnapshotSource>, StorageError> {
        let stored = self.registry.received(from, id).ok_or_else(|| missing(from, id))?;
        Ok(Box::new(FileSource::new(self.registry.clone(), stored)?))
    }

    fn promote(&self, from: NodeId, id: TransferId) -> Result<(), StorageError> {
        self.registry.promote(from, id)
    }

    fn discard(&self, from: NodeId, id: TransferId) -> Result<(), StorageError> {
        self.registry.drop_received(|sender, transfer| (sender, transfer) == (from, id))
    }
}

/// Writes a snapshot of this node's state.
struct FileSink {
    registry: Arc<Registry>,
    builder: SnapshotBuilder,
    reserve: u64,
    /// The bytes written since the last check of the free space.
    unchecked: u64,
}

impl FileSink {
    fn new(registry: Arc<Registry>, reserve: u64) -> Result<FileSink, StorageError> {
        let builder = SnapshotBuilder::new(registry.clone())?;
        Ok(FileSink { registry, builder, reserve, unchecked: 0 })
    }
}

impl SnapshotSink for FileSink {
    /// Fails before the snapshot fills the disk. On a full disk, the next write to the log would
    /// stop the node.
    fn check_space(&mut self, bytes: u64) -> Result<(), StorageError> {
        self.unchecked += bytes;
        if self.unchecked < SPACE_CHECK_BYTES {
            return Ok(());
        }
        self.unchecked = 0;

        let files = &self.registry.files;
        let failed = |error| StorageError::io("write a snapshot to", files.describe(""), error);
        match files.disk_space("").map_err(failed)? {
            Some(space) if space.free_bytes < bytes.saturating_add(self.reserve) => {
                Err(failed(io::ErrorKind::StorageFull.into()))
            }
            _ => Ok(()),
        }
    }

    fn begin_file(&mut self, name: &str) -> Result<(), StorageError> {
        self.builder.begin(name)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.check_space(bytes.len() as u64)?;
        self.builder.write(bytes)
    }

    fn expect_checksum(&mut self, name: &str, checksum: u32) {
        self.builder.expected.insert(name.to_owned(), checksum);
    }

    fn mark_synced(&mut self, name: &str) {
        self.builder.synced.insert(name.to_owned());
    }

    fn directory(&self) -> Option<PathBuf> {
        self.registry.real_path(&self.builder.directory)
    }

    fn finish(mut self: Box<Self>, meta: SnapshotMeta) -> Result<(), StorageError> {
        self.builder.end_file()?;
        self.builder.add_files_in_directory(self.registry.newest().as_deref())?;
        let (directory, manifest) = self.builder.close(meta)?;
        self.registry.add_local(&directory, manifest)
    }
}

/// Receives a snapshot from another node.
struct FileChunkSink {
    registry: Arc<Registry>,
    builder: SnapshotBuilder,
    from: NodeId,
    id: TransferId,
    meta: SnapshotMeta,
    ended: bool,
}

impl FileChunkSink {
    fn new(
        registry: Arc<Registry>,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<FileChunkSink, StorageError> {
        let builder = SnapshotBuilder::new(registry.clone())?;
        Ok(FileChunkSink { registry, builder, from, id, meta, ended: false })
    }

    /// Returns why `chunk` cannot be the next chunk of the stream, if it cannot.
    fn find_error(&self, chunk: &Chunk) -> Option<&'static str> {
        if self.ended {
            return Some("a chunk follows the last one");
        }
        if chunk.checksum != chunk.compute_checksum() {
            return Some("a chunk does not match its checksum");
        }
        if chunk.ends_snapshot && !chunk.ends_file {
            return Some("the stream ends within a file");
        }

        match self.builder.current() {
            None if chunk.offset != 0 => Some("the start of a file is missing"),
            Some((name, _)) if name != chunk.file => Some("the end of a file is missing"),
            Some((_, length)) if length != chunk.offset => Some("a chunk is missing or repeated"),
            _ => None,
        }
    }

    fn corrupt(&self, file: &str, offset: u64, what: &str) -> StorageError {
        StorageError::Corrupt {
            file: format!("{file} in snapshot {} of {}", self.id, self.from),
            offset,
            index: None,
            what: what.to_owned(),
            advice: "it must be sent again",
        }
    }
}

impl ChunkSink for FileChunkSink {
    fn write(&mut self, chunk: &Chunk) -> Result<(), StorageError> {
        if let Some(what) = self.find_error(chunk) {
            return Err(self.corrupt(&chunk.file, chunk.offset, what));
        }

        if self.builder.current().is_none() {
            self.builder.begin(&chunk.file)?;
        }
        self.builder.write(&chunk.bytes)?;
        if chunk.ends_file {
            self.builder.end_file()?;
        }
        self.ended = chunk.ends_snapshot;
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        if !self.ended {
            let (file, length) = self.builder.current().unwrap_or(("the end", 0));
            return Err(self.corrupt(file, length, "the stream ended too early"));
        }
        let FileChunkSink { registry, builder, from, id, meta, .. } = *self;
        let (directory, manifest) = builder.close(meta)?;
        registry.add_received(from, id, directory, manifest);
        Ok(())
    }
}

/// Reads a snapshot. All files are opened up front, because the directory may be renamed during the
/// read.
struct FileSource {
    stored: Arc<StoredSnapshot>,
    files: Vec<Arc<dyn File>>,
    /// Removes obsolete snapshots when it is dropped. It is declared after `stored` and `files`, so
    /// that this reader has released its snapshot by then.
    registry: CleanupGuard,
    /// The index of the current file, the offset in it, and its checksum so far.
    file_index: usize,
    offset: u64,
    checksum: u32,
}

/// A guard for a reader of a snapshot. Dropping it removes the obsolete snapshots that no longer
/// have readers.
struct CleanupGuard(Arc<Registry>);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        // On failure, they are removed at the next startup.
        let _ = self.0.remove_unused();
    }
}

impl FileSource {
    fn new(
        registry: Arc<Registry>,
        stored: Arc<StoredSnapshot>,
    ) -> Result<FileSource, StorageError> {
        let directory = stored.directory();
        let open = |name: &str| {
            let path = format!("{directory}/{name}");
            let failed = |error| StorageError::unreadable(registry.files.describe(&path), error);
            registry.files.open(&path).map_err(failed)
        };
        let files: Result<_, _> =
            stored.manifest.files.iter().map(|record| open(&record.name)).collect();
        let files = files?;
        let registry = CleanupGuard(registry);
        Ok(FileSource { stored, files, registry, file_index: 0, offset: 0, checksum: 0 })
    }

    fn path(&self, name: &str) -> String {
        self.registry.0.files.describe(&format!("{}/{name}", self.stored.directory()))
    }
}

impl SnapshotSource for FileSource {
    fn meta(&self) -> &SnapshotMeta {
        &self.stored.manifest.meta
    }

    fn size_bytes(&self) -> u64 {
        self.stored.manifest.files.iter().map(|file| file.length).sum()
    }

    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError> {
        let records = &self.stored.manifest.files;
        let Some(record) = records.get(self.file_index) else { return Ok(None) };
        let length = (record.length - self.offset).min(max_bytes.max(1) as u64);
        let mut bytes = vec![0; length as usize];
        self.files[self.file_index]
            .read_at(self.offset, &mut bytes)
            .map_err(|error| StorageError::unreadable(self.path(&record.name), error))?;

        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        let offset = self.offset;
        self.offset += length;

        let ends_file = self.offset == record.length;
        let ends_snapshot = ends_file && self.file_index + 1 == records.len();
        if ends_file && self.checksum != record.checksum {
            return Err(StorageError::checksum_mismatch(self.path(&record.name)));
        }

        let chunk = Chunk::new(&record.name, offset, Bytes::from(bytes), ends_file, ends_snapshot);
        if ends_file {
            self.file_index += 1;
            self.offset = 0;
            self.checksum = 0;
        }

        Ok(Some(chunk))
    }

    fn directory(&self) -> Option<PathBuf> {
        self.registry.0.real_path(&self.stored.directory())
    }
}
