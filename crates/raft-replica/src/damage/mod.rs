//! What a member does about damage to its data (docs/adr/0008-sick-members.md).
//!
//! ```text
//!   a read, the scrub ─┐            ┌─▶ the file `damaged`, which outlasts a restart
//!   a snapshot, fetch ─┼─▶ report ──┼─▶ its health: probes, metrics, and who leads
//!   the node's end ────┘            ├─▶ the node stops, if the damage is in its log
//!                                   └─▶ a request for a repair, if that is enabled
//! ```
//!
//! Only a repair deletes anything. A member also counts as intact again after a whole scrub without
//! a finding, since a snapshot or a compaction may have replaced the file.

mod repair;
mod scrub;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use balsa_raft_core::StopReason;
use balsa_raft_driver::diagnosis::Cause;
use balsa_raft_net::Backoff;
use balsa_raft_storage::{DamageObserver, StorageError};

use crate::directory::{DataDir, LOG};
use crate::environment::{Environment, watch};
use crate::error::NodeError;
use crate::replica::ReplicaHandle;
use crate::settings::Settings;

pub use repair::RepairOutcome;
use repair::Response;
pub(crate) use repair::{
    Repair, delete_replaced_member, has_replaced_member, has_room_for_copy, is_movable,
};
pub(crate) use scrub::{FileLister, Scrub};

/// This file has the time and the description of the first finding.
pub(crate) const DAMAGED: &str = "damaged";

const REMEDY: &str = "if the other members are intact and a quorum, replace this member. Otherwise \
    delete nothing. Take a backup, or if that fails, export the data without the damaged blocks \
    (docs/operations/disk-failures.md#damaged-data)";

/// Where damage is, from the least to the most serious place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// Anything that the member's votes and acknowledgements do not depend on.
    Other,
    /// Old entries cannot be read. The running node still knows its term, its vote and the shape of
    /// its log, and new entries still reach the disk.
    LogEntries,
    /// What the node writes to its log may not last.
    LogFiles,
}

/// Damage that a member has found.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    /// Since the Unix epoch.
    found_at: Duration,
    what: String,
    part: Part,
    /// Whether it was reported since the current scrub began.
    is_confirmed: bool,
    /// Whether a whole scrub has passed since it was last reported.
    is_gone: bool,
}

/// Knows whether this member is damaged.
pub(crate) struct DamageMonitor {
    finding: watch::Sender<Option<Finding>>,
    data_dir: DataDir,
    environment: Environment,
    /// Whether the directory of a member that this one has replaced was still there at the start.
    pub has_replaced_member: bool,
}

impl DamageMonitor {
    /// Reads what an earlier process has found. This blocks.
    pub(crate) fn open(settings: &Settings) -> Result<DamageMonitor, StorageError> {
        let data_dir = settings.data_dir.clone();
        let finding = data_dir.read_metadata(DAMAGED)?.map(|text| {
            let (seconds, what) = text.trim_end().split_once('\n').unwrap_or_default();
            // Each start verifies the whole log, and fails if that is still damaged.
            Finding::new(Duration::from_secs(seconds.parse().unwrap_or(0)), what, Part::Other)
        });
        Ok(DamageMonitor {
            finding: watch::Sender::new(finding),
            has_replaced_member: has_replaced_member(&data_dir),
            environment: settings.runtime.environment.clone(),
            data_dir,
        })
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.finding.borrow().is_some()
    }

    /// Takes note of damage. This does not block.
    pub(crate) fn report(&self, part: Part, what: &str) {
        let now = unix_time(&self.environment);
        self.finding.send_modify(|finding| {
            let known = finding.get_or_insert_with(|| Finding::new(now, what, part));
            if part > known.part {
                *known = Finding::new(known.found_at, what, part);
            }
            known.is_confirmed = true;
            known.is_gone = false;
        });
    }

    /// Durably records the finding, if there is one. This blocks.
    pub(crate) fn save(&self) -> Result<(), StorageError> {
        let Some(Finding { found_at, what, .. }) = self.finding() else { return Ok(()) };
        // The directory may have been moved away, and must not come back with only this file.
        if self.data_dir.has(DAMAGED)? || !self.data_dir.has(LOG)? {
            return Ok(());
        }
        self.data_dir.write_metadata(DAMAGED, &format!("{}\n{what}\n", found_at.as_secs()))
    }

    fn finding(&self) -> Option<Finding> {
        self.finding.borrow().clone()
    }

    fn on_scrub_begun(&self) {
        self.finding.send_modify(|finding| {
            if let Some(finding) = finding {
                finding.is_confirmed = false;
            }
        });
    }

    fn on_scrub_passed(&self) {
        self.finding.send_modify(|finding| {
            if let Some(finding) = finding {
                finding.is_gone = !finding.is_confirmed;
            }
        });
    }

    /// Forgets a finding that a scrub has not confirmed. This blocks.
    fn forget_if_gone(&self) -> Result<(), StorageError> {
        if self.finding().is_some_and(|finding| finding.is_gone) {
            self.data_dir.remove_metadata(DAMAGED)?;
            self.finding.send_modify(|finding| drop(finding.take_if(|finding| finding.is_gone)));
            tracing::warn!("a whole scrub has found no damage: this member counts as intact again");
        }
        Ok(())
    }
}

impl Finding {
    fn new(found_at: Duration, what: &str, part: Part) -> Finding {
        Finding { found_at, what: what.to_owned(), part, is_confirmed: true, is_gone: false }
    }
}

/// Damage.
impl<R: Send + 'static> ReplicaHandle<R> {
    /// What this member has found to be damaged, if anything.
    pub fn damage(&self) -> Option<String> {
        self.damage.finding().map(|finding| finding.what)
    }

    /// The function through which the store of the state reports damage that a reader has met.
    pub fn damage_observer(&self) -> DamageObserver {
        let monitor = Arc::clone(&self.damage);
        Box::new(move |error| monitor.report(Part::Other, &error.without_advice()))
    }

    /// Acts on each finding, until the node has ended.
    pub(crate) async fn contain_damage(self: Arc<Self>, repair: Option<Repair>) {
        tokio::select! {
            biased;
            () = self.wait_until_ended() => {}
            reason = self.wait_until_unfit_to_vote() => self.workers.stop_because(reason),
            () = self.wait_until_replaced(repair) => {
                self.workers.stop_because(NodeError::Dismissed(StopReason::Removed));
            }
        }
    }

    /// A node with a damaged log does not start again. So while its votes are still true, it stays
    /// until the others can do without it. Nobody relies on the votes of the only voter.
    async fn wait_until_unfit_to_vote(&self) -> NodeError {
        let mut findings = self.damage.finding.subscribe();
        loop {
            // This handle keeps the sender.
            let _ = findings.wait_for(Option::is_some).await.map(drop);
            let Some(Finding { part, what, .. }) = self.damage.finding() else { continue };
            let is_unfit = match part {
                Part::Other => false,
                Part::LogEntries => self.reason_to_avoid() == Some(Cause::Damage),
                Part::LogFiles => !self.status().membership.all_voters().eq([self.member]),
            };
            if is_unfit {
                return NodeError::LogDamaged(what);
            }
            self.sleep(self.election_timeout / 4).await;
        }
    }

    /// Records each finding, and asks for a repair while it lasts.
    async fn wait_until_replaced(&self, mut repair: Option<Repair>) {
        let mut findings = self.damage.finding.subscribe();
        loop {
            let _ = findings.wait_for(Option::is_some).await.map(drop);
            tracing::error!(error = self.damage(), remedy = REMEDY, "this member is damaged");

            let mut backoff = Backoff::new(self.election_timeout / 2, self.election_timeout * 5);
            while let Some(finding) = self.damage.finding() {
                // Without the file, a repair would look like a removal by the operator.
                let is_saved = self.update_record(DamageMonitor::save).await;
                let response = match repair.as_mut().filter(|_| is_saved) {
                    Some(repair) => repair.request(&self.runtime, finding.found_at).await,
                    None => Response::Never,
                };

                match response {
                    Response::Replaced(_) => return,
                    Response::Unknown => {}
                    Response::NotNow | Response::Never => {
                        self.update_record(DamageMonitor::forget_if_gone).await;
                    }
                }
                self.sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Returns whether the update has succeeded.
    async fn update_record(&self, update: fn(&DamageMonitor) -> Result<(), StorageError>) -> bool {
        let monitor = Arc::clone(&self.damage);
        let result = self.runtime.spawn_blocking(move || update(&monitor)).await;
        if let Ok(Err(error)) = &result {
            tracing::warn!(%error, "cannot update the record of the damage");
        }
        matches!(result, Ok(Ok(())))
    }
}

fn unix_time(environment: &Environment) -> Duration {
    environment.system_time().duration_since(UNIX_EPOCH).unwrap_or_default()
}
