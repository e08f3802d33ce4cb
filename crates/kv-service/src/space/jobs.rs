//! Background jobs for disk space. They update the write limits after each check of the free space,
//! and reclaim the space that RocksDB would not free in time by itself.
//!
//! The same jobs raise and clear the `NOSPACE` alarm for the [quota](crate::space::quota).

use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::AlarmAction;
use balsa_raft_core::NodeId;
use balsa_raft_runtime::space::SpaceReport;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::backend::{Backend, Inner};
use crate::error::Error;

/// How long to wait for a command that raises or clears the alarm. After this timeout the job tries
/// again, although the first command may still succeed.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait before repeating a defragmentation that lacked space. A new history compaction
/// ends the wait early.
///
/// On a full disk, any other defragmentation is repeated too, after [`RETRY_AFTER_SUCCESS`], because
/// open views may have kept some garbage from being freed.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(10);
const RETRY_AFTER_SUCCESS: Duration = Duration::from_secs(600);
/// How often to look for small files that are worth merging.
const MERGE_INTERVAL: Duration = Duration::from_secs(60);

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

/// Reclaims space until the node has ended: it defragments the state when its garbage matters,
/// merges its small files, and compacts a damaged state as far as that is possible.
pub(crate) async fn reclaim_space(backend: Backend) {
    let mut reports = backend.inner.replica.space_reports();
    let mut schedule = DefragmentSchedule::default();
    let mut damage_failure = None;
    let mut merged_at = Instant::now();

    while reports.changed().await.is_ok() && !backend.inner.replica.has_ended() {
        compact_if_damaged(&backend, &mut damage_failure).await;
        defragment_if_due(&backend, &mut schedule).await;
        merge_if_due(&backend, &mut merged_at).await;
    }
}

async fn merge_if_due(backend: &Backend, merged_at: &mut Instant) {
    // A damaged snapshot may share its files with the state.
    if merged_at.elapsed() < MERGE_INTERVAL || backend.inner.replica.damage().is_some() {
        return;
    }
    if let Err(error) = backend.merge_small_files().await {
        tracing::debug!(%error, "cannot merge the small files of the state");
    }
    *merged_at = Instant::now();
}

/// `failed_at` is the time of the last attempt, if that has failed.
async fn compact_if_damaged(backend: &Backend, failed_at: &mut Option<Instant>) {
    if !backend.inner.replica.is_state_suspect() {
        *failed_at = None;
        return;
    }
    if failed_at.is_some_and(|at| at.elapsed() < RETRY_AFTER_FAILURE) {
        return;
    }

    let result = backend.compact_around_damage().await;
    if let Err(Error::Storage(error)) = &result
        && failed_at.is_none()
    {
        tracing::warn!(
            %error,
            "the damaged state cannot reclaim all of its space: if no intact member can repair it, \
             stop this member, export its data without the damaged keys, and restore that file"
        );
    }
    *failed_at = result.is_err().then(Instant::now);
}

async fn defragment_if_due(backend: &Backend, schedule: &mut DefragmentSchedule) {
    let inner = &backend.inner;
    let view = inner.reader.view();
    let compacted = view.compact_revision();
    schedule.observe_size(inner.store().size_bytes());
    if compacted <= 0 || !view.is_compaction_finished() {
        return;
    }

    let in_use = || inner.store().bytes_in_use(&view.keyspace_bytes()).unwrap_or(u64::MAX);
    if !schedule.take_due(compacted, Room::from(inner.replica.space()), in_use, Instant::now()) {
        return;
    }

    // Drop the view first, because it would keep the garbage on disk.
    drop(view);
    let result = backend.defragment_automatically().await;
    schedule.record(compacted, result != Err(Error::NoSpaceToReclaim), Instant::now());
    if let Err(error) = result {
        tracing::warn!(%error, "defragmentation failed");
    }
}

/// How much room a disk has.
#[derive(Clone, Copy)]
enum Room {
    /// The member [needs space](SpaceReport::needs_space).
    Full,
    Free {
        bytes: u64,
    },
}

impl From<SpaceReport> for Room {
    fn from(report: SpaceReport) -> Room {
        if report.needs_space() {
            Room::Full
        } else {
            Room::Free { bytes: report.free_bytes.unwrap_or(u64::MAX) }
        }
    }
}

/// Decides when to defragment. Most garbage comes from history compactions, so an attempt may
/// follow each compaction.
///
/// On a full disk, it always does. Otherwise the garbage must be a tenth of the state and a quarter
/// of the free space, so that a member with a large disk leaves the work to RocksDB.
#[derive(Default)]
struct DefragmentSchedule {
    /// The largest size of the state since the last defragmentation, in bytes. The snapshot may
    /// still keep that much on disk after RocksDB has compacted the state.
    peak_bytes: u64,
    last: Option<Attempt>,
}

#[derive(Clone, Copy)]
struct Attempt {
    /// The compact revision at the time.
    compacted: i64,
    /// Whether the state was defragmented as far as possible.
    is_complete: bool,
    at: Instant,
}

impl DefragmentSchedule {
    fn observe_size(&mut self, state_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(state_bytes);
    }

    /// Whether to defragment now. `in_use` estimates the bytes of live data, which is expensive.
    fn take_due(
        &mut self,
        compacted: i64,
        room: Room,
        in_use: impl FnOnce() -> u64,
        now: Instant,
    ) -> bool {
        let last = self.last.filter(|last| last.compacted == compacted);
        let min_garbage = match (room, last) {
            (Room::Full, None) => return true,
            (Room::Full, _) => self.peak_bytes / 10,
            // The estimate may be wrong, and must not keep an idle member writing.
            (Room::Free { .. }, Some(Attempt { is_complete: true, .. })) => return false,
            (Room::Free { bytes }, _) => (self.peak_bytes / 10).max(bytes / 4),
        };
        if self.peak_bytes <= min_garbage || last.is_some_and(|last| now < last.retry_at()) {
            return false;
        }

        self.last = Some(Attempt { compacted, is_complete: false, at: now });
        self.peak_bytes.saturating_sub(in_use()) > min_garbage
    }

    fn record(&mut self, compacted: i64, is_complete: bool, now: Instant) {
        self.last = Some(Attempt { compacted, is_complete, at: now });
        if is_complete {
            self.peak_bytes = 0;
        }
    }
}

impl Attempt {
    fn retry_at(self) -> Instant {
        self.at + if self.is_complete { RETRY_AFTER_SUCCESS } else { RETRY_AFTER_FAILURE }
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

/// Limits RocksDB compactions to the spare disk space, and keeps them away from damage.
///
/// Without the limit, a compaction on a full disk would use up the space that the node keeps in
/// reserve for emergencies (its *ballast file*). A compaction that read a damaged block would stop a
/// node that can still serve its other keys.
async fn limit_compactions(inner: &Inner, spare_bytes: u64) {
    inner.store().suspect_damage(inner.replica.is_state_suspect());
    let store = inner.store();
    let limit = move || store.keep_compactions_within(spare_bytes);
    if let Ok(Err(error)) = inner.runtime.spawn_blocking(limit).await {
        tracing::debug!(%error, "cannot limit compactions to the free space yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_full_disk_a_defragmentation_follows_each_compaction_and_is_retried_for_garbage() {
        let now = Instant::now();
        let mut schedule = DefragmentSchedule::default();
        schedule.observe_size(100);
        assert!(schedule.take_due(5, Room::Full, || 100, now));

        schedule.record(5, false, now);
        assert!(!schedule.take_due(5, Room::Full, || 0, now));
        assert!(!schedule.take_due(5, Room::Full, || 90, now + RETRY_AFTER_FAILURE));
        assert!(schedule.take_due(5, Room::Full, || 89, now + 2 * RETRY_AFTER_FAILURE));
        assert!(schedule.take_due(6, Room::Full, || 100, now + 2 * RETRY_AFTER_FAILURE));
    }

    #[test]
    fn with_room_only_much_garbage_is_defragmented_and_only_once() {
        let now = Instant::now();
        let mut schedule = DefragmentSchedule::default();
        let room = Room::Free { bytes: 200 };
        schedule.observe_size(100);
        assert!(!schedule.take_due(4, Room::Free { bytes: 400 }, || panic!("no estimate"), now));
        assert!(!schedule.take_due(4, room, || 50, now));

        // The garbage is only in the snapshot now.
        schedule.observe_size(49);
        assert!(schedule.take_due(5, room, || 49, now));

        schedule.record(5, true, now);
        schedule.observe_size(100);
        assert!(!schedule.take_due(5, room, || 0, now + RETRY_AFTER_SUCCESS));
    }
}
