//! Keeps a sole voter from serving beside the cluster that it is meant to be in.
//!
//! A sole voter elects itself and acknowledges writes without asking anybody. But its directory may
//! be a copy from before the cluster grew, or come from a restore or a first start that lacked the
//! list of members. So if [`Builder::join`](crate::Builder::join) names other nodes, it compares
//! itself with them: before it starts, and afterwards for as long as it is the only voter.

use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{Index, Membership, NodeId};
use raft_driver::join::{Conflict, find_conflict};
use raft_net::{ClusterView, NodeReport};
use tokio::runtime::Handle;

use super::survey::{Survey, WaitLog, poll_interval, respond_with};
use crate::error::StartError;
use crate::node::NodeHandle;
use crate::replica::Ending;
use crate::settings::{SettingNames, Settings};

/// Whether a member is a quorum by itself.
pub fn is_sole_voter(membership: &Membership, member: NodeId) -> bool {
    membership.voters.contains(&member) && membership.has_quorum(|id| id == member)
}

/// Compares a sole voter with the other nodes that it was told to join.
pub struct SoleVoterCheck {
    urls: Vec<String>,
    data_dir: PathBuf,
    names: &'static SettingNames,
}

impl SoleVoterCheck {
    /// `None` if the member is not the only voter, or the settings name no other node.
    pub fn new(settings: &Settings, membership: &Membership, member: NodeId) -> Option<Self> {
        let urls = settings.other_join_urls();
        let applies = is_sole_voter(membership, member) && !urls.is_empty();
        applies.then(|| Self { urls, data_dir: settings.data_dir.clone(), names: settings.names })
    }

    /// Fails if another node conflicts with this one, whose log ends at `log_end`.
    ///
    /// Silence is usually no obstacle, since the others may be gone for good. But a directory that
    /// `is_restored` waits for them: they may have been restored as sole voters too.
    pub async fn before_start(
        &self,
        runtime: &Handle,
        settings: &Settings,
        own: ClusterView,
        log_end: Index,
        is_restored: bool,
    ) -> Result<(), StartError> {
        let port = respond_with(runtime, settings, NodeReport::Waiting(own.clone()))?;
        let mut log = WaitLog::default();
        let result = loop {
            let survey = Survey::take(runtime, &settings.peer_options, &self.urls).await;
            let conflict = survey.reports().find_map(|report| match report {
                NodeReport::Empty(_) => None,
                NodeReport::Waiting(other) | NodeReport::Running(other) => {
                    find_conflict(&own, log_end, other)
                }
            });
            if let Some(conflict) = conflict {
                // Let the nodes that are waiting for this one see the conflict too.
                settings.wait(runtime, settings.election_timeout).await?;
                break Err(self.error(&own, conflict, &survey));
            }
            if !is_restored || !survey.probes.contains(&None) {
                break Ok(());
            }

            let SettingNames { join, initial_members, .. } = self.names;
            log.waits(format!(
                "this directory was restored as the only member, so all nodes of {join} must \
                 respond first: start them with empty directories, or restore each with \
                 {initial_members} ({survey})"
            ));
            settings.wait(runtime, poll_interval(settings.election_timeout)).await?;
        };
        port.close().await;
        result
    }

    /// Stops the node if a running node conflicts with it. One that is still waiting gives way.
    pub async fn while_running<R: Send + 'static>(self, node: Arc<NodeHandle<R>>) {
        while !node.replica.has_ended() {
            let survey = Survey::take(&node.runtime, &node.peer_options, &self.urls).await;
            let log_end = node.replica.status().last.index;
            let own = node.view();
            if !is_sole_voter(&own.membership, node.member) {
                return;
            }

            let conflict = survey.reports().find_map(|report| match report {
                NodeReport::Empty(_) | NodeReport::Waiting(_) => None,
                NodeReport::Running(other) => find_conflict(&own, log_end, other),
            });
            if let Some(conflict) = conflict {
                let error = self.error(&own, conflict, &survey);
                tracing::error!(%error, "stopping: another node contradicts this one");
                return node.replica.stop_because(Ending::Conflict(Arc::new(error)));
            }
            node.sleep(node.election_timeout).await;
        }
    }

    fn error(&self, own: &ClusterView, conflict: Conflict, survey: &Survey) -> StartError {
        let SettingNames { join, initial_members, .. } = self.names;
        let why = match conflict {
            Conflict::OtherCluster => format!(
                "{join} leads to another cluster, as after a restore without {initial_members}"
            ),
            Conflict::ForcedElsewhere => "a new cluster was forced from another member".to_owned(),
            Conflict::Outdated => "the directory is outdated: that cluster has moved on".to_owned(),
        };
        StartError::NotAdmitted(format!(
            "{} holds the only voter of cluster {:x}, but {why} ({survey}). Keep the data of one \
             cluster, and start the other nodes with empty directories",
            self.data_dir.display(),
            own.lineage.cluster
        ))
    }
}
