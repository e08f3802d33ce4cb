//! Checks the free disk space on a timer, and acts on it as [`crate::space`] describes.

use std::sync::Arc;
use std::time::Duration;

use kv_statemachine::background::{Shortage, SpaceAlarm, SpaceUsage};
use kv_statemachine::{AlarmRequest, Operation};
use raft_replica::{NodeObserver, SnapshotOffer};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::reclaim::{AutoDefragmentation, SnapshotRenewal, has_garbage};
use crate::client::Client;
use crate::space::{Disk, DiskChecker, SpaceReport, allow_all_compactions};

/// The interval between checks.
const INTERVAL: Duration = Duration::from_millis(250);
/// The interval near the limits: a fast disk can fill within a second.
const INTERVAL_NEAR_LIMIT: Duration = Duration::from_millis(50);
/// How long to wait for the alarm to be raised or cleared before the next attempt. The command may
/// still succeed later.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval while a put waits for a flush, or for earlier writes.
const INTERVAL_WHILE_WAITING: Duration = Duration::from_millis(10);
/// For how long the write buffers may exceed a quarter of the state's files.
const MAX_SIZE_AGE: Duration = Duration::from_secs(10);
/// Write buffers count only beyond this size, in bytes. Even empty ones are not much smaller.
const MIN_BUFFERED_BYTES: u64 = 32 << 10;

/// Checks the free space of a node, and acts on the result.
pub struct SpaceMonitor {
    client: Client,
    observer: Arc<NodeObserver>,
    /// `None` if the log is not in the data directory.
    disk: Option<DiskChecker>,
    alarm: SpaceAlarm,
    /// The task that last proposed to raise or clear the alarm.
    alarm_change: Option<JoinHandle<()>>,
    /// The shortage at the last check.
    shortage: Option<Shortage>,
    /// Whether the disk has space for the snapshot that was offered last.
    snapshot_fits: bool,
    defragmentation: AutoDefragmentation,
    renewal: SnapshotRenewal,
    /// When the size of the state's files was last close to the size of the state.
    size_current_at: Instant,
}

impl SpaceMonitor {
    /// A monitor for the node of this client.
    pub fn new(client: Client, observer: Arc<NodeObserver>, disk: Option<Disk>) -> SpaceMonitor {
        let (state, reader) = (Arc::clone(&client.inner.store), client.inner.reader.clone());
        let deletable = move || reader.view().deletable_bytes();
        let disk = disk.map(|disk| disk.into_checker(state, deletable, &client.inner.runtime));
        let alarm = SpaceAlarm::new(client.inner.replica.member);
        SpaceMonitor {
            client,
            observer,
            disk,
            alarm,
            alarm_change: None,
            shortage: None,
            snapshot_fits: true,
            defragmentation: AutoDefragmentation::default(),
            renewal: SnapshotRenewal::default(),
            size_current_at: Instant::now(),
        }
    }

    /// Runs until the node has ended.
    pub async fn run(mut self) {
        while !self.client.inner.replica.has_ended() {
            self.client.inner.space.begin_check();
            let disk = match &self.disk {
                Some(disk) => disk.check().await.unwrap_or_default(),
                None => {
                    allow_all_compactions(&*self.client.inner.store);
                    SpaceReport::default()
                }
            };
            self.act(&disk).await;
            let interval = if disk.is_nearly_short() { INTERVAL_NEAR_LIMIT } else { INTERVAL };
            tokio::select! {
                biased;
                () = tokio::time::sleep(interval) => {}
                () = self.client.inner.space.check_requested() => {}
            }
        }
    }

    /// Updates the limiter, frees space if it is short, and raises or clears the alarm.
    async fn act(&mut self, disk: &SpaceReport) {
        let inner = Arc::clone(&self.client.inner);
        let waiting = inner.space.take_waiting();
        // In this order, a write that moves on meanwhile counts twice instead of never.
        let unapplied = self.client.pools().proposals.usage().used;
        let buffered = inner.store.buffered_bytes().saturating_sub(MIN_BUFFERED_BYTES);
        let space = SpaceUsage {
            free: disk.disk_space.map(|disk_space| disk_space.free_bytes),
            reserve: disk.reserve,
            temporary: disk.temporary,
            state: inner.store.size_bytes(),
            waiting,
            quota: inner.quota,
        };
        self.flush_if_due(&space, buffered, disk).await;
        let offer = self.observer.take_snapshot_offer();
        if let Some(SnapshotOffer { fits }) = offer {
            self.snapshot_fits = fits;
        }
        let (alarms, log_end) = (inner.reader.alarms(), inner.replica.status().last);
        let request = self.alarm.run(&alarms, &space, offer.is_some(), log_end);

        let needs_snapshot = self.alarm.needs_snapshot();
        let lacks_space_for_snapshot = needs_snapshot && !self.snapshot_fits;
        inner.space.set_lacks_space_for_snapshot(lacks_space_for_snapshot);
        let expected = space.state + buffered + unapplied;
        let quota_left = inner.quota.map_or(u64::MAX, |quota| quota.saturating_sub(expected));
        inner.space.finish_check(space.shortage(false).is_some(), quota_left, disk);

        let shortage = space.shortage(self.alarm.is_raised(&alarms));
        if std::mem::replace(&mut self.shortage, shortage) != shortage {
            log_shortage(shortage, &space);
        }
        let is_space_short = shortage.is_some() || lacks_space_for_snapshot;
        if let Some(disk_space) =
            disk.disk_space.filter(|_| is_space_short || disk.is_nearly_short())
        {
            self.renewal.begin_if_due(&self.client, disk.reserve, disk_space, is_space_short);
        }
        // The members' sizes differ a little, so another one may have reached the quota first.
        let is_near_quota = inner.quota.is_some_and(|quota| expected > quota / 10 * 9);
        if is_space_short || (is_near_quota && has_garbage(&*inner.store, &inner.reader.view())) {
            self.defragmentation.begin_if_due(&self.client).await;
        }
        match request {
            // This node applies nothing until the snapshot is installed, so waiting for the result
            // would block.
            Some(request) if needs_snapshot => {
                let client = self.client.clone();
                let change = async move { client.write(Operation::Alarm(request)).await };
                self.client.inner.runtime.spawn(change);
            }
            Some(request) => self.change_alarm(request).await,
            None if waiting > quota_left => tokio::time::sleep(INTERVAL_WHILE_WAITING).await,
            None => {}
        }
    }

    /// Starts a flush if a put of `waiting` bytes may exceed the quota: only a flush shows what the
    /// write buffers take on disk. Also flushes if the size of the files is far out of date.
    async fn flush_if_due(&mut self, space: &SpaceUsage, buffered: u64, disk: &SpaceReport) {
        let SpaceUsage { state, waiting, quota, .. } = *space;
        let left = quota.map_or(u64::MAX, |quota| quota.saturating_sub(state + waiting));
        let decides_quota = (1..=buffered).contains(&left);
        if buffered <= state / 4 || disk.is_nearly_short() {
            self.size_current_at = Instant::now();
        }
        let is_outdated = self.size_current_at.elapsed() > MAX_SIZE_AGE;
        if (decides_quota || is_outdated) && buffered <= disk.free_for_compactions() {
            self.size_current_at = Instant::now();
            let (store, runtime) =
                (Arc::clone(&self.client.inner.store), &self.client.inner.runtime);
            if let Ok(Err(error)) = runtime.spawn_blocking(move || store.begin_flush()).await {
                tracing::error!(%error, "cannot flush the state");
            }
        }
    }

    /// Proposes the change unless one is in flight, and waits for it until the next check is due.
    /// The checks must continue while apply is stalled, because compactions still use up space.
    async fn change_alarm(&mut self, request: AlarmRequest) {
        self.alarm_change.take_if(|change| change.is_finished());
        let client = &self.client;
        let propose = || client.inner.runtime.spawn(propose_alarm(client.clone(), request));
        // The task logs its result.
        let _ = timeout(INTERVAL_NEAR_LIMIT, self.alarm_change.get_or_insert_with(propose)).await;
    }
}

async fn propose_alarm(client: Client, request: AlarmRequest) {
    let AlarmRequest { action, alarm, .. } = request;
    match timeout(ALARM_TIMEOUT, client.write(Operation::Alarm(request))).await {
        Ok(Ok(_)) => tracing::info!(?action, alarm = %alarm.kind, "alarm changed"),
        Ok(Err(error)) => tracing::debug!(?action, %error, "alarm not changed yet"),
        Err(_) => tracing::debug!(?action, "alarm not changed in time"),
    }
}

impl Drop for SpaceMonitor {
    fn drop(&mut self) {
        self.client.inner.space.end_checks();
    }
}

/// Logs why puts are rejected, or that they are accepted again.
fn log_shortage(shortage: Option<Shortage>, space: &SpaceUsage) {
    let SpaceUsage { free: free_bytes, state: state_bytes, .. } = *space;
    match shortage {
        Some(Shortage::Disk) => tracing::warn!(
            free_bytes,
            reserve_bytes = space.reserve,
            temporary_bytes = space.temporary,
            state_bytes,
            "the disk is nearly full: puts are rejected; free space on it, or delete keys and \
             compact"
        ),
        Some(Shortage::Quota) => tracing::warn!(
            state_bytes,
            quota_bytes = space.quota,
            "the state has reached its quota: puts are rejected; delete keys and compact, or start \
             all members with a larger quota"
        ),
        None => tracing::info!(free_bytes, state_bytes, "enough space again"),
    }
}
