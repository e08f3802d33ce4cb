//! Tests of nodes that are embedded in a process through the Rust API.

mod cluster;
mod guards;
mod guest;
// These tests read `/proc`.
#[cfg(target_os = "linux")]
mod leaks;
mod leases;
mod locks;
mod members;
mod parts;
mod simulated;
mod simulated_disks;
mod simulated_standby;
mod single;
mod space;
mod stalls;
mod support;
#[cfg(feature = "rocksdb")]
mod tombstones;
