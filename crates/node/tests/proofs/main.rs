//! Performance tests with clusters of real processes: the costs of reads, writes over slow
//! networks, the steps of one write, the stop of a leader, and checkpoints.
//!
//! Each test prints its measurements and fails if they exceed a limit:
//!
//! ```text
//! cargo test --release --package balsa-node --test proofs -- --nocapture
//! ```
//!
//! The shared code is that of the tests in `tests/process`.

mod checkpoint;
mod delay;
#[path = "../process/harness/mod.rs"]
#[allow(dead_code, unused_imports, reason = "each test binary uses a part of it")]
mod harness;
#[path = "../../../raft-driver/tests/it/support/random.rs"]
mod random;
mod reads;
mod stops;
mod worker_runs;
