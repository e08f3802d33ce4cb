//! Crash recovery at startup: compares log, state and snapshots, and completes interrupted work
//! (docs/rules.md, rule 9).
//!
//! Each of the three is consistent after a crash, but they may disagree with each other:
//!
//! | found | meaning | action |
//! |---|---|---|
//! | state older than the newest snapshot | a crash interrupted an installation; or the state is kept in memory, or was kept in memory in the last run | the state is replaced by the snapshot |
//! | state just replaced, and ahead of the log | a crash came before the log was reset | the log is reset |
//! | state ahead of the log otherwise | synced entries are lost | rejected |
//! | gap between state and log, and no snapshot closes it | durable parts of the state are lost | rejected |
//! | gap between the newest snapshot and the log | a snapshot is lost | rejected |
//!
//! After the first of these rejections, the member must be removed and added again, since it may
//! have acknowledged entries that it no longer has. In the other two the log is intact, so the
//! caller may declare a [`Loss`], and start the node for a repair.

use std::fmt;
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

impl<S: ?Sized> fmt::Debug for Stores<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stores").finish_non_exhaustive()
    }
}

/// A damaged part that a node can start without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The newest snapshot. The state continues with the log, and a new snapshot repairs the node.
    Snapshot,
    /// The state, and any snapshot from which it could be rebuilt. The node votes and stores
    /// entries, but applies none until the leader has sent a snapshot.
    State,
}

/// The result of [`recover`].
#[derive(Debug)]
pub struct RecoveredState {
    /// For [`balsa_raft_core::Raft::restore`].
    pub saved: PersistentState,
    /// How far the log may be purged now.
    pub purge_bound: PurgeBound,
    /// Whether the log was reset, since a crash had interrupted the installation of a snapshot.
    pub finished_install: bool,
    /// The size of an incomplete last write group that the log store truncated. Such a group was
    /// never synced.
    pub cut_off_bytes: u64,
}

/// Compares the stores with each other, and completes what a crash interrupted. Entries are not
/// read here. The core later requests those that the state lacks, in batches.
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

/// Like [`recover`], but installs no snapshot, and accepts that the lost part does not fit the log.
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

    // The store keeps the snapshot with the highest index, so the core must know even a damaged
    // one.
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
/// A node flushes its state up to the end of a snapshot before completing the snapshot. That leaves
/// three reasons for an older state: a crash interrupted the installation of a leader's snapshot;
/// the state is kept in memory; or it was kept in memory in the last run, and this is an older
/// state on disk.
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

/// If the log has to be reset, the installation stays unfinished until [`recover`] has done that.
fn finish_install_unless_log_differs<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
) -> Result<(), StorageError> {
    let covered = stores.machine.applied().position;
    if stores.machine.install_unfinished() && !must_be_reset(&stores.log.recovered().log, covered) {
        stores.machine.finish_install()?;
    }
    Ok(())
}

/// Resets the log to begin after the state. The snapshot up to there is already the newest one. If
/// the node crashes during the reset, the next start repeats it.
fn reset_log<S: RawStateMachine + ?Sized>(stores: &mut Stores<S>) -> Result<LogSummary, OpenError> {
    let covered = stores.machine.applied();
    stores.log.write(&[LogWrite::Reset(covered.clone())])?;
    stores.machine.finish_install()?;
    Ok(LogSummary::new(covered))
}

/// Whether a log has to be reset to begin after an installed snapshot. A log that holds the last
/// position of the snapshot must stay as it is: either it was reset before the crash, or the node
/// has since run with its state in memory, and the log's new entries must not be lost.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
pub fn must_be_reset(log: &LogSummary, covered: LogId) -> bool {
    covered.index >= log.base().index && !log.holds(covered)
}
