//! Performance tests: the cost of reads, writes over a slow network, the steps of one write, the
//! shutdown of a leader, and checkpoints.
//!
//! Each test prints its measurements and fails if they exceed a limit:
//!
//! ```text
//! cargo test --release -p balsa-node --features rocksdb --test process performance -- --nocapture
//! ```

mod checkpoint;
mod delay;
mod reads;
mod stops;
mod worker_runs;
