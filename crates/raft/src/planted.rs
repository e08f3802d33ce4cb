//! The bugs that can be planted in exactly-once writes. Compiled only with the feature
//! `planted-bugs`; see [`balsa_raft_core::plant`].

/// A bug that applies a write twice; see `tests/known-failures.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bug {
    /// A snapshot has the state, but not the reply table.
    SnapshotOmitsReplies,
    /// A write that is not in the reply table is applied, however old it is.
    AppliesExpiredRetry,
    /// A retry carries the current applied index instead of the index of the first attempt, so the
    /// write looks newer than it is.
    RetryLooksNew,
}

impl Bug {
    /// All bugs, in the order of the table in `tests/known-failures.md`.
    pub const ALL: &[Bug] =
        &[Bug::SnapshotOmitsReplies, Bug::AppliesExpiredRetry, Bug::RetryLooksNew];

    /// The name that selects the bug.
    pub fn name(self) -> &'static str {
        match self {
            Bug::SnapshotOmitsReplies => "snapshot-omits-replies",
            Bug::AppliesExpiredRetry => "applies-expired-retry",
            Bug::RetryLooksNew => "retry-looks-new",
        }
    }

    /// Its row in the table in `tests/known-failures.md`.
    pub fn row(self) -> u8 {
        match self {
            Bug::SnapshotOmitsReplies => 63,
            Bug::AppliesExpiredRetry => 64,
            Bug::RetryLooksNew => 65,
        }
    }
}
