//! The bugs that can be planted in the service. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

use balsa_kv_statemachine::KvView;
use balsa_kv_statemachine::background::leases::{LeaseCall, LeaseKeeper};
use balsa_raft_core::Index;

balsa_raft_core::planted_bugs! {
    /// A bug that only the simulation of whole nodes can find; see `tests/known-failures.md`.
    pub enum Bug {
        /// A leader renews a lease without asking the other nodes whether it still leads.
        RenewsUnconfirmed = "renews-unconfirmed", row 49;
        /// A failed attempt to acquire a lock deletes its key, even if another call holds the lock
        /// with the same key.
        FailedLockCallUnlocks = "failed-lock-call-unlocks", row 75;
        /// A node with a root password is ready before it has created the user `root`.
        ServesBeforeRoot = "serves-before-root", row 84;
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
