//! Tests of the driver: each worker alone, and all workers of one node together.

mod apply_worker;
mod fetch_worker;
mod install;
mod log_worker;
mod new_cluster;
mod raft_worker;
mod recovery;
mod single_driver;
mod snapshot_worker;
mod support;
