//! What an application asks of its node: requests with retries, and the values that the monitors
//! publish. None of it depends on the replicated state.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Membership, NodeId, Status};
use balsa_raft_driver::disk_pressure::spare_bytes_of_majority;
use balsa_raft_net::{DiskPressure, HandshakeResponse, Lineage, MemberStatus, PeerClient};
use balsa_raft_storage::{DamageObserver, StorageError};
use bytes::Bytes;
use tokio::time::Instant;

use super::{Admission, FormatVersions, Links, NodeObserver, Readiness};
use crate::damage::Part;
use crate::environment::{Executor, watch};
use crate::health::{ClusterHealth, Diagnosis, HealthMonitor};
use crate::space::SpaceReport;
use crate::start::LostTail;
use crate::telemetry::Registry;
use crate::workers::{CallError, Guard, Leadership, WorkerHandle};

/// The maximum backoff before a retry while there is no leader.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Sends writes, reads and membership changes to a running node.
///
/// A request that was certainly not executed, because there was no leader or a queue was full, is
/// retried until its timeout. A request that may have been executed is never retried
/// (docs/rules.md, rule 11).
pub struct ReplicaHandle<R> {
    /// For requests without retries.
    pub workers: WorkerHandle<R>,
    /// The node's runtime. Callers may run on any other.
    pub runtime: Executor,
    /// The timeout of a request.
    pub timeout: Duration,
    /// The election timeout.
    pub election_timeout: Duration,
    /// The id of this node.
    pub member: NodeId,
    /// The application, the id and the epoch of the cluster.
    pub lineage: Lineage,
    /// The entries that the log had lost when this node started, as the only member.
    pub lost_tail: Option<LostTail>,
    /// Calls other nodes.
    pub peers: PeerClient,
    /// Whether the transport has an address, without which the node can have no peers.
    pub(crate) has_peer_port: bool,
    pub(crate) links: Links,
    pub(crate) admission: Admission,
    pub(crate) readiness: Readiness,
    /// Has the metrics, and the monitors of space and damage.
    pub(crate) observer: Arc<NodeObserver>,
    pub(crate) health: Arc<HealthMonitor<R>>,
}

impl<R> fmt::Debug for ReplicaHandle<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaHandle")
            .field("identity", &self.links.own.sender)
            .finish_non_exhaustive()
    }
}

/// Reads what a node's state records about the members of its cluster.
pub trait MemberRecords: Send + Sync {
    /// The members of a membership, with the names and URLs that they have published.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] or [`StorageError::Corrupt`] if the state cannot be read.
    fn members(&self, membership: &Membership) -> Result<Vec<MemberStatus>, StorageError>;

    /// Whether this id belongs to a removed member, as of the locally applied entries.
    fn is_removed(&self, id: NodeId) -> bool;

    /// A number that grows with each write, if the state has one. A read replica reports it to
    /// voters that wait for a backup, which can then tell that the backup is older.
    fn state_version(&self) -> Option<i64> {
        None
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Replicates a command through the leader, and returns its result.
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`] if too many calls are pending until the timeout.
    /// [`CallError::Request`] otherwise, which says whether the write may have been applied.
    pub async fn write(
        &self,
        format: u8,
        payload: Bytes,
        guard: Option<Guard>,
    ) -> Result<R, CallError> {
        let attempt = |timeout| {
            self.workers.write_with_guard(format, payload.clone(), timeout, guard.clone())
        };
        Ok(self.retry(attempt).await?.1)
    }

    /// Waits until the local state includes every write that any node acknowledged before this call
    /// (ReadIndex).
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`] if too many calls are pending until the timeout.
    /// [`CallError::Request`] if there is no leader or no quorum, or the node stops.
    pub async fn read_index(&self) -> Result<(), CallError> {
        balsa_raft_core::planted!(ReplicaReadsLocally if planted::seems_current(self), return Ok(()));
        let attempt = |timeout| self.workers.read_index(timeout);
        self.retry(attempt).await?;
        self.readiness.set_ready();
        Ok(())
    }

    /// Retries a request while there is no leader or a queue is full, until its timeout.
    async fn retry<T, F>(&self, attempt: impl Fn(Duration) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let start = Instant::now();
        let mut left = self.timeout;
        loop {
            match attempt(left).await {
                Err(error) if error.lacks_leader() || error.is_overload() => {
                    self.wait_for_leader_change().await;
                    left = self.timeout.saturating_sub(start.elapsed());
                    if left < RETRY_BACKOFF {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Waits for a leader change, for 20 ms at most.
    pub async fn wait_for_leader_change(&self) {
        let mut leadership = self.workers.leadership();
        tokio::select! {
            biased;
            _ = leadership.changed() => {}
            () = self.sleep(RETRY_BACKOFF) => {}
        }
    }

    /// Sleeps on the node's runtime, so this also works outside a tokio runtime.
    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send + use<R> {
        self.runtime.sleep(time)
    }
}

/// The state of the node.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// A watch channel with this node's role and the current leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.workers.leadership()
    }

    /// A copy of the protocol's state. It includes the membership, so it is too slow for every
    /// request.
    pub fn status(&self) -> Status {
        self.workers.status()
    }

    /// Whether the node is ending, or has ended.
    pub fn has_ended(&self) -> bool {
        self.workers.has_ended()
    }
}

/// The node's role among the members.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// What this node, or a peer that it is connected to, says about itself in the handshake.
    pub fn handshake(&self, member: NodeId) -> Option<HandshakeResponse> {
        self.links.handshake(member)
    }

    /// Whether this node is a read replica.
    pub fn is_read_replica(&self) -> bool {
        self.links.own.sender.is_read_replica
    }

    /// False only for another read replica on a read replica. Connections between them would grow
    /// with the square of their number.
    pub fn connects_to(&self, member: NodeId, membership: &Membership) -> bool {
        !self.is_read_replica() || member == self.member || !membership.is_read_replica(member)
    }

    /// Whether this node leads, and another one is not known to have its history, as a read replica after
    /// a rollback of the voters. Do not act for the clients of such a node.
    pub fn doubts_history_of(&self, other: NodeId) -> bool {
        self.workers.with_core(|core| core.doubts_history_of(other))
    }

    /// The format versions of this member and of the cluster, given that of the local state. A
    /// command must not be proposed while its version is above the cluster's.
    pub fn format_versions(&self, data: u32) -> FormatVersions {
        let status = self.status();
        let known = &self.links.known_versions;
        let mut common = self.links.common_version(&status.membership);
        if self.is_read_replica() {
            // Only the leader can tell it about the other read replicas.
            let health = self.health.published.borrow();
            let leader = status.leader.and_then(|leader| health.reports.get(&leader));
            common = common.min(leader.map_or(*known.start(), |report| report.common_version));
        }
        FormatVersions { member: *known.end(), cluster: common.max(data), data }
    }
}

/// What the monitors publish.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// A channel with the health of this member and of its cluster.
    pub fn health(&self) -> watch::Receiver<ClusterHealth> {
        self.health.published.subscribe()
    }

    /// Whether this node is degraded, and why.
    pub fn diagnosis(&self) -> Diagnosis {
        self.health.published.borrow().diagnosis.clone()
    }

    /// See [`ClusterHealth::disk_pressure`]. This is cheap enough for every write.
    pub fn disk_pressure(&self) -> Option<DiskPressure> {
        self.health.published.borrow().disk_pressure.clone()
    }

    /// How much the states of a majority may still write and yet be able to reclaim space, in
    /// bytes; `u64::MAX` if there is no limit.
    pub fn spare_bytes_of_majority(&self) -> u64 {
        let membership = self.status().membership;
        let own = self.space().spare_bytes_for_commands().unwrap_or(u64::MAX);
        let health = self.health.published.borrow();
        spare_bytes_of_majority(&membership, own, |id| {
            if id == self.member {
                return Some(own);
            }
            Some(health.reports.get(&id)?.spare_bytes.unwrap_or(u64::MAX))
        })
    }

    /// The result of the last check of the disk. This is cheap enough for every write.
    pub fn space(&self) -> SpaceReport {
        *self.observer.space.published.borrow()
    }

    /// A channel with the result of each check, at least four times a second while the node runs.
    pub fn space_reports(&self) -> watch::Receiver<SpaceReport> {
        self.observer.space.published.subscribe()
    }

    /// Checks the disk now. Once the node has ended, this returns the last result.
    pub async fn check_space(&self) -> SpaceReport {
        let report = self.observer.space.check(&self.workers, &self.runtime).await;
        self.health.update();
        report
    }

    /// What this member has found to be damaged, if anything.
    pub fn damage(&self) -> Option<String> {
        self.observer.damage.worst()
    }

    /// Whether the state is damaged, or may be. Work that rewrites the state should then wait,
    /// since it would fail a state that can still serve most requests.
    pub fn is_state_suspect(&self) -> bool {
        self.observer.damage.is_state_suspect()
    }

    /// The function through which the store of the state reports damage that a reader has met.
    pub fn damage_observer(&self) -> DamageObserver {
        let monitor = Arc::clone(&self.observer.damage);
        Box::new(move |error| monitor.report(Part::State, &error.without_advice()))
    }

    /// The registry with [Raft's metrics](crate::telemetry), to which an application may add its own.
    pub fn metrics(&self) -> &Registry {
        &self.observer.status_metrics.registry
    }

    /// Samples the node's status now, so that [`Registry::gather`] returns current values.
    pub fn sample_metrics(&self) {
        self.observer.status_metrics.sample(self);
    }
}
