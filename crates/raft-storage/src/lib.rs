//! Storage for Raft: small traits for what a node keeps on disk, their implementations, and
//! conformance suites for your own.
//!
//! | Trait | Stores | Implementations |
//! |---|---|---|
//! | [`LogStore`] | the log, the term and the vote | [`memory`], [`segments`], `rocksdb::log` |
//! | [`SnapshotStore`] | local and received snapshots | [`snapshots`] |
//! | [`StateStore`] | an ordered map, for a state machine | [`memory`], `rocksdb` |
//! | [`RawStateMachine`] | the replicated state | provided by the application |
//!
//! Segments and snapshots access the file system through the [`files::Files`] trait, so that tests
//! can substitute one that loses unsynced data in a crash.
//!
//! # Features
//!
//! - `rocksdb`: the `rocksdb` module. RocksDB takes minutes to compile.
//! - `testing`: the `testing` module, with the simulated file system and the conformance suites.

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
pub use state_machine::{RawStateMachine, SnapshotJob, advance};
pub use state_store::{Checkpoint, Keyspace, Mutation, Order, Scan, StateStore, StateView};

// The crates whose types appear in this crate's signatures.
pub use {bytes, raft_core};
