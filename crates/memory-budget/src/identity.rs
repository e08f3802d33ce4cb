//! The identities between which a pool is shared.

use std::net::IpAddr;
use std::sync::Arc;

/// Who a client is. All accounts with the same identity together get one turn at a pool, so a client
/// gains nothing by opening more connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientIdentity {
    /// A user, named by a token or a certificate.
    User(Arc<str>),
    /// All clients at this address that have no name.
    Address(IpAddr),
    /// All clients of Unix sockets that have no name.
    UnixSocket,
    /// The program that embeds the server.
    Embedded,
}
