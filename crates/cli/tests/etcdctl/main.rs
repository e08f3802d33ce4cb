//! The tests of `kvctl` that need other programs: `etcd`, `etcdctl`, `openssl` and `script`.
//!
//! `make test-full` runs them, and so does `cargo test --test etcdctl`.

mod commands;
mod differences;
mod report;
#[path = "../it/status.rs"]
mod status;
mod streams;
mod terminal;
mod tls;
#[path = "../it/unpacked.rs"]
mod unpacked;

use std::path::PathBuf;

use balsa_testkit::process::Cluster;
use balsa_testkit::{binaries, etcd};

/// The clients that are compared: `etcdctl`, then `kvctl`.
fn clients() -> [PathBuf; 2] {
    [etcd::tools().join("etcdctl"), binaries::kvctl()]
}

fn server() -> PathBuf {
    etcd::tools().join("etcd")
}

/// A single etcd node with the default identity, so that its ids are the same in every run.
fn unstarted_etcd() -> Cluster {
    let flags = [
        "--name=default",
        "--initial-advertise-peer-urls=http://localhost:2380",
        "--initial-cluster=default=http://localhost:2380",
        "--initial-cluster-token=etcd-cluster",
        "--unsafe-no-fsync",
        "--bcrypt-cost=4",
    ];
    Cluster::unstarted_on(&server(), 1, &flags, &[])
}

async fn start_etcd() -> Cluster {
    let mut cluster = unstarted_etcd();
    cluster.start_all().await;
    cluster
}
