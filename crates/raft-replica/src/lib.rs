//! Replicates your own state machine with Raft. You write the function that applies a command; the
//! node brings the log on disk, the network, joining, forwarding, retries and snapshots. A write is
//! acknowledged only after a majority has synced it to disk, and is applied exactly once.
//!
//! ```
//! use balsa_raft_replica::{Replicated, ReplicatedNode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! impl Replicated for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let directory = directory.path();
//! let node = ReplicatedNode::<Counter>::builder().data_dir(directory).start().await?;
//! assert_eq!(node.write(5).await?, 5);
//! assert_eq!(node.read(|counter| counter.0).await?, 5);
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The package is `balsa-raft-replica`. The example also needs `serde` with the feature `derive`, and
//! an async runtime such as `tokio`.
//!
//! | To | Use |
//! |---|---|
//! | keep the state in memory | [`Replicated`], [`Builder::start`] |
//! | keep it in SQLite, redb or files | [`StateMachine`], [`Builder::start_with`] |
//! | write | [`write`](ReplicatedNode::write), [`write_batch`](ReplicatedNode::write_batch), [`write_with_key`](ReplicatedNode::write_with_key) |
//! | find out what became of a write that timed out | [`resolve`](ReplicatedNode::resolve) |
//! | read, or wait for a change | [`read`](ReplicatedNode::read), [`read_local`](ReplicatedNode::read_local), [`wait_for`](ReplicatedNode::wait_for) |
//! | wait for the cluster after a start | [`wait_until_ready`](ReplicatedNode::wait_until_ready), [`check_ready`](ReplicatedNode::check_ready) |
//! | delete data while a disk is nearly full | [`Replicated::frees_space`], [`space`] |
//! | upgrade the program, or roll it back | [versions](StateMachine#versions), [`format_versions`](ReplicatedNode::format_versions), [`Builder::max_format_version`] |
//! | choose the encoding of commands | [`Replicated::codec`], [`Codec`] |
//! | run a task on one node | [`while_leader`](ReplicatedNode::while_leader) |
//! | begin with existing data | [`Builder::start_with`] |
//! | back up and restore | [`backup`](ReplicatedNode::backup), [`backup_to_file`](ReplicatedNode::backup_to_file), [`Builder::restore`] |
//! | check that the replicas are equal | [`compare_replicas`](ReplicatedNode::compare_replicas) |
//! | test with crashes and partitions | `testing::TestCluster`, with the feature `testing` |
//! | simulate nodes deterministically | [`environment::SimulatedProcess`] |
//!
//! # A cluster
//!
//! The first node bootstraps the cluster. Every other node needs the address of one member:
//!
//! ```no_run
//! # use balsa_raft_replica::{BoxError, ReplicatedNode, StateMachine};
//! # async fn run<Counter: StateMachine + Default>() -> Result<(), BoxError> {
//! let node = |name| ReplicatedNode::<Counter>::builder().name(name).data_dir("./data");
//! // On the first machine:
//! let a = node("a").address("10.0.0.1:2380").start().await?;
//! // On the second:
//! let b = node("b").address("10.0.0.2:2380").join(["10.0.0.1:2380"]).start().await?;
//! b.wait_until_voter().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A node that has lost its disk replaces itself when it is started with [`Builder::join`]. So once
//! the cluster runs, let the first node join too: with an empty directory and no `join`, it would
//! bootstrap a second cluster. With [`Builder::bootstrap_member`], all nodes can use the same
//! settings from the start. The peer port has no authentication without [`Builder::peer_tls`].
//!
//! # Backups
//!
//! Any node writes a backup while the cluster runs. A restore makes a new cluster from it:
//!
//! ```no_run
//! # use balsa_raft_replica::{BoxError, ReplicatedNode, StateMachine};
//! # async fn run<Counter: StateMachine + Default>(node: ReplicatedNode<Counter>) -> Result<(), BoxError> {
//! node.backup_to_file("counter.backup").await?;
//!
//! // On the first new machine. The others join it.
//! let restored = ReplicatedNode::<Counter>::builder()
//!     .name("a")
//!     .initial_members([("a", "10.0.1.1:2380")])
//!     .restore("counter.backup")
//!     .start()
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Metrics and traces
//!
//! Install a recorder for the [`metrics`] crate before the node starts. Every metric has the label
//! `member`, with the node's name.
//!
//! | Metric | Meaning |
//! |---|---|
//! | `raft_has_leader`, `raft_is_leader`, `raft_term`, `raft_applied_index` | the node's status |
//! | `raft_commands_total`, `raft_commands_failed_total` | commands written through this node |
//! | `raft_write_retries_total`, `raft_write_duplicates_total` | repeated attempts; those that had already been applied |
//! | `raft_write_duration_seconds`, `raft_read_duration_seconds` | latency; concurrent writes may share an entry, and count once |
//! | `raft_log_write_duration_seconds`, `raft_apply_duration_seconds` | time for one log write with its fsync; for one batch |
//! | `raft_snapshots_taken_total`, `raft_snapshots_installed_total` | own and received snapshots |
//! | `raft_snapshots_failed_total` | snapshots that could not be written; the log grows until one succeeds |
//! | `raft_replicas_diverged` | 1 from a [comparison](ReplicatedNode::compare_replicas) by this node that finds a difference, until one finds all replicas equal |
//! | `raft_reply_table_bytes` | see [`Builder::reply_table_bytes`] |
//!
//! The node logs through [`tracing`]. At the level `debug` it has the spans `write` and `read`, as
//! children of the caller's span, and `apply`, `prepare_snapshot` and `restore_snapshot`. To follow
//! a write through all members, run it in a [`Trace`] and collect its [`Span`]s with an [`Observer`].
//!
//! # Lower levels
//!
//! [`Builder::open`] runs a [`RawStateMachine`](balsa_raft_storage::RawStateMachine), which sees raw log
//! entries and has no exactly-once writes. It ends in a [`Replica`], which owns the threads, and
//! its [`ReplicaHandle`], through which all requests pass. A [`ReplicatedNode`] wraps these two.

#![deny(missing_debug_implementations)]

mod application;
mod builder;
pub mod directory;
pub mod environment;
mod error;
pub mod identity;
pub mod membership;
pub mod offline;
#[cfg(feature = "planted-bugs")]
mod planted;
mod replica;
mod runtime;
mod settings;
pub mod space;
mod start;
pub mod telemetry;
mod workers;

#[cfg(feature = "testing")]
pub use application::testing;
pub use application::{BackupError, CompareError, ErrorSource, ReplicatedNode, ReplicationError};
pub use balsa_raft_machine::{
    Batch, BoxError, Codec, MessagePack, Outcome, Postcard, Replicated, Resolution, Row,
    RowChanges, Schema, SnapshotWriter, StateMachine, UnresolvedWrite,
};
pub use balsa_raft_net::Shortage;
pub use builder::Builder;
pub use directory::DataDir;
pub use error::{
    AdmissionError, ConfigError, ForceError, JoinError, MemberMismatch, NodeError, Rival,
    StartError,
};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use replica::{FormatVersions, MemberRecords, NodeObserver, NotReady, Replica, ReplicaHandle};
pub use runtime::NodeRuntime;
// For the API server, which has a dedicated runtime.
#[doc(hidden)]
pub use runtime::OwnedRuntime;
pub use settings::{SettingNames, Settings, StartMode};
pub use start::{InitialState, LostTail, OpenedNode, StartReport, StartedNode};
pub use workers::{
    CallError, Guard, Leadership, NoopObserver, Observer, Span, TRACE_TARGET, Threads, Trace,
};

/// For the tests of this crate, which run the workers on failing stores.
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod internals {
    pub use crate::workers::{WorkerHandle, WorkerSet};
}

// The crates whose types appear in this crate's signatures.
pub use {
    balsa_raft_core as raft_core, balsa_raft_driver as raft_driver, balsa_raft_net as raft_net,
    balsa_raft_storage as raft_storage, bytes, tokio_util,
};
