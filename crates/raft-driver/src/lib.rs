//! Performs the effects of the Raft protocol: disk writes, messages to peers and responses to
//! clients. The protocol itself is in `balsa_raft_core` ("the core"), which takes events and returns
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
//! # Example
//!
//! A [`Driver`] owns all five workers of a node. This function runs three of them on one thread,
//! with simulated time and stores in memory, and writes a command through a follower.
//!
//! ```
//! use std::error::Error;
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use balsa_raft_driver::raft_core::{Config, Incarnation, Membership, NodeId, SnapshotMeta, Time};
//! use balsa_raft_driver::raft_net::TransportEvent;
//! use balsa_raft_driver::raft_storage::RawStateMachine;
//! use balsa_raft_driver::raft_storage::memory::{MemoryFiles, MemoryLog, MemoryLogDisk};
//! use balsa_raft_driver::raft_storage::snapshots::FileSnapshots;
//! use balsa_raft_driver::recovery::Stores;
//! use balsa_raft_driver::request::{CallId, Completion, RequestBody};
//! use balsa_raft_driver::{Driver, DriverConfig, Worker};
//!
//! fn replicate<S: RawStateMachine>(
//!     new_machine: impl Fn(SnapshotMeta) -> S,
//!     command: &'static str,
//! ) -> Result<S::Reply, Box<dyn Error>> {
//!     let ids = [NodeId(1), NodeId(2), NodeId(3)];
//!     let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters(ids));
//!     let mut drivers = Vec::new();
//!     let mut now = Time(0);
//!     for id in ids {
//!         let stores = Stores {
//!             log: Box::new(MemoryLog::open(&MemoryLogDisk::new(), bootstrap.clone())),
//!             machine: Box::new(new_machine(bootstrap.clone())),
//!             snapshots: Arc::new(FileSnapshots::open(Arc::new(MemoryFiles::new()))?),
//!         };
//!         // A real node draws a random incarnation at each start.
//!         let config = DriverConfig::new(Config::new(id, Incarnation(id.0)));
//!         drivers.push(Driver::open(&config, stores, now)?.0);
//!     }
//!
//!     let mut request = Some(RequestBody::Write { format: 1, payload: command.into() });
//!     loop {
//!         now = now.after(Duration::from_millis(1));
//! #       assert!(now < Time(60_000_000), "no progress within a simulated minute");
//!         for (index, id) in ids.into_iter().enumerate() {
//!             let driver = &mut drivers[index];
//!             // A follower forwards the write to its leader.
//!             if driver.status().leader.is_some_and(|leader| leader != id)
//!                 && let Some(body) = request.take()
//!             {
//!                 driver.submit(CallId(1), now.after(Duration::from_secs(5)), body)?;
//!             }
//!             for worker in Worker::ALL {
//!                 driver.run(worker, now)?;
//!             }
//!             let outgoing = driver.take_outgoing();
//!             for (to, frame) in outgoing.frames {
//!                 let incarnation = Incarnation(id.0);
//!                 let event = TransportEvent::Frame { from: id, incarnation, frame };
//!                 drivers[to.0 as usize - 1].deliver(event);
//!             }
//!             for response in outgoing.responses {
//!                 if let Completion::Written { reply, .. } = response.result? {
//!                     return Ok(reply);
//!                 }
//!             }
//!         }
//!     }
//! }
//! # use balsa_raft_driver::raft_storage::memory::{MemoryDisk, MemoryState};
//! # use balsa_testkit::journal::{Journal, SPACES};
//! # let store = || Arc::new(MemoryState::open(&MemoryDisk::new(), &SPACES).expect("open store"));
//! # let reply = replicate(|bootstrap| Journal::open(store(), bootstrap), "x = 1")?;
//! # assert_eq!(reply.text, "x = 1");
//! # Ok::<(), Box<dyn Error>>(())
//! ```
//!
//! # Modules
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

#![expect(missing_debug_implementations, reason = "the workers are internal, and never printed")]
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod apply_worker;
mod config;
mod driver;
mod error;
pub mod fetch_worker;
mod force_new_cluster;
pub mod log_worker;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod queues;
pub mod raft_worker;
pub mod recovery;
pub mod request;
pub mod snapshot_worker;
mod term_leaders;
mod workers;

pub use config::{DriverConfig, DriverLimits, InvalidLimit};
pub use driver::Driver;
pub use error::{FatalError, OpenError};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use queues::Worker;
pub use workers::{AnyWorker, RecoveryReport, Workers};

// The crates whose types appear in this crate's signatures.
pub use {
    balsa_raft_core as raft_core, balsa_raft_net as raft_net, balsa_raft_storage as raft_storage,
    bytes,
};
