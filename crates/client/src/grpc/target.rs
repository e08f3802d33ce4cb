//! Parses and dials a single endpoint.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use balsa_sockets::endpoint::{Address, EndpointParts, http_port};
use balsa_sockets::socket::Socket;
use balsa_sockets::tls::{Tls, TlsConfig, explain};
use http::Uri;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{CallError, Config, Connection, root_cause};

/// A parsed endpoint.
#[derive(Clone, Debug)]
pub struct Target {
    /// The endpoint as the user wrote it.
    pub(super) name: String,
    /// The scheme and the authority that the server sees.
    pub(super) origin: Uri,
    pub(super) config: Config,
    address: Address,
    tls: Option<Tls>,
}

impl Target {
    /// Parses an endpoint. As in etcdctl, `https` and `unixs` always use TLS, `http` never does,
    /// and other schemes use it if [`Config::tls`] is set.
    ///
    /// # Errors
    ///
    /// The endpoint is malformed, or needs TLS and TLS cannot be used.
    pub fn new(name: &str, config: &Config) -> Result<Target, CallError> {
        let malformed = |reason: &str| CallError::InvalidEndpoint {
            endpoint: name.to_owned(),
            reason: reason.to_owned(),
        };

        // As in etcdctl, a user or a path in the endpoint is ignored, and a port without a host
        // means localhost.
        let parts = EndpointParts::split(name).map_err(malformed)?;
        let is_local = parts.host.is_empty() && parts.port.is_some();
        let host = if is_local { "localhost" } else { parts.host };
        let parts = EndpointParts { user: None, host, path: "", ..parts };

        let tls = match parts.uses_tls {
            Some(false) if parts.socket.is_none() => None,
            Some(true) if config.tls.is_none() => Some(Tls::load(TlsConfig::default())?),
            _ => config.tls.clone(),
        };
        let is_tls = tls.is_some();
        let address = parts.address(Some(http_port(is_tls))).map_err(malformed)?;

        let authority = match &address {
            Address::Tcp { host, port } if parts.port.is_some() => format!("{host}:{port}"),
            Address::Tcp { host, .. } => host.clone(),
            Address::Unix(_) => "localhost".to_owned(),
        };
        let scheme = if is_tls { "https" } else { "http" };
        let origin = Uri::try_from(format!("{scheme}://{authority}"));
        let origin = origin.map_err(|error| malformed(&root_cause(&error)))?;

        Ok(Target { name: name.to_owned(), origin, config: config.clone(), address, tls })
    }

    /// Connects, and verifies the protocol from the server's first bytes.
    ///
    /// # Errors
    ///
    /// A description of the failure.
    pub(super) async fn connect(&self) -> Result<Connection, String> {
        let resolved = self.resolve().await?;
        match timeout(self.config.dial_timeout, self.open(&resolved)).await {
            Ok(opened) => opened,
            Err(_) => Err("no response within the dial timeout; see the member's log".to_owned()),
        }
    }

    /// Whether anything accepts a connection within the dial timeout.
    pub async fn is_listening(&self) -> bool {
        let Ok(resolved) = self.resolve().await else { return false };
        timeout(self.config.dial_timeout, self.open_socket(&resolved))
            .await
            .is_ok_and(|socket| socket.is_ok())
    }

    /// Fetches a page from the server over HTTP.
    ///
    /// # Errors
    ///
    /// A description of the failure.
    pub async fn fetch_page(&self, path: &str) -> Result<String, String> {
        let (socket, host) = self.open_socket(&self.resolve().await?).await?;
        let page = match &self.tls {
            Some(tls) => fetch(tls.connect(socket, host, "http/1.1").await, path).await,
            None => fetch(Ok(socket), path).await,
        };
        page.map_err(|error| root_cause(&error))
    }

    /// Resolves the endpoint's host, if it has one.
    ///
    /// The dial timeout does not cover this step, because the resolver has its own timeouts. If one
    /// of several name servers is down, lookups still succeed, but each takes longer than the dial
    /// timeout.
    async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let Address::Tcp { port, .. } = &self.address else { return Ok(Vec::new()) };
        let found = lookup_host((self.address.host(), *port)).await;
        Ok(found.map_err(|error| root_cause(&error))?.collect())
    }

    async fn open(&self, resolved: &[SocketAddr]) -> Result<Connection, String> {
        let (socket, host) = self.open_socket(resolved).await?;
        let Some(tls) = &self.tls else { return self.start_http2(Box::new(socket)).await };
        let stream = tls.connect(socket, host, "h2").await;
        let stream = stream.map_err(|error| format!("TLS failed: {error}"))?;
        self.start_http2(Box::new(stream)).await
    }

    /// Opens the socket. Also returns the host name that the server's certificate must match.
    async fn open_socket(&self, resolved: &[SocketAddr]) -> Result<(Socket, &str), String> {
        let host = self.address.host();
        match &self.address {
            Address::Tcp { port, .. } => {
                let stream = TcpStream::connect(resolved).await;
                let stream = stream.map_err(|error| match error.kind() {
                    io::ErrorKind::ConnectionRefused => {
                        format!("connection refused: nothing is listening on port {port}")
                    }
                    _ => root_cause(&error),
                })?;
                stream.set_nodelay(true).map_err(|error| root_cause(&error))?;
                Ok((Socket::Left(stream), host))
            }
            Address::Unix(path) => {
                let stream = UnixStream::connect(path).await.map_err(|error| root_cause(&error))?;
                Ok((Socket::Right(stream), host))
            }
        }
    }

    async fn start_http2(&self, stream: Box<dyn Io>) -> Result<Connection, String> {
        let (stream, protocol) = DetectingStream::new(stream);
        let connection = Connection::handshake(stream, self).await;
        let closed = match self.tls {
            Some(_) => {
                "the server closed the TLS connection; it may have rejected the client certificate"
            }
            None => "the server accepted the connection, then closed it",
        };

        match protocol.await.map_err(|_| closed)? {
            Ok(Protocol::Http2) => connection,
            Ok(Protocol::Tls) => Err("the server requires TLS: use https://".to_owned()),
            Ok(Protocol::Http1) => {
                Err("the server speaks only HTTP/1: is this its client port?".to_owned())
            }
            Ok(Protocol::Other) => {
                Err("the server does not speak HTTP/2: is this its client port?".to_owned())
            }
            Err(why) if self.tls.is_some() => Err(format!("TLS failed: {why}")),
            Err(_) => Err(closed.to_owned()),
        }
    }
}

/// The maximum size of a page, in bytes.
const MAX_PAGE_BYTES: u64 = 64 * 1024 * 1024;

/// Sends a GET with HTTP/1.0, so that the response ends when the connection closes.
async fn fetch(
    stream: io::Result<impl AsyncRead + AsyncWrite + Unpin>,
    path: &str,
) -> io::Result<String> {
    let mut stream = stream?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut page = Vec::new();
    stream.take(MAX_PAGE_BYTES).read_to_end(&mut page).await?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// A connection with or without TLS. It is boxed so that the HTTP/2 client is compiled only once.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Io for S {}

/// The length of an HTTP/2 frame header: three bytes of length, then the type and other fields.
const HEADER_BYTES: usize = 9;

/// The offset of the type in a frame header.
const TYPE_OFFSET: usize = 3;

/// The type of a SETTINGS frame.
const SETTINGS: u8 = 4;

/// The first byte of a TLS record: a handshake or an alert.
const TLS: [u8; 2] = [0x16, 0x15];

/// The protocol of a server, detected by the first bytes that it sends.
///
/// A successful connect proves nothing, because the kernel accepts connections even for a hung
/// process. An HTTP/2 server starts with a SETTINGS frame (RFC 9113, section 3.4), and other
/// servers can often be identified by their first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// HTTP/2.
    Http2,
    /// TLS.
    Tls,
    /// HTTP/1 only.
    Http1,
    /// Another protocol.
    Other,
}

impl Protocol {
    /// Detects the protocol. `None` if more bytes are needed.
    fn detect(bytes: &[u8]) -> Option<Protocol> {
        // Go servers send this message to a plaintext client.
        let text = String::from_utf8_lossy(bytes);
        match bytes {
            [first, ..] if TLS.contains(first) => Some(Protocol::Tls),
            _ if text.contains("HTTP request to an HTTPS server") => Some(Protocol::Tls),
            [b'H', b'T', b'T', b'P', ..] => Some(Protocol::Http1),
            _ if bytes.len() < HEADER_BYTES => None,
            _ if bytes[TYPE_OFFSET] == SETTINGS => Some(Protocol::Http2),
            _ => Some(Protocol::Other),
        }
    }
}

/// A connection that reports the protocol of the server.
struct DetectingStream {
    stream: Box<dyn Io>,
    first_bytes: Vec<u8>,
    report: Option<oneshot::Sender<Result<Protocol, String>>>,
}

impl DetectingStream {
    /// Wraps a connection. The receiver gets the protocol, or an error if the connection closes
    /// first.
    fn new(stream: Box<dyn Io>) -> (DetectingStream, oneshot::Receiver<Result<Protocol, String>>) {
        let (report, protocol) = oneshot::channel();
        (DetectingStream { stream, first_bytes: Vec::new(), report: Some(report) }, protocol)
    }

    fn inspect(&mut self, bytes: &[u8]) {
        if self.report.is_none() {
            return;
        }
        self.first_bytes.extend_from_slice(bytes);
        if let Some(protocol) = Protocol::detect(&self.first_bytes)
            && let Some(report) = self.report.take()
        {
            self.first_bytes = Vec::new();
            // The receiver may be gone.
            let _ = report.send(Ok(protocol));
        }
    }
}

impl AsyncRead for DetectingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        match &polled {
            Poll::Ready(Ok(())) => self.inspect(&buffer.filled()[before..]),
            // With TLS 1.3, this is how a client learns that its certificate is rejected.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                if let Some(report) = self.report.take() {
                    let _ = report.send(Err(explain(error)));
                }
            }
            Poll::Ready(Err(_)) | Poll::Pending => {}
        }
        polled
    }
}

impl AsyncWrite for DetectingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_show_the_protocol() {
        for (bytes, protocol) in [
            (&b"\0\0\x12\x04\0\0\0\0\0"[..], Some(Protocol::Http2)),
            (b"\0\0\x12\x04\0\0", None),
            (b"", None),
            (b"\x15\x03\x01\0\x02\x02\x46", Some(Protocol::Tls)),
            (b"HTTP/1.1 400 Bad Request\r\n", Some(Protocol::Http1)),
            (
                b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n",
                Some(Protocol::Tls),
            ),
            (b"220 mail.example ESMTP", Some(Protocol::Other)),
        ] {
            assert_eq!(Protocol::detect(bytes), protocol, "{bytes:?}");
        }
    }
}
