//! The steps of a node's start. Each step consumes the result of the one before it:
//!
//! | Step | What it does | Its result |
//! |---|---|---|
//! | [`Settings::open`] | identifies the data directory, asks the peers, and opens the log and the snapshots | [`OpenedNode`] |
//! | [`OpenedNode::recover`] | makes the application's state machine fit the log | [`RecoveredNode`] |
//! | [`RecoveredNode::run`] | starts the workers and the monitors, and dials the peers | [`StartedNode`] |
//! | [`StartedNode::listen`] | opens the peer port | [`Replica`](crate::Replica) |
//!
//! The application calls the steps, and does its own part between them. `KvService::start` in the
//! crate `balsa-kv-service` shows the whole start of the key-value store.
//!
//! The module [`decision`] decides what the first step does with a given directory and settings.

#![expect(missing_debug_implementations, reason = "the steps are internal, and never printed")]

mod address;
mod checks;
mod decision;
mod force_new_cluster;
mod initial_members;
mod initial_state;
mod join;
mod listen;
mod lost_tail;
mod open;
mod port;
mod rejoin;
mod run;
mod sole_voter;
mod state;

use std::sync::{Arc, Weak};

use balsa_raft_core::{Index, LogId, SnapshotMeta, StopReason};
use balsa_raft_driver::recovery::Stores;
use balsa_raft_net::{Identity, Lineage};
use balsa_raft_storage::{LogStore, RawStateMachine, SnapshotStore, StorageError};

use crate::damage::{DamageMonitor, Part, Replacement};
use crate::directory::Owner;
use crate::error::{NodeError, StartError};
use crate::identity::{ClusterRecord, record_dismissal};
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use decision::ForceAction;
pub use initial_state::{Availability, InitialState};
use join::JoinTask;
pub use listen::StartedNode;
use lost_tail::LogEnd;
pub use lost_tail::LostTail;
pub(crate) use open::open;
use port::PeerPort;
pub use run::{RecoveredNode, StartReport, StateAccess};

/// A node whose log and snapshots are open. Its state is not open yet.
pub struct OpenedNode {
    /// The settings.
    pub settings: Settings,
    /// The node's threads for tasks and for blocking work.
    pub runtime: NodeRuntime,
    /// The ids of the node and its cluster.
    pub owner: Owner,
    /// A random number from which a new data directory derives its storage id.
    pub seed: u64,
    identity: Identity,
    record: ClusterRecord,
    force: ForceAction,
    log_end: LogEnd,
    port: PeerPort,
    join_task: Option<JoinTask>,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
    damage: Arc<DamageMonitor>,
    replacement: Option<Replacement>,
}

impl OpenedNode {
    /// The application, cluster id and epoch of the node's log. If this start forces a new cluster,
    /// this is still the old epoch.
    pub fn lineage(&self) -> Lineage {
        self.identity.lineage
    }

    /// Whether this start forces a new cluster.
    ///
    /// This is the case if [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster)
    /// is set and has not taken effect yet, or if a crash has interrupted an earlier attempt to
    /// force one.
    pub fn will_force_new_cluster(&self) -> bool {
        self.force.takes_effect()
    }

    /// Aborts the start of a read replica whose state differs from the voters' state, and returns
    /// the error to report. At its next start, the replica moves its data aside and joins again.
    pub fn yield_to_voters(&self) -> StartError {
        match record_dismissal(&self.settings.data_dir, &StopReason::Diverged) {
            Ok(()) => StartError::Ended(NodeError::Dismissed(StopReason::Diverged)),
            Err(error) => error.into(),
        }
    }

    /// Reports an error from opening or reading the state. Returns `Ok` if the error is damage that
    /// the node can repair.
    ///
    /// After `Ok`, continue the start with the damaged state, if that state can still apply
    /// entries. If it cannot, continue with an empty state, which must not touch the damaged files
    /// until a snapshot is installed.
    ///
    /// # Errors
    ///
    /// Returns `error` itself if it is not damage, or if there is no other voter to send a
    /// snapshot.
    pub fn tolerate_damage(&self, error: StorageError) -> Result<(), StorageError> {
        let Some(what) = error.damage().filter(|_| self.has_other_voters()) else {
            return Err(error);
        };
        tracing::error!(
            error = what,
            "the state is damaged: starting anyway, to repair it with a snapshot from the leader"
        );
        self.damage.report(Part::State, &what);
        Ok(())
    }

    fn has_other_voters(&self) -> bool {
        let voters = self.log.recovered().log.membership().all_voters();
        !voters.eq([self.owner.node]) && !self.force.takes_effect()
    }

    /// Returns the snapshot store. The reference is weak, so that it does not keep the store open
    /// after the node has ended.
    pub fn snapshots(&self) -> Weak<dyn SnapshotStore> {
        Arc::downgrade(&self.snapshots)
    }

    /// The last log entry that the newest snapshot covers; `None` if there is no snapshot.
    pub fn newest_snapshot(&self) -> Option<LogId> {
        self.snapshots.newest().map(|newest| newest.position)
    }

    /// The log position and the membership with which to create an empty state machine.
    pub fn bootstrap(&self) -> SnapshotMeta {
        // If the log still begins at index 0, it has the membership that the node began with. That
        // membership is empty for a node that joined a cluster.
        let recovered = &self.log.recovered().log;
        let bootstrap = match recovered.base().index {
            Index::ZERO => recovered.meta_at(Index::ZERO),
            _ => None,
        };
        bootstrap.unwrap_or_else(|| self.owner.bootstrap.clone())
    }

    /// Makes the application's state machine fit the log: installs the newest snapshot if the state
    /// is older, and finds out whether the node must start without a damaged part.
    ///
    /// # Errors
    ///
    /// [`StartError::Storage`] or [`StartError::LostTail`] if the node cannot start from its data.
    /// [`StartError::NotForced`] if a new cluster was to be forced, but the quorum has come back.
    pub async fn recover<R: Send + 'static>(
        self,
        machine: Box<dyn RawStateMachine<Reply = R>>,
    ) -> Result<RecoveredNode<R>, StartError> {
        let has_other_voters = self.has_other_voters();
        let OpenedNode { settings, runtime, owner, mut identity, mut record, force, .. } = self;
        let stores = Stores { log: self.log, machine, snapshots: self.snapshots };
        let mut log_end = self.log_end;
        let damage = Arc::clone(&self.damage);
        let recover = move || {
            let mut stores = log_end.catch_up(stores)?;
            let loss = state::recover(&mut stores, &damage, has_other_voters)?;
            log_end.log_loss();
            Ok::<_, StartError>((stores, loss, log_end.lost, log_end.committed))
        };
        let (stores, loss, lost_tail, committed) = runtime.blocking(recover).await?;

        let last = force_new_cluster::last_known(stores.log.recovered(), stores.snapshots.newest());
        force_new_cluster::begin(
            &runtime.handle(),
            force,
            &settings,
            &identity,
            &last,
            &mut record,
        )
        .await?;
        identity.lineage = record.lineage(owner.cluster);

        Ok(RecoveredNode {
            settings,
            runtime,
            owner,
            identity,
            record,
            force,
            lost_tail,
            committed,
            port: self.port,
            join_task: self.join_task,
            stores,
            loss,
            damage: self.damage,
            replacement: self.replacement,
        })
    }
}
