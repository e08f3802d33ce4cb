//! Tests with invalid input on the ports of a node: random bytes, and valid requests with
//! flipped bits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::peer_client::PeerClient;
use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{Cluster, Load, NO_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How many requests are sent concurrently.
const AT_ONCE: usize = 32;

/// The maximum number of random bytes, and of flipped bits in a request.
const MAX_RANDOM_BYTES: u64 = 2048;
const MAX_FLIPS: u64 = 8;

/// How long a connection stays open if the node neither responds nor closes it.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The last field of each recorded request.
const VALUE: &str = "value";

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_and_counted() {
    send_to_both_ports(Cluster::start(1, &[NO_ELECTIONS]).await, 300).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "opens 20,000 connections; run by `make test-long`"]
async fn many_invalid_requests_are_rejected_and_counted() {
    send_to_both_ports(Cluster::start(3, &[]).await, 10_000).await;
}

/// Sends `count` invalid requests to each port of the leader. It must reject and count them,
/// without keeping their memory and without disturbing other clients.
async fn send_to_both_ports(mut cluster: Cluster, count: u32) {
    let mut random = Random::new(11);
    let leader = cluster.wait_leader().await;
    let term = cluster.term().await;
    let load = Load::start_with_timeout("invalid", &cluster.endpoints(), 4, STEP_TIMEOUT).paced();
    load.wait_for_writes(10).await;

    let client_address = cluster.endpoints().swap_remove(leader);
    let peer_address = cluster.peer_url(leader).replace("http://", "");
    for (address, valid, counter) in [
        (client_address, record_client_request().await, "balsa_client_connections_broken_total"),
        (peer_address, record_peer_request().await, "balsa_peer_connections_broken_total"),
    ] {
        // Only on Linux does a node report its memory.
        #[cfg(target_os = "linux")]
        let before = cluster.metric(leader, "process_resident_memory_bytes").await;

        send_invalid(&address, &valid, count, &mut random).await;
        // Some damaged requests are still valid, so not every connection is counted.
        let expected = f64::from(count / 3);
        until(counter, async || cluster.metric(leader, counter).await >= expected).await;
        load.wait_for_more_writes(10).await;

        #[cfg(target_os = "linux")]
        {
            let grown = cluster.metric(leader, "process_resident_memory_bytes").await - before;
            assert!(grown < 128e6, "memory grew by {grown} bytes");
        }
    }

    assert_eq!(cluster.term().await, term, "there was an election");
    assert_eq!(load.failed(), 0, "writes failed");
    cluster.verify(&load.stop().await).await;
}

/// Sends random bytes and damaged copies of a request, each on its own connection.
async fn send_invalid(address: &str, request: &[u8], count: u32, random: &mut Random) {
    let address: Arc<str> = address.into();
    let mut senders = JoinSet::new();
    for _ in 0..count {
        let bytes = if random.one_in(2) { random_bytes(random) } else { damage(request, random) };
        senders.spawn(send(address.clone(), bytes));
        if senders.len() >= AT_ONCE {
            senders.join_next().await.transpose().expect("sender panicked");
        }
    }
    senders.join_all().await;
}

fn random_bytes(random: &mut Random) -> Vec<u8> {
    (0..=random.below(MAX_RANDOM_BYTES)).map(|_| random.below(256) as u8).collect()
}

fn damage(request: &[u8], random: &mut Random) -> Vec<u8> {
    let mut bytes = request.to_vec();
    for _ in 0..=random.below(MAX_FLIPS) {
        let bit = random.below(8 * bytes.len() as u64);
        bytes[bit as usize / 8] ^= 1 << (bit % 8);
    }
    bytes
}

/// Sends bytes and waits briefly for a response.
async fn send(address: Arc<str>, bytes: Vec<u8>) {
    let mut stream = TcpStream::connect(&*address).await.expect("connect to port");
    // Writing fails if the node closes the connection early.
    if stream.write_all(&bytes).await.is_ok() && stream.shutdown().await.is_ok() {
        let mut response = Vec::new();
        let _ = timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut response)).await;
    }
}

/// The bytes that a client sends for a put.
async fn record_client_request() -> Vec<u8> {
    record_request(|address| async move {
        let put = PutRequest { key: "key".into(), value: VALUE.into(), ..PutRequest::default() };
        // The server never responds.
        let _ = Connection::new(&address.to_string()).put(put, STEP_TIMEOUT).await;
    })
    .await
}

/// The bytes that a peer sends to open a lane, which is a stream between two nodes, and to forward
/// a write.
async fn record_peer_request() -> Vec<u8> {
    record_request(|address| async move {
        let hello = wire::Hello {
            protocol_version: balsa_raft_net::PROTOCOL_VERSION,
            lineage: Some(wire::Lineage {
                application: "balsa-kv".to_owned(),
                cluster: 1,
                epoch: 0,
            }),
            sender: 2,
            receiver: 3,
            incarnation: 4,
            storage_id: 5,
            lane: wire::Lane::Bulk.into(),
            ..wire::Hello::default()
        };
        let request = wire::RequestId { node: 2, incarnation: 4, counter: 1 };
        let forward =
            wire::Forward { term: 1, request: Some(request), format: 1, payload: VALUE.into() };
        let frame =
            wire::Frame { body: Some(wire::frame::Body::Forward(forward)), ..Default::default() };
        let messages =
            [wire::lane_request::Message::Hello(hello), wire::lane_request::Message::Frame(frame)];
        let requests = messages.map(|message| wire::LaneRequest { message: Some(message) });
        let url = format!("http://{address}");
        let mut peer = PeerClient::connect(url).await.expect("connect to listener");
        // The server never responds.
        let _ = peer.open_lane(tonic::codegen::tokio_stream::iter(requests)).await;
    })
    .await
}

/// Records the bytes that `send` sends to a server that never responds, until [`VALUE`] arrives.
async fn record_request<S>(send: impl FnOnce(SocketAddr) -> S) -> Vec<u8>
where
    S: Future<Output = ()> + Send + 'static,
{
    let listener =
        TcpListener::bind(balsa_testkit::ports::address()).await.expect("bind a free port");
    let address = listener.local_addr().expect("get local address");
    let sender = tokio::spawn(send(address));
    let (mut stream, _) = listener.accept().await.expect("accept connection");

    let mut sent = Vec::with_capacity(4096);
    while !sent.windows(VALUE.len()).any(|bytes| bytes == VALUE.as_bytes()) {
        let read = timeout(STEP_TIMEOUT, stream.read_buf(&mut sent)).await;
        assert!(matches!(read, Ok(Ok(1..))), "the recorded request is incomplete: {read:?}");
    }
    sender.abort();
    sent
}
