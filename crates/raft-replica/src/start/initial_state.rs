//! Begins the log of a new cluster with a snapshot of its initial state (docs/adr/0015-initial-snapshot.md).
//!
//! Raft assumes that all members start from the same state, and never compares them. If the log began
//! at index 0, a node that joins would replay it onto whatever state it has. After a snapshot, that
//! node must install the snapshot first. Initial members write their own, so the cluster id includes
//! a digest of the state: members with different states reject each other.
//!
//! ```text
//!   prepare   check the source, lock the directory, derive the cluster id     nothing is written
//!             (the node compares itself with its peers)
//!   write     the snapshot, then the log                                      see `Restore`
//! ```
//!
//! A node has sent nothing before the log is recorded, so after a crash it simply begins again.

use std::sync::Arc;

use balsa_raft_core::{Membership, SnapshotMeta};
use balsa_raft_storage::SnapshotStore;

use crate::directory::{DataDir, Origin, Owner, Restore};
use crate::error::StartError;
use crate::identity::ClusterRecord;
use crate::membership::restored_cluster_id;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;

/// The source of the state with which a new cluster begins. The methods may block.
pub trait InitialState: Send + Sync {
    /// The kind of source, which decides what is deleted after an interrupted attempt.
    fn origin(&self) -> Origin;

    /// Checks the source before the directory is touched.
    ///
    /// # Errors
    ///
    /// [`StartError::Backup`] if the source is missing or damaged.
    fn verify(&self) -> Result<(), StartError>;

    /// A number that is the same for equal states. `bootstrap` is the initial membership.
    ///
    /// # Errors
    ///
    /// [`StartError::Backup`] or [`StartError::StateMachine`] if the source cannot be read.
    fn digest(&self, bootstrap: &SnapshotMeta) -> Result<u128, StartError>;

    /// Writes the state as a snapshot with this membership, and returns what it covers. The node
    /// deletes `temporary` afterwards.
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
}

/// An initial state that is about to be written to a locked directory.
pub(crate) struct PreparedState {
    state: Arc<dyn InitialState>,
    restore: Restore,
}

impl PreparedState {
    /// For a node with an empty directory, which will belong to `owner`. Changes the cluster id.
    /// `None` if the node gets its state from others, or the application has no initial state.
    pub(crate) async fn new(
        runtime: &NodeRuntime,
        settings: &Settings,
        owner: &mut Owner,
        record: &ClusterRecord,
    ) -> Result<Option<PreparedState>, StartError> {
        let Some(state) = settings.initial_state.clone() else { return Ok(None) };
        let origin = state.origin();
        let members = owner.bootstrap.membership.members.len();
        if members == 0 || record.is_initial_voter {
            if origin == Origin::Backup {
                tracing::warn!(
                    "ignoring the backup: this node joins a cluster, and gets its state"
                );
            }
            return Ok(None);
        }

        let source = Arc::clone(&state);
        runtime.blocking(move || source.verify()).await?;
        let restore = Restore::during_start(settings, origin, record.clone())?;

        // A bootstrap member sends its state to the other voters.
        if members > 1 && !settings.joins() {
            let source = Arc::clone(&state);
            let bootstrap = owner.bootstrap.clone();
            let digest = runtime.blocking(move || source.digest(&bootstrap)).await?;
            owner.cluster = restored_cluster_id(owner.cluster, digest);
        } else if origin == Origin::Backup {
            // No other node needs to compute the id, so every restore gets a new one.
            owner.cluster = restored_cluster_id(owner.cluster, settings.random()?.into());
        }

        Ok(Some(PreparedState { state, restore }))
    }

    /// Writes the snapshot, and an empty log after it. This call blocks.
    pub(crate) fn write(self, owner: &Owner, seed: u64) -> Result<(), StartError> {
        let PreparedState { state, restore } = self;
        if state.origin() == Origin::Backup {
            tracing::info!("restoring the backup");
        }
        let membership = owner.bootstrap.membership.clone();
        let covered = restore
            .write_snapshot(|snapshots, temporary| state.write(snapshots, membership, temporary))?;
        Ok(restore.finish(covered, owner, seed)?)
    }
}
