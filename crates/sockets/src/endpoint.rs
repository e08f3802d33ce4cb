//! Parses the endpoints of peers, servers and OpenTelemetry collectors.
//!
//! Parsing has two steps: [`EndpointParts`] splits the text, and [`EndpointParts::address`]
//! validates the parts. Between the steps, the caller decides what a missing scheme or port means.
//! Error messages do not include the input, so the caller should add it.

use std::net::Ipv6Addr;

/// An endpoint of the form `[SCHEME://][USER@]HOST[:PORT][/PATH]`, or `unix://PATH`.
#[derive(Clone, Copy, Debug, Default)]
pub struct EndpointParts<'a> {
    /// Whether the scheme asks for TLS; `None` if there is no scheme.
    pub uses_tls: Option<bool>,
    /// The path of a Unix socket. As in etcd, a relative path may have the form `host:port`.
    pub socket: Option<&'a str>,
    /// The user information before an `@`.
    pub user: Option<&'a str>,
    /// A name, an IPv4 address, or an IPv6 address in brackets.
    pub host: &'a str,
    /// The port as written. It has not been checked to be a number.
    pub port: Option<&'a str>,
    /// The path, with the query and the fragment.
    pub path: &'a str,
}

impl<'a> EndpointParts<'a> {
    /// Splits an endpoint. Fails only if its scheme is unknown.
    pub fn split(text: &'a str) -> Result<Self, &'static str> {
        match text.split_once("://") {
            Some((scheme, rest)) => Self::after_scheme(scheme, rest)
                .ok_or("the scheme must be http, https, unix or unixs"),
            None => Ok(Self::tcp(None, text)),
        }
    }

    /// Splits a member's URL, with etcd's rules and error messages.
    ///
    /// The URL must have a scheme and a port. The scheme is case-insensitive. A Unix socket needs
    /// no port, and may also be written as `unix:PATH`.
    pub fn split_url(text: &'a str) -> Result<Self, &'static str> {
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let parts = Self::after_scheme(&scheme, rest.strip_prefix("//").unwrap_or(rest))
            .filter(|parts| parts.socket.is_some() || rest.starts_with("//"))
            .ok_or("URL scheme must be http, https, unix, or unixs")?;

        if parts.socket.is_none() && parts.port.is_none() {
            return Err("URL address does not have the form \"host:port\"");
        }
        Ok(parts)
    }

    /// Returns the address to dial or to listen on. Fails if a part is missing or malformed, if the
    /// endpoint contains a user name, or if it has a path other than `/`.
    pub fn address(&self, default_port: Option<u16>) -> Result<Address, &'static str> {
        match self.socket {
            Some("") => return Err("the socket path is missing"),
            Some(path) => return Ok(Address::Unix(path.to_owned())),
            None => {}
        }
        if self.user.is_some() {
            return Err("URL must not contain a user");
        }
        if !matches!(self.path, "" | "/") {
            return Err("URL must not contain a path");
        }

        let port = match self.port {
            Some(port) => port.parse().map_err(|_| "the port must be a number up to 65535")?,
            None => default_port.ok_or("the port is missing")?,
        };
        check_host(self.host)?;
        Ok(Address::Tcp { host: self.host.to_owned(), port })
    }

    fn after_scheme(scheme: &str, rest: &'a str) -> Option<Self> {
        let uses_tls = Some(matches!(scheme, "https" | "unixs"));
        match scheme {
            "http" | "https" => Some(Self::tcp(uses_tls, rest)),
            "unix" | "unixs" => Some(Self { uses_tls, socket: Some(rest), ..Self::default() }),
            _ => None,
        }
    }

    fn tcp(uses_tls: Option<bool>, text: &'a str) -> Self {
        let (authority, path) = text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()));
        let (user, address) = match authority.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, authority),
        };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, Some(port)),
            _ => (address, None),
        };
        Self { uses_tls, socket: None, user, host, port, path }
    }
}

/// The address of a server: a TCP host and port, or a Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    /// A TCP port.
    Tcp {
        /// The host as written in a URL, so an IPv6 address is in brackets.
        host: String,
        /// The port.
        port: u16,
    },
    /// The path of a Unix socket.
    Unix(String),
}

impl Address {
    /// The host name or IP address that the server's certificate must contain.
    ///
    /// For a Unix socket this is `localhost`. The exception, as in etcd, is a socket whose file
    /// name has the form `host:port`, for which it is the `host` part.
    pub fn host(&self) -> &str {
        match self {
            Address::Tcp { host, .. } => host.trim_matches(['[', ']']),
            Address::Unix(path) => {
                let file = path.rsplit('/').next().unwrap_or(path);
                file.rsplit_once(':').map_or("localhost", |(host, _port)| host)
            }
        }
    }
}

/// The default port of HTTPS or HTTP.
pub fn http_port(uses_tls: bool) -> u16 {
    if uses_tls { 443 } else { 80 }
}

fn check_host(host: &str) -> Result<(), &'static str> {
    if let Some(inner) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        let ip = inner.split_once('%').map_or(inner, |(ip, _zone)| ip);
        ip.parse::<Ipv6Addr>().map(drop).map_err(|_| "the brackets contain no IPv6 address")
    } else if host.contains(char::is_whitespace) {
        Err("the host contains a space; separate several addresses with commas")
    } else if host.contains(':') {
        Err("an IPv6 address must be in brackets")
    } else if host.is_empty() {
        Err("the host is missing")
    } else {
        Ok(())
    }
}
