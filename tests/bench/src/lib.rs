//! Runs servers that implement etcd's API, such as Balsa and etcd, and benchmarks them.
//!
//! - [`compare`]: a comparison of Balsa with etcd under the loads of real clients;
//! - [`engine`]: the throughput of the Raft engine alone.
//!
//! The `kvbench` binary runs both. The directory `kubebench` holds the Kubernetes
//! load and single operations such as lists: a Go program that also runs on its own against any
//! endpoint. The `bare-server` binary answers with constants, and shows what gRPC alone costs.

#[cfg(feature = "compare")]
pub mod compare;
pub mod engine;
