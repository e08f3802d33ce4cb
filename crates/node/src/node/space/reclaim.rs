//! Frees disk space: defragmentation of the state, and snapshots that replace older ones. Both run
//! on request, or when clients are rejected for lack of space.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kv_statemachine::KvView;
use raft_net::Backoff;
use raft_storage::StateStore;
use raft_storage::files::DiskSpace;
use tokio::task::JoinHandle;

use crate::node::client::Client;
use crate::node::error::Error;

/// During a defragmentation, the newest snapshot keeps the old files of the state on the disk.
/// Another snapshot, which frees them, is taken each time the free space has shrunk by this many
/// bytes.
const MAX_KEPT_BYTES: u64 = 1 << 30;

/// How long to wait for a snapshot. If it takes longer, the next one frees the space.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks whether the snapshot is complete.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Client {
    /// Frees the disk space that this node's state uses for overwritten, deleted and compacted
    /// data. Reads and writes continue meanwhile. This takes several times as long as writing the
    /// state. It continues if the returned future is dropped; a second call waits for the first. On
    /// return the space is free, and puts that were rejected for lack of space are accepted again.
    ///
    /// # Errors
    ///
    /// [`Error::NoSpaceToReclaim`] if the disk has too little space to write the next part of the
    /// state before the old one is deleted. What was freed until then stays free.
    /// [`Error::Storage`] if the disk fails, [`Error::Stopped`] if the node stops.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.authorize_root("").await?;
        let lock = Arc::clone(&self.inner.defragmenting).lock_owned().await;
        let client = self.clone();
        let defragment = move || {
            let _lock = lock;
            client.defragment_blocking()
        };
        self.inner.runtime.spawn_blocking(defragment).await.unwrap_or(Err(Error::Stopped))
    }

    fn defragment_blocking(&self) -> Result<(), Error> {
        let inner = &self.inner;
        let before = inner.store.size_bytes();
        let mut free_before = self.free_for_compactions();
        // Whether this many bytes are free. The store asks before it writes the next part.
        let mut has_room = |bytes| {
            let free = self.free_for_compactions();
            if free < bytes || free.saturating_add(MAX_KEPT_BYTES) < free_before {
                self.renew_snapshot();
                free_before = self.free_for_compactions();
            }
            !inner.replica.has_ended() && self.free_for_compactions() >= bytes
        };
        let done = inner.store.reclaim(&mut has_room);
        let done = done.map_err(|error| Error::Storage(error.to_string()))?;
        self.renew_snapshot();
        // Check the disk, so that puts are accepted again before this returns.
        self.free_for_compactions();
        let after = inner.store.size_bytes();
        tracing::info!(before_bytes = before, after_bytes = after, done, "space given back");
        match done {
            true => Ok(()),
            false if inner.replica.has_ended() => Err(Error::Stopped),
            false => Err(Error::NoSpaceToReclaim),
        }
    }

    /// Checks the disk, and returns how many bytes the store may use while it merges files of the
    /// state.
    fn free_for_compactions(&self) -> u64 {
        self.inner.runtime.block_on(self.inner.space.check_now());
        self.inner.space.free_for_compactions()
    }

    /// Takes a snapshot and waits for it. It replaces the previous snapshot, which keeps files that
    /// the state no longer uses.
    fn renew_snapshot(&self) {
        let replica = &self.inner.replica;
        let began = Instant::now();
        replica.reclaim_space(true);
        while replica.status().takes_snapshot
            && !replica.has_ended()
            && began.elapsed() < SNAPSHOT_TIMEOUT
        {
            thread::sleep(SNAPSHOT_POLL_INTERVAL);
        }
    }
}

/// After failed attempts to defragment, the pause doubles from this value to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// Defragments the state while clients are rejected for lack of space. Usually, only a compaction of
/// the history makes space that can be freed. So there is an attempt right after each compaction.
/// There are further attempts only after pauses, and only if much space can be freed.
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
        let backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        AutoDefragmentation { last_compacted: None, running: None, backoff, next: None }
    }
}

impl AutoDefragmentation {
    /// Starts an attempt, if one is due and none is running.
    pub async fn begin_if_due(&mut self, client: &Client) {
        if let Some(task) = self.running.take_if(|task| task.is_finished()) {
            match task.await {
                Ok(Err(error)) => tracing::warn!(%error, "space not given back"),
                // Views that are still in use may have kept some space, or the runtime is ending.
                Ok(Ok(())) | Err(_) => self.backoff.slow_down(),
            }
            self.next = Some(Instant::now() + self.backoff.next_pause());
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
            self.running = Some(runtime.spawn(async move { client.defragment().await }));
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
        self.next = Some(now + LONGEST_PAUSE);
        has_garbage()
    }
}

/// Whether at least a tenth of the state's files is unused, so that writing them again is worth it.
fn has_garbage(state: &dyn StateStore, view: &KvView) -> bool {
    let size = state.size_bytes();
    state.bytes_in_use(&view.row_counts()).is_ok_and(|in_use| in_use < size / 10 * 9)
}

/// While puts are rejected, the pause between two snapshots doubles, from the first value to
/// [`LONGEST_PAUSE`].
const FIRST_RENEWAL_PAUSE: Duration = Duration::from_secs(1);

/// Takes another snapshot when space is short. The newest snapshot keeps files that the state has
/// replaced since, and the log is purged only up to the snapshot. With enough space, snapshots
/// depend only on how much was written.
pub struct SnapshotRenewal {
    /// The largest free space since the last renewal, in bytes.
    most_free: u64,
    /// When to take the next one while puts are rejected.
    next: Option<Instant>,
    backoff: Backoff,
}

impl Default for SnapshotRenewal {
    fn default() -> SnapshotRenewal {
        let backoff = Backoff::new(FIRST_RENEWAL_PAUSE, LONGEST_PAUSE);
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
            self.next = Some(now + self.backoff.next_pause());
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
        defragmentation.next = Some(began + FIRST_PAUSE);
        assert!(!defragmentation.take_due(7, began, || true));
        assert!(!defragmentation.take_due(7, began + FIRST_PAUSE, || false));
        assert!(
            !defragmentation.take_due(7, began + FIRST_PAUSE, || true),
            "the garbage is not measured at each check"
        );
        assert!(defragmentation.take_due(7, began + FIRST_PAUSE + LONGEST_PAUSE, || true));
        assert!(defragmentation.take_due(8, began + FIRST_PAUSE, || false));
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
