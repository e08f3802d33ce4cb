//! The service `Lease`: streams of renewals.

use balsa::PutRequest;
use balsa::api::Options;
use proto::etcdserverpb as wire;
use proto::etcdserverpb::lease_client::LeaseClient;
use raft_core::RoleName;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};

use super::support::{TIMEOUT, TestServer, assert_line, put, until};

type Renewals =
    (mpsc::Sender<wire::LeaseKeepAliveRequest>, Streaming<wire::LeaseKeepAliveResponse>);

/// Opens a stream of renewals.
async fn open(channel: Channel) -> Renewals {
    let (sender, requests) = mpsc::channel(100);
    let mut client = LeaseClient::new(channel);
    let answers = client.lease_keep_alive(ReceiverStream::new(requests)).await;
    (sender, answers.expect("the stream is open").into_inner())
}

async fn grant(channel: Channel, id: i64, ttl: i64) -> wire::LeaseGrantResponse {
    let granted = LeaseClient::new(channel).lease_grant(wire::LeaseGrantRequest { id, ttl }).await;
    granted.expect("it is granted").into_inner()
}

#[tokio::test]
async fn renewals_are_answered_in_their_order() {
    let served = TestServer::start().await;
    let channel = served.channel().await;
    grant(channel.clone(), 1, 50).await;
    grant(channel.clone(), 2, 3600).await;
    let (sender, mut answers) = open(channel).await;
    for id in [1, 2, 3, 1] {
        sender.send(wire::LeaseKeepAliveRequest { id }).await.expect("the stream is open");
    }
    // Lease 3 does not exist, so its TTL is 0.
    for expected in [(1, 50), (2, 3600), (3, 0), (1, 50)] {
        let answer = answers.message().await.expect("no error").expect("an answer");
        assert_eq!((answer.id, answer.ttl), expected);
        assert_eq!(answer.header.expect("it has a header").revision, 1);
    }
    drop(sender);
    assert!(
        answers.message().await.expect("no error").is_none(),
        "the server ends the stream after the client"
    );
    let text = served.metrics_text().await;
    assert_line(&text, "etcd_debugging_lease_granted_total 2");
    assert_line(&text, "etcd_debugging_lease_renewed_total 3");
    assert_line(&text, "etcd_debugging_lease_ttl_total_bucket{le=\"64\"} 1");
}

#[tokio::test]
async fn the_server_chooses_an_id_and_a_ttl_that_is_long_enough() {
    let served = TestServer::start().await;
    let granted = grant(served.channel().await, 0, 0).await;
    assert!(granted.id > 0);
    assert_eq!(granted.ttl, 2, "one and a half election timeouts, rounded up");
}

/// The time of a lease comes from the leader, but its keys from the member that answers.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_shows_all_keys_of_a_lease() {
    let (served, others) = TestServer::with_others().await;
    let other = others[0].0.client();
    until("another member leads", async || {
        let status = served.client.status();
        if status.role == RoleName::Leader {
            // This may fail while the other one starts.
            let _ = served.client.move_leader(other.header().member).await;
        }
        status.role != RoleName::Leader && status.leader.is_some()
    })
    .await;
    let mut client = LeaseClient::new(served.channel().await);
    for _ in 0..20 {
        let id = other.grant_lease(TIMEOUT).await.expect("it is granted").lease;
        // It takes some time until all members have a large value.
        let put = PutRequest { lease: id, ..PutRequest::of("a", vec![0; 1 << 20]) };
        other.put_with(put).await.expect("the lease exists");
        let request = wire::LeaseTimeToLiveRequest { id, keys: true };
        let answer = client.lease_time_to_live(request).await.expect("it is answered");
        assert_eq!(answer.into_inner().keys, ["a"]);
    }
}

/// Some clients do not connect again after a stream that ends without an error.
#[tokio::test]
async fn open_streams_end_with_an_error_when_the_server_stops() {
    let served = TestServer::with(Options { drain_timeout: TIMEOUT, ..Options::default() }).await;
    let (_sender, mut answers) = open(served.channel().await).await;
    served.server.shutdown().await;
    let status = answers.message().await.expect_err("the server stops");
    let expected = (Code::Unavailable, "etcdserver: server stopped");
    assert_eq!((status.code(), status.message()), expected);
}

#[tokio::test]
async fn open_streams_do_not_count_as_requests() {
    let served = TestServer::with(Options { open_requests: 1, ..Options::default() }).await;
    let channel = served.channel().await;
    let streams = [open(channel.clone()).await, open(channel.clone()).await];
    served.kv().await.put(put("a", "1")).await.expect("it is admitted");
    grant(channel, 1, 50).await;
    drop(streams);
}

#[tokio::test]
async fn one_connection_cannot_take_all_streams() {
    let served = TestServer::start().await;
    let channel = served.channel().await;
    let mut streams = Vec::new();
    let rejected = loop {
        let (sender, requests) = mpsc::channel(1);
        let mut client = LeaseClient::new(channel.clone());
        match client.lease_keep_alive(ReceiverStream::new(requests)).await {
            Ok(answers) => streams.push((sender, answers)),
            Err(status) => break status,
        }
    };
    assert_eq!(rejected.message(), "etcdserver: too many requests");
    assert!(streams.len() > 1000, "some clients open a stream for each lease");
    open(served.channel().await).await;
    drop(streams);
    until("the streams have ended", async || {
        let (_sender, requests) = mpsc::channel(1);
        let mut client = LeaseClient::new(channel.clone());
        client.lease_keep_alive(ReceiverStream::new(requests)).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn a_stream_that_requires_a_leader_ends_without_one() {
    let served = TestServer::without_leader().await;
    let (_sender, requests) = mpsc::channel(1);
    let mut request = Request::new(ReceiverStream::new(requests));
    let required = "true".parse().expect("a metadata value");
    request.metadata_mut().insert("hasleader", required);
    let mut client = LeaseClient::new(served.channel().await);
    let rejected = client.lease_keep_alive(request).await.expect_err("there is no leader");
    assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "etcdserver: no leader"));
}
