//! Decides whether a member may start although its log has lost its end
//! (docs/adr/0010-identity.md).
//!
//! Four things can show that the log was once longer: the log store's own record, the
//! [watermark](crate::watermark), the newest snapshot, and the state. A member with peers then
//! counts as damaged, because it has forgotten entries and perhaps a vote. The only member of a
//! cluster endangers nobody else, but it would lose acknowledged writes:
//!
//! | The only member's directory | The node |
//! |---|---|
//! | is a copy of the running member, as kubeadm makes | starts, and rebuilds its state from the snapshot and the log |
//! | is used to force a new cluster | starts from its log or its state, whichever reaches further |
//! | is any other | refuses, and says what is missing |
//!
//! A copy does not begin a new epoch. If the cluster has grown since the copy was taken, a new epoch
//! would supersede the real cluster. With the old epoch, the other members can instead [stop this
//! outdated node](super::sole_voter). Read replicas do not count as peers here: a replica that has
//! the lost entries sets its own data aside and joins again.

use std::fmt;
use std::sync::Arc;

use balsa_raft_core::{HardState, Index, Membership, NodeId, SnapshotMeta};
use balsa_raft_driver::recovery::{Stores, install_newest_snapshot};
use balsa_raft_net::Epoch;
use balsa_raft_storage::{
    LogDirectory, LogFactory, LogLoss, LogStore, LogWrite, RawStateMachine, SnapshotStore,
    StorageError,
};

use super::state::verify_snapshot;
use crate::directory::{DataDir, LOG, Owner};
use crate::error::StartError;
use crate::watermark::Watermark;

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

/// What [`open_log`] needs to know of the start.
pub(super) struct LogRequest {
    pub data_dir: DataDir,
    pub log_store: Option<Arc<dyn LogFactory>>,
    /// The application's snapshot store, if it has one.
    pub snapshots: Option<Arc<dyn SnapshotStore>>,
    pub owner: Owner,
    pub seed: u64,
    pub is_read_replica: bool,
    pub is_forced: bool,
    /// The member's epoch, if only a setting that names it can force a new cluster.
    pub epoch_to_name: Option<Epoch>,
}

/// What a start has found out about the end of its log.
pub(super) struct LogEnd {
    /// The entries without which the node starts.
    pub lost: Option<LostTail>,
    /// The entries up to here were committed, and are not lost.
    pub committed: Index,
    /// Whether the log lists this member alone.
    is_sole_member: bool,
    /// Whether the directory is a copy of that only member, taken while it was running.
    is_live_copy: bool,
    watermark: Option<Watermark>,
    request: LogRequest,
    factory: Arc<dyn LogFactory>,
    directory: LogDirectory,
}

/// Like [`DataDir::open_log`], but compares the log with the watermark, and accepts a lost end where
/// the [module](self) allows it. This blocks.
pub(super) fn open_log(request: LogRequest) -> Result<(Box<dyn LogStore>, LogEnd), StartError> {
    let LogRequest { data_dir, log_store, snapshots, owner, seed, .. } = &request;
    let (factory, directory) = data_dir.lock_log(log_store.clone(), owner, *seed)?;
    // A read replica promises nothing, and its leader checks its log.
    let watermark = Watermark::read(data_dir, directory.id.storage_id)?;
    let watermark = if request.is_read_replica { None } else { watermark };
    let mut committed = watermark.as_ref().map_or(Index::ZERO, Watermark::committed);

    let (opened, summary) = match factory.open(directory.clone()) {
        Ok(log) => {
            let summary = log.recovered().log.clone();
            (Ok(log), summary)
        }
        Err(error @ StorageError::Corrupt { .. }) => match factory.rescue(&directory) {
            Ok((rescued, Some(LogLoss::Tail { committed: recorded }))) => {
                committed = committed.max(recorded);
                (Err(error), rescued.recovered.log)
            }
            _ => return Err(error.into()),
        },
        Err(error) => return Err(error.into()),
    };
    let last = summary.last().index;
    let is_complete = opened.is_ok() && committed <= last;

    // The newest snapshot may be newer than the log, and have another membership.
    let mut is_sole_member = is_sole(summary.membership(), owner.node);
    if is_sole_member && !is_complete {
        let snapshot = data_dir.newest_snapshot(snapshots.as_deref())?;
        let newer = snapshot.filter(|snapshot| snapshot.position.index > last);
        is_sole_member = newer.is_none_or(|newer| is_sole(&newer.membership, owner.node));
    }
    // Only a copy of a running member has a reason to lack the end of its log.
    let is_live_copy = match &watermark {
        Some(watermark) if is_sole_member && watermark.is_running => {
            watermark.proves_copy(data_dir)?
        }
        _ => false,
    };
    let mut end = LogEnd {
        lost: None,
        committed: committed.min(last),
        is_sole_member,
        is_live_copy,
        watermark,
        request,
        factory,
        directory,
    };

    if is_complete {
        return Ok((opened?, end));
    }
    if !is_sole_member {
        opened?;
        let what = LogLoss::Tail { committed }.to_string();
        return Err(StorageError::corrupt(
            end.request.data_dir.metadata_path(LOG).display().to_string(),
            &what,
        )
        .into());
    }
    end.accept(LostTail { first_missing: last.next(), once_committed: committed })?;
    let log = match opened {
        Ok(log) => log,
        Err(_) => {
            end.factory.forget_lost_tail(&end.directory)?;
            end.factory.open(end.directory.clone())?
        }
    };
    Ok((log, end))
}

impl LogEnd {
    pub(super) fn storage_id(&self) -> u64 {
        self.directory.id.storage_id
    }

    /// Deletes the state of a copy of a running member, provided that the snapshot and the log can
    /// rebuild it. The state's files were copied at different moments, and may not fit together.
    /// This blocks.
    pub(super) fn discard_copied_state(
        &self,
        snapshots: &dyn SnapshotStore,
        log_base: Index,
    ) -> Result<(), StorageError> {
        // An operator who forces a new cluster wants every write that is left.
        if !self.is_live_copy || self.request.is_forced {
            return Ok(());
        }
        match verify_snapshot(snapshots, log_base, Index::ZERO) {
            Ok(()) => self.request.data_dir.discard_state(),
            Err(error) if error.is_damage() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// If the only member's state or snapshot is ahead of its log, makes the log continue from
    /// there, or refuses to start. This blocks.
    pub(super) fn catch_up<S: RawStateMachine + ?Sized>(
        &mut self,
        mut stores: Stores<S>,
    ) -> Result<Stores<S>, StartError> {
        let recovered = stores.log.recovered();
        let hard_state = recovered.hard_state;
        let last = recovered.log.last().index;
        let applied = stores.machine.applied();
        let snapshot = stores.snapshots.newest().unwrap_or_default();
        let has_newer_state = applied.position.index > snapshot.position.index;
        let SnapshotMeta { position, membership } =
            if has_newer_state { applied } else { snapshot };
        let is_sole_member = self.is_sole_member && is_sole(&membership, self.request.owner.node);
        if position.index <= last || !is_sole_member {
            return Ok(stores);
        }

        let once_committed = self.lost.map_or(Index::ZERO, |lost| lost.once_committed);
        let once_committed = once_committed.max(position.index);
        self.accept(LostTail { first_missing: last.next(), once_committed })?;
        // Only what neither the state nor the snapshot has is lost for good.
        self.lost = Some(LostTail { first_missing: position.index.next(), once_committed });

        // A log can begin only where a snapshot ends.
        if has_newer_state {
            let mut sink = stores.snapshots.create()?;
            let covered = stores.machine.prepare_snapshot()?.run(sink.as_mut())?;
            sink.finish(covered)?;
        } else {
            verify_snapshot(&*stores.snapshots, last, stores.machine.applied().position.index)?;
            install_newest_snapshot(&mut stores)?;
        }
        let hard_state = if position.term > hard_state.term {
            HardState { term: position.term, vote: None }
        } else {
            hard_state
        };
        let base = SnapshotMeta { position, membership };
        stores.log.write(&[LogWrite::HardState(hard_state), LogWrite::Reset(base)])?;

        let Stores { log, machine, snapshots } = stores;
        drop(log);
        Ok(Stores { log: self.factory.open(self.directory.clone())?, machine, snapshots })
    }

    /// Records that the only member starts without these entries. Fails unless it may do so.
    fn accept(&mut self, lost: LostTail) -> Result<(), StartError> {
        let is_allowed = self.is_live_copy || self.request.is_forced;
        balsa_raft_core::planted!(ForgetsLostTail, let is_allowed = true);
        if !is_allowed {
            let data_dir = &self.request.data_dir;
            // An operator may copy the directory before deciding. That copy must be refused too.
            if let Some(watermark) = &self.watermark {
                let _ = watermark.mark_stopped(data_dir);
            }
            let log = data_dir.metadata_path(LOG);
            let directory = log.read_link().unwrap_or(log).display().to_string();
            return Err(StartError::LostTail {
                directory,
                lost,
                epoch: self.request.epoch_to_name,
            });
        }
        self.lost = Some(lost);
        Ok(())
    }

    /// Warns if the node may start without some writes.
    pub(super) fn log_loss(&self) {
        if self.is_live_copy {
            tracing::warn!(
                "this directory is a copy that was taken while the member was running, or after a \
                 crash. It lacks any writes that the original has acknowledged since"
            );
        }
        if let Some(lost) = self.lost {
            tracing::warn!("the log ends earlier than it once did, and the node goes on: {lost}");
        }
    }
}

fn is_sole(membership: &Membership, member: NodeId) -> bool {
    membership.all_voters().chain(membership.learners()).eq([member])
}
