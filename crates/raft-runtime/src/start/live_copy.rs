//! Lets a cluster's only member start from a copy of its data directory that was made while the
//! member was running.
//!
//! `cp -r` reads one file after another, so the copied log may end before the point that its store
//! has recorded as durable. A node normally refuses to start with such a log, because a member that
//! has forgotten a vote or an entry endangers the other members. A sole member endangers nobody,
//! and refusing would not bring its data back. This holds even if it has read replicas: a replica
//! that has the lost entries sets its own data aside and joins again.
//!
//! The node therefore treats the copy as a complete, older log. In particular, it does not begin a
//! new epoch. If the cluster has grown since the copy was taken, a new epoch would supersede the
//! real cluster. With the old epoch, the other members can instead [stop this outdated
//! node](super::sole_voter).

use std::fmt;
use std::sync::Arc;

use balsa_raft_core::{Index, Membership};
use balsa_raft_storage::{LogFactory, LogLoss, LogStore, SnapshotStore, StorageError};

use crate::directory::{DataDir, Owner};

/// The entries that are missing from the end of a sole member's log, for example because its
/// directory was copied while it was running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostTail {
    /// The first entry that the log lacked.
    pub first_missing: Index,
    /// The highest commit index that was recorded in the directory. All entries from
    /// `first_missing` to this index are lost, and later entries may be lost too.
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

    // Check the membership in the newest snapshot too, because it may be newer than the log. If the
    // state is newer than both, a later step of the start fails.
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
