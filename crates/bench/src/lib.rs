//! Runs servers that have etcd's API, such as Balsa and etcd, and measures them under load.
//!
//! - [`process`]: node processes, single or as a cluster, that can be paused, killed and restarted;
//! - [`client`]: a connection to one node;
//! - [`load`]: many clients that call nodes, with latency and throughput;
//! - [`compare`]: two programs under the same load, in one table.
//!
//! The binary `kvbench` runs loads and comparisons. The process tests of the node use the first two
//! modules.

pub mod client;
pub mod compare;
pub mod load;
pub mod process;
