//! The decisions of joining.

use std::time::Duration;

use balsa_raft_core::{
    HardState, Incarnation, Index, LogId, Membership, NodeId, PeerState, PeerStatus, RoleName,
    Status, Step, Time,
};
use balsa_raft_net::{
    ClusterView, EmptyNode, Epoch, JoinRequest, JoinStatus, Lineage, MemberStatus, NodeReport,
};
use balsa_raft_runtime::joining::{
    AddressError, Conflict, Decision, Discovery, GONE_TIMEOUTS, JoinAction, Joiner, LeaderView,
    Probe, decide, find_cluster, find_conflict, is_cluster_lost,
};

const TOKEN: &str = "prod";

// The states of a follower: for how many election timeouts its leader has not heard from it.
pub(crate) const UP: u32 = 0;
pub(crate) const SILENT: u32 = 1;
const ALMOST_GONE: u32 = GONE_TIMEOUTS - 1;
const GONE: u32 = GONE_TIMEOUTS;

fn lineage(cluster: u64) -> Lineage {
    Lineage::new("test", cluster)
}

/// The status of node 1 as the leader of the voters 2, 3 and so on, which are in these states.
pub(crate) fn leader(followers: &[u32]) -> Status {
    let peer = |(id, silent_timeouts): (u64, &u32)| PeerStatus {
        id: NodeId(id),
        matched: Index(9),
        next: Index(10),
        state: PeerState::Replicate,
        silent_timeouts: *silent_timeouts,
        is_stalled: false,
    };
    Status {
        id: NodeId(1),
        role: RoleName::Leader,
        hard_state: HardState::default(),
        leader: Some(NodeId(1)),
        commit: Index(9),
        applied: Index(9),
        durable: Index(9),
        base: LogId::default(),
        last: LogId::new(1, 9),
        snapshot: Index::ZERO,
        takes_snapshot: false,
        membership: Membership::from_voters((1..=followers.len() as u64 + 1).map(NodeId)),
        membership_index: Index(1),
        membership_version: 0,
        transferring: None,
        peers: (2..).zip(followers).map(peer).collect(),
    }
}

/// The request of member 3, which has all entries.
fn member_3(name: &str, url: &str) -> JoinRequest {
    JoinRequest {
        lineage: lineage(7),
        token: TOKEN.to_owned(),
        log_end: Some(Index(9)),
        member: NodeId(3),
        storage_id: 50,
        name: name.to_owned(),
        peer_urls: vec![url.to_owned()],
        is_read_replica: false,
        wants_vote: false,
        is_relocated: false,
        replaces: None,
        progress: Default::default(),
        proof: None,
    }
}

/// The request of node 9, which is not a member and has an empty log.
fn new_node(name: &str, url: &str) -> JoinRequest {
    JoinRequest { member: NodeId(9), log_end: Some(Index::ZERO), ..member_3(name, url) }
}

/// Member N has the name `nN` and the URL `uN`. Its context may say that it is `unnamed`.
fn decided(status: &Status, request: &JoinRequest) -> Result<String, JoinStatus> {
    let member = |&id: &NodeId| MemberStatus {
        id,
        name: format!("n{}", id.0),
        peer_urls: vec![format!("u{}", id.0)],
        client_urls: Vec::new(),
        is_learner: !status.membership.is_voter(id),
        is_read_replica: status.membership.is_read_replica(id),
    };
    let members: Vec<_> = status.membership.members.keys().map(member).collect();
    let recorded = status.membership.members.get(&request.member);
    let is_unnamed = recorded.is_some_and(|member| member.context == "unnamed");
    let cluster = LeaderView {
        status,
        token: TOKEN,
        members: &members,
        is_unnamed,
        max_learners: 1,
        reports: &Default::default(),
    };
    match decide(request, request.name.clone().into(), cluster) {
        Decision::Change(steps) => {
            Ok(steps.iter().map(Step::to_string).collect::<Vec<_>>().join(", "))
        }
        Decision::Respond(status) => Err(status),
    }
}

fn newcomer(id: u64) -> EmptyNode {
    EmptyNode {
        application: lineage(7).application,
        token: TOKEN.to_owned(),
        id: NodeId(id),
        name: format!("n{id}"),
        peer_urls: vec![format!("u{id}")],
        is_read_replica: false,
    }
}

/// What a member of cluster 7 reports if these voters are committed.
fn view(responder: u64, voters: &[u64]) -> ClusterView {
    ClusterView {
        lineage: lineage(7),
        token: TOKEN.to_owned(),
        responder: NodeId(responder),
        incarnation: Incarnation(0),
        commit: Index(5),
        membership: Membership::from_voters(voters.iter().copied().map(NodeId)),
        membership_index: Index(5),
        members: Vec::new(),
        is_restored: false,
        has_leader: true,
    }
}

fn empty(id: u64) -> Probe {
    Some(NodeReport::Empty(newcomer(id)))
}

fn running(lineage: Lineage) -> Probe {
    Some(NodeReport::Running(ClusterView { lineage, ..view(1, &[1]) }))
}

/// What node 9 does as the bootstrap member.
fn found(probes: &[Probe]) -> Discovery<'_> {
    find_cluster(&newcomer(9), true, probes)
}

#[test]
fn a_node_bootstraps_only_if_chosen_and_all_are_empty() {
    let all_empty = [empty(8), empty(9)];
    assert_eq!(found(&all_empty), Discovery::Bootstrap(vec![&newcomer(8), &newcomer(9)]));
    assert_eq!(find_cluster(&newcomer(9), false, &all_empty), Discovery::NotFound);
    assert_eq!(found(&[empty(9), None]), Discovery::NotFound);
    assert_eq!(found(&[empty(9), Some(NodeReport::Waiting(view(1, &[1])))]), Discovery::NotFound);

    let join = Discovery::Join { cluster: &view(1, &[1]), member: NodeId(9) };
    assert_eq!(found(&[empty(9), running(lineage(7)), None]), join);
    for other in [lineage(8), Lineage { epoch: Epoch::FIRST.next(1), ..lineage(7) }] {
        assert_eq!(found(&[running(lineage(7)), running(other)]), Discovery::Ambiguous);
    }
}

#[test]
fn a_cluster_is_lost_only_if_all_addresses_report_no_data() {
    let uninformed = |id| Some(NodeReport::Running(view(id, &[])));
    let is_lost = |probes: &[Probe]| is_cluster_lost(NodeId(2), probes);
    assert!(is_lost(&[empty(9), uninformed(2), uninformed(3)]));
    assert_eq!(found(&[empty(9), uninformed(2), uninformed(3)]), Discovery::NotFound);

    assert!(!is_lost(&[empty(9), uninformed(2), None]));
    assert!(!is_lost(&[empty(9), uninformed(2), running(lineage(7))]));
    assert!(!is_lost(&[empty(9), uninformed(3)]), "the list is incomplete");
    assert!(!is_lost(&[uninformed(2)]), "the address may stand for all members");
}

#[test]
fn wrong_addresses_are_recognized() {
    let foreign = Lineage::new("counter", 7);
    let namesake = EmptyNode { name: "n9".to_owned(), ..newcomer(8) };
    let staging = EmptyNode { token: "staging".to_owned(), ..newcomer(8) };
    for (probes, mistake) in [
        ([empty(9), empty(9)], AddressError::NotOneUrlEach),
        ([empty(7), empty(8)], AddressError::NotOneUrlEach),
        ([empty(9), Some(NodeReport::Empty(namesake))], AddressError::NotOneUrlEach),
        ([empty(9), Some(NodeReport::Empty(staging))], AddressError::OtherToken),
        ([empty(9), running(foreign)], AddressError::OtherApplication(foreign.application)),
    ] {
        assert_eq!(found(&probes), Discovery::Mistake(mistake));
    }
}

#[test]
fn a_sole_voter_conflicts_only_with_nodes_that_know_better() {
    let epoch = Epoch::FIRST.next(1);
    let in_epoch = |epoch, view| ClusterView { lineage: Lineage { epoch, ..lineage(7) }, ..view };
    let mut own = in_epoch(epoch, view(1, &[1]));
    own.membership.removed.insert(NodeId(2));
    let promoted = in_epoch(epoch, view(3, &[1, 3]));
    for (what, other, conflict) in [
        ("a removed member", in_epoch(epoch, view(2, &[1, 2, 4])), None),
        ("itself, through an alias", own.clone(), None),
        (
            "a copy",
            ClusterView { incarnation: Incarnation(1), commit: Index(6), ..own.clone() },
            Some(Conflict::SameMember),
        ),
        ("a lagging learner", in_epoch(epoch, view(3, &[1, 2])), None),
        ("a promotion lost in a crash", ClusterView { commit: Index(4), ..promoted.clone() }, None),
        ("an abandoned epoch", view(3, &[3, 4]), None),
        ("a committed promotion", promoted, Some(Conflict::Outdated)),
        (
            "later entries",
            ClusterView { commit: Index(6), ..in_epoch(epoch, view(3, &[1])) },
            Some(Conflict::Outdated),
        ),
        (
            "a second force",
            in_epoch(Epoch::FIRST.next(2), view(2, &[2])),
            Some(Conflict::ForcedTwice),
        ),
        (
            "another cluster",
            ClusterView { lineage: lineage(8), ..view(3, &[3]) },
            Some(Conflict::OtherCluster),
        ),
    ] {
        assert_eq!(find_conflict(&own, Index(5), &other), conflict, "{what}");
    }
}

#[test]
fn joining_and_moving_need_the_token_and_a_log_that_fits() {
    let status = leader(&[UP, GONE]);
    let with_token = |request| JoinRequest { token: "staging".to_owned(), ..request };
    let with_old_log = |request| JoinRequest { log_end: Some(Index(8)), ..request };
    for (request, response) in [
        (with_token(new_node("n9", "u9")), JoinStatus::OtherToken),
        (with_token(member_3("n3", "u9")), JoinStatus::OtherToken),
        (with_token(member_3("n3", "u3")), JoinStatus::Voter),
        (with_old_log(new_node("n9", "u9")), JoinStatus::UnknownMember),
        (with_old_log(member_3("n3", "u9")), JoinStatus::RolledBack),
    ] {
        assert_eq!(decided(&status, &request), Err(response), "{request:?}");
    }
}

#[test]
fn a_new_node_replaces_its_namesake_or_else_the_member_at_its_address() {
    let status = leader(&[UP, UP, GONE, GONE]);
    assert!(decided(&status, &new_node("n9", "u4")).unwrap().starts_with("remove n4, add"));
    assert!(decided(&status, &new_node("n5", "u4")).unwrap().starts_with("remove n5, add"));
}

#[test]
fn a_new_node_becomes_a_learner_and_then_a_voter() {
    let mut status = leader(&[UP, UP]);
    let mut new = new_node("n9", "u9");
    assert_eq!(decided(&status, &new).unwrap(), "add-learner n9, set-storage n9 32");
    status.membership.voters.remove(&NodeId(3));
    assert_eq!(decided(&status, &member_3("n3", "u3")), Err(JoinStatus::Learner));
    status.peers[1].state = PeerState::Snapshot;
    assert_eq!(decided(&status, &new), Err(JoinStatus::OtherLearners));
    status.peers[1].is_stalled = true;
    assert!(decided(&status, &new).is_ok(), "a learner that makes no progress blocks nobody");
    status.peers[1].is_stalled = false;
    status.peers[1].silent_timeouts = SILENT;
    assert!(decided(&status, &new).is_ok(), "a learner that is down blocks nobody");
    new = JoinRequest { wants_vote: true, ..member_3("n3", "u3") };
    assert_eq!(decided(&status, &new), Err(JoinStatus::Learner));
    status.peers[1].silent_timeouts = UP;
    assert_eq!(decided(&status, &new).unwrap(), "promote n3");
    status.commit = Index::ZERO;
    assert_eq!(decided(&status, &new), Err(JoinStatus::Busy));
}

#[test]
fn a_member_is_replaced_only_if_it_is_gone_and_the_rest_have_a_quorum() {
    let wiped = new_node("n3", "u9");
    assert_eq!(decided(&leader(&[UP, UP]), &wiped), Err(JoinStatus::InUse));
    assert_eq!(decided(&leader(&[UP, ALMOST_GONE]), &wiped), Err(JoinStatus::RecentlyInUse));
    assert_eq!(decided(&leader(&[SILENT, GONE]), &wiped), Err(JoinStatus::NoQuorum));
    let steps = decided(&leader(&[UP, GONE]), &wiped).unwrap();
    assert_eq!(steps, "remove n3, add-learner n9, set-storage n9 32");
    for clone in [new_node("n1", "u9"), new_node("n9", "u2")] {
        assert_eq!(decided(&leader(&[UP, UP]), &clone), Err(JoinStatus::InUse));
    }
}

#[test]
fn a_member_moves_only_if_its_old_address_is_silent() {
    let moved = member_3("n3", "elsewhere");
    assert_eq!(decided(&leader(&[UP, UP]), &moved), Err(JoinStatus::InUse));
    let mut status = leader(&[UP, GONE]);
    assert_eq!(decided(&status, &moved).unwrap(), "set-context n3");
    assert_eq!(decided(&status, &member_3("n3", "u2")), Err(JoinStatus::InUse));
    let relocated = JoinRequest { is_relocated: true, ..moved.clone() };
    assert_eq!(decided(&leader(&[UP, UP]), &relocated).unwrap(), "set-context n3");
    status.membership.members.get_mut(&NodeId(3)).unwrap().storage_id = Some(51);
    assert_eq!(decided(&status, &moved), Err(JoinStatus::OtherDirectory));
}

#[test]
fn only_an_unnamed_member_gets_the_name_that_it_asks_for() {
    let mut status = leader(&[UP, UP]);
    let own = member_3("other", "u3");
    assert_eq!(decided(&status, &own), Err(JoinStatus::Voter));
    status.membership.members.get_mut(&NodeId(3)).unwrap().context = "unnamed".into();
    assert_eq!(decided(&status, &own).unwrap(), "set-context n3");
}

#[test]
fn a_joiner_gives_up_only_if_its_namesake_stays_alive() {
    let mut joiner = Joiner::new(Duration::from_secs(1), true);
    let mut next = |second: u64, status| joiner.on_response(Time(second * 1_000_000), status);
    assert_eq!(next(0, JoinStatus::NotLeader), JoinAction::Run);
    assert_eq!(next(1, JoinStatus::InUse), JoinAction::Wait);
    assert_eq!(next(3, JoinStatus::NotLeader), JoinAction::Wait, "its log is known to be outdated");
    assert_eq!(next(5, JoinStatus::InUse), JoinAction::Wait);
    assert_eq!(next(8, JoinStatus::InUse), JoinAction::Wait);
    assert_eq!(next(9, JoinStatus::InUse), JoinAction::Fail(JoinStatus::InUse));
}
