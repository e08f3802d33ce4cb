//! Begins the log of a new cluster with a snapshot of its initial state (docs/adr/0015-initial-snapshot.md).
//!
//! If the log began at index 0, a node that joins later would replay it onto an empty state, and
//! miss the initial data. Beginning the log after a snapshot forces that node to install the
//! snapshot first.
//!
//! Each initial member writes its own copy of the snapshot. Raft assumes that those copies are
//! equal, and never compares them. The cluster id therefore includes a digest of the state, so that
//! members with different states reject each other.
//!
//! ```text
//!   fetch     wait for a remote source, while all nodes stay empty            only when joining
//!   prepare   check the source, lock the directory, derive the cluster id     nothing is written
//!             (the node compares itself with its peers)
//!   permit    wait for an approval if the file was restored before            see `restore_guard`
//!   write     the snapshot, `InitialState::claim`, then the log               see `Restore`
//! ```
//!
//! A node sends no Raft messages until its log is recorded, so after a crash it can simply start
//! over.

use std::path::Path;
use std::sync::Arc;

use balsa_raft_core::{Membership, NodeId, SnapshotMeta};
use balsa_raft_net::Caller;
use balsa_raft_storage::SnapshotStore;

use crate::directory::{DataDir, Origin, Owner, Restore};
use crate::environment::BoxFuture;
use crate::error::{NodeError, StartError};
use crate::identity::ClusterRecord;
use crate::joining::survey::{WaitLog, poll_interval};
use crate::membership::restored_cluster_id;
use crate::replica::ReplicaHandle;
use crate::restore_guard::{MarkerKey, RestoreGuard};
use crate::runtime::NodeRuntime;
use crate::settings::Settings;

/// The source of the state with which a new cluster begins. The methods may block.
pub trait InitialState: Send + Sync {
    /// The kind of this source. It determines which files are deleted if writing the initial state
    /// is interrupted.
    fn origin(&self) -> Origin;

    /// The file that holds the state, if it comes from one. The last 32 bytes of that file must
    /// include a checksum of its contents.
    ///
    /// A member restores the same contents a second time only after an
    /// [approval](DataDir::approve_restore).
    fn file(&self) -> Option<&Path> {
        None
    }

    /// Makes one attempt to obtain the state, for example by downloading it.
    ///
    /// The bootstrap member calls this whenever it finds that all nodes have empty directories,
    /// until the call returns [`Availability::Ready`].
    ///
    /// `id` is the node's random member id, which stays the same across restarts until the state is
    /// written. `callers` are the members of earlier clusters that have contacted this node in the
    /// last ten seconds.
    ///
    /// # Errors
    ///
    /// [`StartError::Backup`] if retrying would not help, or [`StartError::Cancelled`].
    fn fetch(&self, _id: NodeId, _callers: &[Caller]) -> Result<Availability, StartError> {
        Ok(Availability::Ready)
    }

    /// Whether [`InitialState::fetch`] has found that there is no initial state, so that the
    /// cluster begins empty.
    fn is_absent(&self) -> bool {
        false
    }

    /// Checks the source before the directory is touched. If the node has to wait afterwards, it
    /// calls this again, and the source may have changed.
    ///
    /// # Errors
    ///
    /// [`StartError::Backup`] if the source is missing or damaged.
    fn verify(&self) -> Result<(), StartError>;

    /// Returns a hash of the state, which must be the same for equal states. `bootstrap` is the
    /// initial membership.
    ///
    /// # Errors
    ///
    /// [`StartError::Backup`] or [`StartError::StateMachine`] if the source cannot be read.
    fn digest(&self, bootstrap: &SnapshotMeta) -> Result<u128, StartError>;

    /// Writes the state as a snapshot with this membership, and returns the snapshot's metadata.
    /// `temporary` is a scratch directory, which the node deletes afterwards.
    ///
    /// # Errors
    ///
    /// Those of [`InitialState::digest`], and [`StartError::Storage`] if a write fails.
    fn write(
        &self,
        snapshots: &dyn SnapshotStore,
        membership: Membership,
        temporary: &DataDir,
    ) -> Result<SnapshotMeta, StartError>;

    /// Tells the source that `cluster` is about to start from the state that was just written.
    ///
    /// The node calls this before any other node learns of the cluster. If it returns `false`, for
    /// example because the source has changed, the node discards the state and starts over.
    ///
    /// # Errors
    ///
    /// Those of [`InitialState::fetch`].
    fn claim(&self, _cluster: u64) -> Result<bool, StartError> {
        Ok(true)
    }

    /// Asks the source whether a member of `cluster` may run, or whether another cluster has
    /// replaced it.
    ///
    /// The node calls this at every start with existing data, so do not wait long for an
    /// unreachable source: return `Ok`, and keep asking in [`InitialState::finish_confirmation`].
    /// `is_new` is true if the cluster may not have run yet: this node is the
    /// bootstrap member, and its log is still empty.
    ///
    /// # Errors
    ///
    /// [`StartError::Superseded`], or those of [`InitialState::fetch`].
    fn confirm(&self, _cluster: u64, _is_new: bool) -> Result<(), StartError> {
        Ok(())
    }

    /// Completes a check that [`InitialState::confirm`] had to leave open. The future runs beside
    /// the node, and must not block. If it fails, the node stops with that error.
    fn finish_confirmation(&self) -> BoxFuture<Result<(), StartError>> {
        Box::pin(async { Ok(()) })
    }
}

/// The result of [`InitialState::fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Availability {
    /// The cluster can be bootstrapped now.
    Ready,
    /// The state is not available yet, for the given reason.
    ///
    /// Also return this if the state was fetched, but fetching took a long time. The node then
    /// checks its peers again before it bootstraps, because a node with data may have come back in
    /// the meantime.
    Pending(String),
}

/// Calls [`InitialState::fetch`], if there is an initial state, and checks that it may be restored.
pub(crate) async fn fetch(
    runtime: &NodeRuntime,
    settings: &Settings,
    id: NodeId,
    callers: Vec<Caller>,
) -> Result<Availability, StartError> {
    let Some(state) = settings.initial_state.clone() else { return Ok(Availability::Ready) };
    let guard = RestoreGuard::new(settings);
    let fetch = move || match (state.fetch(id, &callers)?, guard) {
        (Availability::Ready, Some(guard)) => guard.permit(guard.key()?),
        (availability, _) => Ok(availability),
    };
    runtime.blocking(fetch).await
}

/// Spawns what a running member still has to do about the backup in its settings. None of it may
/// delay the start, because a cluster must be able to run while its backups are out of reach.
pub(crate) fn spawn_backup_checks<R: Send + 'static>(
    node: &Arc<ReplicaHandle<R>>,
    settings: &Settings,
    record: &ClusterRecord,
) {
    let backup = settings.initial_state.as_ref().filter(|state| state.origin() == Origin::Backup);
    let Some(backup) = backup else { return };

    let confirmation = backup.finish_confirmation();
    let workers = node.workers.clone();
    node.spawn_until_ended(async move {
        if let Err(error) = confirmation.await {
            workers.stop_because(NodeError::Conflict(Arc::new(error)));
        }
    });

    if let Some(guard) = RestoreGuard::new(settings) {
        let is_restored = record.is_restored;
        node.runtime.spawn_blocking(move || {
            if let Err(error) = guard.end_attempt() {
                tracing::warn!(%error, "cannot delete the approval of a restore");
            }
            if is_restored {
                guard.mark_afterwards();
            }
        });
    }
}

/// Waits until the backup file may be restored.
async fn wait_for_approval(
    runtime: &NodeRuntime,
    settings: &Settings,
    guard: RestoreGuard,
) -> Result<(), StartError> {
    let mut log = WaitLog::default();
    loop {
        let guard = guard.clone();
        let permit = runtime.blocking(move || guard.permit(guard.key()?)).await?;
        let Availability::Pending(why) = permit else { return Ok(()) };
        if log.is_due(&why) {
            tracing::warn!(why, "waiting to restore the cluster");
        }
        settings.wait(&runtime.handle(), poll_interval(settings.raft.election_timeout)).await?;
    }
}

/// An initial state that is about to be written to a locked directory.
pub(crate) struct PreparedState {
    state: Arc<dyn InitialState>,
    restore: Restore,
    /// For a backup file: its guard, and the key of the contents that were verified.
    guard: Option<(RestoreGuard, MarkerKey)>,
}

impl PreparedState {
    /// Verifies the initial state, and locks the empty directory. This may also change the cluster
    /// id in `owner`, so that clusters with different initial states get different ids.
    ///
    /// Returns `None` if the application has no initial state, or if the node will receive its
    /// state from other members.
    pub(crate) async fn new(
        runtime: &NodeRuntime,
        settings: &Settings,
        owner: &mut Owner,
        record: &mut ClusterRecord,
    ) -> Result<Option<PreparedState>, StartError> {
        let state = settings.initial_state.clone().filter(|state| !state.is_absent());
        let Some(state) = state else { return Ok(None) };
        let origin = state.origin();
        let members = owner.bootstrap.membership.members.len();
        if members == 0 || record.is_initial_voter {
            if origin == Origin::Backup {
                tracing::warn!(
                    "ignoring the backup: this node joins a cluster, and gets the state from the \
                     leader"
                );
            }
            return Ok(None);
        }

        let source = Arc::clone(&state);
        let guard = RestoreGuard::new(settings);
        let verify = move || {
            source.verify()?;
            guard.map(|guard| guard.key().map(|key| (guard, key))).transpose()
        };
        let guard = runtime.blocking(verify).await?;
        record.is_restored = origin == Origin::Backup;
        let restore = Restore::during_start(settings, origin, record.clone())?;

        // Only initial members that each write their own copy of the state need the digest. With
        // `join`, the bootstrap member sends its state to the other voters.
        if members > 1 && !settings.joins() {
            let source = Arc::clone(&state);
            let bootstrap = owner.bootstrap.clone();
            let digest = runtime.blocking(move || source.digest(&bootstrap)).await?;
            owner.cluster = restored_cluster_id(owner.cluster, digest);
        } else if origin == Origin::Backup {
            // No other node has to compute the same cluster id, so give every restore a new, random
            // one.
            owner.cluster = restored_cluster_id(owner.cluster, settings.random()?.into());
        }

        Ok(Some(PreparedState { state, restore, guard }))
    }

    /// Writes the snapshot, and an empty log after it.
    ///
    /// Returns `false`, without creating the log, if the start must begin again. That is the case if
    /// [`InitialState::claim`] returns `false`, and the directory then remains marked as unfinished.
    /// It is also the case after waiting for an approval, because a member with data may have come
    /// back meanwhile.
    pub(crate) async fn create(
        self,
        runtime: &NodeRuntime,
        settings: &Settings,
        owner: Owner,
        seed: u64,
    ) -> Result<bool, StartError> {
        if let Some((guard, key)) = self.guard.clone() {
            let asked = guard.clone();
            if runtime.blocking(move || asked.permit(key)).await? != Availability::Ready {
                drop(self);
                return wait_for_approval(runtime, settings, guard).await.map(|()| false);
            }
        }
        runtime.blocking(move || self.write(&owner, seed)).await
    }

    fn write(self, owner: &Owner, seed: u64) -> Result<bool, StartError> {
        let PreparedState { state, restore, .. } = self;
        if state.origin() == Origin::Backup {
            tracing::info!("restoring the backup");
        }
        let membership = owner.bootstrap.membership.clone();
        let covered = restore
            .write_snapshot(|snapshots, temporary| state.write(snapshots, membership, temporary))?;
        if !state.claim(owner.cluster)? {
            return Ok(false);
        }
        restore.finish(covered, owner, seed)?;
        Ok(true)
    }
}
