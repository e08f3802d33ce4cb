//! Tests of member discovery with etcd as the discovery service.

use std::fs;

use balsa_testkit::process::Cluster;
use balsa_testkit::process::discovery::{expect_rejection, put_size};

use crate::programs::{etcd, succeed};

#[tokio::test(flavor = "multi_thread")]
async fn a_member_logs_in_to_an_etcd_that_is_the_service() {
    let service = Cluster::start_on(&etcd(), 1, &["--bcrypt-cost=4"]).await;
    let endpoint = service.endpoints().swap_remove(0);
    let endpoints = format!("--discovery-endpoints=http://{endpoint}");
    let flags = ["--initial-cluster=", "--discovery-token=t", &endpoints, "--discovery-user=root"];
    let mut cluster = Cluster::unstarted(1, &flags, &[]);
    put_size(&endpoint, "1").await;
    let etcdctl = format!("etcdctl --endpoints {endpoint}");
    succeed(cluster.directory(), &format!("{etcdctl} user add root:pw; {etcdctl} auth enable"));

    cluster.add_flags(0, "--discovery-password=wrong");
    expect_rejection(&mut cluster, 0, "login failed");
    cluster.add_flags(0, "--discovery-password=pw");
    cluster.start_all().await;

    // A cluster of one has no other initial member that could reject a wiped member.
    cluster.kill_node(0);
    fs::remove_dir_all(cluster.directory().join("n1")).expect("remove data directory");
    expect_rejection(&mut cluster, 0, "has already bootstrapped a cluster with this token");
}
