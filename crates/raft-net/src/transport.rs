//! The interface between a node and its network.
//!
//! Everything that passes between nodes uses one [`Transport`]: *frames*, which carry the protocol
//! and may be lost, and *calls*, which have a response. A transport only moves them. The node's
//! [`PeerService`] decides whom to accept, so the same checks apply on every transport.
//!
//! ```text
//!   bind ──▶ listen ──▶ close                while the node looks for its cluster; repeatable
//!   bind ──▶ connect ──▶ listen ──▶ close    once it knows its identity
//!               └─▶ set_peers, send, probe
//!   call                                     at any time
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use balsa_raft_core::{Incarnation, NodeId};
use bytes::Bytes;

use crate::address::PeerAddress;
use crate::codec::DecodeError;
use crate::frame::Frame;
use crate::handshake::{HandshakeError, HandshakeResponse, Identity};
use crate::service::PeerService;

/// The default of [`Transport::handshake_timeout`].
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects one process of a node with its peers.
///
/// The node runs the async methods on its own tokio runtime, on which a transport may spawn tasks.
/// The other methods are called from any thread, and must not block. Dropping a transport must
/// release its addresses.
///
/// # The handshake
///
/// Before a transport sends frames to a process, it passes [`Identity::hello`] to that process's
/// [`PeerService::accept`], and checks the reply with [`Identity::check_response`]. Both sides then
/// report [`TransportEvent::PeerConnected`] or [`TransportEvent::Rejected`].
#[async_trait]
pub trait Transport: Send + Sync {
    /// Binds the node's listen addresses, and returns them for use in log messages. Connections are
    /// refused until [`Transport::listen`] is called. The result is empty if nothing was bound,
    /// which means that the node runs without peers.
    ///
    /// `own` holds the node's peer URLs, or is empty if no peer needs to reach the node. A
    /// transport that was not configured with listen addresses binds these URLs.
    ///
    /// # Errors
    ///
    /// [`ListenError`] if an address is in use, or invalid.
    async fn bind(&self, own: &[PeerAddress]) -> Result<Vec<String>, ListenError>;

    /// Passes the calls and handshakes that arrive at the bound addresses to `service`.
    ///
    /// # Errors
    ///
    /// [`ListenError`] if the transport cannot listen.
    async fn listen(&self, service: Arc<PeerService>) -> Result<(), ListenError>;

    /// Releases the addresses. If [`Transport::connect`] was called, this first tries briefly to
    /// send the queued frames, and the transport is not used again afterwards.
    async fn close(&self);

    /// Passes a request to another node's [`PeerService::call`], at most once, and returns the
    /// response. The caller sets the timeout, by dropping the future. The transport must detect
    /// damaged bytes.
    ///
    /// # Errors
    ///
    /// The error that the remote service returned, or the reason why it could not be reached. Use
    /// [`PeerError::Failed`] if no other variant fits.
    async fn call(&self, to: Target<'_>, method: &str, request: Bytes) -> Result<Bytes, PeerError>;

    /// Gives the transport the node's identity, and the sink for its events. This method is called
    /// at most once.
    async fn connect(&self, identity: Identity, events: EventSink);

    /// Sets the peers, and connects to those that are new.
    ///
    /// The list may include this node itself. That entry has the addresses that this node announces
    /// in its handshakes.
    ///
    /// A peer that was removed from the list must still learn about its removal, so the transport
    /// keeps sending frames to it.
    fn set_peers(&self, peers: Vec<Peer>);

    /// Sends a frame to a peer. The frames of one [`Lane`](crate::Lane) arrive in order. A frame that
    /// cannot be sent is dropped, and the node gets [`TransportEvent::PeerUnreachable`].
    ///
    /// If the receiver is not among the peers, the frame goes to the address that the receiver gave
    /// when it connected to this node. A joining node needs this to respond to the leader before it
    /// knows any peers.
    fn send(&self, to: NodeId, frame: Frame);

    /// A peer's reply to the handshake; `None` while there is no connection to it.
    fn handshake(&self, peer: NodeId) -> Option<HandshakeResponse>;

    /// Tells the transport which peers are known to have only one process, and which may be running
    /// twice; see [`Trust`].
    ///
    /// A transport that ignores this must use only direct connections to the peers' current
    /// addresses. Two members can then communicate only if each can dial the other.
    fn set_trust(&self, _peers: BTreeMap<NodeId, Trust>) {}

    /// Why the last attempt to dial a peer failed; `None` if it succeeded. Even after a failed
    /// dial, a tunnel or an older connection may still work.
    fn dial_error(&self, _peer: NodeId) -> Option<PeerError> {
        None
    }

    /// How long a peer may take for a handshake, or for any other response that it can give without
    /// contacting another node. The default is 2 s.
    fn handshake_timeout(&self) -> Duration {
        HANDSHAKE_TIMEOUT
    }

    /// Checks immediately whether a peer's process still exists, whatever the state of the
    /// connection.
    ///
    /// If the process has exited, the transport reports [`TransportEvent::PeerGone`]. If a
    /// transport does not implement this, followers may notice a dead leader only at their election
    /// timeout.
    fn probe(&self, _peer: NodeId) {}

    /// Resolves a host name, so that a node can tell whether two URLs name the same member. The
    /// default returns no addresses, so different URLs always count as different members.
    ///
    /// # Errors
    ///
    /// If the name cannot be resolved now.
    async fn resolve(&self, _address: &PeerAddress) -> io::Result<Vec<SocketAddr>> {
        Ok(Vec::new())
    }

    /// The counters for the node's metrics. By default there are none.
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }
}

/// The callback that receives a transport's events. It does not block, and many threads may call it
/// concurrently.
///
/// The callback may call the transport's synchronous methods. To avoid a deadlock, the transport
/// must not hold a lock that those methods need while it calls the callback.
pub type EventSink = Box<dyn Fn(TransportEvent) + Send + Sync>;

/// Whether a transport may reach a peer in other ways than by dialling its current addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The peer is known to be running as a single process, with this incarnation.
    ///
    /// While dials to the peer fail, the transport may reach that process through a *tunnel*, which
    /// runs inside a connection that the peer has opened to this node. A tunnel needs the usual
    /// handshake. It must be closed when the peer's `Trust` value changes.
    Only(Incarnation),
    /// The peer may be running twice, for example from a copy of its data directory. If its current
    /// addresses cannot be dialled, the transport must close any connection to an older address.
    Disputed,
}

/// The receiver of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// A peer, which is called over the transport's existing connection to it.
    Member(NodeId),
    /// Whichever node listens at this address. The caller needs no identity.
    Address(&'a PeerAddress),
}

/// Why a call or a handshake has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// No process is listening at the address.
    #[error("connection refused")]
    ConnectionRefused,
    /// No connection could be made, so nothing was sent.
    #[error("{0}")]
    Unreachable(String),
    /// The node is still looking for its cluster.
    #[error("the node is waiting to start")]
    NotStarted,
    /// The receiver has no such method. Possibly the address is not a node's peer port.
    #[error("the peer does not serve this method")]
    UnknownMethod,
    /// The request is malformed, or from another cluster or protocol version. It was not executed.
    #[error("{0}")]
    InvalidRequest(String),
    /// The connection broke, or the receiver reported an error. The call may have been executed.
    #[error("{0}")]
    Failed(String),
    /// There was no response in time. The call may have been executed.
    #[error("no response within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// The response cannot be decoded.
    #[error("invalid response: {0}")]
    InvalidResponse(DecodeError),
    /// The handshake was rejected, because the two nodes must not be in one cluster or an address
    /// is wrong.
    #[error("{error}")]
    Rejected {
        /// Whether the peer rejected this node.
        by_peer: bool,
        /// Why the handshake was rejected.
        error: HandshakeError,
    },
}

impl PeerError {
    /// Combines the errors from two addresses of a peer, `self` from the earlier attempt and
    /// `later` from the next.
    ///
    /// A rejection takes priority over other errors. The result is [`PeerError::ConnectionRefused`]
    /// only if both addresses refused the connection.
    pub fn or(self, later: PeerError) -> PeerError {
        match (self, later) {
            (earlier @ PeerError::Rejected { .. }, _) => earlier,
            (earlier, PeerError::ConnectionRefused) => earlier,
            (_, later) => later,
        }
    }
}

impl From<DecodeError> for PeerError {
    fn from(error: DecodeError) -> PeerError {
        PeerError::InvalidResponse(error)
    }
}

/// A transport cannot listen at an address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for peers on {address}: {error}")]
pub struct ListenError {
    /// The address.
    pub address: String,
    /// Why the transport cannot listen there.
    pub error: io::Error,
}

/// What a transport has counted since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransportStats {
    /// The counts of each peer that was ever known or connected.
    pub peers: BTreeMap<NodeId, PeerCounts>,
    /// The incoming connections that broke or made no valid request.
    pub connections_broken: u64,
}

/// The counts of one peer since the transport was started.
///
/// A lane is a connection that carries one stream of frames in one direction. The counters of lanes
/// refer to those that this node opens to the peer. The counters of streams also cover those that
/// the peer opens to this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerCounts {
    /// Frames passed to a connection.
    pub frames_sent: u64,
    /// The bytes of the frames that were passed to a connection.
    pub bytes_sent: u64,
    /// Valid frames received.
    pub frames_received: u64,
    /// The bytes of the valid frames that were received.
    pub bytes_received: u64,
    /// Frames dropped because a queue was full or the peer could not be reached.
    pub frames_dropped: u64,
    /// Frames not sent because they were too large.
    pub frames_too_large: u64,
    /// Lanes that this node opened to the peer.
    pub lanes_opened: u64,
    /// Lanes to the peer that broke.
    pub lanes_broken: u64,
    /// Attempts to connect that failed.
    pub dials_failed: u64,
    /// Handshakes that one of the two sides rejected.
    pub handshakes_rejected: u64,
    /// Streams closed because of invalid input.
    pub streams_rejected: u64,
    /// Corrupt messages. Each one ends its stream.
    pub messages_damaged: u64,
    /// How many times a process of the peer was found to have exited.
    pub processes_gone: u64,
    /// The number of open streams in both directions. Unlike the other fields, this is a gauge and
    /// can decrease.
    pub streams_open: u64,
}

/// A peer and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The peer.
    pub id: NodeId,
    /// The peer's name, for log messages; empty if unknown.
    pub name: String,
    /// The peer's addresses, tried in this order.
    pub addresses: Vec<PeerAddress>,
    /// The id of the peer's data directory, if the membership has recorded it. A process with
    /// another data directory is rejected.
    pub storage_id: Option<u64>,
}

/// What a transport reports to its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransportEvent {
    /// A frame arrived.
    Frame {
        /// The sender.
        from: NodeId,
        /// The sender's incarnation: the id of this run of its process.
        incarnation: Incarnation,
        /// The frame.
        frame: Frame,
    },
    /// A new process of the peer has connected. If the membership has no storage id for the peer
    /// yet, the node adds `storage_id` to the membership.
    PeerConnected {
        /// The peer.
        peer: NodeId,
        /// The incarnation of the process that connected.
        incarnation: Incarnation,
        /// The id of the peer's data directory.
        storage_id: u64,
    },
    /// Something that was sent to the peer may be lost: its stream broke, or its queue is full.
    PeerUnreachable(NodeId),
    /// The peer's process has ended. This comes after all other events from that process.
    PeerGone {
        /// The peer.
        peer: NodeId,
        /// The incarnation of that process.
        incarnation: Incarnation,
    },
    /// The handshake with a peer failed, and an operator has to act. The transport keeps retrying
    /// at the maximum backoff. Reported once, until the reason changes or a handshake succeeds.
    Rejected {
        /// The peer.
        peer: NodeId,
        /// Whether the peer rejected this node. If `false`, this node rejected the peer.
        by_peer: bool,
        /// Why the handshake was rejected.
        error: HandshakeError,
    },
}
