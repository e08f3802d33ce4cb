//! The status of a node, for operators and for metrics.

use std::sync::atomic::Ordering;

use balsa_client::store::Admin as _;
use balsa_kv_statemachine::watch::WatchCounts;
use balsa_kv_statemachine::{Activity, Alarm, Revision};
use balsa_raft_core::{Index, NodeId, RoleName};
use balsa_raft_runtime::Diagnosis;

use crate::error::Error;
use crate::space::SpaceLimit;

use super::{Header, Inner, LeaseCounts, Maintenance};

/// The status of a node, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node and its term.
    pub header: Header,
    /// The role of the node.
    pub role: RoleName,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// See [`Backend::check_ready`](super::Backend::check_ready).
    pub is_ready: bool,
    /// The commit index, as far as this node knows it.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The latest revision of the store.
    pub revision: Revision,
    /// The size of the state in bytes, counting both its files and its write buffers. Data is
    /// compressed when a buffer is flushed to a file, so this size can decrease even if nothing was
    /// deleted.
    pub disk_bytes: u64,
    /// etcd's `dbSize`: `db_bytes_in_use`, plus an estimate of what [`Maintenance::defragment`]
    /// would free.
    pub db_bytes: u64,
    /// The logical size of the state, in bytes, which the [`Quota`](crate::Quota) counts.
    pub db_bytes_in_use: u64,
    /// Whether this node needs a snapshot from the leader to catch up, but has too little disk
    /// space to receive it. The node applies no entries until there is space.
    pub lacks_space_for_snapshot: bool,
    /// The number of keys.
    pub keys: u64,
    /// The maximum size of the state, in bytes; `None` if there is no quota.
    pub quota_bytes: Option<u64>,
    /// The free space on the disk at the last check, in bytes; `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The disk's size, and the space left until puts are rejected; `None` if unknown.
    pub disk_limit: Option<SpaceLimit>,
    /// The quota, and the space left until puts are rejected; `None` if there is no quota.
    pub quota_limit: Option<SpaceLimit>,
    /// Whether this node is degraded, and why.
    pub diagnosis: Diagnosis,
    /// The raised alarms that this node knows of.
    pub alarms: Vec<Alarm>,
    /// The number of requests in flight.
    pub waiting: u64,
    /// Lease statistics.
    pub leases: LeaseCounts,
    /// The watches of this node.
    pub watches: WatchCounts,
}

impl NodeStatus {
    /// Whether the node is a non-voting member: a learner or a read replica.
    pub fn is_learner(&self) -> bool {
        matches!(self.role, RoleName::Learner | RoleName::ReadReplica)
    }
}

/// What a node has done since it started, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeActivity {
    /// Counts of the commands that the node has applied.
    pub applied: Activity,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: Revision,
    /// The number of linearizable reads that failed because the leader did not confirm a read
    /// index.
    pub failed_read_indexes: u64,
    /// Linearizable reads that waited more than 500 ms for a read index.
    pub slow_read_indexes: u64,
    /// Whether a defragmentation is running.
    pub is_defragmenting: bool,
}

impl Maintenance<'_> {
    /// The part of [`Maintenance::status`] that a remote client can get too.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`].
    pub async fn member_status(self) -> Result<balsa_client::cluster::Status, Error> {
        self.backend.member_status().await
    }

    /// The status of the node.
    ///
    /// This may block while a slow disk holds up the state store.
    pub fn status(self) -> NodeStatus {
        // Check readiness before taking the view, so that a node never reports itself as ready with
        // a view from before it was ready.
        let is_ready = self.backend.check_ready().is_ok();
        let inner = &self.backend.inner;
        let status = inner.replica.status();
        let view = inner.reader.view();
        let space = inner.replica.space();

        let buffered = inner.store().space_needs().flush_bytes;
        let stored = inner.store().size_bytes();
        // On a disk error, count all files as in use. The next write reports the error.
        let in_use = inner.store().bytes_in_use(&view.keyspace_bytes()).unwrap_or(stored);
        // Report at least 1 byte, because `etcdctl` divides by this size.
        let counted = inner.counted_bytes().max(1);

        NodeStatus {
            header: self.backend.header_in(status.hard_state.term),
            role: status.role,
            leader: status.leader,
            is_ready,
            commit: status.commit,
            applied: status.applied,
            revision: Revision(view.revision()),
            disk_bytes: stored + buffered,
            db_bytes: counted.saturating_add(stored.saturating_sub(in_use)),
            db_bytes_in_use: counted,
            lacks_space_for_snapshot: space.lacks_space_for_snapshot,
            keys: view.key_count(),
            quota_bytes: inner.space.quota.limit_bytes,
            free_bytes: space.free_bytes,
            disk_limit: inner.disk_limit(),
            quota_limit: inner.quota_limit(),
            diagnosis: inner.replica.diagnosis(),
            alarms: inner.alarms(&view),
            waiting: inner.replica.workers.pending_calls(),
            leases: self.backend.lease_counts(),
            watches: inner.reader.watch_hub().counts(),
        }
    }

    /// What the node has done since it started.
    pub fn activity(self) -> NodeActivity {
        let Inner { reader, read_indexes, defragmenting, .. } = &*self.backend.inner;
        NodeActivity {
            applied: reader.activity(),
            compact_revision: Revision(reader.view().compact_revision()),
            failed_read_indexes: read_indexes.failed.load(Ordering::Relaxed),
            slow_read_indexes: read_indexes.slow.load(Ordering::Relaxed),
            is_defragmenting: defragmenting.try_lock().is_err(),
        }
    }
}
