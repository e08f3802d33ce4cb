//! Checks the free disk space on a timer, and acts on it as [`crate::space`] describes.

use std::sync::Arc;
use std::time::Duration;

use kv_statemachine::background::{Shortage, SpaceAlarm, SpaceUsage};
use kv_statemachine::{AlarmRequest, Operation};
use raft_replica::{NodeObserver, SnapshotOffer};

use super::reclaim::{AutoDefragmentation, SnapshotRenewal};
use crate::client::Client;
use crate::space::{Disk, DiskThread, SpaceReport, allow_all_compactions};

/// The interval between checks.
const INTERVAL: Duration = Duration::from_millis(250);
/// The interval near the limits: a fast disk can fill within a second.
const INTERVAL_NEAR_LIMIT: Duration = Duration::from_millis(50);
/// How long to wait for the alarm to be raised or cleared before the next check. The command may
/// still succeed later.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the free space of a node, and acts on the result.
pub struct SpaceMonitor {
    client: Client,
    observer: Arc<NodeObserver>,
    /// `None` if the log is not in the data directory.
    disk: Option<DiskThread>,
    alarm: SpaceAlarm,
    /// The shortage at the last check.
    shortage: Option<Shortage>,
    /// Whether the disk has space for the snapshot that was offered last.
    snapshot_fits: bool,
    defragmentation: AutoDefragmentation,
    renewal: SnapshotRenewal,
}

impl SpaceMonitor {
    /// A monitor for the node of this client.
    pub fn new(client: Client, observer: Arc<NodeObserver>, disk: Option<Disk>) -> SpaceMonitor {
        let (state, reader) = (Arc::clone(&client.inner.store), client.inner.reader.clone());
        let deletable = move || reader.view().deletable_bytes();
        let disk = disk.map(|disk| disk.start_thread(state, deletable, &client.inner.runtime));
        let alarm = SpaceAlarm::new(client.inner.handle.member);
        SpaceMonitor {
            client,
            observer,
            disk,
            alarm,
            shortage: None,
            snapshot_fits: true,
            defragmentation: AutoDefragmentation::default(),
            renewal: SnapshotRenewal::default(),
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
                () = tokio::time::sleep(interval) => {}
                () = self.client.inner.space.check_requested() => {}
            }
        }
    }

    /// Updates the limiter, frees space if it is short, and raises or clears the alarm.
    async fn act(&mut self, disk: &SpaceReport) {
        let inner = &self.client.inner;
        let space = SpaceUsage {
            free: disk.disk_space.map(|disk_space| disk_space.free_bytes),
            reserve: disk.reserve,
            temporary: disk.temporary,
            state: inner.store.size_bytes(),
            rejected: inner.space.take_rejected(),
            quota: inner.quota,
        };
        let offer = self.observer.take_snapshot_offer();
        if let Some(SnapshotOffer { fits }) = offer {
            self.snapshot_fits = fits;
        }
        let (alarms, log_end) = (inner.reader.alarms(), inner.replica.status().last);
        let request = self.alarm.run(&alarms, &space, offer.is_some(), log_end);

        let needs_snapshot = self.alarm.needs_snapshot();
        let lacks_space_for_snapshot = needs_snapshot && !self.snapshot_fits;
        inner.space.set_lacks_space_for_snapshot(lacks_space_for_snapshot);
        let quota_left = inner.quota.map_or(u64::MAX, |quota| quota.saturating_sub(space.state));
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
        if is_space_short {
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
            None => {}
        }
    }

    async fn change_alarm(&self, request: AlarmRequest) {
        let AlarmRequest { action, alarm, .. } = request;
        let change = self.client.write(Operation::Alarm(request));
        match tokio::time::timeout(ALARM_TIMEOUT, change).await {
            Ok(Ok(_)) => tracing::info!(?action, alarm = %alarm.kind, "alarm changed"),
            Ok(Err(error)) => tracing::debug!(?action, %error, "alarm not changed yet"),
            Err(_) => tracing::debug!(?action, "alarm not changed in time"),
        }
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
             all members with a larger --quota-backend-bytes"
        ),
        None => tracing::info!(free_bytes, state_bytes, "enough space again"),
    }
}
