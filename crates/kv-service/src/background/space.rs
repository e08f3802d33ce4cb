//! Follows the checks of the disk with the limits on writes, and defragments the state while space is
//! short.
//!
//! It also clears this member's alarm `NOSPACE` once the state is down to 90% of the quota.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::{Alarm, AlarmAction, AlarmKind, AlarmSource};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::client::{Backend, Inner};

/// How long to wait for the alarm to be cleared before the next attempt. The command may
/// still succeed later.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long the write buffers may exceed a quarter of the state's files.
const MAX_SIZE_AGE: Duration = Duration::from_secs(10);

/// During a flush, RocksDB blocks commits for one sync of its directory. So on a slow disk, the size
/// may be outdated for the time of this many syncs, which keeps those stalls out of the p99.
const SYNCS_PER_FLUSH: u32 = 1000;
/// Write buffers count only beyond this size, in bytes. Even empty ones are not much smaller.
const MIN_BUFFERED_BYTES: u64 = 32 << 10;
/// When a defragmentation is repeated without another history compaction: after a failure, and
/// after a success, since open views may have pinned some garbage.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);
const RETRY_AFTER_SUCCESS: Duration = Duration::from_secs(600);

/// Follows the engine's checks of the disk with the alarm, and the limits on writes and compactions.
pub(crate) async fn keep_limits(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    let own_alarm = Alarm { kind: AlarmKind::NO_SPACE, member: inner.replica.member };
    let mut proposal: Option<JoinHandle<_>> = None;
    let mut size_current_at = Instant::now();

    while !inner.replica.has_ended() {
        let report = *reports.borrow_and_update();
        let needs = inner.store.space_needs();
        let state_bytes = inner.state_bytes();
        inner.space.update(inner.replica.disk_pressure().as_ref(), state_bytes, needs);

        limit_compactions(inner, report.spare_bytes.unwrap_or(u64::MAX)).await;

        // Only the files show how well the data compresses, so they must not fall far behind.
        let buffered = needs.flush_bytes.saturating_sub(MIN_BUFFERED_BYTES);
        let quota = inner.space.quota.unwrap_or(u64::MAX);
        if buffered <= state_bytes / 4 {
            size_current_at = Instant::now();
        }

        let may_exceed_quota = state_bytes < quota && quota - state_bytes <= buffered;
        let sync_delay = inner.replica.diagnosis().sync_delay.unwrap_or_default();
        let max_age = MAX_SIZE_AGE.max(sync_delay.saturating_mul(SYNCS_PER_FLUSH));
        if (may_exceed_quota || size_current_at.elapsed() > max_age) && report.has_room_for_flush()
        {
            size_current_at = Instant::now();
            begin_flush(inner).await;
        }

        // A proposal may hang while apply is stalled, and the limits must stay current meanwhile.
        // Look at it first: if it finished after the alarms were read, it would be made twice.
        proposal.take_if(|proposal| proposal.is_finished());
        if proposal.is_none()
            && inner.reader.alarms().source(own_alarm) == Some(AlarmSource::Member)
            && !is_near_quota(inner, state_bytes)
        {
            let proposer = Arc::clone(inner);
            let change = async move {
                timeout(ALARM_TIMEOUT, proposer.change_own_alarm(AlarmAction::Clear)).await
            };
            proposal = Some(inner.runtime.spawn(change));
        }

        if reports.changed().await.is_err() {
            return;
        }
    }
}

/// Defragments the state while space is short. Usually only a history compaction leaves garbage, so
/// an attempt follows each one.
pub(crate) async fn defragment_when_low_on_disk(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    // The compact revision at the last attempt, and when to try again without another compaction.
    let mut last: Option<(i64, Instant)> = None;
    // While the history is compacted, RocksDB may free enough to leave the last tenth of the quota,
    // and yet keep most of the garbage. So the size before that counts too.
    let mut was_near_quota = false;

    while reports.changed().await.is_ok() && !inner.replica.has_ended() {
        // The members' sizes differ a little, so another one may have reached the quota first.
        let state_bytes = inner.store.size_bytes();
        was_near_quota |= is_near_quota(inner, state_bytes + inner.store.space_needs().flush_bytes);

        let view = inner.reader.view();
        let compacted = view.compact_revision();
        let retry_at = last.filter(|(revision, _)| *revision == compacted).map(|(_, at)| at);
        let is_due = retry_at.is_none_or(|retry_at| retry_at <= Instant::now());
        if compacted <= 0 || !view.is_compaction_finished() || !is_due {
            continue;
        }

        let is_low_on_disk = inner.replica.space().needs_space();
        if !mem::take(&mut was_near_quota) && !is_low_on_disk {
            continue;
        }

        // The garbage is only an estimate, so it does not decide the first attempt during an outage.
        let is_outage = is_low_on_disk || inner.reader.alarms().is_raised(AlarmKind::NO_SPACE);
        let in_use = || inner.store.bytes_in_use(&view.keyspace_bytes()).unwrap_or(state_bytes);
        let is_worthwhile = (is_outage && retry_at.is_none()) || in_use() < state_bytes / 10 * 9;
        if !is_worthwhile {
            last = retry_at.map(|_| (compacted, Instant::now() + RETRY_AFTER_FAILURE));
            continue;
        }

        // A view would keep the garbage on the disk.
        drop(view);
        let delay = match backend.maintenance().defragment().await {
            Ok(()) => RETRY_AFTER_SUCCESS,
            Err(error) => {
                tracing::warn!(%error, "defragmentation failed");
                RETRY_AFTER_FAILURE
            }
        };
        last = Some((compacted, Instant::now() + delay));
    }
}

fn is_near_quota(inner: &Inner, state_bytes: u64) -> bool {
    inner.space.quota.is_some_and(|quota| state_bytes > quota / 10 * 9)
}

/// If another program has taken the headroom, a compaction would use up the space of the ballast.
async fn limit_compactions(inner: &Inner, spare_bytes: u64) {
    let store = Arc::clone(&inner.store);
    let limit = move || store.keep_compactions_within(spare_bytes);
    if let Ok(Err(error)) = inner.runtime.spawn_blocking(limit).await {
        tracing::debug!(%error, "cannot limit compactions to the free space yet");
    }
}

async fn begin_flush(inner: &Inner) {
    let store = Arc::clone(&inner.store);
    if let Ok(Err(error)) = inner.runtime.spawn_blocking(move || store.begin_flush()).await {
        tracing::error!(%error, "cannot flush the state");
    }
}
