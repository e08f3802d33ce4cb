//! Replicates your own state machine with Raft. You write the function that applies a command.
//!
//! The library provides the on-disk log, networking, joining a cluster, forwarding to the leader,
//! retries and snapshots. A write is acknowledged only after a majority has synced it to disk, and
//! is applied exactly once.
//!
//! ```
//! use balsa_raft::{Replicated, ReplicatedNode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
//! struct Counter {
//!     total: u64,
//! }
//!
//! #[derive(PartialEq, Serialize, Deserialize)]
//! enum Command {
//!     Add(u64),
//! }
//!
//! impl Replicated for Counter {
//!     type Command = Command;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, Command::Add(amount): Command) -> u64 {
//!         self.total += amount;
//!         self.total
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let directory = directory.path();
//! let node = ReplicatedNode::<Counter>::builder().data_dir(directory).start().await?;
//! assert_eq!(node.write(Command::Add(5)).await?, 5);
//! assert_eq!(node.read(|counter| counter.total).await?, 5);
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The example also needs `serde` with the feature `derive`, and an async runtime such as `tokio`.
//!
//! Every node runs `apply`, so it must be deterministic. The types need `PartialEq` because the
//! node decodes each command and each snapshot that it encodes, and compares the result with the
//! original. [`Replicated`] lists the mistakes that this check cannot detect.
//!
//! | To | Use |
//! |---|---|
//! | keep the state in memory | [`Replicated`], [`Builder::start`] |
//! | keep it in SQLite, redb or files | [`StateMachine`], [`Builder::start_with`] |
//! | keep a large state in RocksDB, with snapshots of hard links | [`FileStateMachine`], [`Checkpointed`] |
//! | write | [`write`](ReplicatedNode::write), [`write_batch`](ReplicatedNode::write_batch), [`write_with_key`](ReplicatedNode::write_with_key) |
//! | find out what became of a write that timed out | [`resolve`](ReplicatedNode::resolve) |
//! | read, or wait for a change | [`read`](ReplicatedNode::read), [`read_local`](ReplicatedNode::read_local), [`wait_for`](ReplicatedNode::wait_for) |
//! | wait for the cluster after a start | [`wait_until_ready`](ReplicatedNode::wait_until_ready), [`check_ready`](ReplicatedNode::check_ready) |
//! | delete data while a disk is nearly full | [`Replicated::frees_space`] |
//! | upgrade the program, or roll it back | [versions](StateMachine#versions), [`format_versions`](ReplicatedNode::format_versions), [`max_format_version`](config::ClusterConfig::max_format_version) |
//! | change the type of the commands or the state | [`Migration`] |
//! | choose the encoding of commands | [`Replicated::codec`], [`Codec`] |
//! | run a task on one node | [`while_leader`](ReplicatedNode::while_leader) |
//! | begin with existing data | [`Builder::start_with`] |
//! | give the state a cache or a channel | [`Transient`] |
//! | back up and restore | [`backup`](ReplicatedNode::backup), [`backup_to_file`](ReplicatedNode::backup_to_file), [`Builder::restore_from`] |
//! | check that the replicas are equal | [`compare_replicas`](ReplicatedNode::compare_replicas) |
//! | test with crashes and partitions | `testing::TestCluster`, with the feature `testing` |
//! | test a release against the previous one | `testing::Samples`, with the same feature |
//! | change timeouts, stores or the transport | [`config`] |
//! | simulate nodes deterministically | [`config::SimulatedProcess`] |
//!
//! # A cluster
//!
//! The first node bootstraps the cluster. Every other node needs the address of one member:
//!
//! ```no_run
//! # use balsa_raft::{BoxError, ReplicatedNode, StateMachine};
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
//! A node that has lost its disk can rejoin the cluster and replace its old member, but only if it
//! is started with [`Builder::join`]. Without `join`, a node with an empty data directory would
//! bootstrap a second cluster. So once the cluster is running, configure `join` on the first node
//! too. Alternatively, name a [bootstrap member](config::ClusterConfig::bootstrap_member), which
//! lets all nodes use the same settings from the start.
//!
//! The peer port has no authentication unless you configure [TLS](config::NetworkConfig).
//!
//! # Backups
//!
//! Any node can write a backup while the cluster is running. Restoring a backup creates a new
//! cluster:
//!
//! ```no_run
//! # use balsa_raft::{BoxError, ReplicatedNode, StateMachine};
//! # async fn run<Counter: StateMachine + Default>(node: ReplicatedNode<Counter>) -> Result<(), BoxError> {
//! node.backup_to_file("counter.backup").await?;
//!
//! // On the first new machine. The others join it.
//! let restored = ReplicatedNode::<Counter>::builder()
//!     .name("a")
//!     .initial_members([("a", "10.0.1.1:2380")])
//!     .restore_from("counter.backup")
//!     .start()
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Metrics and traces
//!
//! Install a recorder for the [`metrics`] crate before the node starts. Every metric has the label
//! `member`, with the node's name. Beside [Raft's own metrics](balsa_raft_runtime::telemetry), such
//! as `raft_has_leader` and `raft_snapshots_failed_total`, the node has these:
//!
//! | Metric | Meaning |
//! |---|---|
//! | `raft_commands_total`, `raft_commands_failed_total` | commands written through this node |
//! | `raft_write_retries_total`, `raft_write_duplicates_total` | retries of writes; retries that found their write already applied |
//! | `raft_write_duration_seconds`, `raft_read_duration_seconds` | latency of writes and reads; concurrent writes that share a log entry count as one |
//! | `raft_replicas_diverged` | set to 1 when a [comparison](ReplicatedNode::compare_replicas) by this node finds a difference, and to 0 when a later one finds all replicas equal |
//! | `raft_snapshot_invalid` | 1 while the state [does not survive a snapshot](Replicated#snapshots), which makes the log grow |
//! | `raft_reply_table_bytes` | see [`Builder::reply_table_bytes`] |
//!
//! The node logs through [`tracing`], inside a span `node` whose field `member` is its name. At the
//! level `debug` it creates the spans `write`, `read`, `apply`, `prepare_snapshot` and
//! `restore_snapshot`. The first two are children of the caller's span. With a
//! `tracing-opentelemetry` layer, the caller's trace also gets
//! [the steps of each request](balsa_raft_runtime::telemetry#logs-and-traces) on all members. A
//! sampled write has a log entry of its own.
//!
//! # Features
//!
//! - `grpc` (default): the gRPC transport between members, with TLS. Without it, a cluster needs
//!   [a transport of your own](config::NetworkConfig::transport), or a
//!   [`LocalNetwork`](config::LocalNetwork) within one process.
//! - `tls-aws-lc`: aws-lc-rs as the crypto provider of TLS. Without it, Balsa leaves that choice to
//!   your program, which installs a provider of rustls before it loads certificates.
//! - `testing`: `TestCluster` and `Samples`, for the tests of your state machine.
//! - `rocksdb-example`: builds the example `rocksdb_store` and its tests. It adds nothing to the
//!   library.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod machine;
mod node;
mod pipe;
#[cfg(feature = "planted-bugs")]
mod planted;

pub use balsa_raft_core::{Index, NodeId, Status, Term};
pub use balsa_raft_net::{MemberChange, MemberStatus};
pub use balsa_raft_runtime::{
    DataDir, FormatVersions, NodeError, NotReady, StartError, config, metrics,
};
pub use machine::{
    Batch, BoxError, Checkpointed, Codec, Damaged, FileStateMachine, MessagePack, Migration,
    Postcard, Replicated, Resolution, Row, RowChanges, SnapshotWriter, StateMachine, Transient,
    UnresolvedWrite,
};
pub use node::{BackupError, Builder, CompareError, ErrorSource, ReplicatedNode, ReplicationError};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;

/// The detailed errors that a [`StartError`] or a [`ReplicationError`] can contain.
pub mod error {
    pub use balsa_raft_driver::request::RejectReason;
    pub use balsa_raft_net::ChangeRejection;
    pub use balsa_raft_runtime::{AdmissionError, ConfigError, ForceError, JoinError};
}

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

// These crates are re-exported for users who implement their own transport or store.
pub use {
    balsa_raft_core as raft_core, balsa_raft_net as raft_net, balsa_raft_storage as raft_storage,
};

#[cfg(feature = "testing")]
pub mod testing {
    //! Tools for testing your own state machine, with the feature `testing`. [`TestCluster`] runs a
    //! cluster in one process, and [`Samples`] checks a release against data from the previous one.
    //!
    //! ```
    //! use balsa_raft::testing::TestCluster;
    //! # #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    //! # struct Counter(u64);
    //! # impl balsa_raft::Replicated for Counter {
    //! #     type Command = u64;
    //! #     type Reply = ();
    //! #     fn apply(&mut self, amount: u64) { self.0 += amount }
    //! # }
    //! # #[tokio::main]
    //! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    //! let mut cluster = TestCluster::<Counter>::start(3).await;
    //! cluster.node(0).write(5).await?;
    //!
    //! // Node 2 misses a write, and catches up from a snapshot.
    //! cluster.crash(2).await;
    //! cluster.node(1).write(1).await?;
    //! cluster.snapshot().await;
    //! cluster.restart(2).await;
    //!
    //! // A fourth node joins.
    //! cluster.join().await;
    //!
    //! assert_eq!(cluster.check_replicas(|counter| counter.0).await?, 6);
    //! # Ok(())
    //! # }
    //! ```
    //!
    //! # Two versions of a program
    //!
    //! To test an upgrade, keep the state machine of the previous release as a second type. Each
    //! node can then run either version:
    //!
    //! ```no_run
    //! # use balsa_raft::testing::TestCluster;
    //! # use balsa_raft::{BoxError, Builder, StateMachine};
    //! # async fn run<Old: StateMachine + Default, New: StateMachine + Default>(
    //! #     old_total: fn(&Old) -> u64,
    //! #     new_total: fn(&New) -> u64,
    //! # ) -> Result<(), BoxError> {
    //! let mut cluster = TestCluster::<Old>::start(3).await;
    //!
    //! // Upgrade one node. It must read a snapshot of the old version.
    //! cluster.snapshot().await;
    //! cluster.stop(0).await;
    //! cluster.restart_as::<New>(0, Builder::start).await?;
    //! cluster.node_as::<New>(0).wait_until_ready().await?;
    //! cluster.check_versions(old_total, new_total).await?;
    //!
    //! // Roll it back.
    //! cluster.stop(0).await;
    //! cluster.restart(0).await;
    //! # Ok(())
    //! # }
    //! ```

    pub use crate::node::samples::Samples;
    pub use crate::node::test_cluster::{Divergence, TestCluster};
}
