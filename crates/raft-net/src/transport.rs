//! The interface between a node and its network.

use std::time::Duration;

use raft_core::{Incarnation, NodeId};

use crate::address::PeerAddress;
use crate::frame::Frame;
use crate::handshake::HandshakeError;

/// Sends frames to peers. Its methods do not block and do not fail. A frame that cannot be sent is
/// dropped, and the node gets [`TransportEvent::PeerUnreachable`].
///
/// The transport is created with a callback that receives the [`TransportEvent`]s. Many threads
/// call it concurrently, and it must not block. The callback may call [`Transport::send`], so the
/// transport must not hold a lock that `send` needs. The frames of one lane arrive in the order in
/// which they were sent.
pub trait Transport: Send + Sync {
    /// Sends a frame to a peer, on the frame's [`Lane`](crate::Lane). If the receiver is not among
    /// the peers, the frame goes to the address that the receiver gave when it connected to this
    /// node.
    fn send(&self, to: NodeId, frame: Frame);

    /// Checks immediately whether a peer's process still exists, whatever the state of the
    /// connection. If not, [`TransportEvent::PeerGone`] follows.
    fn probe(&self, peer: NodeId);

    /// Sets the peers. This node itself may be among them and is ignored. The transport connects to
    /// new peers. A peer that was removed must still learn about its removal. So the transport
    /// disconnects it only when nothing was sent to it for some time.
    fn set_peers(&self, peers: Vec<Peer>);
}

/// A peer and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The peer.
    pub id: NodeId,
    /// Its name, for log messages; empty if unknown.
    pub name: String,
    /// Its addresses, tried in this order.
    pub addresses: Vec<PeerAddress>,
    /// The id of its data directory, if the membership has it. A process with another data
    /// directory is rejected.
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
    /// A process of the peer connected for the first time. If the membership has no storage id for
    /// this peer, the node records this `storage_id` there.
    PeerConnected {
        /// The peer.
        peer: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
        /// The id of its data directory.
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
        /// Whether the peer rejected this node, or this node the peer.
        by_peer: bool,
        /// Why.
        error: HandshakeError,
    },
    /// The round-trip time to the peer on an open connection. Measured periodically.
    RoundTrip {
        /// The peer.
        peer: NodeId,
        /// The time.
        took: Duration,
    },
}
