//! Keeps a node that wrongly believes that it is the only voter from running as a second cluster.
//!
//! A sole voter elects itself and acknowledges writes without asking any other node. That is
//! dangerous if it is a sole voter only by mistake. Its directory may be a copy from before the
//! cluster grew, or come from a restore or a first start that lacked the list of members. A sole
//! voter therefore compares itself with these nodes:
//!
//! - The other nodes in [`join`](crate::config::ClusterConfig::join). It checks them before it
//!   starts, and afterwards for as long as it is the only voter.
//! - The members that it removed when it forced a new cluster, in case one of them has forced a new
//!   cluster too.
//! - Its learners. Before it starts, it checks that they have not committed more entries than it
//!   has.

use std::sync::Arc;

use balsa_raft_core::{Index, Membership, NodeId, StopReason};
use balsa_raft_net::{ClusterView, NodeReport, PeerClient};

use super::decision::Verdict;
use super::open::Member;
use super::port::PeerPort;
use crate::directory::DataDir;
use crate::environment::Executor;
use crate::error::{AdmissionError, NodeError, Rival, StartError};
use crate::identity::ClusterRecord;
use crate::joining::survey::{Survey, WaitLog, may_share_join_url, poll_interval};
use crate::joining::{Conflict, find_conflict};
use crate::membership;
use crate::replica::ReplicaHandle;
use crate::settings::{SettingNames, Settings};

/// Whether a member is a quorum by itself.
pub(crate) fn is_sole_voter(membership: &Membership, member: NodeId) -> bool {
    membership.voters.contains(&member) && membership.has_quorum(|id| id == member)
}

/// Checks that no other node conflicts with this one, if it is the only voter.
pub(crate) async fn check_before_start(
    runtime: &Executor,
    settings: &Settings,
    member: &Member,
) -> Result<Verdict, StartError> {
    let membership = member.recovered.log.membership();
    if is_sole_voter(membership, member.identity.node)
        && lags_a_learner(runtime, settings, member).await
    {
        return Ok(Verdict::Dismissed(StopReason::RolledBack));
    }

    match SoleVoterCheck::new(settings, &member.record, membership, member.identity.node) {
        Some(check) => check.before_start(runtime, settings, member).await,
        None => Ok(Verdict::Passed),
    }
}

/// Compares a sole voter with the other nodes that it knows of.
pub(crate) struct SoleVoterCheck {
    /// The URLs of the nodes that should be in this node's cluster.
    expected_urls: Vec<String>,
    /// The URLs of the members that were removed when a new cluster was forced. Their machines may
    /// legitimately run an unrelated cluster by now.
    abandoned_urls: Vec<String>,
    peers: PeerClient,
    data_dir: DataDir,
    names: &'static SettingNames,
}

/// The responses of the nodes that a [`SoleVoterCheck`] has probed.
struct Others {
    expected: Survey,
    abandoned: Survey,
}

impl SoleVoterCheck {
    /// Returns `None` if no check is needed: the member is not the only voter, or knows of no other
    /// node.
    pub(crate) fn new(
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

    /// Looks for a conflicting node before the start.
    ///
    /// Nodes that do not respond are normally ignored, because they may be gone for good. But a
    /// freshly restored member waits for all expected nodes to respond, because they may have been
    /// restored as sole voters too.
    async fn before_start(
        &self,
        runtime: &Executor,
        settings: &Settings,
        member: &Member,
    ) -> Result<Verdict, StartError> {
        let recovered = &member.recovered;
        let log_end = recovered.log.last().index;
        // Treat a member that has never voted or appended an entry as freshly restored. Unlike a
        // marker file, this test also recognizes a directory that another program has restored.
        let is_restored =
            recovered.hard_state.vote.is_none() && log_end == recovered.log.base().index;
        let own = own_view(member);

        let port =
            PeerPort::waiting(runtime, settings, NodeReport::Waiting(own.clone()), drop).await?;
        if may_share_join_url(settings) {
            // The join URL may lead back to this node, which would mistake its own response for a
            // peer's.
            port.close().await?;
        }

        let mut log = WaitLog::default();
        let result = loop {
            let others = self.survey(runtime).await;

            match self.judge(&own, log_end, &others, any_view) {
                Ok(Some(reason)) => break Ok(Verdict::Dismissed(reason)),
                Err(error) => {
                    // Keep responding for a moment, so that nodes that are waiting to start see the
                    // conflict too.
                    settings.wait(runtime, settings.raft.election_timeout).await?;
                    break Err(error);
                }
                Ok(None) if is_restored && others.expected.probes.contains(&None) => {}
                Ok(None) => break Ok(Verdict::Passed),
            }

            let SettingNames { join, initial_members, .. } = self.names;
            log.waits(format!(
                "this directory was restored as the only member, so all nodes of {join} must \
                 respond first. List one URL for each node, and start the other nodes with empty \
                 directories. Alternatively, restore every node with {initial_members} ({})",
                others.expected
            ));
            settings.wait(runtime, poll_interval(settings.raft.election_timeout)).await?;
        };
        port.close().await?;
        result
    }

    /// Keeps looking for conflicts after the start, and stops this node if it conflicts with
    /// another running node.
    ///
    /// Nodes that are still waiting to start are ignored, because their own check makes them fail.
    /// The task returns once a second voter has joined, which shows that this is the intended
    /// cluster.
    pub(crate) async fn while_running<R: Send + 'static>(self, node: Arc<ReplicaHandle<R>>) {
        while !node.workers.has_ended() {
            let others = self.survey(&node.runtime).await;
            let log_end = node.workers.status().last.index;
            let own = node.view();
            if !is_sole_voter(&own.membership, node.member) {
                return;
            }

            match self.judge(&own, log_end, &others, running_view) {
                Ok(Some(reason)) => node.workers.stop_because(NodeError::Dismissed(reason)),
                Err(error) => {
                    let why = error.explain(self.names);
                    tracing::error!(
                        error = why,
                        "stopping: this node is the only voter, but conflicts with another node"
                    );
                    node.workers.stop_because(NodeError::Conflict(Arc::new(error)));
                }
                Ok(None) => node.sleep(node.election_timeout).await,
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

    /// Looks for a conflict between this node and the `others`. `view` extracts a node's view of
    /// its cluster from its report, or returns `None` to skip that node.
    ///
    /// Returns a reason if this member is provably outdated and must never run again. Returns an
    /// error if an operator must decide which of the two nodes to keep.
    fn judge(
        &self,
        own: &ClusterView,
        log_end: Index,
        others: &Others,
        view: fn(&NodeReport) -> Option<&ClusterView>,
    ) -> Result<Option<StopReason>, StartError> {
        let conflict = |report| find_conflict(own, log_end, view(report)?);
        let (conflict, survey) = match others.expected.reports().find_map(conflict) {
            Some(conflict) => (Some(conflict), &others.expected),
            None => {
                let mut conflicts = others.abandoned.reports().filter_map(conflict);
                (conflicts.find(|conflict| *conflict != Conflict::OtherCluster), &others.abandoned)
            }
        };

        let rival = match conflict {
            None => return Ok(None),
            Some(Conflict::Superseded) => return Ok(Some(StopReason::Superseded)),
            Some(Conflict::Outdated) => return Ok(Some(StopReason::RolledBack)),
            Some(Conflict::ForcedTwice) => Rival::Forced,
            Some(Conflict::SameMember) => Rival::SameMember,
            Some(Conflict::OtherCluster) => Rival::OtherCluster,
        };
        let directory = self.data_dir.display().to_string();
        let cluster = own.lineage.cluster;
        let survey = survey.to_string();
        Err(AdmissionError::SecondCluster { directory, cluster, rival, survey }.into())
    }
}

/// Whether a learner has committed entries that this sole voter lacks, which proves that the
/// voter's directory was rolled back.
///
/// No other check would catch this. The voter would elect itself for a term that it has used
/// before, and the learner would mistake the new entries for the ones that it already has.
async fn lags_a_learner(runtime: &Executor, settings: &Settings, member: &Member) -> bool {
    let own = own_view(member);
    let log_end = member.recovered.log.last().index;
    let mut learners = membership::members(&own.membership);
    learners.retain(|id, _| own.membership.is_learner(*id));

    let urls: Vec<_> = learners.values().flat_map(|learner| learner.peer_urls.clone()).collect();
    let survey = Survey::take(runtime, &settings.peer_client(), &urls).await;
    survey.reports().filter_map(running_view).any(|view| {
        learners.contains_key(&view.responder)
            && find_conflict(&own, log_end, view) == Some(Conflict::Outdated)
    })
}

/// Builds a member's view of its cluster from its log, for use before the member has started.
pub(super) fn own_view(member: &Member) -> ClusterView {
    let Member { identity, record, recovered, .. } = member;
    ClusterView {
        lineage: identity.lineage,
        token: record.token.clone(),
        responder: identity.node,
        incarnation: identity.incarnation,
        commit: recovered.committed.min(recovered.log.last().index),
        membership: recovered.log.membership().clone(),
        membership_index: recovered.log.membership_index(),
        members: Vec::new(),
        is_restored: record.is_restored,
        has_leader: false,
    }
}

fn any_view(report: &NodeReport) -> Option<&ClusterView> {
    match report {
        NodeReport::Waiting(view) | NodeReport::Running(view) => Some(view),
        NodeReport::Empty(_) | NodeReport::ReadReplica(_) => None,
    }
}

fn running_view(report: &NodeReport) -> Option<&ClusterView> {
    match report {
        NodeReport::Running(view) => Some(view),
        NodeReport::Empty(_) | NodeReport::Waiting(_) | NodeReport::ReadReplica(_) => None,
    }
}
