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
mod planted_bugs;
mod readiness;
mod revision_bump;
mod traces;
mod versions;
mod watches;
