//! A peer that accepts all connections. It reads the connection for appends, the bulk lane, only
//! when the test allows it.

use std::net::TcpListener;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::balsa::raft::v1::peer_server::{self, PeerServer};
use balsa_raft_net::{Identity, Lane, PROTOCOL_VERSION, Peer};
use balsa_testkit::wait::STEP_TIMEOUT;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

/// The peer's process.
pub(crate) struct SlowPeer {
    peer: Peer,
    reads_bulk: watch::Sender<bool>,
    frames: Receiver<(Lane, u64)>,
    // Dropped last, with all connections.
    _runtime: Runtime,
}

impl SlowPeer {
    pub(crate) fn start(listener: TcpListener, identity: Identity, window_bytes: u32) -> SlowPeer {
        let runtime = Runtime::new().expect("build a runtime");
        let address = listener.local_addr().expect("the listener is bound");
        let (reads_bulk, may_read_bulk) = watch::channel(false);
        let (frame_sender, frames) = channel();
        let service = Service { identity, may_read_bulk, frame_sender: Mutex::new(frame_sender) };
        let entered = runtime.enter();
        listener.set_nonblocking(true).expect("set the socket option");
        let listener = tokio::net::TcpListener::from_std(listener).expect("register the listener");
        let server = Server::builder()
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(window_bytes)
            .add_service(PeerServer::new(service))
            .serve_with_incoming(TcpIncoming::from(listener));
        runtime.spawn(server);
        let id = identity.node;
        let name = String::new();
        let peer = Peer { id, name, addresses: vec![address.into()], storage_id: None };
        drop(entered);
        SlowPeer { peer, reads_bulk, frames, _runtime: runtime }
    }

    pub(crate) fn as_peer(&self) -> Peer {
        self.peer.clone()
    }

    pub(crate) fn read_bulk(&self) {
        self.reads_bulk.send_replace(true);
    }

    /// The lane of the next frame, and its heartbeat's round or its append's index.
    pub(crate) fn next_frame(&self) -> (Lane, u64) {
        self.frames.recv_timeout(STEP_TIMEOUT).expect("receive a frame")
    }
}

struct Service {
    identity: Identity,
    may_read_bulk: watch::Receiver<bool>,
    frame_sender: Mutex<Sender<(Lane, u64)>>,
}

#[tonic::async_trait]
impl peer_server::Peer for Service {
    type OpenLaneStream = ReceiverStream<Result<wire::LaneReply, Status>>;

    async fn open_lane(
        &self,
        request: Request<Streaming<wire::LaneRequest>>,
    ) -> Result<Response<Self::OpenLaneStream>, Status> {
        let mut requests = request.into_inner();
        let lane = match requests.message().await?.and_then(|first| first.message) {
            Some(wire::lane_request::Message::Hello(hello)) => match hello.lane() {
                wire::Lane::Urgent => Lane::Urgent,
                wire::Lane::Bulk => Lane::Bulk,
                other => panic!("lane {other:?} is not expected"),
            },
            other => panic!("no hello: {other:?}"),
        };
        let (replies, stream) = tokio::sync::mpsc::channel(1);
        let handshake = wire::HandshakeResponse {
            protocol_version: PROTOCOL_VERSION,
            format_version: 0,
            leader_priority: 0,
            read_replica: false,
            lineage: super::support::wire_lineage(),
            sender: self.identity.node.0,
            incarnation: self.identity.incarnation.0,
            storage_id: self.identity.storage_id,
        };
        let message = Some(wire::lane_reply::Message::Handshake(handshake));
        replies.try_send(Ok(wire::LaneReply { message })).expect("the channel has room");
        let mut may_read_bulk = self.may_read_bulk.clone();
        let frame_sender = self.frame_sender.lock().expect("lock is not poisoned").clone();
        tokio::spawn(async move {
            if lane == Lane::Bulk && may_read_bulk.wait_for(|may_read| *may_read).await.is_err() {
                return;
            }
            while let Ok(Some(request)) = requests.message().await {
                // The test may have ended.
                let _ = frame_sender.send((lane, round_or_index(request)));
            }
            drop(replies);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn inquire(
        &self,
        _request: Request<wire::InquireRequest>,
    ) -> Result<Response<wire::InquireReply>, Status> {
        Err(Status::unimplemented("not used in tests"))
    }

    async fn members(
        &self,
        _request: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersReply>, Status> {
        Err(Status::unimplemented("not used in tests"))
    }

    async fn join(
        &self,
        _: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinReply>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn change_members(
        &self,
        _request: Request<wire::ChangeMembersRequest>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        Err(Status::unimplemented("not used in tests"))
    }
}

/// The round of a heartbeat, or the index of an append.
fn round_or_index(request: wire::LaneRequest) -> u64 {
    use wire::raft_message::Body;
    let Some(wire::lane_request::Message::Frame(frame)) = request.message else {
        panic!("no frame");
    };
    let Some(wire::frame::Body::Raft(message)) = frame.body else { panic!("no message") };
    match message.body {
        Some(Body::Heartbeat(heartbeat)) => heartbeat.round,
        Some(Body::Append(append)) => append.entries[0].index,
        other => panic!("not expected: {other:?}"),
    }
}
