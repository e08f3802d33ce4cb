//! The trait for the replicated state machine, which applies log entries.

use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, Membership, SnapshotMeta};
use bytes::Bytes;

use crate::error::StorageError;
use crate::snapshot_store::{SnapshotSink, SnapshotSource};

/// A replicated state machine.
///
/// It must be deterministic: the state depends only on the applied entries and their order, never
/// on a clock, random numbers or the iteration order of a hash map.
///
/// Applying need not be durable, because the log is. But after a crash, the machine must recover
/// the exact state after some applied entry: the data and [`RawStateMachine::applied`] change
/// atomically.
///
/// One error is not fatal: [`StorageError::Corrupt`] from any method except `install` means that
/// the state is damaged. The node then stops using the machine until it can install a snapshot,
/// which must succeed however damaged the old state is.
pub trait RawStateMachine: Send + 'static {
    /// The result of a command, for the client that proposed it.
    type Reply: Send + 'static;

    /// The checks for commands and snapshots before they reach this machine. The default accepts
    /// everything.
    fn validator(&self) -> Arc<dyn Validator> {
        Arc::new(AcceptAll)
    }

    /// The position of the last applied entry, and the membership at that position.
    fn applied(&self) -> SnapshotMeta;

    /// The last applied index that would survive a crash now. Read from disk, not from memory.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails.
    fn durable(&self) -> Result<Index, StorageError>;

    /// Applies consecutive entries of any kind. Pushes one item per entry onto `replies`: `Some`
    /// for a command, and `None` otherwise. No-ops and membership changes also update
    /// [`RawStateMachine::applied`]; see [`advance`].
    ///
    /// `is_awaited` returns whether a client of this node is waiting for an entry's reply. Other
    /// replies are discarded, so the machine may skip expensive work for them. The state must not
    /// depend on `is_awaited`.
    ///
    /// An invalid command does not make this method fail. It produces an error *reply*, the same on
    /// every node.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if an entry has an unknown format, and [`StorageError::Io`] if an
    /// I/O operation fails. The error is fatal: the node stops.
    fn apply(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError>;

    /// Like [`RawStateMachine::apply`], for entries that a quorum has synced while this node's own
    /// disk is slow. They include no membership change.
    ///
    /// Readers may see the result, but no crash may leave it in the state before
    /// [`RawStateMachine::log_synced`] has covered it: a state that is ahead of its log is taken for
    /// a lost log. The node takes care that no snapshot is written before then.
    ///
    /// The machine may apply only the first entries, and pushes one item for each of those. The
    /// rest are passed again after the next sync. The default applies none, which suits a machine
    /// that commits to its own database.
    ///
    /// # Errors
    ///
    /// Those of [`RawStateMachine::apply`].
    fn apply_ahead(
        &mut self,
        _entries: &[Entry],
        _is_awaited: &dyn Fn(&Entry) -> bool,
        _replies: &mut Vec<Option<Self::Reply>>,
    ) -> Result<(), StorageError> {
        Ok(())
    }

    /// The entries up to `index` are in the log on this node's disk, so what
    /// [`RawStateMachine::apply_ahead`] has made of them may become durable. The node calls this for
    /// all such entries before it calls `apply` or `install` again.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn log_synced(&mut self, _index: Index) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes all applied entries durable, except those that wait for
    /// [`RawStateMachine::log_synced`].
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn flush(&mut self) -> Result<(), StorageError>;

    /// Does a small amount of background work while there are no entries to apply, and returns
    /// whether more can be done before the next entries or the next
    /// [sync](RawStateMachine::log_synced). It must return quickly and must not change the visible state. The
    /// default does nothing.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn idle(&mut self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Prepares a snapshot of the current state. This must be fast, because it blocks apply. The
    /// returned job runs on another thread while later entries are applied. It may leave out the
    /// entries that wait for [`RawStateMachine::log_synced`].
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The caller retries later.
    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError>;

    /// Atomically and durably replaces the whole state with a snapshot: a crash leaves either the
    /// old or the new state. The state stays marked as installing until
    /// [`RawStateMachine::finish_install`], which the node calls once its log matches the new state. A
    /// node that finds the mark at startup resets its log.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] or [`StorageError::Corrupt`] if this kind of state machine cannot
    /// read the snapshot, and [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError>;

    /// Whether the state is marked as installing.
    fn install_unfinished(&self) -> bool;

    /// Durably clears the installing mark.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The error is fatal.
    fn finish_install(&mut self) -> Result<(), StorageError>;
}

/// Rejects input that a state machine would fail on, while that is still harmless.
///
/// Such a failure is fatal. After a command is committed, it would stop every member, again at every
/// start. After a node has reset its log for a snapshot, it has nothing to return to.
///
/// A validator runs on other threads than its machine, and may outlive it. Its verdicts are not
/// replicated, and must not depend on the state.
pub trait Validator: Send + Sync {
    /// Whether the machine knows this value of [`Entry::format`]. A leader asks for every command.
    fn knows_format(&self, format: u8) -> bool;

    /// Whether the machine can decode a command of a known format. A leader asks for each one that
    /// another node forwards, and waits for the result, so this must not block.
    fn can_decode(&self, format: u8, payload: &Bytes) -> bool;

    /// Checks that the machine can open a received snapshot, and that it covers what its
    /// [metadata](SnapshotSource::meta) says.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`] if the snapshot is intact, but needs another version of the
    /// program. The node then stops, with its log and state unchanged. After any other error it
    /// discards the snapshot, and the leader sends one again later.
    fn check_snapshot(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError>;
}

/// The [`Validator`] of a machine that can apply any bytes.
#[derive(Clone, Copy, Debug)]
pub struct AcceptAll;

impl Validator for AcceptAll {
    fn knows_format(&self, _: u8) -> bool {
        true
    }

    fn can_decode(&self, _: u8, _: &Bytes) -> bool {
        true
    }

    fn check_snapshot(&self, _: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        Ok(())
    }
}

/// Writes a prepared snapshot.
pub trait SnapshotJob: Send {
    /// Writes all files to the sink and returns what they cover, read back from the written files
    /// rather than from memory. On return, the machine's own state at that index is durable too.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if an I/O operation fails. The snapshot is discarded, and the caller
    /// retries later.
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError>;
}

/// Advances `applied` to the entry's position, and updates the membership if the entry changes it.
///
/// # Panics
///
/// If the entry is not the next one, or holds a membership that cannot be decoded. The Raft core
/// never accepts such entries.
pub fn advance(applied: &mut SnapshotMeta, entry: &Entry) {
    assert_eq!(entry.index, applied.position.index.next(), "entries are applied in order");
    applied.position = entry.position();
    if entry.kind == EntryKind::MEMBERSHIP {
        applied.membership = Membership::decode(entry.format, &entry.payload)
            .expect("the core checks memberships before it accepts them");
    }
}
