//! Determines whether a lease exists, taking into account entries that are committed but not yet
//! applied. This lets the leader confirm renewals while its state machine is stalled.

use std::collections::BTreeMap;

use balsa_raft_core::{Entry, EntryKind, Index};
use balsa_raft_storage::StorageError;

use crate::codec;
use crate::read::view::KvView;
use crate::types::auth::Caller;
use crate::types::check::check_grant;
use crate::types::ids::LeaseId;
use crate::types::request::{GrantLeaseRequest, LeaseTimeEvent, LeaseTimeRequest, Operation};
use crate::types::response::Lease;

/// The lease commands that are committed but not yet applied.
#[derive(Debug, Default)]
pub(super) struct UnappliedLog {
    /// Every entry up to this index is either applied or has been examined by
    /// [`UnappliedLog::add`].
    pub through: Index,
    /// The commands, keyed by lease id and log index.
    commands: BTreeMap<(LeaseId, Index), LeaseCommand>,
    /// The lease id of each command in `commands`, keyed by log index.
    leases: BTreeMap<Index, LeaseId>,
    /// The index of the last entry that can affect whether a later grant succeeds: an alarm, an
    /// auth change, or an entry that cannot be decoded. The outcome of a grant cannot be predicted
    /// until such an entry is applied.
    last_barrier: Index,
}

#[derive(Debug)]
enum LeaseCommand {
    Grant { request: GrantLeaseRequest, caller: Caller, last_barrier: Index },
    Revoke,
    Expire { renewed_at: Index },
}

/// Whether a lease exists at the end of the committed log.
pub(super) enum LeaseLookup {
    Exists(Lease),
    Missing,
    /// The answer is not known until more entries are applied.
    Unsure,
}

impl UnappliedLog {
    /// Forgets the entries up to `applied`.
    pub(crate) fn advance(&mut self, applied: Index) {
        self.through = self.through.max(applied);
        while let Some(first) = self.leases.first_entry().filter(|first| *first.key() <= applied) {
            let (index, lease) = first.remove_entry();
            self.commands.remove(&(lease, index));
        }
    }

    /// Records a committed entry. Ignores the entry unless it directly follows `through`.
    pub(crate) fn add(&mut self, entry: &Entry) {
        if entry.index != self.through.next() {
            return;
        }
        self.through = entry.index;

        if entry.kind != EntryKind::COMMAND || codec::is_about_keys(entry) {
            return;
        }

        let (lease, command) = match codec::decode(entry) {
            Ok(Ok((caller, Operation::GrantLease(request)))) => (
                request.lease,
                LeaseCommand::Grant { request, caller, last_barrier: self.last_barrier },
            ),
            Ok(Ok((_, Operation::RevokeLease { lease }))) => (lease, LeaseCommand::Revoke),
            Ok(Ok((_, Operation::LeaseTime(LeaseTimeRequest { term, event })))) => match event {
                LeaseTimeEvent::Expired { lease, renewed_at } if term == entry.term => {
                    (lease, LeaseCommand::Expire { renewed_at })
                }
                _ => return,
            },
            Ok(Ok((_, Operation::Alarm(_) | Operation::Auth(_)))) | Err(_) => {
                self.last_barrier = entry.index;
                return;
            }
            Ok(_) => return,
        };

        self.commands.insert((lease, entry.index), command);
        self.leases.insert(entry.index, lease);
    }

    /// Looks up a lease. The caller must first call [`UnappliedLog::advance`] with the applied
    /// index of `view`.
    pub(crate) fn find(&self, view: &KvView, id: LeaseId) -> Result<LeaseLookup, StorageError> {
        let mut found = view.lease(id)?;

        for (&(_, index), command) in self.commands.range((id, Index::ZERO)..=(id, self.through)) {
            match (command, found) {
                (LeaseCommand::Grant { request, caller, last_barrier }, None) => {
                    let succeeds = *last_barrier <= view.applied().index
                        && check_grant(request).is_ok()
                        && view.alarms().permit(&Operation::GrantLease(*request)).is_ok()
                        && view.authorize(caller, &[]).is_ok();
                    if !succeeds {
                        return Ok(LeaseLookup::Unsure);
                    }

                    let ttl_seconds = request.ttl_seconds.max(1);
                    let granted_at = index;
                    let renewed_at = index;
                    found =
                        Some(Lease { id, ttl_seconds, granted_at, renewed_at, tick: 0, bytes: 0 });
                }
                // This expiry has no effect: it refers to an earlier lease with the same id, or the
                // lease has been renewed since.
                (LeaseCommand::Expire { renewed_at }, Some(lease))
                    if *renewed_at < lease.renewed_at => {}
                (LeaseCommand::Revoke | LeaseCommand::Expire { .. }, Some(_)) => {
                    return Ok(LeaseLookup::Unsure);
                }
                // Granting an existing lease, or deleting a missing lease, changes nothing.
                (LeaseCommand::Grant { .. }, Some(_)) | (_, None) => {}
            }
        }
        Ok(found.map_or(LeaseLookup::Missing, LeaseLookup::Exists))
    }
}
