//! The decisions with which a node joins a cluster, replaces its former self after losing or damaging
//! its data, or moves to a new address (docs/adr/0009-joining.md). The caller does the I/O.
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
//! A sole voter needs no leader's consent, so [`find_conflict`] compares it with the other nodes.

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

/// What a node finds at one of the addresses that it was given. `None` without a response; a member
/// may be there all the same.
pub type Probe = Option<NodeReport>;

/// What a node with an empty directory does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery<'a> {
    /// Create a directory for this member of this cluster. Then ask to join, unless the cluster was
    /// bootstrapped with the member.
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
    /// The settings are wrong: give up.
    Mistake(AddressError),
}

/// What is wrong with the addresses that a node with an empty directory was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressError {
    /// They lead to nodes of this other application.
    OtherApplication(Application),
    /// They lead to nodes with another cluster token.
    OtherToken,
    /// They do not lead to one node each, with distinct names and URLs, and with the node itself
    /// among them.
    NotOneUrlEach,
}

/// Decides from the probes of all given addresses whether to join a cluster. `may_bootstrap` says
/// that the operator chose this node to bootstrap it.
///
/// A node bootstraps only if every address has reported that it has no data, or is a read replica.
/// Silence proves nothing: the cluster may be down or cut off, and there would be two once it returns.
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

    // A member that has received nothing does not show that its cluster still exists. This node must
    // keep reporting that it is empty, or that member could not find out; see `is_cluster_lost`.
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

/// Whether a member that has received nothing would wait forever, because no node has data. That
/// happens if the bootstrap member loses its disk before it has sent its initial state.
///
/// As for a bootstrap, every address must respond, and the member must be among them. A list without
/// it may lack other members too.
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

/// All nodes but the read replicas vote from the start. If the first one began alone, it would
/// acknowledge writes that are on a single disk, and after losing that disk it would find only empty
/// nodes again.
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

/// What has become of the voters of a read replica that no leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VotersFate {
    /// They may only be down or cut off.
    Unknown,
    /// They were restored, rebuilt, forced or rolled back. The replica follows them.
    Recovered,
    /// They run a cluster that has begun without any data. The replica may have the last copy.
    BegunEmpty,
    /// They have another application or cluster token.
    Foreign,
}

/// What a read replica knows when it looks for its voters.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaView<'a> {
    /// Its member id.
    pub member: NodeId,
    /// The history of its log.
    pub lineage: Lineage,
    /// The cluster token with which it would join.
    pub token: &'a str,
    /// The last membership in its log.
    pub membership: &'a Membership,
    /// Whether a leader with its lineage has responded with [`JoinStatus::UnknownMember`].
    pub is_unknown: bool,
}

/// Judges the probes of the addresses through which a read replica would join again.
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

    // Empty voters with the same initial members get the same ids again, but other storage ids.
    let shares_directory = voters.membership.members.iter().any(|(id, voter)| {
        let known = own.membership.members.get(id).and_then(|member| member.storage_id);
        known.is_some() && known == voter.storage_id
    });
    let has_had = |membership: &Membership| {
        membership.members.contains_key(&own.member) || membership.removed.contains(&own.member)
    };
    // After a rebuild was undone, the voters know the replica under its earlier id.
    let context = |membership: &Membership, id| Some(membership.members.get(id)?.context.clone());
    let mut replicas = voters.membership.read_replicas.iter();
    let has_former_self =
        replicas.any(|id| context(&voters.membership, id) == context(own.membership, &own.member));
    let is_related = shares_directory || has_former_self || has_had(&voters.membership);
    // A replica that has not reached the entry that added it has never served.
    if voters.is_restored || is_related || !has_had(own.membership) {
        VotersFate::Recovered
    } else {
        VotersFate::BegunEmpty
    }
}

/// Why a sole voter must not serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The other node belongs to another cluster.
    OtherCluster,
    /// The other node belongs to a cluster that was forced later, without this one.
    Superseded,
    /// Both nodes were forced, independently.
    ForcedTwice,
    /// The other node is the same member, and its only voter too.
    SameMember,
    /// The other node knows a later state of the same cluster.
    Outdated,
}

/// Compares a sole voter, whose log ends at `log_end`, with a node that is meant to be in its
/// cluster. `own` and `log_end` must not be older than `other`.
pub fn find_conflict(own: &ClusterView, log_end: Index, other: &ClusterView) -> Option<Conflict> {
    match own.lineage.check(&other.lineage) {
        Ok(()) => {}
        Err(HandshakeError::Cluster { .. }) => return Some(Conflict::OtherCluster),
        Err(error) if error.is_superseded() => return Some(Conflict::Superseded),
        Err(HandshakeError::Epoch { expected, found }) if !expected.supersedes(found) => {
            return Some(Conflict::ForcedTwice);
        }
        // Another application cannot serve this one's clients, and an earlier epoch was abandoned.
        Err(_) => return None,
    }

    let removed = &own.membership.removed;
    if removed.contains(&other.responder) {
        return None;
    }

    // A leader sends an entry before it is on its own disk. So after a crash, a learner may well
    // have a change that the sole voter lacks. Only a committed change proves anything.
    let is_committed = other.commit >= other.membership_index;
    let is_unknown = |id: &NodeId| !own.membership.voters.contains(id) && !removed.contains(id);
    let has_other_voters = is_committed && other.membership.voters.iter().any(is_unknown);
    if !has_other_voters && other.responder == own.responder {
        return (other.incarnation != own.incarnation).then_some(Conflict::SameMember);
    }

    (has_other_voters || other.commit > log_end).then_some(Conflict::Outdated)
}

/// What the leader knows.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// Its status.
    pub status: &'a Status,
    /// The cluster token.
    pub token: &'a str,
    /// The members of its membership, with their names and URLs.
    pub members: &'a [MemberStatus],
    /// Whether the context of the member that asks has no name, as after an operator has added it.
    pub is_unnamed: bool,
    /// How many learners may receive a snapshot at the same time.
    pub max_learners: u64,
    /// Its own health, and that of the members whose reports arrive.
    pub reports: &'a BTreeMap<NodeId, HealthReport>,
}

/// The leader's response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Respond without a change.
    Respond(JoinStatus),
    /// Commit a change with these steps, then decide again. At most one vote changes.
    Change(Vec<Step>),
}

/// Decides what a request needs next. `context` is the node's name and URLs, encoded for the
/// membership.
pub fn decide(request: &JoinRequest, context: Bytes, cluster: LeaderView<'_>) -> Decision {
    let LeaderView { status, members, .. } = cluster;
    if status.role != RoleName::Leader {
        return Decision::Respond(JoinStatus::NotLeader);
    }

    // The node acts on the response, so the response must not rest on an entry that may be lost.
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

/// Decides about a read replica that must copy the data again. The leader must have confirmed its
/// leadership since the request arrived, so that it has every entry that the replica may have.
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
        // With a term from an election that was undone, it would ignore this leader.
        (request.progress.term > status.hard_state.term)
            .then(|| Decision::Change(vec![Step::Evict(id)]))
    }
}

impl LeaderView<'_> {
    /// Adds a node without a vote, in place of its former self if there is one.
    fn add(&self, request: &JoinRequest, context: Bytes) -> Result<Vec<Step>, JoinStatus> {
        // No leader of this cluster has sent the node its entries, but they would pass for the
        // cluster's own wherever index and term agree.
        if request.log_end != Some(Index::ZERO) {
            return Err(JoinStatus::UnknownMember);
        }
        self.check_token(request)?;
        self.check_spares_voters(request)?;
        self.check_urls_are_free(request)?;

        // A node with a known name replaces that member, and another member at its address may be
        // about to move. With a new name, it is the machine at that address, rebuilt. A member
        // without a name was added by an operator, and has never started.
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

    /// Removes a damaged member and adds its successor, in one change. The successor proves to the
    /// node that it was this request which has removed it, and not an operator.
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

        // The successor gets the leader's data.
        let is_healthy = |id| id != damaged && self.is_healthy(id);
        let can_repair = is_healthy(self.status.id) && membership.has_quorum(is_healthy);
        planted!(RepairsWithoutQuorum, let can_repair = true);
        if !can_repair {
            return Err(JoinStatus::NoQuorum);
        }

        // A successor is silent until its node has restarted.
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

    /// Moves, names or promotes a member.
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
            // A copy of a directory looks like the original, and the two could vote in the same
            // term. So the original must be gone, unless the operator vouches for that.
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

        // A member that has a name keeps it. Otherwise a copy of its directory could rename it, and
        // a new node with that name would replace it.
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

    /// A read replica must not take the name or the address of a voter, even of one that is gone. The
    /// cluster would lose a vote, or the voter could not return.
    fn check_spares_voters(&self, request: &JoinRequest) -> Result<(), JoinStatus> {
        if !request.is_read_replica {
            return Ok(());
        }
        let collides =
            |member: &&MemberStatus| member.name == request.name || shares_url(member, request);
        self.members.iter().filter(collides).try_for_each(|member| check_role(member, request))
    }

    /// The address of a member that is gone is free, since members may swap addresses.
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

/// The side of the node that asks.
#[derive(Clone, Copy, Debug)]
pub struct Joiner {
    election_timeout: Duration,
    /// Since when every response has been [`JoinStatus::InUse`].
    in_use_since: Option<Time>,
    /// See [`Joiner::new`].
    may_run_unconfirmed: bool,
}

/// What a [`Joiner`] does after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinAction {
    /// Ask again, and do not start the replica yet.
    Wait,
    /// Start the replica if it is not running, and keep asking.
    Run,
    /// Start the replica if it is not running. There is nothing more to ask for.
    Done,
    /// Give up for this reason, and stop the replica if it is running.
    Fail(JoinStatus),
}

impl Joiner {
    /// `may_run_unconfirmed` is for a node whose own log has it at its current address. It starts
    /// even if no leader responds, since the election may need its vote.
    pub fn new(election_timeout: Duration, may_run_unconfirmed: bool) -> Joiner {
        Joiner { election_timeout, in_use_since: None, may_run_unconfirmed }
    }

    /// Handles the outcome of one request. Without any response, pass [`JoinStatus::NotLeader`].
    pub fn on_response(&mut self, now: Time, status: JoinStatus) -> JoinAction {
        let in_use_since = self.in_use_since.take().unwrap_or(now);
        match status {
            JoinStatus::Voter | JoinStatus::ReadReplica => JoinAction::Done,
            JoinStatus::Learner => JoinAction::Run,
            JoinStatus::NotLeader | JoinStatus::Busy if self.may_run_unconfirmed => JoinAction::Run,
            // Within one lineage, a leader that has never heard of a member has lost entries. It
            // stops once the other members have elected their own leader.
            JoinStatus::UnknownMember if self.may_run_unconfirmed => JoinAction::Run,
            JoinStatus::NotLeader
            | JoinStatus::Busy
            | JoinStatus::NoQuorum
            | JoinStatus::OtherLearners => JoinAction::Wait,
            // A member that has just died looks alive for one election timeout, and for another
            // one if a new leader is elected meanwhile.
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
