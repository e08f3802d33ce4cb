//! Process tests that only make sense at full size: they need gigabytes, a million keys, or faults
//! that last for many election timeouts. They need Linux and an idle machine, so only
//! `make test-long` runs them, one at a time:
//!
//! ```text
//! cargo test --release -p balsa-node --features rocksdb --test stress -- --test-threads=1
//! ```
//!
//! A test that has a short form belongs in `tests/process`, and one that limits a latency or a rate
//! in `benches/timings`.

mod canceled_calls;
mod expensive_requests;
mod large_reads;
mod networks;
