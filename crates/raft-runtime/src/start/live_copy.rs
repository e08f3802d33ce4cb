//! Lets a sole member start from a copy that was taken while it ran.
//!
//! `cp -r` reads one file after another, so the copied log may end before the point that its
//! store has recorded as durable. Refusing such a log protects other members from one that has
//! forgotten a vote or an entry. A sole member has nobody to protect, and a refusal would not bring
//! its data back. Read replicas do not count: they set aside what it has lost.
//!
//! The start therefore treats the copy as an older, complete log. In particular the member keeps its
//! epoch: if the cluster has grown since the copy, the other members must still be able to
//! [stop this one](super::sole_voter), and not be left behind by it.

use std::fmt;
use std::sync::Arc;

use balsa_raft_core::{Index, Membership};
use balsa_raft_storage::{LogFactory, LogLoss, LogStore, SnapshotStore, StorageError};

use crate::directory::{DataDir, Owner};

/// The entries that a sole member's log has lost at its end, as in a copy of a running member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostTail {
    /// The first entry that the log lacked.
    pub first_missing: Index,
    /// The highest commit index that the directory had recorded. Later entries may be lost too.
    pub once_committed: Index,
}

impl fmt::Display for LostTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LostTail { first_missing, once_committed } = self;
        if once_committed < first_missing {
            return write!(f, "the entries from {first_missing} on may be lost");
        }
        write!(f, "the entries from {first_missing} to at least {once_committed} are lost")
    }
}

pub(crate) struct OpenedLog {
    pub log: Box<dyn LogStore>,
    pub storage_id: u64,
    pub lost_tail: Option<LostTail>,
}

/// Like [`DataDir::open_log`], but accepts a sole member's log that has lost its tail. `snapshots`
/// is the application's snapshot store, if it has one. This call blocks.
pub(crate) fn open_log(
    data_dir: &DataDir,
    chosen: Option<Arc<dyn LogFactory>>,
    snapshots: Option<Arc<dyn SnapshotStore>>,
    owner: &Owner,
    seed: u64,
) -> Result<OpenedLog, StorageError> {
    let (factory, directory) = data_dir.lock_log(chosen, owner, seed)?;
    let storage_id = directory.id.storage_id;
    let error = match factory.open(directory.clone()) {
        Err(error @ StorageError::Corrupt { .. }) => error,
        opened => return Ok(OpenedLog { log: opened?, storage_id, lost_tail: None }),
    };
    let Ok((rescued, Some(LogLoss::Tail { committed }))) = factory.rescue(&directory) else {
        return Err(error);
    };

    // A snapshot may be newer than the log. A state that is newer than both fails the start later.
    let snapshot = data_dir.newest_snapshot(snapshots.as_deref())?;
    let log = rescued.recovered.log;
    let newer = snapshot.filter(|snapshot| snapshot.position.index > log.last().index);
    let is_sole = |membership: &Membership| {
        membership.all_voters().chain(membership.learners()).eq([owner.node])
    };
    if !is_sole(log.membership()) || newer.is_some_and(|newer| !is_sole(&newer.membership)) {
        return Err(error);
    }

    let first_missing = log.last().index.next();
    tracing::warn!(
        %first_missing,
        once_committed = %committed,
        "the log ends earlier than it once did, as in a copy of a running member. Starting without \
         the later entries, since this is the only member"
    );
    factory.forget_lost_tail(&directory)?;
    let lost_tail = Some(LostTail { first_missing, once_committed: committed });
    Ok(OpenedLog { log: factory.open(directory)?, storage_id, lost_tail })
}
