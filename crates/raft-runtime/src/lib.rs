//! Runs a [`RawStateMachine`](balsa_raft_storage::RawStateMachine) as a member of a Raft cluster:
//! threads, disks, the transport, joining and membership changes.
//!
//! This is the runtime under the crates `balsa-raft` and `balsa-node`; begin with one of those. Its
//! API is internal, and may change in any release.
//!
//! A node starts in four steps: [`Settings::open`], [`OpenedNode::recover`], [`RecoveredNode::run`]
//! and [`StartedNode::listen`]. Between the steps, the application opens its state machine and builds
//! its services. The result is a [`Replica`], which owns the threads, and a [`ReplicaHandle`],
//! through which all requests pass.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let opened = balsa_raft_runtime::Settings::new(directory.path()).open().await?;
//!
//! // The state machine of a new cluster begins with this membership.
//! assert!(opened.bootstrap().membership.voters.contains(&opened.owner.node));
//! # Ok(())
//! # }
//! ```
//!
//! The feature `grpc` adds the default transport, with TLS.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod builder;
mod closing;
pub mod config;
mod damage;
pub mod directory;
pub mod environment;
mod error;
mod format;
mod health;
pub mod identity;
pub mod joining;
pub mod membership;
pub mod offline;
mod opened_directory;
#[cfg(feature = "planted-bugs")]
mod planted;
mod replica;
mod restore_guard;
mod runtime;
mod set_aside;
mod settings;
pub mod space;
mod start;
pub mod telemetry;
mod term_leaders;
mod watermark;
mod workers;

pub use balsa_raft_net::DiskPressure;
pub use damage::ReplacementOutcome;
pub use directory::DataDir;
pub use error::{
    AdmissionError, ConfigError, ForceError, JoinError, MemberMismatch, NodeError, Restart, Rival,
    StartError, with_causes,
};
pub use health::{Cause, ClusterHealth, Condition, Diagnosis};
pub use joining::credential::{Clearance, JoinCredential};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use replica::{FormatVersions, MemberRecords, NotReady, RETRY_BACKOFF, Replica, ReplicaHandle};
pub use restore_guard::PendingRestore;
pub use runtime::{NodeRuntime, READ_THREADS};
// Exported for the API server, which runs on a tokio runtime of its own.
pub use environment::yield_now;
#[doc(hidden)]
pub use runtime::OwnedRuntime;
pub use settings::{SettingNames, Settings};
pub use start::{
    Availability, InitialState, LostTail, OpenedNode, RecoveredNode, StartReport, StartedNode,
    StateAccess,
};
pub use telemetry::Trace;
pub use workers::{
    CallError, Guard, Leadership, NoopObserver, Observer, WorkerHandle, WorkerSet, panic_message,
};

// The crates whose types appear in this crate's signatures.
pub use {
    balsa_raft_core as raft_core, balsa_raft_driver as raft_driver, balsa_raft_net as raft_net,
    balsa_raft_storage as raft_storage, bytes, metrics, tokio_util,
};
