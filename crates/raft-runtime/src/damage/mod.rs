//! Detects and repairs damage to a member's data (docs/adr/0027-repairs.md).
//!
//! ```text
//!   a read, apply, a snapshot ─┐             ┌─▶ the file `damaged`, which outlasts a restart
//!   the scrub, the file check ─┼─▶ monitor ──┼─▶ the health monitor: its diagnosis, and who leads
//!   the start, the log worker ─┘             └─▶ repair ─▶ in place, or else the node stops
//!                                                          for a replacement
//! ```
//!
//! The [`DamageMonitor`] keeps at most one *finding* (a report of damage) for each [`Part`] of the
//! data. It passes each report to a pure state [`machine`], which decides what the [`scrub`] and
//! the [`repair`] task do next, and when a finding ends.

mod file_check;
mod machine;
mod repair;
mod replacement;
mod scrub;

use std::mem::discriminant;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use balsa_raft_driver::queues::Notice;
use balsa_raft_storage::StorageError;
use tokio::time::Instant;

use crate::directory::{DAMAGED, DataDir, unless_damaged};
use crate::environment::{Environment, watch};
use crate::opened_directory::OpenedDirectory;
use crate::settings::Settings;
use machine::{Command, DamageState, Event, Phase, Repair, Situation};

pub(crate) use file_check::FileLister;
pub(crate) use repair::Repairer;
pub use replacement::ReplacementOutcome;
pub(crate) use replacement::{
    Replacement, delete_replaced_member, has_replaced_member, peers_of_replaced_member,
};
pub(crate) use scrub::Scrub;

/// The name of the file that holds the time of the last repair that has burdened other members: a
/// copy of the leader's state, or a replacement.
const REPAIRED: &str = "repaired";
/// The name of the file that holds the time of the last other repair. Only a metric depends on it.
const REPAIRED_LOCALLY: &str = "repaired-locally";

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
    /// A restart would not find the log's files, and the log worker cannot restore them.
    LogFiles,
}

/// Collects the reports of damage to this member's data.
pub(crate) struct DamageMonitor {
    /// Its receivers are woken when another kind of phase begins.
    state: watch::Sender<DamageState>,
    /// When the last repair was finished, in seconds since the Unix epoch; 0 if there was none.
    repaired_at_s: AtomicU64,
    data_dir: DataDir,
    pub directory: OpenedDirectory,
    environment: Environment,
    /// Whether `member.damaged` existed when the node started. That directory holds the data of the
    /// damaged member that this member replaces.
    pub has_replaced_member: bool,
}

impl DamageMonitor {
    /// Creates the monitor, and loads any damage that was recorded before the restart. This blocks.
    pub(crate) fn open(settings: &Settings) -> Result<DamageMonitor, StorageError> {
        let data_dir = settings.data_dir.clone();
        let repaired_at_s = last_repair(&data_dir)?.unwrap_or_default().as_secs();
        let locally_at_s = unless_damaged(data_dir.read_metadata(REPAIRED_LOCALLY))?;
        let monitor = DamageMonitor {
            state: watch::Sender::new(DamageState::new(settings.raft.election_timeout)),
            repaired_at_s: AtomicU64::new(repaired_at_s.max(locally_at_s.unwrap_or(0))),
            has_replaced_member: has_replaced_member(&data_dir),
            environment: settings.runtime.environment.clone(),
            directory: OpenedDirectory::new(&data_dir)?,
            data_dir,
        };

        // The existence of the file marks the member as damaged, even if its contents are corrupt.
        if monitor.data_dir.has(DAMAGED)? {
            let found = unless_damaged(monitor.data_dir.read_metadata(DAMAGED))?;
            // If the recorded time is unreadable, use the current time. A default of zero would
            // make the damage look as if it had returned right after the last repair.
            let now = unix_time(&monitor.environment).as_secs();
            let (seconds, what) = found.unwrap_or((now, format!("the file {DAMAGED} is corrupt")));
            monitor.handle(Event::Found(Part::Unknown, &what, Duration::from_secs(seconds)));
        }
        Ok(monitor)
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.state.borrow().findings().next().is_some()
    }

    /// Whether the log takes no writes, because a restart would not find its files.
    pub(crate) fn is_log_suspended(&self) -> bool {
        self.state.borrow().is_log_suspended()
    }

    /// Whether this part is known to be damaged.
    pub(crate) fn has(&self, part: Part) -> bool {
        self.state.borrow().has(part)
    }

    /// The description of the most serious finding.
    pub(crate) fn worst(&self) -> Option<String> {
        self.state.borrow().findings().next_back().map(str::to_owned)
    }

    /// When the current damage was first found, as time since the Unix epoch.
    pub(crate) fn found_at(&self) -> Duration {
        self.state.borrow().found_at()
    }

    /// Whether the state is damaged, or may be.
    pub(crate) fn is_state_suspect(&self) -> bool {
        self.has(Part::State) || self.has(Part::Unknown)
    }

    /// Whether the member's state is too damaged to serve clients; see
    /// [`Condition::OutOfService`](crate::Condition::OutOfService).
    pub(crate) fn is_out_of_service(&self, has_other_leader: bool) -> bool {
        let state = self.state.borrow();
        matches!(state.phase(), Phase::Copying { .. })
            || (state.has_state_failed() && has_other_leader)
    }

    pub(crate) fn repaired_at_s(&self) -> u64 {
        self.repaired_at_s.load(Ordering::Relaxed)
    }

    /// Records a finding. This does not block.
    pub(crate) fn report(&self, part: Part, what: &str) {
        self.handle(Event::Found(part, what, unix_time(&self.environment)));
    }

    /// Records that the state is too damaged to apply entries.
    pub(crate) fn report_failed_state(&self, what: &str) {
        self.handle(Event::StateFailed(what, unix_time(&self.environment)));
    }

    /// Ends the findings for the snapshot and the state. Call this when a verified snapshot has
    /// been installed, which replaces both.
    pub(crate) fn on_snapshot_installed(&self) {
        self.handle(Event::SnapshotInstalled);
    }

    /// Takes from a worker's notice whatever concerns damage.
    pub(crate) fn notice(&self, notice: &Notice) {
        match notice {
            Notice::StateFailed(error) => self.report_failed_state(&error.without_advice()),
            Notice::SnapshotFailed(error @ StorageError::Corrupt { .. }) => {
                self.report(Part::State, &error.without_advice());
            }
            Notice::SnapshotDamaged(error) => self.report(Part::Snapshot, &error.without_advice()),
            Notice::LogDamaged(error) => self.report(Part::LogEntries, &error.without_advice()),
            Notice::LogSuspended(error) => {
                self.handle(Event::LogSuspended);
                if let Some(what) = error.damage() {
                    self.report(Part::LogFiles, &what);
                }
            }
            Notice::LogResumed { restored } => {
                if restored.is_some() {
                    self.handle(Event::LogRestored);
                }
                self.handle(Event::LogResumed);
            }
            Notice::SnapshotOffered { fits: false } => self.handle(Event::TransferRefused),
            Notice::SnapshotChunkStored => self.handle(Event::TransferProgressed),
            Notice::SnapshotInstalled(_) => self.on_snapshot_installed(),
            _ => {}
        }
    }

    /// Durably records the findings, if there are any. This blocks.
    pub(crate) fn save(&self) -> Result<(), StorageError> {
        let Some(what) = self.worst() else { return Ok(()) };
        if self.data_dir.has(DAMAGED)? {
            return Ok(());
        }
        self.directory.write_metadata(DAMAGED, &(self.found_at().as_secs(), what)).map(drop)
    }

    /// Durably records that the member is intact again, and when it was repaired. This blocks.
    fn save_recovery(&self, repair: Option<Repair>) -> Result<(), StorageError> {
        // Remove the damage marker before recording the repair. In the opposite order, a crash in
        // between would make the old damage look as if it had returned after the repair.
        self.data_dir.remove_metadata(DAMAGED)?;
        let Some(repair) = repair else { return Ok(()) };
        let now = unix_time(&self.environment);
        self.repaired_at_s.store(now.as_secs(), Ordering::Relaxed);
        match repair {
            Repair::Copied => record_repair(&self.data_dir, now),
            Repair::Local => self.data_dir.write_metadata(REPAIRED_LOCALLY, &now.as_secs()),
        }
    }

    fn handle(&self, event: Event<'_>) {
        self.update(|state, now| state.handle(event, now));
    }

    /// Returns the command of this tick, and the phase that it has begun.
    fn tick(&self, situation: &Situation) -> (Option<Command>, Option<Phase>) {
        let mut command = None;
        let entered = self.update(|state, now| command = state.tick(situation, now));
        (command, entered)
    }

    /// Changes the state, and returns its phase if that is of another kind than before.
    fn update(&self, change: impl FnOnce(&mut DamageState, Instant)) -> Option<Phase> {
        let mut entered = None;
        self.state.send_if_modified(|state| {
            let before = discriminant(&state.phase());
            change(state, self.environment.now());
            entered = (discriminant(&state.phase()) != before).then_some(state.phase());
            entered.is_some()
        });
        entered
    }
}

fn record_repair(data_dir: &DataDir, now: Duration) -> Result<(), StorageError> {
    data_dir.write_metadata(REPAIRED, &now.as_secs())
}

/// Reads when the last repair that has burdened other members finished, as time since the Unix epoch. This blocks.
fn last_repair(data_dir: &DataDir) -> Result<Option<Duration>, StorageError> {
    Ok(unless_damaged(data_dir.read_metadata(REPAIRED))?.map(Duration::from_secs))
}

/// Whether damage was found within [`PROBATION`] of the last repair, which suggests a failing disk.
fn has_returned(repaired_at: Option<Duration>, found_at: Duration) -> bool {
    repaired_at.is_some_and(|at| found_at.saturating_sub(at) < PROBATION)
}

fn unix_time(environment: &Environment) -> Duration {
    environment.system_time().duration_since(UNIX_EPOCH).unwrap_or_default()
}
