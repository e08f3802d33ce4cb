//! Fuzz targets for real connections: the bytes that a node's ports receive, and the replies to its
//! own clients.
//!
//! Random bytes would rarely get past HPACK, so most of the input chooses frames that are nearly
//! valid. The node runs on other threads, and keeps its state between inputs.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use balsa_etcd_api::kv_service::server::Backend;
use balsa_etcd_api::kv_service::{KvConfig, KvService, StartUntil, StateInMemory};
use balsa_etcd_api::{
    Collector, DiscoveryService, ExportHeaders, Listeners, Metrics, Server, ServerConfig,
    push_metrics,
};
use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::checksummed::{self, CHECKSUM_BYTES, StreamChecksum};
use balsa_proto::gateway::GATEWAY_ROUTES;
use balsa_raft_core::{Incarnation, NodeId};
use balsa_raft_net::grpc::{self, GrpcTransport};
use balsa_raft_net::socket::{ListenAddress, PortSharing};
use balsa_raft_net::{
    Identity, Lineage, MemberChange, PROTOCOL_VERSION, Peer, PeerAddress, PeerClient,
    Transport as _,
};
use balsa_raft_runtime::config::InitialMember;
use prost::Message as _;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::input::Input;
use crate::http2::{self, DATA, END_STREAM, PREFACE, SETTINGS, frame, headers};
use crate::panics::NoContainedPanics;
use crate::wait::STEP_TIMEOUT;

/// How long the other side may be silent before an input ends. A shorter time only covers less.
const QUIET: Duration = Duration::from_millis(2);

/// Methods that could stop the node, lock the following inputs out, or take seconds.
const SKIPPED: [&str; 5] = ["/Member", "/Alarm", "/Auth", "/User", "/Downgrade"];
const PAGES: [&str; 8] =
    ["/health?", "/livez/", "/readyz?", "/metrics", "/version", "/members", "/console/", "/"];
const PEER_METHODS: [&str; 3] = ["OpenLane", "Inquire", "Members"];
const HEADER_NAMES: [&str; 14] = [
    ":authority",
    "authorization",
    "content-length",
    "content-type",
    "grpc-encoding",
    "grpc-message",
    "grpc-metadata-a",
    "grpc-status",
    "grpc-status-details-bin",
    "grpc-timeout",
    "host",
    "origin",
    "token",
    "transfer-encoding",
];

static NODE: LazyLock<Node> = LazyLock::new(Node::start);

/// A sole member, whose ports are Unix sockets. TCP would run out of ports.
struct Node {
    runtime: Runtime,
    client: Backend,
    metrics: Arc<Metrics>,
    directory: TempDir,
    _running: (Server, KvService),
}

impl Node {
    fn start() -> Node {
        let runtime = Builder::new_current_thread().enable_all().build().expect("build a runtime");
        let directory = tempfile::tempdir().expect("create a directory");
        let socket = |name| ListenAddress::Unix(directory.path().join(name));
        let metrics = Arc::new(Metrics::default());

        let (server, service) = runtime.block_on(async {
            let peer_url = format!("unix://{}", directory.path().join("peer").display());
            let mut settings = balsa_raft_runtime::Settings::new(directory.path().join("data"));
            settings.cluster.initial_members = vec![InitialMember::new("default", [&peer_url])];
            settings.cluster.addresses = vec![peer_url];
            settings.network.listen(socket("peer"));

            let config = KvConfig::default();
            let service =
                KvService::start(settings, StateInMemory, config, StartUntil::Listening).await;
            let service = service.expect("start the node");
            service.client().wait_until_ready().await.expect("the node becomes ready");

            let bound = socket("client").bind(PortSharing::Exclusive).expect("bind a socket");
            let clients = vec![bound.listen(16).expect("listen")];
            let listeners = Listeners { clients, ..Listeners::default() };
            let options = ServerConfig::default();
            let server = Server::start(listeners, service.client(), Arc::clone(&metrics), &options);
            (server.expect("start the server"), service)
        });

        let client = service.client().into();
        Node { runtime, client, metrics, directory, _running: (server, service) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// Sends one connection's bytes to the client port or the peer port. Nothing may panic, and the node
/// must close the connection once the client has closed its side.
pub fn connections(bytes: &[u8]) {
    let _panics = NoContainedPanics::default();
    let mut input = Input::new(bytes);
    let is_peer = input.byte() % 4 == 3;
    let sent = match input.byte() % 4 {
        0 => input.rest().to_vec(),
        1 => http1_requests(input),
        _ => http2_requests(input, is_peer),
    };

    NODE.runtime.block_on(async {
        let socket = UnixStream::connect(NODE.path(if is_peer { "peer" } else { "client" })).await;
        let mut socket = socket.expect("the node accepts connections");
        let mut received = vec![0; 64 << 10];

        // The node may close the connection at any time.
        let _ = socket.write_all(&sent).await;
        while let Ok(Ok(1..)) = timeout(QUIET, socket.read(&mut received)).await {}
        let _ = socket.shutdown().await;

        let closed = timeout(STEP_TIMEOUT, socket.read_to_end(&mut received)).await;
        assert!(closed.is_ok(), "the node keeps a connection that its client has closed");
    });
}

fn http1_requests(mut input: Input<'_>) -> Vec<u8> {
    let mut sent = Vec::new();
    while !input.is_empty() {
        let (method, path) = http_target(&mut input);
        sent.extend([method.as_bytes(), b" ", &path, b" HTTP/1.1\r\n"].concat());
        for (name, value) in extra_headers(&mut input) {
            sent.extend([name.as_bytes(), b": ", value, b"\r\n"].concat());
        }

        let body = input.short_bytes();
        let last_headers = match input.byte() % 4 {
            0 => "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                  sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA=="
                .to_owned(),
            _ => format!("content-length: {}", body.len()),
        };
        sent.extend([last_headers.as_bytes(), b"\r\n\r\n", body].concat());
    }
    sent
}

fn http2_requests(mut input: Input<'_>, is_peer: bool) -> Vec<u8> {
    let mut sent = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let mut stream = 1;
    while !input.is_empty() {
        let is_grpc = !input.byte().is_multiple_of(4);
        let (method, path) = match (is_grpc, is_peer) {
            (false, _) => http_target(&mut input),
            (true, false) => ("POST", format!("/{}", route(&mut input).1).into()),
            (true, true) => {
                ("POST", format!("/balsa.raft.v1.Peer/{}", pick(&mut input, &PEER_METHODS)).into())
            }
        };

        let mut fields =
            vec![(":method", method.as_bytes()), (":scheme", b"http"), (":path", &path)];
        fields.extend(extra_headers(&mut input));
        fields.extend(is_grpc.then_some(("content-type", &b"application/grpc"[..])));
        sent.extend(headers(0, stream, &fields));

        let framing = if is_peer {
            Framing::checksummed()
        } else if is_grpc {
            Framing::Grpc
        } else {
            Framing::None
        };
        sent.extend(body(&mut input, stream, framing));
        stream += 2;
    }
    sent
}

/// The method and the path of a request for a page or the gateway.
fn http_target(input: &mut Input<'_>) -> (&'static str, Vec<u8>) {
    let method = pick(input, &["POST", "GET"]);
    if input.flag() {
        return (method, [pick(input, &PAGES).as_bytes(), input.short_bytes()].concat());
    }
    (method, route(input).0.into())
}

/// A method's path at the gateway, and its name in gRPC.
fn route(input: &mut Input<'_>) -> (&'static str, &'static str) {
    let mut routes = GATEWAY_ROUTES.to_vec();
    routes.retain(|(_, name)| !SKIPPED.iter().any(|skipped| name.contains(skipped)));
    pick(input, &routes)
}

fn extra_headers<'a>(input: &mut Input<'a>) -> Vec<(&'static str, &'a [u8])> {
    let count = input.byte().saturating_sub(192) % 4;
    (0..count).map(|_| (pick(input, &HEADER_NAMES), input.short_bytes())).collect()
}

/// What precedes each message of a body.
enum Framing {
    None,
    Grpc,
    /// gRPC between peers.
    Checksummed(StreamChecksum),
}

impl Framing {
    fn checksummed() -> Framing {
        Framing::Checksummed(StreamChecksum::default())
    }

    fn wrap(&mut self, message: &[u8]) -> Vec<u8> {
        match self {
            Framing::None => message.to_vec(),
            Framing::Grpc => [&checksummed::head(message.len() as u32), message].concat(),
            Framing::Checksummed(checksum) => {
                let head = checksummed::head((message.len() + 2 * CHECKSUM_BYTES) as u32);
                let checksums = [checksummed::head_checksum(head), checksum.next(message)];
                [&head, checksums.map(u32::to_le_bytes).as_flattened(), message].concat()
            }
        }
    }
}

/// The frames after the headers of a request or a reply. Mostly they are messages and an end.
fn body(input: &mut Input<'_>, stream: u32, mut framing: Framing) -> Vec<u8> {
    let mut sent = Vec::new();
    loop {
        sent.extend(match input.byte() % 16 {
            0..3 => return [sent, frame(DATA, END_STREAM, stream, &[])].concat(),
            3..6 => {
                let mut trailers = extra_headers(input);
                trailers.push(("grpc-status", pick(input, &["0", "3", "9", "14"]).as_bytes()));
                return [sent, headers(END_STREAM, stream, &trailers)].concat();
            }
            6 => return sent,
            7..12 => frame(DATA, 0, stream, &framing.wrap(input.short_bytes())),
            12 => frame(DATA, 0, stream, &framing.wrap(&handshake())),
            13 => frame(DATA, 0, stream, input.short_bytes()),
            14 => {
                let stream = pick(input, &[stream, 0, 1, 2]);
                frame(input.byte() % 12, input.byte(), stream, input.short_bytes())
            }
            _ => input.short_bytes().to_vec(),
        });
    }
}

/// The message with which node 2 accepts a lane.
fn handshake() -> Vec<u8> {
    let handshake = wire::HandshakeResponse {
        protocol_version: PROTOCOL_VERSION,
        lineage: Some(wire::Lineage { application: "fuzz".to_owned(), cluster: 1, epoch: 0 }),
        sender: 2,
        incarnation: 2,
        storage_id: 2,
        ..wire::HandshakeResponse::default()
    };
    wire::LaneReply { message: Some(wire::lane_reply::Message::Handshake(handshake)) }
        .encode_to_vec()
}

/// Replies to one of a node's own clients: that of a lane, a call to a peer, discovery, or the
/// collector. Nothing may panic.
pub fn replies(bytes: &[u8]) {
    let _panics = NoContainedPanics::default();
    let mut input = Input::new(bytes);
    let node = &*NODE;
    let path = node.path("server");
    let address: PeerAddress = format!("unix://{}", path.display()).parse().expect("a valid URL");

    // Dropping the runtime ends whatever the client has spawned.
    let runtime = Builder::new_current_thread().enable_all().build().expect("build a runtime");
    runtime.block_on(async {
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).expect("bind a socket");
        let accept = async { listener.accept().await.expect("accept the client").0 };

        match input.byte() % 6 {
            0 => {
                reply_to(
                    export_to(COLLECTOR.local_addr().expect("get the address")),
                    accept_tcp(),
                    input,
                    false,
                )
                .await
            }
            1 => reply_to(discover(address), accept, input, false).await,
            call => reply_to(call_peer(call, address), accept, input, true).await,
        }
    });
}

/// A collector has no Unix socket.
static COLLECTOR: LazyLock<std::net::TcpListener> = LazyLock::new(|| {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
    listener.set_nonblocking(true).expect("make the socket non-blocking");
    listener
});

async fn accept_tcp() -> tokio::net::TcpStream {
    // An earlier input's client may have connected again.
    while COLLECTOR.accept().is_ok() {}
    let listener = COLLECTOR.try_clone().and_then(TcpListener::from_std).expect("use the socket");
    let (socket, _) = listener.accept().await.expect("accept the client");
    socket.set_nodelay(true).expect("set TCP_NODELAY");
    socket
}

/// Runs a client against a server that draws its replies from the input.
async fn reply_to<S: AsyncRead + AsyncWrite + Unpin>(
    client: impl Future<Output = ()>,
    accept: impl Future<Output = S>,
    mut input: Input<'_>,
    is_peer: bool,
) {
    let (replied, mut replies) = tokio::sync::mpsc::unbounded_channel();
    let reply = |stream| {
        let _ = replied.send(());
        let mut fields =
            vec![(":status", pick(&mut input, &["200", "200", "100", "404"]).as_bytes())];
        fields.extend(extra_headers(&mut input));
        let head = headers(input.byte().saturating_sub(250), stream, &fields);
        let framing = if is_peer { Framing::checksummed() } else { Framing::Grpc };
        Some([head, body(&mut input, stream, framing)].concat())
    };

    let server = async {
        let _ = http2::serve(accept.await, reply).await;
        tokio::time::sleep(QUIET).await;
    };
    let quiet = async {
        timeout(STEP_TIMEOUT, replies.recv()).await.expect("the client sends a request");
        while timeout(QUIET, replies.recv()).await.is_ok() {}
    };
    tokio::select! {
        biased;
        () = server => {}
        () = client => {}
        () = quiet => {}
    }
}

async fn export_to(address: std::net::SocketAddr) {
    let collector = Collector {
        address: address.to_string().parse().expect("the address is valid"),
        tls: None,
        headers: ExportHeaders::default(),
        timeout: STEP_TIMEOUT,
        service: None,
        instance: None,
        member: "fuzz".to_owned(),
    };
    push_metrics(collector, STEP_TIMEOUT, Arc::clone(&NODE.metrics), NODE.client.clone()).await;
}

async fn discover(address: PeerAddress) {
    let service = DiscoveryService {
        endpoints: vec![address],
        token: "t".to_owned(),
        user: Some(("user".to_owned(), "password".to_owned())),
        dial_timeout: STEP_TIMEOUT,
        request_timeout: STEP_TIMEOUT,
    };
    let _ = service.join(None, "fuzz", &["http://a:1".to_owned()]).await;
}

async fn call_peer(call: u8, address: PeerAddress) {
    let transport = Arc::new(GrpcTransport::new(grpc::GrpcConfig::default()));
    let client = PeerClient::new(transport.clone());
    let lineage = Lineage::new("fuzz", 1);
    let addresses = vec![address];
    let peer = Peer { id: NodeId(2), name: String::new(), addresses, storage_id: None };

    match call {
        2 => drop(client.report(&peer.addresses[0], STEP_TIMEOUT).await),
        3 => drop(client.inquire(&peer, 1, NodeId(1)).await),
        4 => {
            let change = MemberChange::Remove(NodeId(3));
            let _ = client.change(&peer, lineage, change, STEP_TIMEOUT).await;
        }
        _ => {
            let own = Identity {
                lineage,
                node: NodeId(1),
                incarnation: Incarnation(1),
                storage_id: 1,
                is_read_replica: false,
            };
            transport.connect(own, Box::new(drop)).await;
            transport.set_peers(vec![peer]);
            std::future::pending().await
        }
    }
}

fn pick<T: Copy>(input: &mut Input<'_>, items: &[T]) -> T {
    items[usize::from(input.byte()) % items.len()]
}
