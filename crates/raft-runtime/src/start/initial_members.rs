//! Uses the list of initial members to find the cluster of a node with an empty data directory.
//! This is how etcd starts; `join.rs` implements the alternative that needs no such list.
//!
//! **Joining.** The cluster has assigned an id to the added member. The new node fetches the member
//! list from the members in its settings, and finds itself by its peer URLs. As in etcd, its
//! "initial members" must be exactly the current members, or the node fails to start. It starts
//! without a membership, and receives one in the log or a snapshot.
//!
//! **Bootstrapping.** A member that was added to a running cluster must be configured to join it.
//! If it is configured to bootstrap by mistake, it would create a second cluster and wait forever
//! for the other initial members. So before a node bootstraps, it checks whether the other initial
//! members already run a cluster. It repeats the check while it waits for a leader, because they
//! may have been unreachable at first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Index, NodeId, SnapshotMeta, Status};
use balsa_raft_net::{
    Application, ClusterView, Identity, MemberRecord, MemberStatus, NodeReport, Peer, PeerAddress,
    PeerClient, PeerError,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::decision::Verdict;
use crate::directory::Owner;
use crate::environment::Executor;
use crate::error::{AdmissionError, ConfigError, JoinError, MemberMismatch, NodeError, StartError};
use crate::membership::{InitialMember, peers_of};
use crate::settings::{SettingNames, Settings};
use crate::workers::WorkerHandle;

/// How long a joining node waits for one response (the same as in etcd), and how long it keeps
/// retrying in total.
const SLOW_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const SLOW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches this node's member id from the other members, and returns the id together with their
/// view of the cluster. Retries for up to a minute if the members are slow to respond.
pub(crate) async fn wait_for_own_id(
    runtime: &Executor,
    settings: &Settings,
) -> Result<(Owner, ClusterView), StartError> {
    let start = Instant::now();
    let (owner, reported) = loop {
        let mut may_be_slow = false;
        match find_own_id(runtime, settings, &mut may_be_slow).await {
            Err(error) if may_be_slow && start.elapsed() < SLOW_CLUSTER_TIMEOUT => {
                tracing::warn!(%error, "cannot join yet; retrying");
                settings.wait(runtime, settings.raft.election_timeout).await?;
            }
            found => break found?,
        }
    };

    // If the cluster has not formed yet, the other members are waiting for this node to bootstrap
    // with them. There is no leader to send it the membership, so use the configured one.
    let initial = settings.bootstrap_owner()?;
    let is_forming =
        !reported.has_committed() && (initial.cluster, initial.node) == (owner.cluster, owner.node);
    Ok((if is_forming { initial } else { owner }, reported))
}

/// One attempt of [`wait_for_own_id`]. Sets `may_be_slow` if a member that may be running did not
/// respond.
async fn find_own_id(
    runtime: &Executor,
    settings: &Settings,
    may_be_slow: &mut bool,
) -> Result<(Owner, ClusterView), StartError> {
    let own = &settings.own_initial_member()?;
    let peers = settings.peer_client();
    let members = &settings.cluster.initial_members;
    let mut responses = query_initial_members(runtime, &peers, members, own, SLOW_RESPONSE_TIMEOUT);
    let mut failures = Vec::new();
    let mut mismatch = None;
    while let Some(response) = responses.join_next().await {
        match response {
            Ok((Ok(reported), address)) => {
                check_application(settings.application, &reported, &address)?;
                match find_own(runtime, &peers, &reported, members, own).await {
                    Ok(owner) => return Ok((owner, reported)),
                    // This responder may be lagging, so try the others before reporting a mismatch.
                    Err(why) => mismatch = Some(why),
                }
            }
            Ok((Err(error), address)) => {
                *may_be_slow |= error != PeerError::ConnectionRefused;
                failures.push(format!("{}: {error}", address.url()));
            }
            Err(error) => failures.push(error.to_string()),
        }
    }

    if let Some(why) = mismatch {
        *may_be_slow = false;
        return Err(JoinError::OtherMembers(why).into());
    }

    failures.sort();
    if failures.is_empty() {
        failures.push("the settings list no other member".to_owned());
    }
    Err(JoinError::Unreachable { survey: failures.join("; ") }.into())
}

/// Fetches the member list from all addresses of the other initial members, concurrently.
fn query_initial_members(
    runtime: &Executor,
    peers: &PeerClient,
    initial_members: &[InitialMember],
    own: &InitialMember,
    limit: Duration,
) -> JoinSet<(Result<ClusterView, PeerError>, PeerAddress)> {
    let mut responses = JoinSet::new();
    let others = initial_members.iter().filter(|initial_member| initial_member.name != own.name);
    for url in others.flat_map(|initial_member| &initial_member.peer_urls) {
        // All URLs are valid: the settings were checked.
        let Ok(address) = url.parse::<PeerAddress>() else { continue };
        let peers = peers.clone();
        let request = async move {
            let view = peers.report(&address, limit).await.and_then(|report| match report {
                NodeReport::Running(view) => Ok(view),
                NodeReport::Empty(_) | NodeReport::Waiting(_) | NodeReport::ReadReplica(_) => {
                    Err(PeerError::NotStarted)
                }
            });
            (view, address)
        };
        runtime.spawn_in(&mut responses, request);
    }
    responses
}

fn check_application(
    expected: Application,
    reported: &ClusterView,
    address: &PeerAddress,
) -> Result<(), JoinError> {
    let found = reported.lineage.application;
    if found != expected {
        let survey = format!("{}: cluster {:x}", address.url(), reported.lineage.cluster);
        return Err(JoinError::OtherApplication { found, expected, survey });
    }
    Ok(())
}

/// Finds this node in the member list that a peer has reported, even if that list uses a different
/// host name for the node. Fails if the list differs from `given`, the members in the settings.
async fn find_own(
    runtime: &Executor,
    peers: &PeerClient,
    reported: &ClusterView,
    given: &[InitialMember],
    own: &InitialMember,
) -> Result<Owner, MemberMismatch> {
    // Leave read replicas out of the comparison. They come and go, so the settings may or may not
    // list them.
    let is_replica = |listed: &&InitialMember| {
        let mut replicas = reported.members.iter().filter(|member| member.is_read_replica);
        replicas.any(|replica| replica.peer_urls.iter().any(|url| listed.peer_urls.contains(url)))
    };
    let given = &Vec::from_iter(given.iter().filter(|listed| !is_replica(listed)).cloned());
    let members =
        reported.members.iter().filter(|member| !member.is_read_replica).cloned().collect();
    let reported = &ClusterView { members, ..reported.clone() };

    let found = find_own_by(&ResolvedUrls::default(), reported, given, own);
    if found.is_ok() || reported.members.len() != given.len() {
        return found;
    }
    let known = reported.members.iter().flat_map(|member| &member.peer_urls);
    let named = given.iter().flat_map(|initial_member| &initial_member.peer_urls);
    let urls = known.chain(named).cloned().collect();
    find_own_by(&ResolvedUrls::look_up(runtime, peers, urls).await, reported, given, own)
}

/// Finds this node among the members that a peer has reported, and checks that the settings list
/// exactly those members. Two URLs count as equal if `resolved` maps them to the same address.
fn find_own_by(
    resolved: &ResolvedUrls,
    reported: &ClusterView,
    given: &[InitialMember],
    own: &InitialMember,
) -> Result<Owner, MemberMismatch> {
    if reported.members.is_empty() {
        return Err(MemberMismatch::NoneKnown);
    }
    if reported.members.len() != given.len() {
        let urls = reported.members.iter().map(|member| member.peer_urls.join(",")).collect();
        return Err(MemberMismatch::Count { urls, given: given.len() });
    }

    for member in &reported.members {
        if !given
            .iter()
            .any(|initial_member| resolved.are_same(&initial_member.peer_urls, &member.peer_urls))
        {
            let urls = member.peer_urls.clone();
            return Err(MemberMismatch::NotListed { member: member.id, urls });
        }
    }
    let is_own = |urls: &[String]| resolved.are_same(urls, &own.peer_urls);

    let found = reported.members.iter().find(|member| is_own(&member.peer_urls));
    let node = found.ok_or_else(|| MemberMismatch::NotAdded { urls: own.peer_urls.clone() })?;
    Ok(Owner {
        node: node.id,
        cluster: reported.lineage.cluster,
        bootstrap: SnapshotMeta::default(),
    })
}

/// The interval between checks while an initial member waits for a leader, in election timeouts.
const RECHECK_TIMEOUTS: u32 = 5;

/// Checks that this node can bootstrap the cluster that `owner` describes.
///
/// Its advertised addresses must match its entry in the initial members, and no other initial
/// member may already belong to a running cluster.
pub(crate) async fn check_bootstrap(
    runtime: &Executor,
    settings: &Settings,
    owner: &Owner,
) -> Result<(), StartError> {
    if settings.joins() {
        return Ok(());
    }

    let bootstrap = Bootstrap::new(settings, owner.clone())?;
    let own = &bootstrap.own;
    let advertised = &settings.cluster.addresses;
    let urls = || advertised.iter().chain(&own.peer_urls).cloned().collect();
    if !advertised.is_empty()
        && !ResolvedUrls::default().are_same(advertised, &own.peer_urls)
        && !ResolvedUrls::look_up(runtime, &settings.peer_client(), urls())
            .await
            .are_same(advertised, &own.peer_urls)
    {
        let listed = own.clone();
        let advertised = advertised.clone();
        return Err(ConfigError::OtherAdvertisedAddress { listed, advertised }.into());
    }

    bootstrap.check_no_running_cluster(runtime).await
}

/// The cluster that this node bootstraps.
pub(crate) struct Bootstrap {
    application: Application,
    peers: PeerClient,
    initial_members: Vec<InitialMember>,
    own: InitialMember,
    /// The ids of the new cluster and of this node in it.
    owner: Owner,
    /// Whether the cluster id includes a digest of the [initial state](super::initial_state).
    has_initial_state: bool,
    names: &'static SettingNames,
    recheck_interval: Duration,
}

impl Bootstrap {
    pub(crate) fn new(settings: &Settings, owner: Owner) -> Result<Bootstrap, StartError> {
        Ok(Bootstrap {
            application: settings.application,
            peers: settings.peer_client(),
            initial_members: settings.cluster.initial_members.clone(),
            own: settings.own_initial_member()?,
            owner,
            has_initial_state: settings.initial_state.is_some(),
            names: settings.names,
            recheck_interval: settings.raft.election_timeout.saturating_mul(RECHECK_TIMEOUTS),
        })
    }

    /// Keeps checking the other initial members until this node's cluster has formed.
    ///
    /// It logs an error if they are running a different cluster, and stops the node if one of them
    /// has a different initial state.
    pub(crate) async fn watch_for_other_cluster<R: Send + 'static>(
        self,
        runtime: Executor,
        replica: WorkerHandle<R>,
    ) {
        loop {
            tokio::time::sleep(self.recheck_interval).await;
            if self.has_formed(&replica.status()) {
                return;
            }
            match self.check_no_running_cluster(&runtime).await {
                Ok(()) => {}
                // The cluster may have formed while the check was running. A majority with the same
                // initial state then keeps running, whatever the check found.
                Err(_) if self.has_formed(&replica.status()) => return,
                Err(error) if error.needs_operator() => {
                    return replica.stop_because(NodeError::Conflict(Arc::new(error)));
                }
                Err(error) => {
                    let error = error.explain(self.names);
                    tracing::error!(error, "this member cannot bootstrap its cluster");
                }
            }
        }
    }

    fn has_formed(&self, status: &Status) -> bool {
        // An initial state already counts as committed, so the commit index does not show that the
        // cluster has formed. Look for storage ids instead, which the first leader records.
        if self.has_initial_state {
            status.membership.members.values().any(|member| member.storage_id.is_some())
        } else {
            status.commit > Index::ZERO
        }
    }

    async fn check_no_running_cluster(&self, runtime: &Executor) -> Result<(), StartError> {
        let Bootstrap { application, peers, initial_members, own, owner, names, .. } = self;
        let limit = peers.transport().handshake_timeout();
        let mut responses = query_initial_members(runtime, peers, initial_members, own, limit);
        while let Some(response) = responses.join_next().await {
            let Ok((Ok(reported), address)) = response else { continue };
            check_application(*application, &reported, &address)?;
            let cluster = reported.lineage.cluster;
            let url = address.url().to_string();
            if self.has_initial_state && has_other_state(&reported, owner) {
                // If this member has already run in that cluster, return a different error. The
                // message for a mismatched state advises emptying data directories, which would
                // destroy a live cluster.
                let member = reported.membership.members.get(&owner.node);
                if member.is_some_and(|member| member.storage_id.is_some()) {
                    return Err(JoinError::HadData { cluster, url }.into());
                }
                return Err(AdmissionError::OtherInitialState { url }.into());
            } else if is_replaced_in_place(&reported, own, owner) {
                tracing::warn!(
                    other_cluster = format!("{cluster:x}"),
                    other_token = reported.token,
                    at = url,
                    "another cluster runs at the address of an initial member. This node \
                     bootstraps a new, empty cluster, which is ready once a majority of the \
                     initial members has done the same. To join the old cluster instead, empty \
                     this node's data directory, set {} to the old cluster's token, and start with \
                     {}",
                    names.cluster_token,
                    names.join
                );
            } else if must_join_instead(&reported, own, owner) {
                let missing = member_at(&reported, own).is_none().then(|| own.clone());
                return Err(JoinError::ClusterRunning { cluster, url, missing }.into());
            }
        }
        Ok(())
    }
}

/// Whether the `reported` cluster began with a different initial state than this node.
///
/// The cluster id is derived from the initial members and the initial state. So if the members are
/// the same but the ids differ, the states must differ.
fn has_other_state(reported: &ClusterView, owner: &Owner) -> bool {
    let initial = &owner.bootstrap.membership.members;
    reported.lineage.cluster != owner.cluster
        && initial.len() > 1
        && initial.keys().all(|id| reported.membership.members.contains_key(id))
}

/// Whether an operator seems to be replacing the `reported` cluster with a new one at the same
/// addresses.
///
/// This is assumed if the cluster ids differ, and the old cluster has a member at this node's
/// address that has run before. If that member has never run, it was probably just added, and this
/// node should join the old cluster.
fn is_replaced_in_place(reported: &ClusterView, own: &InitialMember, owner: &Owner) -> bool {
    reported.lineage.cluster != owner.cluster
        && member_at(reported, own).is_some_and(|member| !member.name.is_empty())
}

/// Whether this node must join the `reported` cluster, instead of bootstrapping the cluster that
/// `owner` describes.
///
/// This can be true even if both clusters have the same id, because the node may have been removed
/// and then added under a new member id.
fn must_join_instead(reported: &ClusterView, own: &InitialMember, owner: &Owner) -> bool {
    // If the cluster has no member at this node's address, the node was removed. That case is
    // reported by `check_unknown_to_peers`.
    let has_other_id = member_at(reported, own).is_some_and(|member| member.id != owner.node);
    reported.has_committed() && (reported.lineage.cluster != owner.cluster || has_other_id)
}

/// The member of the `reported` cluster that has this node's URLs.
fn member_at<'a>(reported: &'a ClusterView, own: &InitialMember) -> Option<&'a MemberStatus> {
    let is_own = |urls: &[String]| ResolvedUrls::default().are_same(urls, &own.peer_urls);
    reported.members.iter().find(|member| is_own(&member.peer_urls))
}

/// Checks whether a joining node can keep its data directory, when that directory already belongs
/// to a member but has no log entries.
///
/// Returns [`Verdict::Abandoned`] if the directory belongs to a removed member, or to a cluster
/// that never formed. The latter happens if the node was first started without being configured to
/// join.
pub(crate) async fn check_is_same_member(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
) -> Verdict {
    // If no member responds, keep the directory: its cluster may still form.
    let Ok((joined, reported)) = find_own_id(runtime, settings, &mut false).await else {
        return Verdict::Passed;
    };
    if !reported.has_committed()
        || (joined.node, joined.cluster) == (identity.node, identity.lineage.cluster)
    {
        return Verdict::Passed;
    }

    // A different member id alone does not justify clearing the directory. The responder may be
    // lagging and report an earlier member at this URL, while the directory already holds a vote of
    // the new member. So clear it only if a peer confirms that its member was removed.
    if joined.cluster == identity.lineage.cluster {
        let responses = query_peers(runtime, settings, identity, peers_of(&reported.members)).await;
        if !responses.iter().any(|(_, directory)| directory.is_removed) {
            return Verdict::Passed;
        }
    }
    tracing::warn!(
        data_dir = %settings.data_dir.display(),
        cluster = format!("{:x}", joined.cluster),
        "the data directory holds no data, and belongs to a removed member or to a cluster that \
         never formed; clearing it to join the running cluster"
    );
    Verdict::Abandoned
}

/// Rejects a start with an empty data directory if a peer reports that this member has run before
/// (docs/rules.md, rule 13) or was removed.
///
/// Unreachable peers are skipped. They will reject the node when it connects to them later.
pub(crate) async fn check_unknown_to_peers(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
    others: Vec<Peer>,
) -> Result<(), StartError> {
    for (responder, MemberRecord { storage_id, is_removed }) in
        query_peers(runtime, settings, identity, others).await
    {
        if is_removed {
            return Err(AdmissionError::Removed { member: identity.node, responder }.into());
        }
        if let Some(recorded) = storage_id {
            return Err(StartError::DataDirectoryLost {
                member: identity.node,
                recorded,
                directory: settings.data_dir.display().to_string(),
                responder,
            });
        }
    }
    Ok(())
}

/// Asks the other members whether this node had another data directory, and whether it was removed.
/// Skips unreachable members.
async fn query_peers(
    runtime: &Executor,
    settings: &Settings,
    identity: &Identity,
    others: Vec<Peer>,
) -> Vec<(NodeId, MemberRecord)> {
    let mut responses = JoinSet::new();
    let Identity { lineage, node, .. } = *identity;
    for peer in others.into_iter().filter(|peer| peer.id != node) {
        let peers = settings.peer_client();
        let request = async move {
            let record = peers.inquire(&peer, lineage.cluster, node).await.ok()?;
            Some((peer.id, record))
        };
        runtime.spawn_in(&mut responses, request);
    }
    responses.join_all().await.into_iter().flatten().collect()
}

/// How long DNS lookups are retried. Some host names resolve only after their machine has started.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The backoff between DNS lookups.
const LOOKUP_BACKOFF: Duration = Duration::from_secs(1);

/// The IP addresses to which peer URLs resolve.
///
/// Operators may refer to a member by its host name in one setting and by its IP address in
/// another. As in etcd, two URLs count as equal if they resolve to the same address.
#[derive(Debug, Default)]
struct ResolvedUrls(BTreeMap<String, BTreeSet<SocketAddr>>);

impl ResolvedUrls {
    /// Resolves the hosts of URLs. An unknown host has no address.
    async fn look_up(runtime: &Executor, peers: &PeerClient, urls: Vec<String>) -> ResolvedUrls {
        // Spawn the lookup on the node's runtime, because the caller may be running on a different
        // one.
        runtime.spawn(look_up(peers.clone(), urls)).await.unwrap_or_default()
    }

    /// Whether two lists of URLs resolve to the same addresses.
    fn are_same(&self, one: &[String], other: &[String]) -> bool {
        let covers = |urls: &[String], others: &[String]| {
            others.iter().all(|other| urls.iter().any(|url| self.is_same(url, other)))
        };
        one.len() == other.len() && covers(one, other) && covers(other, one)
    }

    fn is_same(&self, one: &str, other: &str) -> bool {
        let overlap = || Some(!self.0.get(one)?.is_disjoint(self.0.get(other)?));
        let has_same_scheme = one.split(':').next() == other.split(':').next();
        one == other || (has_same_scheme && overlap().unwrap_or(false))
    }
}

async fn look_up(peers: PeerClient, urls: Vec<String>) -> ResolvedUrls {
    let start = Instant::now();
    let mut resolved = ResolvedUrls::default();
    for url in urls {
        let Ok(address) = url.parse() else { continue };
        let addresses = loop {
            let error = match peers.transport().resolve(&address).await {
                Ok(addresses) => break addresses.into_iter().collect(),
                Err(error) => error,
            };
            tracing::warn!(url, %error, "cannot resolve the host of a peer URL");
            if start.elapsed() >= LOOKUP_TIMEOUT {
                break BTreeSet::new();
            }
            tokio::time::sleep(LOOKUP_BACKOFF).await;
        };
        resolved.0.insert(url, addresses);
    }
    resolved
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{Incarnation, Membership};
    use balsa_raft_net::Lineage;

    use super::*;

    fn initial_member(name: &str, url: &str) -> InitialMember {
        InitialMember { name: name.to_owned(), peer_urls: vec![url.to_owned()] }
    }

    /// Cluster 77 with members 1, 2 and so on at these URLs.
    fn reported(urls: &[&str]) -> ClusterView {
        let member = |(id, url): (u64, &&str)| MemberStatus {
            id: NodeId(id),
            name: String::new(),
            peer_urls: vec![(*url).to_owned()],
            client_urls: Vec::new(),
            is_learner: false,
            is_read_replica: false,
        };
        let members = (1..).zip(urls).map(member).collect();
        ClusterView {
            lineage: Lineage::new("test", 77),
            token: String::new(),
            responder: NodeId(1),
            incarnation: Incarnation(0),
            commit: Index(1),
            membership: Membership::default(),
            membership_index: Index::ZERO,
            members,
            is_restored: false,
            has_leader: true,
        }
    }

    fn found(urls: &[&str]) -> Result<Owner, MemberMismatch> {
        let given = [initial_member("a", "http://a:1"), initial_member("b", "http://b:1")];
        find_own_by(&ResolvedUrls::default(), &reported(urls), &given, &given[0])
    }

    #[test]
    fn a_node_finds_itself_by_its_urls() {
        let owner = found(&["http://b:1", "http://a:1"]).expect("find this node");
        assert_eq!((owner.node, owner.cluster), (NodeId(2), 77));
        assert_eq!(owner.bootstrap, SnapshotMeta::default(), "it has no membership yet");
    }

    #[test]
    fn settings_that_name_other_members_are_rejected() {
        for (urls, why) in [
            (&["http://b:1"][..], "member count is unequal"),
            (&["http://b:1", "http://c:1"], "no match found for existing member (2, http://c:1)"),
        ] {
            let rejected = found(urls).expect_err(why).to_string();
            assert!(rejected.contains(why), "{rejected}");
        }
    }

    #[test]
    fn an_initial_member_detects_a_running_cluster() {
        let own = initial_member("a", "http://a:1");
        let owner = |node, cluster| Owner {
            node: NodeId(node),
            cluster,
            bootstrap: SnapshotMeta::default(),
        };
        let with_own = reported(&["http://b:1", "http://a:1"]);
        let without_own = reported(&["http://b:1"]);
        for (reported, owner, must_join) in [
            (&with_own, owner(2, 77), false),
            // This node was added at the address of an initial member that was removed.
            (&with_own, owner(5, 77), true),
            (&with_own, owner(5, 78), true),
            (&without_own, owner(5, 77), false),
            (&without_own, owner(5, 78), true),
        ] {
            assert_eq!(must_join_instead(reported, &own, &owner), must_join, "{owner:?}");
        }
        let not_running = ClusterView { commit: Index::ZERO, ..without_own };
        assert!(!must_join_instead(&not_running, &own, &owner(5, 78)));
    }

    fn urls(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[tokio::test]
    async fn a_host_name_equals_its_address() {
        let names = urls(&["http://localhost:1", "unix:///a"]);
        let addresses = urls(&["unix:///a", "http://127.0.0.1:1"]);
        assert!(!ResolvedUrls::default().are_same(&names, &addresses), "nothing was looked up");
        let all = [names.clone(), addresses.clone()].concat();
        let resolved = ResolvedUrls::look_up(
            &tokio::runtime::Handle::current().into(),
            &Settings::default().peer_client(),
            all,
        )
        .await;
        assert!(resolved.are_same(&names, &addresses));
        assert!(!resolved.are_same(&names, &urls(&["http://127.0.0.1:2", "unix:///a"])));
        assert!(!resolved.are_same(&names, &names[..1]));
    }
}
