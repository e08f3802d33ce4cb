//! The storage traits for snapshots, both taken locally and received from a leader.
//!
//! A snapshot is a list of named files, written by the state machine, plus a [`SnapshotMeta`]. It
//! is sent to another node as a stream of checksummed [`Chunk`]s. A snapshot is valid only once it
//! is complete, verified and synced. Snapshots left incomplete by a crash are removed at startup.

use std::path::PathBuf;

use balsa_raft_core::{NodeId, SnapshotMeta, TransferId};
use bytes::Bytes;

use crate::error::StorageError;
use crate::files::ChecksummedFile;

/// The maximum length of a file name in a snapshot, in bytes. Common file systems allow no more.
pub const MAX_FILE_NAME_BYTES: usize = 255;

/// Whether `name` is valid for a file in a snapshot. It must be a plain file name, not a path.
pub fn is_file_name(name: &str) -> bool {
    (1..=MAX_FILE_NAME_BYTES).contains(&name.len())
        && !matches!(name, "." | "..")
        && !name.contains(['/', '\\', '\0'])
}

/// Stores the snapshots that a node takes or receives. Once a new snapshot of its own is complete,
/// the older ones are removed.
pub trait SnapshotStore: Send + Sync {
    /// The metadata of the newest complete snapshot.
    fn newest(&self) -> Option<SnapshotMeta>;

    /// Starts writing a local snapshot.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The caller may retry.
    fn create(&self) -> Result<Box<dyn SnapshotSink>, StorageError>;

    /// Opens the newest complete snapshot for reading. It stays readable until the source is
    /// dropped, even if newer snapshots follow.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if there is none.
    fn open_newest(&self) -> Result<Box<dyn SnapshotSource>, StorageError>;

    /// Verifies the metadata of the newest snapshot, and returns its files so that the background
    /// check for corruption (the *scrub*) can verify their contents. The default returns no files.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the metadata is damaged, or a file is missing.
    fn checksummed_files(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        Ok(Vec::new())
    }

    /// Checks that the disk has room to receive a snapshot of `bytes`, on top of the reserve that
    /// must stay free.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if there is not enough space. The message tells the operator what to
    /// do.
    fn check_space(&self, bytes: u64) -> Result<(), StorageError> {
        let _ = bytes;
        Ok(())
    }

    /// Starts receiving a snapshot. Removes any earlier snapshot from the same sender, unless it
    /// was [promoted](SnapshotStore::promote).
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn receive(
        &self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<Box<dyn ChunkSink>, StorageError>;

    /// Opens a fully received snapshot.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if there is no such snapshot.
    fn open_received(
        &self,
        from: NodeId,
        id: TransferId,
    ) -> Result<Box<dyn SnapshotSource>, StorageError>;

    /// Durably makes a received snapshot this node's newest snapshot. Open sources of the snapshot
    /// stay readable.
    ///
    /// The node calls this before it resets its log to start after the snapshot. So even after a
    /// crash, there is no gap between the newest snapshot and the log.
    ///
    /// This call is fast, because the previous snapshot's files are removed only in the next call
    /// of another method.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if there is no such snapshot, and [`StorageError::Io`] if an I/O
    /// operation fails.
    fn promote(&self, from: NodeId, id: TransferId) -> Result<(), StorageError>;

    /// Removes a received snapshot, if it exists. Also removes the obsolete snapshots that no
    /// longer have readers.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn discard(&self, from: NodeId, id: TransferId) -> Result<(), StorageError>;
}

/// Writes a new snapshot. Dropping the sink before [`SnapshotSink::finish`] removes the snapshot.
pub trait SnapshotSink: Send {
    /// Starts a new file. Names must be unique and non-empty, and contain no path separator.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the name is invalid or an I/O operation fails.
    fn begin_file(&mut self, name: &str) -> Result<(), StorageError>;

    /// Appends to the current file.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError>;

    /// Checks that the sink's file system has room for this many more bytes. Call this before
    /// copying files into [`directory`](Self::directory).
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if writing that many bytes would leave too little space for the log.
    fn check_space(&mut self, _bytes: u64) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns an empty directory in which the state machine can place files, such as hard links to
    /// its own files. Those files become part of the snapshot. Returns `None` if snapshots are not
    /// stored in real directories.
    fn directory(&self) -> Option<PathBuf>;

    /// Declares that the contents of a file in [`directory`](Self::directory) are durable already.
    /// The sink syncs all other files, and the directory itself.
    fn mark_synced(&mut self, _name: &str) {}

    /// Declares the CRC-32C that a file in [`directory`](Self::directory) had when it was written.
    ///
    /// Without this, the sink would compute a valid checksum even for a file that is already
    /// damaged, and the damage would spread to other members.
    fn expect_checksum(&mut self, _name: &str, _checksum: u32) {}

    /// Computes checksums, syncs the files and the directory, and makes this the newest snapshot.
    /// Older snapshots are removed.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if a file does not match its expected checksum, and
    /// [`StorageError::Io`] if an I/O operation fails. The snapshot is then not valid.
    fn finish(self: Box<Self>, meta: SnapshotMeta) -> Result<(), StorageError>;
}

/// Reads a complete snapshot.
pub trait SnapshotSource: Send {
    /// The position and the membership that the snapshot covers.
    fn meta(&self) -> &SnapshotMeta;

    /// The total size of the files, in bytes.
    fn size_bytes(&self) -> u64;

    /// Returns the next chunk, of at most `max_bytes` (a limit of 0 counts as 1), or `None` at the
    /// end of the stream.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if a file does not match its checksum, and [`StorageError::Io`] if
    /// an I/O operation fails.
    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError>;

    /// The directory that contains the files, if any, so that a state machine can hard-link them
    /// instead of copying. The path changes when the snapshot is promoted.
    fn directory(&self) -> Option<PathBuf>;
}

/// Receives the chunks of a snapshot, and detects corrupt, duplicate and missing chunks within a
/// file.
///
/// The sink cannot detect that a whole file is missing. The transport detects that, because it
/// numbers the chunks.
pub trait ChunkSink: Send {
    /// Writes the next chunk.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the checksum does not match or the chunk does not follow the
    /// previous one, and [`StorageError::Io`] if an I/O operation fails.
    fn write(&mut self, chunk: &Chunk) -> Result<(), StorageError>;

    /// Completes the transfer: checks that all files are complete, and syncs them. The snapshot can
    /// then be opened and promoted.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if data is missing, and [`StorageError::Io`] if an I/O operation
    /// fails. The snapshot is then removed.
    fn finish(self: Box<Self>) -> Result<(), StorageError>;
}

/// One chunk of a snapshot stream. Files are sent one after another, each in order. An empty file
/// has one empty chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The name of the file.
    pub file: String,
    /// The offset of the bytes in the file.
    pub offset: u64,
    /// The bytes.
    pub bytes: Bytes,
    /// CRC-32C of name, offset, bytes and flags; see [`Chunk::compute_checksum`].
    pub checksum: u32,
    /// Whether this is the last chunk of the file.
    pub ends_file: bool,
    /// Whether this is the last chunk of the snapshot.
    pub ends_snapshot: bool,
}

impl Chunk {
    /// Creates a chunk and computes its checksum.
    pub fn new(
        file: &str,
        offset: u64,
        bytes: Bytes,
        ends_file: bool,
        ends_snapshot: bool,
    ) -> Chunk {
        let mut chunk =
            Chunk { file: file.to_owned(), offset, bytes, checksum: 0, ends_file, ends_snapshot };
        chunk.checksum = chunk.compute_checksum();
        chunk
    }

    /// Computes the expected checksum of the chunk.
    pub fn compute_checksum(&self) -> u32 {
        let sum = crc32c::crc32c(self.file.as_bytes());
        let sum = crc32c::crc32c_append(sum, &self.offset.to_le_bytes());
        let flags = [u8::from(self.ends_file), u8::from(self.ends_snapshot)];
        let sum = crc32c::crc32c_append(sum, &flags);
        crc32c::crc32c_append(sum, &self.bytes)
    }
}
