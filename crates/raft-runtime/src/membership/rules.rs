//! The rules for membership changes.
//!
//! These are etcd's rules, checked in the same order. The strict ones guard against operator
//! mistakes. For example, adding a member to a cluster that is already missing members can raise
//! the quorum above the number of running members. Then nothing can be committed, not even the new
//! member's removal.
//!
//! | change | required if the check is strict | always required |
//! |---|---|---|
//! | add | enough voters have started and are connected | the id and the URLs are unused; the limit on learners holds |
//! | remove a voter | enough of the other voters have started and are connected | the member exists, and is not the last voter |
//! | promote | enough voters have started | the member is a learner that has caught up |
//! | update | | the member exists; no other member has the URLs |
//!
//! A member has started when it has published its name. It is connected if a connection to it is
//! open now; etcd requires that it was open for five seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::quorum::majority;
use balsa_raft_core::{Index, Membership, NodeId, Step};
use balsa_raft_net::{ChangeRejection, MemberChange, MemberStatus, PeerAddress};

use crate::membership::{self, InitialMember};

/// The maximum number of peer URLs of a member, and the maximum length of each in bytes. They are
/// limited because every membership change writes all URLs to every member's log.
const MAX_PEER_URLS: usize = 100;
pub(crate) const MAX_URL_BYTES: usize = 1000;

/// The settings for membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangePolicy {
    /// Whether changes that endanger the quorum are rejected.
    pub is_strict: bool,
    /// The maximum number of learners. Read replicas do not count.
    pub max_learners: u64,
    /// How long a read replica may be silent before the leader evicts it; 15 minutes by default.
    ///
    /// Zero turns eviction off. Other values are raised to at least five election timeouts.
    pub read_replica_timeout: Duration,
}

impl Default for ChangePolicy {
    /// The defaults of etcd.
    fn default() -> ChangePolicy {
        ChangePolicy {
            is_strict: true,
            max_learners: 1,
            read_replica_timeout: Duration::from_secs(15 * 60),
        }
    }
}

/// What the leader knows about its cluster.
pub(crate) struct Cluster<'a> {
    /// The leader.
    pub own: NodeId,
    /// The current membership.
    pub membership: &'a Membership,
    /// The members of `membership`, with their names and URLs.
    pub members: &'a [MemberStatus],
    /// The leader's last log index.
    pub last: Index,
    /// The match index of each peer.
    pub matched: BTreeMap<NodeId, Index>,
    /// Whether a peer is connected.
    pub is_connected: &'a dyn Fn(NodeId) -> bool,
}

/// Checks a membership change against the rules. Returns the affected member and the step that
/// applies the change. `unix_seconds` is the current time, which is hashed into the id of an added
/// member.
///
/// # Errors
///
/// The first rule that the change violates.
pub(crate) fn check(
    change: &MemberChange,
    cluster: &Cluster<'_>,
    policy: ChangePolicy,
    unix_seconds: u64,
) -> Result<(NodeId, Step), ChangeRejection> {
    match change {
        MemberChange::Add { peer_urls, is_learner } => {
            let peer_urls = checked_urls(peer_urls)?;
            let id = membership::added_member_id(&peer_urls, unix_seconds);
            if policy.is_strict {
                cluster.may_add(*is_learner)?;
            }
            let known = cluster.membership;
            if known.members.contains_key(&id) || known.removed.contains(&id) {
                return Err(ChangeRejection::MemberExists);
            }
            cluster.check_free(&peer_urls, None)?;
            if *is_learner && known.learners().count() as u64 >= policy.max_learners {
                return Err(ChangeRejection::TooManyLearners);
            }
            let context = membership::encode(&InitialMember { name: String::new(), peer_urls });
            let step = if *is_learner {
                Step::AddLearner { id, context }
            } else {
                Step::AddVoter { id, context }
            };
            Ok((id, step))
        }
        MemberChange::Remove(id) => {
            cluster.check_present(*id)?;
            // Removing the last voter is rejected even if the strict checks are off.
            if cluster.membership.voters.iter().all(|voter| voter == id) {
                return Err(ChangeRejection::LastVoter);
            }
            if policy.is_strict && cluster.membership.is_voter(*id) {
                cluster.may_remove(*id)?;
            }
            Ok((*id, Step::Remove(*id)))
        }
        MemberChange::Promote(id) => {
            cluster.check_present(*id)?;
            if cluster.membership.is_read_replica(*id) {
                return Err(ChangeRejection::NotLearner);
            }
            if !cluster.has_caught_up(*id) {
                return Err(ChangeRejection::LearnerNotReady);
            }
            if policy.is_strict {
                cluster.may_promote()?;
            }
            if cluster.membership.is_learner(*id) {
                Ok((*id, Step::Promote(*id)))
            } else {
                Err(ChangeRejection::NotLearner)
            }
        }
        MemberChange::Update { id, peer_urls } => {
            let peer_urls = checked_urls(peer_urls)?;
            cluster.check_present(*id)?;
            cluster.check_free(&peer_urls, Some(*id))?;
            // The change must keep the name that an initial member has in the membership. Names
            // that members publish later are in the replicated state.
            let mut known = membership::members(cluster.membership);
            let name =
                known.remove(id).map(|initial_member| initial_member.name).unwrap_or_default();
            let context = membership::encode(&InitialMember { name, peer_urls });
            Ok((*id, Step::SetContext { id: *id, context }))
        }
    }
}

/// Checks that the URLs are exactly `http(s)://host:port` or `unix(s)://path`, and returns them
/// sorted.
pub(crate) fn checked_urls(urls: &[String]) -> Result<Vec<String>, ChangeRejection> {
    if urls.len() > MAX_PEER_URLS || urls.iter().any(|url| url.len() > MAX_URL_BYTES) {
        return Err(ChangeRejection::BadUrls);
    }
    let mut checked = Vec::new();
    for url in urls {
        let url = url.trim();
        let is_bare = url.contains("://") && !url.ends_with('/');
        if !is_bare || url.parse::<PeerAddress>().is_err() {
            return Err(ChangeRejection::BadUrls);
        }
        checked.push(url.to_owned());
    }
    checked.sort();
    if checked.is_empty() { Err(ChangeRejection::BadUrls) } else { Ok(checked) }
}

impl Cluster<'_> {
    fn check_present(&self, id: NodeId) -> Result<(), ChangeRejection> {
        if self.membership.members.contains_key(&id) {
            Ok(())
        } else {
            Err(ChangeRejection::MemberNotFound)
        }
    }

    /// Checks that no member except `except` uses one of the URLs.
    fn check_free(&self, urls: &[String], except: Option<NodeId>) -> Result<(), ChangeRejection> {
        let others = self.members.iter().filter(|member| Some(member.id) != except);
        let mut taken = others.flat_map(|member| &member.peer_urls);
        if taken.any(|url| urls.contains(url)) {
            Err(ChangeRejection::PeerUrlExists)
        } else {
            Ok(())
        }
    }

    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// The number of voters that have started, not counting `except`.
    fn started(&self, except: Option<NodeId>) -> u64 {
        let counts = |member: &&MemberStatus| !member.name.is_empty() && Some(member.id) != except;
        self.voters().filter(counts).count() as u64
    }

    /// The number of connected voters, including the leader.
    fn connected(&self) -> u64 {
        let counts =
            |member: &&MemberStatus| member.id == self.own || (self.is_connected)(member.id);
        self.voters().filter(counts).count() as u64
    }

    fn may_add(&self, is_learner: bool) -> Result<(), ChangeRejection> {
        let voters = self.voters().count() as u64;
        // A single voter may always add a second one; otherwise no cluster could grow.
        if voters == 1 {
            return Ok(());
        }
        if !is_learner && self.started(None) < majority(voters + 1) {
            return Err(ChangeRejection::NotEnoughStarted);
        }
        // The new member counts as a voter that is not connected.
        if self.connected() < majority(voters + 1) {
            return Err(ChangeRejection::Unhealthy);
        }
        Ok(())
    }

    fn may_remove(&self, id: NodeId) -> Result<(), ChangeRejection> {
        let rest = self.voters().filter(|member| member.id != id).count() as u64;
        if self.started(Some(id)) < majority(rest) {
            return Err(ChangeRejection::NotEnoughStarted);
        }
        // Removing a disconnected member does not reduce the number of connected ones.
        if id != self.own && !(self.is_connected)(id) {
            return Ok(());
        }
        if self.connected() - 1 < majority(rest) {
            return Err(ChangeRejection::Unhealthy);
        }
        Ok(())
    }

    fn may_promote(&self) -> Result<(), ChangeRejection> {
        // The learner counts as a voter that has started.
        let voters = self.voters().count() as u64 + 1;
        if self.started(None) + 1 < majority(voters) {
            Err(ChangeRejection::NotEnoughStarted)
        } else {
            Ok(())
        }
    }

    /// Whether the member has at least 90% of the leader's log, as etcd requires.
    fn has_caught_up(&self, id: NodeId) -> bool {
        let matched = if id == self.own {
            self.last
        } else {
            self.matched.get(&id).copied().unwrap_or_default()
        };
        matched.0.saturating_mul(10) >= self.last.0.saturating_mul(9)
    }
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{Change, LeaveMode};

    use super::*;

    /// A cluster with the voters 1, 2 and so on. Some have not started, and some are not connected.
    struct TestCluster {
        membership: Membership,
        members: Vec<MemberStatus>,
        disconnected: Vec<u64>,
        matched: u64,
    }

    impl TestCluster {
        fn of(voters: u64, unstarted: &[u64], disconnected: &[u64]) -> TestCluster {
            let member = |id: u64| {
                let urls = vec![format!("http://h{id}:1")];
                let name = if unstarted.contains(&id) { "" } else { "n" }.to_owned();
                (NodeId(id), InitialMember { name, peer_urls: urls })
            };
            let initial_members = (1..=voters).map(member).map(|(id, initial_member)| {
                let context = membership::encode(&initial_member);
                (id, balsa_raft_core::Member { storage_id: None, context })
            });
            let mut cluster = TestCluster {
                membership: Membership::new(initial_members),
                members: Vec::new(),
                disconnected: disconnected.to_vec(),
                matched: 100,
            };
            cluster.list_members();
            cluster
        }

        /// Updates the list of members from the membership.
        fn list_members(&mut self) {
            let status = |(id, initial_member): (NodeId, InitialMember)| MemberStatus {
                id,
                name: initial_member.name,
                peer_urls: initial_member.peer_urls,
                client_urls: Vec::new(),
                is_learner: self.membership.is_learner(id),
                is_read_replica: false,
            };
            self.members = membership::members(&self.membership).into_iter().map(status).collect();
        }

        fn with(mut self, step: Step) -> TestCluster {
            let change = Change::Steps { steps: vec![step], leave: LeaveMode::Auto };
            self.membership = self.membership.changed(&change).expect("the step makes sense");
            self.list_members();
            self
        }

        fn learner(id: u64) -> Step {
            let initial_member =
                InitialMember { name: "n".to_owned(), peer_urls: vec![format!("http://h{id}:1")] };
            Step::AddLearner { id: NodeId(id), context: membership::encode(&initial_member) }
        }

        fn check(&self, change: &MemberChange) -> Result<(NodeId, Step), ChangeRejection> {
            self.check_by(change, ChangePolicy::default())
        }

        fn check_by(
            &self,
            change: &MemberChange,
            policy: ChangePolicy,
        ) -> Result<(NodeId, Step), ChangeRejection> {
            let cluster = Cluster {
                own: NodeId(1),
                membership: &self.membership,
                members: &self.members,
                last: Index(100),
                matched: (2..9).map(|id| (NodeId(id), Index(self.matched))).collect(),
                is_connected: &|id| !self.disconnected.contains(&id.0),
            };
            check(change, &cluster, policy, 1_700_000_000)
        }
    }

    fn add(url: &str) -> MemberChange {
        MemberChange::Add { peer_urls: vec![url.to_owned()], is_learner: false }
    }

    fn add_learner(url: &str) -> MemberChange {
        MemberChange::Add { peer_urls: vec![url.to_owned()], is_learner: true }
    }

    const NEW: &str = "http://h9:1";
    const NOT_STRICT: ChangePolicy =
        ChangePolicy { is_strict: false, max_learners: 1, read_replica_timeout: Duration::ZERO };

    #[test]
    fn a_healthy_cluster_grows() {
        let (id, step) =
            TestCluster::of(3, &[], &[]).check(&add(NEW)).expect("a voter can be added");
        assert_eq!(id, membership::added_member_id(&[NEW.to_owned()], 1_700_000_000));
        assert!(matches!(step, Step::AddVoter { .. }));
        let (_, step) =
            TestCluster::of(3, &[], &[]).check(&add_learner(NEW)).expect("a learner too");
        assert!(matches!(step, Step::AddLearner { .. }));
    }

    #[test]
    fn invalid_peer_urls_are_rejected() {
        let cluster = TestCluster::of(1, &[], &[]);
        for url in ["", "h9:1", "ftp://h9:1", "http://h9", "http://h9:1/", "http://h9:1/x"] {
            assert_eq!(cluster.check(&add(url)), Err(ChangeRejection::BadUrls), "{url}");
        }
        let nowhere = MemberChange::Add { peer_urls: Vec::new(), is_learner: false };
        assert_eq!(cluster.check(&nowhere), Err(ChangeRejection::BadUrls));
    }

    #[test]
    fn the_number_and_length_of_urls_are_limited() {
        let cluster = TestCluster::of(1, &[], &[]);
        let long = format!("http://{}:1", "h".repeat(MAX_URL_BYTES));
        assert_eq!(cluster.check(&add(&long)), Err(ChangeRejection::BadUrls));
        let urls = |count: usize| MemberChange::Add {
            peer_urls: (0..count).map(|n| format!("http://new{n}:1")).collect(),
            is_learner: false,
        };
        assert!(cluster.check(&urls(MAX_PEER_URLS)).is_ok());
        assert_eq!(cluster.check(&urls(MAX_PEER_URLS + 1)), Err(ChangeRejection::BadUrls));
    }

    #[test]
    fn duplicate_urls_and_ids_are_rejected() {
        let cluster = TestCluster::of(3, &[], &[]);
        assert_eq!(cluster.check(&add("http://h2:1")), Err(ChangeRejection::PeerUrlExists));
        let id = membership::added_member_id(&[NEW.to_owned()], 1_700_000_000);
        let removed = TestCluster::of(3, &[], &[])
            .with(Step::AddLearner { id, context: Default::default() })
            .with(Step::Remove(id));
        assert_eq!(removed.check(&add(NEW)), Err(ChangeRejection::MemberExists));
    }

    #[test]
    fn the_number_of_learners_is_limited() {
        let cluster = TestCluster::of(3, &[], &[]).with(TestCluster::learner(4));
        assert_eq!(cluster.check(&add_learner(NEW)), Err(ChangeRejection::TooManyLearners));
        let two = ChangePolicy { max_learners: 2, ..ChangePolicy::default() };
        assert!(cluster.check_by(&add_learner(NEW), two).is_ok());
        assert!(cluster.check(&add(NEW)).is_ok(), "a voter is no learner");
    }

    #[test]
    fn a_second_voter_must_start_before_the_next_change() {
        assert!(TestCluster::of(1, &[], &[]).check(&add(NEW)).is_ok());
        let not_started = TestCluster::of(2, &[2], &[2]);
        assert_eq!(not_started.check(&add(NEW)), Err(ChangeRejection::NotEnoughStarted));
        assert_eq!(not_started.check(&add_learner(NEW)), Err(ChangeRejection::Unhealthy));
        assert!(not_started.check_by(&add(NEW), NOT_STRICT).is_ok());
    }

    #[test]
    fn changes_that_endanger_the_majority_are_rejected() {
        let one_disconnected = TestCluster::of(3, &[], &[3]);
        assert_eq!(one_disconnected.check(&add(NEW)), Err(ChangeRejection::Unhealthy));
        let remove = |id| MemberChange::Remove(NodeId(id));
        assert_eq!(one_disconnected.check(&remove(2)), Err(ChangeRejection::Unhealthy));
        assert!(one_disconnected.check(&remove(3)).is_ok(), "the removal costs no connected vote");
        assert!(one_disconnected.check_by(&remove(2), NOT_STRICT).is_ok());
        let unstarted = TestCluster::of(3, &[2, 3], &[]);
        assert_eq!(unstarted.check(&remove(1)), Err(ChangeRejection::NotEnoughStarted));
    }

    #[test]
    fn the_last_voter_cannot_be_removed() {
        let alone = TestCluster::of(1, &[], &[]).with(TestCluster::learner(2));
        for policy in [ChangePolicy::default(), NOT_STRICT] {
            let rejected = alone.check_by(&MemberChange::Remove(NodeId(1)), policy);
            assert_eq!(rejected, Err(ChangeRejection::LastVoter));
        }
        assert!(alone.check(&MemberChange::Remove(NodeId(2))).is_ok(), "a learner may be removed");
    }

    #[test]
    fn a_learner_that_has_caught_up_is_promoted() {
        let promote = |id| MemberChange::Promote(NodeId(id));
        let mut cluster = TestCluster::of(1, &[], &[]).with(TestCluster::learner(2));
        assert_eq!(cluster.check(&promote(2)), Ok((NodeId(2), Step::Promote(NodeId(2)))));
        assert_eq!(cluster.check(&promote(1)), Err(ChangeRejection::NotLearner));
        assert_eq!(cluster.check(&promote(3)), Err(ChangeRejection::MemberNotFound));
        cluster.matched = 89;
        assert_eq!(cluster.check(&promote(2)), Err(ChangeRejection::LearnerNotReady));
        let unstarted = TestCluster::of(3, &[2, 3], &[]).with(TestCluster::learner(4));
        assert_eq!(unstarted.check(&promote(4)), Err(ChangeRejection::NotEnoughStarted));
    }

    #[test]
    fn an_update_needs_free_urls_and_keeps_the_name() {
        let update = |id, url: &str| MemberChange::Update {
            id: NodeId(id),
            peer_urls: vec![url.to_owned()],
        };
        let cluster = TestCluster::of(3, &[], &[]);
        assert_eq!(cluster.check(&update(9, NEW)), Err(ChangeRejection::MemberNotFound));
        assert_eq!(cluster.check(&update(2, "http://h3:1")), Err(ChangeRejection::PeerUrlExists));
        assert!(cluster.check(&update(2, "http://h2:1")).is_ok(), "a member may keep its own URL");
        let (_, step) = cluster.check(&update(2, NEW)).expect("the URL is free");
        let moved = cluster.with(step);
        assert_eq!(moved.members[1].peer_urls, [NEW]);
        assert_eq!(moved.members[1].name, "n");
    }
}
