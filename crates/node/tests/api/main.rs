//! Tests of the etcd API over real sockets, against an in-process server and against the binary.

mod binary;
mod command;
mod dev_command;
mod elections;
mod gateway;
mod generated;
mod grpc;
mod http;
mod leases;
mod limits;
mod metrics;
mod range_stream;
mod readiness;
mod reads;
mod restart;
mod shutdown;
mod sockets;
mod support;
mod watches;
