//! Tests with invalid input on the ports of a node: random bytes, and valid requests with
//! flipped bits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use proto::balsa::raft::v1 as wire;
use proto::balsa::raft::v1::peer_client::PeerClient;
use proto::etcdserverpb::PutRequest;
use testkit::Random;
use testkit::client::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use testkit::process::{CALL_TIMEOUT, Cluster, Load};

/// The number of invalid requests to each port.
const INVALID_REQUESTS: u64 = 10_000;

/// How many are sent concurrently.
const AT_ONCE: usize = 32;

/// The maximum number of random bytes, and of flipped bits in a request.
const MAX_RANDOM_BYTES: u64 = 2048;
const MAX_FLIPS: u64 = 8;

/// How long to wait for the response to an invalid request, and how long a client must be silent
/// before its request counts as complete.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
const SILENCE: Duration = Duration::from_millis(300);

/// The allowed growth of the node's memory, in bytes.
const MAX_GROWN_BYTES: f64 = 128e6;

/// Sends invalid requests to the client port.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_of_clients_are_rejected_and_counted() {
    let put = record_client_request().await;
    send_invalid_to_leader(11, &put, Port::Client).await;
}

/// Sends invalid requests to the peer port.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_of_peers_are_rejected_and_counted() {
    let forward = record_peer_request().await;
    send_invalid_to_leader(12, &forward, Port::Peer).await;
}

#[derive(Clone, Copy)]
enum Port {
    Client,
    Peer,
}

/// Sends invalid requests to the leader. It must reject and count them, without using more
/// memory and without disturbing other clients.
async fn send_invalid_to_leader(seed: u64, valid: &[u8], port: Port) {
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let load = Load::start("invalid", &cluster.endpoints(), 8);
    load.wait_for_writes(2_000).await;
    let term = cluster.status(leader).await.expect("get status").raft_term;
    let memory = cluster.metric(leader, "process_resident_memory_bytes").await;

    let (address, counter) = match port {
        Port::Client => {
            (cluster.endpoints()[leader].clone(), "balsa_client_connections_broken_total")
        }
        Port::Peer => {
            let url = cluster.peer_url(leader);
            let address = url.strip_prefix("http://").expect("valid URL").to_owned();
            (address, "balsa_peer_connections_broken_total")
        }
    };
    send_invalid(&address, valid, &mut random).await;
    // Some damaged requests are still valid, so not every connection is counted.
    let broken = cluster.metric(leader, counter).await;
    assert!(broken >= INVALID_REQUESTS as f64 / 3.0, "{broken} of {INVALID_REQUESTS} are counted");

    let grown = cluster.metric(leader, "process_resident_memory_bytes").await - memory;
    println!("{broken} connections broken, {grown:.0} bytes grown");
    assert!(grown < MAX_GROWN_BYTES, "memory grew by {grown} bytes");
    load.wait_for_more_writes(1_000).await;
    let status = cluster.status(leader).await.expect("get status");
    assert_eq!(status.raft_term, term, "there was an election");
    assert_eq!(load.failed(), 0, "writes failed");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Sends random bytes and damaged copies of a request, each on its own connection.
async fn send_invalid(address: &str, request: &[u8], random: &mut Random) {
    let address: Arc<str> = address.into();
    let mut senders = JoinSet::new();
    for _ in 0..INVALID_REQUESTS {
        let bytes = if random.one_in(2) { random_bytes(random) } else { damage(request, random) };
        senders.spawn(send(address.clone(), bytes));
        if senders.len() >= AT_ONCE {
            senders.join_next().await;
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
    record_request("value", |address| async move {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
        // The server never responds.
        let _ = Connection::new(&address.to_string()).put(put, CALL_TIMEOUT).await;
    })
    .await
}

/// The bytes that a peer sends to open a lane, which is a stream between two nodes, and to forward
/// a write.
async fn record_peer_request() -> Vec<u8> {
    record_request("value", |address| async move {
        let hello = wire::Hello {
            protocol_version: raft_net::PROTOCOL_VERSION,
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
            addresses: Vec::new(),
        };
        let request = wire::RequestId { node: 2, incarnation: 4, counter: 1 };
        let forward =
            wire::Forward { term: 1, request: Some(request), format: 1, payload: "value".into() };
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

/// Records the bytes that `send` sends to a server that never responds. Their tail must contain
/// `end`.
async fn record_request<S>(end: &str, send: impl FnOnce(SocketAddr) -> S) -> Vec<u8>
where
    S: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a free port");
    let address = listener.local_addr().expect("get local address");
    let sender = tokio::spawn(send(address));
    let (mut stream, _) = listener.accept().await.expect("accept connection");
    let (mut sent, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(Ok(length @ 1..)) = timeout(SILENCE, stream.read(&mut buffer)).await {
        sent.extend_from_slice(&buffer[..length]);
    }
    sender.abort();
    let end = end.as_bytes();
    assert!(
        sent.windows(end.len()).any(|bytes| bytes == end),
        "the recorded request is incomplete"
    );
    sent
}
