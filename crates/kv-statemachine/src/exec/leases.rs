//! Executes lease commands: grant, renewal, revocation, expiry and clock ticks.

use balsa_raft_core::{Index, Term};
use balsa_raft_storage::StorageError;
use bytes::Bytes;

use crate::exec::writer::Writer;
use crate::mvcc::rows::{LEASES, corrupt, latest};
use crate::state::leases::{ROW_LENGTHS, find, keys_between, lease_row, renewed_row};
use crate::types::check::check_grant;
use crate::types::error::{ExecError, KvError};
use crate::types::ids::{LeaseId, Revision};
use crate::types::request::{GrantLeaseRequest, LeaseTimeEvent, LeaseTimeRequest};
use crate::types::response::{GrantLeaseResponse, Lease, Response};

/// Grants a lease. `at` is the index of the entry.
///
/// # Errors
///
/// Returns [`KvError::LeaseExists`] if the id is in use, and any error from [`check_grant`].
pub(crate) fn grant(
    writer: &mut Writer,
    request: &GrantLeaseRequest,
    at: Index,
) -> Result<Response, ExecError> {
    check_grant(request)?;
    if find(&writer.overlay, request.lease)?.is_some() {
        return Err(KvError::LeaseExists.into());
    }

    let id = request.lease;
    let ttl_seconds = request.ttl_seconds.max(1);
    let lease = Lease { id, ttl_seconds, granted_at: at, renewed_at: at, tick: 0, bytes: 0 };

    start(writer, lease, at);
    for length in ROW_LENGTHS {
        writer.overlay.totals.add(LEASES, length);
    }
    writer.leases.count += 1;
    writer.leases.granted += 1;

    let revision = writer.revision;
    Ok(Response::GrantLease(GrantLeaseResponse {
        revision: Revision(revision),
        lease: id,
        ttl_seconds,
    }))
}

/// Applies the renewal of a *long* lease, one whose TTL is so long that its renewals go through the
/// log. `at` is the index of the renewal's entry.
///
/// `granted_at` is the index of the entry that granted the lease. It prevents the renewal from
/// applying to a newer lease with the same id.
///
/// # Errors
///
/// [`KvError::LeaseNotFound`].
pub(crate) fn renew(
    writer: &mut Writer,
    id: LeaseId,
    granted_at: Index,
    at: Index,
) -> Result<Response, ExecError> {
    let found = find(&writer.overlay, id)?.filter(|lease| lease.granted_at == granted_at);
    let lease = found.ok_or(KvError::LeaseNotFound)?;
    writer.overlay.delete(LEASES, renewed_row(lease.renewed_at));
    start(writer, lease, at);
    Ok(Response::RenewLease)
}

/// Stores a lease, and records that its TTL starts at the log index `at`.
fn start(writer: &mut Writer, lease: Lease, at: Index) {
    let lease = Lease { renewed_at: at, tick: writer.leases.ticks, ..lease };
    lease.write(&mut writer.overlay);
    let id = Bytes::copy_from_slice(&lease.id.0.to_be_bytes());
    writer.overlay.put(LEASES, renewed_row(at), id);
    writer.leases.newest = at;
}

/// Deletes a lease and its keys.
///
/// # Errors
///
/// [`KvError::LeaseNotFound`].
pub(crate) fn revoke(writer: &mut Writer, id: LeaseId) -> Result<Response, ExecError> {
    let lease = find(&writer.overlay, id)?.ok_or(KvError::LeaseNotFound)?;
    delete(writer, lease)?;
    Ok(Response::RevokeLease { revision: Revision(writer.seen_revision()) })
}

/// Deletes a lease and all its keys in one revision.
///
/// The size limit for deletions need not be checked here, because a put that would make a lease too
/// large to delete is rejected.
fn delete(writer: &mut Writer, lease: Lease) -> Result<(), StorageError> {
    let mut next = Some(Bytes::new());
    while let Some(start) = next {
        let mut scan = keys_between(&writer.overlay, lease.id, &start, None).map(|key| {
            let key = key?;
            let version = latest(&writer.overlay, &key)?.ok_or_else(|| corrupt("leases", &key))?;
            Ok((key, version))
        });
        let batch = writer.next_key_batch(&mut scan)?;
        drop(scan);

        writer.activity.deletes += batch.keys.len() as u64;
        writer.delete(batch.keys)?;
        next = batch.next;
    }

    // Delete the lease itself last. The loop above may commit several times, and the rollback after
    // a crash can restore keys, but not leases.
    writer.overlay.delete(LEASES, lease_row(lease.id));
    writer.overlay.delete(LEASES, renewed_row(lease.renewed_at));
    for length in ROW_LENGTHS {
        writer.overlay.totals.subtract(LEASES, length);
    }

    let count = writer.leases.count.checked_sub(1);
    writer.leases.count = count.ok_or_else(|| corrupt("leases", &lease_row(lease.id)))?;
    Ok(())
}

/// Applies a lease expiry, or a tick of the replicated lease clock. `term` is the term of the
/// entry.
///
/// Does nothing if the request was made in a different term. The leader has changed since then, and
/// a new leader restarts all TTLs.
pub(crate) fn pass_time(
    writer: &mut Writer,
    request: &LeaseTimeRequest,
    term: Term,
) -> Result<Response, StorageError> {
    let is_current = request.term == term;
    let has_effect = match request.event {
        LeaseTimeEvent::Expired { lease, renewed_at } if is_current => {
            match find(&writer.overlay, lease)?.filter(|lease| lease.renewed_at == renewed_at) {
                Some(lease) => {
                    delete(writer, lease)?;
                    true
                }
                None => false,
            }
        }
        LeaseTimeEvent::Ticked { ticks } if is_current && ticks == writer.leases.ticks + 1 => {
            writer.leases.ticks = ticks;
            true
        }
        LeaseTimeEvent::Expired { .. } | LeaseTimeEvent::Ticked { .. } => false,
    };
    Ok(Response::LeaseTime { has_effect })
}
