//! Storage for Raft: what a node keeps on its disks, as small traits, with implementations and a
//! public conformance suite.
//!
//! | trait | stores | implementations |
//! |---|---|---|
//! | [`LogStore`] | the log, the term and the vote | [`memory`], [`segments`], `rocksdb::log` |
//! | [`SnapshotStore`] | snapshots, the node's own and received ones | [`snapshots`] |
//! | [`StateStore`] | keys and values in key order, for a state machine | [`memory`], `rocksdb` |
//! | [`StateMachine`] | the replicated state | `kv-statemachine`, or the user's |
//!
//! Segments and snapshots use the file system through the small trait [`files::Files`]. Its
//! simulated implementation loses what was not synced, so that crashes can be tested. The module
//! `rocksdb` belongs to the feature of that name, which is on by default and takes minutes to
//! compile. The `testing::conformance` suite tests any implementation of these traits.

mod directory;
mod dump;
mod encoding;
mod error;
pub mod files;
mod log_store;
pub mod memory;
#[cfg(feature = "planted-bugs")]
mod planted;
mod random;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;
pub mod segments;
mod snapshot_store;
pub mod snapshots;
mod state_machine;
mod state_store;
#[cfg(feature = "testing")]
pub mod testing;

pub use directory::DirectoryId;
pub use error::StorageError;
pub use log_store::{LogReader, LogStore, LogWrite, RecoveredLog};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use snapshot_store::{Chunk, ChunkSink, SnapshotSink, SnapshotSource, SnapshotStore};
pub use state_machine::{SnapshotJob, StateMachine, advance};
pub use state_store::{Checkpoint, Keyspace, Mutation, Order, Scan, StateStore, StateView};
