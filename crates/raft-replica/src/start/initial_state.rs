//! Begins the log of a new cluster with a snapshot of its initial state (docs/adr/0044-backup.md).
//!
//! Raft assumes that all members start from the same state, and never compares them. If the log began
//! at index 0, a node that joins would replay it onto whatever state it has. After a snapshot, that
//! node must install the snapshot first. Initial members write their own, so the cluster id includes
//! a digest of the state: members with different states reject each other.
//!
//! ```text
//!   prepare   check the source, lock the directory, derive the cluster id     nothing is written
//!             (the node compares itself with its peers)
//!   write     a marker ──▶ the snapshot ──▶ the log ──▶ remove the marker
//! ```
//!
//! A node has sent nothing before the marker is gone, so after a crash it simply begins again.

use std::sync::Arc;

use balsa_raft_core::{Membership, SnapshotMeta};
use balsa_raft_storage::files::Lock;
use balsa_raft_storage::{LogFactory, SnapshotStore};

use crate::directory::{DataDir, Origin, Owner};
use crate::error::StartError;
use crate::identity::{self, ClusterRecord};
use crate::membership::restored_cluster_id;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::space::DiskReserve;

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
pub struct PreparedState {
    state: Arc<dyn InitialState>,
    data_dir: DataDir,
    log_store: Option<Arc<dyn LogFactory>>,
    snapshot_store: Option<Arc<dyn SnapshotStore>>,
    disk_reserve: DiskReserve,
    _lock: Box<dyn Lock>,
}

impl PreparedState {
    /// For a node with an empty directory, which will belong to `owner`. Changes the cluster id.
    /// `None` if the node gets its state from others, or the application has no initial state.
    pub async fn new(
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

        let (lock, digest) = {
            let state = Arc::clone(&state);
            let data_dir = settings.data_dir.clone();
            let bootstrap = owner.bootstrap.clone();
            // A bootstrap member sends its state to the other voters.
            let needs_digest = members > 1 && !settings.joins();
            let prepare = move || {
                state.verify()?;
                let lock = data_dir.lock_for(origin)?;
                let digest = needs_digest.then(|| state.digest(&bootstrap)).transpose()?;
                Ok::<_, StartError>((lock, digest))
            };
            runtime.blocking(prepare).await?
        };

        if let Some(digest) = digest {
            owner.cluster = restored_cluster_id(owner.cluster, digest);
        } else if origin == Origin::Backup {
            // No other node needs to compute the id, so every restore gets a new one.
            owner.cluster = restored_cluster_id(owner.cluster, settings.random()?.into());
        }

        Ok(Some(PreparedState {
            state,
            data_dir: settings.data_dir.clone(),
            log_store: settings.log_store.clone(),
            snapshot_store: settings.snapshot_store.clone(),
            disk_reserve: settings.disk_reserve,
            _lock: lock,
        }))
    }

    /// Writes the snapshot, and an empty log after it. This call blocks.
    pub fn write(self, owner: &Owner, record: &ClusterRecord, seed: u64) -> Result<(), StartError> {
        let origin = self.state.origin();
        if origin == Origin::Backup {
            tracing::info!("restoring the backup");
        }
        let temporary = self.data_dir.begin_initial_state(origin)?;

        let snapshots = match self.snapshot_store {
            Some(snapshots) => snapshots,
            None => self.data_dir.open_snapshots(self.disk_reserve)?,
        };
        let membership = owner.bootstrap.membership.clone();
        let covered = self.state.write(&*snapshots, membership, &temporary)?;

        identity::begin_member(&self.data_dir, record)?;
        self.data_dir.create_log_after(covered, self.log_store, owner, seed)?;
        Ok(self.data_dir.finish_initial_state(origin)?)
    }
}
