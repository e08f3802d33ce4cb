//! Process tests that need the state on RocksDB: snapshots, corruption, full disks, large requests
//! and upgrades. `make test-full` runs them, with `PROCESS_TESTS_ON` set to a full build.

mod broken_streams;
mod builds;
mod clusters;
mod corruption;
mod flushes;
mod log_stores;
mod read_replicas;
mod upgrades;

// These need `LD_PRELOAD`, mount namespaces or `/proc`.
#[cfg(target_os = "linux")]
mod catch_up;
#[cfg(target_os = "linux")]
mod damage;
#[cfg(target_os = "linux")]
mod disks;
#[cfg(target_os = "linux")]
mod expensive_requests;
#[cfg(target_os = "linux")]
mod hard_links;
#[cfg(target_os = "linux")]
mod installations;
#[cfg(target_os = "linux")]
mod large_deletes;
#[cfg(target_os = "linux")]
mod large_reads;
#[cfg(target_os = "linux")]
mod watches;
