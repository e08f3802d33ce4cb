//! Requests about members, and connections of nodes that are not in the membership.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Incarnation, Index, Membership, NodeId};
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{
    ApplicationCall, ApplicationService, ChangeFailure, ChangeRejection, ClusterView,
    CommittedChange, HandshakeError, MemberChange, MemberRecord, MemberStatus, NodeReport, Peer,
    PeerAddress, PeerClient, PeerError, TransportEvent,
};
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};
use bytes::Bytes;
use tokio::runtime::Runtime;

use super::support::{
    CLUSTER, TestNode, heartbeat, identity, lineage, listen, outsider, test_options,
};

const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The sender of all application calls.
const CALLER: NodeId = NodeId(3);

fn member() -> MemberStatus {
    MemberStatus {
        id: NodeId(1),
        name: "one".to_owned(),
        peer_urls: vec!["http://a:1".to_owned()],
        client_urls: vec!["http://a:2".to_owned()],
        is_learner: false,
        is_read_replica: false,
    }
}

fn view() -> ClusterView {
    ClusterView {
        lineage: lineage(CLUSTER),
        token: "token".to_owned(),
        responder: NodeId(1),
        incarnation: Incarnation(0),
        commit: Index(7),
        membership: Membership::from_voters([NodeId(1)]),
        membership_index: Index(3),
        members: vec![member()],
        is_restored: false,
        has_leader: true,
    }
}

/// An application whose method `Echo` returns the request, and whose method `Fail` fails.
struct TestApplication;

#[async_trait]
impl ApplicationService for TestApplication {
    async fn call(&self, sender: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        assert_eq!(sender, CALLER);
        match method {
            "Echo" => Ok(request),
            "Fail" => Err(PeerError::Failed("out of order".to_owned())),
            "Hang" => std::future::pending().await,
            _ => Err(PeerError::UnknownMethod),
        }
    }
}

fn call_to(method: &'static str) -> ApplicationCall {
    let request = Bytes::from_static(b"\xffnot protobuf");
    let timeout = if method == "Hang" { Duration::from_millis(20) } else { STEP_TIMEOUT };
    ApplicationCall { lineage: lineage(CLUSTER), sender: CALLER, method, request, timeout }
}

/// Node 1, with [`TestApplication`].
fn start_application() -> TestNode {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), test_options());
    one.serve(listener, Some(Arc::new(TestApplication)));
    one
}

#[test]
fn an_application_is_called_on_a_new_connection() {
    let one = start_application();
    let runtime = Runtime::new().expect("build a runtime");
    let dial = |addresses: &[PeerAddress], cluster, method| {
        let call = ApplicationCall { lineage: lineage(cluster), ..call_to(method) };
        let peer = Peer { addresses: addresses.to_vec(), ..one.as_peer() };
        let response = runtime.block_on(outsider().call_or_dial(&peer, call));
        response.map_err(|error| error.to_string())
    };
    let mut addresses = one.as_peer().addresses;
    // No node listens at the first address.
    addresses.insert(0, ports::address().into());
    assert_eq!(dial(&addresses, CLUSTER, "Echo"), Ok(call_to("Echo").request));
    for (addresses, cluster, method, why) in [
        (&addresses[..], CLUSTER, "Fail", "out of order"),
        (&addresses, CLUSTER, "Hang", "within 20 ms"),
        (&addresses, CLUSTER, "Unknown", "does not serve"),
        (&addresses, 0xbad, "Echo", "belongs to cluster"),
        (&[], CLUSTER, "Echo", "no address is known"),
    ] {
        let error = dial(addresses, cluster, method).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn an_application_is_called_on_the_connection_of_a_lane() {
    let one = start_application();
    let two = start(2);
    let three = start(3);
    let runtime = Runtime::new().expect("build a runtime");
    let client = PeerClient::new(three.transport.clone());
    let echo = |node| runtime.block_on(client.call(NodeId(node), call_to("Echo")));
    let failure = echo(1).expect_err("there is no connection yet");
    assert_eq!(failure.to_string(), "there is no connection to it");
    three.knows(&[&one, &two]);
    until_blocking("the lane to node 1", || echo(1));
    until_blocking("the response of node 2, which has no application", || {
        echo(2) == Err(PeerError::UnknownMethod)
    });
    assert_eq!(echo(1), Ok(call_to("Echo").request));

    // An operator reads this error in the cluster's status, so it must give the cause.
    one.kill();
    until_blocking("the error of the failed dial", || {
        echo(1).is_err_and(|error| error.to_string() == "cannot connect to it: connection refused")
    });
}

fn start(node: u64) -> TestNode {
    TestNode::start(listen(), identity(node, 100 + node), test_options())
}

/// The next rejected handshake: the peer, whether the peer rejected it, and why. No peer may accept
/// the node before that.
fn rejection_of(node: &TestNode) -> (NodeId, bool, HandshakeError) {
    node.wait_for("a rejection", |event| match event {
        TransportEvent::Rejected { peer, by_peer, error } => Some((peer, by_peer, error)),
        TransportEvent::PeerConnected { peer, .. } => panic!("{peer} accepted {}", node.id()),
        _ => None,
    })
}

#[test]
fn membership_requests_are_served() {
    let runtime = Runtime::new().expect("build a runtime");
    let one = start(1);
    *one.members.view.lock().unwrap() = Some(view());
    let address: PeerAddress = one.address.into();
    let response = runtime.block_on(outsider().report(&address, STEP_TIMEOUT));
    assert_eq!(response, Ok(NodeReport::Running(view())));

    let ask = |address: &PeerAddress, cluster, change: &MemberChange| {
        let addresses = vec![address.clone()];
        let leader = Peer { id: NodeId(1), name: String::new(), addresses, storage_id: None };
        runtime.block_on(outsider().change(
            &leader,
            lineage(cluster),
            change.clone(),
            CHANGE_TIMEOUT,
        ))
    };
    let remove = MemberChange::Remove(NodeId(9));
    let promote = MemberChange::Promote(NodeId(9));
    let done = Ok(CommittedChange { member: NodeId(9), members: Vec::new() });
    assert_eq!(ask(&address, CLUSTER, &remove), done);
    assert_eq!(ask(&address, CLUSTER, &promote), Err(ChangeRejection::Unhealthy.into()));
    assert_eq!(ask(&address, 0xbad, &remove), Err(ChangeFailure::NotMade), "another cluster");
    // No node listens there, so the change was certainly not made.
    assert_eq!(ask(&ports::address().into(), CLUSTER, &promote), Err(ChangeFailure::NotMade));

    let received = one.members.received.lock().unwrap().clone();
    assert_eq!(received, [(remove, CHANGE_TIMEOUT), (promote, CHANGE_TIMEOUT)]);
}

#[test]
fn a_removed_member_is_rejected_and_learns_that_it_was_removed() {
    let one = start(1);
    let two = start(2);
    one.members.removed.lock().unwrap().push(two.id());
    two.knows(&[&one]);
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));

    let runtime = Runtime::new().expect("build a runtime");
    let record = runtime.block_on(outsider().inquire(&one.as_peer(), CLUSTER, two.id()));
    assert_eq!(record, Ok(MemberRecord { storage_id: None, is_removed: true }));
}

/// No node is rejected before the members are known.
#[test]
fn early_connections_wait_until_the_members_are_known() {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), test_options());
    let two = start(2);
    two.knows(&[&one]);
    one.members.removed.lock().unwrap().push(two.id());
    one.serve(listener, None);
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));
}

/// A joining node has no membership, so it knows no other node. One that was down for a long time
/// knows old addresses. Both must respond to the nodes that connect to them.
#[test]
fn responses_go_to_the_address_that_the_connecting_node_reports() {
    let one = start(1);
    let two = start(2);
    one.set_peers(vec![one.as_peer(), two.as_peer()]);
    one.send(&two, heartbeat(1));
    two.wait_for_message();
    two.send(&one, heartbeat(2));
    one.wait_for_message();
    two.shut_down();
    one.shut_down();

    let one = start(1);
    let two = start(2);
    let elsewhere = ports::address().into();
    two.set_peers(vec![Peer { addresses: vec![elsewhere], ..one.as_peer() }]);
    one.set_peers(vec![one.as_peer(), two.as_peer()]);
    // Frames that are sent before the connection is open are lost.
    until_blocking("a response", || {
        one.send(&two, heartbeat(1));
        two.send(&one, heartbeat(2));
        one.counts_of(&two).frames_received > 0
    });
}
