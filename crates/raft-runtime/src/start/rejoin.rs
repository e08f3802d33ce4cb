//! Distinguishes between a removed member that is merely restarted and one that is deployed again
//! (docs/adr/0028-chart.md).
//!
//! Kubernetes keeps restarting the container of a removed member until its pod is scaled away. The
//! node must not join again on those restarts, or the cluster would be left with a dead voter. But
//! when the cluster is scaled up later, a new pod gets the same volume, and that pod must join.
//! Only the [instance id](crate::config::ClusterConfig::instance_id) differs between the two cases.
//!
//! The instance id is recorded when the member is created, and whenever a leader confirms that the
//! node is still a member. Recording it at every start would be wrong. A member that was down
//! during its removal may run briefly in the new pod before it learns of the removal. It would then
//! record the new pod's id, mistake all later starts for mere restarts, and never join again.

use balsa_raft_net::NodeReport;
use balsa_raft_storage::StorageError;

use super::decision::{Deployment, Verdict};
use crate::directory::{DataDir, unless_damaged};
use crate::environment::Executor;
use crate::error::StartError;
use crate::joining::survey::{Survey, WaitLog, poll_interval};
use crate::settings::Settings;

/// A file in `member` that holds the last instance id under which the node was a member.
const FILE: &str = "instance";

/// This node's instance id, and the data directory in which the id is recorded.
pub(super) struct Instance {
    id: String,
    data_dir: DataDir,
}

impl Instance {
    /// Returns `None` if the settings have no instance id, or if they would not let a removed
    /// member join again.
    pub(super) fn new(settings: &Settings) -> Option<Instance> {
        let Settings { cluster, storage, data_dir, .. } = settings;
        let can_rejoin =
            !cluster.join.is_empty() && !cluster.read_replica && storage.snapshot_store.is_none();
        let id = cluster.instance_id.clone().filter(|_| can_rejoin)?;
        Some(Instance { id, data_dir: data_dir.clone() })
    }

    /// Compares the configured instance id with the one that is recorded on disk.
    pub(super) fn deployment(&self) -> Result<Deployment, StorageError> {
        let is_same = unless_damaged(self.data_dir.read_metadata(FILE))?.as_ref() == Some(&self.id);
        balsa_raft_core::planted!(RejoinsAfterRestart, let is_same = false);
        Ok(if is_same { Deployment::Same } else { Deployment::New })
    }

    /// Records the instance id on disk. A failure, as on a full disk, is only logged, because it
    /// does not justify stopping a voter.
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

/// Waits until the nodes at the `join` addresses run a cluster that has a leader.
///
/// The node does not respond to other nodes while it waits, because it may have the last copy of
/// the data. If the other members have lost their disks and this node reported an empty directory
/// too, they would bootstrap an empty cluster.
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
            "this member was removed, and keeps its data until it finds a leader with the same \
             cluster token. If the other members are lost, export this directory or empty it: \
             {survey}"
        ));
        settings.wait(runtime, poll_interval(settings.raft.election_timeout)).await?;
    }
}
