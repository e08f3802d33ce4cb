//! Decides when to defragment the state and when to take a snapshot while disk space is low.

use std::time::Duration;

use kv_statemachine::KvView;
use raft_net::Backoff;
use raft_storage::StateStore;
use raft_storage::files::DiskSpace;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;

/// After failed defragmentations, the backoff doubles from this value to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// Defragments the state while writes are rejected for lack of space. Usually only a history
/// compaction creates reclaimable space, so an attempt follows each one. Further attempts back off,
/// and run only if they can reclaim a lot.
pub struct AutoDefragmentation {
    /// The compact revision at the last attempt.
    last_compacted: Option<i64>,
    running: Option<JoinHandle<Result<(), Error>>>,
    backoff: Backoff,
    /// When to try again without another compaction.
    next: Option<Instant>,
}

impl Default for AutoDefragmentation {
    fn default() -> AutoDefragmentation {
        let backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        AutoDefragmentation { last_compacted: None, running: None, backoff, next: None }
    }
}

impl AutoDefragmentation {
    /// Starts an attempt, if one is due and none is running.
    pub async fn begin_if_due(&mut self, client: &Client) {
        if let Some(task) = self.running.take_if(|task| task.is_finished()) {
            match task.await {
                Ok(Err(error)) => tracing::warn!(%error, "defragmentation failed"),
                // Open views may have pinned some space, or the runtime is shutting down.
                Ok(Ok(())) | Err(_) => self.backoff.slow_down(),
            }
            self.next = Some(Instant::now() + self.backoff.next_delay());
        }
        let view = client.inner.reader.view();
        let compacted = view.compact_revision();
        let has_garbage = || has_garbage(&*client.inner.store, &view);
        if self.running.is_none()
            && compacted > 0
            && view.is_compaction_finished()
            && self.take_due(compacted, Instant::now(), has_garbage)
        {
            let client = client.clone();
            let runtime = client.inner.runtime.clone();
            self.running =
                Some(runtime.spawn(async move { client.maintenance().defragment().await }));
        }
    }

    /// Returns whether an attempt is due, and records when the next one may be.
    fn take_due(&mut self, compacted: i64, now: Instant, has_garbage: impl Fn() -> bool) -> bool {
        if self.last_compacted != Some(compacted) {
            self.last_compacted = Some(compacted);
            self.backoff.reset();
            return true;
        }
        if self.next.is_none_or(|next| now < next) {
            return false;
        }
        self.next = Some(now + MAX_BACKOFF);
        has_garbage()
    }
}

/// Whether at least 10% of the state's files is garbage, so that rewriting them is worthwhile.
pub fn has_garbage(state: &dyn StateStore, view: &KvView) -> bool {
    let size = state.size_bytes();
    state.bytes_in_use(&view.row_counts()).is_ok_and(|in_use| in_use < size / 10 * 9)
}

/// While puts are rejected, the backoff between snapshots doubles from this value to
/// [`MAX_BACKOFF`].
const INITIAL_RENEWAL_BACKOFF: Duration = Duration::from_secs(1);

/// Takes extra snapshots when space is low. The newest snapshot pins files that the state has since
/// replaced, and the log is purged only up to that snapshot. With enough space, snapshots depend
/// only on how much was written.
pub struct SnapshotRenewal {
    /// The largest free space since the last renewal, in bytes.
    most_free: u64,
    /// When to take the next one while puts are rejected.
    next: Option<Instant>,
    backoff: Backoff,
}

impl Default for SnapshotRenewal {
    fn default() -> SnapshotRenewal {
        let backoff = Backoff::new(INITIAL_RENEWAL_BACKOFF, MAX_BACKOFF);
        SnapshotRenewal { most_free: 0, next: None, backoff }
    }
}

impl SnapshotRenewal {
    /// Takes a snapshot each time the free space has shrunk by the size of the reserve, and
    /// repeatedly while puts are rejected.
    pub fn begin_if_due(
        &mut self,
        client: &Client,
        reserve: u64,
        disk_space: DiskSpace,
        is_space_short: bool,
    ) {
        let inner = &client.inner;
        let is_due = self.take_due(reserve, disk_space.free_bytes, is_space_short, Instant::now());
        // A snapshot of a state in memory needs space for the whole state.
        if is_due && inner.store.snapshot_bytes() <= inner.space.free_for_compactions() {
            inner.replica.reclaim_space(is_space_short);
        }
    }

    /// Returns whether a snapshot is due. If so, records when the next one may be.
    fn take_due(&mut self, reserve: u64, free: u64, is_space_short: bool, now: Instant) -> bool {
        self.most_free = self.most_free.max(free);
        let is_overdue = is_space_short && self.next.is_none_or(|next| next <= now);
        if !is_space_short {
            self.next = None;
            self.backoff.reset();
        }
        if !is_overdue && free.saturating_add(reserve) > self.most_free {
            return false;
        }
        self.most_free = free;
        if is_space_short {
            self.next = Some(now + self.backoff.next_delay());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_another_compaction_it_runs_again_only_if_it_can_free_space() {
        let mut defragmentation = AutoDefragmentation::default();
        let began = Instant::now();
        assert!(defragmentation.take_due(7, began, || false), "the history was compacted");
        assert!(!defragmentation.take_due(7, began, || true), "it has not ended yet");
        defragmentation.next = Some(began + INITIAL_BACKOFF);
        assert!(!defragmentation.take_due(7, began, || true));
        assert!(!defragmentation.take_due(7, began + INITIAL_BACKOFF, || false));
        assert!(
            !defragmentation.take_due(7, began + INITIAL_BACKOFF, || true),
            "the garbage is not measured at each check"
        );
        assert!(defragmentation.take_due(7, began + INITIAL_BACKOFF + MAX_BACKOFF, || true));
        assert!(defragmentation.take_due(8, began + INITIAL_BACKOFF, || false));
    }

    #[test]
    fn a_snapshot_is_taken_when_space_shrinks_and_while_it_is_short() {
        let mut renewal = SnapshotRenewal::default();
        let began = Instant::now();
        let mut due = |free, is_space_short, second| {
            renewal.take_due(100, free, is_space_short, began + Duration::from_secs(second))
        };
        assert!(!due(1000, false, 0) && !due(901, false, 0));
        assert!(due(900, false, 0));
        assert!(
            !due(950, false, 0) && !due(851, false, 0),
            "it is compared with the largest free space since"
        );
        assert!(due(850, true, 0), "clients are rejected from now on");
        assert!(!due(850, true, 0) && due(850, true, 1));
        assert!(!due(850, true, 2) && due(850, true, 3));
        assert!(!due(850, false, 100));
        assert!(due(850, true, 100));
    }
}
