//! The bugs that can be planted in exactly-once writes. Compiled only with the feature
//! `planted-bugs`; see [`balsa_raft_core::plant`].

balsa_raft_core::planted_bugs! {
    /// A bug that applies a write twice; see `tests/known-failures.md`.
    pub enum Bug {
        /// A snapshot has the state, but not the reply table.
        SnapshotOmitsReplies = "snapshot-omits-replies", row 63;
        /// A write that is not in the reply table is applied, however old it is.
        AppliesExpiredRetry = "applies-expired-retry", row 64;
        /// A retry carries the current applied index instead of the index of the first attempt, so
        /// the write looks newer than it is.
        RetryLooksNew = "retry-looks-new", row 65;
    }
}
