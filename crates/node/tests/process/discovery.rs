//! Tests of member discovery through a discovery service.

use std::fs;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::client::Connection;
use balsa_testkit::process::discovery::{
    REGISTRY, expect_one_cluster, expect_rejection, expect_stop_at, put_size,
};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn members_bootstrap_through_a_service_and_restart_without_it() {
    let mut service = Cluster::unstarted(1, &[], &[]);
    let endpoint = service.endpoints().swap_remove(0);
    // Nothing listens at the first endpoint.
    let endpoints = format!("--discovery-endpoints=127.0.0.1:1,{endpoint}");
    let flags = ["--initial-cluster=", "--discovery-token=t", &endpoints, FAST_ELECTIONS];
    let mut cluster = Cluster::unstarted(4, &flags, &[]);

    // A node waits for the service, then for its peers. A signal must stop it in both phases.
    expect_stop_at(&mut cluster, 0, "retry connecting to discovery service").await;
    service.start_all().await;
    expect_rejection(&mut cluster, 0, "size key not found");
    put_size(&endpoint, "three").await;
    expect_rejection(&mut cluster, 0, "size key is bad");
    put_size(&endpoint, "3").await;
    expect_stop_at(&mut cluster, 0, "waiting for peers from discovery service").await;

    (0..3).for_each(|node| cluster.process(node).start().expect("start node"));
    expect_one_cluster(&mut cluster, 3).await;
    let key = format!("{REGISTRY}/members/{:x}", cluster.id(0).await).into();
    let read = RangeRequest { key, ..RangeRequest::default() };
    let found = Connection::new(&endpoint).range(read, STEP_TIMEOUT).await.expect("range read");
    let values: Vec<_> = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value)).collect();
    assert_eq!(
        values,
        [format!("n1={}", cluster.peer_url(0))],
        "the registration differs from etcd's"
    );

    expect_rejection(&mut cluster, 3, "cluster is full");
    cluster.add_flags(3, "--initial-cluster-state=existing");
    expect_rejection(&mut cluster, 3, "should not be set when joining");

    drop(service);
    cluster.kill().expect("kill all nodes");
    (0..3).for_each(|node| cluster.process(node).start().expect("start node"));
    expect_one_cluster(&mut cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_uses_a_service_with_mutual_tls() {
    // The first node is the discovery service, and the second bootstraps another cluster.
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    cluster.use_mutual_tls();
    cluster.add_flags(0, &format!("--initial-cluster=n1={}", cluster.tls_peer_url(0)));
    cluster.start_node(0).await;
    put_size(&cluster.endpoints()[0], "1").await;
    let endpoints = format!("--discovery-endpoints=https://{}", cluster.tls_endpoint(0));
    cluster.add_flags(1, &format!("--initial-cluster= --discovery-token=t {endpoints}"));

    // First the node does not trust the service, then the service does not trust the node.
    let cert = "--discovery-cert=@/client.pem --discovery-key=@/client.key";
    for flags in ["--discovery-cacert=@/ca.pem", cert] {
        expect_stop_at(&mut cluster, 1, "retry connecting to discovery service").await;
        fs::remove_file(cluster.directory().join("n2.log")).expect("remove old log");
        cluster.add_flags(1, flags);
    }
    cluster.start_node(1).await;
    assert_ne!(cluster.cluster_id(1).await, cluster.cluster_id(0).await);
}
