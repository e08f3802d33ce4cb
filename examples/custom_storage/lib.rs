//! A replicated service with a custom state machine and a custom log store.
//!
//! | Module | What it is | What it replaces |
//! |---|---|---|
//! | [`counters`] | a state machine: named counters | the key-value store |
//! | [`file_log`] | a log store and its factory: the whole log in one file | segments, or RocksDB |
//! | [`replaced_file`] | the file in which both store their data | |
//!
//! The binary in `main.rs` runs them in a [`Replica`](balsa_raft_runtime::Replica). The tests run the
//! conformance suites of `balsa_raft_storage` on them, which simulate a power failure at every disk
//! operation. Write your own components in the same order: implement the trait, pass the suite, and
//! then run it.

#![allow(missing_debug_implementations, reason = "an example, which is not published")]

pub mod counters;
pub mod file_log;
pub mod replaced_file;

pub use counters::{Counters, CountersReader};
pub use file_log::{FileLog, FileLogFactory};
pub use replaced_file::ReplacedFile;

/// Compiles the Rust blocks of the repository's README and of two tutorials as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../docs/tutorials/client.md")]
#[doc = include_str!("../../docs/tutorials/embedding.md")]
struct Documents;
