//! Storage for Raft: small traits for what a node keeps on disk, their implementations, and
//! conformance suites for your own.
//!
//! | Trait | Stores | Implementations |
//! |---|---|---|
//! | [`LogStore`] | the log, the term and the vote | [`memory`], [`segments`], `rocksdb::log` |
//! | [`LogFactory`] | nothing: it opens a log for a node | [`segments`], `rocksdb::log` |
//! | [`SnapshotStore`] | local and received snapshots | [`snapshots`] |
//! | [`StateStore`] | an ordered map, for a state machine | [`memory`], `rocksdb` |
//! | [`RawStateMachine`] | the replicated state | provided by the application |
//!
//! Segments and snapshots access the file system through the [`files::Files`] trait, so that tests
//! can substitute one that loses unsynced data in a crash.
//!
//! # Example
//!
//! This writes a vote and an entry to a log on disk, and recovers both as a restarted node would.
//!
//! ```
//! use std::sync::Arc;
//!
//! use balsa_raft_storage::files::OsFiles;
//! use balsa_raft_storage::raft_core::{
//!     Entry, EntryKind, HardState, Index, Membership, NodeId, SnapshotMeta, Term,
//! };
//! use balsa_raft_storage::segments::{SegmentLog, SegmentsConfig};
//! use balsa_raft_storage::{LogStore, LogWrite};
//!
//! let directory = tempfile::tempdir()?;
//! let files = Arc::new(OsFiles::new(directory.path())?);
//! // The directory records its node and cluster, and rejects any other. Use a random seed.
//! let node = NodeId(1);
//! let cluster = 7;
//! let seed = 42;
//! let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([node]));
//! let config = || SegmentsConfig::new(node, cluster, seed, bootstrap.clone());
//!
//! let hard_state = HardState { term: Term(1), vote: Some(node) };
//! let entry = Entry {
//!     term: Term(1),
//!     index: Index(1),
//!     kind: EntryKind::COMMAND,
//!     format: 1,
//!     payload: "x = 1".into(),
//!     request: None,
//! };
//! let mut log = SegmentLog::open(files.clone(), config())?;
//! // One fsync makes the whole group durable.
//! log.write(&[LogWrite::HardState(hard_state), LogWrite::Append(vec![entry.clone()])])?;
//! drop(log);
//!
//! let log = SegmentLog::open(files, config())?;
//! assert_eq!(log.recovered().hard_state, hard_state);
//! assert_eq!(log.reader().read(Index(1), Index(1), u64::MAX)?, [entry]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! To use another storage engine, implement the trait and run its suite in
//! `testing::conformance`, which injects crashes and checks what the store recovers.
//!
//! # Features
//!
//! - `rocksdb`: the `rocksdb` module. RocksDB takes minutes to compile.
//! - `testing`: the `testing` module, with the simulated file system and the conformance suites.

mod cursor;
mod directory;
mod dump;
mod encoding;
mod error;
pub mod files;
mod log_factory;
mod log_files;
mod log_store;
pub mod memory;
#[cfg(feature = "planted-bugs")]
mod planted;
mod progress;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;
pub mod segments;
mod snapshot_store;
pub mod snapshots;
mod state_machine;
mod state_store;
#[cfg(feature = "testing")]
pub mod testing;

pub use cursor::{BorrowedRow, Cursor, ScanCursor};
pub use directory::DirectoryId;
pub use error::StorageError;
pub use log_factory::{
    LogDirectory, LogFactory, LogLoss, ReadOnlyLog, SalvagedLog, built_in_log_store,
};
pub use log_store::{LogReader, LogStore, LogVerifier, LogWrite, MAX_ENTRY_BYTES, RecoveredLog};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use snapshot_store::{
    Chunk, ChunkSink, MAX_FILE_NAME_BYTES, SnapshotSink, SnapshotSource, SnapshotStore,
    is_file_name,
};
pub use state_machine::{AcceptAll, RawStateMachine, SnapshotJob, Validator, advance};
pub use state_store::{
    Checkpoint, DamageObserver, Keyspace, Mutation, Order, STATE_OPEN_FILES, Scan, SpaceNeeds,
    StateStore, StateView,
};

// The crates whose types appear in this crate's signatures.
pub use {balsa_raft_core as raft_core, bytes};
