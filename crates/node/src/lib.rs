//! A replicated key-value store with etcd's semantics, to embed in a Rust program.
//!
//! ```toml
//! [dependencies.balsa-node]
//! path = "../balsa/crates/node" # not on crates.io yet
//! default-features = false
//! ```
//!
//! A [`NodeBuilder`] starts a [`Node`], and the node's [`Client`] reads and writes without a network
//! round trip. By default the node is a cluster of one; [`NodeBuilder::initial_members`] and
//! [`NodeBuilder::join`] make it a member of a larger one.
//!
//! ```
//! use balsa_node::kv::{KeyRange, RangeRequest};
//! use balsa_node::{Consistency, Node};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let node = Node::builder().data_dir(directory.path()).start().await?;
//! let client = node.client();
//!
//! // A put returns once a majority has synced it to disk.
//! let mut changes = client.watch(KeyRange::prefix("colour/"))?;
//! client.put("colour/leaf", "green").await?;
//! client.put("colour/sky", "blue").await?;
//!
//! let event = changes.next().await.expect("a watch only ends after an error")?;
//! assert_eq!(event.kv.key, "colour/leaf");
//!
//! let colours = RangeRequest::new(KeyRange::prefix("colour/"));
//! assert_eq!(client.range(colours, Consistency::Linearizable).await?.count, 2);
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The client dereferences to a [`client::Client`], which has the calls for keys, watches, leases
//! and locks. Other processes get that same type from the crate `balsa-client`, and reach the store
//! through etcd's API, which `Node::serve` provides.
//!
//! To replicate your own state instead, use the crate `balsa-raft`.
//!
//! | Feature | Adds |
//! |---|---|
//! | `server` | etcd's gRPC and HTTP API as `Node::serve` and `balsa_node::api` |
//! | `tls-aws-lc` | aws-lc-rs for TLS, unless the program installs another [crypto provider](balsa_raft_net::tls#the-crypto-provider); turn it off if the program uses rustls with `ring` |
//! | `s3` | archives in S3-compatible buckets, for `NodeBuilder::rebuild_from` |
//! | `rocksdb` | the state on disk, so that it can be larger than memory; needs a C++ compiler and libclang |
//! | `binary` (default) | the `balsa` binary, its dependencies and its allocator, with `server` and `tls-aws-lc` |
//! | `jemalloc`, `production` | only for the binary; a program that embeds a node chooses its own allocator |
//!
//! Without `rocksdb` the state is in memory, and has a [quota](NodeBuilder::quota_bytes) by
//! default. Old revisions count towards the quota, so set [`NodeBuilder::auto_compaction`]. The log
//! and the snapshots are always on disk, so no acknowledged write is lost.
//!
//! A node that is built with `rocksdb` can take over the data directory of a node that is built
//! without it, but not the other way round. The two builds cannot be mixed in one cluster.

mod backups;
mod builder;
mod etcd_files;
mod node;

pub use balsa_client::metrics;
pub use balsa_kv_service::{Client, Consistency, Error, SharedError};
pub use builder::{NodeBuilder, NodeStartError};
pub use bytes::Bytes;
pub use node::Node;

pub use balsa_client as client;
#[cfg(feature = "server")]
pub use balsa_etcd_api as api;
pub use balsa_kv_service as service;
pub use balsa_raft_runtime as replica;

/// Users, roles and permissions. [`Client::auth`] manages them.
pub mod auth {
    pub use balsa_kv_service::Auth;
    pub use balsa_kv_statemachine::auth::{Access, AuthChange, AuthError, AuthStatus, Permission};
}

/// Backups. [`Maintenance::backup`](cluster::Maintenance::backup) takes one from a running member,
/// and [`backup::export`] from a stopped member. [`NodeBuilder::restore`] restores a backup.
pub mod backup {
    #[cfg(feature = "server")]
    pub use balsa_backup::{Archive, KeyFile, RebuildConfig};
    pub use balsa_kv_service::Backup;
    pub use balsa_kv_statemachine::backup::LostKeys;
    pub use balsa_raft_runtime::offline::StoppedMember;

    #[cfg(feature = "server")]
    pub use crate::backups::export::rescue_encrypted;
    pub use crate::backups::export::{ExportError, ExportReport, RescueOptions, export, rescue};
    pub use crate::backups::restore::{RestoreError, RestoreReport, RestoreSource};
}

/// Members, their status and their alarms: [`Client::cluster`] and [`Client::maintenance`].
pub mod cluster {
    pub use balsa_client::cluster::Status;
    pub use balsa_kv_service::{
        Cause, Cluster, Condition, Diagnosis, FormatVersions, Header, InconsistencyError,
        LeaseCounts, Maintenance, NodeActivity, NodeStatus, SpaceLimit,
    };
    pub use balsa_kv_statemachine::FORMAT_VERSION;
    pub use balsa_kv_statemachine::watch::WatchCounts;
    pub use balsa_kv_statemachine::{Activity, Alarm, AlarmKind, HashKv, StateHash};
    pub use balsa_raft_core::{Index, NodeId, RoleName, Term};
    pub use balsa_raft_net::PeerCounts;
    pub use balsa_raft_net::{ChangeRejection, Epoch, MemberChange, MemberStatus};
    pub use balsa_raft_runtime::membership::{InitialMember, cluster_id, member_id};
    pub use balsa_raft_runtime::{NodeError, NotReady};
}

/// The arguments of [`NodeBuilder`]'s methods.
pub mod config {
    pub use balsa_kv_service::{
        AuthConfig, ClientLimits, CorruptionChecks, MemoryLimit, RootPassword,
    };
    pub use balsa_kv_statemachine::background::AutoCompaction;
    pub use balsa_raft_runtime::config::*;
    pub use balsa_raft_storage::built_in_log_store;
    #[cfg(feature = "rocksdb")]
    pub use balsa_raft_storage::rocksdb::RocksLogFactory;

    pub use crate::builder::NodeSettingNames;
}

/// Reading, writing and watching keys: the requests and their responses.
pub mod kv {
    pub use balsa_client::kv::*;
}

/// A cluster that replays the history of another cluster.
///
/// [`NodeBuilder::restore_standby`] creates it, and
/// [`Maintenance::execute_standby`](cluster::Maintenance::execute_standby) applies revisions to it.
pub mod standby {
    pub use balsa_kv_statemachine::standby::*;
}

/// Leases, and the locks and elections that are built on them.
pub mod lease {
    pub use balsa_client::lease::*;
    pub use balsa_kv_service::server::LockKey;
}
