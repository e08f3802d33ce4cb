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
/// Corruption does not stop the node. If any method except `install` returns
/// [`StorageError::Corrupt`], the node stops using the machine until it can install a snapshot.
/// `install` must therefore succeed however damaged the old state is.
pub trait RawStateMachine: Send + 'static {
    /// The result of a command, for the client that proposed it.
    type Reply: Send + 'static;

    /// Returns the validator that checks commands and snapshots before they reach this machine. The
    /// default accepts everything.
    fn validator(&self) -> Arc<dyn Validator> {
        Arc::new(AcceptAll)
    }

    /// The position of the last applied entry, and the membership at that position.
    fn applied(&self) -> SnapshotMeta;

    /// The applied index that the machine would have if the node crashed now. It must be read from
    /// disk, not from memory.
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

    /// Like [`RawStateMachine::apply`], for committed entries that this node has not yet synced to
    /// its own log because its disk is slow. The entries never include a membership change.
    ///
    /// Readers may see the effects of these entries, but the effects must not become durable until
    /// [`RawStateMachine::log_synced`] has covered the entries. Otherwise a crash could leave the
    /// state ahead of the log, which the node would mistake for a lost log. The node itself makes
    /// sure that no snapshot is written too early.
    ///
    /// The machine may apply just a prefix of the entries, and pushes one item onto `replies` for
    /// each entry that it applies. The rest are passed again after the next sync. The default
    /// applies no entries, which suits a machine that commits to its own database.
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

    /// Reports that this node has synced its log up to `index`.
    ///
    /// If entries up to `index` were applied with [`RawStateMachine::apply_ahead`], their effects
    /// may now become durable. Before the node calls `apply` or `install` again, it reports every
    /// entry that was applied ahead as synced.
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

    /// Like [`RawStateMachine::flush`], but may return before the entries are durable, so that it
    /// does not delay later entries. A node calls this about every ten seconds while the state
    /// changes, so that its log is not the only copy of a write for long.
    ///
    /// Returns false if no flush can begin now; the node then asks again later. The default
    /// flushes.
    ///
    /// # Errors
    ///
    /// Those of [`RawStateMachine::flush`].
    fn begin_flush(&mut self) -> Result<bool, StorageError> {
        self.flush().map(|()| true)
    }

    /// Does a small amount of background work while there are no entries to apply.
    ///
    /// Returns true if more work can be done right away, and false if the rest must wait for new
    /// entries or the next [sync](RawStateMachine::log_synced). This method must return quickly and
    /// must not change the visible state. The default does nothing.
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

/// Rejects commands and snapshots that a state machine would fail on, before they can do harm.
///
/// It would be too late to detect these problems in the state machine itself. A committed command
/// that cannot be applied stops every member, and stops it again at every restart. A node that has
/// reset its log for a snapshot that it cannot install has no state to fall back on.
///
/// A validator runs on other threads than its machine, and may outlive it. Its verdicts are not
/// replicated, and must not depend on the state.
pub trait Validator: Send + Sync {
    /// Whether the machine knows this value of [`Entry::format`]. The leader calls this for every
    /// command.
    fn knows_format(&self, format: u8) -> bool;

    /// Whether the machine can decode a command of a known format. The leader calls this for each
    /// command that another node forwards, and waits for the result, so it must not block.
    fn can_decode(&self, format: u8, payload: &Bytes) -> bool;

    /// Checks that the machine can open a received snapshot, and that the snapshot's contents match
    /// its [metadata](SnapshotSource::meta).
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
    /// Writes all files to the sink, and returns the log position and the membership that they
    /// cover.
    ///
    /// The returned position and membership must be read back from the written files, not taken
    /// from memory. On return, the machine's own state at that index must be durable too.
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
