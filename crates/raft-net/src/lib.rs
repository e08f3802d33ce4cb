//! The messages between nodes, and their transport.
//!
//! Nodes exchange two things, both through one [`Transport`]:
//!
//! - A [`Frame`] carries the protocol. It has no response, and may be lost. The [`codec`] rejects
//!   invalid frames, so the rest of a node never sees them.
//! - A *call* has a response. Joining, membership changes and the application's own requests are
//!   calls. A `PeerClient` makes them, and the other node's [`PeerService`] serves them.
//!
//! ```text
//!   driver ──── Frame ──▶ Transport ══▶ (a peer's) Transport ── TransportEvent ──▶ driver
//!   PeerClient ─ call ──▶     "     ◀═▶           "          ── call, handshake ─▶ PeerService
//! ```
//!
//! The module `grpc` has the transport that nodes use by default. It opens three connections to
//! each peer, called [`Lane`]s, so that a heartbeat never waits behind an append, and an append
//! never waits behind a snapshot. The module `local` connects nodes within one process. Use it as
//! the model for a transport of your own, such as one for QUIC.
//!
//! # Example
//!
//! A transport encodes a frame, and its peer decodes it:
//!
//! ```
//! use balsa_raft_net::raft_core::{Body, Message, NodeId, Term};
//! use balsa_raft_net::{Frame, FrameBody, codec};
//!
//! let body = Body::VoteReply { granted: true };
//! let message = Message { from: NodeId(1), to: NodeId(2), term: Term(1), body };
//! let frame = Frame::new(FrameBody::Raft(message));
//!
//! let bytes = codec::encode(&frame);
//! assert_eq!(codec::decode(&bytes)?, frame);
//!
//! // The checksum catches damaged frames.
//! assert!(codec::decode(&bytes[..bytes.len() - 1]).is_err());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Features
//!
//! - `grpc` (default): the gRPC transport, with TLS.
//! - `tokio`: `PeerClient` and the local transport; `grpc` includes it. Without either, the crate
//!   needs no async runtime.
//! - `srv`: finding members through DNS SRV records.
//! - `tls-aws-lc`: aws-lc-rs as the crypto provider of TLS, unless the program has installed another
//!   one. Without it, a program that uses TLS must install one; the module `tls` shows how.

mod address;
mod backoff;
#[cfg(feature = "tokio")]
mod client;
pub mod codec;
mod frame;
#[cfg(feature = "grpc")]
pub mod grpc;
mod handshake;
mod health;
mod lineage;
#[cfg(feature = "tokio")]
pub mod local;
mod members;
mod service;
mod transport;

pub use address::{InvalidAddress, PeerAddress};
pub use backoff::Backoff;
#[cfg(feature = "tokio")]
pub use client::{ApplicationCall, PeerClient};
pub use frame::{
    ForwardRejection, Frame, FrameBody, Lane, SnapshotChunk, SnapshotHeader, SnapshotProgress,
    TermLeader, TraceContext, TracedWrite, TransferStatus,
};
pub use handshake::{
    HandshakeError, HandshakeResponse, Hello, Identity, PROTOCOL_VERSION, StorageRecords,
};
pub use health::{DiskPressure, HUNG_AFTER, HealthReport};
pub use lineage::{Application, Epoch, InvalidEpoch, Lineage};
pub use members::{
    Caller, ChangeFailure, ChangeOutcome, ChangeRejection, ClusterView, CommittedChange, EmptyNode,
    JoinRequest, JoinResponse, JoinStatus, MemberChange, MemberRecord, MemberStatus, NodeReport,
    ReplicaProgress, member_label,
};
pub use service::{ApplicationService, MemberService, Page, PeerService};
pub use transport::{
    EventSink, ListenError, Peer, PeerCounts, PeerError, Target, Transport, TransportEvent,
    TransportStats, Trust,
};

// What the gRPC transport is configured with.
pub use balsa_sockets::endpoint;
#[cfg(feature = "srv")]
pub use balsa_sockets::srv;
#[cfg(feature = "grpc")]
pub use balsa_sockets::{listener, socket, tls};

// The crates whose types appear in this crate's signatures.
pub use {
    async_trait, balsa_raft_core as raft_core, balsa_raft_storage as raft_storage, bytes, http,
};
#[cfg(feature = "grpc")]
pub use {tokio_util, tonic};
