//! A running member repairs itself in place, and keeps its id and its vote.
//!
//! | Damaged | Repair |
//! |---|---|
//! | the state | install a snapshot from an intact leader |
//! | the snapshot | verify the state, then take a new snapshot |
//! | old entries | verify the state, take a new snapshot, and purge the entries |
//! | the log's files, or the identity | none: the node stops for a [replacement](super::replacement) |
//!
//! The state is verified first because it becomes the only copy on this member, and because a
//! snapshot may share its files. [`next_step`] makes the decision, and the task here performs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use balsa_raft_core::Index;
use balsa_raft_driver::FatalError;
use balsa_raft_net::Backoff;
use balsa_raft_storage::StorageError;
use tokio::time::Instant;

use super::replacement::{Obstacle, Replacement, has_room_for_snapshot};
use super::{DamageMonitor, Findings, PROBATION, Part, ScrubStatus, has_returned, last_repair};
use crate::directory::{LOG, SNAPSHOTS};
use crate::error::NodeError;
use crate::replica::{MAX_REPORT_AGE, ReplicaHandle};

const REMEDY: &str = "keep its data, and see docs/operations/disk-failures.md#damaged-data";

/// What a damaged member knows about itself and its cluster.
#[derive(Clone, Debug, Default)]
struct Situation {
    parts: BTreeSet<Part>,
    has_state_failed: bool,
    /// Whether a scrub has just read all data.
    is_verified: bool,
    is_sole_voter: bool,
    has_room_for_flush: bool,
    /// Whether another member leads, and can send a snapshot.
    has_intact_leader: bool,
    /// Whether the other voters are a healthy quorum, and have had the time to report damage too.
    is_dispensable: bool,
    disk: DiskFacts,
}

/// What the data directory allows.
#[derive(Clone, Copy, Debug, Default)]
struct DiskFacts {
    has_returned: bool,
    has_room_for_snapshot: bool,
    /// What would prevent a replacement.
    replacement_obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Ask the leader for a snapshot.
    CopyState,
    /// Scrub all data at full speed.
    Verify,
    /// Take a snapshot, and purge the log if that is damaged.
    RenewSnapshot,
    /// End the node.
    Stop,
    Wait(Obstacle),
}

fn next_step(situation: &Situation) -> Step {
    let Situation { has_state_failed, is_sole_voter, is_dispensable, disk, .. } = *situation;
    let has = |part| situation.parts.contains(&part);

    // A node that stops now does not start again, and its open files may be the last copy of the
    // data.
    if has(Part::LogFiles) {
        return if is_dispensable { Step::Stop } else { Step::Wait(Obstacle::Needed) };
    }
    if has(Part::Identity) && is_dispensable && disk.replacement_obstacle.is_none() {
        return Step::Stop;
    }
    // Nobody can send a snapshot, but a restart gets over a failed compaction.
    if has_state_failed && is_sole_voter {
        return Step::Stop;
    }

    if has(Part::State) {
        let obstacles = [
            (Obstacle::Returned, disk.has_returned),
            (Obstacle::NoIntactLeader, !situation.has_intact_leader),
            (Obstacle::NoRoom, !disk.has_room_for_snapshot),
        ];
        obstacles
            .into_iter()
            .find(|(_, holds)| *holds)
            .map_or(Step::CopyState, |(obstacle, _)| Step::Wait(obstacle))
    } else if !situation.is_verified {
        Step::Verify
    } else if has(Part::Snapshot) || has(Part::LogEntries) {
        // This does not wait if damage has returned: it burdens no other member, and a restart with
        // the damaged entries would cost the vote.
        if situation.has_room_for_flush {
            Step::RenewSnapshot
        } else {
            Step::Wait(Obstacle::NoRoom)
        }
    } else {
        Step::Wait(disk.replacement_obstacle.unwrap_or(Obstacle::Needed))
    }
}

/// One repair, from the first finding until the member is intact.
struct Repair<'a, R> {
    node: &'a ReplicaHandle<R>,
    replacement: Option<Arc<Replacement>>,
    last_step: Option<Step>,
    /// Since when the other voters have been a healthy quorum.
    dispensable_since: Option<Instant>,
    renewal: Renewal,
    /// Each failed renewal costs a scrub at full speed, so they become rare.
    renewal_backoff: Backoff,
}

/// How far [`Step::RenewSnapshot`] has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewal {
    NotBegun,
    /// The snapshot must cover this index.
    Applying(Index),
    Writing,
    /// A scrub checks the result. If the damage is still there, the next attempt begins at this
    /// time.
    Done(Instant),
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Repairs all damage that is found, until the node has ended.
    pub(crate) async fn repair_damage(self: Arc<Self>, replacement: Option<Replacement>) {
        let replacement = replacement.map(Arc::new);
        let repair_each = async {
            let mut findings = self.damage.findings.subscribe();
            let has_news = |found: &Findings| !found.parts.is_empty() || found.is_state_repaired;
            while findings.wait_for(has_news).await.is_ok() {
                Repair::new(&self, replacement.clone()).run().await;
            }
        };
        tokio::select! {
            biased;
            () = self.wait_until_ended() => {}
            () = repair_each => {}
        }
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.workers.with_core(|core| core.membership().all_voters().eq([self.member]))
    }
}

impl<'a, R: Send + 'static> Repair<'a, R> {
    fn new(node: &'a ReplicaHandle<R>, replacement: Option<Arc<Replacement>>) -> Repair<'a, R> {
        Repair {
            node,
            replacement,
            last_step: None,
            dispensable_since: None,
            renewal: Renewal::NotBegun,
            renewal_backoff: Backoff::new(node.election_timeout, PROBATION),
        }
    }

    async fn run(mut self) {
        let node = self.node;
        let mut findings = node.damage.findings.subscribe();
        let mut logged = None;
        while let Some(what) = node.damage() {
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
                () = node.sleep(node.election_timeout / 4) => {}
            }
        }
        self.finish().await;
    }

    /// Saves the findings, and reads what the directory allows. A disk that fails here allows
    /// nothing.
    async fn examine_disk(&self) -> DiskFacts {
        let monitor = Arc::clone(&self.node.damage);
        let replacement = self.replacement.clone();
        // The snapshot that is arriving has taken some of the room.
        let is_copying = self.last_step == Some(Step::CopyState);
        let examine = move || {
            // If this fails, the next process has to find the damage again.
            let _ = monitor.save();
            // The loss of this directory may be the damage, and every repair needs it.
            if monitor.data_dir.has(LOG).unwrap_or(false) {
                let _ = monitor.data_dir.part(SNAPSHOTS);
            }
            DiskFacts::read(&monitor, replacement.as_deref(), is_copying)
        };

        let unknown =
            DiskFacts { replacement_obstacle: Some(Obstacle::Unreadable), ..DiskFacts::default() };
        self.node.runtime.spawn_blocking(examine).await.unwrap_or(unknown)
    }

    fn situation(&mut self, disk: DiskFacts) -> Situation {
        let node = self.node;
        // Two members that find damage at the same moment must not each rely on the other.
        let since = self.dispensable_since.unwrap_or_else(Instant::now);
        self.dispensable_since = node.are_others_a_healthy_quorum().then_some(since);
        let is_dispensable =
            self.dispensable_since.is_some_and(|since| since.elapsed() >= MAX_REPORT_AGE);

        let firewall = (!node.dial_errors().is_empty()).then_some(Obstacle::Firewall);
        let findings = node.damage.findings.borrow().clone();
        Situation {
            parts: findings.parts.into_keys().collect(),
            has_state_failed: findings.has_state_failed,
            is_verified: findings.scrub == ScrubStatus::Complete,
            is_sole_voter: node.is_sole_voter(),
            has_room_for_flush: node.space().has_room_for_flush(),
            has_intact_leader: node.has_intact_leader(),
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
        let is_copying = step == Step::CopyState;
        node.workers.repair_state(is_copying);
        let is_follower = node.status().leader.is_some_and(|leader| leader != node.member);
        self.set_out_of_service(is_copying || (situation.has_state_failed && is_follower));
        match step {
            Step::Verify => self.verify(),
            Step::RenewSnapshot => self.renew_snapshot(situation.parts.contains(&Part::LogEntries)),
            Step::Stop => {
                let what = node.damage().unwrap_or_default();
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
        let status = self.node.status();
        self.renewal = match self.renewal {
            Renewal::Done(retry_at) if Instant::now() < retry_at => return,
            // The log store has begun a new segment by now, so no later entry is in a damaged one.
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

    fn set_out_of_service(&self, is_out: bool) {
        self.node
            .damage
            .is_out_of_service
            .send_if_modified(|was_out| std::mem::replace(was_out, is_out) != is_out);
    }

    async fn finish(self) {
        let monitor = Arc::clone(&self.node.damage);
        self.node.workers.repair_state(false);
        self.set_out_of_service(false);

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
            tracing::warn!("a whole scrub has found no damage: this member counts as intact again");
        }
    }
}

impl DiskFacts {
    /// This blocks.
    fn read(
        monitor: &DamageMonitor,
        replacement: Option<&Replacement>,
        is_copying: bool,
    ) -> DiskFacts {
        let DamageMonitor { data_dir, reserve, .. } = monitor;
        let Findings { found_at, refused_bytes, .. } = *monitor.findings.borrow();
        let has_room =
            || has_room_for_snapshot(data_dir.files(), *reserve, refused_bytes).unwrap_or(false);
        DiskFacts {
            has_returned: has_returned(last_repair(data_dir).unwrap_or_default(), found_at),
            has_room_for_snapshot: (is_copying && refused_bytes.is_none())
                || (monitor.has(Part::State) && has_room()),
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
            disk: DiskFacts { has_room_for_snapshot: true, ..DiskFacts::default() },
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
            step(&state, |found| found.disk.has_room_for_snapshot = false),
            Step::Wait(Obstacle::NoRoom)
        );
        assert_eq!(
            step(&state, |found| found.disk.has_returned = true),
            Step::Wait(Obstacle::Returned)
        );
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
