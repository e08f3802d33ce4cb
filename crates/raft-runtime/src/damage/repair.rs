//! A running member repairs itself in place, and keeps its id and its vote.
//!
//! | Damaged | Repair |
//! |---|---|
//! | the state | install a snapshot from an intact leader |
//! | the snapshot | verify the state, then take a new snapshot |
//! | old entries | verify the state, take a new snapshot, and purge the entries |
//! | the log's files, or the identity | none: the node stops for a [replacement](super::replacement) |
//!
//! Before it takes a new snapshot, the member verifies its state, for two reasons. The state is
//! about to become the member's only source of the data, and the snapshot may share files with it.
//!
//! [`next_step`] decides what to do, and [`Repairer`] carries it out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{Index, Raft};
use balsa_raft_driver::FatalError;
use balsa_raft_net::Backoff;
use balsa_raft_storage::StorageError;
use tokio::time::Instant;

use super::replacement::{Obstacle, Replacement};
use super::{
    DamageMonitor, Findings, PROBATION, Part, ScrubStatus, TransferEvent, has_returned, last_repair,
};
use crate::directory::{LOG, SNAPSHOTS};
use crate::environment::Executor;
use crate::error::NodeError;
use crate::health::{HealthMonitor, MAX_REPORT_AGE};
use crate::space::SpaceMonitor;
use crate::workers::WorkerHandle;

const REMEDY: &str = "keep its data, and see docs/operations/disk-failures.md#damaged-data";

/// The timeout for fetching a snapshot from the leader to repair the state, in election timeouts.
///
/// If the transfer makes no progress for this long, the member gives up and serves clients for the
/// same length of time before it retries. The timeout doubles with each failure, because the leader
/// may simply need longer to take its snapshot.
const COPY_TIMEOUTS: u32 = 30;
const MAX_COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// What a damaged member knows about itself and its cluster.
#[derive(Clone, Debug, Default)]
struct Situation {
    parts: BTreeSet<Part>,
    has_state_failed: bool,
    /// Whether a scrub has just read all data.
    is_verified: bool,
    is_sole_voter: bool,
    has_room_for_flush: bool,
    /// Whether another member is the leader, and is able to send a snapshot.
    has_intact_leader: bool,
    /// Why the last attempt to fetch a snapshot from the leader failed; `None` once a retry is due.
    copy_failure: Option<Obstacle>,
    /// Whether the cluster can do without this member, because the other voters form a healthy
    /// quorum. They must have done so for a while, so that they have had time to report any damage
    /// of their own.
    is_dispensable: bool,
    disk: DiskFacts,
}

/// The facts from the data directory that decide which repairs are allowed.
#[derive(Clone, Copy, Debug, Default)]
struct DiskFacts {
    has_returned: bool,
    /// What prevents this member from being replaced; `None` if nothing does.
    replacement_obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Ask the leader for a snapshot.
    CopyState,
    /// Scrub all data at full speed.
    Verify,
    /// Take a new snapshot. If old log entries are damaged, also purge them.
    RenewSnapshot,
    /// End the node.
    Stop,
    Wait(Obstacle),
}

fn next_step(situation: &Situation) -> Step {
    let Situation { has_state_failed, is_sole_voter, is_dispensable, disk, .. } = *situation;
    let has = |part| situation.parts.contains(&part);

    // With damaged log files, the node cannot restart, and its open files may be the last copy of
    // the data. So it stops only if the cluster can do without it.
    if has(Part::LogFiles) {
        return if is_dispensable { Step::Stop } else { Step::Wait(Obstacle::Needed) };
    }
    if has(Part::Identity) && is_dispensable && disk.replacement_obstacle.is_none() {
        return Step::Stop;
    }
    // A sole voter has no peer that could send it a snapshot. It stops instead, because a restart
    // may help if the state has failed in a compaction.
    if has_state_failed && is_sole_voter {
        return Step::Stop;
    }

    if has(Part::State) {
        if disk.has_returned {
            Step::Wait(Obstacle::Returned)
        } else if !situation.has_intact_leader {
            Step::Wait(Obstacle::NoIntactLeader)
        } else {
            situation.copy_failure.map_or(Step::CopyState, Step::Wait)
        }
    } else if !situation.is_verified {
        Step::Verify
    } else if has(Part::Snapshot) || has(Part::LogEntries) {
        // Renew the snapshot even if the damage has returned after a recent repair. It puts no load
        // on other members, and the node could not restart with the damaged entries in its log.
        if situation.has_room_for_flush {
            Step::RenewSnapshot
        } else {
            Step::Wait(Obstacle::NoRoom)
        }
    } else {
        Step::Wait(disk.replacement_obstacle.unwrap_or(Obstacle::Needed))
    }
}

/// Repairs all damage that the monitor finds.
pub(crate) struct Repairer<R> {
    pub damage: Arc<DamageMonitor>,
    pub space: Arc<SpaceMonitor>,
    pub health: Arc<HealthMonitor<R>>,
    pub workers: WorkerHandle<R>,
    pub runtime: Executor,
    pub election_timeout: Duration,
    pub replacement: Option<Arc<Replacement>>,
}

/// The progress of one repair, which lasts from the first report of damage until the member is
/// intact again.
struct Repair<'a, R> {
    node: &'a Repairer<R>,
    last_step: Option<Step>,
    /// When the other voters last became a healthy quorum; `None` while they are not one.
    dispensable_since: Option<Instant>,
    copy: CopyAttempts,
    renewal: Renewal,
    /// The backoff between attempts to replace the snapshot. Every attempt costs a full-speed
    /// scrub, so repeated failures must not be retried often.
    renewal_backoff: Backoff,
}

/// The timeout and backoff for [`Step::CopyState`]. The member serves no clients while it waits for
/// the leader's snapshot, so it must not wait forever.
struct CopyAttempts {
    backoff: Backoff,
    /// The length of the current attempt's timeout, and of the pause after it.
    timeout: Duration,
    /// When the attempt times out, or the pause ends.
    deadline: Instant,
    /// Why the last attempt failed. This is `Some` only during the pause before the next attempt.
    failure: Option<Obstacle>,
}

impl CopyAttempts {
    fn new(election_timeout: Duration, now: Instant) -> CopyAttempts {
        let mut backoff = Backoff::new(election_timeout * COPY_TIMEOUTS, MAX_COPY_TIMEOUT);
        let timeout = backoff.next_delay();
        CopyAttempts { backoff, timeout, deadline: now + timeout, failure: None }
    }

    /// Checks whether the current attempt has failed, or whether the pause after a failure is over.
    /// An attempt can fail only if `may_give_up` is set. `event` is the latest event of the
    /// snapshot transfer since the previous call.
    ///
    /// During the pause, this returns why the last attempt failed. Otherwise it returns `None`.
    fn update(
        &mut self,
        may_give_up: bool,
        event: Option<TransferEvent>,
        now: Instant,
    ) -> Option<Obstacle> {
        match self.failure {
            Some(_) if now < self.deadline => return self.failure,
            Some(_) => {
                self.failure = None;
                self.timeout = self.backoff.next_delay();
            }
            None if !may_give_up || event == Some(TransferEvent::Progress) => {}
            None if event == Some(TransferEvent::Refused) => self.failure = Some(Obstacle::NoRoom),
            None if now < self.deadline => return None,
            None => self.failure = Some(Obstacle::NoSnapshot),
        }
        self.deadline = now + self.timeout;
        self.failure
    }
}

/// How far [`Step::RenewSnapshot`] has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewal {
    NotBegun,
    /// Waiting until this index is applied, so that the new snapshot will cover it.
    Applying(Index),
    Writing,
    /// The snapshot is written, and a scrub is checking the result. If the damage is still there,
    /// the next attempt begins at the given time.
    Done(Instant),
}

impl<R: Send + 'static> Repairer<R> {
    pub(crate) async fn run(self) {
        let mut findings = self.damage.findings.subscribe();
        let has_news = |found: &Findings| !found.parts.is_empty() || found.is_state_repaired;
        while findings.wait_for(has_news).await.is_ok() {
            Repair::new(&self).run().await;
        }
    }
}

impl<'a, R: Send + 'static> Repair<'a, R> {
    fn new(node: &'a Repairer<R>) -> Repair<'a, R> {
        Repair {
            node,
            last_step: None,
            dispensable_since: None,
            copy: CopyAttempts::new(node.election_timeout, Instant::now()),
            renewal: Renewal::NotBegun,
            renewal_backoff: Backoff::new(node.election_timeout, PROBATION),
        }
    }

    async fn run(mut self) {
        let node = self.node;
        let mut findings = node.damage.findings.subscribe();
        let mut logged = None;
        while let Some(what) = node.damage.worst() {
            if logged.as_ref() != Some(&what) {
                tracing::error!(error = what, "this member is damaged");
                logged = Some(what);
            }

            let disk = self.examine_disk().await;
            let situation = self.situation(disk);
            if situation.parts.is_empty() {
                break;
            }
            self.perform(next_step(&situation), &situation);

            tokio::select! {
                biased;
                _ = findings.wait_for(|found| found.parts.is_empty()) => {}
                () = node.runtime.sleep(node.election_timeout / 4) => {}
            }
        }
        self.finish().await;
    }

    /// Records the damage on disk, and reads the data directory to find out which repairs are
    /// allowed. If the directory cannot be read, the result does not allow replacing the member.
    async fn examine_disk(&self) -> DiskFacts {
        let monitor = Arc::clone(&self.node.damage);
        let replacement = self.node.replacement.clone();
        let examine = move || {
            // Ignore a failure. At worst, the damage has to be found again after a restart.
            let _ = monitor.save();
            // The damage may be that the snapshot directory was deleted. Every repair needs that
            // directory, so recreate it.
            if monitor.data_dir.has(LOG).unwrap_or(false) {
                let _ = monitor.data_dir.part(SNAPSHOTS);
            }
            DiskFacts::read(&monitor, replacement.as_deref())
        };

        let unknown =
            DiskFacts { replacement_obstacle: Some(Obstacle::Unreadable), ..DiskFacts::default() };
        self.node.runtime.spawn_blocking(examine).await.unwrap_or(unknown)
    }

    fn situation(&mut self, disk: DiskFacts) -> Situation {
        let node = self.node;
        let health = node.health.check();
        // Wait until the other members have had time to report damage of their own. Otherwise two
        // members that find damage at the same moment could both stop, each relying on the other.
        let since = self.dispensable_since.unwrap_or_else(Instant::now);
        self.dispensable_since = health.diagnosis.is_dispensable.then_some(since);
        let is_dispensable =
            self.dispensable_since.is_some_and(|since| since.elapsed() >= MAX_REPORT_AGE);

        let findings = node.damage.findings.borrow().clone();
        // Pausing the transfer only serves to let the member handle clients for a while. A state
        // that has failed cannot do that, so in that case the transfer never times out.
        let may_give_up = self.last_step == Some(Step::CopyState) && !findings.has_state_failed;
        let is_installing = node.workers.with_core(Raft::is_installing);
        let event = lock(&node.damage.transfer_event).take();
        let event = if is_installing { Some(TransferEvent::Progress) } else { event };
        let copy_failure = self.copy.update(may_give_up, event, Instant::now());

        let firewall = (!health.diagnosis.dial_errors.is_empty()).then_some(Obstacle::Firewall);
        Situation {
            parts: findings.parts.into_keys().collect(),
            has_state_failed: findings.has_state_failed,
            is_verified: findings.scrub == ScrubStatus::Complete,
            is_sole_voter: node.workers.is_sole_voter(),
            has_room_for_flush: node.space.published.borrow().has_room_for_flush(),
            has_intact_leader: health.has_intact_leader,
            copy_failure,
            is_dispensable,
            disk: DiskFacts {
                replacement_obstacle: disk.replacement_obstacle.or(firewall),
                ..disk
            },
        }
    }

    fn perform(&mut self, step: Step, situation: &Situation) {
        if self.last_step.replace(step) != Some(step) {
            log_step(step);
        }

        let node = self.node;
        self.set_copying_state(step == Step::CopyState);
        match step {
            Step::Verify => self.verify(),
            Step::RenewSnapshot => self.renew_snapshot(situation.parts.contains(&Part::LogEntries)),
            Step::Stop => {
                let what = node.damage.worst().unwrap_or_default();
                node.workers.stop_because(if situation.is_sole_voter {
                    NodeError::Failed(Arc::new(FatalError::State(StorageError::corrupt(
                        "the state",
                        &what,
                    ))))
                } else {
                    NodeError::LogDamaged(what)
                });
            }
            Step::CopyState | Step::Wait(_) => {}
        }
    }

    fn verify(&self) {
        self.node.damage.findings.send_modify(|findings| {
            if matches!(findings.scrub, ScrubStatus::Needed | ScrubStatus::Complete) {
                findings.restart_scrub(ScrubStatus::Urgent);
            }
        });
    }

    fn renew_snapshot(&mut self, purges_log: bool) {
        let status = self.node.workers.status();
        self.renewal = match self.renewal {
            Renewal::Done(retry_at) if Instant::now() < retry_at => return,
            // The log store has switched to a new segment since the damage was found. Purging up to
            // the current last entry therefore removes all damaged segments.
            Renewal::NotBegun | Renewal::Done(_) if purges_log => {
                Renewal::Applying(status.last.index)
            }
            Renewal::NotBegun | Renewal::Done(_) => Renewal::Applying(status.snapshot),
            Renewal::Applying(index) if status.applied < index.min(status.last.index) => return,
            Renewal::Applying(index) => {
                self.node.workers.renew_snapshot(if purges_log { index } else { Index::ZERO });
                Renewal::Writing
            }
            Renewal::Writing if status.takes_snapshot => return,
            Renewal::Writing => {
                self.verify();
                Renewal::Done(Instant::now() + self.renewal_backoff.next_delay())
            }
        };
    }

    fn set_copying_state(&self, is_copying: bool) {
        self.node.workers.repair_state(is_copying);
        self.node.damage.findings.send_modify(|findings| findings.is_copying_state = is_copying);
        self.node.health.update();
    }

    async fn finish(self) {
        let monitor = Arc::clone(&self.node.damage);
        self.set_copying_state(false);

        let mut is_repaired = matches!(self.renewal, Renewal::Writing | Renewal::Done(_));
        monitor
            .findings
            .send_modify(|findings| is_repaired |= std::mem::take(&mut findings.is_state_repaired));
        let saved =
            self.node.runtime.spawn_blocking(move || monitor.save_recovery(is_repaired)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot update the record of the damage");
        }

        if is_repaired {
            tracing::warn!("the repair is complete: check this member's disk");
        } else {
            tracing::warn!(
                "a check of all data has found no damage: this member counts as intact again"
            );
        }
    }
}

impl DiskFacts {
    /// Reads the data directory to find out whether the damage has returned after a recent repair,
    /// and whether the member can be replaced. This blocks.
    fn read(monitor: &DamageMonitor, replacement: Option<&Replacement>) -> DiskFacts {
        let found_at = monitor.findings.borrow().found_at;
        let repaired_at = last_repair(&monitor.data_dir).unwrap_or_default();
        DiskFacts {
            has_returned: has_returned(repaired_at, found_at),
            replacement_obstacle: match replacement.filter(|_| monitor.has(Part::Identity)) {
                Some(replacement) => replacement.check(found_at).err(),
                None => Some(Obstacle::Disabled),
            },
        }
    }
}

fn log_step(step: Step) {
    match step {
        Step::CopyState => tracing::warn!("repairing the state with a snapshot from the leader"),
        Step::Verify => tracing::info!("verifying all data of this member"),
        Step::RenewSnapshot => tracing::warn!("the state is intact: repairing with a new snapshot"),
        Step::Stop => {}
        Step::Wait(why) => {
            tracing::warn!(%why, remedy = REMEDY, "this member cannot repair itself yet")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The step for these damaged parts, in a healthy cluster that `change` has modified.
    fn step(parts: &[Part], change: fn(&mut Situation)) -> Step {
        let mut situation = Situation {
            parts: parts.iter().copied().collect(),
            is_verified: true,
            has_room_for_flush: true,
            has_intact_leader: true,
            is_dispensable: true,
            ..Situation::default()
        };
        change(&mut situation);
        next_step(&situation)
    }

    #[test]
    fn apply_is_paused_only_for_a_copy_that_can_succeed() {
        let state = [Part::State];
        assert_eq!(step(&state, |found| found.is_dispensable = false), Step::CopyState);
        assert_eq!(
            step(&state, |found| found.has_intact_leader = false),
            Step::Wait(Obstacle::NoIntactLeader)
        );
        assert_eq!(
            step(&state, |found| found.copy_failure = Some(Obstacle::NoRoom)),
            Step::Wait(Obstacle::NoRoom)
        );
        assert_eq!(
            step(&state, |found| found.disk.has_returned = true),
            Step::Wait(Obstacle::Returned)
        );
    }

    #[test]
    fn a_copy_is_given_up_only_without_progress_and_gets_more_time_on_each_attempt() {
        let start = Instant::now();
        let mut copy = CopyAttempts::new(Duration::from_secs(1), start);
        let mut at = |seconds, may_give_up, event| {
            copy.update(may_give_up, event, start + Duration::from_secs(seconds))
        };

        assert_eq!(at(100, false, None), None, "the wait for a leader does not count");
        assert_eq!(at(129, true, Some(TransferEvent::Progress)), None);
        assert_eq!(at(158, true, None), None);
        assert_eq!(at(159, true, None), Some(Obstacle::NoSnapshot));
        assert_eq!(at(188, false, None), Some(Obstacle::NoSnapshot));
        assert_eq!(at(189, false, None), None);
        assert_eq!(at(248, true, None), None);
        assert_eq!(at(248, true, Some(TransferEvent::Refused)), Some(Obstacle::NoRoom));
        assert_eq!(at(307, false, None), Some(Obstacle::NoRoom));
        assert_eq!(at(308, false, None), None);
    }

    #[test]
    fn nothing_is_purged_unless_the_state_is_known_to_be_intact() {
        assert_eq!(
            step(&[Part::LogEntries], |found| found.disk.has_returned = true),
            Step::RenewSnapshot
        );
        assert_eq!(step(&[Part::LogEntries], |found| found.is_verified = false), Step::Verify);
        assert_eq!(step(&[Part::LogEntries, Part::State], |_| {}), Step::CopyState);
    }

    #[test]
    fn a_valid_vote_is_given_up_only_for_a_replacement_that_can_succeed() {
        let identity = [Part::Identity];
        assert_eq!(step(&identity, |_| {}), Step::Stop);
        assert_eq!(
            step(&identity, |found| found.is_dispensable = false),
            Step::Wait(Obstacle::Needed)
        );
        assert_eq!(
            step(&identity, |found| found.disk.replacement_obstacle = Some(Obstacle::Disabled)),
            Step::Wait(Obstacle::Disabled)
        );
    }
}
