//! The decisions with which a node joins a cluster, replaces its former self after losing its disk,
//! or moves to a new address (docs/adr/0029-joining.md). The caller does the I/O.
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

use std::time::Duration;

use bytes::Bytes;
use raft_core::{NodeId, PeerState, RoleName, Status, Step, Time, planted};
use raft_net::{JoinRequest, JoinStatus, MemberStatus};

/// A member counts as gone after this many election timeouts without a response to the leader.
pub const GONE_TIMEOUTS: u32 = 5;

/// What a node with an empty directory finds at one of the addresses that it was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// No response. A member may be there all the same.
    Unreachable,
    /// A node that has no data either.
    Empty,
    /// A member of a cluster.
    Member {
        /// The id of its cluster.
        cluster: u64,
        /// The members that it knows.
        members: Vec<MemberStatus>,
    },
}

/// What a node with an empty directory does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// Create a directory for this member of this cluster, and ask to join.
    Join {
        /// The cluster.
        cluster: u64,
        /// The node's member id.
        member: NodeId,
    },
    /// Bootstrap a cluster with only this node.
    Bootstrap,
    /// No cluster is running: probe again.
    NotFound,
    /// The addresses lead to more than one cluster: probe again.
    Ambiguous,
}

/// A node with an empty directory.
#[derive(Clone, Copy, Debug)]
pub struct Newcomer<'a> {
    /// Its name.
    pub name: &'a str,
    /// A random member id. Even a node that replaces its former self takes a new one, since it has
    /// forgotten the votes and entries of the old one (docs/rules.md, rule 13).
    pub new_id: NodeId,
    /// Whether the operator chose this node to bootstrap the cluster.
    pub may_bootstrap: bool,
}

/// Decides from the probes of all given addresses whether to join a cluster.
///
/// A node bootstraps only if every address has reported that it has no data. Silence proves
/// nothing: the cluster may be down or cut off, and there would be two once it returns.
pub fn find_cluster(node: Newcomer<'_>, probes: &[Probe]) -> Discovery {
    let mut clusters = probes.iter().filter_map(|probe| match probe {
        Probe::Member { cluster, .. } => Some(*cluster),
        Probe::Unreachable | Probe::Empty => None,
    });
    let Some(cluster) = clusters.next() else {
        let are_empty = probes.iter().all(|probe| *probe == Probe::Empty);
        planted!(BootstrapsWhenAlone, let are_empty = true);
        return if node.may_bootstrap && are_empty {
            Discovery::Bootstrap
        } else {
            Discovery::NotFound
        };
    };
    if clusters.any(|other| other != cluster) {
        return Discovery::Ambiguous;
    }
    let member = node.new_id;
    planted!(WipedKeepsId, let member = planted::id_by_name(node.name, probes).unwrap_or(member));
    Discovery::Join { cluster, member }
}

/// What the leader knows.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// Its status.
    pub status: &'a Status,
    /// The members of its membership, with their names and URLs.
    pub members: &'a [MemberStatus],
    /// Whether the context of the member that asks has no name, as after an operator has added it.
    pub is_unnamed: bool,
    /// How many learners may receive a snapshot at the same time.
    pub max_learners: u64,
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
pub fn decide(request: &JoinRequest, context: Bytes, cluster: Cluster<'_>) -> Decision {
    let Cluster { status, members, .. } = cluster;
    if status.role != RoleName::Leader {
        return Decision::Respond(JoinStatus::NotLeader);
    }
    // The node acts on the response, so the response must not rest on an entry that may be lost.
    if status.commit < status.membership_index || status.membership.is_joint() {
        return Decision::Respond(JoinStatus::Busy);
    }
    if status.membership.removed.contains(&request.member) {
        return Decision::Respond(JoinStatus::Removed);
    }
    let steps = match members.iter().find(|member| member.id == request.member) {
        Some(known) => cluster.update(known, request, context),
        None => cluster.add(request, context),
    };
    steps.map_or_else(Decision::Respond, Decision::Change)
}

impl Cluster<'_> {
    /// Adds a node as a learner, in place of its former self if there is one.
    fn add(&self, request: &JoinRequest, context: Bytes) -> Result<Vec<Step>, JoinStatus> {
        self.check_urls_are_free(request)?;
        // A member without a name was added by an operator, and has never started.
        let is_former = |member: &&MemberStatus| match member.name.as_str() {
            "" => shares_url(member, request),
            name => name == request.name,
        };
        let former: Vec<NodeId> = self.members.iter().filter(is_former).map(|it| it.id).collect();
        former.iter().try_for_each(|id| self.check_is_gone(*id))?;
        let mut steps = Vec::new();
        if let Some(&id) = former.first() {
            let mut rest = self.status.membership.clone();
            rest.voters.remove(&id);
            if !rest.has_quorum(|voter| self.silence(voter) == 0) {
                return Err(JoinStatus::NoQuorum);
            }
            steps.push(Step::Remove(id));
        }
        if former.len() > 1 {
            return Ok(steps);
        }
        // Learners that are down or have caught up cost nothing, and must not block a replacement.
        let catching_up = self.status.peers.iter().filter(|peer| {
            self.status.membership.is_learner(peer.id)
                && peer.silent_timeouts == 0
                && peer.state != PeerState::Replicate
        });
        if catching_up.count() as u64 >= self.max_learners.max(1) {
            return Err(JoinStatus::OtherLearners);
        }
        let (id, storage_id) = (request.member, request.storage_id);
        steps.extend([Step::AddLearner { id, context }, Step::SetStorage { id, storage_id }]);
        Ok(steps)
    }

    /// Moves, names or promotes a member.
    fn update(
        &self,
        known: &MemberStatus,
        request: &JoinRequest,
        context: Bytes,
    ) -> Result<Vec<Step>, JoinStatus> {
        let id = known.id;
        let recorded = self.status.membership.members.get(&id).and_then(|it| it.storage_id);
        if recorded.is_some_and(|recorded| recorded != request.storage_id) {
            return Err(JoinStatus::OtherDirectory);
        }
        if known.peer_urls != request.peer_urls {
            // A copy of a directory looks like the original, and the two could vote in the same
            // term. So the original must be gone, unless the operator vouches for that.
            if !request.is_relocated {
                self.check_is_gone(id)?;
                self.check_urls_are_free(request)?;
            }
            return Ok(vec![Step::SetContext { id, context }]);
        }
        // A member that has a name keeps it. Otherwise a copy of its directory could rename it, and
        // a new node with that name would replace it.
        if self.is_unnamed {
            return Ok(vec![Step::SetContext { id, context }]);
        }
        match known.is_learner {
            false => Err(JoinStatus::Voter),
            true if request.wants_vote && self.silence(id) == 0 => Ok(vec![Step::Promote(id)]),
            true => Err(JoinStatus::Learner),
        }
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
pub enum Next {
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
    pub fn on_response(&mut self, now: Time, status: JoinStatus) -> Next {
        let in_use_since = self.in_use_since.take().unwrap_or(now);
        match status {
            JoinStatus::Voter => Next::Done,
            JoinStatus::Learner => Next::Run,
            JoinStatus::NotLeader | JoinStatus::Busy if self.may_run_unconfirmed => Next::Run,
            JoinStatus::NotLeader
            | JoinStatus::Busy
            | JoinStatus::NoQuorum
            | JoinStatus::OtherLearners => Next::Wait,
            // A member that has just died looks alive for one election timeout, and for another
            // one if a new leader is elected meanwhile.
            JoinStatus::InUse if now.since(in_use_since) > 3 * self.election_timeout => {
                Next::Fail(status)
            }
            JoinStatus::InUse | JoinStatus::RecentlyInUse => {
                self.in_use_since = (status == JoinStatus::InUse).then_some(in_use_since);
                self.may_run_unconfirmed = false;
                Next::Wait
            }
            JoinStatus::Removed | JoinStatus::OtherDirectory | JoinStatus::Invalid => {
                Next::Fail(status)
            }
        }
    }
}
