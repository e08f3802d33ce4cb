//! Tests of clusters of real processes, with killed nodes, partitions, full disks and many
//! clients.
//!
//! Most tests end with a check that each node has every acknowledged write, and that all nodes
//! have the same hash ([`harness`]).
//!
//! The tests can also run with etcd. If a test fails there too, the test is wrong. Two
//! exceptions: the tests in [`corruption`] and [`durability`] do not work with etcd, and etcd does
//! not exit with 0 after SIGTERM.
//!
//! ```text
//! PROCESS_TESTS_ON=/path/to/etcd cargo test --release --package balsa-node --test process
//! ```

mod auth;
mod backups;
mod basics;
mod broken_streams;
mod catch_up;
mod clocks;
mod compaction;
#[cfg(feature = "rocksdb")]
mod corruption;
mod crashes;
mod discovery;
mod disks;
mod durability;
mod efficiency;
mod etcdctl;
mod expensive_requests;
mod failover;
mod gateway;
mod harness;
mod idle;
mod installations;
mod invalid_input;
mod leases;
mod linearizable;
mod logs;
mod many_watches;
mod members;
mod monitor;
mod monitoring;
mod networks;
mod overload;
mod pages;
mod partitions;
mod performance;
#[cfg(feature = "rocksdb")]
mod planted_bugs;
mod requests;
mod tls;
mod traces;
mod upgrades;
mod versions;
mod watches;
