//! The gRPC transport.
//!
//! Each node opens three connections to each peer, called lanes, and sends its frames on them. The
//! peer responds only with the result of the handshake and, at the end, the reason why the stream
//! ended.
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
//! append delays a heartbeat. The snapshot lane is opened on first use. Frames are pipelined: none
//! waits for a response.
//!
//! When the peer's addresses or this node's TLS files change, a lane gets a new connection. No
//! frame is lost if the peer reads those in flight within [`Options::drain_timeout`].
//!
//! When a lane breaks, it reconnects immediately, then with exponential backoff. Its queued frames
//! are dropped and the node is notified, so the core resends what is still needed. `processes.rs`
//! describes how a dead process is told apart from an unreachable one.

mod application;
mod counters;
mod dial;
mod headers;
mod lane;
mod link;
mod member_calls;
mod processes;
mod server;
mod shared;
mod waiting;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::frame::Frame;
use crate::handshake::{FORMAT_VERSION, Identity};
use crate::listener::{ConnectionLimit, Listener};
use crate::members::MemberService;
use crate::tls::Tls;
use crate::transport::{Peer, Transport};

pub use application::{
    ApplicationCall, ApplicationError, ApplicationFuture, ApplicationService, Page, dial_and_call,
};
pub use counters::PeerCounts;
pub use dial::{DialError, connect_as_client};
pub use member_calls::{
    ChangeCall, LostDataDirectory, check_lost_data_directory, fetch_report, request_change,
    request_join,
};
pub use shared::EventSink;
pub use waiting::WaitingPort;

use link::Link;
use server::PeerPort;
use shared::Shared;

/// The maximum overhead of the gRPC message around a frame, in bytes.
const ENVELOPE_BYTES: usize = 64;
/// The maximum number of unfinished TLS handshakes on one socket for peers.
const MAX_HANDSHAKES: usize = 64;

/// The settings of a [`GrpcTransport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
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
    /// The source address of outgoing TCP connections. With `None`, the system chooses it.
    pub local_address: Option<IpAddr>,
    /// The timeout of a TCP connect.
    pub connect_timeout: Duration,
    /// The timeout of each handshake after that: TLS, then the nodes' own.
    pub handshake_timeout: Duration,
    /// The backoff before the second reconnect; the first is immediate. The backoff doubles up to
    /// `backoff_max`, with up to 50% subtracted as jitter.
    pub backoff_min: Duration,
    /// The maximum backoff before a reconnect.
    pub backoff_max: Duration,
    /// The interval of keepalive pings on a connection.
    pub keepalive_interval: Duration,
    /// A connection is closed if a keepalive ping is not acknowledged within this time.
    pub keepalive_timeout: Duration,
    /// A removed peer is disconnected when nothing was sent to it for this long. Until then it can
    /// learn that it was removed.
    pub linger: Duration,
    /// How long a shutdown waits until queued frames are sent.
    pub drain_timeout: Duration,
    /// The certificates for connections to `https` and `unixs` addresses. For incoming connections,
    /// see [`Listener::with_tls`].
    pub tls: Option<Tls>,
    /// The newest format version that the cluster may use with this node. Peers learn it in the
    /// handshake. At most [`FORMAT_VERSION`].
    pub format_version: u32,
    /// This node's priority for the leadership. Peers learn it in the handshake.
    pub leader_priority: u32,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            queue_frames: 4096,
            queue_bytes: 64 << 20,
            max_frame_bytes: crate::codec::MAX_FRAME_BYTES,
            window_bytes: 8 << 20,
            local_address: None,
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(2),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(5),
            linger: Duration::from_secs(10),
            drain_timeout: Duration::from_millis(500),
            tls: None,
            format_version: FORMAT_VERSION,
            leader_priority: 0,
        }
    }
}

impl Options {
    /// The settings, clamped to what the codec and HTTP/2 allow.
    fn bounded(self) -> Options {
        Options {
            max_frame_bytes: self.max_frame_bytes.min(crate::codec::MAX_FRAME_BYTES),
            window_bytes: self.window_bytes.min(i32::MAX as u32),
            ..self
        }
    }
}

/// A transport over gRPC. On drop it ends immediately. [`GrpcTransport::shutdown`] first sends what
/// is queued.
pub struct GrpcTransport {
    shared: Arc<Shared>,
    runtime: Handle,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl GrpcTransport {
    /// Creates a transport that runs on the given runtime and passes incoming events to `events`.
    /// It dials peers after [`Transport::set_peers`], and accepts connections after
    /// [`GrpcTransport::serve`].
    pub fn new(
        runtime: &Handle,
        identity: Identity,
        options: Options,
        events: EventSink,
    ) -> GrpcTransport {
        let shared = Arc::new(Shared::new(identity, options.bounded(), events));
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        GrpcTransport { shared, runtime: runtime.clone(), tasks, stop }
    }

    /// Accepts peer connections. A peer is checked against [`Transport::set_peers`] and
    /// `member_service`, so both must know the members before this call. `member_service` also
    /// serves membership requests, and `application` serves [`GrpcTransport::call`].
    ///
    /// # Errors
    ///
    /// If the listener cannot be registered with the runtime.
    pub fn serve(
        &self,
        listener: impl Into<Listener>,
        member_service: Arc<dyn MemberService>,
        application: Option<Arc<dyn ApplicationService>>,
    ) -> io::Result<()> {
        let port =
            PeerPort::new(&self.shared, member_service, application, &self.tasks, &self.stop);
        // The limit of the client port leaves enough file descriptors for peers.
        let limit = ConnectionLimit::new("peer", usize::MAX);
        let limit = Arc::new(limit.with_handshake_limit(MAX_HANDSHAKES));
        let serve = |stream| port.serve(stream);
        listener.into().serve(&self.runtime, &self.tasks, &self.stop, &limit, serve)
    }

    /// The counts of each peer that was ever known or connected.
    pub fn counts(&self) -> BTreeMap<NodeId, PeerCounts> {
        self.shared.counters.read()
    }

    /// The [`Options::format_version`] of a peer. `None` while it is not connected, since it may
    /// come back as another release.
    pub fn format_version(&self, peer: NodeId) -> Option<u32> {
        Some(self.shared.link(peer)?.welcome()?.format_version)
    }

    /// The [`Options::leader_priority`] of this node or a peer; `None` while it is not connected.
    pub fn leader_priority(&self, member: NodeId) -> Option<u32> {
        if member == self.shared.identity.node {
            return Some(self.shared.options.leader_priority);
        }
        Some(self.shared.link(member)?.welcome()?.leader_priority)
    }

    /// How many incoming connections broke or did not speak valid HTTP.
    pub fn connections_broken(&self) -> u64 {
        self.shared.counters.connections_broken.read()
    }

    /// Calls the application of another member, on the open connection of the urgent lane.
    ///
    /// # Errors
    ///
    /// If there is no connection, or the member fails the call or times out.
    pub async fn call(&self, member: NodeId, call: ApplicationCall) -> Result<Bytes, DialError> {
        let channel = self.shared.link(member).and_then(|link| link.channel());
        let no_connection = || DialError::Unreachable("there is no connection to it".to_owned());
        let Shared { options, identity, .. } = &*self.shared;
        application::call_on(channel.ok_or_else(no_connection)?, options, identity.lineage, call)
            .await
    }

    /// Accepts no more frames, sends those that are queued (for at most
    /// [`Options::drain_timeout`]), and closes all connections.
    pub async fn shutdown(&self) {
        let links: Vec<_> = self.shared.links().values().cloned().collect();
        let drained = async {
            for link in &links {
                link.close();
            }
            for link in &links {
                link.wait_until_drained().await;
            }
        };
        let limit = self.shared.options.drain_timeout;
        // Frames that are not sent by then are lost, as if the network had lost them.
        let _ = timeout(limit, drained).await;
        self.stop.cancel();
        self.tasks.close();
        // An idle connection may keep the listener's task running.
        let _ = timeout(limit, self.tasks.wait()).await;
    }

    /// Opens a link to a node that is not in the membership, at the addresses that it reported.
    /// Either this node's membership is old, or the other node was removed.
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
        let link = Link::open(&self.shared, &non_member, stop, &self.tasks, &self.runtime);
        link.set_leaving(true);
        links.insert(peer, Arc::clone(&link));
        drop(links);
        self.remove_when_idle(&link, peer);
        Some(link)
    }

    fn remove_when_idle(&self, link: &Arc<Link>, peer: NodeId) {
        let (shared, link) = (Arc::clone(&self.shared), Arc::clone(link));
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
            &self.runtime,
        );
    }
}

impl Transport for GrpcTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        if let Some(link) = self.shared.link(to).or_else(|| self.link_to_non_member(to)) {
            link.send(&self.shared, &frame);
        }
    }

    fn probe(&self, peer: NodeId) {
        let Some(link) = self.shared.link(peer) else { return };
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn_on(async move { link.probe(&shared).await }, &self.runtime);
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        let own = self.shared.identity.node;
        if let Some(peer) = peers.iter().find(|peer| peer.id == own) {
            self.shared.reported_addresses.set_own(&peer.addresses);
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
                    let link = Link::open(&self.shared, peer, stop, &self.tasks, &self.runtime);
                    links.insert(peer.id, link);
                }
            }
        }
        drop(links);
        for peer in &peers {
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

impl Drop for GrpcTransport {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn message_limit(options: &Options) -> usize {
    options.max_frame_bytes + ENVELOPE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_above_the_maximum_are_reduced() {
        let excessive =
            Options { max_frame_bytes: usize::MAX, window_bytes: u32::MAX, ..Options::default() };
        let bounded = excessive.bounded();
        assert_eq!(bounded.max_frame_bytes, crate::codec::MAX_FRAME_BYTES);
        assert_eq!(bounded.window_bytes, (1 << 31) - 1);
        assert_eq!(Options::default().bounded(), Options::default());
    }
}
