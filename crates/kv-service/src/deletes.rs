//! Admits deletes into the free disk space (docs/adr/0008-degraded-members.md).
//!
//! A delete writes its keys again, as history, which a compaction removes later. A member keeps
//! space only for a small batch or for the largest lease, so a larger delete could end all members
//! at once. Usually the disks could take the deletion of every key, and nothing is measured.
//!
//! Every member admits deletes without asking the others, so each gets an equal share of the space.

use std::sync::{Arc, Weak};
use std::time::Duration;

use balsa_kv_statemachine::Operation;
use balsa_kv_statemachine::limits::{MAX_DELETION_BYTES, SMALL_DELETION_BYTES};
use balsa_raft_runtime::space::MAX_REPORT_DELAY;
use tokio::time::Instant;

/// For how long an applied delete may be missing from the members' reports of their free space,
/// including the time that a report is on its way.
const REPORT_DELAY: Duration = MAX_REPORT_DELAY.saturating_add(Duration::from_millis(50));

/// What the deletes at this member may write. It does no I/O.
pub(crate) struct DeleteBudget {
    room: DeleteRoom,
    admitted: Vec<AdmittedDelete>,
    /// Their sum.
    admitted_bytes: u64,
}

/// The disk space for deletes, and who shares it.
#[derive(Clone, Copy)]
pub(crate) struct DeleteRoom {
    /// What the disks of a majority can take.
    pub bytes: u64,
    /// The number of members, including learners and read replicas.
    pub members: usize,
    /// Whether this member is a voter.
    pub is_voter: bool,
}

/// Whether a delete may be proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Admitted,
    /// It fits only without the deletes in flight.
    Wait,
    TooLarge,
}

struct AdmittedDelete {
    bytes: u64,
    guard: Weak<()>,
    /// When it was first found to have ended.
    ended_at: Option<Instant>,
}

/// Held from the admission of a delete until it is applied.
pub(crate) type DeleteGuard = Arc<()>;

impl DeleteBudget {
    pub(crate) fn unlimited() -> DeleteBudget {
        let room = DeleteRoom { bytes: u64::MAX, members: 1, is_voter: true };
        DeleteBudget { room, admitted: Vec::new(), admitted_bytes: 0 }
    }

    /// Updates the free space, and forgets the deletes that it already reflects.
    pub(crate) fn update(&mut self, room: DeleteRoom, now: Instant) {
        self.room = room;
        self.admitted.retain_mut(|delete| {
            delete.guard.strong_count() > 0
                || now < *delete.ended_at.get_or_insert(now) + REPORT_DELAY
        });
        self.admitted_bytes = self.admitted.iter().map(|delete| delete.bytes).sum();
    }

    /// Whether this many bytes fit beside the admitted deletes.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.admitted_bytes.saturating_add(bytes) <= self.room.bytes
    }

    /// Whether the largest delete that any state allows would fit.
    pub(crate) fn is_ample(&self) -> bool {
        self.share_bytes() >= MAX_DELETION_BYTES
    }

    /// The most that an operation and the admitted deletes may write together.
    ///
    /// A long key or a lease cannot be split, and may exceed a share. Only voters admit those, so
    /// that the excess does not grow with the number of read replicas.
    pub(crate) fn limit_bytes(&self, operation: &Operation) -> u64 {
        match operation {
            _ if !self.room.is_voter => self.share_bytes(),
            Operation::RevokeLease { .. } | Operation::LeaseTime(_) => self.room.bytes,
            _ => self.share_bytes().max(SMALL_DELETION_BYTES).min(self.room.bytes),
        }
    }

    /// Admits an operation whose deletes write this many bytes, if they fit now.
    pub(crate) fn admit(
        &mut self,
        operation: &Operation,
        bytes: u64,
        guard: &DeleteGuard,
    ) -> Admission {
        if bytes == 0 {
            return Admission::Admitted;
        }
        let limit = self.limit_bytes(operation);
        if bytes > limit {
            return Admission::TooLarge;
        }
        if self.admitted_bytes > limit - bytes {
            return Admission::Wait;
        }

        self.admitted.push(AdmittedDelete { bytes, guard: Arc::downgrade(guard), ended_at: None });
        self.admitted_bytes += bytes;
        Admission::Admitted
    }

    fn share_bytes(&self) -> u64 {
        self.room.bytes / self.room.members.max(1) as u64
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::{LeaseId, TxnRequest};

    use super::*;

    const REVOKE: Operation = Operation::RevokeLease { lease: LeaseId(1) };

    #[test]
    fn a_delete_counts_until_the_reports_can_include_it() {
        let start = Instant::now();
        let room = DeleteRoom { bytes: 100, members: 1, is_voter: true };
        let mut budget = DeleteBudget::unlimited();
        budget.update(room, start);
        let guard = DeleteGuard::default();
        assert_eq!(budget.admit(&REVOKE, 60, &guard), Admission::Admitted);
        assert_eq!(budget.admit(&REVOKE, 41, &guard), Admission::Wait);
        assert_eq!(budget.admit(&REVOKE, 101, &guard), Admission::TooLarge);

        let mut has_room_at = |delays| {
            budget.update(room, start + REPORT_DELAY * delays);
            budget.has_room_for(41)
        };
        assert!(!has_room_at(0) && !has_room_at(10));
        drop(guard);
        assert!(!has_room_at(11));
        assert!(has_room_at(12));
    }

    #[test]
    fn only_a_voter_exceeds_its_share_for_a_small_batch_or_a_lease() {
        let small = SMALL_DELETION_BYTES;
        for (bytes, is_voter, for_keys, for_lease) in [
            (8 * small, true, 2 * small, 8 * small),
            (2 * small, true, small, 2 * small),
            (7, true, 7, 7),
            (2 * small, false, small / 2, small / 2),
        ] {
            let mut budget = DeleteBudget::unlimited();
            budget.update(DeleteRoom { bytes, members: 4, is_voter }, Instant::now());
            assert_eq!(budget.limit_bytes(&Operation::Txn(TxnRequest::default())), for_keys);
            assert_eq!(budget.limit_bytes(&REVOKE), for_lease);
        }
    }
}
