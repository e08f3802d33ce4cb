//! The application's interface to a running node. It sends requests with retries, and exposes the
//! node's health, disk space and damage. It works with any state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Membership, NodeId, Status};
use balsa_raft_net::{
    DiskPressure, HUNG_AFTER, HandshakeResponse, Lineage, MemberStatus, PeerClient,
};
use balsa_raft_storage::{DamageObserver, StorageError};
use bytes::Bytes;
use tokio::time::Instant;

use super::{Admission, FormatVersions, Links, NodeObserver, Readiness};
use crate::damage::Part;
use crate::environment::{Executor, watch};
use crate::health::{ClusterHealth, Diagnosis, HealthMonitor};
use crate::joining::credential::Clearance;
use crate::space::SpaceReport;
use crate::space::pressure::spare_bytes_of_majority;
use crate::start::LostTail;
use crate::telemetry::{MemberSpan, Registry};
use crate::watermark::WatermarkWriter;
use crate::workers::{CallError, Guard, Leadership, WorkerHandle};

/// The maximum backoff before a retry while there is no leader.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// How often to poll whether an entry is durable.
pub(super) const DISK_POLL: Duration = Duration::from_millis(2);

/// Sends writes, reads and membership changes to a running node.
///
/// A request that was certainly not executed, because there was no leader or a queue was full, is
/// retried until its timeout. A request that may have been executed is never retried
/// (docs/rules.md, rule 11).
pub struct ReplicaHandle<R> {
    /// The handle of the workers, which sends requests without retrying them.
    pub workers: WorkerHandle<R>,
    /// The node's runtime. Callers of this handle may run on a different runtime.
    pub runtime: Executor,
    /// The timeout of a request.
    pub timeout: Duration,
    /// The election timeout.
    pub election_timeout: Duration,
    /// The id of this node.
    pub member: NodeId,
    /// The application, the id and the epoch of the cluster.
    pub lineage: Lineage,
    /// The entries that were missing from the end of the log at startup, if any. Only a cluster's
    /// sole member can start after such a loss.
    pub lost_tail: Option<LostTail>,
    /// `None` on a read replica.
    pub(crate) watermark: Option<Arc<WatermarkWriter>>,
    /// The client for calls to other nodes.
    pub peers: PeerClient,
    /// Whether the transport has an address at which peers can reach this node. A node without one
    /// cannot have peers.
    pub(crate) has_peer_port: bool,
    pub(crate) links: Links,
    pub(crate) admission: Arc<Admission>,
    pub(crate) readiness: Readiness,
    /// Provides the metrics, the space monitor and the damage monitor.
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

    /// The names that the members have published, for log messages. The default knows none, so that
    /// messages use the names in the membership.
    ///
    /// # Errors
    ///
    /// Those of [`MemberRecords::members`].
    fn names(&self) -> Result<BTreeMap<NodeId, String>, StorageError> {
        Ok(BTreeMap::new())
    }

    /// Whether this id belongs to a removed member, as of the locally applied entries.
    fn is_removed(&self, id: NodeId) -> bool;

    /// Returns a number that grows with each write, such as a revision; `None` if the state has no
    /// such number.
    ///
    /// A read replica reports this number to voters that are about to restore a backup, so that
    /// they can tell whether the backup is older than the replica's data.
    fn state_version(&self) -> Option<i64> {
        None
    }

    /// Whether a node that the cluster does not expect may become the member with this id. `proof`
    /// comes from its [`JoinCredential`](crate::JoinCredential), or is empty. By default, every node
    /// may join.
    fn clearance(&self, _member: NodeId, _proof: &[u8]) -> Clearance {
        Clearance::Granted
    }

    /// What a node needs, besides its credential, to compute a proof. Anybody can read this.
    fn challenge(&self) -> Bytes {
        Bytes::new()
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Replicates a command through the leader, and returns its result.
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`] if the node stays overloaded with pending calls until the timeout.
    /// Any other failure is a [`CallError::Request`], which says whether the write may have been
    /// applied.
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

    /// Waits until the local state includes every write that was acknowledged before this call, no
    /// matter by which node (ReadIndex).
    ///
    /// # Errors
    ///
    /// [`CallError::TooMany`] if the node stays overloaded with pending calls until the timeout.
    /// [`CallError::Request`] if there is no leader or no quorum, or the node stops.
    pub async fn read_index(&self) -> Result<(), CallError> {
        balsa_raft_core::planted!(ReplicaReadsLocally if planted::seems_current(self), return Ok(()));
        let attempt = |timeout| self.workers.read_index(timeout);
        self.retry(attempt).await?;
        self.readiness.set_ready();
        Ok(())
    }

    /// Waits until this node's own log has durably stored every entry that the node knows to be
    /// committed.
    /// Returns `false` if that takes so long that the disk counts as hung.
    ///
    /// A node whose disk is slow or hangs completes writes once the other members have stored them.
    pub async fn wait_for_own_disk(&self) -> bool {
        let deadline = self.runtime.environment().now() + HUNG_AFTER;
        // The applied index would not do: a write's caller gets its response before that rises.
        let committed = self.status().commit;
        while self.status().durable < committed {
            if self.has_ended() || self.runtime.environment().now() >= deadline {
                return false;
            }
            self.sleep(DISK_POLL).await;
        }
        true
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

    /// Sleeps for `time`. The timer belongs to the node's runtime, so the caller need not run on a
    /// tokio runtime.
    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> + Send + use<R> {
        self.runtime.sleep(time)
    }
}

/// Methods that report the node's state.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// A watch channel with this node's role and the current leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.workers.leadership()
    }

    /// Returns a copy of the Raft protocol's state. This clones the membership, so avoid calling it
    /// for every request.
    pub fn status(&self) -> Status {
        self.workers.status()
    }

    /// Whether the node is ending, or has ended.
    pub fn has_ended(&self) -> bool {
        self.workers.has_ended()
    }
}

/// Methods about the node's relation to the other members.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// Returns what `member` has said about itself in the handshake; `None` if it is not connected.
    /// `member` may be this node.
    pub fn handshake(&self, member: NodeId) -> Option<HandshakeResponse> {
        self.links.handshake(member)
    }

    /// Whether this node is a read replica.
    pub fn is_read_replica(&self) -> bool {
        self.links.own.sender.is_read_replica
    }

    /// Whether this node keeps a connection to `member`.
    ///
    /// All members connect to each other, except that read replicas do not connect to other read
    /// replicas. The number of such connections would grow with the square of the number of
    /// replicas.
    pub fn connects_to(&self, member: NodeId, membership: &Membership) -> bool {
        !self.is_read_replica() || member == self.member || !membership.is_read_replica(member)
    }

    /// Whether this node is the leader, and has not confirmed that `other` shares its log history.
    ///
    /// For example, a read replica may have a different history after the voters were rolled back.
    /// While this returns `true`, do not serve client requests that `other` forwards.
    pub fn doubts_history_of(&self, other: NodeId) -> bool {
        self.workers.with_core(|core| core.doubts_history_of(other))
    }

    /// Returns the format versions of this member and of the cluster. Pass the version that the
    /// local state already uses as `data`; the cluster's version is never lower than that.
    ///
    /// Do not propose a command whose version is above the cluster's.
    pub fn format_versions(&self, data: u32) -> FormatVersions {
        let status = self.status();
        let known = &self.links.known_versions;
        let mut common = self.links.common_version(&status.membership);
        if self.is_read_replica() {
            // A read replica is not connected to other read replicas, so it learns their versions
            // only through the leader's health report.
            let health = self.health.published.borrow();
            let leader = status.leader.and_then(|leader| health.reports.get(&leader));
            common = common.min(leader.map_or(*known.start(), |report| report.common_version));
        }
        FormatVersions { member: *known.end(), cluster: common.max(data), data }
    }
}

/// Methods that report health, disk space, damage and metrics.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// A channel with the health of this member and of its cluster.
    pub fn health(&self) -> watch::Receiver<ClusterHealth> {
        self.health.published.subscribe()
    }

    /// Whether this node is degraded, and why.
    pub fn diagnosis(&self) -> Diagnosis {
        self.health.published.borrow().diagnosis.clone()
    }

    /// The running voters that this node has not reached since it started, probably because DNS is
    /// out of date. While there are any, a rolling restart must not stop another member.
    pub fn unreached_voters(&self) -> BTreeSet<NodeId> {
        self.health.unreached_voters()
    }

    /// Returns `Some` if too many voters lack disk space, so that writes must be rejected; see
    /// [`ClusterHealth::disk_pressure`]. This is cheap enough to call for every write.
    pub fn disk_pressure(&self) -> Option<DiskPressure> {
        self.health.published.borrow().disk_pressure.clone()
    }

    /// How many more bytes the state may grow before a majority of the voters can no longer hold
    /// it; `u64::MAX` if there is no limit.
    ///
    /// The result leaves those voters the free space that they need to reclaim deleted data.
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

    /// Returns the result of the last disk space check. This is cheap enough to call for every
    /// write.
    pub fn space(&self) -> SpaceReport {
        *self.observer.space.published.borrow()
    }

    /// A channel with the result of each disk space check. A running node checks at least four
    /// times a second.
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

    /// Whether the state is damaged, or may be.
    ///
    /// Postpone work that rewrites the state while this is true. Such work would hit the damage and
    /// stop the state machine, which could otherwise still serve most requests.
    pub fn is_state_suspect(&self) -> bool {
        self.observer.damage.is_state_suspect()
    }

    /// Returns a callback with which the state's storage reports damage that it finds during a
    /// read.
    pub fn damage_observer(&self) -> DamageObserver {
        let monitor = Arc::clone(&self.observer.damage);
        Box::new(move |error| monitor.report(Part::State, &error.without_advice()))
    }

    /// The registry with [Raft's metrics](crate::telemetry), to which an application may add its own.
    pub fn metrics(&self) -> &Registry {
        &self.observer.status_metrics.registry
    }

    /// The span that names this member. Enter it to log from a thread that is not the node's own.
    pub fn span(&self) -> &MemberSpan {
        &self.observer.span
    }

    /// Samples the node's status now, so that [`Registry::gather`] returns current values.
    pub fn sample_metrics(&self) {
        self.observer.status_metrics.sample(self);
    }
}
