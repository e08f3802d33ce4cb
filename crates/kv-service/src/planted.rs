//! The bugs that can be planted in the service. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use balsa_kv_statemachine::KvView;
use balsa_kv_statemachine::background::leases::{LeaseCall, LeaseKeeper};
use balsa_raft_core::Index;

/// A bug that only the simulation of whole nodes can find; see `tests/known-failures.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A leader renews a lease without asking the other nodes whether it still leads.
    RenewsUnconfirmed,
    /// A failed attempt to acquire a lock deletes its key, even if another call holds the lock with
    /// the same key.
    FailedLockCallUnlocks,
    /// A node with a root password is ready before it has created the user `root`.
    ServesBeforeRoot,
}

impl Bug {
    /// The name that selects the bug.
    pub fn name(self) -> &'static str {
        match self {
            Bug::RenewsUnconfirmed => "renews-unconfirmed",
            Bug::FailedLockCallUnlocks => "failed-lock-call-unlocks",
            Bug::ServesBeforeRoot => "serves-before-root",
        }
    }

    /// The bug's row in the table in `tests/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::RenewsUnconfirmed => 49,
            Bug::FailedLockCallUnlocks => 75,
            Bug::ServesBeforeRoot => 84,
        }
    }
}

/// [`Bug::RenewsUnconfirmed`]: lets a renewal proceed without the heartbeat round that confirms the
/// leadership.
pub(crate) fn unconfirmed(
    keeper: &mut LeaseKeeper,
    view: &KvView,
    mut call: LeaseCall,
) -> LeaseCall {
    keeper.read_log(view, &mut call, Index::ZERO, &[]);
    call
}
