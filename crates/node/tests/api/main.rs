//! Tests of etcd's API over real sockets: with a server in this process, and with the binary.

mod binary;
mod dev_command;
mod elections;
mod gateway;
mod grpc;
mod http;
mod leases;
mod limits;
mod process;
mod range_stream;
mod reads;
mod restart;
mod shutdown;
mod sockets;
mod support;
