//! Tests of clusters of real processes, with killed nodes, partitions and operators' mistakes. They
//! use [`balsa_testkit::process`], and need only a C compiler and 127.0.0.1.
//!
//! The tests run side by side, on a machine that may stall any process for seconds:
//!
//! - They assert causes, not times. Latencies and rates belong in `benches/timings`.
//! - A test that relies on who leads, or on every write succeeding, uses `Cluster::start_stable`.
//!   One that needs an election timeout to fire uses `FAST_ELECTIONS`, and tolerates more elections
//!   than it has caused.
//! - They wait for a number of writes, not for a duration. A load that runs during other waits is
//!   `paced`. Most of the remaining CPU time goes to starting processes.
//!
//! `make test` runs them on the quick build, whose state is in memory. `.ci/run` repeats on
//! RocksDB the modules that tests/ci.mk lists in `ON_ROCKSDB`, and `make test-long` runs the ignored
//! long forms. To choose the server:
//!
//! ```text
//! PROCESS_TESTS_ON=$PWD/target/release/balsa cargo test --test process -- crashes::
//! ```
//!
//! `PROCESS_TESTS_FLAGS` gives its clusters more flags, such as `--log-store=rocksdb`.

mod abandoned_calls;
mod alarms;
mod auth;
mod backups;
mod basics;
mod checks;
mod client;
// Shifting the clocks needs LD_PRELOAD and the system calls of Linux.
#[cfg(target_os = "linux")]
mod clocks;
mod compaction;
mod crashes;
mod discovery;
// The hooks need LD_PRELOAD and the system calls of Linux.
#[cfg(target_os = "linux")]
mod durability;
mod encrypted_backups;
mod failover;
// They connect from 127.0.0.2, and read /proc.
#[cfg(target_os = "linux")]
mod floods;
mod hostile_peers;
mod identity;
// Memory and open files are read from /proc.
mod degraded_members;
#[cfg(target_os = "linux")]
mod idle;
mod invalid_input;
mod isolation;
mod joining;
mod leases;
mod linearizable;
mod live_copies;
mod logs;
mod lost_tails;
mod many_watches;
mod members;
mod monitor;
mod monitoring;
mod neighbours;
mod networks;
mod offline;
mod panics;
mod partitions;
mod planted_bugs;
mod pods;
mod read_replicas;
mod readiness;
mod reads;
mod rebuilds;
mod restores;
mod revision_bump;
mod saved_input;
mod slow_requests;
mod traces;
mod versions;
mod wal_dir;
mod watches;
