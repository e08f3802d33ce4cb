//! The server on the peer port. It accepts lanes, the connections on which peers send their frames,
//! and serves membership requests, application calls, and the application's pages.
//!
//! A connection that makes no request within the handshake timeout is closed. Connections that end
//! with an error are counted.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{StatusCode, Version, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use prost::Message as _;
use proto::balsa::raft::v1 as wire;
use proto::balsa::raft::v1::peer_server::{self, PeerServer};
use raft_core::NodeId;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::server::Grpc;
use tonic::{Code, Request, Response, Status, Streaming};
use tower_service::Service as _;

use super::application::{ApplicationService, Method, OpaqueCodec, Page, check_version, rejected};
use super::counters::PeerCounters;
use super::headers::CheckedHeaders;
use super::shared::{OpenStream, Shared};
use super::{Options, message_limit};
use crate::codec::{self, DecodeError};
use crate::frame::{Frame, FrameBody, Lane};
use crate::handshake::{HandshakeError, Hello, Identity, Welcome};
use crate::listener::{Connection, remote_address, socket_of};
use crate::members::{MemberService, NodeReport};
use crate::transport::TransportEvent;

/// The maximum timeout of a membership change.
const MAX_CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum size of the head of an HTTP/1 request, in bytes.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// The service on the peer port.
pub struct PeerService {
    /// What all tasks of the transport share.
    pub shared: Arc<Shared>,
    /// Serves membership requests, and knows the removed members.
    pub member_service: Arc<dyn MemberService>,
    /// Closes all streams.
    pub stop: CancellationToken,
    /// The transport's tasks.
    pub tasks: TaskTracker,
}

type Replies = mpsc::Sender<Result<wire::LaneReply, Status>>;

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type OpenLaneStream = ReceiverStream<Result<wire::LaneReply, Status>>;

    async fn open_lane(
        &self,
        request: Request<Streaming<wire::LaneRequest>>,
    ) -> Result<Response<Self::OpenLaneStream>, Status> {
        let mut requests = request.into_inner();
        let first = timeout(self.shared.options.handshake_timeout, requests.message())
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
        let hello = codec::hello_from_wire(Some(hello)).map_err(invalid)?;
        let peer = hello.sender;
        let (replies, stream) = mpsc::channel(2);
        let response = match self.check_hello(&hello) {
            Ok(()) => {
                self.shared.reported_addresses.record(peer.node, &addresses);
                let Options { format_version, leader_priority, .. } = self.shared.options;
                let welcome =
                    Welcome { format_version, leader_priority, ..self.shared.identity.welcome() };
                let welcome = codec::welcome_to_wire(&welcome);
                let inbound = Inbound {
                    shared: Arc::clone(&self.shared),
                    counters: self.shared.counters.of(peer.node),
                    stream: self.shared.opened(&peer),
                    peer,
                    lane: hello.lane,
                    replies: replies.clone(),
                };
                self.tasks.spawn(inbound.run(requests, self.stop.clone()));
                wire::lane_reply::Message::Welcome(welcome)
            }
            Err(error) => {
                self.shared.report_rejection(peer.node, false, error);
                wire::lane_reply::Message::Rejection(codec::rejection_to_wire(&error))
            }
        };
        let response = wire::LaneReply { message: Some(response) };
        replies.try_send(Ok(response)).expect("the channel is new and has room");
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn inquire(
        &self,
        request: Request<wire::InquireRequest>,
    ) -> Result<Response<wire::InquireReply>, Status> {
        let request = request.into_inner();
        check_version(request.protocol_version)?;
        let Identity { lineage, node, incarnation, .. } = self.shared.identity;
        // The epoch is not compared, since a node that has lost its directory does not know it.
        if request.cluster != lineage.cluster {
            let error =
                HandshakeError::Cluster { expected: lineage.cluster, found: request.cluster };
            return Err(rejected(error));
        }
        Ok(Response::new(wire::InquireReply {
            sender: node.0,
            incarnation: incarnation.0,
            storage_id: self.shared.recorded_storage_id(NodeId(request.member)),
            removed: self.member_service.is_removed(NodeId(request.member)),
        }))
    }

    async fn members(
        &self,
        request: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersReply>, Status> {
        check_version(request.get_ref().protocol_version)?;
        let view = self.member_service.view();
        let view = view.ok_or_else(|| Status::unavailable("the node has shut down"))?;
        Ok(Response::new(codec::report_to_wire(NodeReport::Running(view))))
    }

    async fn change_members(
        &self,
        request: Request<wire::ChangeMembersRequest>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        let request = request.into_inner();
        check_version(request.protocol_version)?;
        let lineage = codec::lineage_from_wire(request.lineage.as_ref());
        self.shared.identity.lineage.check(&lineage).map_err(rejected)?;
        let change = codec::change_from_wire(request.change).map_err(invalid)?;
        let timeout = Duration::from_millis(request.timeout_ms).min(MAX_CHANGE_TIMEOUT);
        let outcome = self.member_service.change(change, timeout).await;
        Ok(Response::new(codec::outcome_to_wire(outcome)))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinReply>, Status> {
        let request = request.into_inner();
        check_version(request.protocol_version)?;
        let request = codec::join_from_wire(request).map_err(invalid)?;
        if let Err(error) = self.shared.identity.lineage.check(&request.lineage) {
            let rejection = Some(codec::rejection_to_wire(&error));
            return Ok(Response::new(wire::JoinReply { rejection, ..wire::JoinReply::default() }));
        }
        let status = codec::join_status_to_wire(self.member_service.join(request).await).into();
        let members = self.member_service.view().map(|view| view.members).unwrap_or_default();
        let members = codec::members_to_wire(members);
        Ok(Response::new(wire::JoinReply { status, members, rejection: None }))
    }
}

impl PeerService {
    /// Checks a node that connects.
    fn check_hello(&self, hello: &Hello) -> Result<(), HandshakeError> {
        let sender = hello.sender.node;
        self.shared.identity.check_hello(hello, self.shared.recorded_storage_id(sender))?;
        if self.member_service.is_removed(sender) {
            return Err(HandshakeError::Removed { member: sender.0 });
        }
        Ok(())
    }

    /// Counts a corrupt handshake for node 0, since the sender is unknown.
    fn count_damage(&self, status: &Status) {
        if proto::checksum_error(status).is_some() {
            self.shared.counters.of(NodeId(0)).messages_damaged.increment();
            tracing::warn!(why = status.message(), "handshake damaged, connection refused");
        }
    }
}

/// A lane from a peer.
struct Inbound {
    shared: Arc<Shared>,
    counters: Arc<PeerCounters>,
    stream: OpenStream,
    peer: Identity,
    lane: Lane,
    /// When it is dropped, the lane ends.
    replies: Replies,
}

impl Inbound {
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
                Err(status) if proto::checksum_error(&status).is_some() => {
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

    /// Checks that the message is from this peer to this node.
    fn check_sender(&self, frame: &Frame) -> Result<(), Status> {
        let FrameBody::Raft(message) = &frame.body else { return Ok(()) };
        let (peer, own) = (self.peer.node, self.shared.identity.node);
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
pub struct PeerPort {
    builder: Builder<TokioExecutor>,
    service: PeerServer<PeerService>,
    application: Option<Arc<dyn ApplicationService>>,
    shared: Arc<Shared>,
    stop: CancellationToken,
}

impl PeerPort {
    /// Lanes that peers open run as tasks in `tasks`, until `stop`.
    pub fn new(
        shared: &Arc<Shared>,
        member_service: Arc<dyn MemberService>,
        application: Option<Arc<dyn ApplicationService>>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> PeerPort {
        let options = &shared.options;
        let (shared, tasks, stop) = (Arc::clone(shared), tasks.clone(), stop.clone());
        let service =
            PeerService { shared: Arc::clone(&shared), member_service, stop: stop.clone(), tasks };
        let service = PeerServer::new(service)
            .max_decoding_message_size(message_limit(options))
            .max_encoding_message_size(message_limit(options));
        let mut builder = Builder::new(TokioExecutor::new());
        // HTTP/1 has no pings, so an idle connection could stay open forever.
        builder.http1().keep_alive(false).max_buf_size(MAX_HEAD_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .initial_stream_window_size(options.window_bytes)
            .initial_connection_window_size(options.window_bytes)
            .keep_alive_interval(Some(options.keepalive_interval))
            .keep_alive_timeout(options.keepalive_timeout);
        PeerPort { builder, service, application, shared, stop }
    }

    /// Serves a connection until it ends, or soon after the transport is stopped.
    pub async fn serve(self, stream: Connection) {
        let from = remote_address(socket_of(&stream));
        if let Err(why) = self.serve_http(stream).await {
            self.shared.counters.connections_broken.increment();
            // This is common. Important events are logged with the peer's lanes.
            tracing::debug!(?from, why, "peer connection broken");
        }
    }

    /// Passes a gRPC call to the application if it is for one of its methods, and to
    /// [`PeerService`] otherwise. Any other request is for a page.
    fn route(
        &self,
        request: hyper::Request<Incoming>,
    ) -> BoxFuture<hyper::Response<Body>, Infallible> {
        if request.version() != Version::HTTP_2 || request.method() != hyper::Method::POST {
            let page = self.page(request.method(), request.uri().path());
            return Box::pin(async move { Ok(page.map(Body::new)) });
        }
        let request = request.map(CheckedHeaders::new);
        let path = request.uri().path();
        let lineage = self.shared.identity.lineage;
        let application = self.application.as_ref();
        let Some(method) = application.and_then(|service| Method::find(service, path, lineage))
        else {
            return self.service.clone().call(request);
        };
        let limit = message_limit(&self.shared.options);
        let mut server = Grpc::new(OpaqueCodec::default())
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit);
        Box::pin(async move { Ok(server.unary(method, request).await) })
    }

    fn page(&self, method: &hyper::Method, path: &str) -> Page {
        let failure = match self.application.as_ref().and_then(|service| service.page(path)) {
            Some(page) if method == hyper::Method::GET => return page,
            Some(_) => hyper::Response::builder()
                .status(StatusCode::METHOD_NOT_ALLOWED)
                .header(header::ALLOW, "GET"),
            None => hyper::Response::builder().status(StatusCode::NOT_FOUND),
        };
        failure.body(String::new()).expect("the status and the header are valid")
    }

    async fn serve_http(&self, stream: Connection) -> Result<(), String> {
        let has_request = Arc::new(AtomicBool::new(false));
        let service = {
            let has_request = Arc::clone(&has_request);
            service_fn(move |request: hyper::Request<Incoming>| {
                has_request.store(true, Ordering::Relaxed);
                self.route(request)
            })
        };
        let connection = self.builder.serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        let limit = self.shared.options.handshake_timeout;
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = without_request(&has_request, limit) => {
                return Err(format!("no request was made within {} ms", limit.as_millis()));
            }
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        ended.map_err(|error| error.to_string())
    }
}

/// Returns after the limit if no request was made by then, and never otherwise.
async fn without_request(has_request: &AtomicBool, limit: Duration) {
    tokio::time::sleep(limit).await;
    if has_request.load(Ordering::Relaxed) {
        std::future::pending().await
    }
}
