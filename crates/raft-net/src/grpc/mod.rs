//! The gRPC transport.
//!
//! Each node opens three connections to each peer, called lanes. Frames on a lane travel in one
//! direction, from the node that opened it to the peer. The peer sends back only control messages:
//! the result of the handshake, requests for tunnels, and the reason why the stream ended.
//!
//! ```text
//!          node 1                                    node 2
//!   send ─▶ queue ─▶ lane task ══ urgent ════▶ peer service ─▶ events
//!        ─▶ queue ─▶ lane task ══ bulk ══════▶      "
//!        ─▶ queue ─▶ lane task ══ snapshot ══▶      "
//!   events ◀─ peer service ◀══════ urgent ══ lane task ◀─ queue ◀─ send
//!                    …
//! ```
//!
//! Each message has a checksum, which is verified first. On a mismatch, the stream ends and the
//! lane reconnects.
//!
//! Since the lanes are separate TCP connections, neither a full window nor a lost packet of an
//! append delays a heartbeat. The snapshot lane is opened on first use, and a separate thread sends
//! on it. Frames are pipelined: none waits for a response.
//!
//! If a lane cannot dial its peer, it uses a tunnel through a connection that the peer has opened
//! (`tunnel.rs`), and keeps dialling in the background. A lane also dials again when the peer's
//! addresses or this node's TLS files change. In both cases the lane keeps its old connection until
//! the peer has accepted the new one. The switch loses no frames, provided that the peer reads the
//! frames in flight within [`GrpcConfig::drain_timeout`].
//!
//! When a lane breaks, it reconnects immediately, then with exponential backoff. Its queued frames
//! are dropped and the node is notified, so the core resends what is still needed. `processes.rs`
//! describes how a dead process is told apart from an unreachable one.

mod calls;
mod counters;
mod dial;
mod headers;
mod lane;
mod link;
mod processes;
mod runtimes;
mod server;
mod shared;
mod tunnel;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use balsa_panics::{Scope, contain, lock};
use balsa_raft_core::NodeId;
use bytes::Bytes;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::address::PeerAddress;
use crate::endpoint::Address;
use crate::frame::{Frame, Lane};
use crate::handshake::{HandshakeResponse, Identity};
use crate::listener::{Backlog, Encryption, Listener, max_peer_handshakes};
use crate::service::PeerService;
use crate::socket::{BoundSocket, ListenAddress, PortSharing};
use crate::tls::Tls;
use crate::transport::{
    EventSink, HANDSHAKE_TIMEOUT, ListenError, Peer, PeerError, Target, Transport, TransportStats,
    Trust,
};

pub use dial::connect_as_client;

use counters::Counters;
use link::Link;
use runtimes::Runtimes;
use server::PeerPort;
use shared::TransportState;

/// The listen backlog of the peer port.
const BACKLOG: u32 = 128;
/// The maximum overhead of the gRPC message around a frame, in bytes.
const ENVELOPE_BYTES: usize = 64;
/// A call with a larger request than this is sent on the bulk lane's connection, so that it does
/// not delay heartbeats.
const MAX_URGENT_CALL_BYTES: usize = 64 << 10;

/// The settings of a [`GrpcTransport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcConfig {
    /// The addresses on which the node listens for peers, each with an optional encryption mode.
    ///
    /// If the list is empty, the node listens at its peer URLs. An address without a mode requires
    /// TLS if the node has [certificates](GrpcConfig::tls), and uses plaintext otherwise.
    pub listen: Vec<(ListenAddress, Option<Encryption>)>,
    /// The maximum number of frames in the queue of one lane.
    pub queue_frames: usize,
    /// The maximum bytes in the queue of one lane. One frame is always allowed.
    pub queue_bytes: usize,
    /// The largest frame that is sent or accepted, in bytes. At most
    /// [`MAX_FRAME_BYTES`](crate::codec::MAX_FRAME_BYTES).
    pub max_frame_bytes: usize,
    /// The HTTP/2 stream window: the bytes in flight before the receiver has read them. It should
    /// match the bandwidth-delay product. At most 2^31 - 1.
    pub window_bytes: u32,
    /// Whether other sockets may listen on the same ports.
    pub port_sharing: PortSharing,
    /// The source address of outgoing TCP connections. With `None`, the system chooses it.
    pub local_address: Option<IpAddr>,
    /// The timeout of a TCP connect. A lane waits at most this long for a dial before it also tries
    /// a tunnel.
    pub connect_timeout: Duration,
    /// The timeout of each handshake on a new connection: the TLS handshake, and then the handshake
    /// between the nodes.
    pub handshake_timeout: Duration,
    /// The initial backoff between attempts to reconnect. The first attempt is made immediately.
    /// The backoff doubles up to `backoff_max`, with up to 50% subtracted as jitter.
    pub backoff_min: Duration,
    /// The maximum backoff before a reconnect.
    pub backoff_max: Duration,
    /// The interval of keepalive pings on a connection.
    pub keepalive_interval: Duration,
    /// A connection is closed if a keepalive ping is not acknowledged within this time.
    pub keepalive_timeout: Duration,
    /// How long the connections to a removed peer stay open after the last frame was sent to it.
    /// They stay open so that the peer can learn of its removal.
    pub linger: Duration,
    /// How long a shutdown waits until queued frames are sent.
    pub drain_timeout: Duration,
    /// The certificates for the peer port, and for connections to `https` and `unixs` addresses.
    pub tls: Option<Tls>,
}

impl Default for GrpcConfig {
    fn default() -> GrpcConfig {
        GrpcConfig {
            listen: Vec::new(),
            queue_frames: 4096,
            queue_bytes: 64 << 20,
            max_frame_bytes: crate::codec::MAX_FRAME_BYTES,
            window_bytes: 8 << 20,
            port_sharing: PortSharing::default(),
            local_address: None,
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: HANDSHAKE_TIMEOUT,
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(5),
            linger: Duration::from_secs(10),
            drain_timeout: Duration::from_millis(500),
            tls: None,
        }
    }
}

impl GrpcConfig {
    /// The settings, clamped to what the codec and HTTP/2 allow.
    fn bounded(self) -> GrpcConfig {
        GrpcConfig {
            max_frame_bytes: self.max_frame_bytes.min(crate::codec::MAX_FRAME_BYTES),
            window_bytes: self.window_bytes.min(i32::MAX as u32),
            ..self
        }
    }
}

/// A transport over gRPC. Dropping it closes all connections immediately. Call [`Transport::close`]
/// to send the queued frames first.
pub struct GrpcTransport {
    options: GrpcConfig,
    counters: Arc<Counters>,
    port: Mutex<Port>,
    /// Set by [`Transport::connect`].
    links: OnceLock<Links>,
}

/// The sockets on which the node accepts peers. They exist from [`Transport::bind`] until
/// [`Transport::close`].
#[derive(Default)]
struct Port {
    /// The sockets that are bound but not listening yet.
    ///
    /// The node starts to listen only when it is ready. Until then, its peers get "connection
    /// refused", which tells them that the node is down. If a restarting leader accepted
    /// connections earlier, its followers would wait for it instead of electing a new leader.
    bound: Vec<(ListenAddress, BoundSocket, Encryption)>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The links to all peers.
struct Links {
    shared: Arc<TransportState>,
    runtimes: Runtimes,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl GrpcTransport {
    /// A transport that has no connections and does not listen yet.
    pub fn new(options: GrpcConfig) -> GrpcTransport {
        GrpcTransport {
            options: options.bounded(),
            counters: Arc::default(),
            port: Mutex::default(),
            links: OnceLock::new(),
        }
    }

    /// Like [`Transport::listen`], on a socket that the caller has opened.
    ///
    /// # Errors
    ///
    /// If the listener cannot be registered with the runtime.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn serve(
        &self,
        listener: impl Into<Listener>,
        service: Arc<PeerService>,
    ) -> io::Result<()> {
        let shared = self.links.get().map(|links| Arc::clone(&links.shared));
        let counters = Arc::clone(&self.counters);
        let Port { tasks, stop, .. } = &*self.port();
        let port = PeerPort::new(&self.options, service, shared, counters, tasks, stop);
        let listener = listener.into();
        if let Some(links) = self.links.get() {
            lock(&links.shared.port).get_or_insert_with(|| port.clone()).listens_on(&listener);
        }

        let handshakes = Backlog::new("peer", max_peer_handshakes());
        let serve = move |incoming, entry| port.clone().serve(incoming, entry);
        listener.serve(&Handle::current(), tasks, stop, &handshakes, serve)
    }

    fn port(&self) -> MutexGuard<'_, Port> {
        lock(&self.port)
    }

    fn link(&self, peer: NodeId) -> Option<Arc<Link>> {
        self.links.get()?.shared.link(peer)
    }

    /// Resolves one of this node's peer URLs to the address on which to listen.
    async fn listen_address(&self, url: &PeerAddress) -> Result<ListenAddress, ListenError> {
        let host = match &url.address {
            Address::Unix(path) => return Ok(ListenAddress::Unix(path.into())),
            Address::Tcp { host, .. } => host.trim_matches(['[', ']']),
        };

        let Some(found) = self.resolve(url).await.unwrap_or_default().first().copied() else {
            let error = io::Error::other("cannot resolve the host: set a listen address");
            return Err(ListenError { address: url.url(), error });
        };

        let is_explicit = host == "localhost" || host.parse::<IpAddr>().is_ok();
        if found.ip().is_loopback() && !is_explicit {
            let url = url.url();
            tracing::warn!(url, %found, "listening on loopback, which other machines cannot reach");
        }

        Ok(ListenAddress::Tcp(found))
    }
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn bind(&self, own: &[PeerAddress]) -> Result<Vec<String>, ListenError> {
        let mut addresses = self.options.listen.clone();
        if addresses.is_empty() {
            for url in own {
                addresses.push((self.listen_address(url).await?, None));
            }
        }

        let default =
            if self.options.tls.is_some() { Encryption::Required } else { Encryption::Off };
        let mut bound = Vec::new();
        for (address, encryption) in addresses {
            let failed = |error| ListenError { address: address.to_string(), error };
            let socket = address.bind(self.options.port_sharing).map_err(failed)?;
            // The system chooses the port if it is 0.
            let actual = socket.address().map_err(failed)?;
            bound.push((actual, socket, encryption.unwrap_or(default)));
        }

        let names = bound.iter().map(|(address, ..)| address.to_string()).collect();
        self.port().bound = bound;
        Ok(names)
    }

    async fn listen(&self, service: Arc<PeerService>) -> Result<(), ListenError> {
        let bound = std::mem::take(&mut self.port().bound);
        for (address, socket, encryption) in bound {
            let failed = |error| ListenError { address: address.to_string(), error };
            let listener = socket.listen(BACKLOG).map_err(failed)?;
            let listener =
                listener.with_tls(self.options.tls.as_ref(), encryption).map_err(failed)?;
            self.serve(listener, Arc::clone(&service)).map_err(failed)?;
        }
        Ok(())
    }

    async fn close(&self) {
        let limit = self.options.drain_timeout;
        let links = self.links.get();
        if let Some(links) = links {
            // Frames that are not sent by then are lost, as if the network had lost them.
            let _ = timeout(limit, links.drain()).await;
            links.stop();
            links.tasks.close();
        }

        let Port { bound, tasks, stop } = std::mem::take(&mut *self.port());
        drop(bound);
        stop.cancel();
        tasks.close();

        match links {
            // The node is still looking for its cluster, and will bind the same addresses again.
            // Wait until all tasks have released them.
            None => tasks.wait().await,
            Some(links) => {
                // A call in progress may keep its connection open.
                let ended = async { tokio::join!(tasks.wait(), links.tasks.wait()) };
                let _ = timeout(limit, ended).await;
            }
        }
    }

    /// A call to a member uses the open connection of a lane. A call to an address opens a new
    /// connection.
    async fn call(&self, to: Target<'_>, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        let call = contain(Scope::Dial, async {
            let channel = match to {
                Target::Address(address) => dial::open_channel(address, &self.options).await?,
                Target::Member(peer) => {
                    let is_large = request.len() > MAX_URGENT_CALL_BYTES;
                    let lane = if is_large { Lane::Bulk } else { Lane::Urgent };
                    let channel = self.link(peer).and_then(|link| link.channel(lane));
                    channel.ok_or_else(|| {
                        PeerError::Unreachable(match self.dial_error(peer) {
                            Some(error) => format!("cannot connect to it: {error}"),
                            None => "there is no connection to it".to_owned(),
                        })
                    })?
                }
            };
            calls::call(channel, &self.options, method, request).await
        });
        call.await.unwrap_or_else(|panic| Err(PeerError::Failed(panic.to_string())))
    }

    async fn connect(&self, identity: Identity, events: EventSink) {
        let counters = Arc::clone(&self.counters);
        let stop = CancellationToken::new();
        let links = Links {
            shared: Arc::new(TransportState::new(identity, self.options.clone(), events, counters)),
            runtimes: Runtimes::start(stop.clone()).await,
            tasks: TaskTracker::new(),
            stop,
        };
        assert!(self.links.set(links).is_ok(), "a transport is connected once");
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        self.links.get().expect("the transport is connected").set_peers(&peers);
    }

    fn send(&self, to: NodeId, frame: Frame) {
        let Some(links) = self.links.get() else { return };
        if let Some(link) = links.shared.link(to).or_else(|| links.link_to_non_member(to)) {
            link.send(&links.shared, &frame);
        }
    }

    fn handshake(&self, peer: NodeId) -> Option<HandshakeResponse> {
        self.link(peer)?.handshake()
    }

    fn set_trust(&self, peers: BTreeMap<NodeId, Trust>) {
        if let Some(links) = self.links.get() {
            let replace = |trust: &mut _| std::mem::replace(trust, peers) != *trust;
            links.shared.trust.send_if_modified(replace);
        }
    }

    fn dial_error(&self, peer: NodeId) -> Option<PeerError> {
        self.link(peer)?.dial_error()
    }

    fn handshake_timeout(&self) -> Duration {
        self.options.handshake_timeout
    }

    fn probe(&self, peer: NodeId) {
        let Some(links) = self.links.get() else { return };
        let Some(link) = links.shared.link(peer) else { return };
        let shared = Arc::clone(&links.shared);
        links.tasks.spawn_on(async move { link.probe(&shared).await }, &links.runtimes.main);
    }

    async fn resolve(&self, address: &PeerAddress) -> io::Result<Vec<SocketAddr>> {
        match address.address {
            Address::Tcp { .. } => Ok(lookup_host(address.to_string()).await?.collect()),
            Address::Unix(_) => Ok(Vec::new()),
        }
    }

    fn stats(&self) -> TransportStats {
        let connections_broken = self.counters.connections_broken.read();
        TransportStats { peers: self.counters.read(), connections_broken }
    }
}

impl Drop for GrpcTransport {
    fn drop(&mut self) {
        self.port().stop.cancel();
        if let Some(links) = self.links.get() {
            links.stop();
        }
    }
}

impl fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcTransport").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Links {
    fn stop(&self) {
        self.stop.cancel();
        let port = lock(&self.shared.port).take();
        drop(port);
    }

    /// Accepts no more frames, and waits until those in the queues are sent.
    async fn drain(&self) {
        let links: Vec<_> = self.shared.links().values().cloned().collect();
        for link in &links {
            link.close();
        }
        for link in &links {
            link.wait_until_drained().await;
        }
    }

    /// Opens a link to a node that is not in this node's membership, using the addresses from that
    /// node's handshake. This is needed if the local membership is outdated, or if the other node
    /// was removed.
    fn link_to_non_member(&self, peer: NodeId) -> Option<Arc<Link>> {
        let addresses = self.shared.reported_addresses.get(peer);
        if addresses.is_empty() || peer == self.shared.identity.node {
            return None;
        }

        let mut links = self.shared.links();
        if let Some(link) = links.get(&peer) {
            return Some(Arc::clone(link));
        }

        let non_member = Peer { id: peer, name: String::new(), addresses, storage_id: None };
        let stop = self.stop.child_token();
        let link = Link::open(&self.shared, &non_member, stop, &self.tasks, &self.runtimes);
        link.set_leaving(true);
        links.insert(peer, Arc::clone(&link));
        drop(links);

        self.remove_when_idle(&link, peer);
        Some(link)
    }

    fn remove_when_idle(&self, link: &Arc<Link>, peer: NodeId) {
        let shared = Arc::clone(&self.shared);
        let link = Arc::clone(link);
        let stop = self.stop.clone();

        self.tasks.spawn_on(
            async move {
                let idle = tokio::select! {
                    () = stop.cancelled() => false,
                    idle = link.wait_until_idle(shared.options.linger) => idle,
                };
                if idle {
                    tracing::info!(peer = link.label(), "former member disconnected");
                    let mut links = shared.links();
                    if links.get(&peer).is_some_and(|current| Arc::ptr_eq(current, &link)) {
                        links.remove(&peer);
                    }
                    drop(links);
                    shared.reported_addresses.forget(peer);
                    link.stop();
                }
            },
            &self.runtimes.main,
        );
    }

    fn set_peers(&self, peers: &[Peer]) {
        let own = self.shared.identity.node;
        if let Some(peer) = peers.iter().find(|peer| peer.id == own) {
            self.shared.reported_addresses.set_own(&peer.addresses);
            self.shared.is_recorded.store(peer.storage_id.is_some(), Ordering::Relaxed);
        }

        let mut links = self.shared.links();
        let mut leaving: BTreeMap<_, _> = links.clone();
        for peer in peers.iter().filter(|peer| peer.id != own) {
            leaving.remove(&peer.id);
            match links.get(&peer.id) {
                Some(link) => {
                    link.set_addresses(&peer.addresses);
                    link.record_storage_id(peer.storage_id);
                    link.set_leaving(false);
                }
                None => {
                    let stop = self.stop.child_token();
                    let link = Link::open(&self.shared, peer, stop, &self.tasks, &self.runtimes);
                    links.insert(peer.id, link);
                }
            }
        }

        drop(links);

        for peer in peers {
            if let Some(storage_id) = peer.storage_id {
                self.shared.processes.require_storage_id(peer.id, storage_id);
            }
        }

        for (peer, link) in leaving {
            if link.set_leaving(true) {
                self.remove_when_idle(&link, peer);
            }
        }
    }
}

/// An executor that spawns the tasks of hyper and tonic in a [`Scope`], which catches their panics.
#[derive(Clone, Copy, Debug)]
pub struct ContainedExecutor(pub Scope);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ContainedExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(contain(self.0, task));
    }
}

fn message_limit(options: &GrpcConfig) -> usize {
    options.max_frame_bytes + ENVELOPE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_above_the_maximum_are_reduced() {
        let excessive = GrpcConfig {
            max_frame_bytes: usize::MAX,
            window_bytes: u32::MAX,
            ..GrpcConfig::default()
        };
        let bounded = excessive.bounded();
        assert_eq!(bounded.max_frame_bytes, crate::codec::MAX_FRAME_BYTES);
        assert_eq!(bounded.window_bytes, (1 << 31) - 1);
        assert_eq!(GrpcConfig::default().bounded(), GrpcConfig::default());
    }
}
