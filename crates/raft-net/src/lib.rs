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

mod address;
mod backoff;
pub mod codec;
mod frame;
#[cfg(feature = "grpc")]
pub mod grpc;
mod handshake;
#[cfg(feature = "grpc")]
pub mod listener;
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
pub use members::{
    ChangeFailure, ChangeFuture, ChangeOutcome, ChangeRejection, Changed, JoinFuture, JoinRequest,
    JoinStatus, MemberChange, MemberService, MemberStatus, member_label,
};
pub use transport::{Peer, Transport, TransportEvent};

// The crates whose types appear in this crate's signatures.
pub use {bytes, raft_core, raft_storage};
#[cfg(feature = "grpc")]
pub use {rustls, tokio_util, tonic};
