//! Admission control for deletes, based on the free disk space (docs/adr/0030-disk-space.md).
//!
//! A delete needs disk space before it frees any, because it writes its keys again as history,
//! which a later compaction removes. A member reserves space only for a small delete or for its
//! largest lease. A larger delete could therefore fill the disks and stop all members at once.
//!
//! Usually the disks have enough free space to delete every key in the store. Deletes are then
//! admitted without being measured.
//!
//! Every member admits deletes without asking the others, so each gets an equal share of the space.

use std::sync::{Arc, Weak};
use std::time::Duration;

use balsa_kv_statemachine::Operation;
use balsa_kv_statemachine::limits::{MAX_DELETION_BYTES, SMALL_DELETION_BYTES};
use balsa_raft_runtime::space::MAX_REPORT_DELAY;
use tokio::time::Instant;

/// The longest time from applying a delete until the members' reports of their free disk space
/// reflect it. This includes the network delay.
const REPORT_DELAY: Duration = MAX_REPORT_DELAY.saturating_add(Duration::from_millis(50));

/// Tracks how many bytes the deletes admitted by this member may write. It does no I/O.
pub(crate) struct DeleteBudget {
    room: DeleteRoom,
    admitted: Vec<AdmittedDelete>,
    /// The total bytes of the deletes in `admitted`.
    admitted_bytes: u64,
}

/// The disk space that is available for deletes, and the facts needed to compute this member's
/// share of it.
#[derive(Clone, Copy)]
pub(crate) struct DeleteRoom {
    /// The spare disk space that a majority of the voters has, in bytes.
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
    /// The delete may fit once the deletes in flight have finished.
    Wait,
    TooLarge,
}

struct AdmittedDelete {
    bytes: u64,
    guard: Weak<()>,
    /// When the delete was first seen to have finished, that is, when its [`DeleteGuard`] was found
    /// dropped.
    ended_at: Option<Instant>,
}

/// A guard that marks a delete as in flight. Hold it from the admission of the delete until the
/// delete is applied.
pub(crate) type DeleteGuard = Arc<()>;

impl DeleteBudget {
    pub(crate) fn unlimited() -> DeleteBudget {
        let room = DeleteRoom { bytes: u64::MAX, members: 1, is_voter: true };
        DeleteBudget { room, admitted: Vec::new(), admitted_bytes: 0 }
    }

    /// Records a new measurement of the free disk space. Deletes that finished long enough ago to
    /// be included in the measurement stop counting against the budget.
    pub(crate) fn update(&mut self, room: DeleteRoom, now: Instant) {
        self.room = room;
        self.admitted.retain_mut(|delete| {
            delete.guard.strong_count() > 0
                || now < *delete.ended_at.get_or_insert(now) + REPORT_DELAY
        });
        self.admitted_bytes = self.admitted.iter().map(|delete| delete.bytes).sum();
    }

    /// Whether the budget has room for `bytes` more, in addition to the deletes that are already
    /// admitted.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.admitted_bytes.saturating_add(bytes) <= self.room.bytes
    }

    /// Whether this member's share has room for the largest delete that the request limits allow.
    pub(crate) fn is_ample(&self) -> bool {
        self.share_bytes() >= MAX_DELETION_BYTES
    }

    /// The limit on the bytes written by `operation` plus those written by all deletes that are
    /// already admitted.
    ///
    /// The limit is normally this member's share of the free space. It is higher for a delete that
    /// a client cannot split into smaller requests, such as deleting a single long key or revoking
    /// a lease. Only voters allow the higher limit, so that the total by which the members can
    /// exceed their shares does not grow with the number of read replicas.
    pub(crate) fn limit_bytes(&self, operation: &Operation) -> u64 {
        match operation {
            _ if !self.room.is_voter => self.share_bytes(),
            Operation::RevokeLease { .. } | Operation::LeaseTime(_) => self.room.bytes,
            _ => self.share_bytes().max(SMALL_DELETION_BYTES).min(self.room.bytes),
        }
    }

    /// Admits an operation if the budget has room for the bytes that its deletes write to disk.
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
