//! Enforces the storage quota on puts (docs/adr/0031-quota.md).
//!
//! The quota limits the logical size of the state: its keys, values and history, uncompressed. As
//! in etcd, a member that receives a put that would exceed the quota raises the `NOSPACE` alarm
//! through the log. The alarm blocks puts on all members.
//!
//! The member clears its alarm once the state has shrunk to at most 90% of the quota. If that
//! member is down, damaged or removed, the leader clears the alarm instead.
//!
//! Each member removes compacted rows at its own pace, so the members' sizes differ. To stay
//! deterministic, the state machine therefore never checks the quota when it applies a put.
//!
//! A member that is over the quota while it is still removing rows rejects the puts that it
//! receives. It raises no alarm, because the other members may have room.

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

use crate::backend::Inner;
use crate::error::{Error, from_raft};
use crate::memory::MemoryLimit;
use crate::space::SpaceLimit;

/// The minimum time for which the quota alarm stays raised.
///
/// A single large put can raise the alarm even though the state is far below the quota. The alarm
/// would then be cleared at once. Keeping it for a while lets the client whose put was rejected
/// list and disarm it.
const MIN_ALARM_DURATION: Duration = Duration::from_secs(5);

/// The maximum logical size of the state: its keys, values and history, uncompressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quota {
    /// Only the disk limits the state.
    #[default]
    Unlimited,
    /// A quota of this many bytes. Puts that would exceed it fail with [`KvError::NoSpace`].
    Bytes(u64),
    /// The default quota for a state in memory, [`MemoryLimit::quota_bytes`]. Puts that would
    /// exceed it fail with [`Error::MemoryFull`].
    Memory,
}

/// A member's quota, and the puts that it has admitted.
pub(crate) struct QuotaBudget {
    /// `None` if there is no quota.
    pub limit_bytes: Option<u64>,
    /// Whether the limit comes from [`Quota::Memory`].
    is_for_memory: bool,
    /// The total size of the puts that are admitted but not yet applied, in bytes. Each of them
    /// holds a [`QuotaGuard`].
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

/// A guard that reserves part of the quota for a put. Hold it from the admission of the put until
/// the put is applied.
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
    /// The size of the state that counts toward the quota, in bytes.
    ///
    /// Normally this is the logical size. A [`Quota::Memory`] also counts the indexes and the
    /// overhead of each row, because a small key takes about ten times its logical size in memory.
    pub(crate) fn counted_bytes(&self) -> u64 {
        if self.space.quota.is_for_memory {
            self.reader.row_bytes().saturating_add(self.store().overhead_bytes())
        } else {
            self.reader.logical_bytes()
        }
    }

    /// The size of the quota and how much of it remains. `None` if there is no quota.
    pub(crate) fn quota_limit(&self) -> Option<SpaceLimit> {
        let total_bytes = self.space.quota.limit_bytes?;
        let remaining_bytes = total_bytes.saturating_sub(self.counted_bytes());
        Some(SpaceLimit { total_bytes, remaining_bytes })
    }

    /// Reserves `bytes` of the quota for a put.
    ///
    /// If the put does not fit only because of other puts in flight, this waits for them to be
    /// applied and checks again.
    ///
    /// # Errors
    ///
    /// Those of [`Inner::enforce_quota`].
    pub(crate) async fn admit_put(&self, bytes: u64) -> Result<Option<QuotaGuard>, Error> {
        let Some(quota) = self.space.quota.limit_bytes else { return Ok(None) };
        // A read replica does not enforce a quota, unless it needs one to protect its own memory.
        // The leader raises the alarm when puts from read replicas fill the voters' quota.
        if self.replica.is_read_replica() && !self.space.quota.is_for_memory {
            return Ok(None);
        }
        // Until the node is ready, its state may be much smaller than the cluster's.
        if self.replica.check_ready().is_err() {
            Box::pin(self.replica.read_index()).await.map_err(from_raft)?;
        }

        loop {
            // Read the bytes in flight before the size of the state. A put that is applied in
            // between is then counted twice, rather than not at all.
            let (guard, in_flight_bytes) = self.space.quota.reserve(bytes);
            if self.counted_bytes().saturating_add(in_flight_bytes) < quota {
                return Ok(Some(guard));
            }
            drop(guard);

            Box::pin(self.enforce_quota(bytes)).await?;
            self.replica.space_reports().changed().await.map_err(|_| Error::Stopped)?;
        }
    }

    /// Checks that the up-to-date state has room for `bytes` more within the quota.
    ///
    /// If it has not, this fails and raises the `NOSPACE` alarm. No alarm is raised if the other
    /// members may still have room, for example because this member is still removing compacted
    /// rows.
    ///
    /// # Errors
    ///
    /// [`KvError::NoSpace`], or the errors of a linearizable read.
    pub(crate) async fn enforce_quota(&self, bytes: u64) -> Result<(), Error> {
        let has_alarm = || self.reader.alarms().is_raised(AlarmKind::NO_SPACE);
        // Catch up first, because a lagging member may have missed a compaction that freed space.
        if !has_alarm() {
            self.replica.read_index().await.map_err(from_raft)?;
        }
        if has_alarm() {
            return Err(KvError::NoSpace.into());
        }

        // Check for a pending removal before reading the size. Otherwise a removal could finish in
        // between, and the old, larger size would raise the alarm.
        let is_removing_rows = !self.reader.view().is_compaction_finished();
        let counted = self.counted_bytes();
        if self.space.quota.limit_bytes.is_none_or(|quota| counted.saturating_add(bytes) < quota) {
            return Ok(());
        }

        // Raise no alarm if the other members may still have room. They may have finished removing
        // compacted rows, or have more memory than this read replica. A damaged member may be
        // unable to remove rows at all, and could then never clear its alarm.
        let may_be_only_full_member =
            is_removing_rows || self.replica.damage().is_some() || self.replica.is_read_replica();
        if !may_be_only_full_member {
            *lock(&self.space.quota.alarm_raised_at) = Some(self.runtime.environment().now());
            self.change_alarm(AlarmAction::Raise, self.replica.member).await;
        }
        Err(KvError::NoSpace.into())
    }

    /// Returns the change to a `NOSPACE` alarm that the background job should propose, if any.
    ///
    /// An alarm is cleared once the state has shrunk. Alarms are normally raised by the put that
    /// exceeds the quota, but read replicas do not check their puts against it. In a cluster with
    /// read replicas, the leader therefore raises its own alarm when it finds the quota reached.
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

    /// Whether this node may clear the `NOSPACE` alarm of `member`.
    ///
    /// A member normally clears its own alarm, because its quota may be smaller than the leader's.
    /// The leader steps in for a member that is down or damaged, which would never see the state
    /// shrink.
    fn may_clear_alarm_of(&self, member: NodeId) -> bool {
        if member != self.replica.member {
            let health = self.replica.health();
            let is_down_or_damaged =
                health.borrow().reports.get(&member).is_none_or(|report| report.is_damaged);
            return self.leading_term().is_some() && is_down_or_damaged;
        }
        lock(&self.space.quota.alarm_raised_at).is_none_or(|at| at.elapsed() >= MIN_ALARM_DURATION)
    }

    /// Replaces etcd's generic [`KvError::NoSpace`] with the more helpful [`Error::MemoryFull`] if
    /// the cause is the default quota of a state in memory.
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
