//! Decides which writes fit on the disk and into the quota.
//!
//! Puts are rejected for two reasons, and clients see etcd's alarm `NOSPACE` for both. Reads, deletes
//! and compactions continue.
//!
//! - **No majority has room on its disk.** The [engine](balsa_raft_replica::space) finds that out,
//!   and nothing is replicated.
//! - **A put would exceed the quota.** As in etcd, its member raises the alarm in the log. If that
//!   is a [`Quota::Memory`], which nobody has set, the error explains it.
//!
//! The headroom includes a small [delete](crate::deletes), or nobody could remove the data that
//! fills the disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use balsa_kv_statemachine::auth::Caller;
use balsa_kv_statemachine::{
    Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, KvError, KvReader, KvView, Operation,
    codec,
};
use balsa_panics::lock;
use balsa_raft_storage::{SpaceNeeds, StateStore};
use tokio::sync::{Mutex, OwnedRwLockReadGuard, RwLock};
use tokio::time::Instant;

use crate::client::Inner;
use crate::deletes::{Admission, DeleteBudget, DeleteGuard, DeleteRoom};
use crate::error::Error;
use crate::memory::MemoryLimit;

/// The maximum size of the state, including the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quota {
    /// Only the disk limits the state.
    #[default]
    Unlimited,
    /// This many bytes. Puts beyond them fail with [`KvError::NoSpace`].
    Bytes(u64),
    /// [`MemoryLimit::quota_bytes`], for a state in memory. Puts beyond that fail with
    /// [`Error::MemoryFull`].
    Memory,
}

/// The disk space that the store needs, including that for a small delete or the largest lease.
pub(crate) fn space_needs(store: &dyn StateStore, reader: &KvReader) -> SpaceNeeds {
    let needs = store.space_needs();
    SpaceNeeds { headroom_bytes: needs.headroom_bytes + reader.view().cleanup_bytes(), ..needs }
}

/// A limit at which puts are rejected, and how far a node is from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceLimit {
    /// The quota, or the size of the file system, in bytes.
    pub total_bytes: u64,
    /// How much more of that may be used before puts are rejected, in bytes.
    pub remaining_bytes: u64,
}

/// How much the clients of this node may still write.
pub(crate) struct WriteLimits {
    /// The maximum size of the state, in bytes.
    pub quota: Option<u64>,
    /// Whether that is a [`Quota::Memory`].
    is_memory_quota: bool,
    /// The bytes that certainly fit into the quota. Each put subtracts its uncompressed size.
    puttable: AtomicU64,
    pub deletes: std::sync::Mutex<DeleteBudget>,
    /// Whether the last expiry of a lease did not fit.
    delays_expiry: AtomicBool,
    /// With a quota, each put holds a read lock until it is applied.
    puts_in_flight: Arc<RwLock<()>>,
    /// Held by the put that measures the state, so that the others can use its result.
    measuring: Mutex<()>,
}

/// Held from the admission of a put until it is applied.
pub(crate) type QuotaGuard = OwnedRwLockReadGuard<()>;

impl WriteLimits {
    pub(crate) fn new(quota: Quota, memory_limit: MemoryLimit) -> WriteLimits {
        WriteLimits {
            quota: match quota {
                Quota::Unlimited => None,
                Quota::Bytes(bytes) => Some(bytes),
                Quota::Memory => Some(memory_limit.quota_bytes()),
            },
            is_memory_quota: quota == Quota::Memory,
            puttable: AtomicU64::new(0),
            deletes: DeleteBudget::unlimited().into(),
            delays_expiry: AtomicBool::new(false),
            puts_in_flight: Arc::default(),
            measuring: Mutex::new(()),
        }
    }

    /// Admits a put if it certainly fits into the quota.
    async fn try_admit_put(&self, bytes: u64) -> Option<QuotaGuard> {
        let guard = Arc::clone(&self.puts_in_flight).read_owned().await;
        take(&self.puttable, bytes).then_some(guard)
    }
}

impl Inner {
    /// Takes in a check of the disk, and what other members have written.
    pub(crate) fn update_write_limits(&self, state_bytes: u64, needs: SpaceNeeds) {
        if let Some(quota) = self.space.quota {
            let left = quota.saturating_sub(state_bytes + needs.flush_bytes);
            self.space.puttable.fetch_min(left, Ordering::Relaxed);
        }

        // Deletes must leave room for the compaction that frees their data. It rewrites one
        // keyspace at a time, so it does not need the store's whole headroom.
        let bytes = self.replica.spare_bytes_of_majority().saturating_sub(needs.headroom_bytes / 2);
        let membership = &self.replica.status().membership;
        let is_voter = membership.voters.contains(&self.replica.member);
        let room = DeleteRoom { bytes, members: membership.members.len(), is_voter };
        lock(&self.space.deletes).update(room, Instant::now());
    }

    /// Whether the disks could take the deletion of all keys.
    pub(crate) fn has_room_for_any_delete(&self) -> bool {
        let bytes = self.reader.view().full_deletion_bytes();
        lock(&self.space.deletes).has_room_for(bytes)
    }

    /// The size of the state that counts toward the quota. Small keys take ten times their size in
    /// memory, so a [`Quota::Memory`] would not protect the process without their overhead.
    pub(crate) fn state_bytes(&self) -> u64 {
        let overhead = if self.space.is_memory_quota { self.store.overhead_bytes() } else { 0 };
        self.store.size_bytes() + overhead
    }

    /// The limit of the disk; `None` if the free space is unknown.
    pub(crate) fn disk_limit(&self) -> Option<SpaceLimit> {
        let report = self.replica.space();
        let remaining_bytes = report.remaining_bytes()?;
        Some(SpaceLimit { total_bytes: report.total_bytes, remaining_bytes })
    }

    /// The limit of the quota, if there is one. The write buffers count as if they did not
    /// compress. Otherwise one flush could use up the rest of the quota without a warning.
    pub(crate) fn quota_limit(&self) -> Option<SpaceLimit> {
        let total_bytes = self.space.quota?;
        let used_bytes = self.store.space_needs().flush_bytes + self.state_bytes();
        Some(SpaceLimit { total_bytes, remaining_bytes: total_bytes.saturating_sub(used_bytes) })
    }

    /// The alarms in a view of the state, and those that stand for disk pressure.
    pub(crate) fn alarms(&self, view: &KvView) -> Vec<Alarm> {
        let short =
            self.replica.disk_pressure().into_iter().flat_map(|disk_pressure| disk_pressure.voters);
        let short = short.map(|member| Alarm { kind: AlarmKind::NO_SPACE, member });
        let raised = view.alarms().iter().map(|(alarm, _)| alarm);
        Vec::from_iter(raised.chain(short).collect::<BTreeSet<_>>())
    }

    /// Drops the expiries of leases that would overflow the disks. The keeper proposes them again.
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

    /// Admits a put of this size into the quota.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`], once the alarm is raised. Otherwise the errors of a linearizable read.
    pub(crate) async fn admit_put(&self, bytes: u64) -> Result<Option<QuotaGuard>, Error> {
        let Some(quota) = self.space.quota else { return Ok(None) };
        // The voters' quota decides, and they raise the alarm for a read replica's puts too.
        if self.replica.is_read_replica() && !self.space.is_memory_quota {
            return Ok(None);
        }
        if let Some(guard) = self.space.try_admit_put(bytes).await {
            return Ok(Some(guard));
        }
        Box::pin(self.measure_and_admit_put(bytes, quota)).await.map(Some)
    }

    /// Only the state's compressed files count toward the quota. So this waits until the earlier
    /// puts are applied, and flushes them if they could make the difference.
    async fn measure_and_admit_put(&self, bytes: u64, quota: u64) -> Result<QuotaGuard, Error> {
        // Until the node is ready, its state may be much smaller than the cluster's.
        if self.replica.check_ready().is_err() {
            self.replica.read_index().await?;
        }

        let measuring = self.space.measuring.lock().await;
        if self.reader.alarms().is_raised(AlarmKind::NO_SPACE) {
            return Err(KvError::NoSpace.into());
        }
        if let Some(guard) = self.space.try_admit_put(bytes).await {
            return Ok(guard);
        }

        let exclusive = Arc::clone(&self.space.puts_in_flight).write_owned().await;

        // In this order, a flush in between counts twice instead of never.
        let mut buffered = self.store.space_needs().flush_bytes;
        let mut left = quota.saturating_sub(self.state_bytes() + bytes);

        if (1..=buffered).contains(&left) && self.replica.space().has_room_for_flush() {
            let store = Arc::clone(&self.store);
            let flushed = self.runtime.spawn_blocking(move || store.flush()).await;
            flushed.map_err(|_| Error::Stopped)??;
            buffered = 0;
            left = quota.saturating_sub(self.state_bytes() + bytes);
        }

        if left == 0 {
            drop((exclusive, measuring));
            // A read replica with less memory must not stop the puts at the other members.
            if !self.replica.is_read_replica() {
                self.change_own_alarm(AlarmAction::Raise).await;
            }
            return Err(KvError::NoSpace.into());
        }

        self.space.puttable.store(left.saturating_sub(buffered), Ordering::Relaxed);
        Ok(exclusive.downgrade())
    }

    /// Replaces etcd's error for a full quota with [`Error::MemoryFull`], where that is the cause.
    pub(crate) fn explain_no_space(&self, error: Error) -> Error {
        if !self.space.is_memory_quota || error != Error::Request(KvError::NoSpace) {
            return error;
        }
        let is_raised_by_operator = self.reader.alarms().iter().any(|(alarm, source)| {
            alarm.kind == AlarmKind::NO_SPACE && source != AlarmSource::Member
        });
        if is_raised_by_operator { error } else { Error::MemoryFull }
    }

    /// Raises or clears this member's alarm `NOSPACE`, and logs the outcome.
    pub(crate) async fn change_own_alarm(&self, action: AlarmAction) {
        if action == AlarmAction::Raise {
            tracing::warn!(
                state_bytes = self.state_bytes(),
                quota_bytes = self.space.quota,
                "the state has reached its quota: puts are rejected; delete keys and compact, or \
                 start all members with a larger quota"
            );
        }

        let alarm = Alarm { kind: AlarmKind::NO_SPACE, member: self.replica.member };
        let request = AlarmRequest { action, alarm, source: AlarmSource::Member };
        let command = codec::encode_as(&Caller::Node, &Operation::Alarm(request));

        match self.replica.write(codec::FORMAT, command, None).await {
            Ok(_) => tracing::info!(?action, alarm = %alarm.kind, "alarm changed"),
            Err(error) => tracing::debug!(?action, %error, "alarm not changed yet"),
        }
    }
}

/// Subtracts the bytes if that many are left.
fn take(left: &AtomicU64, bytes: u64) -> bool {
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes)).is_ok()
}
