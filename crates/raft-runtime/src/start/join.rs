//! The I/O for [`join`](crate::config::ClusterConfig::join) and
//! [`relocate`](crate::config::ClusterConfig::relocate). The decisions are in [`crate::joining`].
//!
//! ```text
//!   find_owner          empty directory: probe the given addresses until there is a cluster
//!   JoinTask::admit     before the replica starts: ask until this node is a member at its address
//!   JoinTask::finish    in the background: ask until it is a voter or a read replica
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Index, Membership, NodeId, RoleName, SnapshotMeta, StopReason, Time};
use balsa_raft_net::{
    ClusterView, EmptyNode, Epoch, HandshakeError, JoinRequest, JoinResponse, JoinStatus,
    MemberStatus, NodeReport, PeerAddress, PeerError, ReplicaProgress, Target, member_label,
};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::decision::{Phase, Verdict};
use super::initial_state::{self, Availability};
use super::open::Member;
use super::port::PeerPort;
use super::rejoin::Instance;
use super::sole_voter::is_sole_voter;
use crate::damage::{delete_replaced_member, has_replaced_member};
use crate::directory::{Owner, SET_ASIDE};
use crate::environment::Executor;
use crate::error::{AdmissionError, JoinError, NodeError, StartError};
use crate::identity::{ClusterRecord, announce_id, dismissal};
use crate::joining::credential::Applicant;
use crate::joining::survey::{Callers, Survey, WaitLog, may_share_join_url, poll_interval};
use crate::joining::{
    AddressError, Discovery, JoinAction, Joiner, ReplicaView, VotersFate, find_cluster,
    find_voters_fate,
};
use crate::membership::{self, InitialMember};
use crate::replica::ReplicaHandle;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;

const BEGUN_EMPTY: &str = "the voters have started a new, empty cluster. Restart them with their \
    old disks, or restore them, for example from a backup of this replica. If the new cluster is \
    intended, start this replica with an empty directory";
const FOREIGN: &str = "the voters now have another cluster token or application. If they are the right \
    cluster, give this replica their token";

/// Waits until there is a cluster to join, or until this node may bootstrap one. Returns the member
/// and the cluster that will own the new data directory.
pub(crate) async fn find_owner(
    threads: &NodeRuntime,
    settings: &Settings,
) -> Result<(Owner, ClusterRecord), StartError> {
    let runtime = &threads.handle();
    let node = EmptyNode {
        application: settings.application,
        token: settings.cluster.token.clone(),
        id: announce_id(settings)?,
        name: settings.name.clone(),
        peer_urls: settings.cluster.addresses.clone(),
        is_read_replica: settings.cluster.read_replica,
    };
    let may_bootstrap = settings.is_bootstrap_member();
    let report = NodeReport::Empty(node.clone());
    // A node that is replacing a damaged member still has that member's data. It does not report
    // itself as empty, so that the other nodes cannot bootstrap a new cluster.
    let is_repairing = has_replaced_member(&settings.data_dir);
    let callers = Arc::new(Callers::default());
    let port = if is_repairing {
        PeerPort::bind(runtime, settings).await?
    } else {
        let callers = Arc::clone(&callers);
        let environment = settings.runtime.environment.clone();
        let on_call = move |caller| callers.record(caller, environment.now());
        PeerPort::waiting(runtime, settings, report.clone(), on_call).await?
    };

    let mut log = WaitLog::default();
    let found = loop {
        let survey =
            Survey::take_with_voters(runtime, &settings.peer_client(), &settings.cluster.join)
                .await;
        // The only join URL may be a DNS name for all members, and this node has reached only
        // itself. That could go on for as long as it listens, so close the port and try again.
        if may_share_join_url(settings) && survey.reports().eq([&report]) {
            port.close().await?;
            settings.wait(runtime, poll_interval(settings.raft.election_timeout)).await?;
            continue;
        }

        let callers = callers.recent(settings.runtime.environment.now());
        match find_cluster(&node, may_bootstrap, &survey.probes) {
            Discovery::Join { cluster, member } => break Ok(join(cluster, member)),
            Discovery::Bootstrap(voters) => {
                match initial_state::fetch(threads, settings, node.id, callers).await {
                    Ok(Availability::Ready) => {
                        break Ok((bootstrap(node.id, &voters), ClusterRecord::new(settings)));
                    }
                    Ok(Availability::Pending(why)) => {
                        if log.is_due(&why) {
                            tracing::warn!(why, "waiting to restore the cluster");
                        }
                    }
                    Err(error) => break Err(error),
                }
            }
            Discovery::Mistake(mistake) => break Err(error(settings, mistake, &survey)),
            Discovery::NotFound if is_repairing => log.waits(format!(
                "found no cluster, and {SET_ASIDE} may hold the last copy of the cluster's data. \
                 If the other members are lost, rescue that directory, or move it away and restart \
                 this node: {survey}"
            )),
            Discovery::NotFound if may_bootstrap && may_share_join_url(settings) => {
                break Err(error(settings, AddressError::NotOneUrlEach, &survey));
            }
            Discovery::NotFound => match &settings.cluster.bootstrap_member {
                Some(name) if !may_bootstrap => log.waits(format!(
                    "found no cluster: {survey}. To see why no cluster is bootstrapped, read the \
                     log of {name:?}"
                )),
                _ => log.waits(format!("found no cluster: {survey}")),
            },
            Discovery::Ambiguous => log.waits(format!("there are several clusters: {survey}")),
        }
        settings.wait(runtime, poll_interval(settings.raft.election_timeout)).await?;
    };
    port.close().await?;
    found
}

fn join(cluster: &ClusterView, node: NodeId) -> (Owner, ClusterRecord) {
    let is_initial_voter = cluster.membership.voters.contains(&node);
    // An initial voter can take the membership from the response only if it is still the initial
    // one. Any later membership is a log entry, which the node will get from the leader.
    let bootstrap = if is_initial_voter && cluster.membership_index == Index::ZERO {
        SnapshotMeta::bootstrap(cluster.membership.clone())
    } else {
        SnapshotMeta::default()
    };
    let owner = Owner { node, cluster: cluster.lineage.cluster, bootstrap };
    (owner, ClusterRecord { is_initial_voter, ..ClusterRecord::joining(cluster) })
}

/// Creates the ids and the initial membership of a new cluster of `voters`.
///
/// The cluster id is derived from the voters' random member ids, so it differs from the id of any
/// earlier cluster at the same addresses.
fn bootstrap(node: NodeId, voters: &[&EmptyNode]) -> Owner {
    tracing::warn!(voters = voters.len(), "all voters have empty directories: forming a cluster");
    balsa_raft_core::planted!(BootstrapsAsOnlyVoter, let voters = planted::only(node, voters));
    let ids = voters.iter().map(|voter| voter.id);
    let members: Vec<InitialMember> = voters
        .iter()
        .map(|voter| InitialMember { name: voter.name.clone(), peer_urls: voter.peer_urls.clone() })
        .collect();
    let cluster = membership::cluster_id(ids.clone());
    Owner { node, cluster, bootstrap: membership::bootstrap_with_ids(ids.zip(&members)) }
}

fn error(settings: &Settings, mistake: AddressError, survey: &Survey) -> StartError {
    let survey = survey.to_string();
    StartError::Join(match mistake {
        AddressError::OtherApplication(found) => {
            JoinError::OtherApplication { found, expected: settings.application, survey }
        }
        AddressError::OtherToken => JoinError::OtherToken { survey },
        AddressError::NotOneUrlEach => {
            JoinError::NotOneUrlEach { advertised: settings.cluster.addresses.clone(), survey }
        }
    })
}

/// Decides from the leader's response whether a starting read replica must delete its data or set
/// it aside. Returns `None` if the response calls for neither.
fn judge_read_replica(
    settings: &Settings,
    response: Option<JoinStatus>,
) -> Result<Option<Verdict>, StartError> {
    let verdict = match (response, dismissal(&settings.data_dir)?) {
        (Some(JoinStatus::Diverged), _)
        | (
            Some(JoinStatus::ReadReplica | JoinStatus::Evicted),
            Some(StopReason::Forked | StopReason::Diverged),
        ) => Verdict::Diverged,
        // These responses confirm that the leader has all of the replica's entries, so the replica
        // can safely delete its data.
        (Some(JoinStatus::Evicted | JoinStatus::RolledBack), _)
        | (Some(JoinStatus::ReadReplica), Some(_)) => Verdict::Evicted,
        _ => return Ok(None),
    };

    // The node cannot empty a custom snapshot store, and a new member must not inherit the old
    // snapshots. So the replica stops instead of joining again.
    if settings.storage.snapshot_store.is_some() {
        let reason =
            if verdict == Verdict::Diverged { StopReason::Diverged } else { StopReason::Removed };
        return Ok(Some(Verdict::Dismissed(reason)));
    }
    if verdict == Verdict::Evicted {
        tracing::warn!(
            "this read replica was evicted or rolled back: it deletes its data and joins again"
        );
    }
    Ok(Some(verdict))
}

/// The task that asks the leader to accept this node at its current address, as a voter or as a
/// read replica.
pub(crate) struct JoinTask {
    request: JoinRequest,
    joiner: Joiner,
    /// The configured join URLs. If there are none, the node only updates its address, and does not
    /// ask to be promoted.
    join_urls: Vec<String>,
    /// The cluster token from the settings, which the node would present if it had to join under a
    /// new id.
    configured_token: String,
    /// The last membership in this node's log.
    membership: Membership,
    /// Whether the node may still give up its member id. This is true if it has no data and is not
    /// an initial voter, so that the cluster does not depend on it.
    is_dispensable: bool,
    /// Whether a peer rejected the last request because a new cluster was forced in a later epoch.
    is_superseded: bool,
    /// The epoch of a cluster that was forced by mistake, which does not stop this node; see
    /// [`ClusterRecord::outlived`].
    outlived: Epoch,
    /// The error for each address that did not respond to the last request.
    errors: String,
    /// The URLs at which to look for the leader.
    urls: BTreeSet<String>,
    /// The members whose recorded URLs are known to be outdated.
    relocated: Vec<InitialMember>,
    /// The instance id, if it has yet to be recorded on disk. It is recorded when a leader first
    /// confirms that this node is a member.
    unconfirmed_instance: Option<Instance>,
    applicant: Applicant,
    /// What the operator can do if the cluster demands a credential.
    credential_remedy: String,
    election_timeout: Duration,
    began: Instant,
    log: WaitLog,
    remedy_log: WaitLog,
}

impl JoinTask {
    pub(crate) fn new(settings: &Settings, member: &Member) -> JoinTask {
        let Member { identity, record, recovered, .. } = member;
        let log = &recovered.log;
        let sorted = |urls: &[String]| Vec::from_iter(BTreeSet::from_iter(urls.iter().cloned()));
        let peer_urls = sorted(&settings.cluster.addresses);
        let members = membership::members(log.membership());
        let recorded = members.get(&identity.node).map(|own| own.peer_urls.clone());
        let is_own = |listed: &InitialMember| {
            listed.name == settings.name && sorted(&listed.peer_urls) == peer_urls
        };
        let is_relocated = settings.cluster.relocate.iter().any(is_own);
        let is_at_recorded_address = recorded.as_ref() == Some(&peer_urls);

        let may_run_unconfirmed = is_at_recorded_address
            || is_relocated
            || is_sole_voter(log.membership(), identity.node)
            || (record.is_initial_voter && recorded.is_none());
        // A dismissed read replica must wait for the leader, which decides whether its data is
        // deleted or set aside.
        let may_run_unconfirmed = may_run_unconfirmed && member.phase != Phase::DismissedReplica;

        let relocated_urls = settings.cluster.relocate.iter().flat_map(|member| &member.peer_urls);
        let mut urls: BTreeSet<_> = relocated_urls.chain(&settings.cluster.join).cloned().collect();
        // Use the URLs in the log only if the node is still at its recorded address. At a new
        // address, the directory may be a clone in another installation. Through those URLs it
        // would reach the original cluster, and take the original member's place as soon as that
        // member restarts.
        if is_at_recorded_address {
            let may_lead = members.iter().filter(|(id, _)| !log.membership().is_read_replica(**id));
            urls.extend(may_lead.flat_map(|(_, member)| member.peer_urls.clone()));
        }

        let log_end = log.last().index;
        let mut progress = ReplicaProgress::default();
        if settings.cluster.read_replica {
            progress.history = log.membership().history_mark(identity.node, log_end);
            progress.term = recovered.hard_state.term;
        }

        JoinTask {
            request: JoinRequest {
                lineage: identity.lineage,
                token: record.presented_token(settings),
                log_end: Some(log_end),
                member: identity.node,
                storage_id: identity.storage_id,
                name: settings.name.clone(),
                peer_urls,
                is_read_replica: settings.cluster.read_replica,
                wants_vote: false,
                is_relocated,
                replaces: None,
                progress,
                proof: Some(Bytes::new()),
            },
            joiner: Joiner::new(settings.raft.election_timeout, may_run_unconfirmed),
            join_urls: settings.cluster.join.clone(),
            configured_token: settings.cluster.token.clone(),
            membership: log.membership().clone(),
            is_dispensable: log_end == Index::ZERO
                && members.is_empty()
                && !record.is_initial_voter,
            is_superseded: false,
            outlived: record.outlived,
            relocated: settings.cluster.relocate.clone(),
            unconfirmed_instance: Instance::new(settings),
            errors: String::new(),
            urls,
            applicant: Applicant::new(settings),
            credential_remedy: settings.credential_remedy(),
            election_timeout: settings.raft.election_timeout,
            began: Instant::now(),
            log: WaitLog::default(),
            remedy_log: WaitLog::default(),
        }
    }

    /// Repeats the join request until this node may start, or is rejected.
    pub(crate) async fn admit(
        &mut self,
        runtime: &Executor,
        settings: &Settings,
    ) -> Result<Verdict, StartError> {
        tracing::debug!(member = format!("{:x}", self.request.member), "asking to join");
        loop {
            let response = self.ask(runtime).await;
            if self.request.is_read_replica
                && let Some(verdict) = judge_read_replica(settings, response)?
            {
                return Ok(verdict);
            }
            if response.is_none() && self.is_superseded && !self.request.is_read_replica {
                return Ok(Verdict::Dismissed(StopReason::Superseded));
            }
            self.confirm_instance(runtime, response).await;
            match self.on_response(response) {
                JoinAction::Run | JoinAction::Done => return Ok(Verdict::Passed),
                JoinAction::Fail(JoinStatus::Removed) => {
                    return Ok(Verdict::Dismissed(StopReason::Removed));
                }
                JoinAction::Fail(JoinStatus::RolledBack) => {
                    return Ok(Verdict::Dismissed(StopReason::RolledBack));
                }
                JoinAction::Fail(why) => return Err(self.rejection(why)),
                JoinAction::Wait => {
                    settings.wait(runtime, poll_interval(self.election_timeout)).await?
                }
            }

            if self.is_dispensable && response.is_none() {
                return Ok(Verdict::Abandoned);
            }

            let has_no_leader = matches!(response, None | Some(JoinStatus::NotLeader));
            if has_no_leader
                && !self.is_dispensable
                && !self.request.is_read_replica
                && self.log.is_fresh
            {
                tracing::warn!(
                    "no leader has responded: if most members have new addresses, see {}. If you \
                     copied their directories to make a second cluster, restore a backup instead",
                    settings.names.relocate
                );
            }
        }
    }

    /// Repeats the join request until this node is a voter or a read replica. Stops the node if
    /// another process turns out to be running as the same member.
    pub(crate) async fn finish<R: Send + 'static>(mut self, node: Arc<ReplicaHandle<R>>) {
        self.request.log_end = None;
        if node.is_read_replica() {
            tokio::join!(delete_replaced_member(&node), self.follow_voters(&node));
            return;
        }

        while !node.workers.has_ended() {
            // A learner has caught up if it applies all committed entries within an election
            // timeout (Raft thesis, section 4.2.1).
            let is_current = node.workers.read_index(self.election_timeout).await.is_ok();
            self.request.wants_vote = !self.join_urls.is_empty() && is_current;

            let role = node.workers.leadership().borrow().role;
            let response = match role {
                // A leader handles its own request. It sets `is_relocated` to skip the wait for its
                // old address to fall silent, because a leader never counts as silent.
                RoleName::Leader => {
                    let token = node.admission.token.clone();
                    let own = JoinRequest { token, is_relocated: true, ..self.request.clone() };
                    Some(node.join_as_leader(own).await)
                }
                _ => match self.ask_leader(&node).await {
                    None | Some(JoinStatus::NotLeader) => self.ask(&node.runtime).await,
                    response => response,
                },
            };
            self.confirm_instance(&node.runtime, response).await;
            match self.on_response(response) {
                JoinAction::Done => return delete_replaced_member(&node).await,
                JoinAction::Run
                    if self.join_urls.is_empty() && response == Some(JoinStatus::Learner) =>
                {
                    return;
                }
                // No need to stop the node here: the transport also learns of the removal, and
                // reports it.
                JoinAction::Fail(JoinStatus::Removed) => return,
                JoinAction::Fail(why) => {
                    tracing::error!(%why, "stopping: this node is not a member");
                    return node
                        .workers
                        .stop_because(NodeError::Conflict(Arc::new(self.rejection(why))));
                }
                JoinAction::Run | JoinAction::Wait => {
                    node.sleep(poll_interval(self.election_timeout)).await
                }
            }
        }
    }

    /// Keeps a read replica registered with the leader. Stops the node if it was evicted or its
    /// history has diverged.
    ///
    /// The replica repeats its join request until a leader confirms it, and again whenever it loses
    /// the leader.
    async fn follow_voters<R: Send + 'static>(&mut self, node: &ReplicaHandle<R>) {
        let mut is_confirmed = false;
        while !node.has_ended() {
            if !is_confirmed || node.leadership().borrow().leader.is_none() {
                let status = node.status();
                self.request.progress = ReplicaProgress {
                    history: status.membership.history_mark(node.member, status.last.index),
                    term: status.hard_state.term,
                    state_version: node.admission.records.state_version(),
                };
                self.learn_voters(&status.membership);
                self.membership = status.membership;

                let response = match self.ask_leader(node).await {
                    None | Some(JoinStatus::NotLeader | JoinStatus::UnknownMember) => {
                        self.ask(&node.runtime).await
                    }
                    response => response,
                };
                let error = match self.on_response(response) {
                    JoinAction::Fail(JoinStatus::Diverged) => {
                        Some(NodeError::Dismissed(StopReason::Diverged))
                    }
                    JoinAction::Fail(JoinStatus::Evicted | JoinStatus::Removed) => {
                        Some(NodeError::Dismissed(StopReason::Removed))
                    }
                    JoinAction::Fail(why) => {
                        Some(NodeError::Conflict(Arc::new(self.rejection(why))))
                    }
                    JoinAction::Done | JoinAction::Run | JoinAction::Wait => None,
                };
                if let Some(error) = error {
                    return node.workers.stop_because(error);
                }
                is_confirmed = response == Some(JoinStatus::ReadReplica);
            }
            node.sleep(self.election_timeout).await;
        }
    }

    /// Adds the voters' current URLs to the addresses at which to look for the leader. All voters
    /// may have moved since this node started.
    fn learn_voters(&mut self, membership: &Membership) {
        let members = membership::members(membership).into_iter();
        let voters = members.filter(|(id, _)| membership.is_voter(*id));
        self.urls.extend(voters.flat_map(|(_, voter)| voter.peer_urls));
    }

    /// Sends the join request and returns the leader's response; `None` if no member responds.
    ///
    /// If no leader recognizes a read replica, this also checks whether the voters now run a
    /// different cluster, for example after a restore.
    async fn ask(&mut self, runtime: &Executor) -> Option<JoinStatus> {
        let response = self.ask_all(runtime).await;
        let is_unknown = response == Some(JoinStatus::UnknownMember);
        let is_lost = is_unknown || matches!(response, None | Some(JoinStatus::NotLeader));
        if !self.request.is_read_replica || !is_lost {
            return response;
        }

        let survey =
            Survey::take_with_voters(runtime, &self.applicant.peers, &self.join_urls).await;
        let own = ReplicaView {
            member: self.request.member,
            lineage: self.request.lineage,
            token: &self.configured_token,
            membership: &self.membership,
            is_unknown,
        };
        let remedy = match find_voters_fate(own, &survey.probes) {
            VotersFate::Recovered => return Some(JoinStatus::Diverged),
            VotersFate::Unknown => return response.map(|_| JoinStatus::NotLeader),
            VotersFate::BegunEmpty => BEGUN_EMPTY,
            VotersFate::Foreign => FOREIGN,
        };
        if self.remedy_log.is_due(remedy) {
            tracing::error!(remedy, %survey, "this read replica keeps its data, and is not ready");
        }
        Some(JoinStatus::NotLeader)
    }

    /// Sends the request on the connection to the leader, if there is one.
    async fn ask_leader<R: Send + 'static>(
        &mut self,
        node: &ReplicaHandle<R>,
    ) -> Option<JoinStatus> {
        let leader = Target::Member(node.leadership().borrow().leader?);
        let response =
            self.applicant.peers.join(leader, self.request.clone(), self.timeout()).await;
        let JoinResponse { status, members, .. } = response.ok()?;
        members.iter().for_each(|member| self.learn_urls(member));
        Some(status)
    }

    fn timeout(&self) -> Duration {
        self.applicant.peers.transport().handshake_timeout() + self.election_timeout
    }

    /// Sends the request to all known addresses.
    async fn ask_all(&mut self, runtime: &Executor) -> Option<JoinStatus> {
        let limit = self.timeout();
        let mut responses = JoinSet::new();
        for address in self.urls.iter().filter_map(|url| url.parse::<PeerAddress>().ok()) {
            let applicant = self.applicant.clone();
            let executor = runtime.clone();
            let request = self.request.clone();
            let ask = async move {
                let response = applicant.join(&executor, &address, request, limit).await;
                response.map_err(|error| (address, error))
            };
            runtime.spawn_in(&mut responses, ask);
        }

        let mut best = None;
        let mut errors = BTreeSet::new();
        self.is_superseded = false;
        while let Some(Ok(response)) = responses.join_next().await {
            let JoinResponse { status, members, .. } = match response {
                Ok(response) => response,
                Err((address, error)) => {
                    if let PeerError::Rejected {
                        error: HandshakeError::Epoch { expected, found },
                        ..
                    } = error
                    {
                        self.is_superseded |= found.supersedes(expected) && found != self.outlived;
                    }
                    errors.insert(format!("{}: {error}", address.url()));
                    continue;
                }
            };

            members.iter().for_each(|member| self.learn_urls(member));
            match status {
                // Ignore a responder that has no membership yet. It is no evidence that the cluster
                // still exists.
                JoinStatus::NotLeader if members.is_empty() && self.is_dispensable => {}
                JoinStatus::NotLeader => best = best.or(Some(status)),
                // This response may come from a deposed or outdated leader, so wait for a better
                // one.
                JoinStatus::Busy | JoinStatus::UnknownMember => best = Some(status),
                _ => return Some(status),
            }
        }

        self.errors = Vec::from_iter(errors).join("; ");
        best
    }

    fn rejection(&self, why: JoinStatus) -> StartError {
        AdmissionError::Rejected { name: self.request.name.clone(), why }.into()
    }

    fn learn_urls(&mut self, member: &MemberStatus) {
        if member.is_read_replica
            || self.relocated.iter().any(|relocated| relocated.name == member.name)
        {
            return;
        }
        let is_local = |urls: &[String]| urls.iter().all(|url| url.contains("://localhost:"));
        let known = self.urls.len();
        self.urls.extend(member.peer_urls.iter().cloned());
        if self.urls.len() > known
            && is_local(&member.peer_urls)
            && !is_local(&self.request.peer_urls)
        {
            tracing::warn!(
                member = member_label(member.id, &member.name),
                "a member advertises localhost, which other machines cannot reach: update its peer \
                 URL, or this node cannot catch up"
            );
        }
    }

    /// Records the instance id the first time that a leader confirms that this node is a member.
    async fn confirm_instance(&mut self, runtime: &Executor, response: Option<JoinStatus>) {
        if matches!(response, Some(JoinStatus::Voter | JoinStatus::Learner))
            && let Some(instance) = self.unconfirmed_instance.take()
        {
            instance.record(runtime).await;
        }
    }

    fn on_response(&mut self, response: Option<JoinStatus>) -> JoinAction {
        let status = response.unwrap_or(JoinStatus::NotLeader);
        let next = self.joiner.on_response(Time(0).after(self.began.elapsed()), status);
        match (next, status) {
            (JoinAction::Wait, _) if response.is_none() => self.log.waits(&self.errors),
            (_, JoinStatus::NoCredential) => {
                let why = status.to_string();
                if self.log.is_due(&why) {
                    let remedy = &self.credential_remedy;
                    tracing::warn!(why, remedy, "waiting to join the cluster");
                }
            }
            (JoinAction::Wait, _) | (_, JoinStatus::Learner) => self.log.waits(status),
            (JoinAction::Done, _) if self.log.has_waited() => tracing::info!("joined: {status}"),
            _ => {}
        }
        next
    }
}
