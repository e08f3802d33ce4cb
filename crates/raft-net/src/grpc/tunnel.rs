//! Tunnels, through which a node reaches a peer that it cannot dial.
//!
//! ```text
//!   this node                                            the peer
//!   peer port ◀═════════════ a lane, the carrier ═══════ lane task
//!             ── a reply on it: "open tunnel 7" ───────▶
//!   lane task ◀═ POST /tunnel/7, on the same connection ═▶ peer port
//! ```
//!
//! The tunnel runs over a *carrier*, a connection that the peer has opened to this node. The bodies
//! of the `POST` request and of its response form a byte stream. Both sides use that stream like a
//! socket that this node has dialled, so the handshake, the checksums, the calls and the flow
//! control work as usual.
//!
//! A tunnel has its own TLS handshake. On the carrier, the peer authenticated only as a TLS client.
//! The handshake inside the tunnel makes it prove that it also has a server certificate for its
//! host in the membership.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::Mutex;

use balsa_panics::{CatchDrop, lock};
use balsa_proto::Channel;
use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::{Incarnation, NodeId};
use http_body_util::{BodyDataStream, StreamBody};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::Status;
use tonic::body::Body;
use tower_service::Service as _;

use crate::frame::Lane;
use crate::listener::TLS_HANDSHAKE;
use crate::tls::Tls;
use crate::transport::PeerError;

/// The first segment of the path that opens a tunnel. The second is its id.
pub(crate) const PATH: &str = "tunnel";
/// How many bytes may be buffered in a tunnel before they are sent on the connection that carries
/// it.
const BUFFER_BYTES: usize = 64 << 10;

/// A socket, with or without TLS, or a tunnel.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// The kind of a connection: plaintext, TLS, or a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Plaintext,
    Tls,
    Tunnel,
}

impl Route {
    /// Whether a connection with this route may carry a tunnel.
    ///
    /// If `needs_tls` is set, a plaintext connection may not carry a tunnel. A tunnel never carries
    /// another tunnel, since the inner tunnel would depend on the connection that it is meant to
    /// replace.
    pub(crate) fn may_carry_tunnel(self, needs_tls: bool) -> bool {
        self == Route::Tls || self == Route::Plaintext && !needs_tls
    }
}

/// A lane that a peer has opened to this node, and whose connection may carry tunnels.
pub(crate) struct Carrier {
    pub process: (NodeId, Incarnation),
    pub lane: Lane,
    pub route: Route,
    pub replies: mpsc::WeakSender<Result<wire::LaneReply, Status>>,
}

/// The state of a node that asks its peers for tunnels. It holds the incoming connections that can
/// carry a tunnel, and the tunnel requests that are still unanswered.
#[derive(Default)]
pub(crate) struct Tunnels {
    /// The lanes that peers have opened to this node, oldest first.
    carriers: Mutex<Vec<Carrier>>,
    requested: Mutex<BTreeMap<u64, oneshot::Sender<Box<dyn ByteStream>>>>,
}

impl Tunnels {
    pub(crate) fn add_carrier(&self, carrier: Carrier) {
        let mut carriers = lock(&self.carriers);
        carriers.retain(|carrier| carrier.replies.strong_count() > 0);
        carriers.push(carrier);
    }

    /// Asks a peer's process to open a tunnel, and waits for the tunnel without a timeout.
    pub(crate) async fn request(
        &self,
        process: (NodeId, Incarnation),
        lane: Lane,
        needs_tls: bool,
    ) -> Result<Box<dyn ByteStream>, PeerError> {
        // The peer's snapshot lane is rarely open, so a tunnel for snapshots uses its bulk lane
        // instead.
        let lane = if lane == Lane::Snapshot { Lane::Bulk } else { lane };
        let usable = |carrier: &Carrier| {
            let fits = carrier.process == process
                && carrier.lane == lane
                && carrier.route.may_carry_tunnel(needs_tls);
            carrier.replies.upgrade().filter(|_| fits)
        };
        let replies = lock(&self.carriers).iter().rev().find_map(usable);
        let replies = replies.ok_or_else(no_carrier)?;

        // The id is random and is sent only to the requested process, so no other process can claim
        // the tunnel.
        let id = RandomState::new().hash_one(process);
        let (sender, tunnel) = oneshot::channel();
        lock(&self.requested).retain(|_, sender| !sender.is_closed());
        lock(&self.requested).insert(id, sender);

        let message = Some(wire::lane_reply::Message::OpenTunnel(id));
        replies.try_send(Ok(wire::LaneReply { message })).map_err(|_| no_carrier())?;
        // Drop the sender before waiting, since it would keep the carrier open.
        drop(replies);
        tunnel.await.map_err(|_| no_carrier())
    }

    /// Accepts the HTTP request that opens the tunnel `id`. Takes the request's body, and returns
    /// the body for the response. Returns `None` if nobody is waiting for that tunnel.
    pub(crate) fn accept(&self, id: &str, received: Body) -> Option<Body> {
        let requester = lock(&self.requested).remove(&id.parse().ok()?)?;
        let (writer, sent) = writable_body();
        requester.send(byte_stream(received, writer)).ok()?;
        Some(sent)
    }
}

/// Opens the tunnel that the other side of a connection has asked for.
///
/// If `requires_tls` is set, the other side must present a client certificate inside the tunnel.
/// The outer connection was dialled by this node, so it verified only the other side's server
/// certificate.
pub(crate) async fn open(
    mut channel: Channel,
    id: u64,
    tls: Option<&Tls>,
    requires_tls: bool,
) -> io::Result<Box<dyn ByteStream>> {
    let (writer, sent) = writable_body();
    let request = http::Request::post(format!("/{PATH}/{id}")).version(http::Version::HTTP_2);
    let request = request.body(sent).expect("the path is valid");

    poll_fn(|context| channel.poll_ready(context)).await.map_err(io::Error::other)?;
    let response = channel.call(request).await.map_err(io::Error::other)?;

    let mut stream = BufReader::new(byte_stream(response.into_body(), writer));
    let begins_with_tls = stream.fill_buf().await?.starts_with(&[TLS_HANDSHAKE]);
    match tls {
        Some(tls) if begins_with_tls => Ok(Box::new(tls.accept_nested(stream).await?)),
        _ if requires_tls => Err(io::Error::other("the peer port requires TLS")),
        _ => Ok(Box::new(stream)),
    }
}

fn writable_body() -> (DuplexStream, Body) {
    let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let chunks = ReaderStream::with_capacity(reader, BUFFER_BYTES);
    (writer, Body::new(StreamBody::new(chunks.map(|chunk| chunk.map(http_body::Frame::data)))))
}

fn byte_stream(received: Body, writer: DuplexStream) -> Box<dyn ByteStream> {
    let chunks = BodyDataStream::new(Pin::new(CatchDrop::new(received)));
    let reader = StreamReader::new(chunks.map(|chunk| chunk.map_err(io::Error::other)));
    Box::new(tokio::io::join(reader, writer))
}

fn no_carrier() -> PeerError {
    PeerError::Unreachable("no connection from the peer can carry a tunnel".to_owned())
}
