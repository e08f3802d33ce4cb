//! Executes the commands of a [standby](crate::standby).
//!
//! Unlike other commands, a replay creates many revisions, and the writer may commit after any of
//! them. A crash can therefore leave the entry partly applied. Raft then applies the entry again,
//! and the result must be the same as on a replica that never crashed.
//!
//! To ensure this, every step here is idempotent, no decision depends on how much of the command is
//! already done, and the standby's own state row is written last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use balsa_raft_core::Index;
use balsa_raft_storage::StorageError;

use crate::exec::compaction::{bump_revision, compact};
use crate::exec::leases;
use crate::exec::writer::Writer;
use crate::mvcc::rows::{corrupt, latest};
use crate::state::leases::{find, leases as all_leases};
use crate::state::meta;
use crate::types::error::ExecError;
use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::MAX_LEASE_TTL_SECONDS;
use crate::types::request::GrantLeaseRequest;
use crate::types::response::{Lease, Response};
use crate::types::standby::{
    ArchivePosition, Replay, RevisionChanges, STAND_IN_TTL_SECONDS, StandbyCommand, StandbyError,
    StandbyState, StandbyStatus,
};

/// Executes a standby command. `at` is the index of the command's log entry.
///
/// # Errors
///
/// A [`StandbyError`], or [`KvError::FutureRevision`](crate::KvError::FutureRevision) if the
/// command would compact above the latest revision or bump the revision beyond its maximum.
pub(crate) fn execute(
    writer: &mut Writer,
    command: StandbyCommand,
    at: Index,
) -> Result<Response, ExecError> {
    let mut state = writer.standby.as_deref().ok_or(StandbyError::NotStandby)?.clone();
    let mut is_promoted = false;

    match command {
        StandbyCommand::ForcePromote { revision_bump } => {
            bump_revision(writer, writer.revision.saturating_add_unsigned(revision_bump))?;
            is_promoted = true;
        }
        StandbyCommand::CancelCutover => state.cutover = None,
        _ if state.divergence.is_some() => return Err(StandbyError::Diverged.into()),

        StandbyCommand::Replay(request) => replay(writer, &mut state, request, at)?,
        // The prepared cutover has installed a newer list of leases, so ignore this list.
        StandbyCommand::SetLeases(_) if state.cutover.is_some() => {}
        StandbyCommand::SetLeases(leases) => set_leases(writer, &leases, at)?,
        StandbyCommand::Compact(revision) if revision.0 <= writer.compact_revision => {}
        StandbyCommand::Compact(revision) => compact(writer, revision.0)?,
        StandbyCommand::MarkVerified(verification) => state.verified = Some(verification),
        StandbyCommand::MarkDiverged(reason) => state.divergence = Some(reason),

        StandbyCommand::PrepareCutover(cutover, leases) => {
            if cutover.revision != writer.revision {
                return Err(StandbyError::OtherRevision.into());
            }
            set_leases(writer, &leases, at)?;
            state.cutover = Some(cutover);
        }
        StandbyCommand::Promote(revision) => {
            if state.cutover.as_ref().is_none_or(|cutover| cutover.revision != revision) {
                return Err(StandbyError::NotPrepared.into());
            }
            is_promoted = true;
        }
    }

    let standby = (!is_promoted).then_some(state);
    set_state(writer, standby.clone());
    Ok(Response::Standby(Box::new(StandbyStatus { revision: Revision(writer.revision), standby })))
}

/// Makes the store a standby with the given state. `None` makes it an ordinary store.
pub(crate) fn set_state(writer: &mut Writer, state: Option<StandbyState>) {
    meta::write_standby(&mut writer.overlay, state.as_ref());
    writer.standby = state.map(Arc::new);
}

/// Marks a standby as diverged, which permanently stops the replay. Does nothing on an ordinary
/// store.
pub(crate) fn mark_diverged(writer: &mut Writer, reason: &str) {
    if let Some(state) = writer.standby.as_deref() {
        let state = StandbyState { divergence: Some(reason.to_owned()), ..state.clone() };
        set_state(writer, Some(state));
    }
}

/// Writes the revisions in order, and stops at the first revision that conflicts with the state.
///
/// A conflict is recorded in `state` as a divergence. It is not returned as an error, because a
/// command that fails must leave the state unchanged.
fn replay(
    writer: &mut Writer,
    state: &mut StandbyState,
    request: Replay,
    at: Index,
) -> Result<(), ExecError> {
    let Replay { position, leases, revisions, archive } = request;
    let before = state.position.unwrap_or(position);
    if before.generation != position.generation {
        return Err(StandbyError::OtherGeneration.into());
    }

    let follows =
        |pair: &[RevisionChanges]| pair[0].revision.0.checked_add(1) == Some(pair[1].revision.0);
    let has_gap = revisions.first().is_some_and(|first| first.revision.0 > writer.revision + 1);
    if has_gap || !revisions.windows(2).all(follows) {
        return Err(StandbyError::OtherRevision.into());
    }

    // A revision after the cutover revision shows that the source is accepting writes again, so the
    // prepared cutover is cancelled.
    let last = revisions.last().map(|last| last.revision);
    state.cutover.take_if(|cutover| last > Some(cutover.revision));
    if state.cutover.is_none() {
        for lease in &leases {
            install_lease(writer, lease, at)?;
        }
    }

    for revision in revisions {
        if revision.revision.0 <= writer.revision {
            continue;
        }
        if let Err(difference) = check(writer, &revision)? {
            state.divergence = Some(difference);
            return Ok(());
        }
        write(writer, revision, at)?;
    }

    // A request that timed out may arrive after later requests, and must not move the position
    // back. Compare segment numbers rather than timestamps, because the clock of the archive's
    // recorder may have been wrong.
    if position.segment >= before.segment {
        let time_ms = if position.time_ms > 0 { position.time_ms } else { before.time_ms };
        state.position = Some(ArchivePosition { time_ms, ..position });
        state.archive = archive;
    }
    Ok(())
}

/// Checks that replaying a revision would give each key the same version number and create revision
/// as on the source. The inner error describes the first difference.
fn check(writer: &Writer, revision: &RevisionChanges) -> Result<Result<(), String>, StorageError> {
    if revision.changes.is_empty() {
        return Ok(Err(format!("revision {} has no changes", revision.revision)));
    }

    let mut changed = BTreeMap::new();
    for change in &revision.changes {
        let previous = match changed.get(&change.key) {
            Some(previous) => *previous,
            None => latest(&writer.overlay, &change.key)?.map(|old| (old.create, old.version)),
        };
        if let Err(difference) = change.check_follows(previous, revision.revision) {
            return Ok(Err(difference));
        }

        let written = (change.create_revision.0, change.version);
        changed.insert(&change.key, (!change.is_deletion()).then_some(written));
    }
    Ok(Ok(()))
}

/// Writes a revision that has passed the [`check`].
fn write(writer: &mut Writer, revision: RevisionChanges, at: Index) -> Result<(), ExecError> {
    // Create missing leases before the first change. The rollback after a crash can undo only
    // changes to keys, so leases must not be written in the middle of a revision.
    for lease in revision.changes.iter().map(|change| change.lease) {
        if lease != LeaseId::NONE && find(&writer.overlay, lease)?.is_none() {
            let stand_in = GrantLeaseRequest { lease, ttl_seconds: STAND_IN_TTL_SECONDS };
            install_lease(writer, &stand_in, at)?;
        }
    }

    for change in revision.changes {
        if change.is_deletion() {
            let old = latest(&writer.overlay, &change.key)?;
            let old = old.ok_or_else(|| corrupt("latest", &change.key))?;
            writer.activity.deletes += 1;
            writer.delete(vec![(change.key, old)])?;
        } else {
            writer.put(&change.key, change.value, change.lease)?;
        }
    }

    writer.finish();
    Ok(())
}

/// Replaces the store's leases with those in `listed`. A lease that is not listed is kept if keys
/// are still attached to it.
fn set_leases(
    writer: &mut Writer,
    listed: &[GrantLeaseRequest],
    at: Index,
) -> Result<(), ExecError> {
    let ids: BTreeSet<LeaseId> = listed.iter().map(|request| request.lease).collect();
    let mut ended = Vec::new();
    for lease in all_leases(&writer.overlay) {
        let lease = lease?;
        if lease.bytes == 0 && !ids.contains(&lease.id) {
            ended.push(lease.id);
        }
    }

    for id in ended {
        leases::revoke(writer, id)?;
        writer.finish();
        writer.commit_if_full()?;
    }
    listed.iter().try_for_each(|lease| install_lease(writer, lease, at))
}

/// Grants a lease. If the lease exists, this updates its TTL, because the source may have reused
/// the id for a new lease.
///
/// One log entry may install many leases, but the index through which the leader discovers new
/// leases holds only one lease per entry. The missing rows do no harm: a standby expires no leases,
/// and the leader reads all leases when the standby is promoted.
fn install_lease(
    writer: &mut Writer,
    request: &GrantLeaseRequest,
    at: Index,
) -> Result<(), ExecError> {
    let ttl_seconds = request.ttl_seconds.clamp(1, MAX_LEASE_TTL_SECONDS);
    match find(&writer.overlay, request.lease)? {
        None if request.lease == LeaseId::NONE => {}
        None => drop(leases::grant(writer, &GrantLeaseRequest { ttl_seconds, ..*request }, at)?),
        Some(lease) if lease.ttl_seconds == ttl_seconds => {}
        Some(lease) => Lease { ttl_seconds, ..lease }.write(&mut writer.overlay),
    }

    writer.finish();
    Ok(writer.commit_if_full()?)
}
