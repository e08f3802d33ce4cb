//! The I/O for [`Builder::join`](crate::Builder::join) and
//! [`Builder::relocate`](crate::Builder::relocate). The decisions are in [`raft_driver::join`].
//!
//! ```text
//!   find_owner          empty directory: probe the given addresses until there is a cluster
//!   Applicant::admit    before the replica starts: ask until this node is a member at its address
//!   Applicant::finish   in the background: ask until it is a voter
//! ```

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::{Membership, NodeId, RoleName, SnapshotMeta, Time};
use raft_driver::join::{Discovery, Joiner, Newcomer, Next, Probe, find_cluster};
use raft_net::grpc::{
    ClusterMembers, DialError, EmptyPort, Options, check_lost_data_directory, fetch_members,
    request_join,
};
use raft_net::{Identity, JoinRequest, JoinStatus, MemberStatus, PeerAddress, member_label};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{PeerSockets, random};
use crate::directory::Owner;
use crate::error::StartError;
use crate::membership::{self, InitialMember};
use crate::node::NodeHandle;
use crate::settings::Settings;

/// How often a node logs that it is still waiting for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until there is a cluster to join, or until this node may bootstrap one. Returns the owner
/// of the new data directory.
pub async fn find_owner(runtime: &Handle, settings: &mut Settings) -> Result<Owner, StartError> {
    let port = EmptyPort::default();
    if settings.bootstrap_member.is_some() {
        PeerSockets::bind(settings)?.listen(
            settings.peer_options.tls.as_ref(),
            runtime,
            |socket| port.serve(socket, &settings.peer_options, runtime),
        )?;
    }
    let may_bootstrap = settings.bootstrap_member.as_ref() == Some(&settings.name);
    let node = Newcomer { name: &settings.name, new_id: NodeId(random()?.max(1)), may_bootstrap };
    let mut log = WaitLog::default();
    let found = loop {
        let (probes, report) = probe_all(runtime, settings).await?;
        match find_cluster(node, &probes) {
            Discovery::Join { cluster, member } => break Some((cluster, member)),
            Discovery::Bootstrap => break None,
            Discovery::NotFound => log.waits(format!("no cluster is running: {report}")),
            Discovery::Ambiguous => log.waits(format!("there are several clusters: {report}")),
        }
        settings.wait(runtime, poll_interval(settings.election_timeout)).await?;
    };
    port.close().await;
    if let Some((cluster, node)) = found {
        return Ok(Owner { node, cluster, bootstrap: SnapshotMeta::default() });
    }
    tracing::warn!("no node has any data: bootstrapping a new cluster");
    // An earlier cluster at the same addresses must not have the same id.
    settings.token = random()?.to_string();
    settings.bootstrap_owner()
}

/// Probes all given addresses concurrently. Also returns the results as text.
async fn probe_all(
    runtime: &Handle,
    settings: &Settings,
) -> Result<(Vec<Probe>, String), StartError> {
    let mut probes = JoinSet::new();
    for url in &settings.join_urls {
        let (address, options) = (url.parse::<PeerAddress>()?, settings.peer_options.clone());
        let probe = async move {
            let (probe, text) = match fetch_members(&options, &address).await {
                Ok(ClusterMembers { cluster, members, .. }) => {
                    (Probe::Member { cluster, members }, format!("cluster {cluster:x}"))
                }
                Err(error @ DialError::NoData) => (Probe::Empty, error.to_string()),
                Err(DialError::Unreachable(why)) if why.starts_with("Unimplemented") => {
                    (Probe::Unreachable, "this is not a peer port (2380 by default)".to_owned())
                }
                Err(error) => (Probe::Unreachable, error.to_string()),
            };
            (probe, format!("{}: {text}", address.url()))
        };
        probes.spawn_on(probe, runtime);
    }
    let (probes, texts): (_, BTreeSet<_>) = probes.join_all().await.into_iter().unzip();
    Ok((probes, Vec::from_iter(texts).join("; ")))
}

/// A node that asks the leader to be a voter at its current address.
pub struct Applicant {
    request: JoinRequest,
    joiner: Joiner,
    /// Whether the node wants to be promoted. Otherwise it only changes its address.
    joins: bool,
    /// Whether the node's own log has no other voter.
    is_sole_voter: bool,
    /// Why addresses did not respond to the last request.
    errors: String,
    /// Where the leader may be.
    urls: BTreeSet<String>,
    /// What the log has as this member's addresses, followed by the current ones.
    own_addresses: Vec<PeerAddress>,
    options: Options,
    election_timeout: Duration,
    began: Instant,
    log: WaitLog,
}

/// The outcome of [`Applicant::admit`].
pub enum Admission {
    /// The replica may start.
    Granted,
    /// The directory has never been used, and its member or its cluster is gone. Clear it.
    StartOver,
}

impl Applicant {
    /// `known` is the last membership in the node's log.
    pub fn new(settings: &Settings, identity: &Identity, known: &Membership) -> Applicant {
        let sorted = |urls: &[String]| Vec::from_iter(BTreeSet::from_iter(urls.iter().cloned()));
        let peer_urls = sorted(&settings.advertised);
        let members = membership::members(known);
        let recorded = members.get(&identity.node).map(|own| own.peer_urls.clone());
        let is_own =
            |it: &InitialMember| it.name == settings.name && sorted(&it.peer_urls) == peer_urls;
        let is_relocated = settings.relocated.iter().any(is_own);
        let is_sole_voter = known.has_quorum(|id| id == identity.node) && recorded.is_some();
        let may_run_unconfirmed =
            is_relocated || is_sole_voter || recorded.as_ref() == Some(&peer_urls);
        let member_urls = members.values().chain(&settings.relocated).flat_map(|it| &it.peer_urls);
        let urls = member_urls.chain(&settings.join_urls).chain(&peer_urls).cloned().collect();
        let own_urls: BTreeSet<_> = recorded.iter().flatten().chain(&peer_urls).collect();
        Applicant {
            own_addresses: own_urls.into_iter().filter_map(|url| url.parse().ok()).collect(),
            request: JoinRequest {
                cluster: identity.cluster,
                member: identity.node,
                storage_id: identity.storage_id,
                name: settings.name.clone(),
                peer_urls,
                wants_vote: false,
                is_relocated,
            },
            joiner: Joiner::new(settings.election_timeout, may_run_unconfirmed),
            joins: !settings.join_urls.is_empty(),
            is_sole_voter,
            errors: String::new(),
            urls,
            options: settings.peer_options.clone(),
            election_timeout: settings.election_timeout,
            began: Instant::now(),
            log: WaitLog::default(),
        }
    }

    /// Asks until the replica may start. `is_unused` means that the directory has neither entries
    /// nor a membership.
    pub async fn admit(
        &mut self,
        runtime: &Handle,
        settings: &Settings,
        identity: Identity,
        is_unused: bool,
    ) -> Result<Admission, StartError> {
        let rejected = |why| StartError::Join(format!("cannot join as {}: {why}", settings.name));
        tracing::debug!(member = format!("{:x}", identity.node), "asking to join");
        // This node does not listen yet, so whatever responds as its member runs on a copy.
        let (options, addresses) = (self.options.clone(), self.own_addresses.clone());
        let twin = runtime.spawn(async move {
            check_lost_data_directory(&identity, &options, identity.node, &addresses).await
        });
        let (twin, mut response) = tokio::join!(twin, self.ask(runtime));
        if matches!(twin, Ok(Ok(_))) {
            return Err(rejected(JoinStatus::InUse));
        }
        if self.is_sole_voter {
            check_is_alone(runtime, settings, identity.cluster, response).await?;
        }
        loop {
            match self.on_response(response) {
                Next::Run | Next::Done => return Ok(Admission::Granted),
                Next::Fail(JoinStatus::Removed) if is_unused => return Ok(Admission::StartOver),
                Next::Fail(why) => return Err(rejected(why)),
                Next::Wait => settings.wait(runtime, poll_interval(self.election_timeout)).await?,
            }
            if is_unused && response.is_none() {
                return Ok(Admission::StartOver);
            }
            let has_no_leader = matches!(response, None | Some(JoinStatus::NotLeader));
            if has_no_leader && !is_unused && self.log.is_fresh {
                let setting = settings.names.relocate;
                tracing::warn!("if most members have new addresses, see {setting}");
            }
            response = self.ask(runtime).await;
        }
    }

    /// Asks until this node is a voter. Stops the node if another process turns out to be its
    /// member.
    pub async fn finish<R: Send + 'static>(mut self, node: Arc<NodeHandle<R>>) {
        while !node.replica.has_ended() {
            // A learner has caught up if it applies all committed entries within an election
            // timeout (Raft thesis, section 4.2.1).
            let is_current = node.replica.read_index(self.election_timeout).await.is_ok();
            self.request.wants_vote = self.joins && is_current;
            let role = node.replica.leadership().borrow().role;
            let response = match role {
                // A leader knows its own address, and is never silent.
                RoleName::Leader => {
                    let own = JoinRequest { is_relocated: true, ..self.request.clone() };
                    Some(node.join_as_leader(own).await)
                }
                _ => self.ask(&node.runtime).await,
            };
            match self.on_response(response) {
                Next::Done => return,
                Next::Run if !self.joins && response == Some(JoinStatus::Learner) => return,
                // The transport learns of a removal too, and reports it.
                Next::Fail(JoinStatus::Removed) => return,
                Next::Fail(why) => {
                    tracing::error!(%why, "stopping: this node is not a member");
                    return node.replica.begin_stop();
                }
                Next::Run | Next::Wait => node.sleep(poll_interval(self.election_timeout)).await,
            }
        }
    }

    /// Sends the request to all known addresses, and returns the leader's response. `None` if no
    /// member of the cluster responds.
    async fn ask(&mut self, runtime: &Handle) -> Option<JoinStatus> {
        let limit = self.options.handshake_timeout + self.election_timeout;
        let mut responses = JoinSet::new();
        for address in self.urls.iter().filter_map(|url| url.parse::<PeerAddress>().ok()) {
            let (options, request) = (self.options.clone(), self.request.clone());
            let ask = async move {
                let response = request_join(&options, &address, request, limit).await;
                response.map_err(|error| format!("{}: {error}", address.url()))
            };
            responses.spawn_on(ask, runtime);
        }
        let (mut best, mut errors) = (None, BTreeSet::new());
        while let Some(Ok(response)) = responses.join_next().await {
            let Ok((status, members)) = response.map_err(|error| errors.insert(error)) else {
                continue;
            };
            members.iter().for_each(|member| self.learn_urls(member));
            match status {
                JoinStatus::NotLeader => best = best.or(Some(status)),
                // This may be a deposed leader.
                JoinStatus::Busy => best = Some(status),
                _ => return Some(status),
            }
        }
        self.errors = Vec::from_iter(errors).join("; ");
        best
    }

    fn learn_urls(&mut self, member: &MemberStatus) {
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

    fn on_response(&mut self, response: Option<JoinStatus>) -> Next {
        let status = response.unwrap_or(JoinStatus::NotLeader);
        let next = self.joiner.on_response(Time(0).after(self.began.elapsed()), status);
        match (next, status) {
            (Next::Wait, _) if response.is_none() => self.log.waits(&self.errors),
            (Next::Wait, _) | (_, JoinStatus::Learner) => self.log.waits(status),
            (Next::Done, _) if self.log.has_waited() => tracing::info!("joined: {status}"),
            _ => {}
        }
        next
    }
}

/// A sole voter elects itself and acknowledges writes without asking anybody. So it must not start
/// if its directory is an old copy, or was created by a start without the other members' addresses.
async fn check_is_alone(
    runtime: &Handle,
    settings: &Settings,
    own_cluster: u64,
    response: Option<JoinStatus>,
) -> Result<(), StartError> {
    let (probes, report) = probe_all(runtime, settings).await?;
    let is_foreign =
        |probe: &Probe| matches!(probe, Probe::Member { cluster, .. } if *cluster != own_cluster);
    let why = match response {
        _ if probes.iter().any(is_foreign) => {
            format!("{} leads elsewhere ({report})", settings.names.join)
        }
        None | Some(JoinStatus::NotLeader) => return Ok(()),
        Some(_) => "another member leads that cluster, so the directory is outdated".to_owned(),
    };
    Err(StartError::Join(format!(
        "{} holds the only voter of cluster {own_cluster:x}, but {why}: to join and get the \
         others' data, start with an empty directory",
        settings.data_dir.display()
    )))
}

fn poll_interval(election_timeout: Duration) -> Duration {
    election_timeout / 4
}

/// Logs why a node waits, when the reason changes and at intervals.
#[derive(Default)]
struct WaitLog {
    last: Option<(String, Instant)>,
    /// Whether the last call wrote a line.
    is_fresh: bool,
}

impl WaitLog {
    fn waits(&mut self, why: impl Display) {
        let why = why.to_string();
        let is_stale = |(last, at): &(_, Instant)| *last != why || at.elapsed() >= LOG_INTERVAL;
        self.is_fresh = self.last.as_ref().is_none_or(is_stale);
        if self.is_fresh {
            tracing::info!(why, "waiting to join the cluster");
            self.last = Some((why, Instant::now()));
        }
    }

    fn has_waited(&self) -> bool {
        self.last.is_some()
    }
}
