//! Notices that a member's writes do not commit, whatever the cause is. This module is pure.
//!
//! Reads do not show that. They need only heartbeats, which get through although the disks of a
//! majority hang, or a link drops all large packets.

use std::time::Duration;

use balsa_raft_core::Index;
use balsa_raft_net::HUNG_AFTER;

/// A stall ends only once writes have made progress at two moments that are this far apart. A new
/// leader may commit a few small entries although all others stay stuck.
const RECOVERY: Duration = Duration::from_secs(1);

/// How far a member's writes have come.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The last index of the log.
    pub last: Index,
    pub commit: Index,
    /// Whether any of this member's own writes is waiting for its outcome.
    pub has_pending_writes: bool,
    /// How many of those writes have succeeded so far.
    pub completed_writes: u64,
    /// Whether another member leads, and reports a stall.
    pub is_leader_stalled: bool,
}

/// Finds stalls in a series of [`Progress`] samples.
#[derive(Default)]
pub(super) struct StallDetector {
    previous: Progress,
    /// When the commit index last advanced.
    committed_at: Duration,
    /// When the log last had no uncommitted entry, or the commit index advanced.
    entries_wait_since: Duration,
    /// When no own write was last pending, or one succeeded.
    writes_wait_since: Duration,
    phase: Phase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Working,
    Stalled,
    /// The stall has eased at this time.
    Recovering(Duration),
}

impl StallDetector {
    /// Takes the sample of the time `now`, and returns whether entries or writes have been waiting
    /// for [`HUNG_AFTER`] without any of them getting through, and have not recovered since.
    pub(super) fn is_stalled(&mut self, progress: Progress, now: Duration) -> bool {
        let previous = std::mem::replace(&mut self.previous, progress);
        let has_entries = |sample: Progress| sample.last > sample.commit;

        if progress.commit != previous.commit {
            self.committed_at = now;
        }
        if progress.commit != previous.commit || !has_entries(previous) || !has_entries(progress) {
            self.entries_wait_since = now;
        }
        let were_pending = previous.has_pending_writes && progress.has_pending_writes;
        if progress.completed_writes != previous.completed_writes || !were_pending {
            self.writes_wait_since = now;
        }

        let is_overdue = |since: Duration| now >= since + HUNG_AFTER;
        let waits_since = self.entries_wait_since.min(self.writes_wait_since);
        let is_stuck = is_overdue(waits_since)
            || (progress.is_leader_stalled && is_overdue(self.committed_at));

        self.phase = match self.phase {
            _ if is_stuck => Phase::Stalled,
            Phase::Stalled => Phase::Recovering(now),
            Phase::Recovering(since) if waits_since >= since + RECOVERY => Phase::Working,
            unchanged => unchanged,
        };
        self.phase != Phase::Working
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first of 60 seconds at which the samples show a stall.
    fn first_stall(sample: impl Fn(u64) -> Progress) -> Option<u64> {
        let mut detector = StallDetector::default();
        (0..60).find(|second| detector.is_stalled(sample(*second), Duration::from_secs(*second)))
    }

    fn log(last: u64, commit: u64) -> Progress {
        Progress { last: Index(last), commit: Index(commit), ..Progress::default() }
    }

    #[test]
    fn idle_and_slow_members_are_not_stalled() {
        assert_eq!(first_stall(|_| log(7, 7)), None);
        assert_eq!(first_stall(|second| log(100 + second, second / 4)), None);
        let writes = |second| Progress {
            has_pending_writes: true,
            completed_writes: second / 4,
            ..log(7, 7)
        };
        assert_eq!(first_stall(writes), None);
    }

    #[test]
    fn entries_or_writes_that_wait_for_five_seconds_are_a_stall() {
        assert_eq!(first_stall(|second| log(7 + second.saturating_sub(19), 7)), Some(25));
        let forwarded =
            |second| Progress { has_pending_writes: second >= 20, ..log(second, second) };
        assert_eq!(first_stall(forwarded), Some(25));
    }

    #[test]
    fn the_stall_of_the_leader_counts_only_while_nothing_commits() {
        let idle = |second| Progress { is_leader_stalled: second >= 20, ..log(7, 7) };
        assert_eq!(first_stall(idle), Some(20));
        assert_eq!(
            first_stall(|second| Progress { is_leader_stalled: true, ..log(second, second) }),
            None
        );
    }

    #[test]
    fn a_stall_ends_with_lasting_progress_but_not_with_one_commit() {
        let mut detector = StallDetector::default();
        let commit = |second| if second < 20 { 7 + second / 10 } else { second };
        let is_stalled = |second: &u64| {
            detector.is_stalled(log(100, commit(*second)), Duration::from_secs(*second))
        };
        assert!((0..30).filter(is_stalled).eq(5..=20));
    }
}
