//! Admits puts into the quota (docs/adr/0008-degraded-members.md).
//!
//! The quota counts the logical size of the state: its keys, values and history, uncompressed. As
//! in etcd, a member at which a put would exceed it raises the alarm `NOSPACE` in the log, which
//! stops the puts at all members. It clears the alarm once the state has shrunk, to at most 90% of
//! the quota. The leader does that for a member that is down, damaged or removed.
//!
//! Each member removes compacted rows at its own pace, so their counts differ. Apply therefore
//! never consults the count, and a member whose count may be too high rejects only its own puts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_kv_statemachine::auth::Caller;
use balsa_kv_statemachine::{
    Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, KvError, Operation, codec,
};
use balsa_panics::lock;
use balsa_raft_core::NodeId;
use tokio::time::Instant;

use crate::client::Inner;
use crate::error::Error;
use crate::memory::MemoryLimit;
use crate::space::SpaceLimit;

/// An alarm lasts at least this long, so that a client whose put was rejected can still list and
/// disarm it. A large put may raise it while the state is already small enough to clear it.
const MIN_ALARM_DURATION: Duration = Duration::from_secs(5);

/// The maximum logical size of the state: its keys, values and history, uncompressed.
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

/// A member's quota, and the puts that it has admitted.
pub(crate) struct QuotaBudget {
    /// `None` if there is no quota.
    pub limit_bytes: Option<u64>,
    /// Whether that is a [`Quota::Memory`].
    is_for_memory: bool,
    /// The sum over all [`QuotaGuard`]s.
    in_flight_bytes: Arc<AtomicU64>,
    /// When this process last raised the alarm.
    alarm_raised_at: Mutex<Option<Instant>>,
}

impl QuotaBudget {
    pub(crate) fn new(quota: Quota, memory_limit: MemoryLimit) -> QuotaBudget {
        let limit_bytes = match quota {
            Quota::Unlimited => None,
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Memory => Some(memory_limit.quota_bytes()),
        };
        QuotaBudget {
            limit_bytes,
            is_for_memory: quota == Quota::Memory,
            in_flight_bytes: Arc::default(),
            alarm_raised_at: Mutex::new(None),
        }
    }

    /// Reserves space for a put. Also returns the size of all puts in flight, including this one.
    fn reserve(&self, bytes: u64) -> (QuotaGuard, u64) {
        let earlier_bytes = self.in_flight_bytes.fetch_add(bytes, Ordering::Acquire);
        let guard = QuotaGuard { bytes, in_flight_bytes: Arc::clone(&self.in_flight_bytes) };
        (guard, earlier_bytes + bytes)
    }
}

/// Held from the admission of a put until it is applied.
pub(crate) struct QuotaGuard {
    bytes: u64,
    in_flight_bytes: Arc<AtomicU64>,
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        self.in_flight_bytes.fetch_sub(self.bytes, Ordering::Release);
    }
}

impl Inner {
    /// The size of the state that counts toward the quota. Small keys take ten times their size in
    /// memory, so a [`Quota::Memory`] also counts the indexes and the overhead of each row.
    pub(crate) fn counted_bytes(&self) -> u64 {
        if self.space.quota.is_for_memory {
            self.reader.row_bytes().saturating_add(self.store.overhead_bytes())
        } else {
            self.reader.logical_bytes()
        }
    }

    /// The limit of the quota, if there is one.
    pub(crate) fn quota_limit(&self) -> Option<SpaceLimit> {
        let total_bytes = self.space.quota.limit_bytes?;
        let remaining_bytes = total_bytes.saturating_sub(self.counted_bytes());
        Some(SpaceLimit { total_bytes, remaining_bytes })
    }

    /// Admits a put of this size. If it fits only without the puts in flight, it waits to see what
    /// they leave.
    ///
    /// # Errors
    ///
    /// Those of [`Inner::enforce_quota`].
    pub(crate) async fn admit_put(&self, bytes: u64) -> Result<Option<QuotaGuard>, Error> {
        let Some(quota) = self.space.quota.limit_bytes else { return Ok(None) };
        // The voters' quota decides, and they raise the alarm for a read replica's puts too.
        if self.replica.is_read_replica() && !self.space.quota.is_for_memory {
            return Ok(None);
        }
        // Until the node is ready, its state may be much smaller than the cluster's.
        if self.replica.check_ready().is_err() {
            Box::pin(self.replica.read_index()).await?;
        }

        loop {
            // In this order, a put that is applied in between counts twice instead of never.
            let (guard, in_flight_bytes) = self.space.quota.reserve(bytes);
            if self.counted_bytes().saturating_add(in_flight_bytes) < quota {
                return Ok(Some(guard));
            }
            drop(guard);

            Box::pin(self.enforce_quota(bytes)).await?;
            self.replica.space_reports().changed().await.map_err(|_| Error::Stopped)?;
        }
    }

    /// Checks that the cluster's current state has room for this many bytes. If not, it raises the
    /// alarm, provided that this member can speak for the others.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`], or the errors of a linearizable read.
    pub(crate) async fn enforce_quota(&self, bytes: u64) -> Result<(), Error> {
        let has_alarm = || self.reader.alarms().is_raised(AlarmKind::NO_SPACE);
        // A member that is behind may have missed a compaction.
        if !has_alarm() {
            self.replica.read_index().await?;
        }
        if has_alarm() {
            return Err(KvError::NoSpace.into());
        }

        // This comes before the count, which a removal that finishes in between would outdate.
        let is_removing_rows = !self.reader.view().is_compaction_finished();
        let counted = self.counted_bytes();
        if self.space.quota.limit_bytes.is_none_or(|quota| counted.saturating_add(bytes) < quota) {
            return Ok(());
        }

        // The others may have room. A damaged member may be unable to remove rows, and so to clear
        // its alarm. A read replica may have less memory than the voters.
        let may_be_only_full_member =
            is_removing_rows || self.replica.damage().is_some() || self.replica.is_read_replica();
        if !may_be_only_full_member {
            *lock(&self.space.quota.alarm_raised_at) = Some(self.runtime.environment().now());
            self.change_alarm(AlarmAction::Raise, self.replica.member).await;
        }
        Err(KvError::NoSpace.into())
    }

    /// Which member's alarm must change without a put, and how. The leader raises its own for the
    /// puts at read replicas, which no voter admits.
    pub(crate) fn due_alarm_action(&self) -> Option<(AlarmAction, NodeId)> {
        let quota = self.space.quota.limit_bytes.unwrap_or(u64::MAX);
        let alarms = self.reader.alarms();
        let counted = self.counted_bytes();
        if counted <= quota / 10 * 9 {
            let obsolete = alarms.iter().find(|(alarm, source)| {
                alarm.kind == AlarmKind::NO_SPACE
                    && *source == AlarmSource::Member
                    && self.may_clear_alarm_of(alarm.member)
            });
            return obsolete.map(|(alarm, _)| (AlarmAction::Clear, alarm.member));
        }

        let is_due = counted >= quota
            && !alarms.is_raised(AlarmKind::NO_SPACE)
            && self.leading_term().is_some()
            && !self.replica.status().membership.read_replicas.is_empty();
        is_due.then_some((AlarmAction::Raise, self.replica.member))
    }

    /// A member decides for itself, since its quota may be smaller than the leader's. But a damaged
    /// one may apply nothing, and would never see the state shrink.
    fn may_clear_alarm_of(&self, member: NodeId) -> bool {
        if member != self.replica.member {
            let health = self.replica.health();
            let is_down_or_damaged =
                health.borrow().reports.get(&member).is_none_or(|report| report.is_damaged);
            return self.leading_term().is_some() && is_down_or_damaged;
        }
        lock(&self.space.quota.alarm_raised_at).is_none_or(|at| at.elapsed() >= MIN_ALARM_DURATION)
    }

    /// Replaces etcd's error for a full quota with [`Error::MemoryFull`], where that is the cause.
    pub(crate) fn explain_no_space(&self, error: Error) -> Error {
        if !self.space.quota.is_for_memory || error != Error::Request(KvError::NoSpace) {
            return error;
        }
        let is_raised_by_operator = self.reader.alarms().iter().any(|(alarm, source)| {
            alarm.kind == AlarmKind::NO_SPACE && source != AlarmSource::Member
        });
        if is_raised_by_operator { error } else { Error::MemoryFull }
    }

    /// Raises or clears a member's alarm `NOSPACE`, and logs the outcome.
    pub(crate) async fn change_alarm(&self, action: AlarmAction, member: NodeId) {
        if action == AlarmAction::Raise {
            tracing::warn!(
                logical_bytes = self.counted_bytes(),
                quota_bytes = self.space.quota.limit_bytes,
                "the state has reached its quota: puts are rejected; delete keys and compact, or \
                 start all members with a larger quota"
            );
        }

        let alarm = Alarm { kind: AlarmKind::NO_SPACE, member };
        let request = AlarmRequest { action, alarm, source: AlarmSource::Member };
        let command = codec::encode_as(&Caller::Node, &Operation::Alarm(request));

        match self.replica.write(codec::FORMAT, command, None).await {
            Ok(_) => tracing::info!(?action, alarm = %alarm.kind, "alarm changed"),
            Err(error) => tracing::debug!(?action, %error, "alarm not changed yet"),
        }
    }
}
