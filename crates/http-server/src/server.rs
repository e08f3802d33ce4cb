//! Client connections, over HTTP/1 or HTTP/2.
//!
//! Each connection has its own accounts in the memory budget, and starts a [`Call`] for every
//! request. Timeouts keep a slow, silent or disconnected client from holding resources forever. The
//! [`ConnectionTable`] evicts idle connections when new connections need room.

#![expect(missing_debug_implementations, reason = "internal, and never printed")]

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use balsa_memory_budget::Pools;
use balsa_sockets::listener::{
    self, Backlog, BacklogEntry, Connection, Listener, has_data, socket_of,
};
use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri, Version, header};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_service::Service;

use crate::call::{Call, CallError, CallObserver};
use crate::clients::{ClientConnection, ClientRegistry};
use crate::socket::Socket;
use crate::table::{ConnectionTable, HTTP1_BUFFER_BYTES, Slot};
use crate::{http2, quote};

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// How long requests are still served after the client has closed its side.
const HANG_UP_GRACE: Duration = Duration::from_secs(1);

/// A tower service that this server can run. It must always be ready, because backpressure comes
/// from the memory budget and not from `poll_ready`.
pub trait HttpService:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> HttpService for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The limits and the timeouts of connections.
#[derive(Clone, Debug)]
pub struct ConnectionConfig {
    /// The maximum size of a message, in bytes. A stream's HTTP/2 receive window may grow to this
    /// size.
    pub message_bytes: usize,
    /// The maximum number of concurrent streams per connection. With 0, only the memory budget
    /// limits them.
    pub concurrent_streams: u32,
    /// The idle time after which a client is pinged. Zero disables pings.
    pub keepalive_interval: Duration,
    /// How long to wait for the response to a ping. Zero disables pings.
    pub keepalive_timeout: Duration,
    /// The minimum interval between two pings from a client. It applies only while the server is
    /// sending no data to that client.
    pub keepalive_min_time: Duration,
    /// How long a client may take to send the first bytes of a connection, or the headers of an
    /// HTTP/1 request.
    pub head_timeout: Duration,
    /// Whether to read the [common name](ClientConnection::common_name) from client certificates.
    pub reads_common_name: bool,
    /// Limits the duplicates of HTTP/1 sockets, which the server polls to detect that a client has
    /// hung up.
    ///
    /// A duplicate is kept only if its file descriptor number is below this limit. Otherwise the
    /// connection is served without that detection.
    pub duplicated_sockets: usize,
    /// Builds the response to a request that is rejected for lack of memory. The argument says
    /// whether the request [is a gRPC call](is_grpc).
    pub rejection: fn(bool) -> Response<Body>,
    /// An observer that is notified of finished calls.
    pub observer: Option<Arc<dyn CallObserver>>,
}

impl Default for ConnectionConfig {
    fn default() -> ConnectionConfig {
        ConnectionConfig {
            message_bytes: 4 << 20,
            concurrent_streams: 0,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            keepalive_min_time: Duration::ZERO,
            head_timeout: Duration::from_secs(60),
            reads_common_name: false,
            duplicated_sockets: 0,
            rejection: |_| {
                let mut response = Response::default();
                *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                response
            },
            observer: None,
        }
    }
}

/// The limits and the state that all listening sockets of one port share.
#[derive(Debug)]
pub struct Port {
    /// The connections that wait for room in the table.
    pub backlog: Arc<Backlog>,
    /// The open connections.
    pub table: Arc<ConnectionTable>,
    /// The memory pools, in which each connection gets its own accounts.
    pub pools: Pools,
    /// Counts the load of the connections.
    pub clients: Arc<ClientRegistry>,
}

/// Serves the connections of one listening socket.
#[derive(Clone)]
pub struct ConnectionHandler<S> {
    /// Serves the connections that speak HTTP/1.
    pub http1: S,
    /// Serves the connections that speak HTTP/2.
    pub http2: S,
    /// The limits and the timeouts.
    pub settings: Arc<ConnectionConfig>,
    /// The memory budget and the connection table, which several listening sockets may share.
    pub port: Arc<Port>,
    /// A switch that pauses HTTP/2 while it is `false`. New HTTP/2 handshakes are then delayed, and
    /// open HTTP/2 connections get `GOAWAY`.
    pub serves_http2: Option<watch::Receiver<bool>>,
    /// Cancelling this token starts a graceful shutdown: open requests are completed, but no new
    /// requests are accepted.
    pub stop: CancellationToken,
}

/// Passes the requests of one connection to the service.
#[derive(Clone)]
pub(crate) struct Endpoint<S> {
    service: S,
    pub connection: Arc<ClientConnection>,
    rejection: fn(bool) -> Response<Body>,
}

/// Whether a request is a gRPC call, by its protocol and its content type.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl<S: HttpService> ConnectionHandler<S> {
    /// A handler with one service for both protocols.
    pub fn new(service: S, port: Arc<Port>, settings: ConnectionConfig) -> ConnectionHandler<S> {
        ConnectionHandler {
            http1: service.clone(),
            http2: service,
            settings: Arc::new(settings),
            port,
            serves_http2: None,
            stop: CancellationToken::new(),
        }
    }

    /// Starts accepting and serving connections. The tasks run on `runtime` and are tracked in
    /// `tasks`.
    ///
    /// # Errors
    ///
    /// If the socket cannot be registered with the runtime.
    pub fn listen(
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

    /// Waits until HTTP/2 connections must be drained, because the server is stopping or has paused
    /// HTTP/2.
    pub(crate) async fn until_draining(&self) {
        let is_paused = async {
            let Some(mut serves) = self.serves_http2.clone() else { return false };
            serves.wait_for(|serves| !serves).await.is_ok()
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            true = is_paused => {}
        }
    }

    /// Waits for room in the table, performs the TLS handshake, and serves the connection.
    async fn accept(self, incoming: listener::Incoming, entry: BacklogEntry) {
        let observer = self.settings.observer.clone();
        let connection = self.port.clients.open(incoming.address(), &self.port.pools, observer);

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

        // Box each phase, so that the connection's task holds only the memory of its current phase.
        let start = Box::pin(timeout(self.settings.head_timeout, self.start(stream, connection)));
        let started = tokio::select! {
            started = start => started,
            () = connection.evicted.cancelled() => return,
            () = self.stop.cancelled() => return,
        };
        // The client disconnected, or the connection could not be started in time.
        let Ok(Some((mut socket, endpoint, is_http2))) = started else { return };

        connection.is_http1.store(!is_http2, Ordering::Relaxed);
        let dropped = socket.dropped();

        let ended = if is_http2 {
            http2::serve(self, socket, endpoint).await
        } else {
            let duplicate = duplicate(socket.get_ref(), self.settings.duplicated_sockets);
            // Other calls end at once if their client is gone, or it might still be given a lock.
            let is_probe = socket.begins_with_read() && duplicate.is_some();
            let serving = Box::pin(self.serve_http1(socket, endpoint, is_probe));
            tokio::select! {
                // Check for eviction first, so that no request begins on an evicted connection.
                biased;
                () = connection.evicted.cancelled() => Ok(()),
                ended = serving => ended.map_err(BoxError::from),
                () = until_hung_up(duplicate) => Ok(()),
            }
        };

        if let Err(error) = ended {
            self.port.clients.broken.add(1);
            // Escape the error, because it may contain text from the client's GOAWAY frame.
            tracing::debug!(error = quote::escaped(error.to_string()), "connection broken");
        }

        // A WebSocket outlives its HTTP request, and counts as a connection until it ends.
        let _ = dropped.await;
    }

    /// Reads the client's first bytes to detect its protocol. If the protocol is HTTP/2 and HTTP/2
    /// is paused, also waits for the pause to end. The returned flag says whether the connection
    /// speaks HTTP/2.
    async fn start(
        &self,
        mut stream: Connection,
        connection: &Arc<ClientConnection>,
    ) -> Option<(Box<Socket<Connection>>, Endpoint<S>, bool)> {
        if !has_data(&mut stream).await || enable_keepalive(&stream).is_err() {
            return None;
        }

        if let Either::Right(stream) = &stream {
            let name = self.settings.reads_common_name.then(|| stream.common_name()).flatten();
            connection.tls.get_or_init(|| name.map(Arc::from));
        }

        let mut socket = Box::new(Socket::new(stream, Arc::clone(connection)));
        let is_http2 = socket.read_preface(self.settings.keepalive_min_time).await.ok()?;

        // While HTTP/2 is paused, delay the handshake. A gRPC load balancer sends calls to every
        // server that has completed the handshake. Closing the connection instead would make the
        // client back off for up to two minutes.
        if is_http2 && let Some(mut serves) = self.serves_http2.clone() {
            tokio::select! {
                biased;
                true = async { serves.wait_for(|serves| *serves).await.is_ok() } => {}
                () = socket.closed() => return None,
            }
        }

        let connection = Arc::clone(connection);
        let service = if is_http2 { &self.http2 } else { &self.http1 }.clone();
        let endpoint = Endpoint { service, connection, rejection: self.settings.rejection };
        Some((socket, endpoint, is_http2))
    }

    /// With `allows_half_close`, a client that has closed its sending side still gets its response,
    /// as `nc` expects. The caller must then detect a client that has gone.
    async fn serve_http1(
        &self,
        socket: Box<Socket<Connection>>,
        endpoint: Endpoint<S>,
        allows_half_close: bool,
    ) -> hyper::Result<()> {
        let has_served = AtomicBool::new(false);

        let service = service_fn(move |mut request: Request<Incoming>| {
            if let Some(uri) = normalize(request.uri()) {
                *request.uri_mut() = uri;
            }
            let endpoint = endpoint.clone();
            let has_served = has_served.swap(true, Ordering::Relaxed);
            async move {
                if has_served {
                    // Otherwise hyper would serve many pipelined requests in one turn.
                    tokio::task::yield_now().await;
                }
                let Some(call) = Call::begin(&endpoint.connection, request.headers()) else {
                    return Ok::<_, Infallible>(endpoint.reject(&request));
                };
                let Ok(response) = endpoint.respond(request.map(Body::new), &call).await;
                call.end_request();
                Ok(response.map(|inner| Body::new(Http1Body { inner, call })))
            }
        });

        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.settings.head_timeout)
            .max_buf_size(HTTP1_BUFFER_BYTES)
            .half_close(allows_half_close)
            // As in Go, since some clients compare header names case-sensitively.
            .title_case_headers(true)
            .serve_connection(TokioIo::new(socket), service)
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

impl<S: HttpService> Endpoint<S> {
    /// Passes a request to the service. The caller must call [`Call::end_request`] when the
    /// response is ready.
    pub(crate) fn respond(&self, mut request: Request<Body>, call: &Arc<Call>) -> S::Future {
        request.extensions_mut().insert(Arc::clone(call));
        self.service.clone().call(request)
    }

    pub(crate) fn reject<B>(&self, request: &Request<B>) -> Response<Body> {
        (self.rejection)(is_grpc(request))
    }
}

/// Decodes the letters, digits, hyphens and underscores that are percent-encoded in a path, so that
/// it matches its route, as in Go. Returns `None` if the path stays as it is.
fn normalize(uri: &Uri) -> Option<Uri> {
    let (start, escaped) = uri.path().split_once('%')?;
    let mut target = start.to_owned();
    for piece in escaped.split('%') {
        let byte = piece.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)) {
            Some(byte) => target.extend([char::from(byte)].into_iter().chain(piece[2..].chars())),
            None => target.extend(["%", piece]),
        }
    }
    target.extend(uri.query().into_iter().flat_map(|query| ["?", query]));

    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// An HTTP/1 response body. The memory for its bytes stays reserved until hyper has written them.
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
                let chunk = self.call.chunk(data).ok_or(CallError::NoMemory)?;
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

/// Duplicates the socket's descriptor, so that its readiness can be polled independently of hyper.
/// Returns `None` if no descriptor number below `limit` is free.
fn duplicate(connection: &Connection, limit: usize) -> Option<TcpStream> {
    let descriptor = match socket_of(connection) {
        Either::Left(stream) => stream.as_fd(),
        Either::Right(stream) => stream.as_fd(),
    };
    // A new descriptor gets the lowest free number, so this bounds how many duplicates exist.
    let is_allowed = |new: &OwnedFd| (new.as_raw_fd() as usize) < limit;
    let duplicate = descriptor.try_clone_to_owned().ok().filter(is_allowed)?;
    // The duplicate is only polled for readiness, so `TcpStream` works for a Unix socket too.
    TcpStream::from_std(duplicate.into()).ok()
}

/// Returns shortly after the client has closed the connection.
///
/// hyper detects a closed connection only by reading. It stops reading while a pipelined request is
/// queued, or if it allows a half-close. Without this check, an abandoned call that waits for a lock would keep its
/// connection open forever.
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
