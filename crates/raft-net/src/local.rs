//! A network inside one process, for tests, benchmarks and simulations.
//!
//! Each process of a node gets a [`LocalTransport`] on a *host*, which is named by the URL at which
//! it listens. Handshakes and calls work as with gRPC. The network uses only tokio's clock and no
//! random numbers, so it is deterministic on one thread with a paused clock.
//!
//! This is also the smallest complete [`Transport`], to read before you write one:
//!
//! ```text
//!   send ──▶ the peer's Link ──▶ its Connection ──▶ the events of the remote Process
//!                 │ is made by a task that dials, waits until the connection breaks, and repeats
//!   call ──▶ the Process that listens at the address ──▶ its PeerService
//! ```

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::time::Duration;

use async_trait::async_trait;
use balsa_panics::{lock, recover};
use balsa_raft_core::{Incarnation, NodeId};
use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::address::PeerAddress;
use crate::client::no_address;
use crate::frame::{Frame, Lane};
use crate::handshake::{HandshakeError, HandshakeResponse, Identity, StorageRecords};
use crate::service::PeerService;
use crate::transport::{
    EventSink, ListenError, Peer, PeerError, Target, Transport, TransportEvent, Trust,
};

/// The longest time between two attempts to connect. Any change to the network ends the wait early.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before a lost frame is sent again.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// A simulated network that connects nodes within one process. All clones refer to the same
/// network.
#[derive(Clone, Default)]
pub struct LocalNetwork(Arc<Network>);

#[derive(Default)]
struct Network {
    hosts: Mutex<Hosts>,
    latency: RwLock<Option<Latency>>,
    transmission: RwLock<Option<Transmission>>,
    observer: RwLock<Option<FrameObserver>>,
    /// Notified when a process starts or stops listening, when a route changes, and when a node's
    /// peers change.
    changed: Notify,
}

type Latency = Box<dyn Fn(&str, &str) -> Duration + Send + Sync>;
type Transmission = Box<dyn Fn(&str, &str, &Frame) -> Option<Duration> + Send + Sync>;
type FrameObserver = Box<dyn Fn(&str, &str, &Frame) + Send + Sync>;

#[derive(Default)]
struct Hosts {
    /// The processes that have not ended.
    processes: Vec<Arc<Process>>,
    /// For each bound URL, the process that bound it. The service is `None` until the process
    /// listens.
    ports: BTreeMap<String, (Arc<Process>, Option<Arc<PeerService>>)>,
    /// The routes that drop all traffic, as pairs of sending host and receiving host.
    cut: BTreeSet<(String, String)>,
    /// The routes on which a firewall refuses connections, as pairs of dialling host and listening
    /// host.
    refused: BTreeSet<(String, String)>,
}

impl LocalNetwork {
    /// The transport for a new process on the host with this peer URL, such as `http://a:2380`.
    pub fn transport(&self, url: &str) -> Arc<LocalTransport> {
        let process = Arc::new(Process {
            network: self.clone(),
            host: canonical(url),
            node: OnceLock::new(),
            links: Mutex::default(),
            trust: Mutex::default(),
            is_recorded: AtomicBool::new(false),
            paused_until: Mutex::new(None),
            ended: CancellationToken::new(),
        });
        self.hosts().processes.push(Arc::clone(&process));
        Arc::new(LocalTransport(process))
    }

    /// Ends the processes on a host immediately. Their frames in flight are lost. Peers that can
    /// reach the host notice that the processes have exited.
    pub fn kill(&self, url: &str) {
        let host = canonical(url);
        let processes = self.hosts().processes.clone();
        for process in processes.iter().filter(|process| process.host == host) {
            process.end();
        }
    }

    /// Pauses the processes on a host until this time. Handshakes and calls to these processes wait
    /// until the pause ends. Frames wait too, but only if the network has a
    /// [latency](Self::set_latency); without one, frames are delivered at once.
    pub fn pause(&self, url: &str, until: Instant) {
        let host = canonical(url);
        for process in self.hosts().processes.iter().filter(|process| process.host == host) {
            *lock(&process.paused_until) = Some(until);
        }
    }

    /// Drops all traffic from one host to another. Frames still pass in the opposite direction.
    /// Calls fail in both directions, since a call needs a response.
    pub fn cut(&self, from: &str, to: &str) {
        self.hosts().cut.insert((canonical(from), canonical(to)));
        self.0.changed.notify_waiters();
    }

    /// Closes and refuses the connections that `from` opens to `to`, as a firewall does.
    /// Connections that `to` opens to `from` still work in both directions.
    pub fn refuse(&self, from: &str, to: &str) {
        self.hosts().refused.insert((canonical(from), canonical(to)));
        self.0.changed.notify_waiters();
    }

    /// Undoes one [`LocalNetwork::cut`].
    pub fn restore(&self, from: &str, to: &str) {
        self.hosts().cut.remove(&(canonical(from), canonical(to)));
        self.0.changed.notify_waiters();
    }

    /// Restores all routes.
    pub fn heal(&self) {
        self.hosts().cut.clear();
        self.hosts().refused.clear();
        self.0.changed.notify_waiters();
    }

    /// Sets the time that a message takes from one host to another. Call this before the nodes
    /// start.
    ///
    /// The function is called for each message, with the sending and the receiving host. The frames
    /// of a lane stay in order even if their latencies differ. If no latency is set, a frame is
    /// delivered synchronously, within the call that sends it.
    pub fn set_latency(&self, latency: impl Fn(&str, &str) -> Duration + Send + Sync + 'static) {
        *self.0.latency.write().unwrap_or_else(recover) = Some(Box::new(latency));
    }

    /// Sets how long a frame occupies its lane, in addition to the [latency](Self::set_latency).
    /// This has no effect unless a latency is set too.
    ///
    /// If the function returns `None`, the frame is lost. As with TCP, a lost frame is sent again,
    /// and holds up the frames behind it.
    pub fn set_transmission_time(
        &self,
        time: impl Fn(&str, &str, &Frame) -> Option<Duration> + Send + Sync + 'static,
    ) {
        *self.0.transmission.write().unwrap_or_else(recover) = Some(Box::new(time));
    }

    /// Reports each frame as it is delivered, with the sending and the receiving host.
    pub fn observe(&self, observer: impl Fn(&str, &str, &Frame) + Send + Sync + 'static) {
        *self.0.observer.write().unwrap_or_else(recover) = Some(Box::new(observer));
    }

    fn hosts(&self) -> MutexGuard<'_, Hosts> {
        lock(&self.0.hosts)
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.hosts().cut.iter().any(|route| route.0 == from && route.1 == to)
    }

    fn is_refused(&self, from: &str, to: &str) -> bool {
        self.hosts().refused.iter().any(|route| route.0 == from && route.1 == to)
    }

    fn latency(&self, from: &str, to: &str) -> Option<Duration> {
        let latency = self.0.latency.read().unwrap_or_else(recover);
        latency.as_ref().map(|latency| latency(from, to))
    }

    /// Waits for the time that it takes to transmit a frame, including retransmissions.
    async fn transmit(&self, from: &str, to: &str, frame: &Frame) {
        let attempt = || {
            let time = self.0.transmission.read().unwrap_or_else(recover);
            time.as_ref().map_or(Some(Duration::ZERO), |time| time(from, to, frame))
        };
        loop {
            match attempt() {
                Some(Duration::ZERO) => return,
                Some(time) => return sleep(time).await,
                None => sleep(RETRANSMISSION_TIMEOUT).await,
            }
        }
    }

    /// Waits while one message travels.
    async fn travel(&self, from: &str, to: &str) {
        if let Some(latency) = self.latency(from, to) {
            sleep(latency).await;
        }
    }

    /// Opens a connection to the process that listens at `to`.
    async fn dial(&self, from: &str, to: &str) -> Result<Listener, PeerError> {
        let listener = self.reach(from, to).await?;
        if self.is_refused(from, to) { Err(PeerError::ConnectionRefused) } else { Ok(listener) }
    }

    /// Reaches the process that listens at `to` over a connection that is already open, so a
    /// firewall rule from [`LocalNetwork::refuse`] does not apply.
    async fn reach(&self, from: &str, to: &str) -> Result<Listener, PeerError> {
        self.travel(from, to).await;
        let owner = self.hosts().ports.get(to).map(|(owner, _)| Arc::clone(owner));
        if let Some(owner) = owner {
            owner.wait_while_paused().await;
        }
        if self.is_cut(from, to) {
            return Err(no_route());
        }

        match self.hosts().ports.get(to) {
            Some((process, Some(service))) => Ok((Arc::clone(process), Arc::clone(service))),
            Some((_, None)) | None => Err(PeerError::ConnectionRefused),
        }
    }
}

impl fmt::Debug for LocalNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalNetwork").finish_non_exhaustive()
    }
}

/// The transport of one process on a [`LocalNetwork`]. Dropping it ends the process.
pub struct LocalTransport(Arc<Process>);

#[async_trait]
impl Transport for LocalTransport {
    async fn bind(&self, _own: &[PeerAddress]) -> Result<Vec<String>, ListenError> {
        self.0.occupy_port(None)?;
        Ok(vec![self.0.host.clone()])
    }

    async fn listen(&self, service: Arc<PeerService>) -> Result<(), ListenError> {
        self.0.occupy_port(Some(service))
    }

    async fn close(&self) {
        if self.0.node.get().is_some() {
            self.0.end();
        } else {
            self.0.release_port();
        }
    }

    async fn call(&self, to: Target<'_>, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        let Process { network, host, ended, .. } = &*self.0;
        let is_open = matches!(to, Target::Member(_));
        let to = match to {
            Target::Address(address) => Some(address.url()),
            Target::Member(peer) => {
                self.0.connection(peer).map(|connection| connection.remote.host.clone())
            }
        };
        let to = to.ok_or_else(no_route)?;
        if ended.is_cancelled() || network.is_cut(&to, host) {
            return Err(no_route());
        }

        let (remote, service) =
            if is_open { network.reach(host, &to).await? } else { network.dial(host, &to).await? };
        let response = remote.ended.run_until_cancelled(service.call(method, request)).await;
        remote.wait_while_paused().await;
        network.travel(&to, host).await;
        match response {
            Some(response) if !network.is_cut(&to, host) => response,
            _ => Err(PeerError::Failed("the connection broke".to_owned())),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "`LocalNetwork::kill` ends the tasks")]
    async fn connect(&self, identity: Identity, events: EventSink) {
        let node = LocalNode { identity, events, runtime: Handle::current() };
        assert!(self.0.node.set(node).is_ok(), "a transport is connected once");

        // Like a socket, the port closes when the node's runtime is dropped.
        let guard = LocalTransport(Arc::clone(&self.0));
        tokio::spawn(async move {
            guard.0.ended.cancelled().await;
            drop(guard)
        });
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let own = self.0.node().identity.node;
        if let Some(peer) = peers.iter().find(|peer| peer.id == own) {
            self.0.is_recorded.store(peer.storage_id.is_some(), Ordering::Relaxed);
        }

        let mut links = lock(&self.0.links);
        for link in links.values_mut() {
            link.is_wanted = false;
        }

        for peer in peers.into_iter().filter(|peer| peer.id != own) {
            let link = links.entry(peer.id).or_default();
            link.hosts = peer.addresses.iter().map(PeerAddress::url).collect();
            link.storage_id = peer.storage_id;
            self.0.keep_connected(peer.id, link);
        }

        drop(links);

        self.0.network.0.changed.notify_waiters();
    }

    fn send(&self, to: NodeId, frame: Frame) {
        let mut links = lock(&self.0.links);
        let Some(link) = links.get_mut(&to) else { return };
        self.0.keep_connected(to, link);
        let Some(connection) = link.connection.clone() else {
            link.has_lost_frames = true;
            return;
        };
        drop(links);

        let network = &self.0.network;
        match network.latency(&self.0.host, &connection.remote.host) {
            None => self.0.deliver(&connection.remote, frame),
            Some(latency) => {
                // The send below fails if the connection has broken. The link's task reports that.
                let lane = &connection.lanes[frame.lane() as usize];
                let _ = lane.send((Instant::now() + latency, frame));
            }
        }
    }

    fn handshake(&self, peer: NodeId) -> Option<HandshakeResponse> {
        self.0.connection(peer).map(|connection| connection.handshake)
    }

    fn set_trust(&self, peers: BTreeMap<NodeId, Trust>) {
        let before = std::mem::replace(&mut *lock(&self.0.trust), peers.clone());
        if before != peers {
            self.0.network.0.changed.notify_waiters();
        }
    }

    fn dial_error(&self, peer: NodeId) -> Option<PeerError> {
        lock(&self.0.links).get(&peer)?.dial_error.clone()
    }
}

impl Drop for LocalTransport {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl fmt::Debug for LocalTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LocalTransport").field(&self.0.host).finish()
    }
}

/// One run of a node on a host.
struct Process {
    network: LocalNetwork,
    host: String,
    node: OnceLock<LocalNode>,
    links: Mutex<BTreeMap<NodeId, Link>>,
    trust: Mutex<BTreeMap<NodeId, Trust>>,
    /// Whether the membership has a storage id for this node.
    is_recorded: AtomicBool,
    paused_until: Mutex<Option<Instant>>,
    ended: CancellationToken,
}

type Listener = (Arc<Process>, Arc<PeerService>);

struct LocalNode {
    identity: Identity,
    /// Receives the transport's events. It is never called with a lock held, since it may call back
    /// into the transport to send a frame.
    events: EventSink,
    runtime: Handle,
}

/// What a process knows of one peer.
#[derive(Default)]
struct Link {
    /// The peer's hosts in the membership.
    hosts: Vec<String>,
    /// The host from which the peer has last connected.
    reported_host: Option<String>,
    /// The id of the peer's data directory, as recorded in the membership.
    storage_id: Option<u64>,
    connection: Option<Arc<Connection>>,
    /// Why the last dial failed. If this is set while there is a connection, that connection is a
    /// tunnel.
    dial_error: Option<PeerError>,
    /// The peer's process that was last reported to the node as connected; `None` once its exit has
    /// been reported.
    incarnation: Option<Incarnation>,
    /// The last handshake errors that were reported to the node. The first is this node's rejection
    /// of the peer, and the second is the peer's rejection of this node.
    rejections: [Option<HandshakeError>; 2],
    /// Whether the link should stay connected. This is the case if the peer is a member, or if a
    /// frame was sent to it since the last call to `set_peers`.
    is_wanted: bool,
    has_task: bool,
    has_lost_frames: bool,
}

/// A connection that carries frames in one direction, from the local process to `remote`.
struct Connection {
    remote: Arc<Process>,
    handshake: HandshakeResponse,
    /// The frames in flight, each with the time of its arrival.
    lanes: [mpsc::UnboundedSender<(Instant, Frame)>; Lane::ALL.len()],
}

impl Process {
    fn node(&self) -> &LocalNode {
        self.node.get().expect("the transport is connected")
    }

    fn emit(&self, event: TransportEvent) {
        if !self.ended.is_cancelled() {
            (self.node().events)(event);
        }
    }

    async fn wait_while_paused(&self) {
        let until = *lock(&self.paused_until);
        if let Some(until) = until.filter(|until| *until > Instant::now()) {
            self.ended.run_until_cancelled(sleep_until(until)).await;
        }
    }

    fn connection(&self, peer: NodeId) -> Option<Arc<Connection>> {
        lock(&self.links).get(&peer)?.connection.clone()
    }

    fn with_link<T>(&self, peer: NodeId, change: impl FnOnce(&mut Link) -> T) -> T {
        change(lock(&self.links).entry(peer).or_default())
    }

    fn occupy_port(
        self: &Arc<Process>,
        service: Option<Arc<PeerService>>,
    ) -> Result<(), ListenError> {
        let mut hosts = self.network.hosts();
        let owner = hosts.ports.get(&self.host).map(|(owner, _)| owner);
        if self.ended.is_cancelled() || owner.is_some_and(|owner| !Arc::ptr_eq(owner, self)) {
            let address = self.host.clone();
            return Err(ListenError { address, error: ErrorKind::AddrInUse.into() });
        }

        let replaced = hosts.ports.insert(self.host.clone(), (Arc::clone(self), service));
        drop(hosts);
        drop(replaced);
        self.network.0.changed.notify_waiters();

        Ok(())
    }

    fn release_port(self: &Arc<Process>) {
        let mut hosts = self.network.hosts();
        let is_own = hosts.ports.get(&self.host).is_some_and(|(owner, _)| Arc::ptr_eq(owner, self));
        let released = is_own.then(|| hosts.ports.remove(&self.host));
        // Release the lock first. The service may own a transport, and dropping a transport takes
        // the same lock.
        drop(hosts);
        drop(released);
        self.network.0.changed.notify_waiters();
    }

    fn end(self: &Arc<Process>) {
        self.ended.cancel();
        lock(&self.links).clear();
        self.network.hosts().processes.retain(|other| !Arc::ptr_eq(other, self));
        self.release_port();
    }

    fn deliver(&self, remote: &Process, frame: Frame) {
        if self.ended.is_cancelled() || self.network.is_cut(&self.host, &remote.host) {
            return;
        }

        let observer = &self.network.0.observer;
        if let Some(observer) = &*observer.read().unwrap_or_else(recover) {
            observer(&self.host, &remote.host, &frame);
        }
        let Identity { node: from, incarnation, .. } = self.node().identity;
        remote.emit(TransportEvent::Frame { from, incarnation, frame });
    }

    /// Starts the task of a link, unless it is running.
    #[expect(clippy::disallowed_methods, reason = "`LocalNetwork::kill` ends the tasks")]
    fn keep_connected(self: &Arc<Process>, peer: NodeId, link: &mut Link) {
        link.is_wanted = true;
        if !std::mem::replace(&mut link.has_task, true) {
            let task = Arc::clone(self).run_link(peer);
            self.node().runtime.spawn(self.ended.clone().run_until_cancelled_owned(task));
        }
    }

    /// Keeps a connection to a peer open, reconnecting as needed, until the link's `is_wanted` is
    /// cleared.
    async fn run_link(self: Arc<Process>, peer: NodeId) {
        loop {
            let changed = self.network.0.changed.notified();
            let accepted = match self.dial(peer).await {
                Ok(accepted) => Ok(accepted),
                Err(error) => {
                    self.report_failure(peer, error);
                    self.open_tunnel(peer).await
                }
            };
            match accepted {
                Ok((remote, handshake)) => {
                    self.serve(remote, handshake).await;
                    self.emit(TransportEvent::PeerUnreachable(peer));
                    continue;
                }
                Err(error) => self.report_failure(peer, error),
            }

            if self.with_link(peer, |link| std::mem::take(&mut link.has_lost_frames)) {
                self.emit(TransportEvent::PeerUnreachable(peer));
            }

            // Retry when the network changes or the interval is over, whichever comes first.
            let _ = timeout(REDIAL_INTERVAL, changed).await;

            let goes_on = |link: &mut Link| {
                link.has_task = link.is_wanted;
                link.has_task
            };
            if !self.with_link(peer, goes_on) {
                return;
            }
        }
    }

    /// Tries the peer's hosts in order.
    async fn dial(&self, peer: NodeId) -> Result<(Arc<Process>, HandshakeResponse), PeerError> {
        let hosts: Vec<String> = self.with_link(peer, |link| {
            let reported = link.reported_host.iter().filter(|host| !link.hosts.contains(host));
            link.hosts.iter().chain(reported).cloned().collect()
        });

        let mut failures = Vec::new();
        for host in hosts {
            let attempt =
                async { self.handshake(peer, self.network.dial(&self.host, &host).await?).await };
            match attempt.await {
                Ok(accepted) => {
                    self.with_link(peer, |link| link.dial_error = None);
                    return Ok(accepted);
                }
                Err(error) => failures.push(error),
            }
        }

        let error = failures.into_iter().reduce(PeerError::or).unwrap_or_else(no_address);
        self.with_link(peer, |link| link.dial_error = Some(error.clone()));
        Err(error)
    }

    async fn open_tunnel(
        &self,
        peer: NodeId,
    ) -> Result<(Arc<Process>, HandshakeResponse), PeerError> {
        let processes = self.network.hosts().processes.clone();
        let carrier = processes.iter().find(|remote| self.may_tunnel(peer, remote));
        let host = &carrier.ok_or_else(no_route)?.host;
        self.handshake(peer, self.network.reach(&self.host, host).await?).await
    }

    /// Whether a tunnel to `remote` is possible. The node must trust `remote` as the peer's only
    /// process, and `remote` must have a direct connection to this process.
    fn may_tunnel(&self, peer: NodeId, remote: &Process) -> bool {
        let Some(LocalNode { identity, .. }) = remote.node.get() else { return false };
        let has_dialled = |link: &Link| {
            let leads_here = |connection: &Connection| std::ptr::eq(&*connection.remote, self);
            link.dial_error.is_none() && link.connection.as_deref().is_some_and(leads_here)
        };
        let is_allowed = lock(&self.trust).get(&peer) == Some(&Trust::Only(identity.incarnation));
        is_allowed
            && !self.network.is_cut(&remote.host, &self.host)
            && !self.network.is_refused(&remote.host, &self.host)
            && lock(&remote.links).get(&self.node().identity.node).is_some_and(has_dialled)
    }

    /// Dials the peer until a dial succeeds. A direct connection can then replace the tunnel.
    async fn wait_until_dialled(&self, peer: NodeId) {
        while self.dial(peer).await.is_err() {
            let _ = timeout(REDIAL_INTERVAL, self.network.0.changed.notified()).await;
        }
    }

    async fn handshake(
        &self,
        peer: NodeId,
        (remote, service): Listener,
    ) -> Result<(Arc<Process>, HandshakeResponse), PeerError> {
        let own = self.node().identity;
        let records = StorageRecords {
            receiver: self.with_link(peer, |link| link.storage_id),
            has_sender: self.is_recorded.load(Ordering::Relaxed),
        };

        let reply = match service.accept(&own.hello(peer, Lane::Urgent, records)) {
            Ok(handshake) => {
                remote.with_link(own.node, |link| link.reported_host = Some(self.host.clone()));
                remote.report_process(own.node, Some(own));
                Ok(handshake)
            }
            Err(PeerError::Rejected { error, .. }) => {
                remote.report_rejection(own.node, false, error);
                Err(PeerError::Rejected { by_peer: true, error: error.reversed() })
            }
            Err(error) => Err(error),
        };

        self.network.travel(&remote.host, &self.host).await;
        let handshake = reply?;
        let recorded = self.with_link(peer, |link| link.storage_id);
        let checked = own.check_response(&handshake, peer, recorded);
        checked.map_err(|error| PeerError::Rejected { by_peer: false, error })?;
        Ok((remote, handshake))
    }

    /// Delivers frames until the connection breaks.
    async fn serve(&self, remote: Arc<Process>, handshake: HandshakeResponse) {
        let peer = handshake.sender.node;
        let [urgent, bulk, snapshot] = Lane::ALL.map(|_| mpsc::unbounded_channel());
        let lanes = [urgent.0, bulk.0, snapshot.0];
        let connection = Arc::new(Connection { remote: Arc::clone(&remote), handshake, lanes });
        let has_lost_frames = self.with_link(peer, |link| {
            link.connection = Some(connection);
            std::mem::take(&mut link.has_lost_frames)
        });

        self.report_process(peer, Some(handshake.sender));
        if has_lost_frames {
            self.emit(TransportEvent::PeerUnreachable(peer));
        }

        let is_tunnel = self.with_link(peer, |link| link.dial_error.is_some());
        tokio::select! {
            biased;
            () = self.wait_until_broken(&remote, is_tunnel) => {}
            () = self.wait_until_dialled(peer), if is_tunnel => {}
            () = self.carry(&remote, urgent.1) => {}
            () = self.carry(&remote, bulk.1) => {}
            () = self.carry(&remote, snapshot.1) => {}
        }

        self.with_link(peer, |link| link.connection = None);
    }

    async fn carry(&self, remote: &Process, mut lane: mpsc::UnboundedReceiver<(Instant, Frame)>) {
        while let Some((arrival, frame)) = lane.recv().await {
            sleep_until(arrival).await;
            self.network.transmit(&self.host, &remote.host, &frame).await;
            remote.wait_while_paused().await;
            self.deliver(remote, frame);
        }
    }

    /// Waits until the connection must be closed. That happens if the route is cut, if either
    /// process exits, or if either node's data directory turns out to differ from the one in the
    /// membership.
    async fn wait_until_broken(&self, remote: &Process, is_tunnel: bool) {
        let peer = remote.node().identity.node;
        let disowns = |judge: &Process, other: &Process| {
            let Identity { node, storage_id, .. } = other.node().identity;
            let recorded = lock(&judge.links).get(&node).and_then(|link| link.storage_id);
            recorded.is_some_and(|recorded| recorded != storage_id)
        };

        loop {
            let changed = self.network.0.changed.notified();
            let has_route = if is_tunnel {
                self.may_tunnel(peer, remote)
            } else {
                let is_undisputed = lock(&self.trust).get(&peer) != Some(&Trust::Disputed);
                let is_current = self.with_link(peer, |link| {
                    link.hosts.iter().chain(&link.reported_host).any(|host| *host == remote.host)
                });
                (is_current || is_undisputed) && !self.network.is_refused(&self.host, &remote.host)
            };
            if !has_route
                || remote.ended.is_cancelled()
                || self.network.is_cut(&self.host, &remote.host)
                || disowns(self, remote)
                || disowns(remote, self)
            {
                return;
            }
            changed.await;
        }
    }

    /// Reports which process of a peer is running now, if that has changed.
    fn report_process(&self, peer: NodeId, running: Option<Identity>) {
        let now = running.map(|identity| identity.incarnation);
        let before = self.with_link(peer, |link| {
            if now.is_some() {
                link.rejections = [None; 2];
            }
            std::mem::replace(&mut link.incarnation, now)
        });
        if before == now {
            return;
        }

        // Report the earlier process as gone only if it has really ended. It may still be running
        // on another host, from a copy of the same directory.
        let is_running = |incarnation| {
            let hosts = self.network.hosts();
            let mut nodes = hosts.processes.iter().filter_map(|process| process.node.get());
            nodes.any(|node| node.identity.incarnation == incarnation)
        };
        if let Some(incarnation) = before.filter(|before| !is_running(*before)) {
            self.emit(TransportEvent::PeerGone { peer, incarnation });
        }
        if let Some(Identity { incarnation, storage_id, .. }) = running {
            self.emit(TransportEvent::PeerConnected { peer, incarnation, storage_id });
        }
    }

    fn report_failure(&self, peer: NodeId, error: PeerError) {
        match error {
            PeerError::ConnectionRefused => self.report_process(peer, None),
            PeerError::Rejected { by_peer, error } => self.report_rejection(peer, by_peer, error),
            _ => {}
        }
    }

    fn report_rejection(&self, peer: NodeId, by_peer: bool, error: HandshakeError) {
        let before =
            self.with_link(peer, |link| link.rejections[usize::from(by_peer)].replace(error));
        if before != Some(error) {
            let label = format!("{peer:x}");
            if error.may_be_transient() {
                tracing::info!(peer = label, by_peer, %error, "handshake rejected");
            } else {
                tracing::error!(peer = label, by_peer, %error, "handshake rejected");
            }
            self.emit(TransportEvent::Rejected { peer, by_peer, error });
        }
    }
}

/// The URL with its scheme, as [`PeerAddress::url`] writes it.
fn canonical(url: &str) -> String {
    url.parse::<PeerAddress>().map_or_else(|_| url.to_owned(), |address| address.url())
}

fn no_route() -> PeerError {
    PeerError::Unreachable("there is no connection to it".to_owned())
}
