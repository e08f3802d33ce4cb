//! Runs servers that implement etcd's API, such as Balsa and etcd, and benchmarks them.
//!
//! - [`process`]: node processes and clusters that can be paused, killed and restarted;
//! - [`client`]: a minimal gRPC client;
//! - [`load`]: a closed-loop load generator that measures latency and throughput;
//! - [`compare`]: a comparison of Balsa with etcd under the loads of real clients.
//!
//! The `kvbench` binary runs loads and comparisons. The node's process tests use the first two
//! modules. The directory `kubebench` holds the Kubernetes load, a Go program that also runs on its
//! own against any endpoint.

pub mod client;
pub mod compare;
pub mod engine;
pub mod load;
pub mod process;
