//! Snapshots, which have their own connection between two nodes, the snapshot lane.

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::lane_request::Message;
use balsa_raft_core::{Incarnation, LogId, Membership, NodeId, SnapshotMeta, Term, TransferId};
use balsa_raft_net::{
    Frame, FrameBody, SnapshotChunk, SnapshotHeader, SnapshotProgress, TransferStatus, Transport,
    TransportEvent,
};
use balsa_raft_storage::Chunk;
use balsa_testkit::wait::until_blocking;
use bytes::Bytes;

use super::limits::RawPeer;
use super::support::{STREAMS_BOTH_WAYS, TestNode, identity, listen, pair, test_options};

const ID: TransferId = TransferId { incarnation: Incarnation(101), counter: 1 };

fn frame(node: &TestNode) -> FrameBody {
    node.wait_for("a frame", |event| match event {
        TransportEvent::Frame { frame, .. } => Some(frame.body),
        _ => None,
    })
}

fn header() -> FrameBody {
    let membership = Membership::from_voters([NodeId(1), NodeId(2)]);
    let meta = SnapshotMeta { position: LogId::new(3, 1000), membership };
    FrameBody::SnapshotHeader(SnapshotHeader { id: ID, term: Term(4), meta, bytes: 0 }.into())
}

/// One of `count` chunks of this size.
fn chunk(number: u64, count: u64, bytes: usize) -> FrameBody {
    let content = Bytes::from(vec![number as u8; bytes]);
    let last = number + 1 == count;
    let chunk = Chunk::new("000001.sst", number * bytes as u64, content, last, last);
    FrameBody::SnapshotChunk(SnapshotChunk { id: ID, number, chunk })
}

#[test]
fn a_snapshot_arrives_complete_and_in_order_on_its_own_lane() {
    let (one, two) = pair(&test_options());
    one.transport.send(two.id(), Frame::new(header()));
    for number in 0..50 {
        one.transport.send(two.id(), Frame::new(chunk(number, 50, 256 << 10)));
    }
    assert_eq!(frame(&two), header());
    for number in 0..50 {
        assert_eq!(frame(&two), chunk(number, 50, 256 << 10));
    }
    assert_eq!(
        two.counts_of(&one).streams_open,
        STREAMS_BOTH_WAYS + 1,
        "the snapshot lane was opened"
    );

    let progress = SnapshotProgress { id: ID, chunks: 50, progress: TransferStatus::Complete };
    let progress = FrameBody::SnapshotProgress(progress);
    two.transport.send(one.id(), Frame::new(progress.clone()));
    assert_eq!(frame(&one), progress);
}

#[test]
fn sending_a_snapshot_does_not_use_the_threads_of_the_other_lanes() {
    let (one, two) = pair(&test_options());
    let _blocked = one.block_runtime();
    for body in [header(), chunk(0, 1, 1 << 20)] {
        one.transport.send(two.id(), Frame::new(body.clone()));
        assert_eq!(frame(&two), body);
    }
}

#[test]
fn a_damaged_chunk_is_rejected_and_not_delivered() {
    let node = TestNode::start(listen(), identity(1, 101), test_options());
    let mut raw = RawPeer::connected(&node, wire::Lane::Snapshot);
    let good = Chunk::new("000001.sst", 0, Bytes::from_static(b"content"), false, false);
    let chunk = wire::SnapshotChunk {
        id: Some(wire::TransferId { incarnation: 900, counter: 1 }),
        number: 0,
        file: good.file,
        offset: 0,
        bytes: Bytes::from_static(b"c0ntent"),
        checksum: good.checksum,
        ends_file: false,
        ends_snapshot: false,
    };
    let body = Some(wire::frame::Body::SnapshotChunk(chunk));
    raw.send(Message::Frame(wire::Frame { body, ..Default::default() }));
    let rejected = raw.reply().expect_err("rejected");
    assert!(
        rejected.message().contains("chunk 0 (000001.sst at byte 0) has checksum"),
        "{rejected}"
    );
    until_blocking("the stream to be closed", || {
        node.transport.stats().peers[&NodeId(2)].streams_open == 0
    });
    let events = node.events_so_far();
    assert!(
        !events.iter().any(|event| matches!(event, TransportEvent::Frame { .. })),
        "{events:?}"
    );
}
