//! A simulated network between the nodes of a [`Cluster`]. Tests can cut its links, slow them
//! down or make them corrupt data.
//!
//! ```text
//!   node 1 ──dials──▶ relay of node 2 ──dials──▶ node 2
//!                     (its known port)           (a hidden port)
//! ```
//!
//! On a cut link, data waits and is delivered when the link works again, as with TCP. Neither node
//! gets an error.
//!
//! A relay learns which node has dialled from the handshake of the lane, so the nodes must not use
//! TLS. Lanes carry all of Raft's messages, forwarded requests and snapshots. A connection for a
//! single call, such as a join, is anonymous and has no faults.

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use balsa_proto::balsa::raft::v1::{Hello, LaneRequest, lane_request};
use balsa_proto::checksummed::{CHECKSUM_BYTES, HEAD_BYTES};
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

use super::Cluster;
use super::link::{self, Link, Links};
use crate::Random;

/// The seed for random corruption.
const SEED: u64 = 17;

/// Relays between all nodes of a cluster. They stop on drop.
pub struct Network {
    /// For each node, the address that its peers dial and the address on which it listens.
    addresses: Vec<(SocketAddr, SocketAddr)>,
    relays: Vec<Option<JoinHandle<()>>>,
    shared: Arc<NetworkState>,
}

struct NetworkState {
    peer_urls: Vec<String>,
    links: watch::Sender<Links>,
    random: Mutex<Random>,
    connections: Mutex<Vec<Connection>>,
    /// The dialling and the listening node of the connections that are closed at once.
    blocked: watch::Sender<Vec<(usize, usize)>>,
}

/// A connection from one node to another.
struct Connection {
    from: usize,
    to: usize,
    task: AbortHandle,
}

impl Network {
    /// Starts a relay for each node of a cluster, and restarts the nodes.
    pub async fn between(cluster: &mut Cluster) -> Network {
        cluster.kill().expect("kill all nodes");
        let network = Network::new(cluster).await;
        cluster.start_all().await;
        network
    }

    /// Starts a relay for each node of a cluster that is not running.
    pub async fn new(cluster: &mut Cluster) -> Network {
        let addresses: Vec<_> = (0..cluster.size())
            .map(|node| move_peer_port(&mut cluster.process(node).spec_mut().args))
            .collect();
        let shared = Arc::new(NetworkState {
            peer_urls: (0..cluster.size()).map(|node| cluster.peer_url(node)).collect(),
            links: watch::Sender::new(Links::new()),
            random: Mutex::new(Random::new(SEED)),
            connections: Mutex::default(),
            blocked: watch::Sender::default(),
        });
        let relays = addresses.iter().map(|_| None).collect();
        let mut network = Network { addresses, relays, shared };
        for node in 0..cluster.size() {
            network.accept(node).await;
        }
        network
    }

    /// Cuts the link from one node to another, in this direction only.
    pub fn cut(&self, from: usize, to: usize) {
        self.set(from, to, Link { is_cut: true, ..Link::default() });
    }

    /// Sets the faults of the link from one node to another, in this direction only.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.shared.links.send_modify(|links| {
            links.insert((from, to), link);
        });
    }

    /// Sets the faults of the links between two nodes, in both directions.
    pub fn set_both(&self, one: usize, other: usize, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Closes all connections between two nodes. They can reconnect immediately.
    pub fn disconnect(&self, one: usize, other: usize) {
        for connection in self.shared.connections().iter() {
            if [(one, other), (other, one)].contains(&(connection.from, connection.to)) {
                connection.task.abort();
            }
        }
    }

    /// Cuts all links between these nodes and the others.
    pub fn partition(&self, group: &[usize]) {
        let (inside, outside): (Vec<_>, Vec<_>) =
            (0..self.addresses.len()).partition(|node| group.contains(node));
        for inner in inside {
            for outer in &outside {
                self.cut(inner, *outer);
                self.cut(*outer, inner);
            }
        }
    }

    /// Closes each new connection from one node to another, and each anonymous one, as a firewall
    /// would.
    pub fn block_dials(&self, from: usize, to: usize) {
        self.shared.blocked.send_modify(|blocked| blocked.extend([(from, to), (to, to)]));
    }

    /// Removes all faults from all links.
    pub fn heal(&self) {
        self.shared.links.send_replace(Links::new());
    }

    /// Closes all connections from one node to another. No node can then connect to `to` until
    /// [`accept`](Self::accept) is called.
    pub fn reject(&mut self, from: usize, to: usize) {
        if let Some(relay) = self.relays[to].take() {
            relay.abort();
        }
        for connection in self.shared.connections().iter() {
            if (connection.from, connection.to) == (from, to) {
                connection.task.abort();
            }
        }
    }

    /// Makes a node's relay accept connections.
    pub async fn accept(&mut self, to: usize) {
        let (advertised, listens_at) = self.addresses[to];
        let listener = TcpListener::bind(advertised).await.expect("bind address");
        let shared = self.shared.clone();
        self.relays[to] = Some(tokio::spawn(async move {
            let mut handshakes = JoinSet::new();
            loop {
                let (incoming, _) = listener.accept().await.expect("accept connection");
                handshakes.spawn(shared.clone().relay(incoming, to, listens_at));
            }
        }));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.relays.iter().flatten().for_each(JoinHandle::abort);
        self.shared.connections().iter().for_each(|connection| connection.task.abort());
    }
}

impl NetworkState {
    /// Starts relaying a connection to node `to`, which listens at `listens_at`.
    async fn relay(self: Arc<Self>, mut incoming: TcpStream, to: usize, listens_at: SocketAddr) {
        let mut received = Vec::new();
        let Ok(hello) = read_hello(&mut incoming, &mut received).await else { return };
        // A joining node has no address yet, so its link is unknown. The leader dials it instead.
        if hello.as_ref().is_some_and(|hello| hello.addresses.is_empty()) {
            return;
        }

        // Anonymous calls take the link from the node to itself.
        let from = hello.map_or(to, |hello| {
            let sender = self.peer_urls.iter().position(|url| hello.addresses.contains(url));
            sender.unwrap_or_else(|| panic!("a lane from an unknown node: {hello:?}"))
        });
        if self.blocked.borrow().contains(&(from, to)) {
            return;
        }

        let shared = self.clone();
        let task = tokio::spawn(async move {
            shared.relay_bytes(incoming, &received, from, to, listens_at).await;
        });
        let mut connections = self.connections();
        connections.retain(|connection| !connection.task.is_finished());
        connections.push(Connection { from, to, task: task.abort_handle() });
    }

    /// Relays a connection until one end closes. If the node does not listen, the connection is
    /// closed.
    async fn relay_bytes(
        &self,
        incoming: TcpStream,
        received: &[u8],
        from: usize,
        to: usize,
        listens_at: SocketAddr,
    ) {
        let Ok(outgoing) = TcpStream::connect(listens_at).await else { return };
        for stream in [&incoming, &outgoing] {
            stream.set_nodelay(true).expect("set TCP_NODELAY");
        }
        let (requests, to_dialler) = incoming.into_split();
        let (responses, to_listener) = outgoing.into_split();
        let requests = received.chain(requests);
        let links = || self.links.subscribe();

        // When one direction ends, the other is closed, too.
        tokio::select! {
            () = link::relay(requests, to_listener, (from, to), links(), &self.random) => {}
            () = link::relay(responses, to_dialler, (to, from), links(), &self.random) => {}
        }
    }

    fn connections(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Moves a node's peer listener off the port that it advertises. Returns the advertised address and
/// the real one.
fn move_peer_port(args: &mut [OsString]) -> (SocketAddr, SocketAddr) {
    let at =
        args.iter().position(|arg| arg == "--listen-peer-urls").expect("find --listen-peer-urls");
    let url = args[at + 1].to_str().expect("URL is UTF-8");
    let advertised = url.strip_prefix("http://").expect("valid URL");
    let advertised: SocketAddr = advertised.parse().expect("parse address");
    let listens_at = crate::ports::address();
    args[at + 1] = format!("http://{listens_at}").into();
    (advertised, listens_at)
}

/// Reads an HTTP/2 connection up to its first message, and appends all bytes to `received`. Returns
/// the message if it opens a lane. See RFC 9113, sections 3.4 and 4.1.
async fn read_hello(stream: &mut TcpStream, received: &mut Vec<u8>) -> io::Result<Option<Hello>> {
    const DATA_FRAME: u8 = 0;

    let mut preface = [0; 24];
    stream.read_exact(&mut preface).await?;
    received.extend(preface);

    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await?;
        let [high, middle, low, kind, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        stream.read_exact(&mut payload).await?;
        received.extend(header);
        received.extend(&payload);

        if kind == DATA_FRAME {
            let request = LaneRequest::decode(&payload[HEAD_BYTES + 2 * CHECKSUM_BYTES..]);
            return Ok(match request.ok().and_then(|request| request.message) {
                Some(lane_request::Message::Hello(hello)) => Some(hello),
                _ => None,
            });
        }
    }
}
