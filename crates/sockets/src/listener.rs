//! Accepts connections, on the client port and on the peer port.
//!
//! ```text
//!   accept ─▶ a task, with an entry in the Backlog ─▶ the port admits it ─▶ it is served
//! ```
//!
//! The accept loop never waits for a client, or for the port to have room. If it did, a health
//! probe would queue in the kernel behind everybody else's connections. Accepted connections wait
//! in a [`Backlog`] instead, which knows their addresses and can treat them fairly.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{self, IpAddr, SocketAddr};
use std::os::unix::net as unix;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use balsa_panics::{Scope, contain, lock};
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::watch;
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
/// The minimum time between two log messages about failed handshakes. It is short, because
/// operators need these messages while they set up certificates.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake (RFC 8446, 5.1). No HTTP request begins with it.
pub const TLS_HANDSHAKE: u8 = 22;

/// An accepted connection, either plaintext or TLS.
pub type Connection = Either<Socket, Box<ServerStream>>;

/// Whether the connections to a socket use TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// Plaintext only.
    Off,
    /// Both TLS and plaintext are accepted, so anyone can connect without a certificate. Use this
    /// while a cluster is migrating to TLS.
    Optional,
    /// TLS only.
    Required,
}

/// A listening socket. It accepts no connections until [`Listener::serve`] is called.
#[derive(Debug)]
pub struct Listener {
    socket: StdListener,
    tls: Option<(Tls, Encryption)>,
    serves_http2: Option<watch::Receiver<bool>>,
}

/// A listening socket that is not registered with a tokio runtime yet.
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
        Listener { socket, tls: None, serves_http2: None }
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

    /// Makes the listener prefer HTTP/1.1 whenever `serves_http2` is false. This affects TLS
    /// clients that offer both HTTP/2 and HTTP/1.1.
    pub fn prefer_http1_unless(self, serves_http2: watch::Receiver<bool>) -> Listener {
        Listener { serves_http2: Some(serves_http2), ..self }
    }

    /// Whether the listener rejects connections without TLS.
    pub fn requires_tls(&self) -> bool {
        matches!(self.tls, Some((_, Encryption::Required)))
    }

    /// The local address of the listener.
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

    /// Accepts connections until `stop` is cancelled, and runs `handler` for each connection.
    ///
    /// The accept loop and the handlers are spawned on the runtime, and tracked in `tasks`. A panic
    /// in a handler ends only that handler's connection.
    ///
    /// # Errors
    ///
    /// If the socket cannot be registered with the runtime.
    pub fn serve<S: Future<Output = ()> + Send + 'static>(
        self,
        runtime: &Handle,
        tasks: &TaskTracker,
        stop: &CancellationToken,
        backlog: &Arc<Backlog>,
        handler: impl Fn(Incoming, BacklogEntry) -> S + Send + 'static,
    ) -> io::Result<()> {
        let tls = self.tls.clone();
        let serves_http2 = self.serves_http2.clone();

        let listener = self.open(runtime)?;
        let tracker = tasks.clone();
        let backlog = Arc::clone(backlog);
        let stopped = stop.clone();

        let accepting = async move {
            loop {
                let (socket, address) = match accept(&listener).await {
                    Ok(accepted) => accepted,
                    // Usually the process has no file descriptors left.
                    Err(error) => {
                        backlog.log_failure(&error);
                        tokio::time::sleep(RETRY_AFTER).await;
                        continue;
                    }
                };

                let entry = backlog.enter(address, &stopped).await;
                let incoming = Incoming {
                    socket,
                    address,
                    tls: tls.clone(),
                    prefers_http1: serves_http2.as_ref().is_some_and(|serves| !*serves.borrow()),
                    backlog: Arc::clone(&backlog),
                };
                tracker.spawn(contain(Scope::Connection, handler(incoming, entry)));
            }
        };

        tasks.spawn_on(stop.clone().run_until_cancelled_owned(accepting), runtime);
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

/// A listening socket that is registered with a tokio runtime.
type OpenListener = Either<TcpListener, (SocketFile, UnixListener)>;

/// Accepts a connection, and returns it with the remote address. The address is taken here because
/// it is no longer available once the connection has been reset.
async fn accept(listener: &OpenListener) -> io::Result<(Socket, Option<SocketAddr>)> {
    match listener {
        Either::Left(listener) => {
            let (stream, address) = listener.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Either::Left(stream), Some(canonical(address))))
        }
        Either::Right((_, listener)) => Ok((Either::Right(listener.accept().await?.0), None)),
    }
}

/// A connection before its TLS handshake.
#[derive(Debug)]
pub struct Incoming {
    socket: Socket,
    address: Option<SocketAddr>,
    tls: Option<(Tls, Encryption)>,
    prefers_http1: bool,
    backlog: Arc<Backlog>,
}

impl Incoming {
    /// The address of the other side, or `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Whether the listener that accepted this connection allows TLS.
    pub fn may_use_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Performs the TLS handshake, if the connection uses TLS. If the handshake fails or takes more
    /// than 5 s, this logs the failure and returns `None`.
    ///
    /// `reserve` is called with the number of bytes that the handshake has received so far, and can
    /// abort the handshake by returning `false`. The future is boxed, so that its memory is freed
    /// when the handshake ends.
    pub fn handshake(
        self,
        reserve: impl FnMut(usize) -> bool + Send + 'static,
    ) -> Pin<Box<impl Future<Output = Option<Connection>> + Send>> {
        let Incoming { socket, address, tls, prefers_http1, backlog } = self;
        Box::pin(async move {
            let Some((tls, encryption)) = tls else { return Some(Either::Left(socket)) };
            let handshake = async {
                match first_byte(&socket).await {
                    // The client closed without sending anything, as load balancers do in a health
                    // check.
                    None => Ok(None),
                    Some(byte) if byte != TLS_HANDSHAKE && encryption == Encryption::Optional => {
                        Ok(Some(Either::Left(socket)))
                    }
                    Some(_) => {
                        let stream = tls.accept(socket, address, prefers_http1, reserve).await?;
                        Ok(Some(Either::Right(stream)))
                    }
                }
            };

            let error = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
                Ok(Ok(connection)) => return connection,
                Ok(Err(error)) => error,
                Err(_) => io::Error::other("the handshake timed out"),
            };

            tls.count_rejected();
            backlog.log_rejection(address, &error);
            None
        })
    }
}

/// The process's limit of open files.
pub fn open_files_limit() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// The size of the peer port's [`Backlog`], which holds connections until the other side has
/// identified itself as a node.
pub fn max_peer_handshakes() -> usize {
    (open_files_limit() / 64).clamp(8, 64)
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

/// The address of the other side, or `None` for a Unix socket.
pub fn remote_address(socket: &Socket) -> Option<SocketAddr> {
    let Either::Left(stream) = socket else { return None };
    stream.peer_addr().ok().map(canonical)
}

/// Converts an IPv4-mapped address to plain IPv4. A dual-stack socket reports an IPv4 client as
/// `::ffff:a.b.c.d`.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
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

/// The connections of a port that have been accepted, but not admitted yet.
///
/// Anybody can open such connections, so their number is limited. At the limit, a new connection
/// displaces another: the oldest connection from the IP address with the most waiting connections.
/// A flood from one address therefore cannot lock out other addresses.
#[derive(Debug)]
pub struct Backlog {
    /// What log messages call the other side: `client` or `peer`.
    remote: &'static str,
    /// How many connections may wait.
    max_waiting: usize,
    /// Limits the number of open sockets to twice `max_waiting`.
    ///
    /// The extra permits are for displaced connections that have not closed yet. Without them, each
    /// `accept` would have to wait until a displaced connection has closed, and a flood would fill
    /// the kernel's accept queue.
    permits: Arc<Semaphore>,
    entries: Mutex<Entries>,
    failed: LogLimit,
    rejected: LogLimit,
}

#[derive(Debug, Default)]
struct Entries {
    last_number: u64,
    count: usize,
    /// The waiting connections, by IP address and then in order of arrival. Cancelling a
    /// connection's token displaces that connection.
    by_address: BTreeMap<Option<IpAddr>, BTreeMap<u64, CancellationToken>>,
}

/// A connection's place in a [`Backlog`].
#[derive(Debug)]
pub struct BacklogEntry {
    backlog: Arc<Backlog>,
    address: Option<IpAddr>,
    number: u64,
    displaced: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

impl BacklogEntry {
    /// Waits for the future `admission`, and then removes the connection from the backlog.
    ///
    /// Returns `None` if a newer connection displaces this connection first, or if the listener
    /// stops. The caller must then close the connection.
    pub async fn wait_for<F: Future>(self, admission: F) -> Option<F::Output> {
        tokio::select! {
            // Try the admission first. In a burst, a connection may be displaced before its task
            // has even run, although the port has room for it.
            biased;
            admitted = admission => Some(admitted),
            () = self.displaced.cancelled() => None,
        }
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        lock(&self.backlog.entries).remove(self.address, self.number);
    }
}

impl Entries {
    fn remove(&mut self, address: Option<IpAddr>, number: u64) -> Option<CancellationToken> {
        let tokens = self.by_address.get_mut(&address)?;
        let token = tokens.remove(&number)?;
        self.count -= 1;
        if tokens.is_empty() {
            self.by_address.remove(&address);
        }
        Some(token)
    }

    /// Removes the oldest entry of the IP address that has the most entries.
    fn displace(&mut self) -> Option<CancellationToken> {
        let oldest = self.by_address.iter().filter_map(|(address, tokens)| {
            Some((Reverse(tokens.len()), *tokens.first_key_value()?.0, *address))
        });
        let (_, number, address) = oldest.min()?;
        self.remove(address, number)
    }
}

impl Backlog {
    /// Creates a backlog in which up to `limit` connections may wait. A limit of 0 counts as 1.
    ///
    /// Including displaced connections that are still closing, the backlog holds up to twice as
    /// many sockets. `remote` names the other side in log messages: `client` or `peer`.
    pub fn new(remote: &'static str, limit: usize) -> Arc<Backlog> {
        let max_waiting = limit.max(1);
        Arc::new(Backlog {
            remote,
            max_waiting,
            permits: Arc::new(Semaphore::new(2 * max_waiting)),
            entries: Mutex::default(),
            failed: LogLimit::new(LOG_INTERVAL),
            rejected: LogLimit::new(REJECTION_LOG_INTERVAL),
        })
    }

    /// Adds a connection, and displaces another if the backlog is full. This waits only if too many
    /// displaced connections have not closed yet.
    async fn enter(
        self: &Arc<Self>,
        address: Option<SocketAddr>,
        stop: &CancellationToken,
    ) -> BacklogEntry {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");

        let address = address.map(|address| address.ip());
        let displaced = stop.child_token();
        let mut entries = lock(&self.entries);
        if entries.count == self.max_waiting {
            entries.displace().inspect(CancellationToken::cancel);
        }

        entries.count += 1;
        entries.last_number += 1;
        let number = entries.last_number;
        entries.by_address.entry(address).or_default().insert(number, displaced.clone());
        BacklogEntry { backlog: Arc::clone(self), address, number, displaced, _permit: permit }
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

/// Rate-limits the log messages for an event that may repeat often. The event is logged
/// immediately, and then at most once per interval.
// Shared with Balsa's other crates, and not part of the API.
#[doc(hidden)]
#[derive(Debug)]
pub struct LogLimit {
    interval: Duration,
    /// When the event was last logged, and how often it has happened since.
    state: Mutex<(Option<Instant>, u64)>,
}

impl Default for LogLimit {
    /// Logs at most once per minute.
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
        let mut state = lock(&self.state);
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

    use super::*;
    use crate::socket::PortSharing;

    #[tokio::test]
    async fn the_address_with_the_most_entries_loses_its_oldest() {
        let backlog = Backlog::new("client", 3);
        let stop = CancellationToken::new();
        let mut waiting = Vec::new();
        for host in [1, 2, 2, 2, 3, 4] {
            let entry = backlog.enter(Some(([10, 0, 0, host], 1).into()), &stop).await;
            waiting.push(tokio::spawn(entry.wait_for(std::future::pending::<()>())));
        }

        while !waiting[..3].iter().all(|task| task.is_finished()) {
            tokio::task::yield_now().await;
        }
        let displaced: Vec<bool> = waiting.iter().map(|task| task.is_finished()).collect();
        assert_eq!(displaced, [true, true, true, false, false, false]);
        assert_eq!(backlog.entries.lock().expect("lock").by_address.len(), 3);

        stop.cancel();
        for task in waiting {
            assert_eq!(task.await.expect("the task ends"), None);
        }
        assert!(backlog.entries.lock().expect("lock").by_address.is_empty());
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
        let (accepted, address) =
            accept(&Either::Left(listener)).await.expect("accept the connection");
        assert_eq!([remote_address(&accepted), address], [client.local_addr().ok(); 2]);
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
