//! Decides what a member does about damage. This module is pure: it takes [events](Event), the time
//! and the member's [`Situation`], and its [`Phase`] says what must be happening now.
//!
//! ```text
//!             a finding             damage    ┌─▶ Copying ────────────────────┐
//!   Intact ──▶ Suspected ──▶ Verifying ──▶ Diagnosed ─▶ Applying ─▶ Snapshotting ─┤
//!     ▲          ▲  ▲  an error │ │           │ └─▶ Stopped                       │
//!     │          │  └───────────┘ │           │ it waits, and verifies again      │
//!     │          └────────────────│───────────┴───────────────────────────────────┘
//!     └──── Recording ◀───────────┘ no damage
//! ```
//!
//! | Damaged | Repair |
//! |---|---|
//! | the state | install a snapshot from an intact leader |
//! | the snapshot | take a new snapshot |
//! | old entries | take a new snapshot, and purge the entries |
//! | the identity | none: the node stops for a [replacement](super::replacement) |
//! | the log's files | the log worker restores them; if it cannot, the node stops for a replacement |
//!
//! A finding is verified before anything is repaired, by a pass of the [scrub](super::scrub) at full
//! speed. A read may have failed only once, and the damaged file may be gone. Moreover, a new
//! snapshot makes the state the member's only source of the data, so the state must be intact.
//!
//! Lost log files take precedence over everything else, and lead to [`Phase::Suspended`] from any
//! phase.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::Index;
use balsa_raft_net::Backoff;
use tokio::time::Instant;

use super::file_check::LOG_INTERVAL;
use super::replacement::Obstacle;
use super::{PROBATION, Part};
use crate::health::MAX_REPORT_AGE;

/// The longest backoff before a step is repeated.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Before it verifies known damage again, a member also pauses for this many times as long as the
/// last pass took. A large store is then not read at full speed all the time.
const PAUSE_PER_PASS: u32 = 10;

/// The timeout for fetching a snapshot from the leader to repair the state, in election timeouts.
///
/// If the transfer makes no progress for this long, the member gives up and serves clients for the
/// same length of time before it retries. The timeout doubles with each failure, because the leader
/// may simply need longer to take its snapshot.
const COPY_TIMEOUTS: u32 = 30;
const MAX_COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// Stopping is final, so a member stops only after further attempts to restore its log have failed.
const MIN_SUSPENSION: Duration = LOG_INTERVAL.saturating_mul(3);

/// What a member knows about damage to its data, and how far it has come in repairing it.
#[derive(Debug)]
pub(super) struct DamageState {
    phase: Phase,
    incident: Incident,
    election_timeout: Duration,
    /// The number of the latest verification.
    pass: u64,
    /// How long the last verification that has ended took.
    pass_duration: Duration,
    /// When a verification last found nothing wrong with a state that was reported as damaged.
    state_cleared_at: Option<Instant>,
    /// Whether the log worker waits for its files, because of damage or of any other error.
    is_log_suspended: bool,
}

/// What lasts from the first finding until the member is intact again.
#[derive(Debug)]
struct Incident {
    findings: BTreeMap<Part, Finding>,
    /// When the first of the findings was made, as time since the Unix epoch.
    found_at: Duration,
    /// Whether the damage has stopped the state machine from applying entries.
    has_state_failed: bool,
    /// The most expensive repair so far.
    repair: Option<Repair>,
    backoff: Backoff,
    copy_timeouts: Backoff,
    /// Why the last copy was given up, and when the next one may begin.
    failed_copy: Option<(Obstacle, Instant)>,
    /// Since when the other voters have been a healthy quorum; `None` while they are not one.
    dispensable_since: Option<Instant>,
}

#[derive(Debug)]
struct Finding {
    what: String,
    /// The latest verification when the damage was last reported.
    pass: u64,
}

/// What a member is doing about damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Intact,
    /// The findings will be verified at this time.
    Suspected {
        until: Instant,
    },
    /// The scrub reads all data at full speed.
    Verifying {
        since: Instant,
    },
    /// The damage is real. Unless a repair can begin, it is verified again at `until`.
    Diagnosed {
        until: Instant,
    },
    /// The state machine is paused, and the member asks the leader for a snapshot. It serves no
    /// clients meanwhile, so it gives up at `until`, which each sign of progress postpones.
    Copying {
        until: Instant,
        timeout: Duration,
    },
    /// The member waits until it has applied this index, so that a new snapshot will cover it.
    Applying(Index),
    Snapshotting,
    /// No damage is left, which will be recorded on disk at this time.
    Recording {
        until: Instant,
    },
    /// The log's files are lost, so the member neither votes nor acknowledges.
    Suspended {
        since: Instant,
    },
    /// The node was told to end.
    Stopped,
}

/// Something that the node has observed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event<'a> {
    /// Damage was found at this time since the Unix epoch.
    Found(Part, &'a str, Duration),
    /// Like `Found`, for a state that is too damaged to apply entries.
    StateFailed(&'a str, Duration),
    /// The files of [`Part::Identity`] have passed their check.
    IdentityIntact,
    /// The log worker cannot restore its files. If the reason is damage, its finding follows.
    LogSuspended,
    LogResumed,
    /// Lost files of the log were written again.
    LogRestored,
    /// The verification with this number has read all data.
    Verified(u64),
    /// The verification with this number has ended, but an error has kept it from reading all data.
    VerificationFailed(u64),
    /// Another chunk of the leader's snapshot has arrived.
    TransferProgressed,
    /// The leader's snapshot does not fit on the disk.
    TransferRefused,
    /// A verified snapshot has replaced the state and the newest snapshot.
    SnapshotInstalled,
    /// [`Command::Record`] has succeeded.
    Recorded,
}

/// What a member knows about itself and its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Situation {
    pub is_sole_voter: bool,
    /// Whether the other voters form a healthy quorum.
    pub is_dispensable: bool,
    /// What keeps the member from copying the leader's state, if anything.
    pub copy_obstacle: Option<Obstacle>,
    /// What keeps the member from being replaced, if anything.
    pub replacement_obstacle: Option<Obstacle>,
    pub has_room_for_flush: bool,
    pub is_installing: bool,
    pub takes_snapshot: bool,
    /// The index of the newest snapshot.
    pub snapshot: Index,
    pub applied: Index,
    pub last: Index,
}

/// What the node must do once. Verifying and copying instead last as long as their phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// Take a new snapshot, and purge the log up to this index.
    RenewSnapshot(Index),
    /// Record on disk that the member is intact, and whether that took a repair.
    Record(Option<Repair>),
    /// Tell the operator why no repair can begin.
    Wait(Obstacle),
    /// End the node, because its state has failed and no other member could send a snapshot.
    Fail,
    /// End the node, so that the member can be replaced.
    Retire,
}

/// How a member was repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repair {
    /// From its own data, or by a snapshot that it needed anyway.
    Local,
    /// With a copy of the leader's state, which it may request only once within [`PROBATION`].
    Copied,
}

impl DamageState {
    pub(super) fn new(election_timeout: Duration) -> DamageState {
        DamageState {
            phase: Phase::Intact,
            incident: Incident::new(election_timeout),
            election_timeout,
            pass: 0,
            pass_duration: Duration::ZERO,
            state_cleared_at: None,
            is_log_suspended: false,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.incident.findings.contains_key(&part)
    }

    /// The descriptions of the findings, from the least to the most serious.
    pub(super) fn findings(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.incident.findings.values().map(|finding| finding.what.as_str())
    }

    /// When the damage was first found, as time since the Unix epoch.
    pub(super) fn found_at(&self) -> Duration {
        self.incident.found_at
    }

    pub(super) fn has_state_failed(&self) -> bool {
        self.incident.has_state_failed
    }

    pub(super) fn is_log_suspended(&self) -> bool {
        self.is_log_suspended
    }

    /// The number of the verification that the scrub must run now, if any.
    pub(super) fn verification(&self) -> Option<u64> {
        matches!(self.phase, Phase::Verifying { .. }).then_some(self.pass)
    }

    pub(super) fn handle(&mut self, event: Event<'_>, now: Instant) {
        match (event, self.phase) {
            (Event::Found(part, what, at), _) => self.on_found(part, what, at, now),
            (Event::StateFailed(what, at), _) => {
                self.on_found(Part::State, what, at, now);
                self.incident.has_state_failed = true;
            }
            (Event::IdentityIntact, _) => {
                if self.incident.findings.remove(&Part::Identity).is_some() && self.is_clean() {
                    self.reassess(now);
                }
            }
            (Event::LogSuspended, _) => self.is_log_suspended = true,
            (Event::LogResumed, _) => {
                self.is_log_suspended = false;
                if self.incident.findings.remove(&Part::LogFiles).is_some() {
                    self.reassess(now);
                }
            }
            (Event::LogRestored, _) => {
                self.incident.repaired(Repair::Local);
                if self.is_clean() {
                    self.reassess(now);
                }
            }
            (Event::Verified(pass), Phase::Verifying { since }) if pass == self.pass => {
                self.on_verified(since, now);
            }
            (Event::VerificationFailed(pass), Phase::Verifying { since }) if pass == self.pass => {
                balsa_raft_core::planted!(GivesUpVerification, return self.phase = Phase::Stopped);
                let pause = self.incident.backoff.next_delay().max(now - since);
                self.phase = Phase::Suspected { until: now + pause };
            }
            (Event::TransferProgressed, Phase::Copying { timeout, .. }) => {
                self.phase = Phase::Copying { until: now + timeout, timeout };
            }
            (Event::TransferRefused, Phase::Copying { timeout, .. }) => {
                self.give_up_copy(Obstacle::NoRoom, timeout, now);
            }
            (Event::SnapshotInstalled, _) => self.on_snapshot_installed(now),
            (Event::Recorded, Phase::Recording { .. }) => {
                self.incident = Incident::new(self.election_timeout);
                self.phase = Phase::Intact;
            }
            // More damage was found while the end of the earlier damage was being recorded.
            (Event::Recorded, _) => self.incident.repair = None,
            // These belong to a phase that has ended.
            (Event::Verified(_) | Event::VerificationFailed(_), _) => {}
            (Event::TransferProgressed | Event::TransferRefused, _) => {}
        }
    }

    /// Takes the next step, if one is due. Call this several times per election timeout, unless the
    /// member is intact.
    pub(super) fn tick(&mut self, situation: &Situation, now: Instant) -> Option<Command> {
        let since = self.incident.dispensable_since.unwrap_or(now);
        self.incident.dispensable_since = situation.is_dispensable.then_some(since);

        match self.phase {
            Phase::Intact | Phase::Stopped => None,
            // The node could not restart, and its open files may be the last copy of the data. So
            // it stops only if the cluster can do without it.
            Phase::Suspended { since } if now < since + MIN_SUSPENSION => None,
            Phase::Suspended { .. } if !self.is_dispensable(now) => {
                Some(Command::Wait(Obstacle::Needed))
            }
            Phase::Suspended { .. } => match situation.replacement_obstacle {
                Some(obstacle @ Obstacle::NoCredential) => Some(Command::Wait(obstacle)),
                _ => self.stop(Command::Retire),
            },
            // A restart may help if the state has failed in a compaction.
            _ if self.has_state_failed() && situation.is_sole_voter => self.stop(Command::Fail),
            Phase::Suspected { .. } | Phase::Verifying { .. } if self.has_state_failed() => {
                self.diagnose(now);
                self.begin_repair(situation, now)
            }
            Phase::Suspected { until } => {
                if now >= until {
                    self.verify(now);
                }
                None
            }
            Phase::Verifying { .. } => None,
            Phase::Diagnosed { until } => {
                let command = self.begin_repair(situation, now);
                if matches!(command, Some(Command::Wait(_))) && now >= until && self.may_vanish() {
                    self.verify(now);
                }
                command
            }
            Phase::Copying { until, timeout } => {
                if situation.is_installing {
                    self.handle(Event::TransferProgressed, now);
                } else if situation.copy_obstacle == Some(Obstacle::NoIntactLeader) {
                    self.diagnose(now);
                } else if now >= until {
                    self.give_up_copy(Obstacle::NoSnapshot, timeout, now);
                }
                None
            }
            Phase::Applying(index) if situation.applied < index.min(situation.last) => None,
            Phase::Applying(index) => {
                self.phase = Phase::Snapshotting;
                let purges_log = self.has(Part::LogEntries);
                Some(Command::RenewSnapshot(if purges_log { index } else { Index::ZERO }))
            }
            Phase::Snapshotting if situation.takes_snapshot => None,
            Phase::Snapshotting => {
                // Only a verification shows whether the attempt has succeeded.
                let is_retry = self.incident.repair.is_some();
                self.incident.repaired(Repair::Local);
                self.phase =
                    Phase::Suspected { until: if is_retry { self.next_pass(now) } else { now } };
                None
            }
            Phase::Recording { until } if now < until => None,
            Phase::Recording { .. } => {
                self.phase = Phase::Recording { until: now + self.incident.backoff.next_delay() };
                Some(Command::Record(self.incident.repair))
            }
        }
    }

    fn on_found(&mut self, part: Part, what: &str, at: Duration, now: Instant) {
        if self.is_clean() {
            self.incident.found_at = at;
        }
        let is_new = !self.has(part);
        let new = || Finding { what: what.to_owned(), pass: 0 };
        self.incident.findings.entry(part).or_insert_with(new).pass = self.pass;

        // The scrub cannot see every kind of damage. If the state is reported again soon after it
        // has passed a verification, the reports count for more.
        let has_recurred = self.state_cleared_at.is_some_and(|at| now - at < PROBATION);
        match (self.phase, part) {
            (Phase::Suspended { .. } | Phase::Stopped, _) => {}
            (_, Part::LogFiles) => self.phase = Phase::Suspended { since: now },
            // Nothing else can be repaired before the state is, so the rest of the pass can wait.
            (Phase::Verifying { since }, Part::State) => {
                self.pass_duration = now - since;
                self.diagnose(now);
            }
            (Phase::Verifying { .. } | Phase::Copying { .. }, _) => {}
            _ if !is_new => {}
            (_, Part::State) if has_recurred => self.diagnose(now),
            _ => self.phase = Phase::Suspected { until: now },
        }
    }

    /// Ends the findings that the verification has not made again.
    fn on_verified(&mut self, since: Instant, now: Instant) {
        self.pass_duration = now - since;
        if self.has_state_failed() {
            return self.diagnose(now);
        }
        if self.has(Part::State) {
            self.state_cleared_at = Some(now);
        }

        self.incident.findings.retain(|_, finding| finding.pass == self.pass);
        if self.is_clean() { self.reassess(now) } else { self.diagnose(now) }
    }

    fn on_snapshot_installed(&mut self, now: Instant) {
        let incident = &mut self.incident;
        let before = incident.findings.len();
        incident.findings.retain(|part, _| *part > Part::State);
        incident.has_state_failed = false;
        self.state_cleared_at = None;
        if incident.findings.len() == before {
            return;
        }

        let was_requested =
            matches!(self.phase, Phase::Copying { .. }) || incident.failed_copy.take().is_some();
        incident.repaired(if was_requested { Repair::Copied } else { Repair::Local });
        self.reassess(now);
    }

    /// Begins the repair of diagnosed damage, or says why it must wait.
    fn begin_repair(&mut self, situation: &Situation, now: Instant) -> Option<Command> {
        let can_retire = self.is_dispensable(now) && situation.replacement_obstacle.is_none();
        if self.has(Part::Identity) && can_retire {
            return self.stop(Command::Retire);
        }

        if self.has(Part::State) {
            let pause = self.incident.failed_copy.filter(|(_, until)| now < *until);
            if let Some(obstacle) = situation.copy_obstacle.or(pause.map(|(why, _)| why)) {
                return Some(Command::Wait(obstacle));
            }
            let timeout = self.incident.copy_timeouts.next_delay();
            self.phase = Phase::Copying { until: now + timeout, timeout };
        } else if self.has(Part::Snapshot) || self.has(Part::LogEntries) {
            if !situation.has_room_for_flush {
                return Some(Command::Wait(Obstacle::NoRoom));
            }
            // The log store has switched to a new segment since the damage was found. Purging up to
            // the current last entry therefore removes all damaged segments.
            let index =
                if self.has(Part::LogEntries) { situation.last } else { situation.snapshot };
            self.phase = Phase::Applying(index);
        } else {
            return Some(Command::Wait(situation.replacement_obstacle.unwrap_or(Obstacle::Needed)));
        }
        None
    }

    /// Giving up lets the member serve its clients for a while. A failed state cannot do that, so
    /// it keeps asking.
    fn give_up_copy(&mut self, why: Obstacle, pause: Duration, now: Instant) {
        if !self.has_state_failed() {
            self.incident.failed_copy = Some((why, now + pause));
            self.diagnose(now);
        }
    }

    /// Moves on after findings have ended.
    fn reassess(&mut self, now: Instant) {
        if self.phase == Phase::Stopped || self.has(Part::LogFiles) {
            return;
        }
        self.incident.backoff.reset();
        self.phase = if self.is_clean() {
            Phase::Recording { until: now }
        } else {
            Phase::Suspected { until: now }
        };
    }

    fn verify(&mut self, now: Instant) {
        self.pass += 1;
        self.phase = Phase::Verifying { since: now };
    }

    fn diagnose(&mut self, now: Instant) {
        self.phase = Phase::Diagnosed { until: self.next_pass(now) };
    }

    fn stop(&mut self, command: Command) -> Option<Command> {
        self.phase = Phase::Stopped;
        Some(command)
    }

    fn next_pass(&mut self, now: Instant) -> Instant {
        now + self.incident.backoff.next_delay().max(self.pass_duration * PAUSE_PER_PASS)
    }

    fn is_clean(&self) -> bool {
        self.incident.findings.is_empty()
    }

    /// Whether another verification could end a finding. The identity is checked all the time.
    fn may_vanish(&self) -> bool {
        let mut parts = self.incident.findings.keys();
        !self.has_state_failed() && parts.any(|part| *part != Part::Identity)
    }

    /// The other members must have had time to report damage of their own. Otherwise two members
    /// that find damage at the same moment could both stop, each relying on the other.
    fn is_dispensable(&self, now: Instant) -> bool {
        self.incident.dispensable_since.is_some_and(|since| now - since >= MAX_REPORT_AGE)
    }
}

impl Incident {
    fn new(election_timeout: Duration) -> Incident {
        Incident {
            findings: BTreeMap::new(),
            found_at: Duration::ZERO,
            has_state_failed: false,
            repair: None,
            backoff: Backoff::new(election_timeout, MAX_BACKOFF),
            copy_timeouts: Backoff::new(election_timeout * COPY_TIMEOUTS, MAX_COPY_TIMEOUT),
            failed_copy: None,
            dispensable_since: None,
        }
    }

    fn repaired(&mut self, repair: Repair) {
        self.repair = self.repair.max(Some(repair));
    }
}
