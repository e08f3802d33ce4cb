//! A running node: a [`Replica`] that is connected to its peers.
//!
//! [`RunningNode`] owns the threads. A [`NodeHandle`] is shared by all callers; it retries requests
//! while there is no leader, and changes the membership.

mod changes;
mod handle;
mod observer;
mod readiness;

use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_core::RoleName;
use raft_net::Transport;
use raft_net::grpc::GrpcTransport;

use crate::replica::{Ending, Replica};
use crate::runtime::NodeRuntime;

pub(crate) use changes::NodeMemberService;
pub(crate) use handle::is_overload;
pub use handle::{MemberRecords, NodeHandle, RETRY_BACKOFF, lacks_leader};
pub use observer::{NodeObserver, SnapshotOffer};
pub use readiness::NotReady;
pub(crate) use readiness::Readiness;

/// How long a graceful stop waits for the leader transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A running node. Dropping it stops it immediately, as in a crash.
pub struct RunningNode<R> {
    /// The driver on its threads.
    pub replica: Replica<R>,
    /// Sends requests to the node.
    pub handle: Arc<NodeHandle<R>>,
    /// Receives the notices of the replica.
    pub observer: Arc<NodeObserver>,
    pub(crate) net: Net,
    /// The threads of the transport and of background tasks.
    pub runtime: NodeRuntime,
}

impl<R: Send + 'static> RunningNode<R> {
    /// Whether this node can have peers.
    pub fn has_transport(&self) -> bool {
        self.net.transport().is_some()
    }

    /// Transfers leadership, if this node is the leader and there is another voter, then stops like
    /// [`RunningNode::stop_without_transfer`].
    pub async fn stop(&self) -> Ending {
        if !self.replica.has_ended() {
            self.transfer_leadership().await;
        }
        self.stop_without_transfer().await
    }

    /// Completes all pending calls, makes the state durable and closes the connections.
    pub async fn stop_without_transfer(&self) -> Ending {
        let ending = self.replica.stop().await;
        if let Net::Grpc(transport) = &self.net {
            let transport = Arc::clone(transport);
            let closed = self.runtime.handle().spawn(async move { transport.shutdown().await });
            // The shutdown has its own timeouts. An error means that the runtime is gone.
            let _ = closed.await;
        }
        ending
    }

    /// Waits until a stopped node's threads have exited and released their resources.
    pub async fn close(self) {
        let RunningNode { replica, handle, observer, net, runtime } = self;
        drop((replica, handle, observer, net));
        runtime.end().await;
    }

    async fn transfer_leadership(&self) {
        let replica = self.replica.handle();
        let status = replica.status();
        if status.role != RoleName::Leader || status.membership.voters.len() < 2 {
            return;
        }
        match replica.transfer_leadership(None, TRANSFER_TIMEOUT).await {
            Ok(leader) => {
                tracing::info!(leader = format!("{leader:x}"), "leadership transferred")
            }
            Err(error) => tracing::warn!(%error, "leader transfer failed"),
        }
    }
}

/// The transport of a node.
pub(crate) enum Net {
    /// The node has no peers.
    Alone,
    /// The default transport.
    Grpc(Arc<GrpcTransport>),
    /// A custom transport.
    Other(Arc<dyn Transport>),
}

impl Net {
    /// The gRPC transport; dangling if the node does not use it.
    pub fn grpc(&self) -> Weak<GrpcTransport> {
        match self {
            Net::Grpc(transport) => Arc::downgrade(transport),
            Net::Alone | Net::Other(_) => Weak::new(),
        }
    }

    pub fn transport(&self) -> Option<Arc<dyn Transport>> {
        match self {
            Net::Alone => None,
            Net::Grpc(transport) => Some(Arc::clone(transport) as Arc<dyn Transport>),
            Net::Other(transport) => Some(Arc::clone(transport)),
        }
    }
}
