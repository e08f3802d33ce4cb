//! Read replicas, as clients and operators see them.

use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::{PutRequest, WatchRequest};
use balsa_testkit::client::http_get;
use balsa_testkit::process::joining::add_read_replica;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Link, Network, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use tonic::Request;
use tonic::codegen::tokio_stream::pending;

use crate::joining::assert_exits;

#[tokio::test(flavor = "multi_thread")]
async fn a_running_replica_returns_after_an_eviction_but_not_after_a_removal() {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS, "--read-replica-timeout=5s"], &[]);
    let replica = add_read_replica(&mut cluster);
    cluster.start_all().await;
    let evicted = cluster.id(replica).await;

    cluster.process(replica).pause().expect("pause the replica");
    let members = async |cluster: &Cluster| cluster.connection(0).members(STEP_TIMEOUT).await;
    until("the eviction", async || members(&cluster).await.is_ok_and(|all| all.len() == 3)).await;
    cluster.process(replica).resume().expect("resume the replica");
    until("its return", async || members(&cluster).await.is_ok_and(|all| all.len() == 4)).await;
    cluster.start_node(replica).await;

    let id = cluster.id(replica).await;
    assert_ne!(id, evicted);
    until("the removal", async || {
        let _ = cluster.connection(0).remove_member(id, STEP_TIMEOUT).await;
        members(&cluster).await.is_ok_and(|all| all.len() == 3)
    })
    .await;
    assert_exits(&mut cluster, replica, 0, &["was removed"]);
}

/// Heartbeats still arrive, so the replica always knows its leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_far_behind_is_not_ready_and_ends_watches_that_require_a_leader() {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let replica = add_read_replica(&mut cluster);
    let network = Network::between(&mut cluster).await;
    let endpoint = cluster.endpoints().swap_remove(replica);
    let readiness = async || http_get(&endpoint, "/readyz", STEP_TIMEOUT).await;
    let watch = async || {
        let mut request = Request::new(pending::<WatchRequest>());
        request.metadata_mut().insert("hasleader", "true".parse().expect("a metadata value"));
        let mut client = WatchClient::connect(format!("http://{endpoint}")).await.expect("connect");
        client.watch(request).await
    };
    let mut events = until("a watch", async || watch().await).await.into_inner();

    for voter in 0..3 {
        network.set(voter, replica, Link { bytes_per_second: Some(50_000), ..Link::default() });
    }
    cluster.write_large_values(0, 4).await;
    let ended = tokio::time::timeout(STEP_TIMEOUT, events.message()).await.expect("the watch ends");
    assert_eq!(ended.expect_err("it ends with an error").message(), "etcdserver: no leader");
    until("the probe to fail", async || readiness().await.is_err()).await;
    watch().await.expect_err("a new watch is rejected");

    network.heal();
    until("the probe to pass", async || readiness().await).await;
    until("a new watch", async || watch().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_quota_of_a_replica_stops_only_its_puts() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let replica = add_read_replica(&mut cluster);
    cluster.add_flags(replica, "--quota-backend-bytes=1000000 --election-timeout=1000");
    cluster.start_node(replica).await;

    let put =
        PutRequest { key: "k".into(), value: vec![1; 1_100_000].into(), ..Default::default() };
    let rejected = cluster.connection(replica).put(put.clone(), STEP_TIMEOUT).await;
    assert!(rejected.expect_err("the quota is exceeded").message().contains("space exceeded"));
    cluster.connection(0).put(put, STEP_TIMEOUT).await.expect("put at a voter");
}
