//! Tests of the driver: each worker alone, and clusters of drivers in one thread.

mod apply_worker;
mod cluster;
mod disk_pressure;
mod fetch_worker;
mod forwarded;
mod install;
mod join;
mod log_worker;
mod networks;
mod new_cluster;
mod raft_worker;
mod recovery;
mod single_driver;
mod snapshot_worker;
mod support;
