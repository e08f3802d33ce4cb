//! Tells a restart of a removed member from a new deployment of it (docs/adr/0028-chart.md).
//!
//! Kubernetes restarts the container of a removed member until its pod is scaled away. If the node
//! joined again then, the cluster would be left with a dead voter. But when the cluster is scaled up
//! later, a new pod gets the same volume, and must join. Only the
//! [instance id](crate::config::ClusterConfig::instance_id) differs between the two cases.
//!
//! The directory records the id when its member is created, and whenever a leader confirms the
//! member. Recording it at every start would not do: a member that was down during its removal may
//! run for a moment in the new pod before it finds out, and would then stay out.

use balsa_raft_net::NodeReport;
use balsa_raft_storage::StorageError;

use super::decision::{Deployment, Verdict};
use super::survey::{Survey, WaitLog, poll_interval};
use crate::damage::unless_damaged;
use crate::directory::DataDir;
use crate::environment::Executor;
use crate::error::StartError;
use crate::settings::Settings;

/// This file in `member` has the last instance id under which the node was a member.
const FILE: &str = "instance";

/// The deployment in which this node runs.
pub(super) struct Instance {
    id: String,
    data_dir: DataDir,
}

impl Instance {
    /// `None` if the settings have no id, or if the node could not join again.
    pub(super) fn new(settings: &Settings) -> Option<Instance> {
        let Settings { cluster, storage, data_dir, .. } = settings;
        let can_rejoin =
            !cluster.join.is_empty() && !cluster.read_replica && storage.snapshot_store.is_none();
        let id = cluster.instance_id.clone().filter(|_| can_rejoin)?;
        Some(Instance { id, data_dir: data_dir.clone() })
    }

    /// Compares the id with the recorded one.
    pub(super) fn deployment(&self) -> Result<Deployment, StorageError> {
        let is_same = unless_damaged(self.data_dir.read_metadata(FILE))?.as_ref() == Some(&self.id);
        balsa_raft_core::planted!(RejoinsAfterRestart, let is_same = false);
        Ok(if is_same { Deployment::Same } else { Deployment::New })
    }

    /// Records that the node is a member in this deployment. A failure, as on a full disk, is no
    /// reason to stop a voter.
    pub(super) async fn record(self, runtime: &Executor) {
        let write = move || match self.deployment() {
            Ok(Deployment::Same) => Ok(()),
            _ => self.data_dir.write_metadata(FILE, &self.id),
        };
        if let Ok(Err(error)) = runtime.spawn_blocking(write).await {
            tracing::warn!(%error, "cannot record the instance id");
        }
    }
}

/// Waits until the addresses for joining lead to a cluster with a leader.
///
/// The node stays silent meanwhile. If the other members have lost their disks, it has the last copy
/// of the data, and reporting an empty directory would let them bootstrap an empty cluster.
pub(super) async fn wait_for_leader(
    runtime: &Executor,
    settings: &Settings,
) -> Result<Verdict, StartError> {
    let has_leader = |report: &NodeReport| {
        matches!(report, NodeReport::Running(view) if view.has_leader
            && view.token == settings.cluster.token
            && view.lineage.application == settings.application)
    };

    let mut log = WaitLog::default();
    loop {
        let survey =
            Survey::take_with_voters(runtime, &settings.peer_client(), &settings.cluster.join)
                .await;
        if survey.reports().any(has_leader) {
            return Ok(Verdict::Passed);
        }

        log.waits(format!(
            "this member was removed, and keeps its data until a cluster with its token has a \
             leader. If the other members are lost, export this directory or empty it: {survey}"
        ));
        settings.wait(runtime, poll_interval(settings.raft.election_timeout)).await?;
    }
}
