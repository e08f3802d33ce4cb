//! A running node of the key-value store.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

use std::fmt;

use balsa_kv_service::{Client, KvService};
use balsa_raft_runtime::NodeError;

/// A running node.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let node = balsa_node::Node::builder().data_dir("./data").start().await?;
/// let client = node.client();
/// client.put("colour", "green").await?;
/// assert!(client.get("colour").await?.is_some());
/// node.stop().await?;
/// # Ok(())
/// # }
/// ```
///
/// Dropping a node stops it immediately, as in a crash; no acknowledged write is lost.
/// [`Node::stop`] first transfers leadership and makes the state durable.
///
/// A new node can be started on the same directory right after this one was stopped or dropped. The
/// clients of this node may still exist then, and their calls fail with
/// [`Error::Stopped`](crate::Error::Stopped). Only an unfinished [`Backup`](crate::backup::Backup)
/// keeps a state in RocksDB open, so drop that first.
///
/// A dropped node closes its files in the background. The thread that has dropped it waits for that
/// when it ends, for at most ten seconds, so `main` may return at once.
pub struct Node(pub(crate) KvService);

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("member", &self.client().header().member)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// A client of this node. It has all permissions, even while authentication is enabled.
    pub fn client(&self) -> Client {
        self.0.client()
    }

    /// Serves etcd's gRPC and HTTP API, `/metrics` and the web console at `address`, without TLS,
    /// until the returned server is shut down or dropped. Calls are served once the node is
    /// [ready](balsa_client::Client::wait_until_ready).
    ///
    /// Clients that discover endpoints from the member list also need
    /// [`NodeBuilder::client_urls`](crate::NodeBuilder::client_urls). For TLS or other options, use
    /// [`Server::start`](balsa_etcd_api::Server::start).
    ///
    /// # Errors
    ///
    /// If the address cannot be bound, or the server's threads cannot be started.
    #[cfg(feature = "server")]
    pub fn serve(
        &self,
        address: impl fmt::Display,
    ) -> Result<balsa_etcd_api::Server, balsa_etcd_api::ServeError> {
        balsa_etcd_api::Server::bind(address, self.client())
    }

    /// Waits until the node has stopped, for any reason.
    ///
    /// # Errors
    ///
    /// A [`NodeError`] if the node has stopped by itself, or cannot make its state durable.
    pub async fn wait(&self) -> Result<(), NodeError> {
        self.0.wait().await
    }

    /// Stops the node gracefully: ends all watches, completes the releases of the guards that were
    /// dropped, transfers leadership if this node is the leader, responds to all waiting callers,
    /// makes the state durable and closes the connections. Takes a second or two, or up to seven if
    /// large reads are in progress.
    ///
    /// # Errors
    ///
    /// The same as for [`Node::wait`].
    pub async fn stop(self) -> Result<(), NodeError> {
        self.0.stop().await
    }

    /// Like [`Node::stop`], but without a leader transfer. Use it when the whole cluster is
    /// stopping.
    ///
    /// # Errors
    ///
    /// The same as for [`Node::wait`].
    pub async fn stop_without_transfer(self) -> Result<(), NodeError> {
        self.0.stop_without_transfer().await
    }
}
