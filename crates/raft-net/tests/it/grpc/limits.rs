//! Frames that are too large or too many, and connections that are not from peers.

use std::io::{Read, Write};
use std::net::TcpStream;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::lane_request::Message;
use balsa_proto::balsa::raft::v1::peer_client::PeerClient;
use balsa_raft_core::NodeId;
use balsa_raft_net::grpc::GrpcConfig;
use balsa_raft_net::{PROTOCOL_VERSION, Peer, Transport, TransportEvent};
use balsa_testkit::Random;
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::support::{
    STREAMS_BOTH_WAYS, TestNode, append, appended, connect, heartbeat, identity, listen, pair,
    test_options, wire_lineage,
};

/// A client that can send any message. It connects when the test waits for the first reply.
pub(crate) struct RawPeer {
    runtime: Runtime,
    address: String,
    requests: mpsc::Sender<wire::LaneRequest>,
    /// The messages to send, until the client connects.
    unsent: Option<ReceiverStream<wire::LaneRequest>>,
    replies: Option<Streaming<wire::LaneReply>>,
}

pub(crate) fn hello(sender: u64, receiver: u64) -> wire::Hello {
    wire::Hello {
        protocol_version: PROTOCOL_VERSION,
        lineage: wire_lineage(),
        sender,
        receiver,
        incarnation: 900,
        storage_id: 0x5000 + sender,
        lane: wire::Lane::Bulk.into(),
        ..wire::Hello::default()
    }
}

impl RawPeer {
    pub(crate) fn dial(node: &TestNode) -> RawPeer {
        let (requests, unsent) = mpsc::channel(16);
        RawPeer {
            runtime: Runtime::new().expect("build a runtime"),
            address: format!("http://{}", node.address),
            requests,
            unsent: Some(ReceiverStream::new(unsent)),
            replies: None,
        }
    }

    /// Node 2 connects to node 1 and is accepted.
    pub(crate) fn connected(node: &TestNode, lane: wire::Lane) -> RawPeer {
        let mut raw = RawPeer::dial(node);
        raw.send(Message::Hello(wire::Hello { lane: lane.into(), ..hello(2, 1) }));
        let reply =
            raw.reply().expect("receive the handshake response").expect("the reply has a message");
        assert!(
            matches!(reply.message, Some(wire::lane_reply::Message::Handshake(_))),
            "{reply:?}"
        );
        raw
    }

    pub(crate) fn send(&mut self, message: Message) {
        let request = wire::LaneRequest { message: Some(message) };
        self.requests.try_send(request).expect("the node is listening");
    }

    /// The next reply; `None` at the end.
    pub(crate) fn reply(&mut self) -> Result<Option<wire::LaneReply>, Status> {
        let RawPeer { runtime, address, unsent, replies, .. } = self;
        runtime.block_on(async {
            if let Some(unsent) = unsent.take() {
                let connected = PeerClient::connect(address.clone()).await;
                let mut client = connected.map_err(|error| Status::from_error(error.into()))?;
                *replies = Some(client.open_lane(unsent).await?.into_inner());
            }
            let reply = replies.as_mut().expect("the lane was opened").message();
            timeout(STEP_TIMEOUT, reply).await.expect("the node responds or closes the connection")
        })
    }
}

fn assert_no_frames(node: &TestNode) {
    let events = node.events_so_far();
    assert!(
        !events.iter().any(|event| matches!(event, TransportEvent::Frame { .. })),
        "{events:?}"
    );
}

#[test]
fn a_frame_above_the_limit_is_not_sent_and_later_ones_arrive() {
    let (one, two) = pair(&GrpcConfig { max_frame_bytes: 10_000, ..test_options() });
    one.send(&two, append(1, 20_000));
    one.send(&two, append(2, 9_000));
    assert_eq!(appended(&two.wait_for_message()), 2);
    assert_eq!(one.counts_of(&two).frames_too_large, 1);
}

#[test]
fn a_frame_above_the_receivers_limit_is_rejected_and_later_ones_arrive() {
    let small = GrpcConfig { max_frame_bytes: 10_000, ..test_options() };
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = TestNode::start(listen(), identity(2, 102), small);
    connect(&one, &two);
    one.send(&two, append(1, 20_000));
    let peer = two.id();
    one.wait_for("a broken stream", |event| {
        (event == TransportEvent::PeerUnreachable(peer)).then_some(())
    });
    one.send(&two, append(2, 100));
    assert_eq!(appended(&two.wait_for_message()), 2);
}

#[test]
fn a_full_queue_drops_frames_and_reports_the_peer_as_unreachable() {
    let one = TestNode::start(
        listen(),
        identity(1, 101),
        GrpcConfig { queue_frames: 3, ..test_options() },
    );
    // Accepts connections and never responds.
    let silent_listener = listen();
    let address = silent_listener.local_addr().expect("the listener is bound").into();
    let name = String::new();
    let two = Peer { id: NodeId(2), name, addresses: vec![address], storage_id: None };
    one.set_peers(vec![two]);
    // Only the id of this node is used. The frames for it go to the silent listener.
    let two = TestNode::start(listen(), identity(2, 102), test_options());
    for index in 1..=5 {
        one.send(&two, append(index, 10));
    }
    one.wait_for("a full queue", |event| {
        (event == TransportEvent::PeerUnreachable(NodeId(2))).then_some(())
    });
    assert_eq!(one.counts_of(&two).frames_dropped, 2);
}

#[test]
fn nothing_is_sent_to_an_unknown_peer() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = TestNode::start(listen(), identity(2, 102), test_options());
    one.send(&two, heartbeat(1));
    one.transport.probe(two.id());
    assert_eq!(one.counts_of(&two), balsa_raft_net::PeerCounts::default());
}

#[test]
fn random_bytes_at_the_port_have_no_effect() {
    let (one, two) = pair(&test_options());
    let mut random = Random::new(1);
    let random_bytes: Vec<u8> = (0..100_000).map(|_| random.bits() as u8).collect();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let after_preface: Vec<u8> = preface.iter().chain(&random_bytes).copied().collect();
    for bytes in [&random_bytes[..], b"GET / HTTP/1.1\r\n\r\n", &after_preface, b""] {
        let mut stream = TcpStream::connect(two.address).expect("the node listens");
        // The node may close the connection before it has read all of it.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }
    one.send(&two, heartbeat(1));
    assert_eq!(two.wait_for_message(), heartbeat(1));
    assert_eq!(two.counts_of(&one).streams_open, STREAMS_BOTH_WAYS);
}

#[test]
fn a_connection_must_begin_with_a_valid_handshake() {
    let node = TestNode::start(listen(), identity(1, 101), test_options());
    let mut raw = RawPeer::dial(&node);
    raw.send(Message::Frame(wire::Frame::default()));
    assert_eq!(raw.reply().expect_err("rejected").code(), Code::InvalidArgument);

    let mut raw = RawPeer::dial(&node);
    raw.send(Message::Hello(hello(0, 1)));
    let rejected = raw.reply().expect_err("rejected");
    assert_eq!(rejected.message(), "a node's id cannot be 0");
}

#[test]
fn a_connection_without_a_handshake_times_out() {
    let options =
        GrpcConfig { handshake_timeout: std::time::Duration::from_millis(50), ..test_options() };
    let node = TestNode::start(listen(), identity(1, 101), options);
    let mut raw = RawPeer::dial(&node);
    let error = raw.reply().expect_err("rejected");

    // If the client stalls before its request, the same timeout closes the whole connection. Only
    // such an error of the transport has a source.
    let is_closed = std::error::Error::source(&error).is_some();
    assert!(error.code() == Code::DeadlineExceeded || is_closed, "{error:?}");
}

#[test]
fn an_invalid_frame_ends_the_stream_and_is_not_delivered() {
    let node = TestNode::start(listen(), identity(1, 101), test_options());
    let mut raw = RawPeer::connected(&node, wire::Lane::Bulk);
    raw.send(Message::Frame(wire::Frame::default()));
    let rejected = raw.reply().expect_err("rejected");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().contains("the frame's body is missing"), "{rejected}");
    until_blocking("the stream to be closed", || {
        node.transport.stats().peers[&NodeId(2)].streams_open == 0
    });
    assert_eq!(node.transport.stats().peers[&NodeId(2)].streams_rejected, 1);
    assert_no_frames(&node);
}

#[test]
fn messages_with_the_id_of_another_sender_are_rejected() {
    let node = TestNode::start(listen(), identity(1, 101), test_options());
    let mut raw = RawPeer::connected(&node, wire::Lane::Urgent);
    let body = Some(wire::raft_message::Body::TimeoutNow(wire::TimeoutNow::default()));
    let forged = wire::RaftMessage { from: 3, to: 1, term: 1, body };
    let body = Some(wire::frame::Body::Raft(forged));
    raw.send(Message::Frame(wire::Frame { body, ..Default::default() }));
    let rejected = raw.reply().expect_err("rejected");
    assert_eq!(rejected.message(), "a message from 3 to 1 on the lane from 2 to 1");
    assert_no_frames(&node);
}
