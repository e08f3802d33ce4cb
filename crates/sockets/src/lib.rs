//! Sockets and TLS, for the peer port, the client port and `kvctl`. This crate knows nothing of Raft.
//!
//! | Module | Contents |
//! |---|---|
//! | [`endpoint`] | the syntax of URLs and addresses |
//! | `socket`, `listener` | binding TCP and Unix sockets, and accepting connections fairly |
//! | `tls` | certificates, their verification, and reloading them |
//! | `dns`, `srv` | name lookups, and discovery through SRV records |
//! | `turns` | sharing a thread fairly between client IP addresses |
//!
//! # Example
//!
//! ```
//! use balsa_sockets::endpoint::EndpointParts;
//!
//! let parts = EndpointParts::split("https://example.com:2379")?;
//! assert_eq!(parts.uses_tls, Some(true));
//! assert_eq!(parts.address(None)?.host(), "example.com");
//! # Ok::<(), &str>(())
//! ```
//!
//! # Features
//!
//! - `tokio` (default): all modules except `srv`. Without it, only [`endpoint`] is available.
//! - `srv`: a DNS resolver, for SRV records and for all reverse names of an address.
//! - `tls-aws-lc`: aws-lc-rs as the crypto provider, unless the program has installed another one.

#[cfg(feature = "tokio")]
pub mod dns;
pub mod endpoint;
#[cfg(feature = "tokio")]
pub mod listener;
#[cfg(feature = "tokio")]
pub mod socket;
#[cfg(feature = "srv")]
pub mod srv;
#[cfg(feature = "tokio")]
pub mod tls;
#[cfg(feature = "tokio")]
pub mod turns;
