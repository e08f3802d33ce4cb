//! Decides which writes fit on the disk.
//!
//! Puts are rejected unless a majority of the voters has free disk space. Reads, deletes and
//! compactions continue. The [engine](balsa_raft_runtime::space) detects this condition without
//! writing to the log, but clients see etcd's `NOSPACE` alarm, just as they do for the
//! [quota].
//!
//! Each member reserves enough disk space for a small [delete](deletes). Otherwise nobody could
//! remove the data that has filled the disk.

mod defragment;
pub(crate) mod deletes;
pub(crate) mod jobs;
pub(crate) mod quota;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_kv_statemachine::{Alarm, AlarmKind, KvReader, KvView, Operation};
use balsa_panics::lock;
use balsa_raft_storage::{SpaceNeeds, StateStore};
use tokio::time::Instant;

use self::deletes::{Admission, DeleteBudget, DeleteGuard, DeleteRoom};
use self::quota::{Quota, QuotaBudget};
use crate::backend::Inner;
use crate::memory::MemoryLimit;

/// Computes how much disk space the store needs. This includes a reserve for deleting a few keys,
/// or for revoking the largest lease.
pub(crate) fn space_needs(store: &dyn StateStore, reader: &KvReader) -> SpaceNeeds {
    let needs = store.space_needs();
    let view = reader.view();
    let cleanup_bytes = view.cleanup_bytes();
    // Deletes get half of the space beyond `reclaim_bytes`, and the cleanup must fit into that half.
    let for_cleanup = needs.reclaim_bytes + 2 * cleanup_bytes;
    SpaceNeeds {
        headroom_bytes: for_cleanup.max(needs.headroom_bytes + cleanup_bytes),
        // No space is freed until the history is compacted, so deletes must leave room for that.
        reclaim_bytes: needs.reclaim_bytes + view.history_compaction_bytes(),
        ..needs
    }
}

/// A limit at which puts are rejected, and how far a node is from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceLimit {
    /// The quota, or the size of the file system, in bytes.
    pub total_bytes: u64,
    /// How many more bytes may be used before puts are rejected.
    pub remaining_bytes: u64,
}

/// How much the clients of this node may still write.
pub(crate) struct WriteLimits {
    pub quota: QuotaBudget,
    pub deletes: Mutex<DeleteBudget>,
    /// Whether the last lease expiries were postponed for lack of disk space. This keeps the
    /// warning from being repeated.
    delays_expiry: AtomicBool,
}

impl WriteLimits {
    pub(crate) fn new(quota: Quota, memory_limit: MemoryLimit) -> WriteLimits {
        WriteLimits {
            quota: QuotaBudget::new(quota, memory_limit),
            deletes: DeleteBudget::unlimited().into(),
            delays_expiry: AtomicBool::new(false),
        }
    }
}

impl Inner {
    /// Updates the delete budget from the free disk space.
    pub(crate) fn update_delete_budget(&self) {
        let bytes = self.replica.spare_bytes_of_majority();
        let membership = &self.replica.status().membership;
        let is_voter = membership.voters.contains(&self.replica.member);
        let room = DeleteRoom { bytes, members: membership.members.len(), is_voter };
        lock(&self.space.deletes).update(room, Instant::now());
    }

    /// Whether the members have enough disk space to record the deletion of all keys. If so, every
    /// delete fits.
    pub(crate) fn has_room_for_any_delete(&self) -> bool {
        let bytes = self.reader.view().full_deletion_bytes();
        lock(&self.space.deletes).has_room_for(bytes)
    }

    /// The size of the disk, and how much more may be written before puts are rejected. `None` if
    /// the free space is unknown.
    pub(crate) fn disk_limit(&self) -> Option<SpaceLimit> {
        let report = self.replica.space();
        let remaining_bytes = report.remaining_bytes()?;
        Some(SpaceLimit { total_bytes: report.total_bytes, remaining_bytes })
    }

    /// Returns the alarms to report to clients. These are the replicated alarms in `view` and,
    /// while puts are blocked for lack of disk space, a `NOSPACE` alarm for each voter that is low
    /// on disk.
    pub(crate) fn alarms(&self, view: &KvView) -> Vec<Alarm> {
        let low_on_disk =
            self.replica.disk_pressure().into_iter().flat_map(|disk_pressure| disk_pressure.voters);
        let low_on_disk = low_on_disk.map(|member| Alarm { kind: AlarmKind::NO_SPACE, member });
        let raised = view.alarms().iter().map(|(alarm, _)| alarm);
        Vec::from_iter(raised.chain(low_on_disk).collect::<BTreeSet<_>>())
    }

    /// Removes from `operations` the lease expiries whose deletes would not fit on the disks. The
    /// lease keeper proposes them again later.
    ///
    /// The returned guard reserves the disk space for the remaining expiries. Hold it until they
    /// are applied.
    pub(crate) fn keep_expiries_that_fit(&self, operations: &mut Vec<Operation>) -> DeleteGuard {
        let guard = DeleteGuard::default();
        let count = operations.len();
        if !self.has_room_for_any_delete() {
            let view = self.reader.view();
            operations.retain(|operation| {
                let bytes = view.deletion_bytes(operation, u64::MAX);
                lock(&self.space.deletes).admit(operation, bytes, &guard) == Admission::Admitted
            });
        }

        let leases = count - operations.len();
        let was_delayed = self.space.delays_expiry.swap(leases > 0, Ordering::Relaxed);
        if leases > 0 && !was_delayed {
            tracing::warn!(
                leases,
                "leases expire late, since no majority has the disk space to delete their keys: \
                 free space, or compact the history"
            );
        }
        guard
    }
}
