//! The peer port of a node that is waiting to start. It only describes the node, so that nodes that
//! start together can tell that none of them has data, or that their data conflicts.

use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use proto::ChecksumCodec;
use proto::balsa::raft::v1 as wire;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Request, Response, Status};

use super::application::check_version;
use super::headers::CheckedHeaders;
use super::{MAX_HANDSHAKES, Options};
use crate::codec;
use crate::listener::{ConnectionLimit, Listener};
use crate::members::NodeReport;

/// The only method that is served.
const MEMBERS_PATH: &str = "/balsa.raft.v1.Peer/Members";
/// The status of all other calls.
pub(super) const NOT_STARTED: (Code, &str) = (Code::NotFound, "the node is waiting to start");

/// Responds to [`fetch_report`](super::fetch_report) on behalf of a node without a replica. Other
/// calls fail with [`DialError::NotStarted`](super::DialError::NotStarted).
pub struct WaitingPort {
    report: ReportService,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl WaitingPort {
    /// A port that always responds with this report.
    pub fn new(report: NodeReport) -> WaitingPort {
        WaitingPort {
            report: ReportService(codec::report_to_wire(report)),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Responds on this listener until the port is closed or dropped.
    ///
    /// # Errors
    ///
    /// If the listener cannot be registered with the runtime.
    pub fn serve(&self, listener: Listener, options: &Options, runtime: &Handle) -> io::Result<()> {
        let stop = self.stop.clone();
        let lifetime = options.handshake_timeout;
        let report = self.report.clone();
        let serve = move |stream| async move {
            let respond = service_fn(move |request| report.clone().respond(request));
            let builder = Builder::new(TokioExecutor::new()).http2_only();
            let connection = builder.serve_connection(TokioIo::new(stream), respond);
            // The caller reports errors.
            drop(stop.run_until_cancelled(timeout(lifetime, connection)).await);
        };
        let limit = Arc::new(ConnectionLimit::new("peer", MAX_HANDSHAKES));
        listener.serve(runtime, &self.tasks, &self.stop, &limit, serve)
    }

    /// Closes the sockets, so that their addresses can be bound again.
    pub async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for WaitingPort {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[derive(Clone)]
struct ReportService(wire::MembersReply);

impl ReportService {
    async fn respond(self, request: hyper::Request<Incoming>) -> io::Result<hyper::Response<Body>> {
        if request.uri().path() != MEMBERS_PATH {
            return Ok(Status::new(NOT_STARTED.0, NOT_STARTED.1).into_http());
        }
        let mut server = Grpc::new(ChecksumCodec::default());
        Ok(server.unary(self, request.map(CheckedHeaders::new)).await)
    }
}

impl UnaryService<wire::MembersRequest> for ReportService {
    type Response = wire::MembersReply;
    type Future = Ready<Result<Response<wire::MembersReply>, Status>>;

    fn call(&mut self, request: Request<wire::MembersRequest>) -> Self::Future {
        let checked = check_version(request.get_ref().protocol_version);
        ready(checked.map(|()| Response::new(self.0.clone())))
    }
}
