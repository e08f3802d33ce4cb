//! Checks that every implementation of the storage traits must pass.
//!
//! The author of an implementation writes a small fixture, which opens the store and simulates
//! crashes, and calls one function in a test:
//!
//! | trait | fixture | function |
//! |---|---|---|
//! | [`LogStore`](crate::LogStore) | [`LogFixture`] | [`log_store`] |
//! | [`StateStore`](crate::StateStore) | [`StateFixture`] | [`state_store`] |
//! | [`SnapshotStore`](crate::SnapshotStore) | [`SnapshotFixture`] | [`snapshot_store`] |
//! | [`StateMachine`](crate::StateMachine) | [`MachineFixture`] | [`state_machine`] |
//!
//! The checks make random operations and compare the results with a simple model. If the fixture
//! supports it, they crash the machine at every operation. A failed check panics with a message
//! that names the seed. The same seed gives the same run.

mod log;
mod machine;
mod snapshots;
mod state;

use raft_core::{Membership, NodeId, SnapshotMeta};

pub use log::{LogFixture, log_store};
pub use machine::{MachineFixture, state_machine};
pub use snapshots::{SnapshotFixture, snapshot_store};
pub use state::{StateFixture, state_store};

/// The position after which all logs of the checks begin.
fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::of_voters([NodeId(1), NodeId(2), NodeId(3)]))
}
