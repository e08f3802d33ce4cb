//! Works out which leases exist from the state and from the committed entries that are not applied
//! yet. So the leader can confirm renewals while its state machine is stalled.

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

/// The commands about leases among the committed entries after the applied state.
#[derive(Debug, Default)]
pub(super) struct UnappliedLog {
    /// All entries up to this one are applied or recorded here.
    pub through: Index,
    /// By lease id and entry.
    commands: BTreeMap<(LeaseId, Index), LeaseCommand>,
    /// The lease id of each of those entries.
    leases: BTreeMap<Index, LeaseId>,
    /// The last entry that may decide differently than the state whether a grant succeeds: an
    /// alarm, a change of users, or one that cannot be decoded.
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
    /// That is known only once more entries are applied.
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

    /// Records a committed entry, if it is the next one.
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

    /// Looks up a lease. `view` must be the state that [`UnappliedLog::advance`] was last called
    /// for.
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
                // It is about an earlier lease with this id, or was overtaken by a renewal.
                (LeaseCommand::Expire { renewed_at }, Some(lease))
                    if *renewed_at < lease.renewed_at => {}
                (LeaseCommand::Revoke | LeaseCommand::Expire { .. }, Some(_)) => {
                    return Ok(LeaseLookup::Unsure);
                }
                // These commands fail.
                (LeaseCommand::Grant { .. }, Some(_)) | (_, None) => {}
            }
        }
        Ok(found.map_or(LeaseLookup::Missing, LeaseLookup::Exists))
    }
}
