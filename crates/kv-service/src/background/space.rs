//! Background jobs for disk space. They update the write limits after each check of the free space,
//! and defragment the state while space is low.
//!
//! The same jobs raise and clear the `NOSPACE` alarm for the [quota](crate::quota).

use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::AlarmAction;
use balsa_raft_core::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::client::{Backend, Inner};

/// How long to wait for a command that raises or clears the alarm. After this timeout the job tries
/// again, although the first command may still succeed.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before repeating a failed defragmentation. A new history compaction ends the
/// wait early.
///
/// A successful defragmentation is repeated too, after [`RETRY_AFTER_SUCCESS`], because open views
/// may have kept some garbage from being freed.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);
const RETRY_AFTER_SUCCESS: Duration = Duration::from_secs(600);

/// After each check of the free disk space, updates the delete budget and the space limit for
/// RocksDB compactions, and raises or clears the quota alarm.
pub(crate) async fn keep_limits(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    let mut proposal: Option<JoinHandle<_>> = None;

    while !inner.replica.has_ended() {
        let report = *reports.borrow_and_update();
        inner.update_delete_budget();
        limit_compactions(inner, report.spare_bytes.unwrap_or(u64::MAX)).await;

        // The alarm change runs in its own task, because it may hang while the state machine is
        // stalled, and the limits must still be updated. Check that task before reading the alarms.
        // Otherwise it could finish in between, and the same change would be proposed twice.
        proposal.take_if(|proposal| proposal.is_finished());
        if proposal.is_none()
            && let Some((action, member)) = inner.due_alarm_action()
        {
            let proposer = Arc::clone(inner);
            let change = async move {
                timeout(ALARM_TIMEOUT, change_alarm(&proposer, action, member)).await
            };
            proposal = Some(inner.runtime.spawn(change));
        }

        if reports.changed().await.is_err() {
            return;
        }
    }
}

/// Defragments the state while the member is low on disk.
pub(crate) async fn defragment_when_low_on_disk(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    let mut schedule = DefragmentSchedule::default();

    while reports.changed().await.is_ok() && !inner.replica.has_ended() {
        let view = inner.reader.view();
        let compacted = view.compact_revision();
        if !inner.replica.space().needs_space() || compacted <= 0 || !view.is_compaction_finished()
        {
            continue;
        }

        let has_garbage = || {
            let in_use = inner.store.bytes_in_use(&view.keyspace_bytes());
            in_use.is_ok_and(|bytes| bytes < inner.store.size_bytes() / 10 * 9)
        };
        if !schedule.take_due(compacted, has_garbage, Instant::now()) {
            continue;
        }

        // Drop the view first, because it would keep the garbage on disk.
        drop(view);
        let result = backend.maintenance().defragment().await;
        schedule.record(compacted, result.is_ok(), Instant::now());
        if let Err(error) = result {
            tracing::warn!(%error, "defragmentation failed");
        }
    }
}

/// Decides when to defragment. Most garbage comes from history compactions, so an attempt follows
/// each compaction.
#[derive(Default)]
struct DefragmentSchedule {
    /// The compact revision at the last attempt, and the time of the next attempt if no compaction
    /// happens before then.
    last: Option<(i64, Instant)>,
}

impl DefragmentSchedule {
    /// Whether to defragment now. After each history compaction, the first defragmentation is
    /// always due. A further defragmentation is due only once the retry delay has passed and
    /// `has_garbage` returns true. That callback is expensive and only an estimate.
    fn take_due(
        &mut self,
        compacted: i64,
        has_garbage: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        let Some((_, retry_at)) = self.last.filter(|(revision, _)| *revision == compacted) else {
            return true;
        };
        if now < retry_at {
            return false;
        }

        self.record(compacted, false, now);
        has_garbage()
    }

    fn record(&mut self, compacted: i64, has_succeeded: bool, now: Instant) {
        let delay = if has_succeeded { RETRY_AFTER_SUCCESS } else { RETRY_AFTER_FAILURE };
        self.last = Some((compacted, now + delay));
    }
}

async fn change_alarm(inner: &Inner, action: AlarmAction, member: NodeId) {
    if action == AlarmAction::Raise {
        // Ignore the result: there is no put to reject here, and a failure is retried after the
        // next check of the disk.
        let _ = inner.enforce_quota(0).await;
    } else {
        inner.change_alarm(action, member).await;
    }
}

/// Limits RocksDB compactions to the spare disk space. While the state may be damaged, it pauses
/// them entirely.
///
/// Without the limit, a compaction on a full disk would use up the space that the node keeps in
/// reserve for emergencies (its *ballast file*). Without the pause, a compaction could read a
/// damaged block and stop a node that can still serve its other keys.
async fn limit_compactions(inner: &Inner, spare_bytes: u64) {
    let spare_bytes = if inner.replica.is_state_suspect() { 0 } else { spare_bytes };
    let store = Arc::clone(&inner.store);
    let limit = move || store.keep_compactions_within(spare_bytes);
    if let Ok(Err(error)) = inner.runtime.spawn_blocking(limit).await {
        tracing::debug!(%error, "cannot limit compactions to the free space yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_defragmentation_follows_each_compaction_and_is_retried_for_garbage() {
        let now = Instant::now();
        let mut schedule = DefragmentSchedule::default();
        assert!(schedule.take_due(5, || false, now));

        schedule.record(5, false, now);
        assert!(!schedule.take_due(5, || true, now));
        assert!(!schedule.take_due(5, || false, now + RETRY_AFTER_FAILURE));
        assert!(schedule.take_due(5, || true, now + 2 * RETRY_AFTER_FAILURE));
        assert!(schedule.take_due(6, || false, now + 2 * RETRY_AFTER_FAILURE));
    }
}
