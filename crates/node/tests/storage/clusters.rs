//! Clusters of a binary with RocksDB. Many of these tests would also pass with the state in memory,
//! and prove nothing, so all of them get their cluster here.

use std::process::Command;

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{Cluster, NO_ELECTIONS};

/// Creates a cluster without starting its nodes.
pub(crate) fn unstarted(nodes: usize, args: &[&str]) -> Cluster {
    let version = Command::new(balsa()).arg("--version").output().expect("run balsa");
    assert!(
        String::from_utf8_lossy(&version.stdout).contains("Build: full"),
        "{} was built without RocksDB: run `make test-full`, or set PROCESS_TESTS_ON to the binary \
         of `make build`",
        balsa().display()
    );
    Cluster::unstarted(nodes, args, &[])
}

/// Starts a cluster, and waits until it is ready.
pub(crate) async fn start(nodes: usize, args: &[&str]) -> Cluster {
    let mut cluster = unstarted(nodes, args);
    cluster.start_all().await;
    cluster
}

/// Starts one node, or at least three, without unplanned elections.
pub(crate) async fn start_stable(nodes: usize, args: &[&str]) -> Cluster {
    let mut cluster = unstarted(nodes, &[args, &[NO_ELECTIONS]].concat());
    if nodes == 1 {
        cluster.start_all().await;
    } else {
        cluster.start_all_stable().await;
    }
    cluster
}
