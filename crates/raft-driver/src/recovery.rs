//! Crash recovery at startup: compares log, state and snapshots, and completes interrupted work
//! (docs/rules.md, rule 9).
//!
//! After a crash, the log, the state and the snapshots are each consistent, but they may disagree
//! with each other:
//!
//! | found | meaning | action |
//! |---|---|---|
//! | state older than the newest snapshot | a crash interrupted an installation; or the state is kept in memory, or was kept in memory in the last run | the state is replaced by the snapshot |
//! | state just replaced, and ahead of the log | a crash came before the log was reset | the log is reset |
//! | state ahead of the log otherwise | synced entries are lost | rejected |
//! | gap between state and log, and no snapshot closes it | durable parts of the state are lost | rejected |
//! | gap between the newest snapshot and the log | a snapshot is lost | rejected |
//!
//! If synced entries are lost, the member must be removed and added again, since it may have
//! acknowledged entries that it no longer has. If only the state or a snapshot is lost, the log is
//! intact. The caller may then declare a [`Loss`], and start the node in order to repair it.

use std::sync::Arc;

use balsa_raft_core::{Index, LogId, LogSummary, PersistentState, RestoreError, SnapshotMeta};
use balsa_raft_storage::{
    LogStore, LogWrite, RawStateMachine, RecoveredLog, SnapshotStore, StorageError,
};

use crate::error::OpenError;
use crate::queues::PurgeBound;

/// The opened stores of a node.
pub struct Stores<S: ?Sized> {
    /// Log and hard state.
    pub log: Box<dyn LogStore>,
    /// The state.
    pub machine: Box<S>,
    /// Snapshots.
    pub snapshots: Arc<dyn SnapshotStore>,
}

/// Which part of a node's data is damaged. The node can still start without that part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The newest snapshot is damaged. The node keeps applying the log to its state, and repairs
    /// itself by taking a new snapshot.
    Snapshot,
    /// The state is damaged, and no local snapshot can rebuild it. The node votes and stores
    /// entries, but applies no entries until the leader has sent a snapshot.
    State,
}

/// The result of [`recover`].
#[derive(Debug)]
pub struct RecoveredState {
    /// The state to pass to [`balsa_raft_core::Raft::restore`].
    pub saved: PersistentState,
    /// How far the log may be purged now.
    pub purge_bound: PurgeBound,
    /// Whether the log was reset, since a crash had interrupted the installation of a snapshot.
    pub finished_install: bool,
    /// How many bytes the log store cut from the end of the log, because a crash had left the last
    /// write incomplete. That write was never synced, so no acknowledged data is lost.
    pub cut_off_bytes: u64,
}

/// Compares the stores with each other, and completes any work that a crash interrupted. This
/// function reads no log entries. The core later fetches the entries that the state machine still
/// has to apply.
///
/// # Errors
///
/// [`OpenError::Storage`] if a disk operation fails. [`OpenError::Restore`] or
/// [`OpenError::StateOfAnotherLog`] if the stores contradict each other.
pub fn recover<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
) -> Result<RecoveredState, OpenError> {
    install_newest_snapshot(stores)?;
    compare_stores(stores)
}

/// Like [`recover`], for a node whose state or newest snapshot is damaged. It installs no snapshot,
/// and does not check the damaged part against the log.
pub(crate) fn recover_despite<S: RawStateMachine + ?Sized>(
    loss: Loss,
    stores: &mut Stores<S>,
) -> Result<RecoveredState, OpenError> {
    let mut recovered = match loss {
        Loss::Snapshot => {
            finish_install_unless_log_differs(stores)?;
            compare_stores(stores)?
        }
        Loss::State => {
            let RecoveredLog { hard_state, log, committed, cut_off_bytes } =
                stores.log.recovered().clone();
            let saved = PersistentState {
                hard_state,
                log,
                applied: Index::ZERO,
                committed,
                snapshot: Index::ZERO,
            };
            RecoveredState {
                saved,
                purge_bound: PurgeBound::default(),
                finished_install: false,
                cut_off_bytes,
            }
        }
    };

    // Tell the core about the newest snapshot even if it is damaged. The store keeps only the
    // snapshot with the highest index, so a replacement must not have a lower index.
    let newest = stores.snapshots.newest().map_or(Index::ZERO, |meta| meta.position.index);
    recovered.saved.snapshot = newest.max(recovered.saved.log.base().index);
    Ok(recovered)
}

fn compare_stores<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
) -> Result<RecoveredState, OpenError> {
    let RecoveredLog { hard_state, mut log, committed, cut_off_bytes } =
        stores.log.recovered().clone();

    let finished_install = stores.machine.install_unfinished();
    if finished_install {
        log = reset_log(stores)?;
    }

    let applied = stores.machine.applied().position;
    let base = log.base().index;
    let last = log.last().index;
    if applied.index > last {
        return Err(RestoreError::StateAheadOfLog { applied: applied.index, last }.into());
    }
    if applied.index < base {
        let first = log.first_index();
        return Err(RestoreError::LogBeginsTooLate { applied: applied.index, first }.into());
    }
    if !log.holds(applied) {
        return Err(OpenError::StateOfAnotherLog { applied });
    }

    // The bootstrap snapshot at index 0 has no files: it is empty.
    let newest = stores.snapshots.newest().map_or(Index::ZERO, |meta| meta.position.index);
    let purge_bound = PurgeBound { durable: stores.machine.durable()?, snapshot: newest };

    let applied = applied.index;
    let snapshot = newest.min(applied);
    let saved = PersistentState { hard_state, log, applied, committed, snapshot };
    Ok(RecoveredState { saved, purge_bound, finished_install, cut_off_bytes })
}

/// If the state is older than the newest snapshot, replaces it with that snapshot and returns what
/// the snapshot covers. Idempotent.
///
/// A node's own snapshot is never ahead of its state on disk, because the state is flushed before
/// the snapshot is completed. The state can still be older than the newest snapshot in three cases:
///
/// - A crash interrupted the installation of a snapshot from the leader.
/// - The state is kept in memory, so it starts empty.
/// - The previous run kept the state in memory, so the state on disk is left over from an earlier
///   run.
///
/// # Errors
///
/// [`StorageError::Corrupt`] if the snapshot is corrupt, and [`StorageError::Io`] if a disk
/// operation fails.
pub fn install_newest_snapshot<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
) -> Result<Option<SnapshotMeta>, StorageError> {
    let applied = stores.machine.applied().position.index;
    let newest = stores.snapshots.newest().filter(|newest| newest.position.index > applied);
    if newest.is_some() {
        stores.machine.install(stores.snapshots.open_newest()?.as_mut())?;
    }
    finish_install_unless_log_differs(stores)?;
    Ok(newest)
}

/// Marks an interrupted snapshot installation as finished, unless the log still has to be reset. In
/// that case [`recover`] resets the log and then finishes the installation.
fn finish_install_unless_log_differs<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
) -> Result<(), StorageError> {
    let covered = stores.machine.applied().position;
    if stores.machine.install_unfinished() && !must_be_reset(&stores.log.recovered().log, covered) {
        stores.machine.finish_install()?;
    }
    Ok(())
}

/// Resets the log to begin after the last entry that the state has applied. The newest snapshot
/// already ends at that entry. If the node crashes during the reset, the next start repeats it.
fn reset_log<S: RawStateMachine + ?Sized>(stores: &mut Stores<S>) -> Result<LogSummary, OpenError> {
    let covered = stores.machine.applied();
    stores.log.write(&[LogWrite::Reset(covered.clone())])?;
    stores.machine.finish_install()?;
    Ok(LogSummary::new(covered))
}

/// Whether the log must be reset to begin after an installed snapshot that ends at `covered`.
///
/// A log that contains `covered` must not be reset, because it may have newer entries that must not
/// be lost. Such a log was either reset before the crash, or has grown since in a run that kept the
/// state in memory.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
pub fn must_be_reset(log: &LogSummary, covered: LogId) -> bool {
    covered.index >= log.base().index && !log.holds(covered)
}
