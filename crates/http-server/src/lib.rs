//! Serves a tower [`Service`](tower_service::Service) over HTTP/1 and HTTP/2, within a memory budget
//! that all clients share fairly. It knows nothing of the requests' contents.
//!
//! ```text
//!   listener ─▶ table ─▶ socket ─▶ h2 or hyper ─▶ Call ─▶ your service
//!                 │         │                       │
//!         room, eviction    │            the memory of one request
//!                    buffers, turns, stalls
//! ```
//!
//! Each request has a [`Call`] in its extensions. The service reads the body with a [`BodyReader`],
//! reserves memory through the call before it allocates, and [offloads](offload) expensive work to
//! blocking threads.
//!
//! ```
//! use std::sync::Arc;
//!
//! use axum::{Router, routing::get};
//! use balsa_memory_budget::{Limits, Pool, Pools};
//! use balsa_http_server::{ConnectionHandler, ConnectionTable, Port, ConnectionConfig};
//! use balsa_sockets::listener::Backlog;
//! use tokio::io::{AsyncReadExt, AsyncWriteExt};
//! use tokio::runtime::Handle;
//! use tokio_util::task::TaskTracker;
//!
//! # #[tokio::main]
//! # async fn main() -> std::io::Result<()> {
//! let limits = Limits { common: 8 << 20, reserve: 1 << 20, share: u64::MAX, minimum: 0 };
//! let pools = Pools::from_fn(|| Pool::new(limits));
//! let table = ConnectionTable::new(100, pools.calls.account().empty_permit(), || false);
//! let port = Port { backlog: Backlog::new("client", 10), table, pools, clients: Arc::default() };
//!
//! let service = Router::new().route("/", get(async || "hello"));
//! let handler = ConnectionHandler::new(service, Arc::new(port), ConnectionConfig::default());
//! let socket = std::net::TcpListener::bind("127.0.0.1:0")?;
//! let address = socket.local_addr()?;
//! handler.listen(socket.into(), &Handle::current(), &TaskTracker::new())?;
//!
//! let mut client = tokio::net::TcpStream::connect(address).await?;
//! client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await?;
//! let mut response = String::new();
//! client.read_to_string(&mut response).await?;
//! assert!(response.ends_with("hello"));
//! # Ok(())
//! # }
//! ```
//!
//! # Why this is not just hyper
//!
//! hyper parses HTTP/1, and `h2` implements HTTP/2. Their limits apply per connection or per
//! stream, so the total memory still grows with the number of clients. This crate adds limits for
//! the whole server. The table shows what would go wrong without each module:
//!
//! | Module | Without it |
//! |---|---|
//! | `table` | idle connections would take all descriptors and memory, and lock out new clients |
//! | `call`, `body` | requests and unread responses would hold memory without a limit, or forever |
//! | `http2` | a stream could not be reset while its response waits for flow control |
//! | `window` | windows would be too small for one large request, or too large for many |
//! | `socket` | library buffers would be uncounted, and a connection could monopolize a thread |
//! | `frames` | a few bytes could open any number of streams at once; pings would be unlimited |
//! | `authority` | `h2` would reset the calls of clients that gRPC's server in Go accepts |
//! | `bdp` | a Go client would ping after each response, and its window would stay too small under load |
//! | `coalesce` | each response would take its own system call |
//! | [`offload`] | one expensive request would delay all connections of its thread |
//! | `clients` | a client would get more memory and turns by opening more connections |
//! | `load` | an operator could not tell which client causes the load |

mod authority;
mod bdp;
mod body;
mod call;
mod clients;
mod coalesce;
mod frames;
mod http2;
mod load;
pub mod offload;
pub mod quote;
mod server;
mod socket;
mod table;
mod window;

pub use body::BodyReader;
pub use call::{
    BLOCKING_BYTES, Call, CallError, CallObserver, CallSummary, Chunk, convert, encode_protobuf,
};
pub use clients::{AtomicCount, Client, ClientConnection, ClientRegistry, describe};
pub use http2::TURN_STREAMS;
pub use load::ClientLoad;
pub use server::{ConnectionConfig, ConnectionHandler, HttpService, Port, is_grpc};
pub use table::ConnectionTable;

/// Small pools for the tests.
#[cfg(test)]
fn test_pools() -> balsa_memory_budget::Pools {
    use balsa_memory_budget::{Limits, Pool, Pools};

    let pool = |common| Pool::new(Limits { common, reserve: 0, share: u64::MAX, minimum: 0 });
    Pools { conversions: pool(2), ..Pools::from_fn(|| pool(8 << 20)) }
}
