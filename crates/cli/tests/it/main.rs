//! Runs `kvctl` against `balsa` and against faulty servers. The test target `etcdctl` compares it
//! with etcd's client.

mod arguments;
mod report;
mod servers;
mod status;
mod streams;
mod unpacked;

use balsa_testkit::binaries::balsa as server;
