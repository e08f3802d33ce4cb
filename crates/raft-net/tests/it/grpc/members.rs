//! Requests about members, and connections of nodes that are not in the membership.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use raft_core::{Incarnation, Index, Membership, NodeId};
use raft_net::grpc::{
    ApplicationCall, ApplicationError, ApplicationFuture, ApplicationService, ChangeCall,
    LostDataDirectory, check_lost_data_directory, dial_and_call, fetch_report, request_change,
};
use raft_net::{
    ChangeFailure, ChangeFuture, ChangeRejection, Changed, ClusterView, HandshakeError,
    MemberChange, MemberService, MemberStatus, NodeReport, PeerAddress, Transport, TransportEvent,
};
use testkit::ports;
use testkit::wait::{STEP_TIMEOUT, until_blocking};
use tokio::runtime::Runtime;

use super::support::{CLUSTER, TestNode, heartbeat, identity, lineage, listen, test_options};

/// The members of a cluster with one member, which removed another one.
#[derive(Default)]
struct TestMembers {
    received: Mutex<Vec<MemberChange>>,
}

const REMOVED: NodeId = NodeId(2);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

fn member() -> MemberStatus {
    MemberStatus {
        id: NodeId(1),
        name: "one".to_owned(),
        peer_urls: vec!["http://a:1".to_owned()],
        client_urls: vec!["http://a:2".to_owned()],
        is_learner: false,
    }
}

impl MemberService for TestMembers {
    fn view(&self) -> Option<ClusterView> {
        Some(ClusterView {
            lineage: lineage(CLUSTER),
            token: "token".to_owned(),
            responder: NodeId(1),
            incarnation: Incarnation(0),
            commit: Index(7),
            membership: Membership::of_voters([NodeId(1)]),
            membership_index: Index(3),
            members: vec![member()],
        })
    }

    fn is_removed(&self, id: NodeId) -> bool {
        id == REMOVED
    }

    fn join(&self, _: raft_net::JoinRequest) -> raft_net::JoinFuture {
        Box::pin(async { raft_net::JoinStatus::NotLeader })
    }

    fn change(&self, change: MemberChange, timeout: Duration) -> ChangeFuture {
        assert_eq!(timeout, CHANGE_TIMEOUT, "the time that was given");
        self.received.lock().expect("lock is not poisoned").push(change.clone());
        Box::pin(async move {
            match change {
                MemberChange::Remove(member_id) => {
                    Ok(Changed { member: member_id, members: vec![member()] })
                }
                _ => Err(ChangeRejection::Unhealthy.into()),
            }
        })
    }
}

/// An application whose method `Echo` returns the request, and whose method `Fail` fails.
struct TestApplication;

/// The request and the response of `Echo`.
#[derive(Clone, PartialEq, prost::Message)]
struct Text {
    #[prost(string, tag = "3")]
    text: String,
}

impl ApplicationService for TestApplication {
    fn methods(&self) -> &[&str] {
        &["Echo", "Fail", "Hang"]
    }

    fn call(&self, method: &str, request: Bytes) -> ApplicationFuture {
        let response = match method {
            "Echo" => Ok(Text::decode(request).expect("decode the request").encode_to_vec().into()),
            "Fail" => Err(ApplicationError::Unavailable("out of order".to_owned())),
            _ => return Box::pin(std::future::pending()),
        };
        Box::pin(async { response })
    }
}

fn call_to(method: &'static str) -> ApplicationCall {
    let request = Text { text: "hello".to_owned() }.encode_to_vec().into();
    let timeout = if method == "Hang" { Duration::from_millis(20) } else { STEP_TIMEOUT };
    ApplicationCall { method, request, timeout }
}

/// Node 1, with [`TestApplication`].
fn start_application() -> TestNode {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), test_options());
    let (members, application) = (Arc::new(TestMembers::default()), Arc::new(TestApplication));
    one.transport.serve(listener, members, Some(application)).expect("serve the listener");
    one
}

#[test]
fn an_application_is_called_on_a_new_connection() {
    let one = start_application();
    let runtime = Runtime::new().expect("build a runtime");
    let dial = |addresses: &[PeerAddress], cluster, method| {
        let options = test_options();
        let response =
            runtime.block_on(dial_and_call(&options, addresses, lineage(cluster), call_to(method)));
        response.map_err(|error| error.to_string())
    };
    let mut addresses = one.as_peer().addresses;
    // No node listens at the first address.
    addresses.insert(0, ports::address().into());
    assert_eq!(dial(&addresses, CLUSTER, "Echo"), Ok(call_to("Echo").request));
    for (addresses, cluster, method, why) in [
        (&addresses[..], CLUSTER, "Fail", "out of order"),
        (&addresses, CLUSTER, "Hang", "within 20 ms"),
        (&addresses, CLUSTER, "Unknown", "Unimplemented"),
        (&addresses, 0xbad, "Echo", "belongs to cluster"),
        (&[], CLUSTER, "Echo", "no address is known"),
    ] {
        let error = dial(addresses, cluster, method).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn an_application_is_called_on_the_connection_of_a_lane() {
    let (one, two, three) = (start_application(), start(2), start(3));
    let runtime = Runtime::new().expect("build a runtime");
    let echo = |node| runtime.block_on(three.transport.call(NodeId(node), call_to("Echo")));
    let failure = echo(1).expect_err("there is no connection yet");
    assert_eq!(failure.to_string(), "there is no connection to it");
    three.knows(&[&one, &two]);
    until_blocking("the lane to node 1", || echo(1));
    until_blocking("the response of node 2, which has no application", || {
        echo(2).is_err_and(|error| error.to_string().contains("Unimplemented"))
    });
    assert_eq!(echo(1), Ok(call_to("Echo").request));
}

fn start(node: u64) -> TestNode {
    TestNode::start(listen(), identity(node, 100 + node), test_options())
}

/// Node 1, with these members.
fn start_with(members: &Arc<TestMembers>) -> TestNode {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), test_options());
    one.serve(listener, Arc::clone(members) as Arc<dyn MemberService>);
    one
}

/// The next rejected handshake: the peer, whether the peer rejected it, and why. No peer may accept
/// the node before that.
fn rejection_of(node: &TestNode) -> (NodeId, bool, HandshakeError) {
    node.wait_for("a rejection", |event| match event {
        TransportEvent::Rejected { peer, by_peer, error } => Some((peer, by_peer, error)),
        TransportEvent::PeerConnected { peer, .. } => panic!("{peer} welcomed {}", node.id()),
        _ => None,
    })
}

fn call(change: MemberChange) -> ChangeCall {
    ChangeCall { lineage: lineage(CLUSTER), change, timeout: CHANGE_TIMEOUT }
}

#[test]
fn membership_requests_are_served() {
    let runtime = Runtime::new().expect("build a runtime");
    let service = Arc::new(TestMembers::default());
    let one = start_with(&service);
    let (options, address) = (test_options(), one.address.into());
    let response = runtime.block_on(fetch_report(&options, &address));
    assert_eq!(response.ok(), service.view().map(NodeReport::Running));

    let ask =
        |call| runtime.block_on(request_change(&options, std::slice::from_ref(&address), call));
    let remove = MemberChange::Remove(NodeId(9));
    let done = Ok(Changed { member: NodeId(9), members: vec![member()] });
    assert_eq!(ask(call(remove.clone())), done);
    let promote = MemberChange::Promote(NodeId(9));
    assert_eq!(ask(call(promote.clone())), Err(ChangeRejection::Unhealthy.into()));
    let stranger = ChangeCall { lineage: lineage(0xbad), ..call(remove.clone()) };
    assert_eq!(ask(stranger), Err(ChangeFailure::NotMade), "another cluster's change");
    let received = service.received.lock().expect("lock is not poisoned").clone();
    assert_eq!(received, [remove, promote]);

    // No node listens there, so the change was certainly not made.
    let unused = [ports::address().into()];
    let unsent = request_change(&options, &unused, call(MemberChange::Promote(NodeId(9))));
    assert_eq!(runtime.block_on(unsent), Err(ChangeFailure::NotMade));
}

#[test]
fn a_removed_member_is_rejected_and_learns_that_it_was_removed() {
    let (one, two) = (start_with(&Arc::default()), start(2));
    two.knows(&[&one]);
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));

    let options = test_options();
    let addresses = [one.address.into()];
    let response = check_lost_data_directory(&two.identity, &options, NodeId(1), &addresses);
    let runtime = Runtime::new().expect("build a runtime");
    let response = runtime.block_on(response).expect("the peer responds");
    let incarnation = one.identity.incarnation;
    assert_eq!(response, LostDataDirectory { incarnation, storage_id: None, is_removed: true });
}

/// No node is rejected before the members are known.
#[test]
fn early_connections_wait_until_the_members_are_known() {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), test_options());
    let two = start(2);
    two.knows(&[&one]);
    one.serve(listener, Arc::new(TestMembers::default()));
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));
}

/// A joining node has no membership, so it knows no other node. One that was down for a long time
/// knows old addresses. Both must respond to the nodes that connect to them.
#[test]
fn responses_go_to_the_address_that_the_connecting_node_reports() {
    let (one, two) = (start(1), start(2));
    one.transport.set_peers(vec![one.as_peer(), two.as_peer()]);
    one.send(&two, heartbeat(1));
    two.wait_for_message();
    two.send(&one, heartbeat(2));
    one.wait_for_message();
    two.shut_down();
    one.shut_down();

    let (one, two) = (start(1), start(2));
    let elsewhere = ports::address().into();
    two.transport.set_peers(vec![raft_net::Peer { addresses: vec![elsewhere], ..one.as_peer() }]);
    one.transport.set_peers(vec![one.as_peer(), two.as_peer()]);
    // Frames that are sent before the connection is open are lost.
    until_blocking("a response", || {
        one.send(&two, heartbeat(1));
        two.send(&one, heartbeat(2));
        one.counts_of(&two).frames_received > 0
    });
}
