//! A deterministic simulator of whole clusters.
//!
//! It runs the real code: the Raft core, the driver, the log on files, the snapshots, the
//! key-value store and the codec of the messages between nodes. Time, network, disks, clients
//! and faults are simulated and drawn from a seed. The same seed gives the same history, to the
//! last byte, on each machine.
//!
//! ```text
//!   seed ─▶ world ── events, frames, faults ──▶ nodes (driver, log, store)
//!             │                                    │
//!             │◀── writes to disks, sent frames, answers to clients
//!             ▼
//!           checks ── the first violated property makes the seed fail
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`world`] | the event loop, and all that it simulates |
//! | [`node`] | a process and its disks |
//! | [`network`], [`faults`], [`workload`] | delays and losses, faults, requests of clients |
//! | [`checks`], [`linearizability`] | the properties that must hold |
//! | [`rng`], [`queue`], [`trace`], [`counts`] | random numbers, the event queue, the record of a run |
//! | [`runner`], [`report`], [`shrink`], [`mod@bench`], [`cli`] | runs of many seeds, and their results |
//! | [`explore`] | an exhaustive check of the Raft core |
//!
//! `sim run` runs seeds, `sim replay SEED` prints the trace of one, and `sim shrink SEED` reduces
//! a failing run to a short one.

pub mod admin;
pub mod bench;
pub mod checks;
pub mod cli;
pub mod counts;
pub mod explore;
pub mod faults;
pub mod linearizability;
#[cfg(feature = "planted-bugs")]
pub mod mutation;
pub mod network;
pub mod node;
pub mod options;
pub mod queue;
pub mod report;
pub mod rng;
pub mod runner;
pub mod shrink;
pub mod trace;
pub mod workload;
pub mod world;
