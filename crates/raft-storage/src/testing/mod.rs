//! Test support: a simulated file system, and conformance suites for the storage traits.
//!
//! Requires the `testing` feature.
//!
//! - [`SimFiles`] implements [`Files`](crate::files::Files) in memory and injects faults. Data and
//!   directory entries that were not synced may be lost or torn, so a store can be tested with a
//!   crash between any two operations.
//! - The [`conformance`] suites check an implementation of a storage trait against a model.

pub mod conformance;
mod sim_disk;
mod sim_files;

pub use sim_disk::{Failure, Outage, SimCounters, Tampering};
pub use sim_files::SimFiles;

/// Runs `read`, and returns how many tombstones RocksDB skipped in scans on this thread meanwhile.
#[cfg(feature = "rocksdb")]
pub fn count_skipped_tombstones(read: impl FnOnce()) -> u64 {
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    read();
    counters.metric(PerfMetric::InternalDeleteSkippedCount)
}
