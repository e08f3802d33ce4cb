//! The storage trait for an ordered map in which a state machine can keep its state.

use std::sync::Arc;

use bytes::Bytes;

use crate::cursor::{Cursor, ScanCursor};
use crate::error::StorageError;
use crate::files::ChecksummedFile;
use crate::snapshot_store::{SnapshotSink, SnapshotSource};

/// The default limit on the number of open files of an on-disk state.
pub const STATE_OPEN_FILES: usize = 512;

/// A keyspace of a store, identified by its index in the list of names that the store was opened
/// with. Keyspaces are independent: the same key can exist in several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace(pub u8);

impl Keyspace {
    /// The uncompressed size of a row, as [`StateStore::bytes_in_use`] expects it.
    ///
    /// `length` is the length of the key plus the length of the value. The result includes the 8
    /// bytes that RocksDB adds to each row to version it.
    pub fn row_bytes(length: usize) -> u64 {
        length as u64 + 8
    }
}

/// The order of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Smallest key first.
    Ascending,
    /// Largest key first.
    Descending,
}

/// An iterator over keys and values.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StorageError>> + 'a>;

/// The callback for [`StateStore::observe_damage`]. It must not block.
pub type DamageObserver = Box<dyn Fn(&StorageError) + Send>;

/// A read-only, point-in-time view of the state. Later commits do not affect it.
pub trait StateView: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// The values of many keys, in the order of `keys`. A store may read them faster than one by
    /// one, especially if they are sorted.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn get_many(
        &self,
        keyspace: Keyspace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        keys.iter().map(|key| self.get(keyspace, key)).collect()
    }

    /// Iterates over the keys from `start` (inclusive) to `end` (exclusive), or to the end of the
    /// keyspace if `end` is `None`.
    fn scan<'a>(
        &'a self,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a>;

    /// Reads the same rows as an ascending [`StateView::scan`]. A store can implement a cursor
    /// without copying its rows, and skip rows without starting another scan.
    fn cursor<'a>(
        &'a self,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Box<dyn Cursor + 'a> {
        Box::new(ScanCursor::new(self, keyspace, start, end))
    }

    /// A cheap, rough estimate of the on-disk size of a key range, in bytes. Always 0 for an
    /// in-memory state.
    fn disk_bytes(&self, keyspace: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        let _ = (keyspace, start, end);
        0
    }
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Sets the value of a key. The fields are the keyspace, the key and the value.
    Put(Keyspace, Bytes, Bytes),
    /// Removes a key, if it exists.
    Delete(Keyspace, Bytes),
}

/// An ordered map with atomic write batches. One thread commits, and many read through views.
///
/// A commit is atomic but not durable: after a crash, the store holds the state after *some*
/// commit, the last flushed one or a later one. All keyspaces recover to the same commit.
pub trait StateStore: Send + Sync {
    /// Returns a view of the state as of the last commit.
    fn view(&self) -> Arc<dyn StateView>;

    /// Applies all mutations atomically.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError>;

    /// Like [`StateStore::commit`], for use when the caller will commit another batch right away.
    /// The store may defer its housekeeping to that later commit.
    ///
    /// # Errors
    ///
    /// Those of [`StateStore::commit`].
    fn commit_part(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        self.commit(batch)
    }

    /// Starts removing the tombstones of deleted rows, so that later scans need not skip them.
    ///
    /// This returns before the tombstones are gone. Keep calling
    /// [`StateStore::keep_compactions_within`], which continues the work. A tombstone can be
    /// removed only once every open view includes a mutation that is newer than the tombstone. The
    /// default does nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn purge_tombstones(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes all commits so far durable, atomically across keyspaces.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn flush(&self) -> Result<(), StorageError>;

    /// Like [`StateStore::flush`], but may return before the commits are durable. Returns false if
    /// no flush can begin now, for example because it would slow down commits. The default flushes.
    ///
    /// # Errors
    ///
    /// Those of [`StateStore::flush`].
    fn begin_flush(&self) -> Result<bool, StorageError> {
        self.flush().map(|()| true)
    }

    /// The value that a key would have if the node crashed now.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn durable_get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Prepares a checkpoint of the state as of the last commit, for another thread to write.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The caller may retry.
    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError>;

    /// Opens a snapshot without installing it, and returns a view of one of its keyspaces.
    ///
    /// That keyspace must be small, since it may be read into memory. The other keyspaces may
    /// appear empty in the view.
    ///
    /// # Errors
    ///
    /// If [`StateStore::install`] could not open the snapshot. The store is unchanged.
    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError>;

    /// Atomically and durably replaces the whole state with a snapshot. Existing views do not
    /// change. The state stays marked as installing until [`StateStore::finish_install`]; see
    /// [`RawStateMachine::install`](crate::RawStateMachine::install).
    ///
    /// # Errors
    ///
    /// If the snapshot is corrupt or not from a state store, or an I/O operation fails. The error is
    /// fatal.
    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError>;

    /// Whether the state is marked as installing.
    fn install_unfinished(&self) -> bool;

    /// Durably clears the installing mark.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn finish_install(&self) -> Result<(), StorageError>;

    /// Incrementally frees the disk space of overwritten and deleted values, while commits, reads
    /// and checkpoints continue. A no-op for stores that free this space immediately.
    ///
    /// Each step writes new files before it removes the old ones. Before each step, `has_room` is
    /// called with an upper bound on the bytes that the step needs. If it returns false, the store
    /// skips that step, and may either stop or continue with another keyspace. Returns whether all
    /// steps completed.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The caller may retry, unless the error
    /// reports corruption. [`StorageError::Rejected`] after all other steps, if
    /// [damage](StateStore::suspect_damage) keeps a whole keyspace from being compacted.
    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError>;

    /// Merges some of the small files that frequent flushes leave. Call this about once a minute. It
    /// writes nothing while there are few of them. `has_room` is used as by [`StateStore::reclaim`].
    /// The default does nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] as for [`StateStore::reclaim`].
    fn merge_small_files(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<(), StorageError> {
        let _ = has_room;
        Ok(())
    }

    /// Tells the store whether its files may be damaged. A compaction that met the damage would make
    /// the store fail, so none runs until [`StateStore::compact_around_damage`] or
    /// [`StateStore::reclaim`] has found the damaged files. This takes effect with the next call of
    /// [`StateStore::keep_compactions_within`]. The default does nothing.
    fn suspect_damage(&self, _is_suspect: bool) {}

    /// Does the background compactions that the store cannot do by itself while
    /// [damage is suspected](StateStore::suspect_damage). Call this regularly during that time. The
    /// first call reads all files. `has_room` is used as by [`StateStore::reclaim`]. The default does
    /// nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the damage keeps a whole keyspace from being compacted, and
    /// otherwise those of [`StateStore::reclaim`].
    fn compact_around_damage(
        &self,
        has_room: &mut dyn FnMut(u64) -> bool,
    ) -> Result<(), StorageError> {
        let _ = has_room;
        Ok(())
    }

    /// Verifies the metadata of the state, and returns its files so that the background check for
    /// corruption (the *scrub*) can verify their contents. The default returns no files.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the metadata is damaged, or a file is missing.
    fn checksummed_files(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        Ok(Vec::new())
    }

    /// Sets the function to call whenever the store or one of its views finds a damaged file. The
    /// operation that found the damage still returns its error, and the store
    /// [suspects damage](StateStore::suspect_damage) until the caller resets that. The default never
    /// calls the function.
    fn observe_damage(&self, _observer: DamageObserver) {}

    /// The size of the state's files, or its estimated size if it is in memory, in bytes. It does
    /// not include write buffers.
    fn size_bytes(&self) -> u64;

    /// For a state in memory, a rough estimate of the bytes that its data structures take on top of
    /// [`StateStore::size_bytes`]. The default is 0.
    fn overhead_bytes(&self) -> u64 {
        0
    }

    /// How much disk space the store may need on top of [`StateStore::size_bytes`]. The default
    /// leaves room for one full copy of the state, which is what a snapshot of an in-memory store
    /// takes.
    fn space_needs(&self) -> SpaceNeeds {
        let headroom_bytes = self.size_bytes();
        SpaceNeeds { flush_bytes: 0, headroom_bytes, reclaim_bytes: headroom_bytes / 2 }
    }

    /// Pauses background compactions if they might need more than `free_bytes` of disk space, and
    /// resumes them otherwise.
    ///
    /// Call this regularly, because it also continues the work of [`StateStore::purge_tombstones`].
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The caller may retry.
    fn keep_compactions_within(&self, free_bytes: u64) -> Result<(), StorageError> {
        let _ = free_bytes;
        Ok(())
    }

    /// Estimates how much of [`StateStore::size_bytes`] is live data. [`StateStore::reclaim`] frees
    /// the rest.
    ///
    /// For each keyspace, `live` gives the sum of [`Keyspace::row_bytes`] over its current rows. A
    /// keyspace that is not listed counts as entirely live.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn bytes_in_use(&self, live: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        let _ = live;
        Ok(self.size_bytes())
    }
}

/// Upper bounds on the temporary disk space that a state needs on top of its current size, in
/// bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceNeeds {
    /// The space for flushing the write buffers, which is the first step of every snapshot.
    pub flush_bytes: u64,
    /// The space for everything that may be written at the same time, such as a snapshot and
    /// compactions.
    pub headroom_bytes: u64,
    /// The part of `headroom_bytes` that is needed to reclaim the space of deleted rows. Reclaiming
    /// writes new files before it removes old ones, so even deletes must not use up this space.
    pub reclaim_bytes: u64,
}

/// A point-in-time state that is retained until it is written to a snapshot.
pub trait Checkpoint: Send {
    /// Writes the state to the sink. The returned view reads the written files, and is valid until
    /// the sink is finished or dropped. On return, the commits that the checkpoint includes are
    /// also durable in the store itself.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn write(
        self: Box<Self>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Arc<dyn StateView>, StorageError>;
}
