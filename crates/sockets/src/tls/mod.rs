//! TLS for the peer port, the client port and clients, on `rustls`.
//!
//! ```text
//!   TlsConfig ─▶ files, read twice a second ─▶ Tls ─┬▶ accept   (a Listener calls it)
//!                                                   └▶ connect
//! ```
//!
//! New connections use changed certificate files within about a second. If a changed file is
//! invalid, the error is logged and the file's previous contents stay in use.
//!
//! A reload normally leaves open connections alone. Incoming connections and connections to peers
//! are closed only if the new files revoke the other side's certificate or remove its CA.
//!
//! Each [`Tls`] runs incoming handshakes on a dedicated thread, so that they cannot delay requests
//! or heartbeats. This matters because anyone can start a handshake, and each handshake costs the
//! server a signature. The thread is shared fairly between IP addresses, so a flood from one
//! address does not delay the handshakes of other addresses.
//!
//! # The crypto provider
//!
//! The program chooses the cryptography of `rustls`. Either enable the feature `tls-aws-lc`, or
//! install a provider before [`Tls::load`]. An installed provider takes precedence.
//!
//! ```
//! // Or `rustls::crypto::ring`, or any other provider.
//! let provider = rustls::crypto::aws_lc_rs::default_provider();
//! provider.install_default().expect("no other provider is installed");
//! ```

mod certificate;
mod config;
mod der;
mod leaf;
mod names;
mod path;
mod verify;

use std::fmt;
use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use balsa_panics::{Scope, contain};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tokio_util::io::InspectReader;
use tokio_util::task::AbortOnDropHandle;

pub use config::{CertFiles, TlsConfig, TlsError, TlsVersion};
pub use verify::explain;

use crate::socket::Socket;
use crate::turns::Turns;
use certificate::Certificate;
use config::{FileContents, HandshakeConfig};
use path::Purpose;
use verify::Verifier;

/// How often the files are polled.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// A TLS connection to a server.
pub type ClientStream = client::TlsStream<Socket>;

/// A socket that passes the bytes it reads to a callback, which counts them.
type CountedSocket = InspectReader<Socket, Box<dyn FnMut(&[u8]) + Send>>;

/// Accepts and opens TLS connections, and reloads its certificate files when they change. Clones
/// share their state and compare equal.
#[derive(Clone)]
pub struct Tls(Arc<TlsState>);

struct TlsState {
    config: TlsConfig,
    loaded: watch::Receiver<Arc<HandshakeConfig>>,
    /// The error of the last reload, if the files on disk could not be loaded.
    reload_error: watch::Receiver<Option<TlsError>>,
    rejected: AtomicU64,
    turns: Arc<Turns>,
    /// The runtime for incoming handshakes and for reloading. This field is `None` only during
    /// `drop`.
    runtime: Option<Runtime>,
}

/// The state of a [`Tls`], for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsStatus {
    /// The earliest expiry of this side's certificates and their intermediate CAs, as a Unix
    /// timestamp.
    pub expires_at: Option<i64>,
    /// The earliest expiry of the CAs in [`TlsConfig::trusted_ca_file`], as a Unix timestamp. If the
    /// file has several certificates for one CA, the one that expires last counts.
    pub ca_expires_at: Option<i64>,
    /// Whether the files on disk are currently invalid. If so, their last valid contents are still
    /// in use.
    pub has_invalid_files: bool,
    /// How many incoming handshakes have failed or timed out.
    pub rejected: u64,
}

impl Tls {
    /// Reads the files, and reloads them whenever they change.
    ///
    /// # Errors
    ///
    /// - [`TlsError::File`] if a file is missing or invalid.
    /// - [`TlsError::Config`] if the settings contradict each other.
    /// - [`TlsError::NoCryptoProvider`] if the program has not chosen a crypto provider.
    /// - [`TlsError::Thread`] if the handshake thread cannot be spawned.
    pub fn load(config: TlsConfig) -> Result<Tls, TlsError> {
        config.check()?;
        let contents = config.read_files();
        let first = config.load(&contents)?;

        // As in etcd, a certificate outside its validity period does not prevent startup, because
        // the local clock may be wrong.
        if let Err(error) = config.check_dates(&contents, &FileContents::new()) {
            tracing::error!(%error, "clients and peers will reject this certificate");
        } else if config.is_symmetric
            && let Err(error) = config.check_own_cert(&first, &contents)
        {
            tracing::warn!(%error, "members with the same TLS settings will reject this member");
        }

        let runtime = Builder::new_multi_thread()
            .thread_name("balsa-tls")
            .worker_threads(1)
            .enable_all()
            .build()
            .map_err(|error| TlsError::Thread(error.to_string()))?;

        let (reloads, loaded) = watch::channel(Arc::new(first));
        let (errors, reload_error) = watch::channel(None);
        runtime.spawn(follow_files(config.clone(), contents, reloads, errors));

        let rejected = AtomicU64::new(0);
        let turns = Arc::new(Turns::new(1));
        let runtime = Some(runtime);
        Ok(Tls(Arc::new(TlsState { config, loaded, reload_error, rejected, turns, runtime })))
    }

    /// Returns the certificates' expiry, whether the files are valid, and the number of failed
    /// handshakes.
    pub fn status(&self) -> TlsStatus {
        let loaded = self.0.loaded.borrow();
        TlsStatus {
            expires_at: loaded.expires_at,
            ca_expires_at: loaded.ca_expires_at,
            has_invalid_files: self.0.reload_error.borrow().is_some(),
            rejected: self.0.rejected.load(Ordering::Relaxed),
        }
    }

    /// Whether a client needs a certificate from a trusted CA.
    pub fn verifies_clients(&self) -> bool {
        self.0.config.trusted_ca_file.is_some()
    }

    /// Performs the handshake as a client, without a timeout. `host` is the name or IP address that
    /// the server's certificate must have, unless [`TlsConfig::server_name`] is set. `protocol` is
    /// `h2` or `http/1.1`.
    ///
    /// # Errors
    ///
    /// If the handshake fails. With TLS 1.3, a server rejects the client's certificate only after
    /// the handshake. Then the first read fails.
    pub async fn connect(
        &self,
        socket: Socket,
        host: &str,
        protocol: &str,
    ) -> io::Result<ClientStream> {
        self.connect_on(socket, host, protocol).await
    }

    async fn connect_on<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
        host: &str,
        protocol: &str,
    ) -> io::Result<client::TlsStream<S>> {
        let host = self.0.config.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.0.loaded.borrow().client));
        let connecting = connector.with_alpn(vec![protocol.into()]).connect(name, socket);
        connecting.await.map_err(explained)
    }

    /// Like [`Tls::connect`] for HTTP/2, but the connection fails if a reload revokes the server's
    /// certificate or removes its CA.
    pub async fn connect_revocable<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
        host: &str,
    ) -> io::Result<Revocable<client::TlsStream<S>>> {
        let mut reloads = self.0.loaded.clone();
        let verifier = Arc::clone(&reloads.borrow_and_update().verifier);
        let stream = self.connect_on(socket, host, "h2").await?;

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let rejection =
            wait_until_rejected(chain, Purpose::Server, UnixTime::now(), verifier, reloads);
        Ok(Revocable { stream, rejection: Some(Box::pin(rejection)) })
    }

    /// Performs the handshake as a server, without a timeout.
    ///
    /// `reserve` is told how many bytes the handshake has received, and can abort it by returning
    /// `false`; see [`Incoming::handshake`](crate::listener::Incoming::handshake).
    pub(crate) async fn accept(
        &self,
        socket: Socket,
        from: Option<SocketAddr>,
        prefers_http1: bool,
        reserve: impl FnMut(usize) -> bool + Send + 'static,
    ) -> io::Result<Box<ServerStream>> {
        let mut reloads = self.0.loaded.clone();
        let loaded = Arc::clone(&reloads.borrow_and_update());
        let address_to_check = from.filter(|_| self.0.config.checks_client_address);
        let turns = Arc::clone(&self.0.turns);

        let handshake = async move {
            let config = loaded.server.clone();
            let mut config = config.ok_or_else(|| io::Error::other("no server certificate"))?;
            if prefers_http1 {
                Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|name| name != b"http/1.1");
            }

            let accepting = accept_metered(config.into(), socket, reserve);
            let stream = turns.run(from.map(|from| from.ip()), accepting).await?;

            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            if let (Some(cert), Some(address)) = (chain.first(), address_to_check) {
                verify::check_address(cert, address.ip()).await?;
            }

            let verifier = Arc::clone(&loaded.verifier);
            let rejection =
                wait_until_rejected(chain, Purpose::Client, UnixTime::now(), verifier, reloads);
            Ok(Box::new(ServerStream { stream, rejection: Some(Box::pin(rejection)) }))
        };

        let runtime = self.0.runtime.as_ref().expect("only `drop` takes the runtime");
        let task = runtime.spawn(contain(Scope::Connection, Box::pin(handshake)));
        AbortOnDropHandle::new(task).await?.map_err(io::Error::other)?
    }

    /// Performs a second TLS handshake, as the server, inside a connection that this side has
    /// opened as a TLS client.
    ///
    /// The first handshake verified only the other side's server certificate. This handshake
    /// verifies its client certificate, which may be a different certificate and can be revoked
    /// separately.
    pub async fn accept_nested<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<Revocable<server::TlsStream<S>>> {
        let mut reloads = self.0.loaded.clone();
        let loaded = Arc::clone(&reloads.borrow_and_update());
        let config = loaded.server.clone();
        let config = config.ok_or_else(|| io::Error::other("no server certificate"))?;
        let stream = TlsAcceptor::from(config).accept(stream).await?;

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let verifier = Arc::clone(&loaded.verifier);
        let rejection =
            wait_until_rejected(chain, Purpose::Client, UnixTime::now(), verifier, reloads);
        Ok(Revocable { stream, rejection: Some(Box::pin(rejection)) })
    }

    /// Whether a client with this certificate chain would be accepted now. The certificates are in
    /// DER, starting with the client's own.
    // For the fuzzer, and not part of the API.
    #[doc(hidden)]
    pub fn accepts_client(&self, chain: &[Vec<u8>]) -> bool {
        let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from_slice(der)).collect();
        let verifier = &self.0.loaded.borrow().verifier;
        chain.split_first().is_some_and(|(cert, intermediates)| {
            verifier.check_client(cert, intermediates, UnixTime::now()).is_ok()
        })
    }

    /// Counts an incoming handshake that has failed.
    pub(crate) fn count_rejected(&self) {
        self.0.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a future that completes the next time that changed TLS files are loaded.
    pub fn next_reload(&self) -> impl Future<Output = ()> + use<> {
        let mut reloads = self.0.loaded.clone();
        reloads.mark_unchanged();
        async move {
            if reloads.changed().await.is_err() {
                pending().await
            }
        }
    }
}

impl PartialEq for Tls {
    fn eq(&self, other: &Tls) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Tls {}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.config.fmt(f)
    }
}

impl Drop for TlsState {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which would panic inside an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Performs a server handshake, and aborts it if `reserve` finds no memory for the bytes received.
///
/// `reserve` is called only after each poll, so a handshake briefly holds bytes that it has not
/// reserved. The excess is bounded, because all handshakes run on one thread and only one is polled
/// at a time.
async fn accept_metered(
    acceptor: TlsAcceptor,
    socket: Socket,
    mut reserve: impl FnMut(usize) -> bool,
) -> io::Result<server::TlsStream<CountedSocket>> {
    let received = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&received);
    let count = move |bytes: &[u8]| {
        counter.fetch_add(bytes.len(), Ordering::Relaxed);
    };

    let mut accepting = pin!(acceptor.accept(CountedSocket::new(socket, Box::new(count))));
    poll_fn(move |context| {
        let step = accepting.as_mut().poll(context).map_err(explained)?;
        if !reserve(received.load(Ordering::Relaxed)) {
            return Poll::Ready(Err(io::Error::other(
                "there is not enough memory for a TLS handshake of this size",
            )));
        }
        step.map(Ok)
    })
    .await
}

fn explained(error: io::Error) -> io::Error {
    io::Error::other(explain(&error))
}

/// Polls the TLS files, and puts their new contents into use after each valid change.
async fn follow_files(
    config: TlsConfig,
    mut in_use: FileContents,
    reloads: watch::Sender<Arc<HandshakeConfig>>,
    errors: watch::Sender<Option<TlsError>>,
) {
    let config = Arc::new(config);
    let port = if config.is_symmetric { "peer" } else { "client" };
    let mut previous = in_use.clone();
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let files = Arc::clone(&config);
        let Ok(read) = tokio::task::spawn_blocking(move || files.read_files()).await else {
            return;
        };

        // Apply a change only after two polls have read the same contents, because a half-written
        // file can be valid. For example, a file with only the first of two CAs would close all
        // connections that rely on the second CA.
        if read != previous {
            previous = read;
            continue;
        }

        // Loads these files, if they have changed.
        let mut take = |paths: &[&PathBuf]| {
            let mut contents = in_use.clone();
            contents.extend(paths.iter().map(|&path| (path.clone(), read[path].clone())));
            if contents != in_use {
                reloads.send_replace(Arc::new(config.reload(&contents, &in_use)?));
                let files: Vec<_> =
                    paths.iter().filter(|&&path| read[path] != in_use[path]).collect();
                tracing::info!(port, ?files, "reloaded TLS files");
                in_use = contents;
            }
            Ok(())
        };

        let groups = config.file_groups();
        let error = take(&groups.concat()).err();
        if error.is_some() {
            // Try each group of files on its own, so that a broken key does not delay a revocation.
            // Errors are ignored here, because `error` is logged below.
            for group in &groups {
                let _ = take(group);
            }
        }

        let is_new = errors.send_replace(error.clone()) != error;
        if let Some(error) = error.filter(|_| is_new) {
            tracing::error!(port, %error, "TLS files are invalid: the previous ones stay in use");
        }
    }
}

/// Returns when a reload makes the other side's certificate chain unacceptable.
async fn wait_until_rejected(
    chain: Vec<CertificateDer<'static>>,
    purpose: Purpose,
    accepted_at: UnixTime,
    mut verifier: Arc<Verifier>,
    mut reloads: watch::Receiver<Arc<HandshakeConfig>>,
) {
    while let Some(cert) = chain.first()
        && reloads.changed().await.is_ok()
    {
        let current = Arc::clone(&reloads.borrow_and_update().verifier);
        if !current.trusts_the_same(&verifier)
            && let Err(error) = current.recheck(&chain, purpose, accepted_at)
        {
            let subject = verify::subject(cert);
            let error = verify::reason(&error);
            tracing::warn!(
                subject,
                error,
                "connection closed: the certificate is no longer accepted"
            );
            return;
        }
        verifier = current;
    }
    pending().await
}

/// A TLS connection from a client.
pub type ServerStream = Revocable<server::TlsStream<CountedSocket>>;

/// A TLS connection whose reads and writes start to fail if a reload revokes the other side's
/// certificate or removes its CA.
pub struct Revocable<S> {
    stream: S,
    /// A future that completes when the certificate is rejected ([`wait_until_rejected`]), or
    /// `None` after it has completed.
    rejection: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl ServerStream {
    /// The socket that carries the encrypted data.
    pub fn socket(&self) -> &Socket {
        self.stream.get_ref().0.get_ref()
    }

    /// The common name in the client's certificate. Clients are asked for a certificate only if
    /// there is a CA to verify it.
    pub fn common_name(&self) -> Option<String> {
        let cert =
            Certificate::parse(self.stream.get_ref().1.peer_certificates()?.first()?).ok()?;
        cert.common_name().filter(|name| !name.is_empty()).map(str::to_owned)
    }

    /// Waits until the client sends data; `false` if it disconnects instead.
    pub(crate) async fn has_data(&mut self) -> bool {
        self.stream.fill_buf().await.is_ok_and(|data| !data.is_empty())
    }
}

impl<S: Unpin> Revocable<S> {
    /// Returns the stream, or an error if the other side's certificate is no longer accepted.
    fn if_allowed(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        self.rejection.take_if(|rejection| rejection.as_mut().poll(context).is_ready());
        match self.rejection {
            Some(_) => Ok(Pin::new(&mut self.stream)),
            None => Err(io::Error::other("the certificate is no longer accepted")),
        }
    }
}

impl<S> fmt::Debug for Revocable<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Revocable")
            .field("is_rejected", &self.rejection.is_some())
            .finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.if_allowed(context)?.poll_read(context, buffer).map(|read| match read {
            // Treat a missing `close_notify` as a normal end of the stream, because many clients
            // omit it. HTTP detects a truncated request by itself.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            read => read,
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.if_allowed(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.if_allowed(context)?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.if_allowed(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.if_allowed(context)?.poll_shutdown(context)
    }
}
