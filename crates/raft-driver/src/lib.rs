//! Performs the effects of the Raft protocol: disk writes, messages to peers and responses to
//! clients. The protocol itself is in `raft_core` ("the core"), which takes events and returns
//! effects.
//!
//! The work is split among five workers. Each is a struct whose `run` method processes its inbox
//! and returns the results in an [`queues::Output`], which is then routed to other workers, peers
//! and clients. The crate has no threads, clocks or sockets. A node runs the workers on threads; a
//! test runs them in any order, and can simulate a crash between any two runs.
//!
//! ```text
//!   clients, peers, clock ─▶ ┌──────┐ ─ frames, responses ─▶
//!                            │ Raft │
//!          completions  ┌──▶ └──────┘ ──┐  effects of the core
//!             ┌─────────┼───────┬───────┼──────────┐
//!             │     ┌───┴─┐ ┌───┴───┐ ┌─┴─────┐    │
//!             └─────│ Log │ │ Apply │ │ Fetch │◀───┘
//!                   └─────┘ └───────┘ └───────┘
//!                   writes  responses  old entries, snapshots
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | [`raft_worker`] | the core, and the requests that wait for it |
//! | [`log_worker`] | the log store: one group of writes and one sync in each run |
//! | [`apply_worker`] | the state machine, and the clients that wait for an entry |
//! | [`fetch_worker`] | reads for slow peers, transfers of snapshots |
//! | [`snapshot_worker`] | writes snapshots of this node's state |
//! | [`queues`] | the workers' inboxes and outputs |
//! | [`request`] | client requests, their responses, and admission control |
//! | [`recovery`] | crash recovery at startup |
//! | [`join`], [`leader_priority`] | the decisions with which a cluster manages its members |

pub mod apply_worker;
mod config;
mod driver;
mod error;
pub mod fetch_worker;
mod force_new_cluster;
pub mod join;
pub mod leader_priority;
pub mod log_worker;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod queues;
pub mod raft_worker;
pub mod recovery;
pub mod request;
pub mod snapshot_worker;
mod workers;

pub use config::{DriverConfig, DriverLimits, InvalidLimit};
pub use driver::Driver;
pub use error::{Fatal, OpenError};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use queues::Worker;
pub use workers::{AnyWorker, Found, Workers};

// The crates whose types appear in this crate's signatures.
pub use {bytes, raft_core, raft_net, raft_storage};
