//! Follows the checks of the disk with the limits on writes, and defragments the state while space is
//! short.
//!
//! It also keeps the alarm of the [quota](crate::quota) up to date.

use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::AlarmAction;
use balsa_raft_core::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::client::{Backend, Inner};

/// How long to wait for the alarm to change before the next attempt. The command may
/// still succeed later.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// When a defragmentation is repeated without another history compaction: after a failure, and
/// after a success, since open views may have pinned some garbage.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);
const RETRY_AFTER_SUCCESS: Duration = Duration::from_secs(600);

/// Follows the engine's checks of the disk with the alarm, and the limits on writes and compactions.
pub(crate) async fn keep_limits(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    let mut proposal: Option<JoinHandle<_>> = None;

    while !inner.replica.has_ended() {
        let report = *reports.borrow_and_update();
        inner.update_delete_budget();
        limit_compactions(inner, report.spare_bytes.unwrap_or(u64::MAX)).await;

        // A proposal may hang while apply is stalled, and the limits must stay current meanwhile.
        // Look at it first: if it finished after the alarms were read, it would be made twice.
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

        // A view would keep the garbage on the disk.
        drop(view);
        let result = backend.maintenance().defragment().await;
        schedule.record(compacted, result.is_ok(), Instant::now());
        if let Err(error) = result {
            tracing::warn!(%error, "defragmentation failed");
        }
    }
}

/// Usually only a history compaction leaves garbage, so an attempt follows each one.
#[derive(Default)]
struct DefragmentSchedule {
    /// The compact revision at the last attempt, and when to try again without another compaction.
    last: Option<(i64, Instant)>,
}

impl DefragmentSchedule {
    /// Whether to defragment now. `has_garbage` is expensive and only an estimate, so it does not
    /// decide the first attempt after a compaction.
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
        // There is no put to reject, and a failure is retried after the next check.
        let _ = inner.enforce_quota(0).await;
    } else {
        inner.change_alarm(action, member).await;
    }
}

/// If another program has taken the headroom, a compaction would use up the space of the ballast.
/// And one that meets a damaged block would end a node that can still serve the rest.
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
