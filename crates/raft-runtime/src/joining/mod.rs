//! The decisions that let a node join a cluster, or move to a new address
//! (docs/adr/0009-joining.md).
//!
//! A node that has lost its data, or whose data is damaged, takes the same steps: it joins as a new
//! member, which replaces its old member. All functions in this file are pure. `start/join.rs` does
//! the I/O of the joining node, and `replica/changes.rs` that of the leader.
//!
//! ```text
//!   empty directory ── find_cluster ──▶ a directory with a new, random member id
//!                                                  │
//!   directory with data ───────────────────────────┤
//!                                                  ▼
//!                     Joiner ── JoinRequest ──▶ the leader: decide ──▶ one membership change
//!                        ▲                                               │
//!                        └───────────────── JoinStatus ──────────────────┘
//! ```
//!
//! A node always sends the same request: "this is my id, name, directory and address". The leader
//! compares it with the membership and makes the next change that is missing. So a crash on either
//! side, or a lost response, only means that the request is repeated.
//!
//! A cluster's only voter elects itself, so there is no other leader that could notice if its data
//! is outdated. The voter therefore checks itself, by comparing its data with the reports of other
//! nodes ([`find_conflict`]).

pub(crate) mod credential;
pub(crate) mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use balsa_raft_core::{
    Index, Membership, NodeId, PeerState, RoleName, Status, Step, Time, planted,
};
use balsa_raft_net::{
    Application, ClusterView, EmptyNode, HandshakeError, HealthReport, JoinRequest, JoinStatus,
    Lineage, MemberStatus, NodeReport,
};
use bytes::Bytes;

/// A member counts as gone after this many election timeouts without a response to the leader.
pub const GONE_TIMEOUTS: u32 = 5;

/// The result of probing one of the configured addresses. `None` means that there was no response.
/// A member may still exist at that address, and be down or unreachable.
pub type Probe = Option<NodeReport>;

/// What a node with an empty directory does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery<'a> {
    /// Create a data directory for this member of this cluster. Then ask the leader to add the
    /// member, unless it is one of the cluster's initial members.
    Join {
        /// The cluster.
        cluster: &'a ClusterView,
        /// The node's member id.
        member: NodeId,
    },
    /// Bootstrap a cluster with these voters.
    Bootstrap(Vec<&'a EmptyNode>),
    /// No cluster is running: probe again.
    NotFound,
    /// The addresses lead to more than one cluster: probe again.
    Ambiguous,
    /// The configured addresses are wrong, so the node gives up.
    Mistake(AddressError),
}

/// What is wrong with the addresses that a node with an empty directory was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressError {
    /// The nodes at the addresses run a different application, which is given here.
    OtherApplication(Application),
    /// The addresses lead to nodes with another cluster token.
    OtherToken,
    /// The addresses do not list every node exactly once. Either two of them lead to nodes with the
    /// same id, name or URLs, or none of them leads to this node.
    NotOneUrlEach,
}

/// Decides whether a node with an empty directory joins a cluster, bootstraps one, or keeps
/// probing.
///
/// `probes` has the responses from all configured addresses. `may_bootstrap` says that the operator
/// chose this node to bootstrap the cluster.
///
/// A node bootstraps only if the node at every address has reported that it is empty or a read
/// replica. A missing response proves nothing: an existing cluster may be down or cut off, and
/// there would be two clusters once it returns.
pub fn find_cluster<'a>(
    node: &EmptyNode,
    may_bootstrap: bool,
    probes: &'a [Probe],
) -> Discovery<'a> {
    let mut views = Vec::new();
    let mut newcomers = Vec::new();
    let mut mistake = None;
    let mut read_replicas = 0;
    for report in probes.iter().flatten() {
        match report {
            NodeReport::Empty(newcomer) => newcomers.push(newcomer),
            NodeReport::Waiting(_) => {}
            NodeReport::ReadReplica(_) => read_replicas += 1,
            NodeReport::Running(view) => match compare(node, view.lineage.application, &view.token)
            {
                None => views.push(view),
                found => mistake = found,
            },
        }
    }

    // Ignore members that have not received a membership yet, since they do not prove that their
    // cluster still exists. If this node joined such a member, it would stop reporting that it is
    // empty. That member could then never detect that the cluster is lost; see `is_cluster_lost`.
    let informed = views.iter().copied().filter(|view| !view.membership.members.is_empty());
    let lists_node = |view: &&ClusterView| view.membership.members.contains_key(&node.id);
    if let Some(cluster) = informed.max_by_key(lists_node) {
        if views.iter().any(|other| other.lineage != cluster.lineage) {
            return Discovery::Ambiguous;
        }
        let member = node.id;
        planted!(WipedKeepsId, let member = planted::id_by_name(&node.name, &views).unwrap_or(member));
        return Discovery::Join { cluster, member };
    }

    if let Some(mistake) = mistake {
        return Discovery::Mistake(mistake);
    }

    let are_empty = newcomers.len() + read_replicas == probes.len();
    planted!(BootstrapsWhenAlone, let are_empty = true);
    if may_bootstrap && are_empty { bootstrap(node, newcomers) } else { Discovery::NotFound }
}

/// Whether the cluster's data is lost: `member` is waiting for its initial data, but no node has
/// any data to send.
///
/// That happens if the node that bootstrapped the cluster loses its disk before it has sent its
/// initial state to the other members.
///
/// The result is `true` only if the nodes at all addresses have responded. One of the addresses
/// must also lead to `member` itself. Otherwise the list of addresses is incomplete, and a node
/// that is missing from it may have the data.
pub fn is_cluster_lost(member: NodeId, probes: &[Probe]) -> bool {
    let mut is_listed = false;
    let mut has_empty_node = false;
    for probe in probes {
        match probe {
            Some(NodeReport::Empty(_)) => has_empty_node = true,
            Some(NodeReport::ReadReplica(_)) => {}
            Some(NodeReport::Running(view)) if view.membership.members.is_empty() => {
                is_listed |= view.responder == member;
            }
            Some(NodeReport::Running(_) | NodeReport::Waiting(_)) | None => return false,
        }
    }
    is_listed && has_empty_node
}

/// Chooses the initial voters of a new cluster: all nodes except the read replicas.
///
/// The first node must not start as the only voter. It would acknowledge writes that are on a
/// single disk. If it then lost that disk, it would find only empty nodes again, and bootstrap a
/// second time without those writes.
fn bootstrap<'a>(node: &EmptyNode, nodes: Vec<&'a EmptyNode>) -> Discovery<'a> {
    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    let mut urls = BTreeSet::new();
    for other in &nodes {
        if let Some(mistake) = compare(node, other.application, &other.token) {
            return Discovery::Mistake(mistake);
        }
        if !ids.insert(other.id) || !names.insert(&other.name) || !urls.insert(&other.peer_urls) {
            return Discovery::Mistake(AddressError::NotOneUrlEach);
        }
    }

    if !ids.contains(&node.id) {
        return Discovery::Mistake(AddressError::NotOneUrlEach);
    }
    Discovery::Bootstrap(nodes.into_iter().filter(|node| !node.is_read_replica).collect())
}

fn compare(node: &EmptyNode, application: Application, token: &str) -> Option<AddressError> {
    if application != node.application {
        return Some(AddressError::OtherApplication(application));
    }
    (token != node.token).then_some(AddressError::OtherToken)
}

/// Explains why a read replica finds no leader that recognizes it as a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VotersFate {
    /// There is no evidence of a change. The voters may just be down or cut off.
    Unknown,
    /// The voters went through a disaster recovery: they were restored, rebuilt, forced into a new
    /// cluster, or rolled back. The replica should join the cluster again.
    Recovered,
    /// The voters run a new cluster that started without any data. The replica may have the last
    /// copy of the old data.
    BegunEmpty,
    /// The voters run another application, or have another cluster token.
    Foreign,
}

/// What a read replica knows when it looks for its voters.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaView<'a> {
    /// The replica's member id.
    pub member: NodeId,
    /// The lineage of the replica's log.
    pub lineage: Lineage,
    /// The cluster token with which the replica would join.
    pub token: &'a str,
    /// The last membership in the replica's log.
    pub membership: &'a Membership,
    /// Whether a leader of the replica's own cluster has answered its join request with
    /// [`JoinStatus::UnknownMember`].
    pub is_unknown: bool,
}

/// Decides what has happened to a read replica's voters. `probes` has the responses from the
/// addresses through which the replica would join again.
pub fn find_voters_fate(own: ReplicaView<'_>, probes: &[Probe]) -> VotersFate {
    let views = probes.iter().filter_map(|probe| match probe {
        Some(NodeReport::Running(view)) => Some(view),
        _ => None,
    });
    // A voter without a leader may be left over from an earlier cluster.
    let newest = views
        .clone()
        .filter(|view| view.has_leader && view.has_committed())
        .max_by_key(|view| view.commit);
    let Some(voters) = newest else { return VotersFate::Unknown };
    let is_ambiguous = views.clone().any(|view| view.lineage != voters.lineage);
    if is_ambiguous || (voters.lineage == own.lineage && !own.is_unknown) {
        return VotersFate::Unknown;
    }
    if voters.lineage.application != own.lineage.application || voters.token != own.token {
        return VotersFate::Foreign;
    }

    // Check whether the voters still use a data directory that the replica knows. Member ids would
    // not prove that: voters that bootstrap again with the same initial members get the same member
    // ids, but new storage ids.
    let shares_directory = voters.membership.members.iter().any(|(id, voter)| {
        let known = own.membership.members.get(id).and_then(|member| member.storage_id);
        known.is_some() && known == voter.storage_id
    });
    let has_had = |membership: &Membership| {
        membership.members.contains_key(&own.member) || membership.removed.contains(&own.member)
    };
    // The voters may know this replica under an earlier id, if the cluster was rebuilt and the
    // rebuild was then undone. Recognize the replica by its name and URLs.
    let context = |membership: &Membership, id| Some(membership.members.get(id)?.context.clone());
    let mut replicas = voters.membership.read_replicas.iter();
    let has_former_self =
        replicas.any(|id| context(&voters.membership, id) == context(own.membership, &own.member));
    let is_related = shares_directory || has_former_self || has_had(&voters.membership);
    // If the replica's log ends before the entry that added it, the replica has never served
    // clients, so it may follow even a new, empty cluster.
    if voters.is_restored || is_related || !has_had(own.membership) {
        VotersFate::Recovered
    } else {
        VotersFate::BegunEmpty
    }
}

/// Why a cluster's only voter must not serve clients, judging by the report of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The other node belongs to another cluster.
    OtherCluster,
    /// An operator has forced a new cluster without this node, and the other node belongs to that
    /// new cluster.
    Superseded,
    /// A new cluster was forced on both nodes, independently of each other.
    ForcedTwice,
    /// The other node is a second process of the same member, so two copies of the sole voter are
    /// running.
    SameMember,
    /// The other node has newer data of the same cluster, so this node's data is outdated.
    Outdated,
}

/// Checks whether the report of another node shows that a sole voter must not serve.
///
/// `own` is the sole voter's view of the cluster, and `log_end` is the last index of its log.
/// `other` is the view of a node that should be in the same cluster. Read `own` and `log_end` only
/// after receiving `other`. If they are read earlier, the other node may wrongly seem to be ahead.
pub fn find_conflict(own: &ClusterView, log_end: Index, other: &ClusterView) -> Option<Conflict> {
    match own.lineage.check(&other.lineage) {
        Ok(()) => {}
        Err(HandshakeError::Cluster { .. }) => return Some(Conflict::OtherCluster),
        Err(error) if error.is_superseded() => return Some(Conflict::Superseded),
        Err(HandshakeError::Epoch { expected, found }) if !expected.supersedes(found) => {
            return Some(Conflict::ForcedTwice);
        }
        // The remaining mismatches are harmless. A node of another application cannot serve this
        // application's clients, and a node in an earlier epoch belongs to an abandoned cluster.
        Err(_) => return None,
    }

    let removed = &own.membership.removed;
    if removed.contains(&other.responder) {
        return None;
    }

    // A leader sends an entry before the entry is on its own disk. After a crash, a learner may
    // therefore have a membership change that the sole voter lacks. Only a committed change proves
    // that the sole voter is outdated.
    let is_committed = other.commit >= other.membership_index;
    let is_unknown = |id: &NodeId| !own.membership.voters.contains(id) && !removed.contains(id);
    let has_other_voters = is_committed && other.membership.voters.iter().any(is_unknown);
    if !has_other_voters && other.responder == own.responder {
        return (other.incarnation != own.incarnation).then_some(Conflict::SameMember);
    }

    (has_other_voters || other.commit > log_end).then_some(Conflict::Outdated)
}

/// What the leader knows when it decides about a join request.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// The leader's status.
    pub status: &'a Status,
    /// The cluster token.
    pub token: &'a str,
    /// The members in the leader's membership, with their names and URLs.
    pub members: &'a [MemberStatus],
    /// Whether the membership has no name yet for the member that sent the request. A member that
    /// an operator has added has no name until its node joins.
    pub is_unnamed: bool,
    /// How many learners may be catching up at the same time. Further nodes must wait before they
    /// are added as learners.
    pub max_learners: u64,
    /// The leader's own health, and the health of each member from which it receives reports.
    pub reports: &'a BTreeMap<NodeId, HealthReport>,
}

/// The leader's response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Respond without a change.
    Respond(JoinStatus),
    /// Commit a membership change with these steps, then call [`decide`] again. The change adds or
    /// removes at most one voter.
    Change(Vec<Step>),
}

/// Decides on the next step for a join request: a response, or a membership change. `context` is
/// the node's name and URLs, encoded for the membership.
pub fn decide(request: &JoinRequest, context: Bytes, cluster: LeaderView<'_>) -> Decision {
    let LeaderView { status, members, .. } = cluster;
    if status.role != RoleName::Leader {
        return Decision::Respond(JoinStatus::NotLeader);
    }

    // The node acts on the response, so the response must not depend on an uncommitted membership,
    // which may still be lost.
    if status.commit < status.membership_index || status.membership.is_joint() {
        return Decision::Respond(JoinStatus::Busy);
    }
    if request.is_read_replica
        && let Some(decision) = check_read_replica(request, status)
    {
        return decision;
    }
    if status.membership.removed.contains(&request.member) {
        return Decision::Respond(JoinStatus::Removed);
    }

    let known = members.iter().find(|member| member.id == request.member);
    let steps = match (request.replaces, known) {
        (Some(damaged), _) => cluster.repair(damaged, request, context),
        (None, Some(known)) => cluster.update(known, request, context),
        (None, None) => cluster.add(request, context),
    };

    steps.map_or_else(Decision::Respond, Decision::Change)
}

/// Whether granting a request would admit a node that the cluster does not expect. Only such a node
/// may have to show a credential.
///
/// The cluster expects its members, and a node at the address of a member that has never started.
/// An operator has added that member, or it is the successor of a damaged one.
pub fn is_stranger(
    request: &JoinRequest,
    membership: &Membership,
    members: &[MemberStatus],
) -> bool {
    let awaits_node = |member: &MemberStatus| {
        let recorded = membership.members.get(&member.id);
        recorded.is_some_and(|recorded| recorded.storage_id.is_none())
            && shares_url(member, request)
    };
    let is_known = membership.members.contains_key(&request.member)
        || membership.removed.contains(&request.member);
    request.log_end == Some(Index::ZERO) && !is_known && !members.iter().any(awaits_node)
}

/// Checks whether a read replica has been evicted, or must be evicted now. An evicted replica
/// rejoins with a fresh copy of the data. Returns `None` if the request can be handled normally.
///
/// The leader must have confirmed its leadership since the request arrived. A deposed leader could
/// lack committed entries that the replica has, and would wrongly conclude that the replica has
/// diverged.
fn check_read_replica(request: &JoinRequest, status: &Status) -> Option<Decision> {
    let membership = &status.membership;
    let id = request.replaces.unwrap_or(request.member);
    let has_diverged = membership.diverged.contains(&id)
        || request
            .progress
            .history
            .is_some_and(|mark| !membership.has_history(mark, status.last.index));

    if membership.evicted.contains(&id) {
        let status = if has_diverged { JoinStatus::Diverged } else { JoinStatus::Evicted };
        Some(Decision::Respond(status))
    } else if !membership.is_read_replica(id) {
        None
    } else if has_diverged {
        Some(Decision::Change(vec![Step::EvictDiverged(id)]))
    } else {
        // The replica's term is above the leader's, for example because the voters were rolled back
        // to before an election. The replica would ignore this leader, so evict it.
        (request.progress.term > status.hard_state.term)
            .then(|| Decision::Change(vec![Step::Evict(id)]))
    }
}

impl LeaderView<'_> {
    /// Adds a new node as a learner or a read replica. If the node replaces an existing member,
    /// that member is removed.
    fn add(&self, request: &JoinRequest, context: Bytes) -> Result<Vec<Step>, JoinStatus> {
        // A new member must have an empty log. Any entries that it has came from a leader of
        // another history, but they would be mistaken for this cluster's entries wherever index and
        // term agree.
        if request.log_end != Some(Index::ZERO) {
            return Err(JoinStatus::UnknownMember);
        }
        self.check_token(request)?;
        self.check_spares_voters(request)?;
        self.check_urls_are_free(request)?;

        // Find the member that this node replaces. If a member has the node's name, the node
        // replaces that member. Another named member at the node's address is left alone, since it
        // may be about to move.
        //
        // If the name is new, the node is taken for a rebuilt machine, and replaces the member at
        // its address. A member without a name is always matched by its address: an operator has
        // added it, and it has never started.
        let has_namesake = self.members.iter().any(|member| member.name == request.name);
        let is_former = |member: &&MemberStatus| {
            if has_namesake && !member.name.is_empty() {
                member.name == request.name
            } else {
                shares_url(member, request)
            }
        };
        let former: Vec<NodeId> =
            self.members.iter().filter(is_former).map(|member| member.id).collect();
        former.iter().try_for_each(|id| self.check_is_gone(*id))?;

        let mut steps = Vec::new();
        if let Some(&id) = former.first() {
            let mut rest = self.status.membership.clone();
            rest.voters.remove(&id);
            if !rest.has_quorum(|voter| self.silence(voter) == 0) {
                return Err(JoinStatus::NoQuorum);
            }
            steps.push(if rest.is_read_replica(id) { Step::Evict(id) } else { Step::Remove(id) });
        }

        if former.len() > 1 {
            return Ok(steps);
        }

        // Learners that are down, stalled or up to date must not block a replacement.
        let catching_up = self.status.peers.iter().filter(|peer| {
            self.status.membership.is_learner(peer.id)
                && peer.silent_timeouts == 0
                && !peer.is_stalled
                && peer.state != PeerState::Replicate
        });
        if !request.is_read_replica && catching_up.count() as u64 >= self.max_learners.max(1) {
            return Err(JoinStatus::OtherLearners);
        }

        let id = request.member;
        let storage_id = request.storage_id;
        steps.extend([add_step(request, context), Step::SetStorage { id, storage_id }]);
        Ok(steps)
    }

    /// Replaces a damaged member: removes it and adds the new member, its successor, in one change.
    ///
    /// Because both happen in one change, the damaged node can tell whether it was removed for a
    /// repair or by an operator. If the membership lists the successor, the removal was part of the
    /// repair.
    fn repair(
        &self,
        damaged: NodeId,
        request: &JoinRequest,
        context: Bytes,
    ) -> Result<Vec<Step>, JoinStatus> {
        let membership = &self.status.membership;
        self.check_token(request)?;
        if let Some(successor) = membership.members.get(&request.member) {
            let has_run = successor.storage_id.is_some();
            return Err(if has_run { JoinStatus::OtherDirectory } else { JoinStatus::Learner });
        }

        // The request may come from a damaged copy of a healthy member's directory.
        let member = self.members.iter().find(|member| member.id == damaged);
        let member = member.ok_or(JoinStatus::Removed)?;
        if member.name != request.name && !shares_url(member, request) {
            return Err(JoinStatus::OtherDirectory);
        }
        check_role(member, request)?;

        self.check_is_gone(damaged)?;
        self.check_urls_are_free(request)?;

        // The successor will copy the leader's data, so the leader itself must be healthy. So must
        // a quorum of the voters.
        let is_healthy = |id| id != damaged && self.is_healthy(id);
        let can_repair = is_healthy(self.status.id) && membership.has_quorum(is_healthy);
        planted!(RepairsWithoutQuorum, let can_repair = true);
        if !can_repair {
            return Err(JoinStatus::NoQuorum);
        }

        // Repair one member at a time. A learner that sends no reports may be the successor from
        // another repair, since a successor is silent until its node has restarted.
        let may_be_repairing = |id| match self.reports.get(&id) {
            Some(health) => health.is_repairing,
            None => self.check_is_gone(id).is_err(),
        };
        if !request.is_read_replica && membership.learners().any(may_be_repairing) {
            return Err(JoinStatus::OtherLearners);
        }
        Ok(vec![Step::Remove(damaged), add_step(request, context)])
    }

    /// Whether a member has intact data, and accepts entries.
    fn is_healthy(&self, id: NodeId) -> bool {
        let peer = self.status.peers.iter().find(|peer| peer.id == id);
        self.reports.get(&id).is_some_and(HealthReport::is_sound)
            && peer
                .is_none_or(|peer| peer.silent_timeouts == 0 && peer.state == PeerState::Replicate)
    }

    /// Handles a join request from an existing member. Depending on the request, this changes the
    /// member's URLs, records its name, or promotes it.
    fn update(
        &self,
        known: &MemberStatus,
        request: &JoinRequest,
        context: Bytes,
    ) -> Result<Vec<Step>, JoinStatus> {
        let id = known.id;
        let recorded = self.status.membership.members.get(&id).and_then(|member| member.storage_id);
        if recorded.is_some_and(|recorded| recorded != request.storage_id) {
            return Err(JoinStatus::OtherDirectory);
        }
        check_role(known, request)?;

        if known.peer_urls != request.peer_urls {
            self.check_token(request)?;
            self.check_spares_voters(request)?;
            // A copy of a data directory looks like the original, and the two could vote
            // differently in the same term. So the member must be gone from its old address, unless
            // the operator has asserted that no copy runs there.
            if !request.is_relocated {
                self.check_is_gone(id)?;
                self.check_urls_are_free(request)?;
            }

            let peer = self.status.peers.iter().find(|peer| peer.id == id);
            if peer.zip(request.log_end).is_some_and(|(peer, log_end)| log_end < peer.matched) {
                return Err(JoinStatus::RolledBack);
            }
            return Ok(vec![Step::SetContext { id, context }]);
        }

        // The name is recorded only if the member has none yet. Otherwise a node that runs on a
        // copy of the directory could rename the member, and a new node with that name would then
        // replace it.
        if self.is_unnamed {
            return Ok(vec![Step::SetContext { id, context }]);
        }

        if known.is_read_replica {
            Err(JoinStatus::ReadReplica)
        } else if !known.is_learner {
            Err(JoinStatus::Voter)
        } else if request.wants_vote && self.silence(id) == 0 {
            Ok(vec![Step::Promote(id)])
        } else {
            Err(JoinStatus::Learner)
        }
    }

    fn check_token(&self, request: &JoinRequest) -> Result<(), JoinStatus> {
        if request.token == self.token { Ok(()) } else { Err(JoinStatus::OtherToken) }
    }

    /// Rejects a read replica that has the same name or address as a voter or a learner, even if
    /// that member is down. The replica would either replace the member, which costs the cluster a
    /// vote, or occupy the address that the member needs when it returns.
    fn check_spares_voters(&self, request: &JoinRequest) -> Result<(), JoinStatus> {
        if !request.is_read_replica {
            return Ok(());
        }
        let collides =
            |member: &&MemberStatus| member.name == request.name || shares_url(member, request);
        self.members.iter().filter(collides).try_for_each(|member| check_role(member, request))
    }

    /// Checks that no other running member has one of the requested URLs. The URLs of members that
    /// have stopped responding may be taken, so that two members can swap addresses.
    fn check_urls_are_free(&self, request: &JoinRequest) -> Result<(), JoinStatus> {
        let others = self.members.iter().filter(|member| member.id != request.member);
        let mut sharing = others.filter(|member| shares_url(member, request));
        sharing.try_for_each(|member| self.check_is_gone(member.id))
    }

    fn check_is_gone(&self, id: NodeId) -> Result<(), JoinStatus> {
        match self.silence(id) {
            0 => Err(JoinStatus::InUse),
            1..GONE_TIMEOUTS => Err(JoinStatus::RecentlyInUse),
            _ => Ok(()),
        }
    }

    /// For how many election timeouts a member has not responded; 0 for the leader itself.
    fn silence(&self, id: NodeId) -> u32 {
        let peer = self.status.peers.iter().find(|peer| peer.id == id);
        peer.map_or(0, |peer| peer.silent_timeouts)
    }
}

fn add_step(request: &JoinRequest, context: Bytes) -> Step {
    let id = request.member;
    if request.is_read_replica {
        Step::AddReadReplica { id, context }
    } else {
        Step::AddLearner { id, context }
    }
}

fn check_role(member: &MemberStatus, request: &JoinRequest) -> Result<(), JoinStatus> {
    if member.is_read_replica == request.is_read_replica {
        Ok(())
    } else {
        Err(JoinStatus::OtherRole)
    }
}

fn shares_url(member: &MemberStatus, request: &JoinRequest) -> bool {
    member.peer_urls.iter().any(|url| request.peer_urls.contains(url))
}

/// The joining node's side of the protocol: decides what to do after each response to a join
/// request.
#[derive(Clone, Copy, Debug)]
pub struct Joiner {
    election_timeout: Duration,
    /// When the current unbroken series of [`JoinStatus::InUse`] responses began.
    in_use_since: Option<Time>,
    /// See [`Joiner::new`].
    may_run_unconfirmed: bool,
}

/// What a [`Joiner`] does after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinAction {
    /// Repeat the join request, and do not start Raft on this node yet.
    Wait,
    /// Start Raft on this node if it is not running, and keep repeating the join request.
    Run,
    /// Start Raft on this node if it is not running. The node has joined, so no more requests are
    /// needed.
    Done,
    /// Give up for this reason, and stop Raft on this node if it is running.
    Fail(JoinStatus),
}

impl Joiner {
    /// Creates a joiner that has received no response yet.
    ///
    /// Set `may_run_unconfirmed` if the node's own log already lists it as a member at its current
    /// address. Such a node starts even if no leader responds, since the election may need its
    /// vote.
    pub fn new(election_timeout: Duration, may_run_unconfirmed: bool) -> Joiner {
        Joiner { election_timeout, in_use_since: None, may_run_unconfirmed }
    }

    /// Decides what the node does next, given the response to its join request. If there was no
    /// response, pass [`JoinStatus::NotLeader`].
    pub fn on_response(&mut self, now: Time, status: JoinStatus) -> JoinAction {
        let in_use_since = self.in_use_since.take().unwrap_or(now);
        match status {
            JoinStatus::Voter | JoinStatus::ReadReplica => JoinAction::Done,
            JoinStatus::Learner => JoinAction::Run,
            JoinStatus::NotLeader | JoinStatus::Busy if self.may_run_unconfirmed => JoinAction::Run,
            // A leader of the same lineage that has never heard of this member must have lost
            // entries. Keep running, so that the other members can elect a leader with the complete
            // log. The outdated leader then stops.
            JoinStatus::UnknownMember if self.may_run_unconfirmed => JoinAction::Run,
            JoinStatus::NotLeader
            | JoinStatus::Busy
            | JoinStatus::NoQuorum
            | JoinStatus::NoCredential
            | JoinStatus::OtherLearners => JoinAction::Wait,
            // Give up only after three election timeouts. A member that has just died still looks
            // alive for one election timeout, and for a second one if a new leader is elected in
            // the meantime.
            JoinStatus::InUse if now.since(in_use_since) > 3 * self.election_timeout => {
                JoinAction::Fail(status)
            }
            JoinStatus::InUse | JoinStatus::RecentlyInUse => {
                self.in_use_since = (status == JoinStatus::InUse).then_some(in_use_since);
                self.may_run_unconfirmed = false;
                JoinAction::Wait
            }
            JoinStatus::Removed
            | JoinStatus::Evicted
            | JoinStatus::Diverged
            | JoinStatus::OtherRole
            | JoinStatus::OtherDirectory
            | JoinStatus::Invalid
            | JoinStatus::OtherToken
            | JoinStatus::UnknownMember
            | JoinStatus::RolledBack => JoinAction::Fail(status),
        }
    }
}
