//! A running member of a cluster: the driver's workers, connected to their peers.
//!
//! The [`Replica`] owns the threads. Its [`ReplicaHandle`] is shared by all callers; it retries
//! requests while there is no leader, changes the membership, and reads what the monitors publish:
//!
//! | Monitor | Its inputs | It publishes |
//! |---|---|---|
//! | [space](crate::space) | the file system, and the size of the state and of the log | a [`SpaceReport`](crate::space::SpaceReport) |
//! | [damage](crate::damage) | failed reads, and the scrub | its findings |
//! | [health](crate::health) | the two monitors above, the member's delays, and the other members' reports | the [`ClusterHealth`](crate::ClusterHealth) |
//!
//! The monitors do not depend on the handle.

#![expect(missing_debug_implementations, reason = "internal, and never printed")]

mod changes;
mod handle;
mod observer;
mod read_replicas;
mod readiness;
mod versions;

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::RoleName;

use crate::error::{NodeError, StartError};
use crate::runtime::NodeRuntime;
use crate::watermark::Moment;
use crate::workers::WorkerSet;

pub(crate) use changes::{Admission, NodeMemberService};
pub use handle::{MemberRecords, RETRY_BACKOFF, ReplicaHandle};
pub(crate) use observer::NodeObserver;
pub(crate) use read_replicas::{evict_silent_read_replicas, track_lag};
pub use readiness::NotReady;
pub(crate) use readiness::Readiness;
pub use versions::FormatVersions;
pub(crate) use versions::Links;

/// How long a graceful stop waits for the leader transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A running node. Dropping it stops it immediately, as in a crash.
pub struct Replica<R> {
    /// The threads on which the driver's workers run.
    pub(crate) workers: WorkerSet<R>,
    /// Sends requests to the node.
    pub handle: Arc<ReplicaHandle<R>>,
    /// The threads of the transport and of background tasks.
    pub runtime: NodeRuntime,
}

impl<R: Send + 'static> Replica<R> {
    /// Whether this node can have peers.
    pub fn has_transport(&self) -> bool {
        self.handle.has_peer_port
    }

    /// Waits until the node has ended, for any reason.
    ///
    /// # Errors
    ///
    /// A [`NodeError`] if the node has ended by itself, or if it was stopped but failed to make its
    /// state durable.
    pub fn wait(&self) -> impl Future<Output = Result<(), NodeError>> + Send + use<R> {
        self.workers.wait()
    }

    /// Transfers leadership, if this node is the leader and there is another voter, then stops like
    /// [`Replica::stop_without_transfer`].
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop(&self) -> Result<(), NodeError> {
        if !self.workers.has_ended() {
            self.transfer_leadership().await;
        }
        self.stop_without_transfer().await
    }

    /// Completes all pending calls, makes the state durable and closes the connections.
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop_without_transfer(&self) -> Result<(), NodeError> {
        let outcome = self.workers.stop().await;
        if outcome.is_ok() {
            self.handle.span().clone().run(self.handle.write_watermark(Moment::Stopped)).await;
        }
        let transport = Arc::clone(self.handle.peers.transport());
        let closed = self.runtime.handle().spawn(async move { transport.close().await });
        // The transport has its own timeouts. An error means that the runtime is gone.
        let _ = closed.await;
        outcome
    }

    /// Waits until a stopped node's threads have exited and released their resources.
    pub async fn close(self) {
        let Replica { workers, handle, runtime } = self;
        let member = handle.span().clone();
        drop((workers, handle));
        member.run(runtime.end()).await;
    }

    /// Shuts down a node that has failed to start, and returns `error`. It waits for the node's
    /// threads, because they keep the files open until they exit.
    pub async fn abandon(self, error: StartError) -> StartError {
        let _ = self.stop_without_transfer().await;
        self.close().await;
        error
    }

    /// Transfers leadership to another voter, if this node is the leader. A failure is only logged.
    /// [`Replica::stop`] does this first.
    pub async fn transfer_leadership(&self) {
        let replica = self.workers.handle();
        let status = replica.status();
        if status.role != RoleName::Leader || status.membership.voters.len() < 2 {
            return;
        }
        let transferred = replica.transfer_leadership(None, TRANSFER_TIMEOUT).await;
        let _member = self.handle.span().enter();
        match transferred {
            Ok(leader) => {
                tracing::info!(leader = format!("{leader:x}"), "leadership transferred")
            }
            Err(error) => tracing::warn!(%error, "leader transfer failed"),
        }
    }
}
