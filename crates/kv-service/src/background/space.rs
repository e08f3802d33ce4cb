//! Follows the checks of the disk with the limits on writes, and defragments the state while space is
//! short.
//!
//! It also clears this member's alarm `NOSPACE` once the state is down to 90% of the quota. And it
//! raises the alarm if puts at read replicas, which this member does not admit, have filled that.
//!
//! [`FlushSchedule`] and [`DefragmentSchedule`] decide, and the two tasks do the I/O.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::{Alarm, AlarmAction, AlarmKind, AlarmSource};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::client::{Backend, Inner};

/// How long to wait for the alarm to change before the next attempt. The command may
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
    let mut proposal: Option<JoinHandle<_>> = None;
    let mut flushes = FlushSchedule { size_current_at: Instant::now() };

    while !inner.replica.has_ended() {
        let report = *reports.borrow_and_update();
        let needs = inner.store.space_needs();
        let state_bytes = inner.state_bytes();
        inner.update_write_limits(state_bytes, needs);

        limit_compactions(inner, report.spare_bytes.unwrap_or(u64::MAX)).await;

        let size = StateSize {
            file_bytes: state_bytes,
            buffered_bytes: needs.flush_bytes,
            quota: inner.space.quota,
        };
        let sync_delay = inner.replica.diagnosis().sync_delay.unwrap_or_default();
        if report.has_room_for_flush() && flushes.take_due(size, sync_delay, Instant::now()) {
            begin_flush(inner).await;
        }

        // A proposal may hang while apply is stalled, and the limits must stay current meanwhile.
        // Look at it first: if it finished after the alarms were read, it would be made twice.
        proposal.take_if(|proposal| proposal.is_finished());
        if proposal.is_none()
            && let Some(action) = alarm_action(inner, state_bytes)
        {
            let proposer = Arc::clone(inner);
            let change =
                async move { timeout(ALARM_TIMEOUT, proposer.change_own_alarm(action)).await };
            proposal = Some(inner.runtime.spawn(change));
        }

        if reports.changed().await.is_err() {
            return;
        }
    }
}

/// How this member's alarm `NOSPACE` must change.
fn alarm_action(inner: &Inner, state_bytes: u64) -> Option<AlarmAction> {
    let alarms = inner.reader.alarms();
    let own = Alarm { kind: AlarmKind::NO_SPACE, member: inner.replica.member };
    if alarms.source(own) == Some(AlarmSource::Member) {
        return (!is_near_quota(state_bytes, inner.space.quota)).then_some(AlarmAction::Clear);
    }

    let is_due = inner.space.quota.is_some_and(|quota| state_bytes >= quota)
        && !alarms.is_raised(AlarmKind::NO_SPACE)
        && inner.leading_term().is_some()
        && !inner.replica.status().membership.read_replicas.is_empty();
    is_due.then_some(AlarmAction::Raise)
}

/// Defragments the state while space is short.
pub(crate) async fn defragment_when_low_on_disk(backend: Backend) {
    let inner = &backend.inner;
    let mut reports = inner.replica.space_reports();
    let mut schedule = DefragmentSchedule::default();

    while reports.changed().await.is_ok() && !inner.replica.has_ended() {
        let view = inner.reader.view();
        let file_bytes = inner.store.size_bytes();
        let buffered_bytes = inner.store.space_needs().flush_bytes;
        let compacted = view.compact_revision();
        let situation = Situation {
            size: StateSize { file_bytes, buffered_bytes, quota: inner.space.quota },
            compacted: (compacted > 0 && view.is_compaction_finished()).then_some(compacted),
            is_low_on_disk: inner.replica.space().needs_space(),
            has_alarm: view.alarms().is_raised(AlarmKind::NO_SPACE),
        };
        let in_use = || inner.store.bytes_in_use(&view.keyspace_bytes()).unwrap_or(file_bytes);
        if !schedule.take_due(situation, in_use, Instant::now()) {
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

#[derive(Clone, Copy)]
struct StateSize {
    file_bytes: u64,
    /// The write buffers, which are not compressed.
    buffered_bytes: u64,
    quota: Option<u64>,
}

/// Only the files show how well the data compresses, so they must not fall far behind.
struct FlushSchedule {
    /// When the files last had most of the state.
    size_current_at: Instant,
}

impl FlushSchedule {
    /// Returns whether a flush is due, and if so records it.
    fn take_due(&mut self, size: StateSize, sync_delay: Duration, now: Instant) -> bool {
        let buffered = size.buffered_bytes.saturating_sub(MIN_BUFFERED_BYTES);
        if buffered <= size.file_bytes / 4 {
            self.size_current_at = now;
        }

        let left = size.quota.unwrap_or(u64::MAX).saturating_sub(size.file_bytes);
        let may_exceed_quota = (1..=buffered).contains(&left);
        let max_age = MAX_SIZE_AGE.max(sync_delay.saturating_mul(SYNCS_PER_FLUSH));
        let is_due = may_exceed_quota || now - self.size_current_at > max_age;
        if is_due {
            self.size_current_at = now;
        }
        is_due
    }
}

/// Usually only a history compaction leaves garbage, so an attempt follows each one.
#[derive(Default)]
struct DefragmentSchedule {
    /// The compact revision at the last attempt, and when to try again without another compaction.
    last: Option<(i64, Instant)>,
    /// While the history is compacted, RocksDB may free enough to leave the last tenth of the quota,
    /// and yet keep most of the garbage. So the size before that counts too.
    was_near_quota: bool,
}

#[derive(Clone, Copy)]
struct Situation {
    size: StateSize,
    /// The revision of the last history compaction, once that has finished.
    compacted: Option<i64>,
    is_low_on_disk: bool,
    /// Whether any member has raised `NOSPACE`.
    has_alarm: bool,
}

impl DefragmentSchedule {
    /// Whether to defragment now. `bytes_in_use` is expensive, and is called only if it decides.
    fn take_due(
        &mut self,
        situation: Situation,
        bytes_in_use: impl FnOnce() -> u64,
        now: Instant,
    ) -> bool {
        let Situation { size, compacted, is_low_on_disk, has_alarm } = situation;
        // The members' sizes differ a little, so another one may have reached the quota first.
        self.was_near_quota |= is_near_quota(size.file_bytes + size.buffered_bytes, size.quota);

        let Some(compacted) = compacted else { return false };
        let retry_at = self.last.filter(|(revision, _)| *revision == compacted).map(|(_, at)| at);
        if retry_at.is_some_and(|retry_at| now < retry_at) {
            return false;
        }
        if !mem::take(&mut self.was_near_quota) && !is_low_on_disk {
            return false;
        }

        // The garbage is only an estimate, so it does not decide the first attempt during an outage.
        let is_urgent = (is_low_on_disk || has_alarm) && retry_at.is_none();
        let is_worthwhile = is_urgent || bytes_in_use() < size.file_bytes / 10 * 9;
        if !is_worthwhile && retry_at.is_some() {
            self.record(compacted, false, now);
        }
        is_worthwhile
    }

    fn record(&mut self, compacted: i64, has_succeeded: bool, now: Instant) {
        let delay = if has_succeeded { RETRY_AFTER_SUCCESS } else { RETRY_AFTER_FAILURE };
        self.last = Some((compacted, now + delay));
    }
}

fn is_near_quota(bytes: u64, quota: Option<u64>) -> bool {
    quota.is_some_and(|quota| bytes > quota / 10 * 9)
}

/// If another program has taken the headroom, a compaction would use up the space of the ballast.
/// And one that meets a damaged block would end a node that can still serve the rest.
async fn limit_compactions(inner: &Inner, spare_bytes: u64) {
    let spare_bytes = if inner.replica.damage().is_some() { 0 } else { spare_bytes };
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

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(file_mib: u64, buffered_mib: u64) -> StateSize {
        StateSize {
            file_bytes: file_mib * MIB,
            buffered_bytes: buffered_mib * MIB,
            quota: Some(100 * MIB),
        }
    }

    #[test]
    fn a_flush_is_due_near_the_quota_or_when_the_size_is_outdated() {
        let start = Instant::now();
        for (size, sync_ms, seconds, expected) in [
            (size(40, 9), 1, 60, false),
            (size(40, 11), 1, 9, false),
            (size(40, 11), 1, 11, true),
            (size(40, 11), 100, 60, false),
            (size(95, 6), 100, 0, true),
            (size(101, 6), 1, 0, false),
        ] {
            let now = start + Duration::from_secs(seconds);
            let mut schedule = FlushSchedule { size_current_at: start };
            assert_eq!(schedule.take_due(size, Duration::from_millis(sync_ms), now), expected);
        }
    }

    #[test]
    fn a_defragmentation_follows_each_compaction_while_space_is_short() {
        let now = Instant::now();
        let mut schedule = DefragmentSchedule::default();
        let roomy = Situation {
            size: size(50, 0),
            compacted: Some(5),
            is_low_on_disk: false,
            has_alarm: false,
        };
        assert!(!schedule.take_due(roomy, || 0, now));

        let compacting = Situation { size: size(95, 0), compacted: None, ..roomy };
        assert!(!schedule.take_due(compacting, || 0, now));
        assert!(schedule.take_due(roomy, || 0, now), "it was near the quota");

        let short = Situation { is_low_on_disk: true, ..roomy };
        schedule.record(5, false, now);
        assert!(!schedule.take_due(short, || 0, now));
        assert!(schedule.take_due(short, || 0, now + RETRY_AFTER_FAILURE));
        assert!(!schedule.take_due(short, || 50 * MIB, now + RETRY_AFTER_FAILURE));
        assert!(schedule.take_due(Situation { compacted: Some(6), ..short }, || 50 * MIB, now));
    }
}
