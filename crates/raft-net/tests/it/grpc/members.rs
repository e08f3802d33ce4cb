//! Requests about members, and connections of nodes that are not in the membership.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Index, NodeId};
use raft_net::grpc::{
    ChangeCall, ClusterMembers, LostDataDirectory, Options, ask_about_lost_data_directory,
    ask_change, ask_hash, ask_members,
};
use raft_net::{
    ChangeFailure, ChangeFuture, ChangeRejection, Changed, DataHash, HandshakeError, HashFuture,
    HashRequest, LeaseFuture, LeaseReply, LeaseRequest, MAX_LEASE_REQUESTS, MemberChange,
    MemberService, MemberStatus, Peer, Transport, TransportEvent,
};
use tokio::runtime::Runtime;

use super::support::{CLUSTER, MAX_WAIT, TestNode, heartbeat, identity, listen};

/// The members of a cluster with one member, which removed another one.
#[derive(Default)]
struct TestMembers {
    received: Mutex<Vec<MemberChange>>,
}

const REMOVED: NodeId = NodeId(2);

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
    fn members(&self) -> Vec<MemberStatus> {
        vec![member()]
    }

    fn has_committed(&self) -> bool {
        true
    }

    fn is_removed(&self, id: NodeId) -> bool {
        id == REMOVED
    }

    fn change(&self, change: MemberChange, timeout: Duration) -> ChangeFuture {
        assert_eq!(timeout, Duration::from_secs(3), "the time that was given");
        self.received.lock().expect("no thread panicked").push(change.clone());
        Box::pin(async move {
            match change {
                MemberChange::Remove(member_id) => {
                    Ok(Changed { member: member_id, members: vec![member()] })
                }
                _ => Err(ChangeRejection::Unhealthy.into()),
            }
        })
    }

    /// A lease exists if its id is positive.
    fn leases(&self, requests: Vec<LeaseRequest>) -> LeaseFuture {
        let remaining = Duration::from_millis(5);
        let reply = move |request: LeaseRequest| match request.lease {
            lease @ 1.. => LeaseReply::Remaining { ttl_seconds: lease, remaining },
            _ => LeaseReply::NotFound,
        };
        Box::pin(async move { requests.into_iter().map(reply).collect() })
    }

    /// There are two revisions.
    fn hash(&self, request: HashRequest) -> HashFuture {
        Box::pin(async move {
            match (request.revision, request.applied) {
                (1..=2, Index(9)) => Ok(DataHash { hash: 7, compact_revision: -1 }),
                _ => Err("it has no such revision".to_owned()),
            }
        })
    }

    fn status(&self) -> Option<Bytes> {
        Some("status".into())
    }
}

#[test]
fn a_member_hashes_its_data_for_another_one() {
    let one = start_with(&Arc::default());
    let runtime = Runtime::new().expect("a runtime can be built");
    let ask = |peer: &Peer, cluster, revision| {
        let request = HashRequest { revision, applied: Index(9) };
        let options = Options::default();
        let hash = runtime.block_on(ask_hash(&options, peer, cluster, request, MAX_WAIT));
        hash.map_err(|error| error.to_string())
    };
    let mut peer = one.as_peer();
    // No node listens at the first address.
    peer.addresses.insert(0, listen().local_addr().expect("it was bound").into());
    let hash = DataHash { hash: 7, compact_revision: -1 };
    assert_eq!(ask(&peer, CLUSTER, 2), Ok(hash));
    let other = Peer { id: NodeId(3), ..peer.clone() };
    let nowhere = Peer { addresses: Vec::new(), ..peer.clone() };
    for (peer, cluster, revision, why) in [
        (&peer, CLUSTER, 3, "it has no such revision"),
        (&peer, 0xbad, 2, "belongs to cluster"),
        (&other, CLUSTER, 2, "confused with each other"),
        (&nowhere, CLUSTER, 2, "no address is known"),
    ] {
        let error = ask(peer, cluster, revision).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
}

/// The request uses the connection of a lane.
#[test]
fn many_leases_are_renewed_by_one_message() {
    let (one, two) = (start_with(&Arc::default()), start(3));
    let requests: Vec<_> = (-1..MAX_LEASE_REQUESTS as i64 - 1)
        .map(|lease| LeaseRequest { lease, renews: true })
        .collect();
    let runtime = Runtime::new().expect("a runtime can be built");
    let ask = |requests: &[LeaseRequest]| {
        runtime.block_on(two.transport.ask_leases(NodeId(1), requests, MAX_WAIT))
    };
    assert_eq!(ask(&requests[..2]), [LeaseReply::Retry; 2], "there is no connection yet");
    two.knows(&[&one]);
    let deadline = std::time::Instant::now() + MAX_WAIT;
    while ask(&requests[..1]) == [LeaseReply::Retry] {
        assert!(std::time::Instant::now() < deadline, "there is no connection");
        std::thread::yield_now();
    }
    let replies = ask(&requests);
    assert_eq!(replies[..2], [LeaseReply::NotFound; 2]);
    let remaining = Duration::from_millis(5);
    assert_eq!(replies[3], LeaseReply::Remaining { ttl_seconds: 2, remaining });
    assert_eq!(replies.len(), requests.len());
    let too_many = [requests.clone(), requests].concat();
    assert!(ask(&too_many).iter().all(|reply| *reply == LeaseReply::Retry), "it is rejected");
}

/// The request uses the connection of a lane too.
#[test]
fn a_member_returns_its_status_or_the_reason_why_not() {
    let (one, two, three) = (start_with(&Arc::default()), start(2), start(3));
    let runtime = Runtime::new().expect("a runtime can be built");
    let ask = |node| runtime.block_on(three.transport.ask_status(NodeId(node), MAX_WAIT));
    let failure = ask(1).expect_err("there is no connection yet");
    assert_eq!(failure.to_string(), "there is no connection to it");
    three.knows(&[&one, &two]);
    let deadline = std::time::Instant::now() + MAX_WAIT;
    while ask(1).is_err() {
        assert!(std::time::Instant::now() < deadline, "there is no connection");
        std::thread::yield_now();
    }
    assert_eq!(ask(1), Ok("status".into()));
    while !ask(2).is_err_and(|failure| failure.to_string().contains("does not serve clients")) {
        assert!(std::time::Instant::now() < deadline, "there is no connection");
        std::thread::yield_now();
    }
}

fn start(node: u64) -> TestNode {
    TestNode::start(listen(), identity(node, 100 + node), Options::default())
}

/// Node 1, with these members.
fn start_with(members: &Arc<TestMembers>) -> TestNode {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), Options::default());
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
    ChangeCall { cluster: CLUSTER, change, timeout: Duration::from_secs(3) }
}

#[test]
fn requests_about_members_are_answered() {
    let runtime = Runtime::new().expect("a runtime can be built");
    let service = Arc::new(TestMembers::default());
    let one = start_with(&service);
    let (options, address) = (Options::default(), one.address.into());
    let answer = runtime.block_on(ask_members(&options, &address));
    let members = vec![member()];
    let expected =
        ClusterMembers { cluster: CLUSTER, responder: NodeId(1), has_committed: true, members };
    assert_eq!(answer, Ok(expected));

    let ask = |call| runtime.block_on(ask_change(&options, std::slice::from_ref(&address), call));
    let remove = MemberChange::Remove(NodeId(9));
    let done = Ok(Changed { member: NodeId(9), members: vec![member()] });
    assert_eq!(ask(call(remove.clone())), done);
    let promote = MemberChange::Promote(NodeId(9));
    assert_eq!(ask(call(promote.clone())), Err(ChangeRejection::Unhealthy.into()));
    let stranger = ChangeCall { cluster: 0xbad, ..call(remove.clone()) };
    assert_eq!(ask(stranger), Err(ChangeFailure::NotMade), "another cluster's change");
    let received = service.received.lock().expect("no thread panicked").clone();
    assert_eq!(received, [remove, promote]);

    // No node listens there, so the change was certainly not made.
    let unused = [listen().local_addr().expect("it was bound").into()];
    let unsent = ask_change(&options, &unused, call(MemberChange::Promote(NodeId(9))));
    assert_eq!(runtime.block_on(unsent), Err(ChangeFailure::NotMade));
}

#[test]
fn a_removed_member_is_rejected_and_learns_that_it_was_removed() {
    let (one, two) = (start_with(&Arc::default()), start(2));
    two.knows(&[&one]);
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));

    let options = Options::default();
    let addresses = [one.address.into()];
    let answer = ask_about_lost_data_directory(&two.identity, &options, NodeId(1), &addresses);
    let runtime = Runtime::new().expect("a runtime can be built");
    let answer = runtime.block_on(answer).expect("it answers");
    let incarnation = one.identity.incarnation;
    assert_eq!(answer, LostDataDirectory { incarnation, storage_id: None, is_removed: true });
}

/// No node is rejected before the members are known.
#[test]
fn early_connections_wait_until_the_members_are_known() {
    let listener = listen();
    let one = TestNode::at(&listener, identity(1, 101), Options::default());
    let two = start(2);
    two.knows(&[&one]);
    one.serve(listener, Arc::new(TestMembers::default()));
    assert_eq!(rejection_of(&two), (NodeId(1), true, HandshakeError::Removed { member: 2 }));
}

/// A node that joins has no membership, so it knows no other node. One that was away for a long
/// time knows old addresses. Both answer the nodes that connect to them.
#[test]
fn answers_go_to_the_address_that_the_connecting_node_names() {
    let (one, two) = (start(1), start(2));
    one.transport.set_peers(vec![one.as_peer(), two.as_peer()]);
    one.send(&two, heartbeat(1));
    two.wait_for_message();
    two.send(&one, heartbeat(2));
    one.wait_for_message();
    two.shut_down();
    one.shut_down();

    let (one, two) = (start(1), start(2));
    let elsewhere = listen().local_addr().expect("it was bound").into();
    two.transport.set_peers(vec![raft_net::Peer { addresses: vec![elsewhere], ..one.as_peer() }]);
    one.transport.set_peers(vec![one.as_peer(), two.as_peer()]);
    let deadline = std::time::Instant::now() + MAX_WAIT;
    // Frames that are sent before the connection is open are lost.
    while one.counts_of(&two).frames_received == 0 {
        assert!(std::time::Instant::now() < deadline, "nothing came back");
        one.send(&two, heartbeat(1));
        two.send(&one, heartbeat(2));
        std::thread::yield_now();
    }
}
