//! Keeps a sole voter from serving beside the cluster that it is meant to be in.
//!
//! A sole voter elects itself and acknowledges writes without asking anybody. But its directory may
//! be a copy from before the cluster grew, or come from a restore or a first start that lacked the
//! list of members. So if [`Builder::join`](crate::Builder::join) names other nodes, it compares
//! itself with them: before it starts, and afterwards for as long as it is the only voter. A forced
//! member also looks at the members that it has abandoned, in case one of them was forced too.

use std::sync::Arc;

use balsa_raft_core::{Index, Membership, NodeId, StopReason};
use balsa_raft_driver::join::{Conflict, find_conflict};
use balsa_raft_net::{ClusterView, NodeReport, PeerClient};

use super::checks::dismiss;
use super::port::PeerPort;
use super::survey::{Survey, WaitLog, may_share_join_url, poll_interval};
use crate::directory::DataDir;
use crate::environment::Executor;
use crate::error::NodeError;
use crate::error::StartError;
use crate::identity::ClusterRecord;
use crate::replica::ReplicaHandle;
use crate::settings::{SettingNames, Settings};

/// Whether a member is a quorum by itself.
pub fn is_sole_voter(membership: &Membership, member: NodeId) -> bool {
    membership.voters.contains(&member) && membership.has_quorum(|id| id == member)
}

/// Compares a sole voter with the other nodes that it knows of.
pub struct SoleVoterCheck {
    /// The nodes that should be in this one's cluster.
    expected_urls: Vec<String>,
    /// The members that a force has removed. Their machines may run another cluster by now.
    abandoned_urls: Vec<String>,
    peers: PeerClient,
    data_dir: DataDir,
    names: &'static SettingNames,
}

/// What was found at the URLs of a [`SoleVoterCheck`].
struct Others {
    expected: Survey,
    abandoned: Survey,
}

/// What a conflict means for a sole voter.
enum Verdict {
    /// Its data is outdated, so it must never run again.
    Dismissed(StopReason),
    /// The operator must choose between the two nodes.
    Undecided(StartError),
}

impl SoleVoterCheck {
    /// `None` if the member is not the only voter, or knows of no other node.
    pub fn new(
        settings: &Settings,
        record: &ClusterRecord,
        membership: &Membership,
        member: NodeId,
    ) -> Option<SoleVoterCheck> {
        let mut expected_urls = settings.other_join_urls();
        expected_urls.retain(|url| !record.abandoned_urls.contains(url));
        let knows_others = !expected_urls.is_empty() || !record.abandoned_urls.is_empty();
        let applies = knows_others && is_sole_voter(membership, member);
        applies.then(|| SoleVoterCheck {
            expected_urls,
            abandoned_urls: record.abandoned_urls.clone(),
            peers: settings.peer_client(),
            data_dir: settings.data_dir.clone(),
            names: settings.names,
        })
    }

    /// Fails if another node conflicts with this one, whose log ends at `log_end`.
    ///
    /// Silence is usually no obstacle, since the others may be gone for good. But a directory that
    /// `is_restored` waits for them: they may have been restored as sole voters too.
    pub async fn before_start(
        &self,
        runtime: &Executor,
        settings: &Settings,
        own: ClusterView,
        log_end: Index,
        is_restored: bool,
    ) -> Result<(), StartError> {
        let port = PeerPort::waiting(runtime, settings, NodeReport::Waiting(own.clone())).await?;
        if may_share_join_url(settings) {
            // The node could take its own response for that of the others.
            port.close().await?;
        }

        let mut log = WaitLog::default();
        let result = loop {
            let others = self.survey(runtime).await;

            match self.judge(&own, log_end, &others, any_view) {
                Some(Verdict::Dismissed(reason)) => break Err(dismiss(settings, reason)),
                Some(Verdict::Undecided(error)) => {
                    // Let the nodes that are waiting for this one see the conflict too.
                    settings.wait(runtime, settings.election_timeout).await?;
                    break Err(error);
                }
                None if is_restored && others.expected.probes.contains(&None) => {}
                None => break Ok(()),
            }

            let SettingNames { join, initial_members, .. } = self.names;
            log.waits(format!(
                "this directory was restored as the only member, so all nodes of {join} must \
                 respond first: list one URL for each and start them with empty directories, or \
                 restore each with {initial_members} ({})",
                others.expected
            ));
            settings.wait(runtime, poll_interval(settings.election_timeout)).await?;
        };
        port.close().await?;
        result
    }

    /// Stops the node if a running node conflicts with it. One that is still waiting gives way.
    /// Returns once there is another voter, whose consent shows that this is the right cluster.
    pub async fn while_running<R: Send + 'static>(self, node: Arc<ReplicaHandle<R>>) {
        while !node.workers.has_ended() {
            let others = self.survey(&node.runtime).await;
            let log_end = node.workers.status().last.index;
            let own = node.view();
            if !is_sole_voter(&own.membership, node.member) {
                return;
            }

            match self.judge(&own, log_end, &others, running_view) {
                Some(Verdict::Dismissed(reason)) => {
                    node.workers.stop_because(NodeError::Dismissed(reason))
                }
                Some(Verdict::Undecided(error)) => {
                    tracing::error!(%error, "stopping: another node contradicts this one");
                    node.workers.stop_because(NodeError::Conflict(Arc::new(error)));
                }
                None => node.sleep(node.election_timeout).await,
            }
        }
    }

    async fn survey(&self, runtime: &Executor) -> Others {
        let (expected, abandoned) = tokio::join!(
            Survey::take(runtime, &self.peers, &self.expected_urls),
            Survey::take(runtime, &self.peers, &self.abandoned_urls)
        );
        Others { expected, abandoned }
    }

    /// Looks for a conflict among the reports for which `view` returns something.
    fn judge(
        &self,
        own: &ClusterView,
        log_end: Index,
        others: &Others,
        view: fn(&NodeReport) -> Option<&ClusterView>,
    ) -> Option<Verdict> {
        let conflict = |report| find_conflict(own, log_end, view(report)?);
        let (conflict, survey) = match others.expected.reports().find_map(conflict) {
            Some(conflict) => (conflict, &others.expected),
            None => {
                let mut conflicts = others.abandoned.reports().filter_map(conflict);
                (conflicts.find(|conflict| *conflict != Conflict::OtherCluster)?, &others.abandoned)
            }
        };

        let SettingNames { join, initial_members, .. } = self.names;
        let why = match conflict {
            Conflict::Superseded => return Some(Verdict::Dismissed(StopReason::Superseded)),
            Conflict::Outdated => return Some(Verdict::Dismissed(StopReason::RolledBack)),
            Conflict::ForcedTwice => "a new cluster was forced from another member too".to_owned(),
            Conflict::SameMember => format!(
                "another node is the same member, as after a restore without {initial_members}"
            ),
            Conflict::OtherCluster => format!(
                "{join} leads to another cluster, as after a restore without {initial_members}"
            ),
        };
        Some(Verdict::Undecided(StartError::NotAdmitted(format!(
            "{} holds the only voter of cluster {:x}, but {why} ({survey}). Keep the data of one \
             cluster, and start the other nodes with empty directories",
            self.data_dir.display(),
            own.lineage.cluster
        ))))
    }
}

fn any_view(report: &NodeReport) -> Option<&ClusterView> {
    match report {
        NodeReport::Waiting(view) | NodeReport::Running(view) => Some(view),
        NodeReport::Empty(_) => None,
    }
}

fn running_view(report: &NodeReport) -> Option<&ClusterView> {
    match report {
        NodeReport::Running(view) => Some(view),
        NodeReport::Empty(_) | NodeReport::Waiting(_) => None,
    }
}
