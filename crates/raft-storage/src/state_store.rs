//! A store of ordered keys, in which a state machine can keep its state.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::StorageError;
use crate::snapshot_store::{SnapshotSink, SnapshotSource};

/// A key space of a store: its index in the list of names that the store was opened with. The same
/// key can exist in several spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace(pub u8);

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

/// A read-only view of the state at one point. It does not change when the store does.
pub trait StateView: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// All keys from `start` (included) to `end` (excluded). Without an `end`, all keys to the last
    /// one of the space.
    fn scan<'a>(
        &'a self,
        space: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> Scan<'a>;

    /// The size of a range of keys on the disk, in bytes. It is a rough and cheap estimate, and 0
    /// for a state in memory.
    fn disk_bytes(&self, space: Keyspace, start: &[u8], end: Option<&[u8]>) -> u64 {
        let _ = (space, start, end);
        0
    }
}

/// One change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Sets the value of a key. The fields are the space, the key and the value.
    Put(Keyspace, Bytes, Bytes),
    /// Removes a key, if it exists.
    Delete(Keyspace, Bytes),
}

/// Ordered keys with atomic batches. One thread commits, and many threads read through views.
///
/// A commit is atomic, but not durable: after a crash the store holds the state after *some*
/// commit, the last flushed one or a later one. The state of all spaces is from the same commit.
pub trait StateStore: Send + Sync {
    /// The state after the last commit. It does not change when more is committed.
    fn view(&self) -> Arc<dyn StateView>;

    /// Performs all mutations atomically.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The error is final.
    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError>;

    /// Makes all commits so far durable, in all spaces together.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The error is final.
    fn flush(&self) -> Result<(), StorageError>;

    /// The value that a key would have after a crash now.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn durable_get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Prepares a checkpoint of the state after the last commit. Another thread writes it.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The caller may try again.
    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError>;

    /// Replaces the whole state by that of a snapshot, atomically and durably. Existing views do
    /// not change. The state is marked as being installed until [`StateStore::finish_install`]; see
    /// [`StateMachine::install`](crate::StateMachine::install).
    ///
    /// # Errors
    ///
    /// If the snapshot is not from a state store or an I/O operation fails. The error is final.
    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError>;

    /// Whether the state is marked as being installed.
    fn install_unfinished(&self) -> bool;

    /// Removes the mark of an installation, durably.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The error is final.
    fn finish_install(&self) -> Result<(), StorageError>;

    /// Frees the disk space of overwritten and deleted values, in steps. Commits, reads and
    /// checkpoints continue meanwhile. A store that frees this space immediately does nothing here.
    ///
    /// Each step writes new files before it removes the old ones. Before each step, `has_room` is
    /// called with the most bytes that the step needs for that. If it returns false, the work
    /// stops. Returns whether all steps were done.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The caller may try again, unless the error says that the data is
    /// damaged.
    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError>;

    /// The size of the state on the disk or in memory, in bytes. An estimate.
    fn size_bytes(&self) -> u64;

    /// The most disk space that a new snapshot needs in addition to the state and the previous
    /// snapshot, in bytes.
    fn snapshot_bytes(&self) -> u64 {
        self.size_bytes()
    }

    /// The part of [`StateStore::size_bytes`] that is in use. [`StateStore::reclaim`] frees the
    /// rest. An estimate. It is better for the spaces in `row_counts`, whose number of rows the
    /// caller knows.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn bytes_in_use(&self, row_counts: &[(Keyspace, u64)]) -> Result<u64, StorageError> {
        let _ = row_counts;
        Ok(self.size_bytes())
    }

    /// Sets how many bytes of disk are free for merges of files, which write new files before they
    /// remove the old ones. The store begins no merge by itself that may need more. Returns the
    /// most bytes that merges may still need: those that run, and those that may begin.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails. The caller may try again.
    fn keep_compactions_within(&self, free_bytes: u64) -> Result<u64, StorageError> {
        let _ = free_bytes;
        Ok(0)
    }
}

/// A state that is kept to be written into a snapshot.
pub trait Checkpoint: Send {
    /// Writes the state into the sink. The returned view reads the written files, until the sink is
    /// finished or dropped. On return, the store's own state at this point is durable too.
    ///
    /// # Errors
    ///
    /// If an I/O operation fails.
    fn write(
        self: Box<Self>,
        sink: &mut dyn SnapshotSink,
    ) -> Result<Arc<dyn StateView>, StorageError>;
}
