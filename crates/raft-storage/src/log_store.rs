//! The store of the log and the hard state (the term and the vote of a node).

use std::sync::Arc;

use raft_core::{Entry, HardState, Index, LogSummary, SnapshotMeta};

use crate::error::StorageError;

/// One write to a log store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogWrite {
    /// Replaces the hard state.
    HardState(HardState),
    /// Appends consecutive entries, at least one. Entries of the log from the index of the first
    /// one on are replaced.
    Append(Vec<Entry>),
    /// Removes the entries up to and including this position, which must be in the log.
    Purge(SnapshotMeta),
    /// Removes all entries. The log continues after this position. The hard state stays.
    Reset(SnapshotMeta),
}

/// What a log store found when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredLog {
    /// The last hard state written, or the default of a new store.
    pub hard_state: HardState,
    /// The positions, terms and memberships of the log, without its entries.
    pub log: LogSummary,
    /// An index up to which all entries are known to be committed: the last one that
    /// [`LogStore::note_committed`] was called with, or an earlier one. It is between the base of
    /// the log (the position before its first entry) and its last index.
    pub committed: Index,
    /// The length of an incomplete last group that was cut off, in bytes. Such a group was never
    /// synced. Zero after an orderly stop.
    pub cut_off_bytes: u64,
}

/// A durable log with a hard state. One thread writes. Other threads read at the same time through
/// [`LogReader`]s.
pub trait LogStore: Send {
    /// What was found when the store was opened. A new store has the default hard state and an empty
    /// log, which begins after the position that the store was created with.
    fn recovered(&self) -> &RecoveredLog;

    /// Performs the writes in order, as one group with one sync. All of them are durable on return.
    /// After a crash before that, the store holds a prefix of them: none, some or all, but never a
    /// later write without the earlier ones.
    ///
    /// # Errors
    ///
    /// Every error is final: the store rejects all further writes.
    fn write(&mut self, group: &[LogWrite]) -> Result<(), StorageError>;

    /// Called when there is nothing to write for a moment: after a start, after writes, and when
    /// the commit index has risen. The store may record what is durable, so that it can tell a
    /// damaged end from one that was never synced.
    ///
    /// # Errors
    ///
    /// Final, as those of [`LogStore::write`].
    fn idle(&mut self) -> Result<(), StorageError>;

    /// Notes that all entries up to an index are committed, as far as the log holds them. The store
    /// may record this with the next write or in [`LogStore::idle`]. It costs no sync, and a crash
    /// may lose it.
    ///
    /// After a start, a node applies the entries up to this index immediately. Without the note it
    /// has to wait for a leader.
    ///
    /// # Errors
    ///
    /// Final, as those of [`LogStore::write`].
    fn note_committed(&mut self, _index: Index) -> Result<(), StorageError> {
        Ok(())
    }

    /// A reader of the durable entries, for other threads.
    fn reader(&self) -> Arc<dyn LogReader>;

    /// The size of the log on the disk, in bytes.
    fn size_bytes(&self) -> u64;
}

/// Reads entries of a [`LogStore`] while it is written to.
pub trait LogReader: Send + Sync {
    /// Reads consecutive entries from `first` up to and including `last`. It stops before the sum
    /// of their [`Entry::size`] exceeds `max_bytes`, but reads at least one entry. It may return
    /// fewer than requested.
    ///
    /// Entries that are replaced or purged at the same time may be among the result. The core
    /// checks their terms.
    ///
    /// # Errors
    ///
    /// [`StorageError::Missing`] if `first` is purged or beyond the end.
    fn read(&self, first: Index, last: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError>;
}
