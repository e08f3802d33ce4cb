//! The storage trait for the log and the hard state (a node's term and vote).

use std::sync::Arc;

use balsa_raft_core::{Entry, HardState, Index, LogSummary, SnapshotMeta};

use crate::error::StorageError;

/// The maximum length of an entry's payload in the built-in stores, in bytes. RocksDB does not support
/// much longer values.
pub const MAX_ENTRY_BYTES: usize = 1 << 30;

/// One write to a log store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogWrite {
    /// Replaces the hard state.
    HardState(HardState),
    /// Appends one or more consecutive entries. Existing entries at or after the first one's index
    /// are replaced.
    Append(Vec<Entry>),
    /// Removes the entries up to and including this position, which must be in the log.
    Purge(SnapshotMeta),
    /// Removes all entries, so that the log continues after this position. Keeps the hard state.
    Reset(SnapshotMeta),
}

/// The state that a log store recovered when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredLog {
    /// The last hard state written, or the default for a new store.
    pub hard_state: HardState,
    /// The positions, terms and memberships of the log, without its entries.
    pub log: LogSummary,
    /// A lower bound for the commit index: the last index passed to [`LogStore::note_committed`],
    /// or an earlier one. It is between the base of the log (the position before its first entry)
    /// and its last index.
    pub committed: Index,
    /// The number of bytes of a torn final write group that recovery truncated. Such a group was
    /// never synced. Zero after a clean shutdown.
    pub cut_off_bytes: u64,
}

/// A durable log and hard state. One thread writes, while others read concurrently through
/// [`LogReader`]s.
pub trait LogStore: Send {
    /// The state recovered when the store was opened. A new store has the default hard state and an
    /// empty log, which starts after the position that the store was created with.
    fn recovered(&self) -> &RecoveredLog;

    /// Applies the writes in order, as one group with a single fsync. All of them are durable on
    /// return. After a crash during the call, the store holds a prefix of the writes: none, some or
    /// all, but never a later write without the earlier ones.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the disk fails. Every error is fatal: the store rejects all further
    /// writes.
    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError>;

    /// Called when the writer is briefly idle: after startup, after writes, and when the commit
    /// index has advanced. The store may record what is durable, so that recovery can tell a
    /// corrupt tail from one that was never synced.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the disk fails. The error is fatal, as for [`LogStore::write`].
    fn idle(&mut self) -> Result<(), StorageError>;

    /// Hints that all entries up to `index` are committed, as far as the log holds them. The store
    /// may record this with the next write or in [`LogStore::idle`]. The hint costs no fsync, and a
    /// crash may lose it.
    ///
    /// After a restart, the node applies the entries up to this index immediately instead of
    /// waiting for a leader.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the disk fails. The error is fatal, as for [`LogStore::write`].
    fn note_committed(&mut self, _index: Index) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns a reader of the durable entries, for use on other threads.
    fn reader(&self) -> Arc<dyn LogReader>;

    /// The size of the log on disk, in bytes.
    fn size_bytes(&self) -> u64;
}

/// Reads the entries of a [`LogStore`] concurrently with writes.
pub trait LogReader: Send + Sync {
    /// Reads consecutive entries in `first..=last`. Stops before their total [`Entry::size`]
    /// exceeds `max_bytes`, but always reads at least one entry. May return fewer entries than
    /// requested.
    ///
    /// The result may include entries that are concurrently replaced or purged. The Raft core
    /// checks their terms.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if `first` is purged or beyond the end.
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError>;

    /// Checks that the open files still have their names and headers, so that a write to them lasts. A
    /// scrub calls this. The default checks nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if they do not.
    fn verify_files(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Begins a check of all data that the next start would read. A store needs this if damage
    /// outside its entries, such as in purged ones, fails a start. With the default of `None`, a
    /// scrub reads the entries instead.
    fn verify_contents(&self) -> Option<LogVerifier> {
        None
    }
}

/// Checks a small part of a log in each step, and yields its size in bytes. It ends at what was
/// durable when it was created, or after an error.
pub type LogVerifier = Box<dyn Iterator<Item = Result<u64, StorageError>> + Send>;

/// Fails with the reason if an entry of the group exceeds [`MAX_ENTRY_BYTES`].
pub(crate) fn check_entry_sizes(group: &[LogWrite]) -> Result<(), String> {
    for write in group {
        if let LogWrite::Append(entries) = write
            && let Some(entry) = entries.iter().find(|entry| entry.payload.len() > MAX_ENTRY_BYTES)
        {
            return Err(format!("entry {} exceeds {MAX_ENTRY_BYTES} bytes", entry.index));
        }
    }
    Ok(())
}
