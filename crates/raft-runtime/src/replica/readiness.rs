//! Decides when a node that has started may serve its state to clients
//! (docs/adr/0007-readiness.md).
//!
//! ```text
//!   started ── replays its log ──▶ recovered ── applies one ReadIndex ──▶ ready
//!              needs no peer                    needs a quorum
//! ```
//!
//! The state machine has no write-ahead log of its own, so a node starts from its last flush or
//! snapshot. The node is *recovered* once it has applied its log up to the recorded commit index.
//! That is not enough to serve clients. The commit index is recorded lazily and never synced, so
//! after a crash the state may be older than one that clients have already read from this node.
//!
//! The node is *ready* once it has completed one linearizable read (ReadIndex) since its start.
//! Everything that clients have read before was committed, so the state then includes all of it.
//! The node stays ready if it loses the quorum, because its state only moves forward from then on.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Index, Raft};
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Replica, ReplicaHandle};
use crate::error::StartError;

/// How often a start checks whether the replay has finished.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often a node that is not ready logs why.
const LOG_INTERVAL: Duration = Duration::from_secs(3);

/// What a node that is not ready waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotReady {
    /// The node is applying the log entries that it knew to be committed before it restarted.
    #[error("replaying the log: applied {applied} of {commit} entries")]
    Replaying {
        /// The applied index.
        applied: Index,
        /// The commit index that the node had recorded.
        commit: Index,
    },
    /// The node's state is damaged, and it needs a snapshot from an intact leader.
    #[error("waiting for the repair of its damaged state: see this node's log for details")]
    Damaged,
    /// The node knows no leader.
    #[error("waiting for a leader: a majority of the voters must be running and reachable")]
    NoLeader,
    /// The node is receiving or applying what the cluster has committed in its absence.
    #[error("catching up with the leader: received {received} entries and applied {applied}")]
    CatchingUp {
        /// The applied index.
        applied: Index,
        /// The last index in the node's log.
        received: Index,
    },
    /// The node has caught up, but the application is still preparing to serve clients. The string
    /// names its current step.
    #[error("{0}")]
    Initializing(&'static str),
    /// The node has stopped, and will never be ready.
    #[error("the node has stopped")]
    Stopped,
}

/// A node's progress towards being ready to serve clients.
pub(crate) struct Readiness {
    /// The commit index that the node found in its own data at startup.
    recorded_commit: Index,
    start_cancelled: CancellationToken,
    ready: SetOnce<()>,
    ended: CancellationToken,
}

impl Readiness {
    pub(crate) fn new(recorded_commit: Index, start_cancelled: CancellationToken) -> Readiness {
        Readiness {
            recorded_commit,
            start_cancelled,
            ready: SetOnce::new(),
            ended: CancellationToken::new(),
        }
    }

    /// Marks the node as ready. Called after every successful linearizable read, whoever requested
    /// it.
    pub(super) fn set_ready(&self) {
        // An error means that the node is ready already.
        let _ = self.ready.set(());
    }
}

impl<R: Send + 'static> Replica<R> {
    /// Waits until the log is applied up to the recorded commit index. This needs no quorum,
    /// unless the state is lost and must first be repaired with a snapshot from the leader.
    ///
    /// # Errors
    ///
    /// [`StartError::Ended`] or [`StartError::Cancelled`]. The caller must then stop the node.
    pub async fn wait_until_recovered(&self) -> Result<(), StartError> {
        let readiness = &self.handle.readiness;
        while self.handle.workers.status().applied < readiness.recorded_commit {
            tokio::select! {
                biased;
                result = self.workers.wait() => {
                    return Err(result.map_or_else(StartError::Ended, |()| StartError::Cancelled));
                }
                () = readiness.start_cancelled.cancelled() => return Err(StartError::Cancelled),
                () = self.handle.sleep(REPLAY_POLL_INTERVAL) => {}
            }
        }

        // Check the disk again, because the replay may have increased the space that the state
        // needs.
        self.handle.check_space().await;
        Ok(())
    }

    /// Starts the background tasks that make the node ready and that signal when it has ended.
    pub(crate) fn track_readiness(&self) {
        self.handle.spawn_until_ended(Arc::clone(&self.handle).become_ready());

        // The guard signals the end of the node even if the runtime drops this task before it
        // finishes.
        let guard = self.handle.readiness.ended.clone().drop_guard();
        let outcome = self.workers.wait();
        self.handle.runtime.spawn(async move {
            let _ = outcome.await;
            drop(guard);
        });
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Checks that the node is ready: its state is at least as new as it ever was before the
    /// restart.
    ///
    /// After the first success, the check always succeeds and costs one atomic load.
    ///
    /// # Errors
    ///
    /// [`NotReady`], which says what the node is waiting for.
    pub fn check_ready(&self) -> Result<(), NotReady> {
        if self.readiness.ready.initialized() {
            return Ok(());
        }

        let status = self.workers.status();
        let commit = self.readiness.recorded_commit;
        Err(if self.workers.has_ended() {
            NotReady::Stopped
        } else if self.workers.with_core(Raft::is_apply_paused) {
            NotReady::Damaged
        } else if status.applied < commit {
            NotReady::Replaying { applied: status.applied, commit }
        } else if status.leader.is_none() {
            NotReady::NoLeader
        } else {
            NotReady::CatchingUp { applied: status.applied, received: status.last.index }
        })
    }

    /// Waits until [`ReplicaHandle::check_ready`] succeeds. This needs a quorum, and has no timeout.
    ///
    /// # Errors
    ///
    /// [`NotReady::Stopped`].
    pub async fn wait_until_ready(&self) -> Result<(), NotReady> {
        tokio::select! {
            biased;
            _ = self.readiness.ready.wait() => Ok(()),
            () = self.wait_until_ended() => Err(NotReady::Stopped),
        }
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait_until_ended(&self) {
        self.readiness.ended.cancelled().await;
    }

    /// Starts a task that is cancelled when the node ends.
    pub(crate) fn spawn_until_ended(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.readiness.ended.clone().run_until_cancelled_owned(task));
    }

    async fn become_ready(self: Arc<Self>) {
        balsa_raft_core::planted!(ServesBeforeReady, self.readiness.set_ready());
        // Request a fresh read index on each attempt. If the node took minutes to catch up with one
        // fixed index, it would be minutes behind again when it became ready, and its clients'
        // calls would time out.
        let read = async {
            while self.read_index().await.is_err() {
                self.wait_for_leader_change().await;
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = self.log_progress() => {}
        }
    }

    /// Logs what the node waits for, until it is ready.
    async fn log_progress(&self) {
        let start = Instant::now();
        loop {
            sleep(LOG_INTERVAL).await;
            let Err(reason) = self.check_ready() else { return };

            // Log the received bytes, because nothing else shows progress while a snapshot is
            // arriving.
            let peers = self.peers.transport().stats().peers;
            let received_bytes: u64 = peers.values().map(|peer| peer.bytes_received).sum();
            let waited_s = start.elapsed().as_secs();
            tracing::warn!(%reason, received_bytes, waited_s, "not ready yet");
        }
    }
}
