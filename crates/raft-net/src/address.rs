//! The address of a peer.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::endpoint::{Address, EndpointParts};

/// The address of a peer: a host and a port, or the path of a Unix socket.
///
/// Plaintext addresses are written `host:port`, `http://host:port` or `unix://path`. TLS addresses
/// are written `https://host:port` or `unixs://path`. The host is a name, an IPv4 address, or an
/// IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerAddress {
    pub(crate) address: Address,
    is_tls: bool,
}

/// An invalid address, with the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid peer address: {why}")]
pub struct InvalidAddress {
    /// The text.
    pub text: String,
    /// What is wrong with it.
    pub why: &'static str,
}

impl PeerAddress {
    /// The address as a URL.
    pub fn url(&self) -> String {
        match &self.address {
            Address::Tcp { .. } if self.is_tls => format!("https://{self}"),
            Address::Tcp { .. } => format!("http://{self}"),
            Address::Unix(_) => self.to_string(),
        }
    }

    /// Whether connections to this address use TLS.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }
}

/// Whether all of these addresses use TLS, in which case the node must never be contacted in
/// plaintext.
#[cfg(feature = "grpc")]
pub(crate) fn need_tls(addresses: &[PeerAddress]) -> bool {
    !addresses.is_empty() && addresses.iter().all(PeerAddress::is_tls)
}

impl FromStr for PeerAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<PeerAddress, InvalidAddress> {
        let invalid = |why| InvalidAddress { text: text.to_owned(), why };
        let parts = EndpointParts::split(text).map_err(invalid)?;
        let address = parts.address(None).map_err(invalid)?;

        // Every member must be able to dial this address. That also rules out an IPv6 zone such as
        // `%eth0`, which is meaningful only on one machine.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if !parts.host.chars().all(is_plain) && address.host().parse::<Ipv6Addr>().is_err() {
            return Err(invalid(
                "a host name has only letters, digits, dots, hyphens and underscores",
            ));
        }
        Ok(PeerAddress { address, is_tls: parts.uses_tls == Some(true) })
    }
}

impl From<std::net::SocketAddr> for PeerAddress {
    fn from(address: std::net::SocketAddr) -> PeerAddress {
        let host = match address.ip() {
            std::net::IpAddr::V4(ip) => ip.to_string(),
            std::net::IpAddr::V6(ip) => format!("[{ip}]"),
        };
        PeerAddress { address: Address::Tcp { host, port: address.port() }, is_tls: false }
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Address::Tcp { host, port } => write!(f, "{host}:{port}"),
            Address::Unix(path) if self.is_tls => write!(f, "unixs://{path}"),
            Address::Unix(path) => write!(f, "unix://{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_with_and_without_scheme() {
        for (text, url) in [
            ("127.0.0.1:2380", "http://127.0.0.1:2380"),
            ("http://node-1.example:2380", "http://node-1.example:2380"),
            ("http://[::1]:2380/", "http://[::1]:2380"),
            ("https://a:1", "https://a:1"),
            ("unixs:///a", "unixs:///a"),
            // Port 0 is for a cluster of one member, to which no peer connects.
            ("http://localhost:0", "http://localhost:0"),
            ("unix:///run/balsa.sock", "unix:///run/balsa.sock"),
        ] {
            assert_eq!(text.parse::<PeerAddress>().map(|address| address.url()), Ok(url.into()));
        }
    }

    #[test]
    fn invalid_addresses_are_rejected_with_the_reason() {
        for (text, why) in [
            ("ftp://a:1", "scheme"),
            ("a", "port is missing"),
            ("a:x", "must be a number"),
            ("a:70000", "must be a number"),
            ("unix://", "path is missing"),
            (":1", "host is missing"),
            ("::1:2380", "brackets"),
            ("[x]:2380", "no IPv6"),
            ("a*b:1", "only letters"),
            ("http://a:1/path", "a path"),
            ("u@a:1", "a user"),
        ] {
            let error = text.parse::<PeerAddress>().expect_err(text);
            assert!(error.to_string().contains(why), "{error}");
        }
    }
}
