//! The server on the peer port.
//!
//! It accepts lanes, the connections on which peers send their frames. It also passes calls and
//! HTTP `GET` requests to the node's [`PeerService`].
//!
//! A connection that makes no request within the handshake timeout is closed. Connections that end
//! with an error are counted.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use balsa_panics::{Scope, contain};
use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::peer_server::SERVICE_NAME;
use balsa_proto::{Channel, ChecksumCodec};
use balsa_raft_core::NodeId;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{StatusCode, Version, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::server::{Grpc, StreamingService};
use tonic::{Code, Request, Response, Status, Streaming};

use super::calls::{Method, to_status};
use super::counters::{Counters, PeerCounters};
use super::headers::CheckedHeaders;
use super::shared::{OpenStream, TransportState};
use super::tunnel::{self, ByteStream, Carrier, Route};
use super::{ContainedExecutor, GrpcConfig, message_limit};
use crate::codec::{self, DecodeError};
use crate::frame::{Frame, FrameBody, Lane};
use crate::handshake::Identity;
use crate::listener::{self, BacklogEntry, Connection, Listener, remote_address, socket_of};
use crate::service::{Page, PeerService};
use crate::transport::{PeerError, TransportEvent};

/// The name of the gRPC method that opens a lane. All other methods are unary calls.
const OPEN_LANE: &str = "OpenLane";
/// The maximum size of the head of an HTTP/1 request, in bytes.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// The largest HTTP/2 frame that peers may send. Each frame takes the sender a system call, so the
/// default of 16 KiB makes large entries expensive.
const MAX_DATA_FRAME_BYTES: u32 = 256 * 1024;

type Replies = mpsc::Sender<Result<wire::LaneReply, Status>>;
type ReplyStream = ReceiverStream<Result<wire::LaneReply, Status>>;

/// Accepts the lanes of peers.
#[derive(Clone)]
struct LaneAcceptor {
    /// `None` while the node has no identity.
    shared: Option<Arc<TransportState>>,
    counters: Arc<Counters>,
    handshake_timeout: Duration,
    service: Arc<PeerService>,
    /// Closes all streams.
    stop: CancellationToken,
    tasks: TaskTracker,
    connection: PeerConnection,
}

/// A connection to the peer port.
#[derive(Clone)]
struct PeerConnection {
    route: Route,
    /// Cancelled once a lane is accepted on this connection.
    has_lane: CancellationToken,
}

impl StreamingService<wire::LaneRequest> for LaneAcceptor {
    type Response = wire::LaneReply;
    type ResponseStream = ReplyStream;
    type Future = BoxFuture<Response<ReplyStream>, Status>;

    fn call(&mut self, request: Request<Streaming<wire::LaneRequest>>) -> Self::Future {
        Box::pin(self.clone().accept(request.into_inner()))
    }
}

impl LaneAcceptor {
    async fn accept(
        self,
        mut requests: Streaming<wire::LaneRequest>,
    ) -> Result<Response<ReplyStream>, Status> {
        let first = timeout(self.handshake_timeout, requests.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no hello message arrived in time"))?
            .inspect_err(|status| self.count_damage(status))?;
        let hello = match first.and_then(|first| first.message) {
            Some(wire::lane_request::Message::Hello(hello)) => hello,
            Some(wire::lane_request::Message::Frame(_)) | None => {
                return Err(Status::invalid_argument("a lane must begin with a hello message"));
            }
        };

        let addresses = hello.addresses.clone();
        let hello = codec::calls::hello_from_wire(Some(hello)).map_err(invalid)?;

        let peer = hello.sender;
        // Call the service even if the node is still waiting to start, so that the node learns
        // which members are looking for it.
        let accepted = self.service.accept(&hello);
        let shared = self.shared.ok_or_else(|| to_status(PeerError::NotStarted))?;

        // The channel has room for the handshake response, one tunnel request for each lane, and a
        // final error.
        let (replies, stream) = mpsc::channel(2 + Lane::ALL.len());
        let response = match accepted {
            Ok(handshake) => {
                shared.reported_addresses.record(peer.node, &addresses);
                let inbound = InboundLane {
                    shared: Arc::clone(&shared),
                    counters: shared.counters.peer(peer.node),
                    stream: shared.opened(&peer),
                    peer,
                    lane: hello.lane,
                    replies: replies.clone(),
                };
                self.tasks
                    .spawn(contain(Scope::Connection, inbound.run(requests, self.stop.clone())));
                wire::lane_reply::Message::Handshake(codec::calls::handshake_response_to_wire(
                    &handshake,
                ))
            }
            Err(PeerError::Rejected { error, .. }) => {
                shared.report_rejection(peer.node, false, error);
                wire::lane_reply::Message::Rejection(codec::calls::rejection_to_wire(&error))
            }
            Err(error) => return Err(to_status(error)),
        };

        let is_accepted = matches!(response, wire::lane_reply::Message::Handshake(_));
        let response = wire::LaneReply { message: Some(response) };
        replies.try_send(Ok(response)).expect("the channel is new and has room");
        if is_accepted {
            self.connection.has_lane.cancel();
            shared.tunnels.add_carrier(Carrier {
                process: (peer.node, peer.incarnation),
                lane: hello.lane,
                route: self.connection.route,
                replies: replies.downgrade(),
            });
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    /// Counts a corrupt handshake in the metrics. Its sender is unknown, so it is counted under
    /// node id 0.
    fn count_damage(&self, status: &Status) {
        if balsa_proto::checksum_error(status).is_some() {
            self.counters.peer(NodeId(0)).messages_damaged.increment();
            tracing::warn!(why = status.message(), "handshake damaged, connection refused");
        }
    }
}

/// A lane from a peer.
struct InboundLane {
    shared: Arc<TransportState>,
    counters: Arc<PeerCounters>,
    stream: OpenStream,
    peer: Identity,
    lane: Lane,
    /// The replies to the peer. Dropping this sender ends the lane.
    replies: Replies,
}

impl InboundLane {
    async fn run(self, mut requests: Streaming<wire::LaneRequest>, stop: CancellationToken) {
        // The peer may have just started, so connect to it now.
        if let Some(link) = self.shared.link(self.peer.node) {
            link.redial_now();
        }

        let peer = self.shared.label(self.peer.node);
        loop {
            let request = tokio::select! {
                () = stop.cancelled() => return,
                () = self.stream.wait_until_cut() => return,
                request = requests.message() => request,
            };

            let received = match request {
                Ok(Some(request)) => self.receive(request),
                Ok(None) => return,
                Err(status) if balsa_proto::checksum_error(&status).is_some() => {
                    self.counters.messages_damaged.increment();
                    Err(status)
                }
                // The codec's error for a message above the limit.
                Err(status) if status.code() == Code::OutOfRange => Err(status),
                Err(status) => {
                    tracing::debug!(peer, lane = %self.lane, why = status.message(), "lane ended");
                    return;
                }
            };

            if let Err(status) = received {
                self.counters.streams_rejected.increment();
                tracing::warn!(peer, lane = %self.lane, why = status.message(), "lane rejected");
                // This fails if the peer has closed the stream. Then it does not need the reason.
                let _ = self.replies.try_send(Err(status));
                return;
            }
        }
    }

    fn receive(&self, request: wire::LaneRequest) -> Result<(), Status> {
        let Some(wire::lane_request::Message::Frame(frame)) = request.message else {
            return Err(invalid(DecodeError::Missing("the frame")));
        };
        let bytes = frame.encoded_len();
        let frame = codec::frame_from_wire(frame).map_err(invalid)?;
        self.check_sender(&frame)?;

        self.counters.frames_received.increment();
        self.counters.bytes_received.add(bytes);
        self.shared.emit(TransportEvent::Frame {
            from: self.peer.node,
            incarnation: self.peer.incarnation,
            frame,
        });
        Ok(())
    }

    /// Checks that a Raft message names the lane's peer as its sender, and this node as its
    /// receiver. Other kinds of frames always pass.
    fn check_sender(&self, frame: &Frame) -> Result<(), Status> {
        let FrameBody::Raft(message) = &frame.body else { return Ok(()) };
        let peer = self.peer.node;
        let own = self.shared.identity.node;
        if message.from != peer || message.to != own {
            return Err(Status::invalid_argument(format!(
                "a message from {:x} to {:x} on the lane from {peer:x} to {own:x}",
                message.from, message.to
            )));
        }
        Ok(())
    }
}

fn invalid(error: DecodeError) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Serves the connections to the peer port.
#[derive(Clone)]
pub(crate) struct PeerPort {
    builder: Builder<ContainedExecutor>,
    service: Arc<PeerService>,
    /// `None` while the node has no identity.
    shared: Option<Arc<TransportState>>,
    /// Whether any of the node's sockets requires TLS. If so, tunnels require TLS too, so that a
    /// peer cannot avoid TLS by using a tunnel.
    requires_tls: bool,
    tasks: TaskTracker,
    counters: Arc<Counters>,
    message_limit: usize,
    handshake_timeout: Duration,
    stop: CancellationToken,
}

impl PeerPort {
    /// Creates the server. The lanes that peers open run as tasks in `tasks`, until `stop` is
    /// cancelled.
    pub(crate) fn new(
        options: &GrpcConfig,
        service: Arc<PeerService>,
        shared: Option<Arc<TransportState>>,
        counters: Arc<Counters>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> PeerPort {
        let mut builder = Builder::new(ContainedExecutor(Scope::Request));
        // HTTP/1 has no pings, so an idle connection could stay open forever.
        builder.http1().keep_alive(false).half_close(true).max_buf_size(MAX_HEAD_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_frame_size(MAX_DATA_FRAME_BYTES)
            .initial_stream_window_size(options.window_bytes)
            .initial_connection_window_size(options.window_bytes)
            .keep_alive_interval(Some(options.keepalive_interval))
            .keep_alive_timeout(options.keepalive_timeout);

        PeerPort {
            builder,
            service,
            shared,
            requires_tls: false,
            tasks: tasks.clone(),
            counters,
            message_limit: message_limit(options),
            handshake_timeout: options.handshake_timeout,
            stop: stop.clone(),
        }
    }

    /// Takes note of a socket on which the node listens. If the socket requires TLS, tunnels will
    /// require it too.
    pub(crate) fn listens_on(&mut self, listener: &Listener) {
        self.requires_tls |= listener.requires_tls();
    }

    /// Opens the tunnel that a peer has asked for on this connection, and serves it in a task.
    pub(crate) fn serve_tunnel(
        self,
        carrier: Channel,
        route: Route,
        id: u64,
        permit: OwnedSemaphorePermit,
    ) {
        if !route.may_carry_tunnel(self.requires_tls) {
            return;
        }

        let tasks = self.tasks.clone();
        tasks.spawn(contain(Scope::Connection, async move {
            let tls = self.shared.as_ref().and_then(|shared| shared.options.tls.as_ref());
            let opening = tunnel::open(carrier, id, tls, self.requires_tls);
            // The peer notices any failure, and asks again.
            if let Ok(Ok(stream)) = timeout(self.handshake_timeout, opening).await {
                let has_lane = CancellationToken::new();
                let _ = self
                    .serve_http(stream, PeerConnection { route: Route::Tunnel, has_lane })
                    .await;
            }
            drop(permit);
        }));
    }

    /// Serves a connection until it ends, or soon after the transport is stopped.
    ///
    /// Anybody can connect to this port, and too many connections could use up the file descriptors
    /// that the node needs for its log. The number of connections without an accepted lane is
    /// therefore limited. At the limit, a new connection causes an older such connection to be
    /// closed.
    pub(crate) async fn serve(self, incoming: listener::Incoming, entry: BacklogEntry) {
        let has_lane = CancellationToken::new();
        let is_displaced = async {
            entry.wait_for(has_lane.cancelled()).await.is_none() && !self.stop.is_cancelled()
        };
        tokio::select! {
            biased;
            () = self.serve_socket(incoming, has_lane.clone()) => {}
            true = is_displaced => self.counters.connections_broken.increment(),
        }
    }

    async fn serve_socket(&self, incoming: listener::Incoming, has_lane: CancellationToken) {
        let handshake = self.stop.run_until_cancelled(incoming.handshake(|_| true));
        let Some(Some(stream)) = handshake.await else { return };

        let from = remote_address(socket_of(&stream));
        let route =
            if matches!(stream, Connection::Left(_)) { Route::Plaintext } else { Route::Tls };
        if let Err(why) =
            self.serve_http(Box::new(stream), PeerConnection { route, has_lane }).await
        {
            self.counters.connections_broken.increment();
            // Broken connections are common, so log them only at debug level. The lanes log the
            // events that matter.
            tracing::debug!(?from, why, "peer connection broken");
        }
    }

    /// Routes a request. An HTTP/2 `POST` opens a lane, opens a tunnel, or makes a call. Any other
    /// request asks for one of the application's HTTP pages.
    fn respond(
        &self,
        connection: &PeerConnection,
        request: hyper::Request<Incoming>,
    ) -> BoxFuture<hyper::Response<Body>, Infallible> {
        if request.version() != Version::HTTP_2 || request.method() != hyper::Method::POST {
            let page = self.page(request.method(), request.uri().path());
            return Box::pin(async move { Ok(page.map(Body::new)) });
        }

        let path = request.uri().path().trim_start_matches('/').to_owned();
        let limit = Some(self.message_limit);
        let error = match (path.split_once('/'), self.shared.clone()) {
            (Some((tunnel::PATH, id)), Some(shared)) => {
                match shared.tunnels.accept(id, Body::new(request.into_body())) {
                    Some(body) => return Box::pin(ready(Ok(hyper::Response::new(body)))),
                    None => PeerError::UnknownMethod,
                }
            }
            (Some((SERVICE_NAME, OPEN_LANE)), shared) => {
                let lanes = LaneAcceptor {
                    shared,
                    counters: Arc::clone(&self.counters),
                    handshake_timeout: self.handshake_timeout,
                    service: Arc::clone(&self.service),
                    stop: self.stop.clone(),
                    tasks: self.tasks.clone(),
                    connection: connection.clone(),
                };
                let request = request.map(CheckedHeaders::new);
                let mut server =
                    Grpc::new(ChecksumCodec::default()).apply_max_message_size_config(limit, limit);
                return Box::pin(async move { Ok(server.streaming(lanes, request).await) });
            }
            (Some((SERVICE_NAME, name)), _) => {
                let method = Method { service: Arc::clone(&self.service), name: name.to_owned() };
                let request = request.map(CheckedHeaders::new);
                let mut server =
                    Grpc::new(ChecksumCodec::default()).apply_max_message_size_config(limit, limit);
                return Box::pin(async move { Ok(server.unary(method, request).await) });
            }
            _ => PeerError::UnknownMethod,
        };

        Box::pin(ready(Ok(to_status(error).into_http())))
    }

    fn page(&self, method: &hyper::Method, path: &str) -> Page {
        let failure = match self.service.page(path) {
            Some(page) if method == hyper::Method::GET => return page,
            Some(_) => hyper::Response::builder()
                .status(StatusCode::METHOD_NOT_ALLOWED)
                .header(header::ALLOW, "GET"),
            None => hyper::Response::builder().status(StatusCode::NOT_FOUND),
        };
        failure.body(String::new()).expect("the status and the header are valid")
    }

    async fn serve_http(
        &self,
        stream: Box<dyn ByteStream>,
        peer: PeerConnection,
    ) -> Result<(), String> {
        let has_request = Arc::new(AtomicBool::new(false));
        let service = {
            let has_request = Arc::clone(&has_request);
            service_fn(move |request: hyper::Request<Incoming>| {
                has_request.store(true, Ordering::Relaxed);
                self.respond(&peer, request)
            })
        };

        let connection = self.builder.serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);

        let limit = self.handshake_timeout;
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = without_request(&has_request, limit) => {
                return Err(format!("no request was made within {} ms", limit.as_millis()));
            }
            () = self.stop.cancelled() => {
                // If the node is still waiting to start, close the connection at once. A graceful
                // shutdown would delay the start, and the callers will retry anyway.
                if self.shared.is_none() {
                    return Ok(());
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };

        ended.map_err(|error| error.to_string())
    }
}

/// Completes after `limit` if the connection has made no request by then. If it has made a request,
/// this future never completes.
async fn without_request(has_request: &AtomicBool, limit: Duration) {
    tokio::time::sleep(limit).await;
    if has_request.load(Ordering::Relaxed) {
        std::future::pending().await
    }
}
