//! The messages between nodes, and their transport.
//!
//! A [`Frame`] is one message between two nodes. The [`codec`] encodes frames and decodes them. It
//! rejects invalid ones, so the rest of a node never sees them. A node sends frames through a
//! [`Transport`], and gets what comes in as [`TransportEvent`]s. The module `grpc` has the
//! transport that nodes use.
//!
//! ```text
//!   driver ── Frame ──▶ Transport ── bytes ──▶ (a peer's) Transport ── TransportEvent ──▶ driver
//! ```
//!
//! A node has three connections to each peer, its [`Lane`]s, so that a heartbeat never waits behind
//! an append, and an append never behind a snapshot.
//!
//! # Example: a custom transport
//!
//! A transport moves encoded frames and reports events. This one uses channels; one for QUIC or a
//! message broker has the same shape.
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::sync::mpsc::{Sender, channel};
//!
//! use raft_net::bytes::Bytes;
//! use raft_net::raft_core::{Body, Incarnation, Message, NodeId, Term};
//! use raft_net::{Frame, FrameBody, Peer, Transport, TransportEvent, codec};
//!
//! struct Channels {
//!     peers: BTreeMap<NodeId, Sender<Bytes>>,
//!     events: Sender<TransportEvent>,
//! }
//!
//! impl Transport for Channels {
//!     fn send(&self, to: NodeId, frame: Frame) {
//!         // Sending never blocks or fails. The node learns of a loss from an event.
//!         if self.peers.get(&to).is_none_or(|peer| peer.send(codec::encode(&frame)).is_err()) {
//!             self.events.send(TransportEvent::PeerUnreachable(to)).ok();
//!         }
//!     }
//!
//!     // Without probes, followers notice a dead leader at their election timeout.
//!     fn probe(&self, _peer: NodeId) {}
//!
//!     // The peers are fixed here. A real transport connects to their addresses.
//!     fn set_peers(&self, _peers: Vec<Peer>) {}
//! }
//!
//! let (from, to) = (NodeId(1), NodeId(2));
//! let ((wire, received), (events, reported)) = (channel(), channel());
//! let transport = Channels { peers: BTreeMap::from([(to, wire)]), events };
//! let message = Message { from, to, term: Term(1), body: Body::VoteReply { granted: true } };
//! let frame = Frame::new(FrameBody::Raft(message));
//! transport.send(to, frame.clone());
//!
//! // The receiving transport decodes the frame, and passes this event to its node.
//! let bytes = received.try_recv()?;
//! let decoded = codec::decode(&bytes)?;
//! assert_eq!(decoded, frame);
//! let event = TransportEvent::Frame { from, incarnation: Incarnation(1), frame: decoded };
//!
//! // The checksum catches damaged frames.
//! assert!(codec::decode(&bytes[..bytes.len() - 1]).is_err());
//!
//! drop(received);
//! transport.send(to, frame);
//! assert_eq!(reported.try_recv()?, TransportEvent::PeerUnreachable(to));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Features
//!
//! - `grpc` (default): the gRPC transport, with TLS. Without it, the crate needs no async runtime.
//! - `srv`: finding members through DNS SRV records.

mod address;
mod backoff;
pub mod codec;
mod frame;
#[cfg(feature = "grpc")]
pub mod grpc;
mod handshake;
mod lineage;
#[cfg(feature = "grpc")]
pub mod listener;
pub mod local;
mod members;
#[cfg(feature = "grpc")]
pub mod socket;
#[cfg(feature = "srv")]
pub mod srv;
#[cfg(feature = "grpc")]
pub mod tls;
mod transport;

pub use address::{InvalidAddress, PeerAddress};
pub use backoff::Backoff;
pub use frame::{
    ForwardOutcome, ForwardRejection, Frame, FrameBody, Lane, Progress, SnapshotChunk,
    SnapshotHeader, SnapshotProgress, TraceContext, TracedWrite,
};
pub use handshake::{FORMAT_VERSION, HandshakeError, Hello, Identity, PROTOCOL_VERSION, Welcome};
pub use lineage::{Application, Epoch, Lineage};
pub use members::{
    ChangeFailure, ChangeFuture, ChangeOutcome, ChangeRejection, Changed, ClusterView, JoinFuture,
    JoinRequest, JoinStatus, MemberChange, MemberService, MemberStatus, Newcomer, NodeReport,
    member_label,
};
pub use transport::{Peer, Transport, TransportEvent};

// The crates whose types appear in this crate's signatures.
pub use {bytes, raft_core, raft_storage};
#[cfg(feature = "grpc")]
pub use {tokio_util, tonic};
