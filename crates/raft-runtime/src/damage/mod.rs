//! Detects and repairs damage to a member's data (docs/adr/0027-repairs.md).
//!
//! ```text
//!   a read, apply, the scrub ─┐             ┌─▶ the file `damaged`, which outlasts a restart
//!   a snapshot, a fetch ──────┼─▶ monitor ──┼─▶ the health monitor: its diagnosis, and who leads
//!   the start ────────────────┘             └─▶ repair ─▶ in place, or else the node stops
//!                                                         for a replacement
//! ```
//!
//! The [`DamageMonitor`] keeps at most one *finding* (a report of damage) for each [`Part`] of the
//! data. A finding is cleared when a snapshot has replaced that part, or when a complete pass of
//! the [`scrub`], the background check of all data, no longer finds damage there.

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
    Replacement, delete_replaced_member, has_replaced_member, peers_of_replaced_member,
};
pub(crate) use scrub::{FileLister, Scrub};

/// The name of the file that marks a member as damaged. It holds when the damage was first found,
/// and a description.
pub(crate) const DAMAGED: &str = "damaged";
/// The name of the file that holds the time at which the last repair finished.
const REPAIRED: &str = "repaired";

/// If new damage is found within this time after a repair, the disk is probably failing, and
/// another repair would not help.
const PROBATION: Duration = Duration::from_secs(24 * 3600);

/// The part of a member's data that is damaged, ordered from the least to the most serious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// The location is not known, as when the damage was found before a restart. The next scrub
    /// locates it.
    Unknown,
    /// The newest snapshot.
    Snapshot,
    /// The state machine's data.
    State,
    /// Some old log entries cannot be read. The running node still has its term, its vote and the
    /// terms of its entries in memory, and it can still append new entries.
    LogEntries,
    /// The files that identify the member and its cluster. The node reads them only at startup.
    Identity,
    /// The log's files are damaged as a whole, so new writes to the log may not survive a restart.
    LogFiles,
}

/// The damage that a member knows of.
#[derive(Clone, Debug, Default)]
struct Findings {
    /// What is wrong with each damaged part.
    parts: BTreeMap<Part, String>,
    /// The parts in which damage was reported since the current scrub pass began. When the pass is
    /// complete, the findings for all other parts are dropped.
    confirmed: BTreeSet<Part>,
    /// When the damage was first found, as time since the Unix epoch.
    found_at: Duration,
    /// Whether the damage has stopped the state machine from applying entries.
    has_state_failed: bool,
    /// Whether the repair has paused the state machine and is requesting a snapshot from the
    /// leader.
    is_copying_state: bool,
    /// Whether the state was repaired from a snapshot, but the repair is not recorded on disk yet.
    is_state_repaired: bool,
    /// Incremented whenever the scrub is restarted. Results from a pass with an older generation
    /// are ignored.
    scrub_generation: u64,
    scrub: ScrubStatus,
}

/// The progress of the full scrub that a repair runs to make sure that all damage has been found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScrubStatus {
    #[default]
    Needed,
    /// The scrub runs at full speed.
    Urgent,
    /// The full-speed pass has failed with an error. The next pass runs at the usual rate.
    Failed,
    Complete,
}

/// An event in the transfer of a snapshot from the leader to this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferEvent {
    /// Another chunk of the snapshot has arrived.
    Progress,
    /// The snapshot was rejected, because it does not fit on the disk.
    Refused,
}

/// Collects the reports of damage to this member's data.
pub(crate) struct DamageMonitor {
    findings: watch::Sender<Findings>,
    /// The latest event of a snapshot transfer. The repair task consumes it.
    transfer_event: Mutex<Option<TransferEvent>>,
    /// When the last repair was finished, in seconds since the Unix epoch; 0 if there was none.
    repaired_at_s: AtomicU64,
    data_dir: DataDir,
    environment: Environment,
    /// Whether `member.damaged` existed when the node started. That directory holds the data of the
    /// damaged member that this member replaces.
    pub has_replaced_member: bool,
}

impl DamageMonitor {
    /// Creates the monitor, and loads any damage that was recorded before the restart. This blocks.
    pub(crate) fn open(settings: &Settings) -> Result<DamageMonitor, StorageError> {
        let data_dir = settings.data_dir.clone();
        let mut findings = Findings::default();
        // The existence of the file marks the member as damaged, even if its contents are corrupt.
        if data_dir.has(DAMAGED)? {
            let found = unless_damaged(data_dir.read_metadata(DAMAGED))?;
            // If the recorded time is unreadable, use the current time. A default of zero would
            // make the damage look as if it had returned right after the last repair.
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

    /// Whether the member's state is too damaged to serve clients; see
    /// [`Condition::OutOfService`](crate::Condition::OutOfService).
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

    /// Records the progress or the rejection of a snapshot transfer from the leader.
    pub(crate) fn on_transfer_event(&self, event: TransferEvent) {
        *lock(&self.transfer_event) = Some(event);
    }

    /// Clears the findings for the snapshot and the state. Call this when a verified snapshot has
    /// been installed, which replaces both.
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
        // If the directory has been moved away, writing the file would recreate the directory with
        // nothing else in it. Skip the write in that case.
        if self.data_dir.has(DAMAGED)? || !self.data_dir.has(LOG)? {
            return Ok(());
        }
        self.data_dir.write_metadata(DAMAGED, &(findings.found_at.as_secs(), what))
    }

    /// Durably records that the member is intact again. If `is_repaired` is set, this also saves
    /// the current time as the time of the last repair. This blocks.
    fn save_recovery(&self, is_repaired: bool) -> Result<(), StorageError> {
        // Remove the damage marker before recording the repair. In the opposite order, a crash in
        // between would make the old damage look as if it had returned after the repair.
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

    /// Forgets any damage that the completed scrub did not find again. Damage can disappear by
    /// itself, for example when a compaction replaces the damaged file.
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

/// Reads when the last repair finished, as time since the Unix epoch. This blocks.
fn last_repair(data_dir: &DataDir) -> Result<Option<Duration>, StorageError> {
    Ok(unless_damaged(data_dir.read_metadata(REPAIRED))?.map(Duration::from_secs))
}

/// Whether damage was found within [`PROBATION`] of the last repair, which suggests a failing disk.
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
