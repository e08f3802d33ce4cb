//! Opens a connection to a peer and performs the handshake. A node has several connections to each
//! peer, called lanes, for different kinds of frames.

use std::error::Error;
use std::future::ready;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use balsa_panics::Scope;
use balsa_proto::Channel;
use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::peer_client::PeerClient;
use balsa_raft_core::{Incarnation, NodeId};
use balsa_sockets::dns;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_stream::Stream;
use tokio_util::either::Either;
use tonic::Streaming;
use tonic::codegen::BoxFuture;
use tonic::transport::{Endpoint, Uri};
use tower_service::Service;

use super::calls::from_status;
use super::counters::PeerCounters;
use super::lane::LaneQueue;
use super::tunnel::{ByteStream, Route};
use super::{ContainedExecutor, GrpcConfig};
use crate::address::PeerAddress;
use crate::client::no_address;
use crate::codec;
use crate::endpoint::Address;
use crate::frame::Lane;
use crate::handshake::{
    HandshakeError, HandshakeResponse, Identity, PROTOCOL_VERSION, StorageRecords,
};
use crate::transport::PeerError;

/// An open lane.
pub(crate) struct LaneSession {
    /// The peer's handshake response.
    pub handshake: HandshakeResponse,
    /// The stream of replies that the peer sends after the handshake. When this stream ends, the
    /// lane ends.
    pub replies: Streaming<wire::LaneReply>,
    /// Send on this channel to let the connection start transmitting frames. The value is the
    /// connection's number, from `LaneQueue::next_connection`.
    pub start: Option<oneshot::Sender<u64>>,
    pub route: Route,
    /// The underlying connection, which is also used for unary calls to the peer.
    pub channel: Channel,
}

/// The peer to connect to, and this node's identity.
pub(crate) struct Dialer<'a> {
    /// This node.
    pub identity: &'a Identity,
    /// The settings.
    pub options: &'a GrpcConfig,
    /// The peer.
    pub peer: NodeId,
    /// What the membership records about the data directories of both nodes.
    pub records: StorageRecords,
    /// This node's addresses, for the handshake.
    pub addresses: Vec<String>,
}

impl Dialer<'_> {
    /// Opens a lane that will send the frames from `queue`. The peer's addresses are tried in
    /// order. No frames are sent until the caller signals [`LaneSession::start`].
    ///
    /// # Errors
    ///
    /// The error of the last address. [`PeerError::ConnectionRefused`] only if all addresses
    /// refused the connection.
    pub(crate) async fn open_lane(
        &self,
        addresses: &[PeerAddress],
        lane: Lane,
        queue: &Arc<LaneQueue>,
        counters: &Arc<PeerCounters>,
    ) -> Result<LaneSession, PeerError> {
        let mut failures = Vec::new();
        for address in addresses {
            let route = if address.is_tls() { Route::Tls } else { Route::Plaintext };
            let opening = async {
                let channel = open_channel(address, self.options).await?;
                self.open_lane_on(channel, route, lane, queue, counters).await
            };
            match opening.await {
                Ok(session) => return Ok(session),
                Err(error) => failures.push(error),
            }
        }
        Err(failures.into_iter().reduce(PeerError::or).unwrap_or_else(no_address))
    }

    /// Like [`Dialer::open_lane`], but uses the already open `channel` instead of dialling.
    pub(crate) async fn open_lane_on(
        &self,
        channel: Channel,
        route: Route,
        lane: Lane,
        queue: &Arc<LaneQueue>,
        counters: &Arc<PeerCounters>,
    ) -> Result<LaneSession, PeerError> {
        let mut client = peer_client(channel.clone(), self.options);
        let (start, started) = oneshot::channel();
        let mut hello =
            codec::calls::hello_to_wire(&self.identity.hello(self.peer, lane, self.records));
        hello.addresses.clone_from(&self.addresses);

        let outgoing = OutboundStream {
            hello: Some(hello),
            started: Some(started),
            connection: 0,
            queue: Arc::clone(queue),
            counters: Arc::clone(counters),
        };

        let handshake = async {
            let mut replies = client.open_lane(outgoing).await.map_err(from_status)?.into_inner();
            let first = replies.message().await.map_err(from_status)?;
            let first = first.and_then(|reply| reply.message);
            Ok((codec::required(first, "the response to the hello message")?, replies))
        };

        let (first, replies) = self.with_timeout(handshake).await?;
        match first {
            wire::lane_reply::Message::OpenTunnel(_) => {
                Err(codec::DecodeError::Missing("the response to the hello message").into())
            }
            wire::lane_reply::Message::Rejection(rejection) => {
                let error = codec::calls::rejection_from_wire(&rejection)?;
                Err(PeerError::Rejected { by_peer: true, error })
            }
            wire::lane_reply::Message::Handshake(handshake) => {
                let handshake = codec::calls::handshake_response_from_wire(&handshake)?;
                match self.identity.check_response(&handshake, self.peer, self.records.receiver) {
                    Ok(()) => {
                        Ok(LaneSession { handshake, replies, start: Some(start), route, channel })
                    }
                    Err(error) => Err(PeerError::Rejected { by_peer: false, error }),
                }
            }
        }
    }

    /// Asks a peer what it knows about a member. Tries the addresses in order.
    ///
    /// # Errors
    ///
    /// The same as for [`Dialer::open_lane`].
    pub(crate) async fn inquire(
        &self,
        addresses: &[PeerAddress],
        member: NodeId,
    ) -> Result<wire::InquireReply, PeerError> {
        let mut failures = Vec::new();
        for address in addresses {
            match self.inquire_at(address, member).await {
                Ok(reply) => return Ok(reply),
                Err(error) => failures.push(error),
            }
        }
        Err(failures.into_iter().reduce(PeerError::or).unwrap_or_else(no_address))
    }

    async fn inquire_at(
        &self,
        address: &PeerAddress,
        member: NodeId,
    ) -> Result<wire::InquireReply, PeerError> {
        let mut client = connect(address, self.options).await?;
        let request = wire::InquireRequest {
            protocol_version: PROTOCOL_VERSION,
            cluster: self.identity.lineage.cluster,
            member: member.0,
        };

        let reply = async { Ok(client.inquire(request).await.map_err(from_status)?.into_inner()) };
        let reply = self.with_timeout(reply).await?;
        if reply.sender != self.peer.0 {
            let error = HandshakeError::Receiver { expected: self.peer.0, found: reply.sender };
            return Err(PeerError::Rejected { by_peer: false, error });
        }
        Ok(reply)
    }

    /// Asks the peer for the incarnation of its current process.
    ///
    /// # Errors
    ///
    /// The same as for [`Dialer::open_lane`].
    pub(crate) async fn fetch_incarnation(
        &self,
        addresses: &[PeerAddress],
    ) -> Result<Incarnation, PeerError> {
        let reply = self.inquire(addresses, self.identity.node).await?;
        Ok(Incarnation(reply.incarnation))
    }

    pub(crate) async fn with_timeout<T>(
        &self,
        response: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let limit = self.options.handshake_timeout;
        timeout(limit, response).await.unwrap_or(Err(PeerError::TimedOut(limit)))
    }
}

/// Connects to a server's client port. Only the certificates, the local address, and the connect
/// and handshake timeouts in `options` apply.
///
/// # Errors
///
/// [`PeerError::ConnectionRefused`] and [`PeerError::Unreachable`].
pub async fn connect_as_client(
    address: &PeerAddress,
    options: &GrpcConfig,
) -> Result<Channel, PeerError> {
    // The connector ignores this URL. The server sees the origin, and a proxy may route by it.
    let mut endpoint = Endpoint::from_static("http://localhost");
    if let (Address::Tcp { .. }, Ok(origin)) = (&address.address, address.url().parse()) {
        endpoint = endpoint.origin(origin);
    }
    connect_endpoint(endpoint, Connector::new(address, options)).await
}

async fn connect(
    address: &PeerAddress,
    options: &GrpcConfig,
) -> Result<PeerClient<Channel>, PeerError> {
    Ok(peer_client(open_channel(address, options).await?, options))
}

pub(super) async fn open_channel(
    address: &PeerAddress,
    options: &GrpcConfig,
) -> Result<Channel, PeerError> {
    connect_endpoint(peer_endpoint(options), Connector::new(address, options)).await
}

/// Opens a gRPC channel over a tunnel, as if the tunnel were a socket connected to `address`.
pub(super) async fn channel_through(
    address: &PeerAddress,
    tunnel: Box<dyn ByteStream>,
    options: &GrpcConfig,
) -> Result<Channel, PeerError> {
    let tunnel = secure(tunnel, address, options).await.map_err(|error| why_unreachable(&error))?;
    connect_endpoint(peer_endpoint(options), Connector::Tunnel(Some(tunnel))).await
}

fn peer_endpoint(options: &GrpcConfig) -> Endpoint {
    // The connector ignores this URL.
    Endpoint::from_static("http://peer")
        .initial_stream_window_size(options.window_bytes)
        .initial_connection_window_size(options.window_bytes)
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(true)
}

async fn connect_endpoint(endpoint: Endpoint, connector: Connector) -> Result<Channel, PeerError> {
    let endpoint = endpoint.executor(ContainedExecutor(Scope::Dial));
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map(Channel::from).map_err(|error| why_unreachable(&error))
}

fn peer_client(channel: Channel, options: &GrpcConfig) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(options.max_frame_bytes)
        .max_encoding_message_size(super::message_limit(options))
}

/// Opens connections for tonic. Tonic calls the connector again whenever its connection breaks.
enum Connector {
    Address(PeerAddress, Arc<GrpcConfig>),
    Tunnel(Option<Box<dyn ByteStream>>),
}

type PeerStream = TokioIo<Box<dyn ByteStream>>;

impl Connector {
    fn new(address: &PeerAddress, options: &GrpcConfig) -> Connector {
        Connector::Address(address.clone(), Arc::new(options.clone()))
    }

    async fn open(address: PeerAddress, options: Arc<GrpcConfig>) -> io::Result<PeerStream> {
        let GrpcConfig { local_address, connect_timeout, .. } = *options;
        let socket = match &address.address {
            Address::Tcp { .. } => {
                // The connector tries all addresses of a host name within the timeout.
                let mut tcp = HttpConnector::new_with_resolver(Resolver);
                tcp.set_connect_timeout(Some(connect_timeout));
                tcp.set_nodelay(true);
                tcp.set_local_address(local_address);
                let uri = format!("http://{address}").parse().map_err(io::Error::other)?;
                let stream = tcp.call(uri).await.map_err(io::Error::other)?;
                Either::Left(stream.into_inner())
            }
            Address::Unix(path) => Either::Right(UnixStream::connect(path).await?),
        };

        secure(socket, &address, &options).await.map(TokioIo::new)
    }
}

/// Performs the TLS handshake, if the address has TLS.
async fn secure(
    socket: impl ByteStream + 'static,
    address: &PeerAddress,
    options: &GrpcConfig,
) -> io::Result<Box<dyn ByteStream>> {
    if !address.is_tls() {
        return Ok(Box::new(socket));
    }

    let no_tls = "the address needs TLS, and this node has no certificate for peers";
    let tls = options.tls.as_ref().ok_or_else(|| io::Error::other(no_tls))?;
    let handshake = tls.connect_revocable(socket, address.address.host());
    Ok(Box::new(timeout(options.handshake_timeout, handshake).await??))
}

impl Service<Uri> for Connector {
    type Response = PeerStream;
    type Error = io::Error;
    type Future = BoxFuture<PeerStream, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        match self {
            Connector::Address(address, options) => {
                Box::pin(Connector::open(address.clone(), Arc::clone(options)))
            }
            Connector::Tunnel(tunnel) => {
                let tunnel = tunnel.take().ok_or_else(|| io::Error::other("the tunnel has ended"));
                Box::pin(ready(tunnel.map(TokioIo::new)))
            }
        }
    }
}

/// Looks up host names for hyper.
#[derive(Clone)]
struct Resolver;

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move { Ok(dns::addresses(name.to_string()).await?.into_iter()) })
    }
}

/// Converts a failure to connect into a [`PeerError`]. It looks at the innermost source of tonic's
/// and hyper's errors, which is the error of the system call.
pub(super) fn why_unreachable(error: &(dyn Error + 'static)) -> PeerError {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }

    // A TLS server responds to plaintext with an alert, which reads as an oversized HTTP/2 frame.
    let reason = deepest.downcast_ref::<h2::Error>().and_then(h2::Error::reason);
    if reason == Some(h2::Reason::FRAME_SIZE_ERROR) {
        let why = "the response is not HTTP/2; if that member uses TLS, its URL needs https://";
        return PeerError::Unreachable(why.to_owned());
    }

    match deepest.downcast_ref::<io::Error>() {
        // Connecting to a Unix socket that does not exist fails with `NotFound`.
        Some(error)
            if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound) =>
        {
            PeerError::ConnectionRefused
        }
        _ => PeerError::Unreachable(deepest.to_string()),
    }
}

/// The stream of outgoing messages on a connection. It starts with the hello message. Once the peer
/// has accepted the handshake, the queued frames follow.
struct OutboundStream {
    /// The hello message, which is sent first; `None` after it was sent.
    hello: Option<wire::Hello>,
    /// Signals that frames may be sent; `None` after the signal has arrived.
    started: Option<oneshot::Receiver<u64>>,
    /// The number that identifies this connection to the lane's queue, which gives frames only to
    /// the newest connection. The number is received through `started`.
    connection: u64,
    queue: Arc<LaneQueue>,
    counters: Arc<PeerCounters>,
}

impl Stream for OutboundStream {
    type Item = wire::LaneRequest;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<wire::LaneRequest>> {
        use wire::lane_request::Message;

        if let Some(hello) = self.hello.take() {
            let message = Some(Message::Hello(hello));
            return Poll::Ready(Some(wire::LaneRequest { message }));
        }

        if let Some(started) = &mut self.started {
            match Pin::new(started).poll(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_)) => return Poll::Ready(None),
                Poll::Ready(Ok(connection)) => self.connection = connection,
            }
            self.started = None;
        }

        self.queue.poll_pop(self.connection, context).map(|frame| {
            let frame = frame?;
            self.counters.frames_sent.increment();
            self.counters.bytes_sent.add(frame.encoded_len());
            Some(wire::LaneRequest { message: Some(Message::Frame(frame)) })
        })
    }
}
