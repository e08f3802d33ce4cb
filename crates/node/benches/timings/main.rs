//! The tests that limit a latency or a rate. Each prints its measurements, and fails if they miss
//! the limit. They need Linux and an idle machine, so only `make test-long` runs them, one at a time:
//!
//! ```text
//! cargo test --release -p balsa-node --features production --bench timings -- \
//!     --test-threads=1 --nocapture
//! ```

// They read /proc, and inject faults with `LD_PRELOAD`.
#![cfg(target_os = "linux")]

mod checkpoint;
mod delay;
mod failover;
mod floods;
mod leases;
mod logins;
mod many_watches;
mod neighbours;
mod overload;
mod tls;
mod traces;
