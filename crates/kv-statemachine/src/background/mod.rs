//! Background jobs: requests that a node proposes on its own, without a client.
//!
//! | job | proposes |
//! |---|---|
//! | [`Compactor`] | to compact history beyond the retention limit |
//! | [`LeaseKeeper`](leases::LeaseKeeper) | to delete expired leases |
//!
//! A job is a struct with a `run` method. It takes the time, the state, and any external facts that
//! it needs, such as whether this node is the leader, and returns the
//! request to propose, if any. A job has no clock, threads, randomness or I/O. A node calls `run`
//! on a timer and proposes the result; the simulator does the same in simulated time.
//!
//! A job never learns the outcome of its proposal, which may be lost, delayed or rejected. The next
//! run checks the state, and proposes again if the proposal was not applied.
//!
//! To add a job:
//!
//! 1. Write it in this module, with unit tests on plain numbers.
//! 2. Call its `run` on a timer in the node; see `compact_automatically`.
//! 3. Call its `run` in the simulator's `Process::run_background`.

pub mod leases;
mod unapplied;

use std::collections::VecDeque;
use std::time::Duration;

use balsa_raft_core::Time;

use crate::read::view::KvView;
use crate::types::ids::Revision;
use crate::types::request::CompactRequest;

/// The retention policy for auto-compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AutoCompaction {
    /// Keep this much history. Compaction runs once per period, or hourly if the period is longer
    /// than an hour.
    Periodic(Duration),
    /// Keep this many revisions before the latest. Compaction runs every five minutes.
    Revision(u64),
}

/// The maximum interval between periodic compactions.
const HOUR: Duration = Duration::from_secs(60 * 60);
/// The interval between compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How often the compactor runs between two periodic compactions. Each run records the current
/// revision, and proposes the last compaction again if it was not applied.
const RUNS: u32 = 10;
/// The minimum interval between runs, however short the retention period is.
const MIN_RUN_INTERVAL: Duration = Duration::from_millis(100);

/// Compacts old history automatically, as etcd does.
///
/// Every member records when it saw each revision, so that a new leader knows how old its history
/// is. Only the leader proposes compactions.
#[derive(Debug)]
pub struct Compactor {
    setting: AutoCompaction,
    /// Sampled revisions, oldest first, each with the time it was first seen. Only the first sample
    /// can be older than the retention period. Empty in revision mode.
    seen: VecDeque<(Time, i64)>,
    /// When the last compaction was proposed, and to which revision. This is reset to `None` once
    /// that compaction has been applied.
    proposed: Option<(Time, i64)>,
    /// The time before which no compaction is proposed.
    not_before: Time,
}

impl Compactor {
    /// Creates a compactor that has not seen any revision yet.
    pub fn new(setting: AutoCompaction) -> Compactor {
        Compactor { setting, seen: VecDeque::new(), proposed: None, not_before: Time(0) }
    }

    /// The time to wait between runs.
    pub fn run_interval(&self) -> Duration {
        match self.setting {
            AutoCompaction::Periodic(_) => (self.interval() / RUNS).max(MIN_RUN_INTERVAL),
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }

    /// Returns the compaction to propose, if one is due and this node is the leader.
    ///
    /// Always returns `None` on a standby cluster, which replays the compactions of its source
    /// cluster instead.
    pub fn run(&mut self, now: Time, view: &KvView, is_leader: bool) -> Option<CompactRequest> {
        let revision = self.due(now, view.revision(), view.compact_revision());
        let revision = revision.filter(|_| is_leader && view.standby().is_none())?;
        self.proposed = Some((now, revision));
        Some(CompactRequest { revision: Revision(revision) })
    }

    /// Returns the revision to compact to, given the store's latest and compact revisions.
    fn due(&mut self, now: Time, revision: i64, compacted: i64) -> Option<i64> {
        if let Some((then, _)) = self.proposed.take_if(|(_, proposed)| *proposed <= compacted) {
            self.not_before = then.after(self.interval());
        }
        let target = match self.setting {
            AutoCompaction::Periodic(period) => self.revision_before(now, period, revision)?,
            AutoCompaction::Revision(kept) => revision.checked_sub_unsigned(kept)?,
        };
        // A new store is at revision 1, which has no history.
        (now >= self.not_before && target > compacted.max(1)).then_some(target)
    }

    /// Records `revision` as the store's latest revision at the time `now`. Returns the revision
    /// that the store had `period` ago, or `None` if the samples do not go back that far.
    fn revision_before(&mut self, now: Time, period: Duration, revision: i64) -> Option<i64> {
        if self.seen.back().is_none_or(|(_, latest)| *latest != revision) {
            self.seen.push_back((now, revision));
        }
        let is_old = |(at, _): &(Time, i64)| now.since(*at) >= period;
        while self.seen.get(1).is_some_and(is_old) {
            self.seen.pop_front();
        }
        self.seen.front().copied().filter(is_old).map(|(_, revision)| revision)
    }

    /// The interval between compactions.
    fn interval(&self) -> Duration {
        match self.setting {
            AutoCompaction::Periodic(period) => period.min(HOUR),
            AutoCompaction::Revision(_) => REVISION_INTERVAL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn minutes(number: u32) -> Time {
        Time(0).after(MINUTE * number)
    }

    /// Returns the minute and revision of each compaction of a store that writes once a minute. A
    /// compaction is not applied if `fails` returns true.
    fn compactions(
        setting: AutoCompaction,
        end_minute: u32,
        fails: impl Fn(u32) -> bool,
    ) -> Vec<(u32, i64)> {
        let mut compactor = Compactor::new(setting);
        let mut compacted = -1;
        let mut made = Vec::new();
        let mut now = Time(0);
        while now <= minutes(end_minute) {
            let minute = (now.since(Time(0)).as_secs() / 60) as u32;
            if let Some(revision) = compactor.due(now, i64::from(minute) + 1, compacted) {
                compactor.proposed = Some((now, revision));
                made.push((minute, revision));
                if !fails(minute) {
                    compacted = revision;
                }
            }
            now = now.after(compactor.run_interval());
        }
        made
    }

    #[test]
    fn short_history_is_removed_once_in_its_period() {
        let made = compactions(AutoCompaction::Periodic(MINUTE * 10), 35, |_| false);
        // Revision 1 has no history, so there is nothing to do after ten minutes.
        assert_eq!(made, [(11, 2), (21, 12), (31, 22)]);
        let made = compactions(AutoCompaction::Periodic(MINUTE * 60), 200, |_| false);
        assert_eq!(made, [(66, 7), (126, 67), (186, 127)]);
    }

    #[test]
    fn longer_history_is_removed_every_hour() {
        let made = compactions(AutoCompaction::Periodic(MINUTE * 180), 320, |_| false);
        assert_eq!(made, [(186, 7), (246, 67), (306, 127)]);
    }

    #[test]
    fn a_failed_compaction_is_retried_soon() {
        let made = compactions(AutoCompaction::Periodic(MINUTE * 60), 130, |minute| minute < 75);
        assert_eq!(made, [(66, 7), (72, 13), (78, 19)]);
    }

    #[test]
    fn revisions_are_counted_every_five_minutes() {
        let made = compactions(AutoCompaction::Revision(8), 20, |_| false);
        assert_eq!(made, [(10, 3), (15, 8), (20, 13)]);
        let too_many = AutoCompaction::Revision(u64::MAX);
        assert!(compactions(too_many, 20, |_| false).is_empty());
    }

    #[test]
    fn an_idle_store_is_compacted_once() {
        let mut compactor = Compactor::new(AutoCompaction::Periodic(MINUTE * 10));
        assert_eq!(compactor.due(minutes(0), 9, -1), None);
        assert_eq!(compactor.due(minutes(10), 9, -1), Some(9));
        for minute in 11..10_000 {
            assert_eq!(compactor.due(minutes(minute), 9, 9), None);
        }
        assert_eq!(compactor.seen.len(), 1);
    }

    #[test]
    fn the_run_interval_is_bounded_for_every_setting() {
        for period in [Duration::ZERO, Duration::from_nanos(1), Duration::MAX] {
            let compactor = Compactor::new(AutoCompaction::Periodic(period));
            assert!(
                compactor.run_interval() >= MIN_RUN_INTERVAL
                    && compactor.run_interval() <= HOUR / RUNS
            );
        }
    }
}
