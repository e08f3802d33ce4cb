//! Rejected handshakes, and what both sides report.

use super::support::outsider;
use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::NodeId;
use balsa_raft_net::{
    Epoch, HandshakeError, Identity, Lineage, PROTOCOL_VERSION, Peer, TransportEvent,
};
use balsa_raft_net::{MemberRecord, PeerError};
use balsa_testkit::wait::until_blocking;
use tokio::runtime::Runtime;

use super::limits::{RawPeer, hello};
use super::support::{
    CLUSTER, STREAMS_ONE_WAY, TestNode, heartbeat, identity, lineage, listen, test_options,
};

/// The next rejected handshake: the peer, whether the peer rejected it, and why.
fn rejection(node: &TestNode) -> (NodeId, bool, HandshakeError) {
    node.wait_for("a rejection", |event| match event {
        TransportEvent::Rejected { peer, by_peer, error } => Some((peer, by_peer, error)),
        _ => None,
    })
}

fn two_nodes(first: Identity, second: Identity) -> (TestNode, TestNode) {
    let one = TestNode::start(listen(), first, test_options());
    let two = TestNode::start(listen(), second, test_options());
    (one, two)
}

#[test]
fn a_node_of_another_cluster_is_rejected_and_both_sides_report_it() {
    let stranger = Identity { lineage: lineage(0xbad), ..identity(2, 102) };
    let (one, two) = two_nodes(identity(1, 101), stranger);
    one.knows(&[&two]);
    let seen_by_two = HandshakeError::Cluster { expected: 0xbad, found: CLUSTER };
    assert_eq!(rejection(&two), (NodeId(1), false, seen_by_two));
    let seen_by_one = HandshakeError::Cluster { expected: CLUSTER, found: 0xbad };
    assert_eq!(rejection(&one), (NodeId(2), true, seen_by_one));
    assert!(seen_by_one.to_string().contains("cluster bad, this node to cluster c1"));
    one.send(&two, heartbeat(1));
    assert_eq!(one.counts_of(&two).frames_sent, 0);
}

#[test]
fn nodes_of_another_application_or_epoch_are_rejected() {
    let own = lineage(CLUSTER);
    let foreign = Lineage::new("counter", CLUSTER);
    let forced = Lineage { epoch: Epoch::FIRST.next(5), ..own };
    for (other, error) in [
        (
            foreign,
            HandshakeError::Application { expected: own.application, found: foreign.application },
        ),
        (forced, HandshakeError::Epoch { expected: own.epoch, found: forced.epoch }),
    ] {
        let (one, two) =
            two_nodes(identity(1, 101), Identity { lineage: other, ..identity(2, 102) });
        one.knows(&[&two]);
        assert_eq!(rejection(&one), (NodeId(2), true, error));
    }
}

#[test]
fn a_node_at_another_members_address_is_rejected() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    one.set_peers(vec![Peer { id: NodeId(3), ..two.as_peer() }]);
    let error = HandshakeError::Receiver { expected: 2, found: 3 };
    assert_eq!(rejection(&two), (NodeId(1), false, error));
    assert_eq!(rejection(&one), (NodeId(3), true, error));
}

#[test]
fn a_member_that_lost_its_data_directory_is_rejected_when_it_dials() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    two.set_peers(vec![Peer { storage_id: Some(0xf01d), ..one.as_peer() }]);
    one.knows(&[&two]);
    let error = HandshakeError::Storage { expected: 0xf01d, found: 0x5001 };
    // Both nodes dial, and either may be first.
    assert_eq!(rejection(&two).2, error);
    let expected =
        TransportEvent::Rejected { peer: NodeId(2), by_peer: true, error: error.reversed() };
    one.wait_for("a rejection by the peer", |event| (event == expected).then_some(()));
}

#[test]
fn a_member_that_lost_its_data_directory_is_rejected_when_it_is_dialled() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    one.set_peers(vec![Peer { storage_id: Some(0xf01d), ..two.as_peer() }]);
    let error = HandshakeError::Storage { expected: 0xf01d, found: 0x5002 };
    assert_eq!(rejection(&one), (NodeId(2), true, error));
    // Node 2 knows no peer, so this is its only way to find out.
    let own = HandshakeError::OwnStorage { expected: 0xf01d, found: 0x5002 };
    assert_eq!(rejection(&two), (NodeId(1), false, own));

    one.set_peers(vec![Peer { storage_id: Some(0x5002), ..two.as_peer() }]);
    one.wait_until_connected_to(&two);
}

/// The storage id is recorded while a process with another one is connected.
#[test]
fn a_connection_is_closed_when_another_storage_id_is_recorded_for_the_peer() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    one.knows(&[&two]);
    until_blocking("the lanes to be open", || one.counts_of(&two).streams_open == STREAMS_ONE_WAY);
    one.set_peers(vec![Peer { storage_id: Some(0xf01d), ..two.as_peer() }]);
    let error = HandshakeError::Storage { expected: 0xf01d, found: 0x5002 };
    assert_eq!(rejection(&one), (NodeId(2), true, error));
    until_blocking("the lanes to be closed", || one.counts_of(&two).streams_open == 0);
}

#[test]
fn a_node_that_is_not_a_member_must_know_the_data_directory() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    two.members.strangers.lock().unwrap().push(one.id());
    one.knows(&[&two]);
    assert_eq!(rejection(&one), (NodeId(2), true, HandshakeError::UnrelatedLogs));

    one.set_peers(vec![Peer { storage_id: Some(0x5002), ..two.as_peer() }]);
    one.wait_until_connected_to(&two);
}

#[test]
fn a_recorded_member_is_dismissed_only_by_a_node_whose_data_directory_it_knows() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    two.members.removed.lock().unwrap().push(one.id());
    let own = Peer { storage_id: Some(0x5001), ..one.as_peer() };
    one.set_peers(vec![own.clone(), two.as_peer()]);
    assert_eq!(rejection(&one), (NodeId(2), true, HandshakeError::UnrelatedLogs));

    one.set_peers(vec![own, Peer { storage_id: Some(0x5002), ..two.as_peer() }]);
    assert_eq!(rejection(&one), (NodeId(2), true, HandshakeError::Removed { member: 1 }));
}

#[test]
fn another_protocol_version_is_rejected_and_both_versions_are_reported() {
    let node = TestNode::start(listen(), identity(1, 101), test_options());
    let mut raw = RawPeer::dial(&node);
    let newer = wire::Hello { protocol_version: 99, lane: 77, ..hello(2, 1) };
    raw.send(wire::lane_request::Message::Hello(newer));
    let reply =
        raw.reply().expect("receive the handshake response").expect("the reply has a message");
    let Some(wire::lane_reply::Message::Rejection(rejected)) = reply.message else {
        panic!("not rejected: {reply:?}");
    };
    assert_eq!(rejected.reason(), wire::rejection::Reason::ProtocolVersion);
    assert_eq!((rejected.expected, rejected.found), (u64::from(PROTOCOL_VERSION), 99));
    let error = HandshakeError::ProtocolVersion { expected: PROTOCOL_VERSION, found: 99 };
    assert_eq!(rejection(&node), (NodeId(2), false, error));
}

#[test]
fn a_member_reports_the_lost_data_directory_of_another_one() {
    let (one, two) = two_nodes(identity(1, 101), identity(2, 102));
    one.set_peers(vec![Peer { storage_id: Some(0xf01d), ..two.as_peer() }]);
    let runtime = Runtime::new().expect("build a runtime");
    let ask = |peer: &Peer, cluster, member| {
        runtime.block_on(outsider().inquire(peer, cluster, NodeId(member)))
    };
    let first = one.as_peer();
    let cluster = one.identity.lineage.cluster;
    let recorded = MemberRecord { storage_id: Some(0xf01d), is_removed: false };
    assert_eq!(ask(&first, cluster, 2), Ok(recorded));
    assert_eq!(ask(&first, cluster, 3), Ok(MemberRecord { storage_id: None, is_removed: false }));

    let error = HandshakeError::Receiver { expected: 9, found: 1 };
    let rejected = PeerError::Rejected { by_peer: false, error };
    assert_eq!(ask(&Peer { id: NodeId(9), ..one.as_peer() }, cluster, 3), Err(rejected));
    let rejected = ask(&first, 0xbad, 3).expect_err("another cluster").to_string();
    assert!(rejected.contains("cluster bad") && rejected.contains("cluster c1"), "{rejected}");

    let address = one.address;
    one.kill();
    until_blocking("the port to be free", || std::net::TcpListener::bind(address).is_ok());
    assert_eq!(ask(&first, cluster, 2), Err(PeerError::ConnectionRefused));
}
