//! Runs servers that implement etcd's API, such as Balsa and etcd, and benchmarks them.
//!
//! - [`process`]: node processes and clusters that can be paused, killed and restarted;
//! - [`client`]: a minimal gRPC client;
//! - [`load`]: a closed-loop load generator that measures latency and throughput;
//! - [`compare`]: an A/B comparison of two servers under the same load.
//!
//! The `kvbench` binary runs loads and comparisons. The node's process tests use the first two
//! modules.

pub mod client;
pub mod compare;
pub mod load;
pub mod process;
