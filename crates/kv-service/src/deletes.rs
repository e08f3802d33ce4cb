//! Admits deletes into the free disk space (docs/adr/0008-sick-members.md).
//!
//! A delete writes its keys again, as history, which a compaction removes later. A member keeps
//! space only for a small batch or for the largest lease, so a larger delete could end all members
//! at once. Usually the disks could take the deletion of every key, and nothing is measured.

use std::sync::{Arc, Weak};
use std::time::Duration;

use balsa_kv_statemachine::limits::{MAX_DELETION_BYTES, SMALL_DELETION_BYTES};
use tokio::time::Instant;

/// For how long an applied delete may be missing from the members' reports of their free space.
const REPORT_DELAY: Duration = Duration::from_millis(600);

/// What the deletes at this member may write. It does no I/O.
pub(crate) struct DeleteBudget {
    /// What the disks of a majority can take, in bytes.
    room_bytes: u64,
    voters: u64,
    admitted: Vec<AdmittedDelete>,
    /// Their sum.
    admitted_bytes: u64,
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
        DeleteBudget { room_bytes: u64::MAX, voters: 1, admitted: Vec::new(), admitted_bytes: 0 }
    }

    /// Takes in a check of the disks.
    pub(crate) fn update(&mut self, room_bytes: u64, voters: usize, now: Instant) {
        self.room_bytes = room_bytes;
        self.voters = voters.max(1) as u64;
        self.admitted.retain_mut(|delete| {
            delete.guard.strong_count() > 0
                || now < *delete.ended_at.get_or_insert(now) + REPORT_DELAY
        });
        self.admitted_bytes = self.admitted.iter().map(|delete| delete.bytes).sum();
    }

    /// Whether this many bytes fit beside the admitted deletes.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.admitted_bytes.saturating_add(bytes) <= self.room_bytes
    }

    /// Whether the largest delete that any state allows would fit.
    pub(crate) fn is_ample(&self) -> bool {
        self.share_bytes() >= MAX_DELETION_BYTES
    }

    /// The limit for the deletes of leases, which cannot be split.
    pub(crate) fn room_bytes(&self) -> u64 {
        self.room_bytes
    }

    /// The limit for the deletes of ranges. Each of the other voters may be admitting as much.
    pub(crate) fn share_bytes(&self) -> u64 {
        (self.room_bytes / self.voters).max(SMALL_DELETION_BYTES).min(self.room_bytes)
    }

    /// Admits a delete, if all admitted ones then stay within `limit`.
    pub(crate) fn admit(&mut self, bytes: u64, limit: u64, guard: &DeleteGuard) -> bool {
        if bytes == 0 {
            return true;
        }
        let fits = self.admitted_bytes.saturating_add(bytes) <= limit;
        if fits {
            let guard = Arc::downgrade(guard);
            self.admitted.push(AdmittedDelete { bytes, guard, ended_at: None });
            self.admitted_bytes += bytes;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delete_counts_until_the_reports_can_include_it() {
        let start = Instant::now();
        let mut budget = DeleteBudget::unlimited();
        let guard = DeleteGuard::default();
        assert!(budget.admit(60, 100, &guard));
        assert!(!budget.admit(41, 100, &guard));

        let mut has_room_at = |delays| {
            budget.update(100, 1, start + REPORT_DELAY * delays);
            budget.has_room_for(41)
        };
        assert!(!has_room_at(0) && !has_room_at(10));
        drop(guard);
        assert!(!has_room_at(11));
        assert!(has_room_at(12));
    }

    #[test]
    fn the_voters_share_the_room_but_each_may_delete_a_small_batch() {
        let small = SMALL_DELETION_BYTES;
        for (room, share) in [(9 * small, 3 * small), (2 * small, small), (7, 7)] {
            let mut budget = DeleteBudget::unlimited();
            budget.update(room, 3, Instant::now());
            assert_eq!(budget.share_bytes(), share);
        }
    }
}
