//! Keeps a node's disk from filling up (docs/adr/0030-disk-space.md).
//!
//! A node fails when it cannot write its log, so the cluster must reject writes before a majority
//! of the disks is full. A node has enough room as long as its free space covers two amounts:
//!
//! - The [*reserve*](DiskReserve) is for the node's log, and for writes that are already in
//!   progress.
//! - The *headroom* is the temporary space that the state needs before it can free any, for example
//!   to write a new snapshot next to the old one, or to compact its files. By default it is the
//!   size of the newest snapshot plus the log after it; see
//!   [`StateAccess::space_needs`](crate::StateAccess::space_needs).
//!
//! ```text
//!   free space
//!   ─ headroom + 2½ reserves ─  the ballast, a file of up to half the reserve, is created
//!   ─ headroom + 2 reserves ──  above this, the node has room again
//!   ─ headroom + 1 reserve ───  below this, the node is low on disk
//!   ─ ¼ reserve ──────────────  the ballast is deleted, so that the node can still run and restart
//! ```
//!
//! Each node measures its disk periodically, and tells the other members whether it is low on disk.
//! From these reports, the leader decides whether the cluster is under [disk
//! pressure](crate::ReplicaHandle::disk_pressure). It is up to the application to check for disk
//! pressure before a write, because only the application knows which commands free space and should
//! still be allowed. `ReplicatedNode` makes this check.
//!
//! The log is limited to a fraction of the disk. When space runs low, the node also takes snapshots
//! early. A new snapshot frees space in two ways: the log can be purged up to it, and the old
//! snapshot stops pinning files that the state no longer uses.
//!
//! While a read replica catches up, the leader retains a snapshot and the log after it for that
//! replica. This data must not cause writes to be rejected, so the leader discards it well before
//! it is low on disk. It does so when its free space falls below 1½ times the headroom plus 2
//! reserves.

mod disk;
pub mod pressure;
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

/// The shortest and the longest interval between two checks of the disk.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_millis(250);

/// The longest time until a change in a member's free space shows in its health reports. This is
/// the interval between disk checks plus the interval between reports.
pub const MAX_REPORT_DELAY: Duration =
    MAX_INTERVAL.saturating_add(Duration::from_millis(crate::health::MAX_INTERVAL_MS));

/// How much space a node keeps free on the file systems of its data directory, on top of what its
/// state needs.
///
/// The node occupies half of the reserve with the file `member/ballast`. If other programs fill the
/// disk, it deletes that file, and can keep running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskReserve {
    /// 5% of the file system, up to 256 MiB. The ballast begins at 16 MiB, and grows with the data.
    #[default]
    Auto,
    /// A fixed number of bytes. With 0, writes are never rejected for lack of space, and the node
    /// fails when the disk is full.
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
    /// The free space on the file system that is closest to being low on space; `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The size of the file system to which `free_bytes` refers.
    pub total_bytes: u64,
    /// The [reserve](DiskReserve) on the file system to which `free_bytes` refers.
    pub reserve_bytes: u64,
    /// The temporary space that the state needs for a snapshot or a compaction, on the file system
    /// to which `free_bytes` refers.
    pub headroom_bytes: u64,
    /// How much the state may write without using the space that is kept for the log; `None` if
    /// there is no limit.
    pub spare_bytes: Option<u64>,
    /// How many times a leader has offered this node a snapshot. If the log advances while this
    /// count stays the same, the node no longer needs a snapshot that did not fit.
    snapshot_offers: u64,
    /// Whether the leader has offered this node a snapshot that does not fit on the node's disk.
    /// Until the snapshot fits, the node receives no entries, so the cluster's writes do not fill
    /// its disk further.
    pub lacks_space_for_snapshot: bool,
    /// How many bytes a flush of the state would write.
    flush_bytes: u64,
    /// How many bytes the state would have to write to reclaim the space of deleted data.
    reclaim_bytes: u64,
}

impl SpaceReport {
    /// Whether the node should free all the space that it can.
    pub fn needs_space(&self) -> bool {
        self.is_low_on_disk || self.lacks_space_for_snapshot
    }

    /// How many more bytes of the disk may be used before the node is low on disk; `None` if
    /// unknown.
    ///
    /// A write lowers this by more than its own size, because a larger state also needs more
    /// headroom.
    pub fn remaining_bytes(&self) -> Option<u64> {
        let kept_free = self.reserve_bytes.saturating_add(self.headroom_bytes);
        self.free_bytes.map(|free_bytes| free_bytes.saturating_sub(kept_free))
    }

    /// Whether the state may write `bytes` more without using the space that is kept for the log.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.spare_bytes.is_none_or(|spare_bytes| bytes <= spare_bytes)
    }

    /// Whether the disk has room for the state to flush its write buffers. A flush that fails stops
    /// the node.
    pub fn has_room_for_flush(&self) -> bool {
        self.has_room_for(self.flush_bytes)
    }

    /// How much commands may add to the state while still leaving enough space to reclaim deleted
    /// data.
    ///
    /// Whatever a command writes must be rewritten too, so commands get only half of the space that
    /// reclaiming does not need yet.
    ///
    /// Each member computes and reports this amount for itself, because files and write buffers
    /// differ between members.
    pub(crate) fn spare_bytes_for_commands(&self) -> Option<u64> {
        self.spare_bytes.map(|bytes| bytes.saturating_sub(self.reclaim_bytes) / 2)
    }

    /// Whether the node can afford to retain snapshots and log entries that only read replicas
    /// need.
    ///
    /// The node must discard that data well before it is low on disk, because writes may be
    /// rejected from then on.
    fn has_room_for_replicas(&self) -> bool {
        let margin = (self.headroom_bytes / 2).saturating_add(self.reserve_bytes);
        self.remaining_bytes().is_none_or(|remaining| remaining >= margin)
    }

    /// The time until the next check of the disk. The less space remains, the sooner the node
    /// checks.
    ///
    /// The interval is the time in which writes at 1 GB/s would use up a quarter of the remaining
    /// space, clamped to between 10 and 250 ms. For example, it is 100 ms with 400 MB remaining.
    ///
    /// The remaining space is [`SpaceReport::remaining_bytes`]. Once the node is low on disk, all
    /// free space is used instead.
    fn interval(&self) -> Duration {
        let bytes = if self.is_low_on_disk { self.free_bytes } else { self.remaining_bytes() };
        let nanoseconds = bytes.unwrap_or(u64::MAX) / 4;
        Duration::from_nanos(nanoseconds).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }
}

/// A node's disk, and the last report about it.
pub(crate) struct SpaceMonitor {
    /// The disk; `None` once the node has ended. The lock is held during a check, so that reports
    /// are published in order.
    disk: Mutex<Option<Disk>>,
    pub published: watch::Sender<SpaceReport>,
}

impl SpaceMonitor {
    /// Creates the monitor and checks the disk for the first time. This blocks.
    pub(crate) fn open(mut disk: Disk) -> SpaceMonitor {
        let published = watch::Sender::new(disk.check(0));
        SpaceMonitor { disk: Mutex::new(Some(disk)), published }
    }

    /// Records that a leader has offered a snapshot, and whether that snapshot `fits` on the disk.
    pub(crate) fn on_snapshot_offer(&self, fits: bool) {
        self.published.send_modify(|report| {
            report.snapshot_offers += 1;
            report.lacks_space_for_snapshot = !fits;
        });
    }

    /// Releases the stores. The monitor does not access the data directory after this call.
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

            // If the log has advanced without a new snapshot offer, the node no longer needs the
            // snapshot that did not fit. This happens when a new leader still has the missing
            // entries.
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
