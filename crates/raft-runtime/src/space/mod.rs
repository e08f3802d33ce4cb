//! Keeps a node's disk from filling up (docs/adr/0008-degraded-members.md).
//!
//! A node that cannot write its log fails, so writes must be rejected before a majority does. A node
//! has room while two amounts are free:
//!
//! - The [*reserve*](DiskReserve) is for its own log entries, and for writes that are under way.
//! - The *headroom* is what the state writes before it frees anything: a snapshot next to the
//!   previous one, or a compaction of its files. By default it is the size of the newest snapshot
//!   and of the log after it; see [`measure_state_with`](crate::OpenedNode::measure_state_with).
//!
//! ```text
//!   free space
//!   ─ headroom + 2½ reserves ─  the ballast, a file of half the reserve, is created
//!   ─ headroom + 2 reserves ──  above this, the node has room again
//!   ─ headroom + 1 reserve ───  below this, the node is low on disk
//!   ─ ¼ reserve ──────────────  the ballast is deleted, so that the node can still run and restart
//! ```
//!
//! The node measures its disk on a timer, and tells the other members whether it is low on disk.
//! The leader decides whether there is [disk pressure](crate::ReplicaHandle::disk_pressure). The application looks at that
//! before a write, since only the application knows which commands free space.
//! `ReplicatedNode` does that.
//!
//! The log takes a bounded share of the disk. When space runs low, the node also takes snapshots
//! early: the log is purged only up to the newest snapshot, which may also pin files that the state
//! has replaced.
//!
//! A read replica that catches up keeps a snapshot and the log after it on the leader's disk. The
//! leader gives both up while it is still half the headroom and a reserve away from being low on disk.

mod disk;
mod snapshots;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{LogId, Raft};
use tokio::time::{Instant, sleep};

use crate::environment::{Executor, watch};
use crate::workers::WorkerHandle;

pub(crate) use disk::{Disk, StateMeter, fit_log_to_disk, free_space_for_start};
use snapshots::SnapshotSchedule;

/// The range of the interval between checks.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_millis(250);

/// For how long a write to a member's disk may be missing from its health reports: until its next
/// check of the disk, and then until its next report.
pub const MAX_REPORT_DELAY: Duration =
    MAX_INTERVAL.saturating_add(Duration::from_millis(crate::health::MAX_INTERVAL_MS));

/// How much space a node keeps free on the file systems of its data directory, on top of what its
/// state needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskReserve {
    /// 5% of the file system, up to 256 MiB.
    #[default]
    Auto,
    /// This many bytes. With 0 no write is rejected, and the node fails when the disk is full.
    Bytes(u64),
}

impl DiskReserve {
    const AUTO_DIVISOR: u64 = 20;
    const AUTO_MAX_BYTES: u64 = 256 * 1024 * 1024;

    /// The reserve for a file system of this size, in bytes.
    pub fn bytes(self, total_bytes: u64) -> u64 {
        match self {
            DiskReserve::Auto => {
                (total_bytes / DiskReserve::AUTO_DIVISOR).min(DiskReserve::AUTO_MAX_BYTES)
            }
            DiskReserve::Bytes(bytes) => bytes,
        }
    }
}

/// The result of a check of the disk. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpaceReport {
    /// Whether any file system is low on space; see the [module](self).
    pub is_low_on_disk: bool,
    /// The free space on the file system that is nearest to disk pressure; `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The size of that file system.
    pub total_bytes: u64,
    /// The reserve on that file system.
    pub reserve_bytes: u64,
    /// The headroom on that file system.
    pub headroom_bytes: u64,
    /// What the state may write without taking the space of the log; `None` if there is no limit.
    pub spare_bytes: Option<u64>,
    /// How many times a leader has offered this node a snapshot.
    snapshot_offers: u64,
    /// Whether this node needs a snapshot that does not fit on its disk. It gets no entries
    /// meanwhile, so writes to other members do not fill its disk.
    pub lacks_space_for_snapshot: bool,
    /// What a flush of the state would write.
    flush_bytes: u64,
    /// What the state would write to reclaim the space of deleted data.
    reclaim_bytes: u64,
}

impl SpaceReport {
    /// Whether the node should free all the space that it can.
    pub fn needs_space(&self) -> bool {
        self.is_low_on_disk || self.lacks_space_for_snapshot
    }

    /// How much more of the disk may be used before the node is low on disk; `None` if
    /// unknown. A write uses more than its own size, since the headroom grows with the state.
    pub fn remaining_bytes(&self) -> Option<u64> {
        let kept_free = self.reserve_bytes.saturating_add(self.headroom_bytes);
        self.free_bytes.map(|free_bytes| free_bytes.saturating_sub(kept_free))
    }

    /// Whether the state may write this much.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.spare_bytes.is_none_or(|spare_bytes| bytes <= spare_bytes)
    }

    /// Whether the state may flush its write buffers. A flush that fails ends the node.
    pub fn has_room_for_flush(&self) -> bool {
        self.has_room_for(self.flush_bytes)
    }

    /// What commands may add to the state, so that it can still reclaim space afterwards. Other
    /// members cannot compute this, since their files and write buffers differ.
    pub(crate) fn spare_bytes_for_commands(&self) -> Option<u64> {
        self.spare_bytes.map(|bytes| bytes.saturating_sub(self.reclaim_bytes))
    }

    /// Whether the node can keep data that only read replicas need. It must give that up before it is
    /// low on disk, since puts are rejected from then on.
    fn has_room_for_replicas(&self) -> bool {
        let margin = (self.headroom_bytes / 2).saturating_add(self.reserve_bytes);
        self.remaining_bytes().is_none_or(|remaining| remaining >= margin)
    }

    /// The time until the next check, in which a disk that takes 1 GB/s loses a quarter of what remains
    /// until the node is low on disk, or else of its free space.
    fn interval(&self) -> Duration {
        let bytes = if self.is_low_on_disk { self.free_bytes } else { self.remaining_bytes() };
        let nanoseconds = bytes.unwrap_or(u64::MAX) / 4;
        Duration::from_nanos(nanoseconds).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }
}

/// A node's disk, and the last report about it.
pub(crate) struct SpaceMonitor {
    /// `None` once the node has ended. Locked during a check, so that reports stay in order.
    disk: Mutex<Option<Disk>>,
    pub published: watch::Sender<SpaceReport>,
}

impl SpaceMonitor {
    /// Makes the first check. This blocks.
    pub(crate) fn open(mut disk: Disk) -> SpaceMonitor {
        let published = watch::Sender::new(disk.check(0));
        SpaceMonitor { disk: Mutex::new(Some(disk)), published }
    }

    /// Records that a leader has offered a snapshot.
    pub(crate) fn on_snapshot_offer(&self, fits: bool) {
        self.published.send_modify(|report| {
            report.snapshot_offers += 1;
            report.lacks_space_for_snapshot = !fits;
        });
    }

    /// Releases the stores, and leaves the data directory alone from now on.
    pub(crate) fn close(&self) {
        lock(&self.disk).take();
    }

    /// Measures the disk, and publishes the result. Once the node has ended, this returns the last
    /// result.
    pub(crate) async fn check<R: Send + 'static>(
        self: &Arc<Self>,
        workers: &WorkerHandle<R>,
        runtime: &Executor,
    ) -> SpaceReport {
        let monitor = Arc::clone(self);
        let log_bytes = workers.with_core(Raft::log_bytes_after_snapshot);
        let measure = move || {
            let mut disk = lock(&monitor.disk);
            let Some(disk) = disk.as_mut() else { return };

            let measured = disk.check(log_bytes);
            monitor.published.send_modify(|report| {
                let SpaceReport { snapshot_offers, lacks_space_for_snapshot, .. } = *report;
                *report = SpaceReport { snapshot_offers, lacks_space_for_snapshot, ..measured };
            });
        };
        // An error means that the node has ended.
        let _ = runtime.spawn_blocking(measure).await;
        *self.published.borrow()
    }

    /// Checks the disk on a timer, and takes snapshots to free space, until the node has ended.
    pub(crate) async fn run<R: Send + 'static>(
        self: Arc<Self>,
        workers: WorkerHandle<R>,
        runtime: Executor,
    ) {
        let mut schedule = SnapshotSchedule::new();
        let mut offers = 0;
        let mut log_end = LogId::default();
        while !workers.has_ended() {
            let report = self.check(&workers, &runtime).await;
            let status = workers.status();

            // A node that gets entries again needs no snapshot: another leader had a longer log.
            if report.snapshot_offers == offers && status.last != log_end {
                let clear = |report: &mut SpaceReport| {
                    report.snapshot_offers == offers
                        && std::mem::take(&mut report.lacks_space_for_snapshot)
                };
                self.published.send_if_modified(clear);
            }
            offers = report.snapshot_offers;
            log_end = status.last;

            if !report.has_room_for_replicas() && !status.membership.read_replicas.is_empty() {
                workers.free_space_of_replicas();
            }
            if !status.takes_snapshot && schedule.take_due(&report, status.applied, Instant::now())
            {
                workers.reclaim_space(report.needs_space());
            }
            sleep(report.interval()).await;
        }
    }
}
