//! Connections to the members of a cluster, with failover, for etcd's messages as they are.
//!
//! The remote [`Client`](crate::Client) is built on this module. So are `kvctl` and the recorder of
//! continuous backups, which need every field of a response, or one particular member.
//!
//! | Type | Does |
//! |---|---|
//! | [`Connection`] | carries the calls of the generated clients to one member, and never reconnects |
//! | [`Servers`] | finds a member among the endpoints, logs in, and retries what is safe to retry |
//! | [`Watcher`] | resumes a watch on another member |

mod config;
mod connection;
mod error;
mod servers;
mod target;
mod watch;

pub use config::{Config, Password};
pub use connection::Connection;
pub use error::{AttemptError, CallError, RequestKind, RetryPolicy, is_login_error, root_cause};
pub use servers::{RECONNECT_BACKOFF, Servers};
pub use target::Target;
pub(crate) use watch::WatchResponses;
pub use watch::Watcher;
