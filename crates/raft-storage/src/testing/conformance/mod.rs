//! Conformance suites that every implementation of the storage traits must pass.
//!
//! To test an implementation, write a small fixture that opens the store and simulates crashes, and
//! call one function from a test:
//!
//! | trait | fixture | function |
//! |---|---|---|
//! | [`LogStore`](crate::LogStore) | [`LogFixture`] | [`log_store`] |
//! | [`StateStore`](crate::StateStore) | [`StateFixture`] | [`state_store`] |
//! | [`SnapshotStore`](crate::SnapshotStore) | [`SnapshotFixture`] | [`snapshot_store`] |
//! | [`RawStateMachine`](crate::RawStateMachine) | [`MachineFixture`] | [`state_machine`] |
//!
//! The suites run random operations and compare the results with a simple model. If the fixture
//! supports it, they crash the machine at every operation. A failed check panics with a message
//! that includes the seed, and the same seed reproduces the run. For a slow store, each function
//! has a variant that takes the number of seeds, such as [`log_store_with_seeds`].

mod log;
mod machine;
mod snapshots;
mod state;

use balsa_raft_core::{Membership, NodeId, SnapshotMeta};

pub use log::{LogFixture, log_store, log_store_with_seeds};
pub use machine::{MachineFixture, state_machine, state_machine_with_seeds};
pub use snapshots::{SnapshotFixture, snapshot_store, snapshot_store_with_seeds};
pub use state::{StateFixture, state_store, state_store_with_seeds};

/// The position after which every log in the suites starts.
fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1), NodeId(2), NodeId(3)]))
}
