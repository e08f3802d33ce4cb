//! A simulated network between the nodes of a [`Cluster`]. Tests can cut its links, slow them
//! down or make them corrupt data.
//!
//! ```text
//!   node 1 ──dials──▶ relay of node 2 ──dials──▶ node 2
//!                     (its known port)           (a hidden port)
//! ```
//!
//! A relay finds out which node has dialled it by looking for the process that has the other
//! end of the connection. On a cut link, data waits and is delivered when the link works again,
//! as with TCP. Neither node gets an error.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

use crate::Random;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};

use super::Cluster;
use super::link::{self, Link, Links};

/// The seed for random corruption.
const SEED: u64 = 17;

/// Relays between all nodes of a cluster. They stop on drop.
pub struct Network {
    /// For each node, the address that its peers dial and the address on which it listens.
    addresses: Vec<(SocketAddr, SocketAddr)>,
    relays: Vec<Option<JoinHandle<()>>>,
    shared: Arc<Shared>,
}

struct Shared {
    /// Each node's data directory, which identifies its process.
    directories: Vec<PathBuf>,
    links: watch::Sender<Links>,
    random: Mutex<Random>,
    connections: Mutex<Vec<Connection>>,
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
        let addresses: Vec<_> = (0..cluster.size())
            .map(|node| move_peer_port(&mut cluster.process(node).spec_mut().args))
            .collect();
        let directories =
            (1..=cluster.size()).map(|number| cluster.directory().join(format!("n{number}")));
        let shared = Arc::new(Shared {
            directories: directories.collect(),
            links: watch::Sender::new(Links::new()),
            random: Mutex::new(Random::new(SEED)),
            connections: Mutex::default(),
        });
        let relays = addresses.iter().map(|_| None).collect();
        let mut network = Network { addresses, relays, shared };
        for node in 0..cluster.size() {
            network.accept(node).await;
        }
        cluster.start_all().await;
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
            loop {
                let (incoming, _) = listener.accept().await.expect("accept connection");
                shared.relay(incoming, to, listens_at);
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

impl Shared {
    /// Starts relaying a connection to node `to`, which listens at `listens_at`. If the other end
    /// has already closed, the dialling node is unknown and the connection is dropped.
    fn relay(self: &Arc<Self>, incoming: TcpStream, to: usize, listens_at: SocketAddr) {
        let Ok(Some(from)) = dialler(&incoming, &self.directories) else { return };
        let shared = self.clone();
        let task =
            tokio::spawn(async move { shared.relay_bytes(incoming, from, to, listens_at).await });
        let mut connections = self.connections();
        connections.retain(|connection| !connection.task.is_finished());
        connections.push(Connection { from, to, task: task.abort_handle() });
    }

    /// Relays a connection until one end closes. If the node does not listen, the connection is
    /// closed.
    async fn relay_bytes(
        &self,
        incoming: TcpStream,
        from: usize,
        to: usize,
        listens_at: SocketAddr,
    ) {
        let Ok(outgoing) = TcpStream::connect(listens_at).await else { return };
        for stream in [&incoming, &outgoing] {
            stream.set_nodelay(true).expect("set TCP_NODELAY");
        }
        let ((incoming_read, incoming_write), (outgoing_read, outgoing_write)) =
            (incoming.into_split(), outgoing.into_split());
        let relay = |input, output, ends| {
            link::relay(input, output, ends, self.links.subscribe(), &self.random)
        };
        // When one direction ends, the other is closed, too.
        tokio::select! {
            () = relay(incoming_read, outgoing_write, (from, to)) => {}
            () = relay(outgoing_read, incoming_write, (to, from)) => {}
        }
    }

    fn connections(&self) -> std::sync::MutexGuard<'_, Vec<Connection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Moves a node's peer listener off the port that it advertises. Returns the advertised address and
/// the real one.
pub fn move_peer_port(args: &mut [OsString]) -> (SocketAddr, SocketAddr) {
    let at =
        args.iter().position(|arg| arg == "--listen-peer-urls").expect("find --listen-peer-urls");
    let url = args[at + 1].to_str().expect("URL is UTF-8");
    let advertised = url.strip_prefix("http://").expect("valid URL");
    let advertised: SocketAddr = advertised.parse().expect("parse address");
    let listens_at = crate::ports::address();
    args[at + 1] = format!("http://{listens_at}").into();
    (advertised, listens_at)
}

/// The node whose process owns the other end of a connection.
fn dialler(incoming: &TcpStream, directories: &[PathBuf]) -> io::Result<Option<usize>> {
    let Some(inode) = inode_of(incoming.peer_addr()?, incoming.local_addr()?)? else {
        return Ok(None);
    };
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    for entry in fs::read_dir("/proc")? {
        let process = entry?.path();
        // This fails for processes that have exited or belong to other users.
        let Ok(command) = fs::read(process.join("cmdline")) else { continue };
        let node = directories.iter().position(|directory| has_argument(&command, directory));
        if node.is_some() && has_open(&process, &socket) {
            return Ok(node);
        }
    }
    Ok(None)
}

/// Whether an argument of the command is this directory, or ends with `=` and this directory.
fn has_argument(command: &[u8], directory: &Path) -> bool {
    let directory = directory.as_os_str().as_encoded_bytes();
    command.split(|byte| [0, b'='].contains(byte)).any(|word| word == directory)
}

fn has_open(process: &Path, socket: &Path) -> bool {
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    files.into_iter().any(|file| fs::read_link(file.path()).is_ok_and(|link| link == socket))
}

/// The inode of the socket with these endpoints; see `proc_net_tcp(5)`.
fn inode_of(own: SocketAddr, other: SocketAddr) -> io::Result<Option<u64>> {
    let ends = (hex(own), hex(other));
    let sockets = fs::read_to_string("/proc/net/tcp")?;
    Ok(sockets.lines().skip(1).find_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        let found = (words.next()?.to_owned(), words.next()?.to_owned());
        (found == ends).then(|| words.nth(6)?.parse().ok())?
    }))
}

/// An address in the format of `/proc/net/tcp`.
fn hex(address: SocketAddr) -> String {
    let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not IPv4") };
    format!("{:08X}:{:04X}", u32::from_ne_bytes(ip.octets()), address.port())
}
