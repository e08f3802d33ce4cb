//! The store of snapshots: those of the node's own state, and those received from a leader.
//!
//! A snapshot is a list of named files, written by the state machine, with a [`SnapshotMeta`]. It
//! is sent to another node as a stream of [`Chunk`]s with checksums. A snapshot is valid only when
//! it is complete, verified and synced. The next start removes what a crash left incomplete.

use std::path::PathBuf;

use bytes::Bytes;
use raft_core::{NodeId, SnapshotMeta, TransferId};

use crate::error::StorageError;

/// Stores snapshots. Of the node's own state it keeps only the newest complete snapshot, and the
/// one that is being written.
pub trait SnapshotStore: Send + Sync {
    /// The metadata of the newest complete snapshot.
    fn newest(&self) -> Option<SnapshotMeta>;

    /// Begins a snapshot of the node's own state.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The caller may try again later.
    fn create(&self) -> Result<Box<dyn SnapshotSink>, StorageError>;

    /// Opens the newest complete snapshot for reading. It stays readable until the source is
    /// dropped, even if newer snapshots follow.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if there is none.
    fn open_newest(&self) -> Result<Box<dyn SnapshotSource>, StorageError>;

    /// Checks that the disk has space to receive a snapshot of this many bytes, in addition to the
    /// reserve that must stay free.
    ///
    /// # Errors
    ///
    /// If there is not enough space. The error says what to do.
    fn check_space(&self, bytes: u64) -> Result<(), StorageError> {
        let _ = bytes;
        Ok(())
    }

    /// Begins to receive a snapshot. An earlier one from the same sender is removed, unless
    /// [`SnapshotStore::promote`] has made it the newest of this node.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn receive(
        &self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<Box<dyn ChunkSink>, StorageError>;

    /// Opens a snapshot that was received completely.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if there is no such snapshot.
    fn open_received(
        &self,
        from: NodeId,
        id: TransferId,
    ) -> Result<Box<dyn SnapshotSource>, StorageError>;

    /// Makes a received snapshot the newest one of this node. This is durable on return. Open
    /// sources of the snapshot stay readable.
    ///
    /// It is done before the log is reset to begin after the snapshot. So there is always a
    /// snapshot up to where the log begins. It is quick: the files of the previous snapshot are
    /// removed by the next call of another method.
    ///
    /// # Errors
    ///
    /// If there is no such snapshot or an I/O operation fails.
    fn promote(&self, from: NodeId, id: TransferId) -> Result<(), StorageError>;

    /// Removes a received snapshot, if it exists, and the files that no reader needs any more.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn discard(&self, from: NodeId, id: TransferId) -> Result<(), StorageError>;
}

/// Writes a new snapshot. If it is dropped before [`SnapshotSink::finish`], the snapshot is
/// removed.
pub trait SnapshotSink: Send {
    /// Begins a file. Names are unique, not empty, and contain no path separator.
    ///
    /// # Errors
    ///
    /// If the name is not allowed or an I/O operation fails.
    fn begin_file(&mut self, name: &str) -> Result<(), StorageError>;

    /// Appends to the current file.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError>;

    /// An empty directory on the same file system. Files that the state machine puts there (hard links
    /// of a checkpoint) belong to the snapshot. `None` if snapshots are not stored in real directories.
    fn directory(&self) -> Option<PathBuf>;

    /// Completes the snapshot: computes checksums, syncs the files and the directory, and makes it the
    /// newest one. Older ones are removed.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The snapshot is not valid then.
    fn finish(self: Box<Self>, meta: SnapshotMeta) -> Result<(), StorageError>;
}

/// Reads a complete snapshot.
pub trait SnapshotSource: Send {
    /// The position and the membership that the snapshot covers.
    fn meta(&self) -> &SnapshotMeta;

    /// The size of all files, in bytes.
    fn size_bytes(&self) -> u64;

    /// The next chunk of the stream, of at most `max_bytes` (at least 1). `None` after the last
    /// one.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails or a file does not match its checksum.
    fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Chunk>, StorageError>;

    /// The directory that contains the files, for a state machine that links them instead of copying.
    /// `None` if there is none. The path changes when the snapshot is promoted.
    fn directory(&self) -> Option<PathBuf>;
}

/// Receives the chunks of a snapshot. It detects a chunk that is damaged, repeated or missing
/// within a file. It cannot detect that a whole file is missing: the transport does that, since it
/// numbers the chunks.
pub trait ChunkSink: Send {
    /// Writes the next chunk.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the checksum does not match or the chunk does not follow the
    /// previous one; otherwise if an I/O operation fails.
    fn write(&mut self, chunk: &Chunk) -> Result<(), StorageError>;

    /// Completes the transfer: checks that all files are complete, and syncs. Then the snapshot can
    /// be opened and promoted.
    ///
    /// # Errors
    ///
    /// If something is missing or an I/O operation fails. The snapshot is removed then.
    fn finish(self: Box<Self>) -> Result<(), StorageError>;
}

/// A part of the stream of a snapshot. The files follow one another, and the chunks of a file are
/// in order. An empty file has one empty chunk.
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
    /// A chunk with its checksum.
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

    /// Computes the checksum that the chunk should have.
    pub fn compute_checksum(&self) -> u32 {
        let sum = crc32c::crc32c(self.file.as_bytes());
        let sum = crc32c::crc32c_append(sum, &self.offset.to_le_bytes());
        let flags = [u8::from(self.ends_file), u8::from(self.ends_snapshot)];
        let sum = crc32c::crc32c_append(sum, &flags);
        crc32c::crc32c_append(sum, &self.bytes)
    }
}
