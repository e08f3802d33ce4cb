//! Accepts connections, on the client port and on the peer port.
//!
//! ```text
//!   permit of the ConnectionLimit ─▶ accept ─▶ a task ─▶ TLS handshake ─▶ the port's handler
//! ```
//!
//! The loop never waits for a client or a peer. Each connection has its own task.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::net::{self, IpAddr, SocketAddr};
use std::os::unix::net as unix;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use balsa_panics::recover;
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::socket::{BoundSocket, ListenAddress, Socket, SocketFile};
use crate::tls::{ServerStream, Tls};

/// The backoff after a failed `accept`.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The minimum time between two log messages about the same repeated event.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The log interval for failed handshakes, which operators need to see while they set up
/// certificates.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a TLS handshake. The connection holds its permit meanwhile.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake (RFC 8446, 5.1). No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 22;

/// A connection that was accepted, without or with TLS.
pub type Connection = Either<Socket, Box<ServerStream>>;

/// Whether the connections to a socket use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// Plaintext only.
    Off,
    /// Each client chooses, so anyone can connect. This is for a cluster that is migrating to TLS.
    Optional,
    /// TLS only.
    Required,
}

/// A socket that listens, and accepts nothing yet.
#[derive(Debug)]
pub struct Listener {
    socket: StdListener,
    tls: Option<(Tls, Encryption)>,
    prefers_http1_until: Option<CancellationToken>,
}

/// A listener that is not on a runtime yet.
type StdListener = Either<net::TcpListener, (SocketFile, unix::UnixListener)>;

impl From<net::TcpListener> for Listener {
    fn from(listener: net::TcpListener) -> Listener {
        Listener::new(Either::Left(listener))
    }
}

impl BoundSocket {
    /// Starts listening, with a queue of `backlog` pending connections.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn listen(self, backlog: u32) -> io::Result<Listener> {
        Ok(Listener::new(match self.0 {
            Either::Left(socket) => Either::Left(socket.listen(backlog)?.into_std()?),
            Either::Right((file, socket)) => {
                Either::Right((file, socket.listen(backlog)?.into_std()?))
            }
        }))
    }
}

impl Listener {
    fn new(socket: StdListener) -> Listener {
        Listener { socket, tls: None, prefers_http1_until: None }
    }

    /// Sets whether connections use TLS, and with which certificates.
    ///
    /// # Errors
    ///
    /// If `encryption` is not off and `tls` is `None`.
    pub fn with_tls(self, tls: Option<&Tls>, encryption: Encryption) -> io::Result<Listener> {
        let tls = match (tls, encryption) {
            (_, Encryption::Off) => None,
            (Some(tls), _) => Some((tls.clone(), encryption)),
            (None, _) => return Err(io::Error::other("TLS needs a certificate")),
        };
        Ok(Listener { tls, ..self })
    }

    /// Until `end` is cancelled, a TLS client that offers both HTTP/2 and HTTP/1.1 gets HTTP/1.1.
    pub fn prefer_http1_until(self, end: CancellationToken) -> Listener {
        Listener { prefers_http1_until: Some(end), ..self }
    }

    /// Its address.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub fn address(&self) -> io::Result<ListenAddress> {
        match &self.socket {
            Either::Left(listener) => listener.local_addr().map(ListenAddress::Tcp),
            Either::Right((file, _)) => Ok(file.address()),
        }
    }

    /// Accepts connections until `stop`, and runs `handler` for each. The loop and the connections
    /// are tasks in `tasks` on the runtime.
    ///
    /// # Errors
    ///
    /// If the socket cannot be registered with the runtime.
    pub fn serve<P, S>(
        self,
        runtime: &Handle,
        tasks: &TaskTracker,
        stop: &CancellationToken,
        limit: &Arc<ConnectionLimit>,
        handler: P,
    ) -> io::Result<()>
    where
        P: FnOnce(Connection) -> S + Clone + Send + 'static,
        S: Future<Output = ()> + Send + 'static,
    {
        let admit = move |_| ready((handler.clone(), CancellationToken::new()));
        self.serve_admitted(runtime, tasks, stop, limit, admit)
    }

    /// Like [`Listener::serve`], for a port that decides itself when it has room.
    ///
    /// `admit` gets the address of each accepted connection, and no other is accepted until it
    /// completes. It returns the connection's handler, and a token that aborts the TLS handshake.
    ///
    /// # Errors
    ///
    /// If the socket cannot be registered with the runtime.
    pub fn serve_admitted<A, P, S>(
        self,
        runtime: &Handle,
        tasks: &TaskTracker,
        stop: &CancellationToken,
        limit: &Arc<ConnectionLimit>,
        mut admit: impl FnMut(Option<SocketAddr>) -> A + Send + 'static,
    ) -> io::Result<()>
    where
        A: Future<Output = (P, CancellationToken)> + Send,
        P: FnOnce(Connection) -> S + Send + 'static,
        S: Future<Output = ()> + Send + 'static,
    {
        let tls = self.tls.clone();
        let http1_until = self.prefers_http1_until.clone();

        let listener = self.open(runtime)?;
        let tracker = tasks.clone();
        let stop = stop.clone();
        let limit = Arc::clone(limit);

        let accepting = async move {
            loop {
                let next = async { (limit.acquire().await, accept(&listener).await) };
                let (permit, accepted) = tokio::select! {
                    next = next => next,
                    () = stop.cancelled() => return,
                };

                match accepted {
                    Ok(socket) => {
                        let admitted = stop.run_until_cancelled(admit(remote_address(&socket)));
                        let Some((handler, evicted)) = admitted.await else { return };

                        let abort = stop.child_token();
                        let slot = match (&tls, &limit.handshakes) {
                            (Some(_), Some(pending)) => Some(pending.admit(&socket, &abort).await),
                            _ => None,
                        };

                        let prefers_http1 =
                            http1_until.as_ref().is_some_and(|end| !end.is_cancelled());
                        let handshake =
                            handshake(socket, tls.clone(), prefers_http1, Arc::clone(&limit));

                        // Boxed, so that open connections do not pay for the size of this future.
                        let handshake = Box::pin(handshake);
                        tracker.spawn(async move {
                            let handshake = evicted.run_until_cancelled(handshake);
                            let connection = abort.run_until_cancelled(handshake).await.flatten();
                            // The handshake is no longer pending.
                            abort.cancel();
                            drop(slot);
                            if let Some(connection) = connection.flatten() {
                                handler(connection).await;
                            }
                            drop(permit);
                        });
                    }
                    // Usually the process has no file descriptors left.
                    Err(error) => {
                        limit.log_failure(&error);
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                }
            }
        };

        tasks.spawn_on(accepting, runtime);
        Ok(())
    }

    fn open(self, runtime: &Handle) -> io::Result<OpenListener> {
        let _entered = runtime.enter();
        Ok(match self.socket {
            Either::Left(listener) => {
                listener.set_nonblocking(true)?;
                Either::Left(TcpListener::from_std(listener)?)
            }
            Either::Right((file, listener)) => {
                listener.set_nonblocking(true)?;
                Either::Right((file, UnixListener::from_std(listener)?))
            }
        })
    }
}

/// A listener on a runtime.
type OpenListener = Either<TcpListener, (SocketFile, UnixListener)>;

async fn accept(listener: &OpenListener) -> io::Result<Socket> {
    match listener {
        Either::Left(listener) => {
            let (stream, _) = listener.accept().await?;
            stream.set_nodelay(true)?;
            Ok(Either::Left(stream))
        }
        Either::Right((_, listener)) => Ok(Either::Right(listener.accept().await?.0)),
    }
}

/// Performs the TLS handshake, if the connection uses TLS. `None` if it fails.
async fn handshake(
    socket: Socket,
    tls: Option<(Tls, Encryption)>,
    prefers_http1: bool,
    limit: Arc<ConnectionLimit>,
) -> Option<Connection> {
    let Some((tls, encryption)) = tls else { return Some(Either::Left(socket)) };
    let from = remote_address(&socket);
    let handshake = async {
        match first_byte(&socket).await {
            // Load balancers health-check a port this way.
            None => Ok(None),
            Some(byte) if byte != TLS_HANDSHAKE && encryption == Encryption::Optional => {
                Ok(Some(Either::Left(socket)))
            }
            Some(_) => Ok(Some(Either::Right(tls.accept(socket, from, prefers_http1).await?))),
        }
    };

    let error = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(connection)) => return connection,
        Ok(Err(error)) => error,
        Err(_) => io::Error::other("the handshake timed out"),
    };

    tls.count_rejected();
    limit.log_rejection(from, &error);
    None
}

/// Waits until the other side sends data; `false` if it disconnects instead.
pub async fn has_data(connection: &mut Connection) -> bool {
    match connection {
        Either::Left(socket) => first_byte(socket).await.is_some(),
        Either::Right(stream) => stream.has_data().await,
    }
}

/// The socket of a connection.
pub fn socket_of(connection: &Connection) -> &Socket {
    match connection {
        Either::Left(socket) => socket,
        Either::Right(stream) => stream.socket(),
    }
}

/// The address of the other side. A Unix socket has none.
pub(crate) fn remote_address(socket: &Socket) -> Option<SocketAddr> {
    let Either::Left(stream) = socket else { return None };
    let mut address = stream.peer_addr().ok()?;
    // A dual-stack socket reports an IPv4 client as `::ffff:a.b.c.d`.
    address.set_ip(address.ip().to_canonical());
    Some(address)
}

/// Peeks at the first byte. `None` if the connection ends first.
async fn first_byte(socket: &Socket) -> Option<u8> {
    let mut byte = [0];
    let peeked = match socket {
        Either::Left(stream) => stream.peek(&mut byte).await,
        Either::Right(stream) => {
            let peek = || Ok(recv(stream, &mut byte, RecvFlags::PEEK)?.0);
            stream.async_io(Interest::READABLE, peek).await
        }
    };
    matches!(peeked, Ok(1)).then_some(byte[0])
}

/// Limits the open connections of one or more sockets. Further connections wait to be accepted.
#[derive(Debug)]
pub struct ConnectionLimit {
    /// The other side in log messages: `client` or `peer`.
    remote: &'static str,
    permits: Arc<Semaphore>,
    reached: LogLimit,
    failed: LogLimit,
    rejected: LogLimit,
    handshakes: Option<HandshakeLimit>,
}

impl ConnectionLimit {
    /// Allows `limit` connections. `remote` names the other side in log messages: `client` or
    /// `peer`.
    pub fn new(remote: &'static str, limit: usize) -> ConnectionLimit {
        let permits = Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)));
        let reached = LogLimit::new(LOG_INTERVAL);
        let failed = LogLimit::new(LOG_INTERVAL);
        let rejected = LogLimit::new(REJECTION_LOG_INTERVAL);
        ConnectionLimit { remote, permits, reached, failed, rejected, handshakes: None }
    }

    /// Allows only `limit` unfinished TLS handshakes. This is for a port whose accepted connections
    /// have no limit.
    pub(crate) fn with_handshake_limit(self, limit: usize) -> ConnectionLimit {
        let permits = Arc::new(Semaphore::new(limit));
        let pending = Mutex::default();
        ConnectionLimit { handshakes: Some(HandshakeLimit { permits, pending }), ..self }
    }

    /// Waits until another connection is allowed.
    async fn acquire(&self) -> OwnedSemaphorePermit {
        if self.permits.available_permits() == 0
            && let Some(times) = self.reached.count(Instant::now())
        {
            let remote = self.remote;
            tracing::warn!(
                times,
                "the limit of {remote} connections is reached: others have to wait"
            );
        }
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn log_rejection(&self, from: Option<SocketAddr>, error: &io::Error) {
        let port = self.remote;
        let remote_addr = from.map(tracing::field::display);
        let message = format_args!("rejected connection on {port} endpoint");
        match self.rejected.count(Instant::now()) {
            Some(times) => tracing::warn!(remote_addr, %error, times, "{message}"),
            None => tracing::debug!(remote_addr, %error, "{message}"),
        }
    }

    fn log_failure(&self, error: &io::Error) {
        if let Some(times) = self.failed.count(Instant::now()) {
            tracing::warn!(%error, times, "failed to accept a {} connection", self.remote);
        }
    }
}

/// Limits pending handshakes. Anyone can start them, and each takes a file descriptor. A node that
/// has no descriptor for its log must stop.
#[derive(Debug)]
struct HandshakeLimit {
    permits: Arc<Semaphore>,
    /// For each address, the tokens that abort its handshakes, the oldest first.
    pending: Mutex<BTreeMap<Option<IpAddr>, Vec<CancellationToken>>>,
}

impl HandshakeLimit {
    /// Admits a handshake. At the limit, the address with the most handshakes loses its oldest one.
    /// So a flood does not keep other addresses out.
    async fn admit(&self, socket: &Socket, abort: &CancellationToken) -> OwnedSemaphorePermit {
        {
            let mut pending = self.pending.lock().unwrap_or_else(recover);
            pending.retain(|_, tokens| {
                tokens.retain(|token| !token.is_cancelled());
                !tokens.is_empty()
            });

            if self.permits.available_permits() == 0
                && let Some(most) = pending.values().max_by_key(|tokens| tokens.len())
            {
                most[0].cancel();
            }

            let ip = remote_address(socket).map(|address| address.ip());
            pending.entry(ip).or_default().push(abort.clone());
        }
        Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// Counts an event that may repeat often. It is logged immediately, and then at most once per
/// interval.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
#[derive(Debug)]
pub struct LogLimit {
    interval: Duration,
    /// When the event was last logged, and how often it has happened since.
    state: Mutex<(Option<Instant>, u64)>,
}

impl Default for LogLimit {
    /// An interval of one minute.
    fn default() -> LogLimit {
        LogLimit::new(LOG_INTERVAL)
    }
}

impl LogLimit {
    fn new(interval: Duration) -> LogLimit {
        LogLimit { interval, state: Mutex::default() }
    }

    /// Counts an event. If it should be logged, returns the number of events since the last log
    /// message.
    pub fn count(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock().unwrap_or_else(recover);
        let (logged_at, events) = &mut *state;
        *events += 1;
        if logged_at.is_some_and(|logged_at| now < logged_at + self.interval) {
            return None;
        }
        *logged_at = Some(now);
        Some(std::mem::take(events))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::ErrorKind;

    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::socket::PortSharing;

    #[tokio::test]
    async fn a_connection_beyond_the_limit_waits_until_another_ends() {
        let listener = net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("get the local address");
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let limit = Arc::new(ConnectionLimit::new("client", 1));
        let (begun, mut connections) = mpsc::unbounded_channel();
        // Each connection stays open until the test ends it.
        let handler = move |stream: Connection| async move {
            let (end, ended) = oneshot::channel::<()>();
            begun.send(end).expect("the test is receiving");
            let _ = ended.await;
            drop(stream);
        };
        Listener::from(listener)
            .serve(&Handle::current(), &tasks, &stop, &limit, handler)
            .expect("the socket can be used");
        let clients =
            [0; 2].map(|_| net::TcpStream::connect(address).expect("the socket is listening"));

        let first = connections.recv().await.expect("accept the connection");
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(connections.try_recv().is_err(), "the limit is one connection");
        drop(first);
        let second = connections.recv().await.expect("accept the connection");

        stop.cancel();
        drop((second, clients));
        tasks.close();
        tasks.wait().await;
        assert!(net::TcpStream::connect(address).is_err(), "the socket is closed");
    }

    #[test]
    fn an_event_is_logged_at_once_and_then_once_a_minute() {
        let events = LogLimit::new(LOG_INTERVAL);
        let start = Instant::now();
        assert_eq!(events.count(start), Some(1));
        for second in 1..60 {
            assert_eq!(events.count(start + Duration::from_secs(second)), None);
        }
        assert_eq!(events.count(start + LOG_INTERVAL), Some(60));
        assert_eq!(events.count(start + LOG_INTERVAL), None);
    }

    #[tokio::test]
    async fn an_ipv4_client_of_an_ipv6_socket_has_an_ipv4_address() {
        let socket = tokio::net::TcpSocket::new_v6().expect("create a socket");
        rustix::net::sockopt::set_ipv6_v6only(&socket, false).expect("accept both families");
        socket.bind((net::Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 0).into()).expect("bind a port");
        let listener = socket.listen(1).expect("the socket is listening");
        let port = listener.local_addr().expect("get the local address").port();
        let client = net::TcpStream::connect(("127.0.0.1", port)).expect("connect");
        let accepted = accept(&Either::Left(listener)).await.expect("accept the connection");
        assert_eq!(remote_address(&accepted), client.local_addr().ok());
    }

    fn listen(address: &ListenAddress) -> io::Result<Listener> {
        address.bind(PortSharing::Exclusive)?.listen(1)
    }

    #[tokio::test]
    async fn a_path_is_free_again_when_no_process_listens_there() {
        let directory = tempfile::tempdir().expect("create a directory");
        let path = directory.path().join("a.sock");
        let address = ListenAddress::Unix(path.clone());
        let listener = listen(&address).expect("the path is free");
        assert_eq!(listener.address().expect("the address is known"), address);
        let taken = listen(&address).expect_err("a process listens there");
        assert_eq!(taken.kind(), ErrorKind::AddrInUse);
        drop(listener);
        assert!(!path.exists(), "it is removed in the end");

        // A killed process leaves the file like this.
        drop(unix::UnixListener::bind(&path).expect("the path is free"));
        assert!(path.exists());
        drop(listen(&address).expect("no process listens there"));

        fs::write(&path, "no socket").expect("write a file");
        assert!(listen(&address).is_err());
        assert!(path.exists(), "a file that is no socket is kept");
    }

    #[tokio::test]
    async fn a_bound_path_is_taken_before_the_socket_listens() {
        let directory = tempfile::tempdir().expect("create a directory");
        let path = directory.path().join("a.sock");
        let address = ListenAddress::Unix(path.clone());
        let socket = address.bind(PortSharing::Exclusive).expect("the path is free");
        let taken = address.bind(PortSharing::Exclusive).expect_err("the path is bound");
        assert_eq!(taken.kind(), ErrorKind::AddrInUse);
        let _listener = socket.listen(1).expect("the socket is listening");
        unix::UnixStream::connect(path).expect("the socket accepts connections");
    }

    #[tokio::test]
    async fn port_0_binds_any_free_port() {
        let address = ListenAddress::Tcp(([127, 0, 0, 1], 0).into());
        let socket = address.bind(PortSharing::Exclusive).expect("bind a free port");
        let found = socket.address().expect("the address is known");
        assert_ne!(found, address);
        let listener = socket.listen(1).expect("the socket is listening");
        assert_eq!(listener.address().expect("the address is known"), found);
    }
}
