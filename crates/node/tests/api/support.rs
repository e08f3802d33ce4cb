//! Shared by the API tests: an in-process node with an API server, and request builders.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use balsa::api::{Listeners, Metrics, Options, Server};
use balsa::config::{ClientLimits, MemoryLimit};
use balsa::{Client, Node, NodeBuilder};
use proto::etcdserverpb as wire;
use proto::etcdserverpb::kv_client::KvClient;
use tempfile::TempDir;
use testkit::process::loopback;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

/// The timeout for every wait in a test.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// With this memory limit, the largest response has 64 MiB.
const MEMORY_BYTES: u64 = 14 * (64 << 20);

/// Waits until the condition is true.
pub async fn until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !is_true().await {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A node and its server.
pub struct TestServer {
    /// The client address.
    pub address: SocketAddr,
    /// The metrics address.
    pub metrics: SocketAddr,
    /// The node's in-process client.
    pub client: Client,
    /// The server and the node, which are dropped in this order.
    pub server: Server,
    pub node: Node,
    _directory: TempDir,
}

impl TestServer {
    /// A single node that is the leader.
    pub async fn start() -> TestServer {
        TestServer::with(Options::default()).await
    }

    /// A single leader with custom options.
    pub async fn with(options: Options) -> TestServer {
        let served = TestServer::one_of(1, REQUEST_TIMEOUT, options).await;
        served.client.ready().await.expect("node becomes ready");
        served
    }

    /// One node of a three-node cluster. It was ready, but the other two have stopped.
    pub async fn without_leader() -> TestServer {
        TestServer::without_leader_and(Options::default()).await
    }

    /// Like [`TestServer::without_leader`], with custom options.
    pub async fn without_leader_and(options: Options) -> TestServer {
        let served = TestServer::not_ready(options).await;
        for (node, _directory) in served.start_others().await {
            node.stop_without_transfer().await;
        }
        until("the leader is lost", async || !served.client.has_leader()).await;
        served
    }

    /// One node of a three-node cluster. The other two have never run.
    pub async fn not_ready(options: Options) -> TestServer {
        // Make requests fail fast.
        TestServer::one_of(3, Duration::from_secs(1), options).await
    }

    /// One node of a three-node cluster, and the other two with their directories.
    pub async fn with_others() -> (TestServer, Vec<(Node, TempDir)>) {
        let served = TestServer::one_of(3, REQUEST_TIMEOUT, Options::default()).await;
        let others = served.start_others().await;
        (served, others)
    }

    /// Starts the other two nodes, and waits until this one is ready.
    async fn start_others(&self) -> Vec<(Node, TempDir)> {
        let mut others = Vec::new();
        for member in [1, 2] {
            let directory = tempfile::tempdir().expect("create temp dir");
            let builder = Node::builder().data_dir(directory.path()).state_in_memory();
            let node = initial_member_of_three(builder, self.address.ip(), member).start().await;
            others.push((node.expect("start node"), directory));
        }
        until("the node is ready", async || self.client.check_ready().is_ok()).await;
        others
    }

    /// One node of a cluster with this number of members.
    async fn one_of(members: usize, timeout: Duration, options: Options) -> TestServer {
        let ip = loopback();
        let directory = tempfile::tempdir().expect("create temp dir");
        let metrics = Arc::new(Metrics::new(options.extensive_metrics));
        let mut builder = Node::builder()
            .data_dir(directory.path())
            .state_in_memory()
            .memory_limit(MemoryLimit::of(MEMORY_BYTES))
            .observer(Arc::clone(&metrics) as _)
            .client_limits(ClientLimits {
                request_bytes: options.request_bytes,
                txn_ops: options.txn_ops,
                timeout,
            });
        if members > 1 {
            builder = initial_member_of_three(builder, ip.into(), 0);
        }
        let node = builder.start().await.expect("start node");
        let bind = || TcpListener::bind((ip, 0)).expect("bind to this test's address");
        let (clients, metrics_listener) = (bind(), bind());
        let [address, metrics_address] = [&clients, &metrics_listener]
            .map(|listener| listener.local_addr().expect("get local address"));
        let listeners = Listeners {
            clients: vec![clients.into()],
            http: vec![],
            metrics: vec![metrics_listener.into()],
        };
        let client = node.client();
        let server = Server::start(listeners, client.clone(), metrics, &options);
        let server = server.expect("start server");
        TestServer {
            address,
            metrics: metrics_address,
            client,
            server,
            node,
            _directory: directory,
        }
    }

    /// A channel to the server.
    pub async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.expect("parse URL").connect().await.expect("connect to node")
    }

    /// A client of the `KV` service.
    pub async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// Sends an HTTP/1.1 request. Returns the response's head and body.
    pub async fn page(&self, path: &str) -> (String, String) {
        send_http(
            self.address,
            &format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"),
        )
        .await
    }

    /// The metrics.
    pub async fn metrics_text(&self) -> String {
        send_http(self.metrics, "GET /metrics HTTP/1.0\r\n\r\n").await.1
    }
}

/// Makes a node one of a cluster's three initial members.
fn initial_member_of_three(mut builder: NodeBuilder, ip: IpAddr, member: usize) -> NodeBuilder {
    let members = [("default", 2380), ("away", 2381), ("gone", 2382)];
    for (name, port) in members {
        builder = builder.initial_member(name, [format!("http://{ip}:{port}")]);
    }
    let (name, port) = members[member];
    builder.name(name).listen_peer(SocketAddr::from((ip, port)))
}

/// Sends an HTTP request and reads until the server closes the connection. Returns the head and the
/// body of the response.
pub async fn send_http(address: SocketAddr, request: &str) -> (String, String) {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<String, std::io::Error>(response)
    };
    let response = tokio::time::timeout(TIMEOUT, exchange).await.expect("response arrives in time");
    let response = response.expect("HTTP exchange");
    let (head, body) = response.split_once("\r\n\r\n").expect("response has a head and a body");
    (head.to_owned(), body.to_owned())
}

/// A request to write one key.
pub fn put(key: &'static str, value: &'static str) -> wire::PutRequest {
    wire::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// A request to read one key.
pub fn get(key: &'static str) -> wire::RangeRequest {
    wire::RangeRequest { key: key.into(), ..Default::default() }
}

/// An operation of a transaction.
pub fn op(request: wire::request_op::Request) -> wire::RequestOp {
    wire::RequestOp { request: Some(request) }
}

/// Asserts that the metrics contain this line.
#[track_caller]
pub fn assert_line(text: &str, line: &str) {
    assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
}
