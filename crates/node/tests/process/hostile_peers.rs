//! Tests with a node that is no member, and sends well-formed frames with unusable contents.

use std::sync::Arc;

use balsa_raft_core::{Incarnation, LogId, NodeId, RequestId, SnapshotMeta, Term, TransferId};
use balsa_raft_net::grpc::{GrpcConfig, GrpcTransport};
use balsa_raft_net::{
    ClusterView, Frame, FrameBody, Identity, NodeReport, Peer, PeerAddress, PeerClient,
    SnapshotChunk, SnapshotHeader, Transport as _,
};
use balsa_raft_storage::Chunk;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use bytes::Bytes;

const INTRUDER: NodeId = NodeId(99);
const INCARNATION: Incarnation = Incarnation(5);

/// Connects to a member. Returns the transport, and what the member knows of its cluster.
async fn intrude(cluster: &Cluster, node: usize) -> (Arc<GrpcTransport>, ClusterView) {
    let options = GrpcConfig { handshake_timeout: STEP_TIMEOUT, ..GrpcConfig::default() };
    let transport = Arc::new(GrpcTransport::new(options));
    let client = PeerClient::new(transport.clone());
    let address: PeerAddress = cluster.peer_url(node).parse().expect("parse the URL");
    let report = client.report(&address, STEP_TIMEOUT).await.expect("ask the member");
    let NodeReport::Running(view) = report else { panic!("the member does not run") };

    let lineage = view.lineage;
    let mut peer = Peer {
        id: view.responder,
        name: String::new(),
        addresses: vec![address],
        storage_id: None,
    };
    let record = async || client.inquire(&peer, lineage.cluster, peer.id).await.ok()?.storage_id;
    peer.storage_id = Some(until("the member's storage id", record).await);

    let own = Identity {
        lineage,
        node: INTRUDER,
        incarnation: INCARNATION,
        storage_id: 7,
        is_read_replica: false,
    };
    transport.connect(own, Box::new(drop)).await;
    transport.set_peers(vec![peer]);
    (transport, view)
}

/// Restarts all members, and checks that they have all writes.
async fn expect_unharmed(mut cluster: Cluster, load: Load) {
    load.wait_for_more_writes(10).await;
    let record = load.stop().await;
    (0..cluster.size()).for_each(|node| cluster.process(node).check().expect("the node runs"));
    cluster.kill().expect("kill the nodes");
    cluster.start_all().await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_command_that_cannot_be_applied_is_not_committed() {
    let cluster = Cluster::start(1, &[]).await;
    let load = Load::start("peers", &cluster.endpoints(), 1).paced();
    let (transport, view) = intrude(&cluster, 0).await;
    let term = Term(cluster.term().await);

    // No operation; an unknown one; a put with an unknown field.
    let payloads: [&[u8]; 3] = [&[], &[0xfa, 0x07, 0], &[0x12, 2, 0x78, 1]];
    for (counter, payload) in (1..).zip(payloads) {
        let request = RequestId { node: INTRUDER, incarnation: INCARNATION, counter };
        let format = balsa_kv_statemachine::codec::FORMAT;
        let forward = FrameBody::Forward { term, request, format, payload: payload.into() };
        transport.send(view.responder, Frame::new(forward));
    }

    let received = format!("etcd_network_peer_received_bytes_total{{From=\"{INTRUDER:x}\"}}");
    let mut cluster = cluster;
    let endpoint = cluster.endpoints().swap_remove(0);
    let arrived = cluster.until("the frames", STEP_TIMEOUT, async |_| {
        let page = balsa_testkit::client::http_get(&endpoint, "/metrics", STEP_TIMEOUT).await;
        let is_count = |line: &str| line.starts_with(&received) && !line.ends_with(" 0");
        Ok(page.unwrap_or_default().lines().any(is_count).then_some(()))
    });
    arrived.await.expect("the node keeps running");
    expect_unharmed(cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_cannot_be_opened_is_discarded() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::start("peers", &cluster.endpoints(), 1).paced();
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let (transport, view) = intrude(&cluster, follower).await;
    let term = cluster.term().await + 1;

    // Junk under any name, as a dump of a state in memory, and as a checkpoint of RocksDB.
    for (counter, file) in (1..).zip(["junk", "state", "CURRENT"]) {
        let id = TransferId { incarnation: INCARNATION, counter };
        let position = LogId::new(term, 1_000_000);
        let meta = SnapshotMeta { position, membership: view.membership.clone() };
        let header = SnapshotHeader { id, term: Term(term), meta, bytes: 4 };
        let chunk = Chunk::new(file, 0, Bytes::from_static(b"junk"), true, true);

        let chunk = SnapshotChunk { id, number: 0, chunk };
        for body in [FrameBody::SnapshotHeader(header.into()), FrameBody::SnapshotChunk(chunk)] {
            transport.send(view.responder, Frame::new(body));
        }
        cluster.wait_for_log_lines(follower, &["complete a snapshot"], counter as usize).await;
    }
    expect_unharmed(cluster, load).await;
}
