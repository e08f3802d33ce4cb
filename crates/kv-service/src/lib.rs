//! The key-value store as a running service: [`balsa_kv_statemachine`] on a [`balsa_raft_runtime`]
//! node.
//!
//! A [`Client`] reads, writes and watches keys, and manages leases and locks, within the process.
//! Its [`Auth`], [`Cluster`] and [`Maintenance`] are for administration, and the gRPC API is built
//! on a [`server::Backend`]. To embed a store, start with the crate `balsa-node`, which opens the
//! disks and returns a `Client`.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//!
//! use balsa_kv_service::kv_statemachine::PutRequest;
//! use balsa_kv_service::raft_runtime::Settings;
//! use balsa_kv_service::{KvConfig, KvService, StartUntil, StateInMemory};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let settings = Settings::new(directory.path());
//! let config = KvConfig::default();
//! let service = KvService::start(settings, StateInMemory, config, StartUntil::Replayed).await?;
//!
//! // A key with a lease is deleted when the lease ends.
//! let client = service.client();
//! let lease = client.grant_lease(Duration::from_secs(60)).await?.lease;
//! client.put_with(PutRequest { lease, ..PutRequest::new("workers/a", "idle") }).await?;
//! assert!(client.get("workers/a").await?.is_some());
//! client.revoke_lease(lease).await?;
//! assert!(client.get("workers/a").await?.is_none());
//! service.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `start`, `service`, `bump` | start and stop; bumping the revision of a forced new cluster |
//! | `backend` | every request, one file for each feature; follow a write from `backend/kv.rs` |
//! | `memory` | the memory budget: how it is sized and divided |
//! | `pacer` | how much of a flood of writes may be in flight while others write |
//! | `background` | automatic compaction and corruption checks |
//! | `space` | which puts and deletes fit on the disk and into the quota, and the alarm `NOSPACE` |
//! | `calls`, `peer_service` | calls between members: lease renewals, hashes, status, timelines, writers, leader transfers |
//!
//! The deterministic logic that all replicas share is in [`balsa_kv_statemachine`]. This crate adds
//! what is local to a member: clocks, threads, retries and limits.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod backend;
mod background;
mod bump;
mod calls;
mod error;
mod memory;
mod pacer;
mod peer_service;
#[cfg(feature = "planted-bugs")]
mod planted;
mod service;
mod space;
mod start;

pub use backend::{
    Auth, AuthConfig, Backup, Client, ClientLimits, Cluster, Consistency, FormatVersions, Header,
    LeaseCounts, Maintenance, NodeActivity, NodeStatus, RootPassword, UnusableRoot,
};
pub use background::corruption::{CorruptionChecks, InconsistencyError};
pub use balsa_client::kv::Watch;
pub use balsa_client::lease::{ElectionObserver, LeaseGuard, LeaseTime, LockGuard};
pub use balsa_client::{Error, SharedError};
pub use balsa_raft_runtime::{Cause, Condition, Diagnosis};

pub use memory::MemoryLimit;
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use service::{KvConfig, KvService};
pub use space::SpaceLimit;
pub use space::quota::Quota;
pub use start::{KvStartError, StartUntil, StateCondition, StateFactory, StateInMemory};

// The crates whose types appear in this crate's signatures.
pub use {
    balsa_kv_statemachine as kv_statemachine, balsa_memory_budget as memory_budget,
    balsa_raft_core as raft_core, balsa_raft_net as raft_net, balsa_raft_runtime as raft_runtime,
    balsa_raft_storage as raft_storage, bytes,
};

/// Types for building a server on top of the store.
///
/// Beyond the ordinary calls of a [`Client`], they let a server act for a remote caller, account
/// for that caller's memory, and serve many watchers or leases on one stream.
pub mod server {
    pub use crate::backend::{
        Auditor, Backend, BrowsePage, Identity, ListReader, MeteredResponse, NodeWatchStream,
        PeerHandler, RenewalBatch, StreamItem, Waits, WriteOutcome, WriteRecord, WriteStep,
        is_denial, network,
    };
    pub use balsa_client::store::queue::{LockKey, keys_below};
    pub use balsa_client::store::{Store, queue};
    pub use balsa_memory_budget::{Accounts, ClientIdentity, Pools, Resources, SMALL_BYTES};
}
