//! Order and pipelining of frames, and the independence of the lanes, the connections between two
//! nodes.

use balsa_raft_core::NodeId;
use balsa_raft_net::grpc::GrpcConfig;
use balsa_raft_net::{Frame, FrameBody, Lane, Transport, TransportEvent};
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};

use super::slow_peer::SlowPeer;
use super::support::{TestNode, append, appended, heartbeat, identity, listen, pair, test_options};

#[test]
fn frames_of_a_lane_arrive_in_order() {
    let (one, two) = pair(&GrpcConfig { queue_frames: 20_000, ..test_options() });
    for index in 1..=10_000 {
        one.send(&two, append(index, 100));
    }
    for index in 1..=10_000 {
        assert_eq!(appended(&two.wait_for_message()), index);
    }
    let sent = one.counts_of(&two);
    let received = two.counts_of(&one);
    assert_eq!(sent.frames_sent, 10_000);
    assert_eq!(
        (sent.frames_sent, sent.bytes_sent),
        (received.frames_received, received.bytes_received)
    );
    assert_eq!(sent.frames_dropped, 0);
}

/// All frames are sent before the receiver reads the first one.
#[test]
fn frames_are_pipelined() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = SlowPeer::start(listen(), identity(2, 102), test_options().window_bytes);
    one.set_peers(vec![two.as_peer()]);
    for index in 1..=1000 {
        one.send_to(NodeId(2), append(index, 1000));
    }
    until_blocking("all frames to leave", || {
        one.transport.stats().peers[&NodeId(2)].frames_sent == 1000
    });
    two.read_bulk();
    for index in 1..=1000 {
        assert_eq!(two.next_frame().1, index);
    }
}

/// The receiver does not read the bulk lane, and its window is full. A heartbeat still arrives.
#[test]
fn heartbeats_do_not_wait_for_appends() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = SlowPeer::start(listen(), identity(2, 102), 64 << 10);
    one.set_peers(vec![two.as_peer()]);
    for index in 1..=100 {
        one.send_to(NodeId(2), append(index, 100_000));
    }
    one.send_to(NodeId(2), heartbeat(7));
    assert_eq!(two.next_frame(), (Lane::Urgent, 7));
    let sent = one.transport.stats().peers[&NodeId(2)].frames_sent;
    assert!(sent < 101, "the bulk lane was never blocked");
    two.read_bulk();
    for index in 1..=100 {
        assert_eq!(two.next_frame(), (Lane::Bulk, index));
    }
}

#[test]
fn a_shutdown_sends_all_queued_frames_before_it_disconnects() {
    let (one, two) = pair(&GrpcConfig { drain_timeout: STEP_TIMEOUT, ..test_options() });
    for index in 1..=2000 {
        one.send(&two, append(index, 1000));
    }
    let peer = one.id();
    let incarnation = one.identity.incarnation;
    one.shut_down();
    for index in 1..=2000 {
        assert_eq!(appended(&two.wait_for_message()), index);
    }
    assert_eq!(two.wait_until_gone(peer), incarnation);
}

/// These frames tell the member that it was removed.
#[test]
fn a_removed_member_still_gets_frames() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = TestNode::start(listen(), identity(2, 102), test_options());
    one.knows(&[&two]);
    two.wait_until_connected_to(&one);
    one.knows(&[]);
    one.send(&two, heartbeat(1));
    assert_eq!(two.wait_for_message(), heartbeat(1));
}

#[test]
fn a_removed_member_is_disconnected_after_some_time_without_frames() {
    let options = GrpcConfig { linger: std::time::Duration::from_millis(100), ..test_options() };
    let one = TestNode::start(listen(), identity(1, 101), options.clone());
    let two = TestNode::start(listen(), identity(2, 102), options);
    one.knows(&[&two]);
    two.wait_until_connected_to(&one);
    one.knows(&[]);
    until_blocking("the removed member to be disconnected", || {
        two.counts_of(&one).streams_open == 0
    });
}

#[test]
fn forwarded_writes_and_their_responses_arrive() {
    use balsa_raft_core::{Incarnation, RequestId, Term};
    use balsa_raft_net::ForwardRejection;
    let (one, two) = pair(&test_options());
    let request = RequestId { node: NodeId(1), incarnation: Incarnation(101), counter: 5 };
    let bodies = [
        FrameBody::Forward { term: Term(2), request, format: 1, payload: "put a 1".into() },
        FrameBody::ForwardRejected { request, reason: ForwardRejection::Overloaded },
    ];
    for body in bodies {
        let sent = Frame::new(body);
        one.transport.send(two.id(), sent.clone());
        let (from, received) = two.wait_for("a frame", |event| match event {
            TransportEvent::Frame { from, frame, .. } => Some((from, frame)),
            _ => None,
        });
        assert_eq!((from, received), (one.id(), sent));
    }
}
