//! Read replicas, as clients and operators see them.

use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::{AlarmType, PutRequest, WatchRequest};
use balsa_testkit::client::http_get;
use balsa_testkit::process::joining::{add_read_replica, set, unset};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Link, Network, STEP_TIMEOUT, cli};
use balsa_testkit::wait::until;
use tonic::Request;
use tonic::codegen::tokio_stream::pending;

use crate::identity::{get, put};
use crate::joining::{assert_exits, copy_directory, wipe};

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
    let metrics =
        http_get(&cluster.endpoints()[0], "/metrics", STEP_TIMEOUT).await.expect("scrape");
    assert!(metrics.contains(&format!("{id:x}")) && !metrics.contains(&format!("{evicted:x}")));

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
async fn the_quota_of_the_voters_applies_to_puts_at_a_replica() {
    let mut cluster = Cluster::unstarted(1, &["--quota-backend-bytes=3000000"], &[]);
    let replica = add_read_replica(&mut cluster);
    cluster.add_flags(replica, "--quota-backend-bytes=1000");
    cluster.start_all().await;
    cluster.write_large_values(replica, 3).await;

    let expected = [(cluster.id(0).await, AlarmType::Nospace as i32)];
    let mut connection = cluster.connection(replica);
    until("the alarm", async || {
        connection.alarms(STEP_TIMEOUT).await.is_ok_and(|all| all == expected)
    })
    .await;
    let put = PutRequest { key: "k".into(), ..Default::default() };
    let rejected = connection.put(put, STEP_TIMEOUT).await.expect_err("the quota is exceeded");
    assert!(rejected.message().contains("space exceeded"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_follows_the_only_voter_to_a_new_address() {
    let mut cluster = Cluster::unstarted(1, &[FAST_ELECTIONS], &[]);
    let replica = add_read_replica(&mut cluster);
    cluster.start_all().await;

    cluster.kill_node(0);
    let url = cluster.peer_url(3);
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls", "--join"] {
        set(&mut cluster, 0, flag, &url);
    }
    unset(&mut cluster, 0, "--initial-cluster");
    cluster.start_all().await;
    cluster.write_large_values(replica, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_member_list_leaves_a_replica_out_but_kvctl_still_knows_it() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let replica = add_read_replica(&mut cluster);
    cluster.start_all().await;
    let endpoint = cluster.endpoints().swap_remove(0);
    let lines = |command| cli::run(&endpoint, command).lines().count();
    until("both hashes", async || lines("endpoint hashkv --cluster") == 2).await;

    cluster.kill_node(replica);
    assert_eq!(lines("member list"), 1);
    cli::run(&endpoint, "endpoint health --cluster");
    cli::run(&endpoint, "member remove n2");
    assert_eq!(lines("endpoint hashkv --cluster"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_wal_directory_follows_a_rollback_and_its_old_data_can_be_forced() {
    let mut cluster = Cluster::unstarted(1, &[FAST_ELECTIONS], &[]);
    let replica = add_read_replica(&mut cluster);
    cluster.add_flags(replica, "--wal-dir=@/wal");
    cluster.start_all().await;
    put(&mut cluster, 0, "copied").await;
    cluster.kill_node(0);
    copy_directory(&cluster, "n1", "copy");
    cluster.start_node(0).await;
    put(&mut cluster, replica, "undone").await;

    wipe(&mut cluster, 0);
    copy_directory(&cluster, "copy", "n1");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, replica).await, "copied");
    let data_dir = cluster.directory().join("n2");
    assert!(data_dir.join("member/log").is_symlink());

    cluster.kill().expect("kill both nodes");
    for (from, to) in [("member", "member.new"), ("member.diverged-1", "member")] {
        std::fs::rename(data_dir.join(from), data_dir.join(to)).expect("rename");
    }
    cluster.add_flags(replica, "--read-replica=false --force-new-cluster");
    cluster.start_node(replica).await;
    assert_eq!(get(&mut cluster, replica).await, "undone");
}
