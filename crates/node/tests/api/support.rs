//! Shared by the API tests: an in-process node with an API server, and request builders.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use balsa_node::api::{Listeners, Metrics, Server, ServerConfig};
use balsa_node::config::{ClientLimits, MemoryLimit};
use balsa_node::{Client, Node, NodeBuilder};
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_raft_core::RoleName;
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::panics::NoContainedPanics;
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

/// With this memory limit, the largest response has 64 MiB.
const MEMORY_BYTES: u64 = 14 * (64 << 20);

/// A timeout that a test waits for.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// A single node whose timeouts outlast any stall of a busy machine.
pub(crate) fn builder(directory: &TempDir) -> NodeBuilder {
    Node::builder()
        .data_dir(directory.path())
        .state_in_memory()
        // As in the `balsa` binary.
        .quota_bytes(None)
        .memory_limit(MemoryLimit::from_bytes(MEMORY_BYTES))
        .raft(|raft| raft.election_timeout = LONG_TIMEOUT)
        .client_limits(ClientLimits { timeout: STEP_TIMEOUT, ..ClientLimits::default() })
}

/// A node and its server.
pub(crate) struct TestServer {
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
    _panics: NoContainedPanics,
}

impl TestServer {
    /// A single node that is the leader.
    pub(crate) async fn start() -> TestServer {
        TestServer::with(ServerConfig::default()).await
    }

    /// A single leader with custom options.
    pub(crate) async fn with(options: ServerConfig) -> TestServer {
        TestServer::with_node(options, |node| node).await
    }

    /// Like [`TestServer::with`]. `configure` changes the node's settings.
    pub(crate) async fn with_node(
        options: ServerConfig,
        configure: impl FnOnce(NodeBuilder) -> NodeBuilder,
    ) -> TestServer {
        let server = TestServer::launch(options, STEP_TIMEOUT, configure).await;
        server.client.read_barrier().await.expect("node becomes ready");
        server
    }

    /// A node that was ready, but whose only peer has stopped. Its calls wait for a leader.
    pub(crate) async fn without_leader() -> TestServer {
        TestServer::without_leader_and(ServerConfig::default(), STEP_TIMEOUT).await
    }

    /// Like [`TestServer::without_leader`], with custom options and a timeout for requests.
    pub(crate) async fn without_leader_and(options: ServerConfig, timeout: Duration) -> TestServer {
        let addresses = [ports::address(), ports::address()];
        let server =
            TestServer::launch(options, timeout, |node| one_of_two(node, addresses, 0)).await;

        let directory = tempfile::tempdir().expect("create temp dir");
        let peer = one_of_two(builder(&directory), addresses, 1).start().await.expect("start peer");
        until("the node to be ready", async || server.client.check_ready()).await;
        peer.stop_without_transfer().await.expect("stop the node");

        // Once it campaigns, no message of the peer is still on its way.
        let replica = server.client.cluster().replica();
        until("a campaign", async || replica.status().role == RoleName::PreCandidate).await;
        until("the loss of the leader", async || !server.client.has_leader()).await;
        server
    }

    /// A node whose only peer has never run.
    pub(crate) async fn not_ready() -> TestServer {
        let addresses = [ports::address(), ports::address()];
        TestServer::launch(ServerConfig::default(), STEP_TIMEOUT, |node| {
            one_of_two(node, addresses, 0)
        })
        .await
    }

    async fn launch(
        options: ServerConfig,
        timeout: Duration,
        configure: impl FnOnce(NodeBuilder) -> NodeBuilder,
    ) -> TestServer {
        // This comes first, since it raises the limit on open files.
        let address = ports::address();
        let metrics_address = ports::address();

        let directory = tempfile::tempdir().expect("create temp dir");
        let metrics = Arc::new(Metrics::default());
        let limits = ClientLimits {
            request_bytes: options.request_bytes,
            txn_ops: options.txn_ops,
            timeout,
        };
        let builder = builder(&directory)
            .runtime(|runtime| runtime.observer = Arc::clone(&metrics) as _)
            .client_limits(limits);
        let node = configure(builder).start().await.expect("start node");

        let listeners = Listeners {
            clients: vec![listen(address).into()],
            http: vec![],
            metrics: vec![listen(metrics_address).into()],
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
            _panics: NoContainedPanics::default(),
        }
    }

    /// Sends `request` to another server of this node, which has a short `head_timeout`. Returns
    /// all that arrives until the connection closes.
    ///
    /// That server starts after the request is sent, so a stalled test cannot miss the timeout.
    pub(crate) async fn send_with_short_head_timeout(&self, request: &str) -> String {
        let address = ports::address();
        let listeners =
            Listeners { clients: vec![listen(address).into()], http: vec![], metrics: vec![] };
        let mut stream = TcpStream::connect(address).await.expect("connect to the listener");
        stream.write_all(request.as_bytes()).await.expect("send the request");

        let options = ServerConfig { head_timeout: SHORT_TIMEOUT, ..ServerConfig::default() };
        let metrics = Arc::new(Metrics::default());
        let server = Server::start(listeners, self.client.clone(), metrics, &options);
        let _server = server.expect("start server");

        let mut response = Vec::new();
        let closed = tokio::time::timeout(STEP_TIMEOUT, stream.read_to_end(&mut response)).await;
        closed.expect("connection closes in time").expect("connection closes cleanly");
        String::from_utf8_lossy(&response).into_owned()
    }

    /// A channel to the server.
    pub(crate) async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.expect("parse URL").connect().await.expect("connect to node")
    }

    /// A client of the `KV` service.
    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// Sends an HTTP/1.1 request. Returns the response's head and body.
    pub(crate) async fn page(&self, path: &str) -> (String, String) {
        send_http(
            self.address,
            &format!("GET {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"),
        )
        .await
    }

    /// The metrics.
    pub(crate) async fn metrics_text(&self) -> String {
        send_http(self.metrics, "GET /metrics HTTP/1.0\r\n\r\n").await.1
    }
}

/// Makes a node one of two initial members, which soon elect a leader and soon notice its loss.
fn one_of_two(builder: NodeBuilder, addresses: [SocketAddr; 2], member: usize) -> NodeBuilder {
    let names = ["served", "peer"];
    builder
        .name(names[member])
        .initial_members(names.into_iter().zip(addresses))
        .network(|network| network.listen(addresses[member]))
        .raft(|raft| raft.election_timeout = SHORT_TIMEOUT)
}

fn listen(address: SocketAddr) -> TcpListener {
    TcpListener::bind(address).expect("bind an allocated port")
}

/// Sends an HTTP request and reads until the server closes the connection. Returns the head and the
/// body of the response.
pub(crate) async fn send_http(address: SocketAddr, request: &str) -> (String, String) {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<String, std::io::Error>(response)
    };
    let response =
        tokio::time::timeout(STEP_TIMEOUT, exchange).await.expect("response arrives in time");
    let response = response.expect("HTTP exchange");
    let (head, body) = response.split_once("\r\n\r\n").expect("response has a head and a body");
    (head.to_owned(), body.to_owned())
}

/// Begins a gRPC call, sends `body` without ending it unless `is_complete`, and returns the status in
/// the response's headers. A gRPC client would enforce a timeout itself, but here the node must.
pub(crate) async fn raw_call(
    address: SocketAddr,
    request: http::request::Builder,
    body: &'static [u8],
    is_complete: bool,
) -> tonic::Status {
    let socket = TcpStream::connect(address).await.expect("connect to the node");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("HTTP/2 handshake");
    tokio::spawn(connection);

    let head = request.header("content-type", "application/grpc").body(()).expect("a valid head");
    let (response, mut stream) = client.send_request(head, false).expect("send the head");
    stream.send_data(body.into(), is_complete).expect("send the body");
    let response = tokio::time::timeout(STEP_TIMEOUT, response).await.expect("the call ends");
    let status = tonic::Status::from_header_map(response.expect("the node responds").headers());
    status.expect("the call fails")
}

/// A request to write one key.
pub(crate) fn put(key: &'static str, value: &'static str) -> wire::PutRequest {
    wire::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// A request to read one key.
pub(crate) fn get(key: &'static str) -> wire::RangeRequest {
    wire::RangeRequest { key: key.into(), ..Default::default() }
}

/// An operation of a transaction.
pub(crate) fn op(request: wire::request_op::Request) -> wire::RequestOp {
    wire::RequestOp { request: Some(request) }
}

/// Asserts that the metrics contain this line.
#[track_caller]
pub(crate) fn assert_line(text: &str, line: &str) {
    assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
}
