//! Converts the messages of the `balsa.standby.v1` package, for the API, the log and the state.

use balsa_proto::balsa::standby::v1 as wire;
use bytes::Bytes;
use prost::Message;
use wire::standby_command::Command as Wire;

use crate::types::ids::{LeaseId, Revision};
use crate::types::request::GrantLeaseRequest;
use crate::types::standby::{
    ArchivePosition, Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, StandbyState,
    Verification,
};

/// Decodes a command. Returns `None` if it is unknown or incomplete.
pub fn read_command(command: wire::StandbyCommand) -> Option<StandbyCommand> {
    Some(match command.command? {
        Wire::Replay(replay) => StandbyCommand::Replay(Replay {
            position: read_position(replay.position?),
            leases: read_leases(&replay.leases),
            revisions: replay.revisions.into_iter().map(read_revision).collect(),
            archive: replay.archive,
        }),
        Wire::SetLeases(list) => StandbyCommand::SetLeases(read_leases(&list.leases)),
        Wire::Compact(revision) => StandbyCommand::Compact(Revision(revision)),
        Wire::MarkVerified(verified) => StandbyCommand::MarkVerified(read_verification(verified)),
        // An empty reason is invalid, because the stored state uses it to mean "not diverged".
        Wire::MarkDiverged(reason) if reason.is_empty() => return None,
        Wire::MarkDiverged(reason) => StandbyCommand::MarkDiverged(reason),
        Wire::PrepareCutover(prepare) => StandbyCommand::PrepareCutover(
            read_cutover(prepare.cutover?),
            read_leases(&prepare.leases),
        ),
        Wire::CancelCutover(_) => StandbyCommand::CancelCutover,
        Wire::Promote(revision) => StandbyCommand::Promote(Revision(revision)),
        Wire::ForcePromote(revision_bump) => StandbyCommand::ForcePromote { revision_bump },
    })
}

/// Decodes the changes of a revision.
pub fn read_revision(revision: wire::RevisionChanges) -> RevisionChanges {
    let read = |change: wire::KeyChange| KeyChange {
        key: change.key,
        create_revision: Revision(change.create_revision),
        version: change.version,
        value: change.value,
        lease: LeaseId(change.lease),
    };
    let changes = revision.changes.into_iter().map(read).collect();
    RevisionChanges { revision: Revision(revision.revision), changes }
}

/// Decodes leases.
pub fn read_leases(leases: &[wire::LeaseGrant]) -> Vec<GrantLeaseRequest> {
    let read = |lease: &wire::LeaseGrant| GrantLeaseRequest {
        lease: LeaseId(lease.id),
        ttl_seconds: lease.ttl_seconds,
    };
    leases.iter().map(read).collect()
}

/// Encodes the state of a standby.
pub fn state_message(state: &StandbyState) -> wire::StandbyState {
    wire::StandbyState {
        origin: state.origin.clone(),
        position: state.position.map(position_message),
        verified: state.verified.map(verification_message),
        divergence: state.divergence.clone().unwrap_or_default(),
        cutover: state.cutover.as_ref().map(cutover_message),
        archive: state.archive.clone(),
        keyless_revision: state.keyless_revision.unwrap_or_default().0,
    }
}

pub(crate) fn encode_row(state: &StandbyState) -> Bytes {
    state_message(state).encode_to_vec().into()
}

pub(crate) fn decode_row(row: &[u8]) -> Option<StandbyState> {
    let state = wire::StandbyState::decode(row).ok()?;
    Some(StandbyState {
        origin: state.origin,
        position: state.position.map(read_position),
        verified: state.verified.map(read_verification),
        divergence: Some(state.divergence).filter(|reason| !reason.is_empty()),
        cutover: state.cutover.map(read_cutover),
        archive: state.archive,
        keyless_revision: (state.keyless_revision > 0).then_some(Revision(state.keyless_revision)),
    })
}

pub(super) fn command_message(command: &StandbyCommand) -> wire::StandbyCommand {
    let command = match command {
        StandbyCommand::Replay(replay) => Wire::Replay(wire::Replay {
            position: Some(position_message(replay.position)),
            leases: lease_messages(&replay.leases),
            revisions: replay.revisions.iter().map(revision_message).collect(),
            archive: replay.archive.clone(),
        }),
        StandbyCommand::SetLeases(leases) => {
            Wire::SetLeases(wire::LeaseList { leases: lease_messages(leases) })
        }
        StandbyCommand::Compact(revision) => Wire::Compact(revision.0),
        StandbyCommand::MarkVerified(verified) => {
            Wire::MarkVerified(verification_message(*verified))
        }
        StandbyCommand::MarkDiverged(reason) if reason.is_empty() => {
            Wire::MarkDiverged("no reason was given".to_owned())
        }
        StandbyCommand::MarkDiverged(reason) => Wire::MarkDiverged(reason.clone()),
        StandbyCommand::PrepareCutover(cutover, leases) => {
            let cutover = Some(cutover_message(cutover));
            Wire::PrepareCutover(wire::PrepareCutover { cutover, leases: lease_messages(leases) })
        }
        StandbyCommand::CancelCutover => Wire::CancelCutover(true),
        StandbyCommand::Promote(revision) => Wire::Promote(revision.0),
        StandbyCommand::ForcePromote { revision_bump } => Wire::ForcePromote(*revision_bump),
    };
    wire::StandbyCommand { command: Some(command) }
}

fn revision_message(revision: &RevisionChanges) -> wire::RevisionChanges {
    let message = |change: &KeyChange| wire::KeyChange {
        key: change.key.clone(),
        create_revision: change.create_revision.0,
        version: change.version,
        value: change.value.clone(),
        lease: change.lease.0,
    };
    let changes = revision.changes.iter().map(message).collect();
    wire::RevisionChanges { revision: revision.revision.0, changes, time_ms: 0 }
}

fn lease_messages(leases: &[GrantLeaseRequest]) -> Vec<wire::LeaseGrant> {
    let message = |request: &GrantLeaseRequest| wire::LeaseGrant {
        id: request.lease.0,
        ttl_seconds: request.ttl_seconds,
    };
    leases.iter().map(message).collect()
}

fn position_message(position: ArchivePosition) -> wire::ArchivePosition {
    let ArchivePosition { source_cluster, generation, segment, time_ms } = position;
    wire::ArchivePosition { source_cluster, generation, segment, time_ms }
}

fn read_position(position: wire::ArchivePosition) -> ArchivePosition {
    let wire::ArchivePosition { source_cluster, generation, segment, time_ms } = position;
    ArchivePosition { source_cluster, generation, segment, time_ms }
}

fn verification_message(verified: Verification) -> wire::Verification {
    wire::Verification { revision: verified.revision.0, time_ms: verified.time_ms }
}

fn read_verification(verified: wire::Verification) -> Verification {
    Verification { revision: Revision(verified.revision), time_ms: verified.time_ms }
}

fn cutover_message(cutover: &Cutover) -> wire::Cutover {
    let source_endpoints = cutover.source_endpoints.clone();
    wire::Cutover { revision: cutover.revision.0, source_endpoints }
}

fn read_cutover(cutover: wire::Cutover) -> Cutover {
    Cutover { revision: Revision(cutover.revision), source_endpoints: cutover.source_endpoints }
}
