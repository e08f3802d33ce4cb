//! Listen addresses: TCP, or the path of a Unix socket.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net as unix;
use std::path::{Path, PathBuf};

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixSocket, UnixStream};
use tokio_util::either::Either;

use crate::endpoint::Address;

/// A connected socket.
pub type Socket = Either<TcpStream, UnixStream>;

/// An address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// A TCP address. With port 0 the system chooses a free port. `[::]` accepts both IPv6 and
    /// IPv4, or only IPv4 on a system without IPv6.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// Whether other sockets may listen on the same TCP port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PortSharing {
    /// No other socket may listen on the same address and port. A wildcard address conflicts with
    /// every address.
    #[default]
    Exclusive,
    /// Other sockets may share the port if they also set `SO_REUSEPORT`. A new connection goes to
    /// the socket with the most specific address. If several sockets have that address, the system
    /// picks one.
    Shared,
}

impl From<SocketAddr> for ListenAddress {
    fn from(address: SocketAddr) -> ListenAddress {
        ListenAddress::Tcp(address)
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Tcp(address) => write!(f, "{address}"),
            ListenAddress::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

impl ListenAddress {
    /// The address to bind for an endpoint. As in Go, `0.0.0.0` stands for all addresses of both
    /// families.
    ///
    /// # Errors
    ///
    /// The host is a name other than `localhost`. The address of such a name may change.
    pub fn resolve(address: &Address) -> Result<ListenAddress, String> {
        let port = match address {
            Address::Tcp { port, .. } => *port,
            Address::Unix(path) => return Ok(ListenAddress::Unix(path.into())),
        };

        let host = address.host();
        if let Ok(ip) = host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            let ip = if ip.is_unspecified() { Ipv6Addr::UNSPECIFIED.into() } else { ip };
            return Ok(SocketAddr::new(ip, port).into());
        }
        if host != "localhost" {
            return Err(format!("expected IP in URL for binding ({host}:{port})"));
        }

        let found = (host, port).to_socket_addrs();
        let found: Vec<SocketAddr> =
            found.map_err(|error| format!("cannot find localhost: {error}"))?.collect();
        let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
        first.copied().map(Into::into).ok_or_else(|| "localhost has no address".to_owned())
    }

    /// Binds a socket to the address. Connections are refused until [`BoundSocket::listen`].
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::AddrInUse`] if the address is in use, or another error of the operating
    /// system.
    pub fn bind(&self, sharing: PortSharing) -> io::Result<BoundSocket> {
        match self {
            ListenAddress::Tcp(address) => {
                let (socket, ip) = tcp_socket(address.ip(), TcpSocket::new_v6)?;
                let mut address = *address;
                address.set_ip(ip);
                socket.set_reuseaddr(true)?;
                if sharing == PortSharing::Shared {
                    socket.set_reuseport(true)?;
                }
                socket.bind(address)?;
                Ok(BoundSocket(Either::Left(socket)))
            }
            ListenAddress::Unix(path) => {
                remove_stale_socket(path)?;
                let socket = UnixSocket::new_stream()?;
                socket.bind(path)?;
                Ok(BoundSocket(Either::Right((SocketFile(path.clone()), socket))))
            }
        }
    }
}

/// Creates a socket for `ip`, and returns it with the address to bind. That address is `ip`, except
/// that `[::]` becomes `0.0.0.0` on a system without IPv6.
fn tcp_socket(
    ip: IpAddr,
    new_v6: fn() -> io::Result<TcpSocket>,
) -> io::Result<(TcpSocket, IpAddr)> {
    match ip {
        IpAddr::V4(_) => Ok((TcpSocket::new_v4()?, ip)),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => match new_v6() {
            Ok(socket) => {
                // Set dual-stack mode explicitly, because the default depends on the system's
                // settings.
                sockopt::set_ipv6_v6only(&socket, false)?;
                Ok((socket, ip))
            }
            // The kernel has no IPv6, or a sandbox forbids it.
            Err(_) => Ok((TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into())),
        },
        IpAddr::V6(_) => Ok((new_v6()?, ip)),
    }
}

/// Removes a socket file that a previous process has left behind.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    // Probe with a datagram socket, which is refused only if no process owns the file. A stream
    // connection would also be refused by a live socket that is not listening yet.
    if is_socket && unix::UnixDatagram::unbound()?.connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    Ok(())
}

/// The file of a Unix socket. It is removed on drop.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl SocketFile {
    pub(crate) fn address(&self) -> ListenAddress {
        ListenAddress::Unix(self.0.clone())
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next process that listens on this path removes the file.
        let _ = fs::remove_file(&self.0);
    }
}

/// A socket that is bound to its address and does not listen yet.
#[derive(Debug)]
pub struct BoundSocket(pub(crate) Either<TcpSocket, (SocketFile, UnixSocket)>);

impl BoundSocket {
    /// Starts to listen, for a small server that needs neither TLS nor limits per client.
    ///
    /// # Errors
    ///
    /// This is a Unix socket, or an error of the operating system.
    pub fn listen_tcp(self, backlog: u32) -> io::Result<TcpListener> {
        match self.0 {
            Either::Left(socket) => socket.listen(backlog),
            Either::Right(_) => Err(io::Error::other("a Unix socket is not supported here")),
        }
    }

    /// The socket's local address. If it was bound to port 0, this has the port that the system
    /// chose.
    ///
    /// # Errors
    ///
    /// If the system call fails.
    pub fn address(&self) -> io::Result<ListenAddress> {
        match &self.0 {
            Either::Left(socket) => socket.local_addr().map(ListenAddress::Tcp),
            Either::Right((file, _)) => Ok(file.address()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_ipv6_only_the_wildcard_address_falls_back_to_ipv4() {
        let unsupported = || Err(rustix::io::Errno::AFNOSUPPORT.into());
        let (socket, ip) =
            tcp_socket(Ipv6Addr::UNSPECIFIED.into(), unsupported).expect("create a socket");
        assert_eq!(ip, Ipv4Addr::UNSPECIFIED);
        assert!(socket.local_addr().expect("get the local address").is_ipv4());
        assert!(tcp_socket(Ipv6Addr::LOCALHOST.into(), unsupported).is_err());
    }
}
