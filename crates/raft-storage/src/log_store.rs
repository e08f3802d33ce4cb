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
    /// A lower bound for the commit index. It is at most the last index that was passed to
    /// [`LogStore::note_committed`], unless the log was purged further. It always lies between the
    /// base of the log (the position before its first entry) and the last index.
    pub committed: Index,
    /// How many bytes recovery cut off the end of the log because a crash interrupted the last
    /// write. These bytes were never synced. Zero after a clean shutdown.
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

    /// Whether a restart may not find the last write, because another program has deleted or
    /// replaced a file. This is called after each write, so it must be cheap.
    ///
    /// If it returns `true`, nothing more is acknowledged or written until
    /// [`LogStore::restore_files`] succeeds. The default returns `false`.
    fn may_have_lost_files(&self) -> bool {
        false
    }

    /// Checks all files as [`LogReader::verify_files`] does, and durably writes those again that
    /// are lost. Returns a description of the loss, or `None` if there was none. The default only
    /// checks.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the files cannot be restored, for example because the whole
    /// directory was replaced. No error is fatal: the call is repeated until it succeeds.
    fn restore_files(&mut self) -> Result<Option<String>, StorageError> {
        self.reader().verify_files().map(|()| None)
    }

    /// Called when the writer is briefly idle: after startup, after writes, and when the commit
    /// index has advanced. The store may record what is durable, so that recovery can tell a
    /// corrupt tail from one that was never synced.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the disk fails. The error is fatal, as for [`LogStore::write`].
    fn idle(&mut self) -> Result<(), StorageError>;

    /// Hints that all entries up to `index` are committed. `index` may be beyond the end of the
    /// log. The store may record the hint with the next write or in [`LogStore::idle`]. The hint
    /// costs no fsync, and a crash may lose it.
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

    /// Checks that a restart would find the log's files. Writes to a file that was deleted or
    /// replaced would be lost at the next start.
    ///
    /// A node calls this every few seconds, so it should read little and write nothing. After an
    /// error, the node calls [`LogStore::restore_files`]. The default checks nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if a file is missing, or was replaced or overwritten.
    fn verify_files(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns an iterator that verifies all data that the log would read at the next startup.
    ///
    /// Implement this if the log can fail to open because of damage outside its live entries, for
    /// example in purged entries that are still on disk. The default returns `None`, in which case
    /// the background check for corruption reads only the live entries.
    fn verify_contents(&self) -> Option<LogVerifier> {
        None
    }
}

/// An iterator that verifies a small part of a log in each step, and yields the size of that part
/// in bytes.
///
/// It covers the data that was durable when it was created, and ends after the first error.
pub type LogVerifier = Box<dyn Iterator<Item = Result<u64, StorageError>> + Send>;

/// Checks that no entry of the group exceeds [`MAX_ENTRY_BYTES`].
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
