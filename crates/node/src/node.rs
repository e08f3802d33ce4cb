//! A running node of the key-value store.

use kv_service::{Client, KvService};
use raft_net::grpc::PeerCounts;
use raft_replica::Ending;

/// A running node.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let node = balsa::Node::builder().data_dir("./data").start().await?;
/// let client = node.client();
/// client.put("colour", "green").await?;
/// assert!(client.get("colour").await?.is_some());
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// A node that is dropped ends immediately, as in a crash; no acknowledged write is lost.
/// [`Node::stop`] first transfers the leadership and makes the state durable. The data directory is
/// free when the node has ended and its clients are dropped. A process should exit only after that.
pub struct Node(pub(crate) KvService);

impl Node {
    /// A client of this node. It may do everything, also while authentication is enabled.
    pub fn client(&self) -> Client {
        self.0.client()
    }

    /// The traffic with each peer; empty without gRPC.
    pub fn peer_counts(&self) -> Vec<(raft_core::NodeId, PeerCounts)> {
        self.client().peer_counts().into_iter().collect()
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait(&self) -> Ending {
        self.0.wait().await
    }

    /// Stops the node: ends all watches, transfers the leadership if this node is the leader,
    /// answers all callers that wait, makes the state durable and closes the connections. Takes a
    /// second or two, and up to seven if large reads are in progress.
    pub async fn stop(self) -> Ending {
        self.0.stop().await
    }

    /// Stops the node as [`Node::stop`] does, but without a transfer of the leadership. For a
    /// cluster that stops as a whole.
    pub async fn end(self) -> Ending {
        self.0.end().await
    }
}
