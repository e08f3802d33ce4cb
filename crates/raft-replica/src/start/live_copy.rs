//! Lets a sole member start from a copy that was taken while it ran.
//!
//! `cp -r` reads one file after another, so the copied log may end before the point that its
//! store has recorded as durable. Refusing such a log protects other members from one that has
//! forgotten a vote or an entry. A sole member has nobody to protect, and a refusal would not bring
//! its data back.
//!
//! The log is then what a member that was stopped at its last entry would have, and it is treated
//! as that. In particular it keeps its epoch: if the cluster has grown since the copy, the other
//! members must still be able to [stop this one](super::sole_voter), and not be left behind by it.

use std::sync::Arc;

use balsa_raft_core::Membership;
use balsa_raft_storage::{LogFactory, LogLoss, LogStore, SnapshotStore, StorageError};

use crate::directory::{DataDir, Owner};

/// Like [`DataDir::open_log`], but accepts a sole member's log that has lost its tail. `snapshots`
/// is the application's snapshot store, if it has one. This call blocks.
pub fn open_log(
    data_dir: &DataDir,
    chosen: Option<Arc<dyn LogFactory>>,
    snapshots: Option<Arc<dyn SnapshotStore>>,
    owner: &Owner,
    seed: u64,
) -> Result<(Box<dyn LogStore>, u64), StorageError> {
    let (factory, directory) = data_dir.lock_log(chosen, owner, seed)?;
    let storage_id = directory.id.storage_id;
    let error = match factory.open(directory.clone()) {
        Err(error @ StorageError::Corrupt { .. }) => error,
        opened => return Ok((opened?, storage_id)),
    };
    let Ok((rescued, Some(LogLoss::Tail { committed }))) = factory.rescue(&directory) else {
        return Err(error);
    };

    // A snapshot may be newer than the log. A state that is newer than both fails the start later.
    let snapshot = match snapshots {
        Some(snapshots) => snapshots.newest(),
        None => data_dir.read_newest_snapshot()?.map(|snapshot| snapshot.meta().clone()),
    };
    let log = rescued.recovered.log;
    let newer = snapshot.filter(|snapshot| snapshot.position.index > log.last().index);
    let is_sole = |membership: &Membership| membership.members.keys().eq([&owner.node]);
    if !is_sole(log.membership()) || newer.is_some_and(|newer| !is_sole(&newer.membership)) {
        return Err(error);
    }

    tracing::warn!(
        first_missing = %log.last().index.next(),
        once_committed = %committed,
        "the log ends earlier than it once did, as in a copy of a running member. Starting without \
         the later entries, since this is the only member"
    );
    factory.forget_lost_tail(&directory)?;
    Ok((factory.open(directory)?, storage_id))
}
