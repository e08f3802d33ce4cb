//! The bugs that can be planted in the service. Compiled only with the feature `planted-bugs`; see
//! [`balsa_raft_core::plant`].

/// A bug that only the simulation of whole nodes can find; see `docs/known-failures.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A call for a lock that fails deletes its key, even if another call holds the lock with it.
    FailedLockCallUnlocks,
}

impl Bug {
    /// The name that selects the bug.
    pub fn name(self) -> &'static str {
        match self {
            Bug::FailedLockCallUnlocks => "failed-lock-call-unlocks",
        }
    }

    /// Its row in the table in `docs/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::FailedLockCallUnlocks => 75,
        }
    }
}
