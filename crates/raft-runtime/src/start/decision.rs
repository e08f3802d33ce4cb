//! Decides each step of a node's startup from its data directory and its settings. This module does
//! no I/O; [`open`](mod@super::open) performs the steps.
//!
//! ```text
//!   DirectoryState ─┐
//!   Intent ─────────┼──▶ next_step ──▶ Check               adds a report ───────────┐
//!   Reports ────────┘        ▲         Create, Discard, …  changes the directory ───┤
//!                            │         Run, Refuse         ends the start           │
//!                            └──────────────────────────────────────────────────────┘
//! ```
//!
//! docs/operations/starting.md describes the same decisions in a table. This module's tests compare
//! the table with the code for every combination of inputs.

use std::collections::BTreeMap;

use balsa_raft_core::StopReason;

use crate::directory::PendingOperation;

/// The state of the data directory at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectoryState {
    /// The directory has no log.
    Empty,
    /// A crash or an error has interrupted this operation on the directory.
    Unfinished(PendingOperation),
    /// The directory belongs to another application.
    Foreign,
    /// The directory has a member's log. `has_entries` is true if the log has entries or there is a
    /// snapshot.
    Member { phase: Phase, has_entries: bool },
}

/// Where a member is in its lifecycle, as recorded in its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The node has just created the member, earlier in this startup.
    Created,
    /// The member was restored from a backup, and has not run since.
    Restored,
    /// The member was last started normally.
    Started,
    /// A crash has interrupted the forcing of a new cluster.
    Forcing,
    /// A new cluster was forced from this member, and the node has not been started without
    /// `force_new_cluster` since.
    Forced,
    /// The member has learned that it must not run again.
    Dismissed,
    /// The member has learned that it was removed. Its node has an instance id, so it may join
    /// again in a new deployment.
    Removed,
    /// The member is a read replica, and has learned that it must discard its data or set it aside
    /// before it runs again.
    DismissedReplica,
}

/// What the settings ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Intent {
    pub mode: Mode,
    pub force: ForceRequest,
    /// Whether the settings give members new addresses.
    pub relocates: bool,
    /// Whether the settings name a backup from which to create a new cluster.
    pub has_backup: bool,
    /// Whether this is a new deployment of the node; `None` if the settings have no instance id.
    pub deployment: Option<Deployment>,
}

/// Whether the node's instance id is the same as when it was last a member; see
/// [`rejoin`](super::rejoin).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deployment {
    Same,
    New,
}

/// How a node with an empty data directory finds its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Bootstrap,
    Existing,
    Join,
}

/// Whether the settings ask to force a new cluster, and from which epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForceRequest {
    None,
    /// `force_new_cluster` is set without an epoch. The operator may simply have forgotten to
    /// remove the setting after its last use.
    Plain,
    CurrentEpoch,
    OtherEpoch,
}

/// The results of the checks that have run since the data directory last changed.
pub(crate) type Reports = BTreeMap<Check, Verdict>;

/// A condition that the node verifies at startup. Most checks ask other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    /// The backup in the settings is intact.
    Backup,
    /// No newer cluster has been rebuilt from the configured backup archive to replace this
    /// member's cluster.
    NotSuperseded,
    /// No initial member is already part of a running cluster, or knows this member with a
    /// different data directory.
    Bootstrap,
    /// The initial members are running a cluster, and this node has been added to that cluster.
    MemberList,
    /// The nodes at the `join` addresses run a cluster, or this node may bootstrap a cluster with
    /// those nodes.
    Discovery,
    /// The members in the settings match the members with which the directory was restored.
    RestoredMembers,
    /// No other process runs as this member.
    NoCopy,
    /// If this member is the only voter, no other node has a conflicting view of the cluster.
    SoleVoter,
    /// The leader accepts this member at its address.
    Admission,
    /// The running cluster still knows this node under the member id in its directory.
    SameMember,
    /// The quorum really is lost: no majority is running, and no other member has forced a new
    /// cluster.
    QuorumLost,
    /// The nodes at the `join` addresses run a cluster that has a leader.
    Leader,
}

/// The result of a [`Check`]. A check can also fail with an error, which ends the startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    /// The member must not run again.
    Dismissed(StopReason),
    /// The member has no log entries, and its cluster is gone or does not know the member any more.
    Abandoned,
    /// The read replica must join again, and the voters have all its data.
    Evicted,
    /// The read replica must join again, and the voters may lack some of its data.
    Diverged,
}

/// The next step of a node's startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Check(Check),
    /// Create a new member in the cluster that the preceding check has found.
    Create,
    /// Delete the files that an interrupted operation has left in the directory.
    Discard,
    /// Delete the member's data. The member has no entries, or is an evicted read replica.
    Clear,
    /// Rename the member's directory to keep its data, and continue with an empty directory.
    SetAside,
    /// Record that the member must not run again.
    Dismiss(StopReason),
    Run(ForceAction),
    Refuse(Refusal),
}

/// What a starting node does about the setting that forces a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForceAction {
    None,
    Begin,
    Complete,
    /// Warn that the setting has no effect.
    Ignore,
}

impl ForceAction {
    /// Whether this start removes the other members from the cluster.
    pub(crate) fn takes_effect(self) -> bool {
        matches!(self, ForceAction::Begin | ForceAction::Complete)
    }
}

/// Why the node cannot start with this combination of data directory and settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Unfinished(PendingOperation),
    OtherApplication,
    ForceWithoutData,
    RelocateWithoutData,
    OtherEpoch,
    Dismissed,
}

/// Decides the next step of a start.
pub(crate) fn next_step(directory: DirectoryState, intent: Intent, reports: &Reports) -> Step {
    let (checks, last_step) = match directory {
        DirectoryState::Unfinished(operation) => plan_for_unfinished(operation, intent),
        DirectoryState::Foreign => refuse(Refusal::OtherApplication),
        DirectoryState::Empty => plan_for_empty(intent),
        DirectoryState::Member { phase, has_entries } => {
            plan_for_member(phase, has_entries, intent)
        }
    };

    // Clear a member automatically only if it has no entries, and the operator has not asked to
    // force a new cluster from it. Evicted read replicas are handled separately below.
    let may_clear = matches!(directory, DirectoryState::Member { has_entries: false, .. })
        && intent.force == ForceRequest::None;
    for check in checks {
        return match reports.get(&check) {
            Some(Verdict::Passed) => continue,
            Some(Verdict::Evicted) => Step::Clear,
            // Record the removal even if the member has no entries, so that only a new instance id
            // lets the node join again.
            Some(Verdict::Dismissed(StopReason::Removed)) if intent.deployment.is_some() => {
                Step::Dismiss(StopReason::Removed)
            }
            Some(Verdict::Dismissed(_) | Verdict::Abandoned | Verdict::Diverged) if may_clear => {
                Step::Clear
            }
            Some(Verdict::Diverged) => Step::SetAside,
            Some(Verdict::Dismissed(reason)) => Step::Dismiss(reason.clone()),
            Some(Verdict::Abandoned) | None => Step::Check(check),
        };
    }
    last_step
}

/// Whether a start of a member in this phase forces a new cluster, provided that its checks pass.
pub(crate) fn forces(phase: Phase, intent: Intent) -> bool {
    matches!(plan_for_member(phase, true, intent), (_, Step::Run(action)) if action.takes_effect())
}

/// The checks to run at startup, in order, and the step to take if they all pass.
type Plan = (Vec<Check>, Step);

/// Plans the startup of a node whose directory holds an unfinished operation.
///
/// Partial data is discarded only if this start can write it again. Otherwise the start is refused,
/// because the node would silently begin with an empty state.
fn plan_for_unfinished(operation: PendingOperation, intent: Intent) -> Plan {
    let can_repeat = intent.has_backup && intent.force == ForceRequest::None && !intent.relocates;
    match operation {
        PendingOperation::Clearing | PendingOperation::Import => (Vec::new(), Step::Discard),
        PendingOperation::Restore if can_repeat => (vec![Check::Backup], Step::Discard),
        PendingOperation::Restore | PendingOperation::Conversion => {
            refuse(Refusal::Unfinished(operation))
        }
    }
}

fn plan_for_empty(intent: Intent) -> Plan {
    let check = match intent.mode {
        _ if intent.force != ForceRequest::None => return refuse(Refusal::ForceWithoutData),
        Mode::Join => Check::Discovery,
        _ if intent.relocates => return refuse(Refusal::RelocateWithoutData),
        Mode::Existing => Check::MemberList,
        Mode::Bootstrap => Check::Bootstrap,
    };
    (vec![check], Step::Create)
}

fn plan_for_member(phase: Phase, has_entries: bool, intent: Intent) -> Plan {
    let action = match (phase, intent.force) {
        // A dismissed member without entries still runs the checks, which may find that its
        // directory can be cleared.
        (Phase::Dismissed, ForceRequest::None) if !has_entries => ForceAction::None,
        (Phase::Removed, ForceRequest::None) if intent.deployment == Some(Deployment::New) => {
            return (vec![Check::Leader], Step::SetAside);
        }
        (Phase::Dismissed | Phase::Removed, _) => return refuse(Refusal::Dismissed),
        (Phase::DismissedReplica, _) => {
            return (vec![Check::Admission], Step::Refuse(Refusal::Dismissed));
        }
        (Phase::Forcing, _) => ForceAction::Complete,
        (_, ForceRequest::None) => ForceAction::None,
        // Ignore a force setting that is left over from the previous force. Operators forget it in
        // a unit file, where it would split the cluster at the next restart. A setting that names
        // the current epoch cannot be a leftover, because every force begins a new epoch.
        (Phase::Forced, ForceRequest::Plain | ForceRequest::OtherEpoch) => ForceAction::Ignore,
        (_, ForceRequest::Plain | ForceRequest::CurrentEpoch) => ForceAction::Begin,
        (_, ForceRequest::OtherEpoch) => return refuse(Refusal::OtherEpoch),
    };

    let mut checks = Vec::new();
    if intent.has_backup && has_entries {
        checks.push(Check::NotSuperseded);
    }
    if phase == Phase::Restored {
        checks.push(Check::RestoredMembers);
    }
    match action {
        ForceAction::Begin => checks.push(Check::QuorumLost),
        ForceAction::Complete => {}
        ForceAction::None | ForceAction::Ignore => {
            if phase != Phase::Created {
                checks.extend([Check::NoCopy, Check::SoleVoter]);
            }
            if intent.mode == Mode::Join || intent.relocates {
                checks.push(Check::Admission);
            } else if intent.mode == Mode::Existing && phase != Phase::Created && !has_entries {
                checks.push(Check::SameMember);
            }
        }
    }

    match phase {
        Phase::Dismissed => (checks, Step::Refuse(Refusal::Dismissed)),
        _ => (checks, Step::Run(action)),
    }
}

fn refuse(refusal: Refusal) -> Plan {
    (Vec::new(), Step::Refuse(refusal))
}

#[cfg(test)]
mod tests;
