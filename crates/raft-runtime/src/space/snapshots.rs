//! Decides when to take a snapshot in order to free disk space.

use std::time::Duration;

use balsa_raft_core::Index;
use balsa_raft_net::Backoff;
use tokio::time::Instant;

use super::SpaceReport;

/// The initial and the maximum backoff between snapshots while a node needs space. The backoff
/// doubles with each snapshot.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// A shorter limit on the backoff, used if entries were applied since the last snapshot. Those
/// entries may have deleted data, so a new snapshot could free space.
const MAX_BACKOFF_AFTER_WRITES: Duration = Duration::from_secs(5);

/// Schedules the extra snapshots that free disk space.
///
/// When the disk is close to being low on space, a snapshot is due each time that the free space
/// has shrunk by one reserve. Once the node [needs space](SpaceReport::needs_space), snapshots are
/// also repeated on a timer, with a backoff.
pub(crate) struct SnapshotSchedule {
    /// The most free space that the disk has had since the last snapshot, in bytes.
    most_free: u64,
    /// The most recent snapshot that was requested since the node began to need space.
    last: Option<Attempt>,
    backoff: Backoff,
}

struct Attempt {
    at: Instant,
    applied: Index,
    backoff: Duration,
}

impl SnapshotSchedule {
    pub(crate) fn new() -> SnapshotSchedule {
        let backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        SnapshotSchedule { most_free: 0, last: None, backoff }
    }

    /// Returns whether a snapshot is due. If it is, the caller must take it, because the schedule
    /// then counts it as taken.
    pub(crate) fn take_due(&mut self, report: &SpaceReport, applied: Index, now: Instant) -> bool {
        let Some(free) = report.free_bytes else { return false };
        if !report.needs_space() {
            self.last = None;
            self.backoff.reset();
        }

        // A node recovers from being low on disk at the headroom plus two reserves. The disk counts
        // as nearly low while its free space is less than twice that amount.
        let is_near = free / 2 < report.headroom_bytes.saturating_add(2 * report.reserve_bytes);
        self.most_free = if is_near { self.most_free.max(free) } else { free };
        let has_shrunk = is_near && self.most_free - free >= report.reserve_bytes;
        let is_overdue =
            report.needs_space() && self.last.as_ref().is_none_or(|last| last.is_old(applied, now));
        if !(has_shrunk || is_overdue) || !report.has_room_for_flush() {
            return false;
        }

        self.most_free = free;
        if report.needs_space() {
            self.last = Some(Attempt { at: now, applied, backoff: self.backoff.next_delay() });
        }
        true
    }
}

impl Attempt {
    fn is_old(&self, applied: Index, now: Instant) -> bool {
        let age = now - self.at;
        age >= self.backoff || (applied != self.applied && age >= MAX_BACKOFF_AFTER_WRITES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(free: u64) -> SpaceReport {
        SpaceReport {
            is_low_on_disk: free < 400,
            free_bytes: Some(free),
            reserve_bytes: 100,
            headroom_bytes: 300,
            spare_bytes: Some(free - 50),
            ..SpaceReport::default()
        }
    }

    #[test]
    fn near_a_disk_pressure_a_snapshot_is_due_when_space_has_shrunk_by_a_reserve() {
        let mut schedule = SnapshotSchedule::new();
        let mut is_due = |free| schedule.take_due(&report(free), Index(1), Instant::now());
        assert_eq!([5000, 1000, 901].map(&mut is_due), [false; 3]);
        assert!(is_due(900));
        assert_eq!([950, 851, 850].map(&mut is_due), [false, false, true]);
    }

    #[test]
    fn during_a_disk_pressure_snapshots_back_off_unless_entries_are_applied() {
        let mut schedule = SnapshotSchedule::new();
        let start = Instant::now();
        let mut is_due = |free, applied, second| {
            schedule.take_due(&report(free), Index(applied), start + Duration::from_secs(second))
        };
        let seconds: Vec<u64> = (0..32).filter(|second| is_due(300, 1, *second)).collect();
        assert_eq!(seconds, [0, 1, 3, 7, 15, 31]);
        assert!(!is_due(300, 2, 35));
        assert!(is_due(300, 2, 36));

        assert!(!is_due(5000, 2, 37));
        assert!(is_due(300, 2, 37) && is_due(300, 2, 38), "the backoff starts over");
    }

    #[test]
    fn no_snapshot_is_due_whose_flush_would_not_fit() {
        let mut schedule = SnapshotSchedule::new();
        let mut is_due = |flush_bytes| {
            schedule.take_due(&SpaceReport { flush_bytes, ..report(300) }, Index(1), Instant::now())
        };
        assert_eq!([251, 250].map(&mut is_due), [false, true]);
    }
}
