//! Installs the newest snapshot at startup if the state is older, and decides whether a node can
//! start despite damage.
//!
//! If either the state or the snapshot is damaged, the node can recover it from the other:
//!
//! | The log continues from the state | The snapshot is usable | What the node does |
//! |---|---|---|
//! | no | yes | rebuilds its state from the snapshot |
//! | yes | no | starts as usual, and takes a new snapshot |
//! | no | no | starts without a state, and gets a snapshot from the leader |

use balsa_raft_core::{Index, SnapshotMeta};
use balsa_raft_driver::recovery::{Loss, Stores, install_newest_snapshot};
use balsa_raft_storage::{RawStateMachine, SnapshotStore, StorageError};

use crate::damage::{DamageMonitor, Part};
use crate::offline::missing_snapshot;

/// How much of a snapshot is verified at a time, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// Installs the newest snapshot if the state is older. This blocks.
///
/// If the state or the snapshot is too damaged to use, this returns that part, and the node must
/// start without it. Losing the state is an error unless `has_other_voters` is set, because only
/// another voter could send a snapshot to replace the state.
pub(super) fn recover<S: RawStateMachine + ?Sized>(
    stores: &mut Stores<S>,
    damage: &DamageMonitor,
    has_other_voters: bool,
) -> Result<Option<Loss>, StorageError> {
    let log = &stores.log.recovered().log;
    let base = log.base().index;
    let applied = stores.machine.applied().position.index;

    let error = match verify_snapshot(&*stores.snapshots, base, applied) {
        Err(error) if error.is_damage() => error,
        verified => {
            verified?;
            if let Some(SnapshotMeta { position, .. }) = install_newest_snapshot(stores)? {
                tracing::info!(%position, "the state was read from the newest snapshot");
                if damage.has(Part::State) {
                    damage.on_snapshot_installed();
                }
            }
            return Ok(None);
        }
    };

    // The node can do without the snapshot only if the state connects to the log, and the snapshot
    // is not ahead of the log. A snapshot that is ahead may hold writes that this member has
    // nowhere else.
    let newest = stores.snapshots.newest().unwrap_or_default().position.index;
    if applied >= base && newest <= log.last().index {
        damage.report(Part::Snapshot, &error.without_advice());
        Ok(Some(Loss::Snapshot))
    } else if has_other_voters {
        damage.report_failed_state(&error.without_advice());
        Ok(Some(Loss::State))
    } else {
        Err(error)
    }
}

/// Checks that there is no gap between the newest snapshot and the log. If the snapshot is about to
/// be installed, this also reads all of it to verify its checksum.
///
/// The snapshot is verified in advance because its checksum is at its end. Otherwise the state
/// machine might overwrite its own files before it discovers that the snapshot is damaged.
pub(super) fn verify_snapshot(
    snapshots: &dyn SnapshotStore,
    base: Index,
    applied: Index,
) -> Result<(), StorageError> {
    let newest = snapshots.newest().unwrap_or_default().position.index;
    if newest < base {
        snapshots.checksummed_files()?;
        return Err(missing_snapshot(base));
    }
    if newest > applied {
        let mut snapshot = snapshots.open_newest()?;
        while snapshot.next_chunk(CHUNK_BYTES)?.is_some() {}
    }
    Ok(())
}
