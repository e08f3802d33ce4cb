//! The address of a peer.

use std::fmt;
use std::str::FromStr;

/// Host and port of a peer, or the path of its socket. Written as `host:port`, `http://host:port`
/// or `unix://path`, and with TLS as `https://host:port` or `unixs://path`. The host is a name, an
/// IPv4 address, or an IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerAddress {
    pub(crate) address: Address,
    is_tls: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Address {
    Tcp { host: String, port: u16 },
    Unix(String),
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

    /// Whether connections to it use TLS.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }
}

impl FromStr for PeerAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<PeerAddress, InvalidAddress> {
        let invalid = |why| InvalidAddress { text: text.to_owned(), why };
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let is_tls = matches!(scheme, "https" | "unixs");
        let rest = match scheme {
            "http" | "https" => rest.strip_suffix('/').unwrap_or(rest),
            "unix" | "unixs" if rest.is_empty() => return Err(invalid("the path is missing")),
            "unix" | "unixs" => {
                return Ok(PeerAddress { address: Address::Unix(rest.to_owned()), is_tls });
            }
            _ => return Err(invalid("the scheme must be http, https, unix or unixs")),
        };

        let (host, port) = rest.rsplit_once(':').ok_or_else(|| invalid("the port is missing"))?;
        let port = port.parse().map_err(|_| invalid("the port is not a number up to 65535"))?;
        check_host(host).map_err(invalid)?;
        Ok(PeerAddress { address: Address::Tcp { host: host.to_owned(), port }, is_tls })
    }
}

fn check_host(host: &str) -> Result<(), &'static str> {
    let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Some(address) = in_brackets {
        return match address.parse::<std::net::Ipv6Addr>() {
            Ok(_) => Ok(()),
            Err(_) => Err("the brackets contain no IPv6 address"),
        };
    }

    if host.is_empty() {
        return Err("the host is missing");
    }
    if host.contains(':') {
        return Err("an IPv6 address needs brackets");
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if !host.chars().all(plain) {
        return Err("a host name has only letters, digits, dots, hyphens and underscores");
    }

    Ok(())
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
            ("a:x", "not a number"),
            ("a:70000", "not a number"),
            ("unix://", "path is missing"),
            (":1", "host is missing"),
            ("::1:2380", "brackets"),
            ("[x]:2380", "no IPv6"),
            ("a/b:1", "only letters"),
            ("http://a:1/path", "not a number"),
        ] {
            let error = text.parse::<PeerAddress>().expect_err(text);
            assert!(error.to_string().contains(why), "{error}");
        }
    }
}
