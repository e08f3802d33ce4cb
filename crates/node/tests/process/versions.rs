//! Tests a member that speaks a different version of the peer protocol.

use std::net::SocketAddr;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::lane_reply::Message as Reply;
use balsa_proto::balsa::raft::v1::lane_request::Message as Question;
use balsa_proto::balsa::raft::v1::peer_client::PeerClient;
use balsa_proto::balsa::raft::v1::peer_server::{Peer, PeerServer};
use balsa_raft_net::PROTOCOL_VERSION;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use tokio::sync::watch;
use tonic::codegen::tokio_stream::{Iter, iter};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

/// The protocol version of the upgraded member.
const OTHER_VERSION: u32 = 99;

/// How many connections each side rejects in this test.
const REJECTIONS: usize = 6;

/// Both sides must reject each other and log the reason once. The majority must accept writes.
/// With the right version, the member must work again.
#[tokio::test(flavor = "multi_thread")]
async fn another_protocol_version_is_rejected_by_both_sides() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let [upgraded, other] = cluster.others(leader)[..] else {
        panic!("three nodes have two others")
    };
    let endpoints = [leader, other].map(|node| cluster.endpoints()[node].clone());
    let load = Load::start("versions", &endpoints, 2).paced();
    load.wait_for_writes(10).await;
    let term = cluster.term().await;
    let upgraded_id = cluster.id(upgraded).await;
    let leader_id = cluster.id(leader).await;
    cluster.kill_node(upgraded);

    let address = cluster.peer_url(upgraded);
    let address = address.strip_prefix("http://").expect("valid URL");
    let address: SocketAddr = address.parse().expect("parse address");
    let (rejections, mut rejected) = watch::channel(0);
    let service = PeerServer::new(Upgraded { rejections });
    let upgrade = tokio::spawn(Server::builder().add_service(service).serve(address));
    let hello = wire::Hello {
        protocol_version: OTHER_VERSION,
        lineage: None,
        sender: upgraded_id,
        receiver: leader_id,
        incarnation: 1,
        storage_id: 1,
        lane: wire::Lane::Urgent.into(),
        ..wire::Hello::default()
    };
    for _ in 0..REJECTIONS {
        let rejection = send_hello(&cluster.peer_url(leader), hello.clone()).await;
        assert_eq!(rejection.reason(), wire::rejection::Reason::ProtocolVersion);
        assert_eq!(
            (rejection.expected, rejection.found),
            (u64::from(PROTOCOL_VERSION), u64::from(OTHER_VERSION))
        );
    }
    let enough =
        tokio::time::timeout(STEP_TIMEOUT, rejected.wait_for(|rejected| *rejected >= REJECTIONS));
    enough.await.expect("peers reconnect").expect("fake peer is running");
    let why =
        format!("the peer has protocol version {OTHER_VERSION}, this node {PROTOCOL_VERSION}");
    for (node, by_peer, times) in [(leader, true, 1), (leader, false, 1), (other, true, 1)] {
        let side = format!("\"by_peer\":{by_peer}");
        cluster.wait_for_log(node, &["handshake rejected", &why, &side]).await;
        let log = cluster.log(node);
        let rejections_logged = log.lines().filter(|line| {
            line.contains("handshake rejected") && line.contains(&why) && line.contains(&side)
        });
        assert_eq!(rejections_logged.count(), times, "node {node}, by the peer: {by_peer}\n{log}");
    }

    upgrade.abort();
    upgrade.await.expect_err("the fake peer is canceled");
    load.wait_for_more_writes(10).await;
    assert_eq!(cluster.term().await, term, "there was an election");
    cluster.start_node(upgraded).await;
    assert_eq!(load.failed(), 0, "writes failed");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Sends a hello to a node, which must reject it. Returns the rejection. A hello is the first message
/// of a lane, which is a stream between two nodes.
async fn send_hello(url: &str, hello: wire::Hello) -> wire::Rejection {
    let mut peer = PeerClient::connect(url.to_owned()).await.expect("connect to port");
    let greeting = wire::LaneRequest { message: Some(Question::Hello(hello)) };
    let replies = peer.open_lane(iter([greeting])).await.expect("open lane");
    let first = replies.into_inner().message().await.expect("decode the response");
    match first.and_then(|reply| reply.message) {
        Some(Reply::Rejection(rejection)) => rejection,
        other => panic!("not rejected: {other:?}"),
    }
}

/// A server with another version, which rejects all nodes.
struct Upgraded {
    rejections: watch::Sender<usize>,
}

fn other_version() -> Status {
    Status::failed_precondition("another protocol version")
}

#[tonic::async_trait]
impl Peer for Upgraded {
    type OpenLaneStream = Iter<std::array::IntoIter<Result<wire::LaneReply, Status>, 1>>;

    async fn open_lane(
        &self,
        _: Request<Streaming<wire::LaneRequest>>,
    ) -> Result<Response<Self::OpenLaneStream>, Status> {
        self.rejections.send_modify(|rejections| *rejections += 1);
        let rejection = wire::Rejection {
            reason: wire::rejection::Reason::ProtocolVersion.into(),
            expected: OTHER_VERSION.into(),
            found: PROTOCOL_VERSION.into(),
            ..wire::Rejection::default()
        };
        let reply = wire::LaneReply { message: Some(Reply::Rejection(rejection)) };
        Ok(Response::new(iter([Ok(reply)])))
    }

    async fn inquire(
        &self,
        _: Request<wire::InquireRequest>,
    ) -> Result<Response<wire::InquireReply>, Status> {
        Err(other_version())
    }

    async fn members(
        &self,
        _: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersReply>, Status> {
        Err(other_version())
    }

    async fn join(
        &self,
        _: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinReply>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn change_members(
        &self,
        _: Request<wire::ChangeMembersRequest>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        Err(other_version())
    }
}
