//! Tunnels, through which a node reaches a peer that it cannot dial.
//!
//! ```text
//!   this node                                            the peer
//!   peer port ◀═════════════ a lane, the carrier ═══════ lane task
//!             ── a reply on it: "open tunnel 7" ───────▶
//!   lane task ◀═ POST /tunnel/7, on the same connection ═▶ peer port
//! ```
//!
//! The bodies of that request and of its response are a byte stream. Both sides use it like a
//! socket that this node has dialled, so the handshake, the checksums, the calls and the flow
//! control are the usual ones. That includes TLS: the carrier does not show that the peer has a
//! certificate for its recorded host.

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
/// How many written bytes may wait for the carrier.
const BUFFER_BYTES: usize = 64 << 10;

/// A socket, with or without TLS, or a tunnel.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// How the bytes of a connection travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Plaintext,
    Tls,
    Tunnel,
}

impl Route {
    /// Whether a tunnel may lead over this route, to a node that is otherwise reached only with TLS
    /// or not. A tunnel within a tunnel would depend on the connection that it is to replace.
    pub(crate) fn may_carry_tunnel(self, needs_tls: bool) -> bool {
        self == Route::Tls || self == Route::Plaintext && !needs_tls
    }
}

/// A lane that a peer has opened to this node.
pub(crate) struct Carrier {
    pub process: (NodeId, Incarnation),
    pub lane: Lane,
    pub route: Route,
    pub replies: mpsc::WeakSender<Result<wire::LaneReply, Status>>,
}

/// The side that asks for tunnels.
#[derive(Default)]
pub(crate) struct Tunnels {
    /// The newest comes last.
    carriers: Mutex<Vec<Carrier>>,
    requested: Mutex<BTreeMap<u64, oneshot::Sender<Box<dyn ByteStream>>>>,
}

impl Tunnels {
    pub(crate) fn add_carrier(&self, carrier: Carrier) {
        let mut carriers = lock(&self.carriers);
        carriers.retain(|carrier| carrier.replies.strong_count() > 0);
        carriers.push(carrier);
    }

    /// Asks a process for a tunnel, and waits for it without a timeout.
    pub(crate) async fn request(
        &self,
        process: (NodeId, Incarnation),
        lane: Lane,
        needs_tls: bool,
    ) -> Result<Box<dyn ByteStream>, PeerError> {
        // The peer's snapshot lane is rarely open.
        let lane = if lane == Lane::Snapshot { Lane::Bulk } else { lane };
        let usable = |carrier: &Carrier| {
            let fits = carrier.process == process
                && carrier.lane == lane
                && carrier.route.may_carry_tunnel(needs_tls);
            carrier.replies.upgrade().filter(|_| fits)
        };
        let replies = lock(&self.carriers).iter().rev().find_map(usable);
        let replies = replies.ok_or_else(no_carrier)?;

        // Only that process learns the id, so no other can take the tunnel.
        let id = RandomState::new().hash_one(process);
        let (sender, tunnel) = oneshot::channel();
        lock(&self.requested).retain(|_, sender| !sender.is_closed());
        lock(&self.requested).insert(id, sender);

        let message = Some(wire::lane_reply::Message::OpenTunnel(id));
        replies.try_send(Ok(wire::LaneReply { message })).map_err(|_| no_carrier())?;
        // It would keep the carrier open.
        drop(replies);
        tunnel.await.map_err(|_| no_carrier())
    }

    /// Takes the body of a request for a tunnel, and returns that of the response. `None` if nobody
    /// waits for that tunnel.
    pub(crate) fn accept(&self, id: &str, received: Body) -> Option<Body> {
        let requester = lock(&self.requested).remove(&id.parse().ok()?)?;
        let (writer, sent) = writable_body();
        requester.send(byte_stream(received, writer)).ok()?;
        Some(sent)
    }
}

/// Opens the tunnel that the other side of a connection has asked for. With `requires_tls`, that
/// side must authenticate as a client: on the carrier, it has only been checked as a server.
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
    PeerError::Unreachable("it has no connection to this node that can carry a tunnel".to_owned())
}
