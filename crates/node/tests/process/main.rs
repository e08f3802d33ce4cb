//! Tests of clusters of real processes, with killed nodes, partitions, full disks and many
//! clients.
//!
//! Most tests end with a check that each node has every acknowledged write, and that all nodes
//! have the same hash ([`harness`]).
//!
//! There are two suites. Plain `cargo test` runs the quick one, which needs only a C compiler. The
//! feature `rocksdb` (`make test-all`) adds the remaining tests, and runs all of them on RocksDB.
//!
//! The tests can also run with etcd. If a test fails there too, the test is wrong. Two
//! exceptions: the tests in [`corruption`] and [`durability`] do not work with etcd, and etcd does
//! not exit with 0 after SIGTERM.
//!
//! ```text
//! PROCESS_TESTS_ON=/path/to/etcd cargo test --release -p balsa-node --features rocksdb --test
//! process
//! ```

#![cfg_attr(
    not(feature = "rocksdb"),
    allow(dead_code, unused_imports, reason = "only the full suite uses every helper")
)]

mod harness;

// The quick suite. A few tests in these modules are marked as part of the full suite.
mod auth;
mod basics;
mod compaction;
mod crashes;
mod discovery;
mod durability;
mod failover;
mod identity;
mod isolation;
mod joining;
mod leases;
mod linearizable;
mod logs;
mod members;
mod monitor;
mod monitoring;
mod offline;
mod partitions;
mod readiness;
mod revision_bump;
mod traces;
mod versions;
mod watches;

// Full suite: these need RocksDB, or a build without planted bugs.
#[cfg(feature = "rocksdb")]
mod catch_up;
#[cfg(feature = "rocksdb")]
mod corruption;
#[cfg(feature = "rocksdb")]
mod installations;
#[cfg(feature = "rocksdb")]
mod planted_bugs;

// Full suite: these need namespaces, and most of them RocksDB.
#[cfg(feature = "rocksdb")]
mod disks;

// Full suite: these need etcd, curl or openssl.
#[cfg(feature = "rocksdb")]
mod adoption;
#[cfg(feature = "rocksdb")]
mod backups;
#[cfg(feature = "rocksdb")]
mod configurations;
#[cfg(feature = "rocksdb")]
mod etcdctl;
#[cfg(feature = "rocksdb")]
mod gateway;
#[cfg(feature = "rocksdb")]
mod metrics;
#[cfg(feature = "rocksdb")]
mod pages;
#[cfg(feature = "rocksdb")]
mod requests;
#[cfg(feature = "rocksdb")]
mod tls;
#[cfg(feature = "rocksdb")]
mod upgrades;

// Full suite: these are slow, or measure an optimized build.
#[cfg(feature = "rocksdb")]
mod broken_streams;
#[cfg(feature = "rocksdb")]
mod clocks;
#[cfg(feature = "rocksdb")]
mod efficiency;
#[cfg(feature = "rocksdb")]
mod expensive_requests;
#[cfg(feature = "rocksdb")]
mod idle;
#[cfg(feature = "rocksdb")]
mod invalid_input;
#[cfg(feature = "rocksdb")]
mod many_watches;
#[cfg(feature = "rocksdb")]
mod neighbours;
#[cfg(feature = "rocksdb")]
mod networks;
#[cfg(feature = "rocksdb")]
mod overload;
#[cfg(feature = "rocksdb")]
mod performance;
