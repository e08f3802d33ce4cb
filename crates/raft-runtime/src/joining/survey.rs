//! How nodes discover each other before Raft is running. A node takes a *survey* by asking a list
//! of URLs for their status, and responds to the surveys of other nodes on its own peer port.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::{self, Display};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_net::{Caller, NodeReport, PeerAddress, PeerClient, PeerError};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::directory::DataDir;
use crate::environment::Executor;
use crate::error::NodeError;
use crate::identity::ClusterRecord;
use crate::joining::{GONE_TIMEOUTS, Probe, is_cluster_lost};
use crate::membership;
use crate::replica::ReplicaHandle;
use crate::settings::Settings;

/// How often a node logs that it is still waiting for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A member that has not contacted this waiting node for this long is assumed to have stopped.
const CALLER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of members that [`Callers`] remembers.
const MAX_CALLERS: usize = 256;

/// The responses from asking a list of URLs for their status. `Display` prints the result for each
/// URL.
pub(crate) struct Survey {
    /// The response from each valid URL, in no particular order.
    pub probes: Vec<Probe>,
    results: BTreeSet<String>,
}

impl Survey {
    /// Probes all URLs concurrently.
    pub(crate) async fn take(runtime: &Executor, peers: &PeerClient, urls: &[String]) -> Survey {
        let mut probes = JoinSet::new();
        for address in urls.iter().filter_map(|url| url.parse::<PeerAddress>().ok()) {
            let peers = peers.clone();
            let probe = async move {
                let response = peers.report(&address, peers.transport().handshake_timeout()).await;
                let result = format!("{}: {}", address.url(), describe(&response));
                (response.ok(), result)
            };
            runtime.spawn_in(&mut probes, probe);
        }

        let mut survey = Survey { probes: Vec::new(), results: BTreeSet::new() };
        while let Some(finished) = probes.join_next().await {
            // A task is cancelled if the node shuts down.
            let (probe, result) = finished.unwrap_or_else(|error| (None, error.to_string()));
            survey.probes.push(probe);
            survey.results.insert(result);
        }
        survey
    }

    /// Like [`Survey::take`], but follows read replicas to their voters. If no running member
    /// responds, this asks the voters that the responding read replicas have listed.
    ///
    /// A node can thus join through a read replica, and does not bootstrap a second cluster while
    /// the replica's voters may still have data.
    pub(crate) async fn take_with_voters(
        runtime: &Executor,
        peers: &PeerClient,
        urls: &[String],
    ) -> Survey {
        let mut survey = Survey::take(runtime, peers, urls).await;
        let is_running = |probe: &Probe| matches!(probe, Some(NodeReport::Running(_)));
        if survey.probes.iter().any(is_running) {
            return survey;
        }

        let mut referred = BTreeSet::new();
        for report in survey.reports() {
            let NodeReport::ReadReplica(view) = report else { continue };
            let voters = view.members.iter().filter(|member| !member.is_learner);
            referred.extend(voters.flat_map(|voter| voter.peer_urls.clone()));
        }
        referred.retain(|url| !urls.contains(url));

        let voters = Survey::take(runtime, peers, &Vec::from_iter(referred)).await;
        let may_have_data = |probe: &Probe| !matches!(probe, Some(NodeReport::Empty(_)));
        survey.probes.extend(voters.probes.into_iter().filter(may_have_data));
        survey.results.extend(voters.results);
        survey
    }

    /// The reports of the nodes that have responded.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.probes.iter().flatten()
    }
}

impl Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.results.iter().cloned()).join("; "))
    }
}

fn describe(response: &Result<NodeReport, PeerError>) -> String {
    match response {
        Ok(NodeReport::Empty(node)) => format!("{:?} has no data yet", node.name),
        Ok(NodeReport::Waiting(view) | NodeReport::Running(view)) => {
            format!("cluster {:x} in epoch {}", view.lineage.cluster, view.lineage.epoch)
        }
        Ok(NodeReport::ReadReplica(view)) => {
            format!("a read replica of cluster {:x}", view.lineage.cluster)
        }
        Err(PeerError::UnknownMethod) => "this is not a peer port (2380 by default)".to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Lets a new member dial the other members if no leader has connected to it.
///
/// The member's log does not list its peers yet, so it gets their addresses from the nodes at
/// `urls`. Without this, a member that cannot accept incoming connections could never join.
pub(crate) async fn contact_members<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    urls: Vec<String>,
) {
    let is_new = || !node.status().membership.members.contains_key(&node.member);
    while is_new() && !node.has_ended() {
        node.sleep(node.election_timeout).await;
        if node.status().leader.is_some() {
            continue;
        }

        let survey = Survey::take_with_voters(&node.runtime, &node.peers, &urls).await;
        let views = survey.reports().filter_map(|report| match report {
            NodeReport::Running(view) if view.lineage == node.lineage => Some(view),
            _ => None,
        });
        let views = views.filter(|view| view.membership.members.contains_key(&node.member));
        if let Some(newest) = views.max_by_key(|view| view.membership_index) {
            let mut contacts = membership::peers(&newest.membership);
            contacts.retain(|contact| node.connects_to(contact.id, &newest.membership));
            node.observer.set_contacts(contacts);
        }
    }
    node.observer.set_contacts(Vec::new());
}

/// Stops a new member that has received no data yet, once it is clear that the nodes at `urls` have
/// no data either.
///
/// The next start then clears the directory, so that the cluster can be bootstrapped again.
pub(crate) async fn stop_if_cluster_is_lost<R: Send + 'static>(
    node: Arc<ReplicaHandle<R>>,
    urls: Vec<String>,
    data_dir: DataDir,
    record: ClusterRecord,
) {
    let is_waiting = || node.status().membership.members.is_empty() && !node.has_ended();

    // Require several surveys in a row to agree. A member that looks empty may still be storing a
    // snapshot that it has received.
    let mut confirmations = 0;
    while confirmations < GONE_TIMEOUTS {
        node.sleep(node.election_timeout).await;
        if !is_waiting() {
            return;
        }
        let survey = Survey::take(&node.runtime, &node.peers, &urls).await;
        let is_lost = is_cluster_lost(node.member, &survey.probes);
        confirmations = if is_lost { confirmations + 1 } else { 0 };
    }

    // Keep running a little longer. The other members need this node's responses to conclude that
    // the cluster is lost.
    node.sleep(2 * node.election_timeout).await;
    if is_waiting() {
        if let Err(error) = (ClusterRecord { is_initial_voter: false, ..record }).save(&data_dir) {
            tracing::error!(%error, "cannot record that the cluster is lost");
        }
        node.workers.stop_because(NodeError::ClusterLost);
    }
}

/// Whether `join` consists of a single URL that may be a DNS name that resolves to all members,
/// including this node.
pub(crate) fn may_share_join_url(settings: &Settings) -> bool {
    matches!(&settings.cluster.join[..], [url] if !settings.cluster.addresses.contains(url))
}

/// The interval at which a waiting node polls its cluster.
pub(crate) fn poll_interval(election_timeout: Duration) -> Duration {
    election_timeout / 4
}

/// The members that have recently contacted this node while it was waiting to start.
#[derive(Default)]
pub(crate) struct Callers(Mutex<VecDeque<(Caller, Instant)>>);

impl Callers {
    pub(crate) fn record(&self, caller: Caller, now: Instant) {
        let mut calls = lock(&self.0);
        calls.retain(|(known, _)| known.member != caller.member);
        calls.push_front((caller, now));
        calls.truncate(MAX_CALLERS);
    }

    /// Returns the members that have called within [`CALLER_TIMEOUT`], sorted by id.
    pub(crate) fn recent(&self, now: Instant) -> Vec<Caller> {
        let mut calls = lock(&self.0);
        calls.retain(|(_, at)| now - *at < CALLER_TIMEOUT);
        let mut callers: Vec<_> = calls.iter().map(|(caller, _)| caller.clone()).collect();
        callers.sort_by_key(|caller| caller.member);
        callers
    }
}

/// Logs why a node is waiting. A line is written whenever the reason changes, and repeated every
/// [`LOG_INTERVAL`].
#[derive(Default)]
pub(crate) struct WaitLog {
    last: Option<(String, Instant)>,
    /// Whether the last call to `is_due` or `waits` found that a line had to be logged. Callers use
    /// this to log related warnings at the same rate.
    pub is_fresh: bool,
}

impl WaitLog {
    pub(crate) fn waits(&mut self, why: impl Display) {
        let why = why.to_string();
        if self.is_due(&why) {
            tracing::info!(why, "waiting to join the cluster");
        }
    }

    /// Returns whether it is time to log `why`. If it is, the caller must write the line, because
    /// it then counts as logged.
    pub(crate) fn is_due(&mut self, why: &str) -> bool {
        let is_stale = |(last, at): &(String, Instant)| last != why || at.elapsed() >= LOG_INTERVAL;
        self.is_fresh = self.last.as_ref().is_none_or(is_stale);
        if self.is_fresh {
            self.last = Some((why.to_owned(), Instant::now()));
        }
        self.is_fresh
    }

    pub(crate) fn has_waited(&self) -> bool {
        self.last.is_some()
    }
}
