//! Client connections, over HTTP/1 or HTTP/2.
//!
//! Each connection has its own accounts with the memory budget, and starts a [`Call`] for every
//! request, whatever its path. Timeouts keep a slow, silent or disconnected client from holding
//! resources forever, and the [`ConnectionTable`] evicts idle connections when others need room.

mod authority;
mod http2;
mod socket;
mod stream;
mod table;
mod window;

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::{BoxError, Router};
use balsa_kv_service::server::{Backend, Pools};
use balsa_raft_net::listener::{
    self, Backlog, BacklogEntry, Connection, Listener, has_data, socket_of,
};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_service::Service as _;

use crate::access::TlsMarker;
use crate::auth::RemoteInfo;
use crate::call::Call;
use crate::clients::ClientConnection;
use crate::metrics::Metrics;
use crate::options::{Options, max_duplicated_sockets};
use crate::{go_grpc, pages, quote, status};
use socket::Socket;
use stream::ClientStream;
pub(crate) use table::ConnectionTable;
use table::Slot;

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// The size of each of the two buffers of an HTTP/1 connection, and so of the largest head, in
/// bytes.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// How long pipelined requests are still served after the client has closed its side.
const HANG_UP_GRACE: Duration = Duration::from_secs(1);

/// What the sockets of a port share.
pub(crate) struct Port {
    /// The connections that wait for room in the table.
    pub backlog: Arc<Backlog>,
    pub table: Arc<ConnectionTable>,
    pub pools: Pools,
}

/// Handles the connections of one socket.
#[derive(Clone)]
pub(crate) struct ConnectionHandler {
    pub http1_router: Router,
    pub http2_router: Router,
    pub options: Arc<Options>,
    pub port: Arc<Port>,
    pub metrics: Arc<Metrics>,
    /// On a port with gRPC, the node for whose readiness the HTTP/2 handshake waits.
    pub withholds_http2_for: Option<Backend>,
    /// After this is cancelled, only open requests are completed.
    pub stop: CancellationToken,
}

/// Passes the requests of one connection to the router.
#[derive(Clone)]
struct ConnectionService {
    router: Router,
    connection: Arc<ClientConnection>,
    remote: RemoteInfo,
    is_tls: bool,
}

impl ConnectionHandler {
    /// Accepts and serves connections, as `tasks` on the runtime.
    ///
    /// # Errors
    ///
    /// If the socket cannot be registered with the runtime.
    pub(crate) fn listen(
        self,
        listener: Listener,
        runtime: &Handle,
        tasks: &TaskTracker,
    ) -> io::Result<()> {
        let stop = self.stop.clone();
        let backlog = Arc::clone(&self.port.backlog);
        let accept = move |incoming, entry| self.clone().accept(incoming, entry);
        listener.serve(runtime, tasks, &stop, &backlog, accept)
    }

    /// Waits for room in the table, performs the TLS handshake, and serves the connection.
    async fn accept(self, incoming: listener::Incoming, entry: BacklogEntry) {
        let accounts = self.port.pools.accounts();
        let connection =
            self.metrics.clients().open(incoming.address(), accounts, self.options.slow_requests);

        let admission = self.port.table.admit(connection, incoming.may_use_tls());
        let Some(slot) = Box::pin(entry.wait_for(admission)).await.map(Arc::new) else { return };

        let charged = Arc::clone(&slot);
        let stream = tokio::select! {
            stream = incoming.handshake(move |bytes| charged.reserve_handshake(bytes)) => stream,
            () = slot.connection.evicted.cancelled() => None,
            () = self.stop.cancelled() => None,
        };
        if let Some(stream) = stream {
            self.serve(stream, &slot).await;
        }
    }

    /// Serves a connection until it ends.
    async fn serve(&self, stream: Connection, slot: &Slot) {
        let connection = &slot.connection;

        // Each phase is boxed, so that a connection does not pay for the futures of the others.
        let start = Box::pin(timeout(self.options.head_timeout, self.start(stream, connection)));
        let started = tokio::select! {
            started = start => started,
            () = connection.evicted.cancelled() => return,
            () = self.stop.cancelled() => return,
        };
        // The client disconnected, or the connection could not be started in time.
        let Ok(Some((socket, endpoint, is_http2))) = started else { return };

        connection.is_http1.store(!is_http2, Ordering::Relaxed);
        let credit = socket.credit();
        let (alive, closed) = oneshot::channel();
        let duplicate = if is_http2 { None } else { duplicate(socket.get_ref()) };
        let stream = ClientStream::new(socket, self.options.keepalive_min_time).signal_end(alive);
        let stream = Box::new(stream);

        let ended = if is_http2 {
            http2::serve(self, stream, credit, endpoint).await.map_err(BoxError::from)
        } else {
            tokio::select! {
                // No request may begin after the eviction.
                biased;
                () = connection.evicted.cancelled() => Ok(()),
                ended = Box::pin(self.serve_http1(stream, endpoint)) => ended.map_err(BoxError::from),
                () = until_hung_up(duplicate) => Ok(()),
            }
        };

        if let Err(error) = ended {
            self.metrics.count_broken_connection();
            // The error may have the text of the client's GOAWAY frame.
            tracing::debug!(error = quote::escaped(error.to_string()), "connection broken");
        }

        // A WebSocket outlives its HTTP request, and counts as a connection until it ends.
        let _ = closed.await;
    }

    /// Waits until the connection can be served. Also returns whether it speaks HTTP/2.
    async fn start(
        &self,
        mut stream: Connection,
        connection: &Arc<ClientConnection>,
    ) -> Option<(Socket<Connection>, ConnectionService, bool)> {
        if !has_data(&mut stream).await || enable_keepalive(&stream).is_err() {
            return None;
        }

        let is_tls = matches!(stream, Either::Right(_));
        let user = match &stream {
            Either::Right(stream) if self.options.has_cert_users => {
                stream.common_name().map(Arc::from)
            }
            _ => None,
        };
        let remote = RemoteInfo { address: connection.address, user };

        let mut socket = Socket::new(stream, Arc::clone(connection));
        if is_tls {
            socket.set_tls();
        }

        let is_http2 = socket.read_preface().await.ok()?;

        // A gRPC balancer sends calls to every server that has completed the handshake. Closing the
        // connection instead would make the client back off, for up to two minutes.
        if is_http2 && let Some(node) = &self.withholds_http2_for {
            tokio::select! {
                biased;
                ready = node.wait_until_ready() => ready.ok()?,
                () = socket.closed() => return None,
            }
        }

        let connection = Arc::clone(connection);
        let router = if is_http2 { &self.http2_router } else { &self.http1_router };
        let endpoint = ConnectionService { router: router.clone(), connection, remote, is_tls };
        Some((socket, endpoint, is_http2))
    }

    async fn serve_http1(
        &self,
        stream: Box<ClientStream<Socket<Connection>>>,
        endpoint: ConnectionService,
    ) -> hyper::Result<()> {
        let has_served = AtomicBool::new(false);

        let service = service_fn(move |request: Request<Incoming>| {
            let endpoint = endpoint.clone();
            let has_served = has_served.swap(true, Ordering::Relaxed);
            async move {
                if has_served {
                    // Otherwise hyper would serve many pipelined requests in one turn.
                    tokio::task::yield_now().await;
                }
                let Some(call) = Call::begin(&endpoint.connection, request.headers()) else {
                    return Ok::<_, Infallible>(rejection(&request));
                };
                let response = endpoint.respond(request.map(Body::new), &call).await;
                Ok(response.map(|inner| Body::new(Http1Body { inner, call })))
            }
        });

        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.options.head_timeout)
            .max_buf_size(HTTP1_BUFFER_BYTES)
            // As in etcd, since some clients compare header names case-sensitively.
            .title_case_headers(true)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();

        let mut connection = pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => ended,
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    }
}

impl ConnectionService {
    async fn respond(&self, mut request: Request<Body>, call: &Arc<Call>) -> Response<Body> {
        let extensions = request.extensions_mut();
        extensions.insert(Arc::clone(call));
        extensions.insert(self.remote.clone());
        if self.is_tls {
            extensions.insert(TlsMarker);
        }
        let Ok(response) = self.router.clone().call(request).await;
        call.end_request();
        response
    }
}

/// The response to a request for whose call there is no memory.
fn rejection<B>(request: &Request<B>) -> Response<Body> {
    let status = status::too_many_requests();
    if go_grpc::is_call(request) {
        status.into_http()
    } else {
        pages::failure(StatusCode::TOO_MANY_REQUESTS, status.message())
    }
}

/// A body whose bytes keep their permits until hyper has written them.
struct Http1Body {
    inner: Body,
    call: Arc<Call>,
}

impl http_body::Body for Http1Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        Poll::Ready(frame.map(|frame| match frame?.into_data() {
            Ok(data) => {
                let chunk = self.call.chunk(data).ok_or_else(status::too_many_requests)?;
                Ok(Frame::data(Bytes::from_owner(chunk)))
            }
            Err(trailers) => Ok(trailers),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A second descriptor of the socket, whose readiness is tracked separately. Returns `None` if
/// descriptors are scarce.
fn duplicate(connection: &Connection) -> Option<TcpStream> {
    let descriptor = match socket_of(connection) {
        Either::Left(stream) => stream.as_fd(),
        Either::Right(stream) => stream.as_fd(),
    };
    // A new descriptor gets the lowest free number, so this bounds how many duplicates exist.
    let is_allowed = |new: &OwnedFd| (new.as_raw_fd() as usize) < max_duplicated_sockets();
    let duplicate = descriptor.try_clone_to_owned().ok().filter(is_allowed)?;
    // It is only polled, so the type does not matter for a Unix socket.
    TcpStream::from_std(duplicate.into()).ok()
}

/// Returns soon after the client has closed the connection. hyper notices that only by reading, and
/// does not read while a pipelined request waits. An abandoned call that waits for a lock would
/// therefore keep its connection forever.
async fn until_hung_up(socket: Option<TcpStream>) {
    while let Some(socket) = &socket
        && let Ok(ready) = socket.ready(Interest::READABLE).await
    {
        if ready.is_read_closed() {
            return sleep(HANG_UP_GRACE).await;
        }
        // Clear the readiness, to wait for the next event.
        let _ =
            socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    }
    pending().await
}

fn enable_keepalive(connection: &Connection) -> io::Result<()> {
    use rustix::net::sockopt;
    if let Either::Left(stream) = socket_of(connection) {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE)?;
        sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE)?;
    }
    Ok(())
}
