//! What a member does about damage to its data (docs/adr/0027-repairs.md).
//!
//! ```text
//!   a read, apply, the scrub ─┐             ┌─▶ the file `damaged`, which outlasts a restart
//!   a snapshot, a fetch ──────┼─▶ monitor ──┼─▶ the health monitor: its diagnosis, and who leads
//!   the start ────────────────┘             └─▶ repair ─▶ in place, or else the node stops
//!                                                         for a replacement
//! ```
//!
//! The monitor keeps one finding for each [`Part`]. A finding ends when a snapshot has replaced the
//! part, or when a whole scrub no longer finds damage in it.

mod repair;
mod replacement;
mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use balsa_panics::lock;
use balsa_raft_storage::StorageError;

use crate::directory::{DataDir, LOG};
use crate::environment::{Environment, watch};
use crate::settings::Settings;

pub(crate) use repair::Repairer;
pub use replacement::ReplacementOutcome;
pub(crate) use replacement::{
    Replacement, delete_replaced_member, has_replaced_member, has_room_for_copy, is_movable,
    peers_of_replaced_member,
};
pub(crate) use scrub::{FileLister, Scrub};

/// This file has the time and the description of the first finding.
pub(crate) const DAMAGED: &str = "damaged";
/// This file has the time at which the last repair was finished.
const REPAIRED: &str = "repaired";

/// Damage that returns within this time suggests a failing disk, which no repair cures.
const PROBATION: Duration = Duration::from_secs(24 * 3600);

/// Where damage is, from the least to the most serious place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// An earlier process has found the damage. A scrub shows where it is now.
    Unknown,
    /// The newest snapshot.
    Snapshot,
    /// The state.
    State,
    /// Old entries cannot be read. The running node still knows its term, its vote and the shape of
    /// its log, and new entries still reach the disk.
    LogEntries,
    /// The files that name the member and its cluster. Only a start needs them.
    Identity,
    /// What the node writes to its log may not last.
    LogFiles,
}

/// The damage that a member knows of.
#[derive(Clone, Debug, Default)]
struct Findings {
    /// What is wrong with each damaged part.
    parts: BTreeMap<Part, String>,
    /// The parts that were reported since the current scrub began.
    confirmed: BTreeSet<Part>,
    /// When the first of them was found, since the Unix epoch.
    found_at: Duration,
    /// Whether the state machine applies no entries.
    has_state_failed: bool,
    /// Whether the repair has paused the state machine, and asks the leader for a snapshot.
    is_copying_state: bool,
    /// Whether a snapshot has replaced a damaged state, which is not recorded yet.
    is_state_repaired: bool,
    /// How often the scrub was told to begin again. What an older pass finds is outdated.
    scrub_generation: u64,
    scrub: ScrubStatus,
}

/// Whether the findings are known to be all the damage that there is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScrubStatus {
    #[default]
    Needed,
    /// The scrub runs at full speed.
    Urgent,
    /// An error has spoiled that pass. The next one runs at the usual rate.
    Failed,
    Complete,
}

/// What has happened to a snapshot from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferEvent {
    /// More of it has arrived.
    Progress,
    /// It does not fit on the disk.
    Refused,
}

/// Knows whether this member is damaged.
pub(crate) struct DamageMonitor {
    findings: watch::Sender<Findings>,
    /// The latest one, until the repair takes it.
    transfer_event: Mutex<Option<TransferEvent>>,
    /// When the last repair was finished, in seconds since the Unix epoch; 0 if there was none.
    repaired_at_s: AtomicU64,
    data_dir: DataDir,
    environment: Environment,
    /// Whether the directory of a member that this one has replaced was still there at the start.
    pub has_replaced_member: bool,
}

impl DamageMonitor {
    /// Reads what an earlier process has found. This blocks.
    pub(crate) fn open(settings: &Settings) -> Result<DamageMonitor, StorageError> {
        let data_dir = settings.data_dir.clone();
        let mut findings = Findings::default();
        // The file marks the member as damaged even if it is damaged itself.
        if data_dir.has(DAMAGED)? {
            let found = unless_damaged(data_dir.read_metadata(DAMAGED))?;
            // An earlier time would make the damage seem to have returned soon after a repair.
            let now = unix_time(&settings.runtime.environment).as_secs();
            let (seconds, what) = found.unwrap_or((now, format!("the file {DAMAGED} is corrupt")));
            findings.found_at = Duration::from_secs(seconds);
            findings.parts.insert(Part::Unknown, what);
        }

        Ok(DamageMonitor {
            findings: watch::Sender::new(findings),
            transfer_event: Mutex::new(None),
            repaired_at_s: AtomicU64::new(last_repair(&data_dir)?.unwrap_or_default().as_secs()),
            has_replaced_member: has_replaced_member(&data_dir),
            environment: settings.runtime.environment.clone(),
            data_dir,
        })
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.findings.borrow().parts.is_empty()
    }

    /// Whether this part is known to be damaged.
    pub(crate) fn has(&self, part: Part) -> bool {
        self.findings.borrow().parts.contains_key(&part)
    }

    /// The description of the most serious finding.
    pub(crate) fn worst(&self) -> Option<String> {
        self.findings.borrow().worst().cloned()
    }

    /// Whether the state is damaged, or may be.
    pub(crate) fn is_state_suspect(&self) -> bool {
        self.has(Part::State) || self.has(Part::Unknown)
    }

    /// See [`Condition::OutOfService`](crate::Condition::OutOfService).
    pub(crate) fn is_out_of_service(&self, has_other_leader: bool) -> bool {
        let findings = self.findings.borrow();
        findings.is_copying_state || (findings.has_state_failed && has_other_leader)
    }

    pub(crate) fn repaired_at_s(&self) -> u64 {
        self.repaired_at_s.load(Ordering::Relaxed)
    }

    /// Records a finding. This does not block.
    pub(crate) fn report(&self, part: Part, what: &str) {
        let now = unix_time(&self.environment);
        self.findings.send_modify(|findings| findings.add(part, what, now));
    }

    /// Records that the state is too damaged to apply entries.
    pub(crate) fn report_failed_state(&self, what: &str) {
        let now = unix_time(&self.environment);
        self.findings.send_modify(|findings| {
            findings.add(Part::State, what, now);
            findings.has_state_failed = true;
        });
    }

    /// Records how the transfer of the leader's snapshot goes.
    pub(crate) fn on_transfer_event(&self, event: TransferEvent) {
        *lock(&self.transfer_event) = Some(event);
    }

    /// Records that a verified snapshot has become the newest one, and has replaced the state.
    pub(crate) fn on_snapshot_installed(&self) {
        self.findings.send_modify(|findings| {
            let before = findings.parts.len();
            findings.parts.retain(|part, _| *part > Part::State);
            findings.has_state_failed = false;
            if findings.parts.len() < before {
                findings.is_state_repaired = true;
                findings.restart_scrub(ScrubStatus::Needed);
            }
        });
    }

    /// Durably records the findings, if there are any. This blocks.
    pub(crate) fn save(&self) -> Result<(), StorageError> {
        let findings = self.findings.borrow().clone();
        let Some(what) = findings.worst() else { return Ok(()) };
        // The directory may have been moved away, and must not come back with only this file.
        if self.data_dir.has(DAMAGED)? || !self.data_dir.has(LOG)? {
            return Ok(());
        }
        self.data_dir.write_metadata(DAMAGED, &(findings.found_at.as_secs(), what))
    }

    /// Durably records that the member is intact again. This blocks.
    fn save_recovery(&self, is_repaired: bool) -> Result<(), StorageError> {
        // In the other order, a crash would make the old finding look like one that has returned.
        self.data_dir.remove_metadata(DAMAGED)?;
        if is_repaired {
            let now = unix_time(&self.environment);
            self.repaired_at_s.store(now.as_secs(), Ordering::Relaxed);
            record_repair(&self.data_dir, now)?;
        }
        Ok(())
    }
}

impl Findings {
    fn add(&mut self, part: Part, what: &str, now: Duration) {
        if self.parts.is_empty() {
            self.found_at = now;
            self.scrub = ScrubStatus::Needed;
        }
        if !self.parts.contains_key(&part) && self.scrub == ScrubStatus::Complete {
            self.scrub = ScrubStatus::Needed;
        }
        self.confirmed.insert(part);
        self.parts.entry(part).or_insert_with(|| what.to_owned());
    }

    /// The description of the most serious finding.
    fn worst(&self) -> Option<&String> {
        self.parts.values().next_back()
    }

    fn restart_scrub(&mut self, status: ScrubStatus) {
        self.scrub_generation += 1;
        self.scrub = status;
    }

    fn on_scrub_failed(&mut self) {
        if self.scrub == ScrubStatus::Urgent {
            self.scrub = ScrubStatus::Failed;
        }
    }

    /// Forgets what a whole scrub has not confirmed. A compaction may have replaced the file.
    fn on_scrub_complete(&mut self) {
        if self.has_state_failed {
            self.confirmed.insert(Part::State);
        }
        self.parts.retain(|part, _| self.confirmed.contains(part));
        if self.scrub != ScrubStatus::Needed {
            self.scrub = ScrubStatus::Complete;
        }
    }
}

fn record_repair(data_dir: &DataDir, now: Duration) -> Result<(), StorageError> {
    data_dir.write_metadata(REPAIRED, &now.as_secs())
}

/// When the last repair was finished, since the Unix epoch. This blocks.
fn last_repair(data_dir: &DataDir) -> Result<Option<Duration>, StorageError> {
    Ok(unless_damaged(data_dir.read_metadata(REPAIRED))?.map(Duration::from_secs))
}

/// Whether damage was found so soon after a repair that the operator must check the disk.
fn has_returned(repaired_at: Option<Duration>, found_at: Duration) -> bool {
    repaired_at.is_some_and(|at| found_at.saturating_sub(at) < PROBATION)
}

pub(crate) fn unless_damaged<T>(
    read: Result<Option<T>, StorageError>,
) -> Result<Option<T>, StorageError> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read,
    }
}

fn unix_time(environment: &Environment) -> Duration {
    environment.system_time().duration_since(UNIX_EPOCH).unwrap_or_default()
}
