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
//! # Examples
//!
//! One node sends a vote to another over gRPC. The receiver needs a [`PeerService`], which decides
//! whom it accepts:
//!
//! ```
//! # #[cfg(feature = "grpc")]
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::net::TcpListener;
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use balsa_raft_net::grpc::{GrpcConfig, GrpcTransport};
//! use balsa_raft_net::raft_core::{Body, Incarnation, Message, NodeId, Term};
//! use balsa_raft_net::*;
//!
//! /// Knows no members, and so accepts every node of its cluster.
//! struct NoMembers;
//!
//! #[async_trait::async_trait]
//! impl MemberService for NoMembers {
//!     fn view(&self) -> Option<ClusterView> { None }
//!     fn record(&self, _: NodeId) -> MemberRecord {
//!         MemberRecord { storage_id: None, is_removed: false }
//!     }
//!     fn is_newer_than_own_record(&self, _: NodeId) -> bool { false }
//!     async fn join(&self, _: JoinRequest) -> JoinStatus { JoinStatus::NotLeader }
//!     async fn change(&self, _: MemberChange, _: Duration) -> ChangeOutcome {
//!         Err(ChangeRejection::MemberNotFound.into())
//!     }
//! }
//!
//! // A real node draws its storage id at random once, and its incarnation at each start.
//! let [one, two] = [1, 2].map(|id| Identity {
//!     lineage: Lineage::new("example", 7),
//!     node: NodeId(id),
//!     incarnation: Incarnation(id),
//!     storage_id: id,
//!     is_read_replica: false,
//! });
//!
//! // Node 2 listens, and passes the frames that arrive to a channel.
//! let (frames, mut arrived) = tokio::sync::mpsc::unbounded_channel();
//! let on_event = move |event| {
//!     if let TransportEvent::Frame { from, frame, .. } = event {
//!         let _ = frames.send((from, frame));
//!     }
//! };
//! let receiver = GrpcTransport::new(GrpcConfig::default());
//! receiver.connect(two, Box::new(on_event)).await;
//! let listener = TcpListener::bind("127.0.0.1:0")?;
//! let addresses = vec![listener.local_addr()?.into()];
//! let service = PeerService::running(two.handshake(), Arc::new(NoMembers), None);
//! receiver.serve(listener, Arc::new(service))?;
//!
//! // Node 1 connects in the background. A frame may be lost until then, so wait.
//! let sender = GrpcTransport::new(GrpcConfig::default());
//! sender.connect(one, Box::new(|_| ())).await;
//! sender.set_peers(vec![Peer { id: two.node, name: "two".into(), addresses, storage_id: None }]);
//! while sender.handshake(two.node).is_none() {
//!     tokio::time::sleep(Duration::from_millis(10)).await;
//! }
//!
//! let body = Body::VoteReply { granted: true };
//! let message = Message { from: one.node, to: two.node, term: Term(1), body };
//! let frame = Frame::new(FrameBody::Raft(message));
//! sender.send(two.node, frame.clone());
//! assert_eq!(arrived.recv().await, Some((one.node, frame)));
//!
//! sender.close().await;
//! receiver.close().await;
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "grpc"))]
//! # fn main() {}
//! ```
//!
//! A transport of your own encodes each frame, and its peer decodes it:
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
