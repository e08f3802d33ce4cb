//! Tests of the `Lease` service's keep-alive streams.

use std::time::Duration;

use balsa_node::api::ServerConfig;
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::support::{TestServer, assert_line};

type Renewals =
    (mpsc::Sender<wire::LeaseKeepAliveRequest>, Streaming<wire::LeaseKeepAliveResponse>);

/// Opens a keep-alive stream.
async fn open(channel: Channel) -> Renewals {
    let (sender, requests) = mpsc::channel(100);
    let mut client = LeaseClient::new(channel);
    let responses = client.lease_keep_alive(ReceiverStream::new(requests)).await;
    (sender, responses.expect("open keep-alive stream").into_inner())
}

async fn grant(channel: Channel, id: i64, ttl: i64) -> wire::LeaseGrantResponse {
    let granted = LeaseClient::new(channel).lease_grant(wire::LeaseGrantRequest { id, ttl }).await;
    granted.expect("grant lease").into_inner()
}

#[tokio::test]
async fn keep_alive_responses_arrive_in_request_order() {
    let server = TestServer::start().await;
    let channel = server.channel().await;
    grant(channel.clone(), 1, 50).await;
    grant(channel.clone(), 2, 3600).await;
    let (sender, mut responses) = open(channel).await;
    for id in [1, 2, 3, 1] {
        sender.send(wire::LeaseKeepAliveRequest { id }).await.expect("send keep-alive");
    }
    // Lease 3 does not exist, so its TTL is 0.
    for expected in [(1, 50), (2, 3600), (3, 0), (1, 50)] {
        let response =
            responses.message().await.expect("receive message").expect("stream has a response");
        assert_eq!((response.id, response.ttl), expected);
        assert_eq!(response.header.expect("response has a header").revision, 1);
    }
    drop(sender);
    assert!(
        responses.message().await.expect("receive message").is_none(),
        "the server ends the stream after the client"
    );
    let text = server.metrics_text().await;
    assert_line(&text, "etcd_debugging_lease_granted_total 2");
    assert_line(&text, "etcd_debugging_lease_renewed_total 3");
    assert_line(&text, "etcd_debugging_lease_ttl_total_bucket{le=\"64\"} 1");
}

#[tokio::test]
async fn the_server_chooses_an_id_and_a_ttl_that_is_long_enough() {
    let timeout = Duration::from_secs(31);
    let server = TestServer::with_node(ServerConfig::default(), |node| {
        node.raft(|raft| raft.election_timeout = timeout)
    })
    .await;
    let granted = grant(server.channel().await, 0, 0).await;
    assert!(granted.id > 0);
    assert_eq!(granted.ttl, 47, "one and a half election timeouts, rounded up");
}

/// Some clients do not reconnect if a stream ends without an error.
#[tokio::test]
async fn open_streams_end_with_an_error_when_the_server_stops() {
    let server =
        TestServer::with(ServerConfig { drain_timeout: STEP_TIMEOUT, ..ServerConfig::default() })
            .await;
    let (_sender, mut responses) = open(server.channel().await).await;
    server.server.shutdown().await;
    let status = responses.message().await.expect_err("the server stops");
    let expected = (Code::Unavailable, "etcdserver: server stopped");
    assert_eq!((status.code(), status.message()), expected);
}

#[tokio::test]
async fn one_connection_cannot_take_all_streams() {
    // With ordinary headers, the client reaches HTTP/2's stream limit first and queues its calls.
    async fn open_large(channel: &Channel) -> Result<impl Sized + use<>, Status> {
        let (sender, requests) = mpsc::channel(1);
        let mut request = Request::new(ReceiverStream::new(requests));
        let padding = "x".repeat(4096).parse().expect("parse metadata value");
        request.metadata_mut().insert("padding", padding);
        Ok((sender, LeaseClient::new(channel.clone()).lease_keep_alive(request).await?))
    }

    let server = TestServer::start().await;
    let channel = server.channel().await;
    let mut streams = Vec::new();
    let rejected = loop {
        match open_large(&channel).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
    };
    assert_eq!(rejected.message(), "etcdserver: too many requests");
    assert!(streams.len() > 1000, "some clients open a stream for each lease");
    open(server.channel().await).await;
    drop(streams);
    until("the streams to have ended", async || open_large(&channel).await.is_ok()).await;
}

#[tokio::test]
async fn a_stream_that_requires_a_leader_ends_without_one() {
    let server = TestServer::without_leader().await;
    let (_sender, requests) = mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(requests));
    let required = "true".parse().expect("parse metadata value");
    request.metadata_mut().insert("hasleader", required);
    let mut client = LeaseClient::new(server.channel().await);
    let rejected = client.lease_keep_alive(request).await.expect_err("there is no leader");
    assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "etcdserver: no leader"));
}
