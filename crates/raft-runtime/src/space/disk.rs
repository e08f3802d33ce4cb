//! Measures the free space of a data directory, and manages its *ballast*: a file that reserves
//! space and is deleted when the disk is nearly full. Everything here blocks.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use balsa_raft_core::{Limits, LogId};
use balsa_raft_storage::files::{DiskSpace, Files};
use balsa_raft_storage::{SnapshotStore, SpaceNeeds};

use super::{DiskReserve, SpaceReport};
use crate::directory::DataDir;

/// A file that only reserves disk space. It is safe to delete at any time, even by hand.
const BALLAST: &str = "member/ballast";
const MEMBER: &str = "member";
const LOG: &str = "member/log";
/// The directories that need headroom for the state's next snapshot or compaction. Like the log,
/// each may be on a separate file system.
const STATE_DIRECTORIES: [&str; 2] = ["member/state", "member/snapshots"];

/// With the default reserve, the ballast of a node with little data has this many bytes.
const MIN_BALLAST_BYTES: u64 = 16 << 20;

/// The log's size limits are never lowered below this many bytes, however small the disk is.
const MIN_LOG_LIMIT_BYTES: u64 = 1 << 20;

/// Caps each of the log's size limits at a fixed fraction of the disk that holds the log.
pub(crate) fn fit_log_to_disk(data_dir: &DataDir, limits: &mut Limits) {
    let Ok(Some(disk)) = measure(data_dir.files(), LOG) else { return };
    for (limit, divisor) in [
        (&mut limits.catch_up_bytes, 4),
        (&mut limits.snapshot_bytes, 16),
        (&mut limits.pending_bytes, 32),
        (&mut limits.trailing_bytes, 64),
    ] {
        *limit = (*limit).min((disk.total_bytes / divisor).max(MIN_LOG_LIMIT_BYTES));
    }
}

/// Deletes the ballast file if the disk is nearly full. Call this at startup, before writing
/// anything.
///
/// This never creates a ballast, because the directory may turn out to belong to another node.
pub(crate) fn free_space_for_start(data_dir: &DataDir, reserve: DiskReserve) {
    let files = data_dir.files();
    if let Ok(Some(disk)) = measure(files, MEMBER)
        && is_nearly_full(disk, reserve)
        && let Err(error) = delete_ballast(files, disk)
    {
        tracing::warn!(%error, "cannot delete the ballast");
    }
}

/// How the node estimates the disk space that its state needs.
pub(crate) enum StateMeter {
    /// The application supplies the estimate.
    Application(Box<dyn Fn() -> SpaceNeeds + Send>),
    /// The next snapshot is assumed to be as large as the newest snapshot plus the log after it.
    Snapshots {
        store: Arc<dyn SnapshotStore>,
        /// The position and the size of the snapshot that was measured last.
        measured: Option<(LogId, u64)>,
    },
}

impl StateMeter {
    fn measure(&mut self, log_bytes_after_snapshot: u64) -> SpaceNeeds {
        let (store, measured) = match self {
            StateMeter::Application(measure) => return measure(),
            StateMeter::Snapshots { store, measured } => (store, measured),
        };

        // If the snapshot cannot be opened, keep using the previous size until the next check.
        let newest = store.newest().map(|newest| newest.position);
        if newest != measured.map(|(position, _)| position)
            && let Ok(snapshot) = store.open_newest()
        {
            *measured = Some((snapshot.meta().position, snapshot.size_bytes()));
        }
        let snapshot_bytes = measured.map_or(0, |(_, bytes)| bytes);
        let headroom_bytes = snapshot_bytes + log_bytes_after_snapshot;
        SpaceNeeds { headroom_bytes, ..SpaceNeeds::default() }
    }
}

/// The disk of a running node.
pub(crate) struct Disk {
    data_dir: DataDir,
    reserve: DiskReserve,
    state: StateMeter,
    /// The result of the last check that succeeded.
    report: SpaceReport,
    /// The error of the last check, kept so that a repeated error is logged only once.
    failure: Option<String>,
}

impl Disk {
    pub(crate) fn new(data_dir: DataDir, reserve: DiskReserve, state: StateMeter) -> Disk {
        Disk { data_dir, reserve, state, report: SpaceReport::default(), failure: None }
    }

    /// Measures the free space, and deletes or creates the ballast.
    pub(super) fn check(&mut self, log_bytes_after_snapshot: u64) -> SpaceReport {
        let needs = self.state.measure(log_bytes_after_snapshot);
        let assessed = self.assess(needs, |directory| measure(self.data_dir.files(), directory));
        self.update(assessed)
    }

    /// Updates the ballast for a new measurement, and logs any change. If the measurement has
    /// failed, the previous report is returned again.
    fn update(&mut self, assessed: io::Result<SpaceReport>) -> SpaceReport {
        let (report, failure) = match assessed {
            Ok(report) => (report, self.keep_ballast(&report).err()),
            Err(error) => (self.report, Some(error)),
        };

        let failure = failure.map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| failure != self.failure) {
            tracing::warn!(error, "disk space check failed");
        }
        self.failure = failure;

        if std::mem::replace(&mut self.report, report).is_low_on_disk != report.is_low_on_disk {
            log_change(&report);
        }
        report
    }

    /// Measures each file system of the data directory, and checks whether its free space covers
    /// the reserve and the headroom that the state `needs`.
    fn assess(
        &self,
        needs: SpaceNeeds,
        measure: impl Fn(&str) -> io::Result<Option<DiskSpace>>,
    ) -> io::Result<SpaceReport> {
        let SpaceNeeds { flush_bytes, reclaim_bytes, .. } = needs;
        let mut report = SpaceReport { flush_bytes, reclaim_bytes, ..SpaceReport::default() };
        let mut least_margin = i128::MAX;
        for directory in [MEMBER, LOG].into_iter().chain(STATE_DIRECTORIES) {
            let Some(disk) = measure(directory)? else { continue };
            let reserve = self.reserve.bytes(disk.total_bytes);
            let mut headroom = 0;
            if reserve > 0 && STATE_DIRECTORIES.contains(&directory) {
                headroom = needs.headroom_bytes;
                // Half of the reserve stays free for the log. On a fuller disk, the state may still
                // use half of what is left, or it could never again free any space.
                let spare = disk.free_bytes - reserve.min(disk.free_bytes) / 2;
                report.spare_bytes = Some(spare.min(report.spare_bytes.unwrap_or(u64::MAX)));
            }

            let margin = i128::from(disk.free_bytes) - i128::from(headroom) - i128::from(reserve);
            // Hysteresis: a node that is low on disk needs a second reserve of free space to
            // recover. Otherwise the first few writes after the recovery would make it low on disk
            // again.
            report.is_low_on_disk |=
                margin < if self.report.is_low_on_disk { i128::from(reserve) } else { 0 };
            if margin < least_margin {
                least_margin = margin;
                report.free_bytes = Some(disk.free_bytes);
                report.total_bytes = disk.total_bytes;
                report.reserve_bytes = reserve;
                report.headroom_bytes = headroom;
            }
        }
        Ok(report)
    }

    fn keep_ballast(&self, report: &SpaceReport) -> io::Result<()> {
        let files = self.data_dir.files();
        let Some(disk) = measure(files, MEMBER)? else { return Ok(()) };
        let full = self.reserve.bytes(disk.total_bytes) / 2;
        if full == 0 || is_nearly_full(disk, self.reserve) {
            return delete_ballast(files, disk);
        }

        let held = match files.open(BALLAST) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            file => Some(file?.length()?),
        };
        let wanted = match self.reserve {
            DiskReserve::Auto if full > MIN_BALLAST_BYTES && held != Some(full) => {
                let needed = ballast_for(log_bytes(files), report.headroom_bytes);
                needed.max(held.unwrap_or(0)).min(full)
            }
            _ => full,
        };
        let kept = report.headroom_bytes.saturating_add(report.reserve_bytes.saturating_mul(2));
        let free = report.free_bytes.unwrap_or(0).saturating_add(held.unwrap_or(0));
        if held == Some(wanted) || free < kept.saturating_add(wanted) {
            return Ok(());
        }

        // An existing ballast has the wrong size, because the data has grown, the reserve has
        // changed, or an earlier attempt to create it has failed.
        if held.is_some() {
            remove_ballast(files)?;
        }
        files.create(BALLAST)?.preallocate(wanted)
    }
}

/// The ballast that a node needs to keep running on a full disk, in bytes: room for its next log
/// segment, which is at most twice as long as the last one, and for the state's headroom. The result
/// is rounded up so that it rarely changes.
fn ballast_for(log_bytes: u64, headroom_bytes: u64) -> u64 {
    let needed = log_bytes.saturating_add(headroom_bytes).saturating_mul(2);
    needed.max(MIN_BALLAST_BYTES).checked_next_power_of_two().unwrap_or(u64::MAX)
}

/// The length of the files in the log's directory, including their preallocated parts.
fn log_bytes(files: &dyn Files) -> u64 {
    // A file may be purged while this runs.
    let length = |name: &String| Some(files.status(&format!("{LOG}/{name}")).ok()??.length);
    files.list(LOG).unwrap_or_default().iter().filter_map(length).sum()
}

/// Measures the file system that holds `directory`; `None` if the directory is in memory or does
/// not exist.
fn measure(files: &dyn Files, directory: &str) -> io::Result<Option<DiskSpace>> {
    match files.disk_space(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found,
    }
}

/// Whether the disk has so little free space that the node's own writes may fail.
fn is_nearly_full(disk: DiskSpace, reserve: DiskReserve) -> bool {
    disk.free_bytes < reserve.bytes(disk.total_bytes) / 4
}

fn delete_ballast(files: &dyn Files, disk: DiskSpace) -> io::Result<()> {
    if files.exists(BALLAST)? {
        remove_ballast(files)?;
        tracing::warn!(free_bytes = disk.free_bytes, "ballast deleted");
    }
    Ok(())
}

/// Deletes the ballast file and syncs its directory. A file system may not reuse the space until
/// the deletion is durable.
fn remove_ballast(files: &dyn Files) -> io::Result<()> {
    files.remove_all(BALLAST)?;
    files.sync_dir(MEMBER)
}

fn log_change(report: &SpaceReport) {
    let SpaceReport { is_low_on_disk, free_bytes, reserve_bytes, headroom_bytes, .. } = *report;
    if is_low_on_disk {
        tracing::warn!(
            free_bytes,
            reserve_bytes,
            headroom_bytes,
            "the disk is nearly full: free space on it, or delete data and compact its history"
        );
    } else {
        tracing::info!(free_bytes, "enough disk space again");
    }
}

#[cfg(test)]
mod tests {
    use balsa_raft_storage::testing::SimFiles;

    use super::*;

    const RESERVE: DiskReserve = DiskReserve::Bytes(1000);

    /// A disk whose state needs a headroom of 5,000 bytes.
    fn open(files: &SimFiles, reserve: DiskReserve) -> Disk {
        files.create_dir(MEMBER).expect("create a directory");
        let needs = || SpaceNeeds { headroom_bytes: 5000, ..SpaceNeeds::default() };
        Disk::new(DataDir::new(files.clone()), reserve, StateMeter::Application(Box::new(needs)))
    }

    fn leave_free(files: &SimFiles, bytes: u64) {
        files.limit_space(Some(files.used_bytes() + bytes));
    }

    #[test]
    fn a_reserve_fits_its_file_system() {
        assert_eq!(DiskReserve::Auto.bytes(200 << 20), 10 << 20);
        assert_eq!(DiskReserve::Auto.bytes(1 << 40), 256 << 20);
        assert_eq!(DiskReserve::Bytes(7).bytes(1 << 40), 7);
    }

    #[test]
    fn the_disk_pressure_and_the_ballast_follow_the_free_space_with_hysteresis() {
        let files = SimFiles::new(1);
        let mut disk = open(&files, RESERVE);
        for (free, is_low_on_disk, ballast) in [
            (6999, false, 0),
            (7000, false, 0),
            (7499, false, 0),
            (7500, false, 500),
            (6000, false, 500),
            (5999, true, 500),
            (250, true, 500),
            (249, true, 0),
            (6999, true, 0),
            (7500, false, 500),
        ] {
            leave_free(&files, free);
            let report = disk.check(0);
            assert_eq!(
                (report.is_low_on_disk, files.used_bytes()),
                (is_low_on_disk, ballast),
                "{report:?}"
            );
            assert_eq!(report.spare_bytes, Some(free - 500.min(free / 2)));
            assert_eq!(report.remaining_bytes(), Some(free.saturating_sub(6000)));
        }
    }

    #[test]
    fn the_default_ballast_grows_with_the_log_and_never_shrinks() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(root.path());
        std::fs::create_dir_all(root.path().join(LOG)).unwrap();
        let segment = std::fs::File::create(root.path().join(LOG).join("segment")).unwrap();
        let total_bytes = measure(data_dir.files(), MEMBER).unwrap().unwrap().total_bytes;
        let full = DiskReserve::Auto.bytes(total_bytes) / 2;

        let meter = StateMeter::Application(Box::new(SpaceNeeds::default));
        let mut disk = Disk::new(data_dir, DiskReserve::Auto, meter);
        for (log_mib, ballast_mib) in [(4, 16), (12, 32), (4, 32), (500, 128)] {
            segment.set_len(log_mib << 20).unwrap();
            disk.check(0);
            let ballast = root.path().join(BALLAST).metadata().unwrap().len();
            assert_eq!(ballast, full.min(ballast_mib << 20), "a log of {log_mib} MiB");
        }
    }

    #[test]
    fn a_failed_check_keeps_the_previous_report() {
        let files = SimFiles::new(1);
        let mut disk = open(&files, RESERVE);
        leave_free(&files, 100);
        let report = disk.check(0);
        assert!(report.is_low_on_disk);
        assert_eq!(disk.update(Err(ErrorKind::TimedOut.into())), report);
    }

    #[test]
    fn a_log_on_its_own_file_system_needs_only_the_reserve() {
        let disk = open(&SimFiles::new(1), RESERVE);
        let assess = |log: u64, others: u64| {
            let measure = |directory: &str| {
                let free_bytes = if directory == LOG { log } else { others };
                Ok(Some(DiskSpace { free_bytes, total_bytes: 1 << 40 }))
            };
            let needs = SpaceNeeds { headroom_bytes: 5000, ..SpaceNeeds::default() };
            let report = disk.assess(needs, measure).expect("assess the disk");
            (report.is_low_on_disk, report.free_bytes, report.spare_bytes)
        };
        assert_eq!(assess(2000, 9000), (false, Some(2000), Some(8500)));
        assert_eq!(assess(999, 9000), (true, Some(999), Some(8500)));
        assert_eq!(assess(2000, 5999), (true, Some(5999), Some(5499)));
    }

    #[test]
    fn a_start_deletes_the_ballast_only_on_a_nearly_full_disk() {
        let files = SimFiles::new(1);
        leave_free(&files, 10_000);
        open(&files, RESERVE).check(0);
        for (free, ballast) in [(250, 500), (249, 0), (10_000, 0)] {
            leave_free(&files, free);
            free_space_for_start(&DataDir::new(files.clone()), RESERVE);
            assert_eq!(files.used_bytes(), ballast, "{free} bytes are free");
        }
    }

    #[test]
    fn the_ballast_follows_the_reserve_and_none_means_no_limits() {
        let files = SimFiles::new(1);
        leave_free(&files, 100_000);
        for reserve in [1000, 3000, 0] {
            open(&files, DiskReserve::Bytes(reserve)).check(0);
            assert_eq!(files.used_bytes(), reserve / 2);
        }

        leave_free(&files, 0);
        let report = open(&files, DiskReserve::Bytes(0)).check(0);
        assert_eq!((report.is_low_on_disk, report.spare_bytes), (false, None));
    }
}
