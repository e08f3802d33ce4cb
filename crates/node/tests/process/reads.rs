//! Tests that linearizable reads share heartbeat rounds, and that a follower reads its own store.

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use tokio::task::JoinSet;

/// The number of reads in each step.
const READS: u32 = 50;

/// The metric that counts the leader's heartbeat rounds for reads.
const ROUNDS: &str = "balsa_read_index_rounds_total";

/// The metric that counts the ranges that a node has served.
const RANGES: &str = "etcd_mvcc_range_total";

#[tokio::test(flavor = "multi_thread")]
async fn reads_share_heartbeat_rounds_and_followers_read_their_own_store() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let followers = cluster.others(leader);

    // Sequential reads need one round each, which shows that the rounds are counted.
    let before = cluster.metric(leader, ROUNDS).await;
    for _ in 0..READS {
        read(cluster.connection(leader)).await;
    }
    let rounds = cluster.metric(leader, ROUNDS).await - before;
    assert!(rounds >= f64::from(READS), "only {rounds} rounds were counted");

    // All these reads arrive while the first round is unconfirmed.
    let before = cluster.metric(leader, ROUNDS).await;
    for node in &followers {
        cluster.process(*node).pause().expect("pause node");
    }
    let reads: JoinSet<_> = (0..READS).map(|_| read(cluster.connection(leader))).collect();
    cluster.wait_for_metric(leader, "balsa_open_requests", READS.into()).await;
    for node in &followers {
        cluster.process(*node).resume().expect("resume node");
    }
    reads.join_all().await;
    let rounds = cluster.metric(leader, ROUNDS).await - before;
    assert!(rounds < f64::from(READS / 5), "{rounds} rounds for {READS} concurrent reads");

    // In a cluster of three, a follower's reads need no heartbeats: its request shows that it still
    // follows this leader, and the two form a quorum.
    let rounds = cluster.metric(leader, ROUNDS).await;
    let leader_ranges = cluster.metric(leader, RANGES).await;
    let follower_ranges = cluster.metric(followers[0], RANGES).await;
    for _ in 0..READS {
        read(cluster.connection(followers[0])).await;
    }
    assert_eq!(cluster.metric(leader, ROUNDS).await, rounds, "follower reads caused heartbeats");
    assert_eq!(cluster.metric(leader, RANGES).await, leader_ranges, "the leader's store was read");
    assert_eq!(cluster.metric(followers[0], RANGES).await - follower_ranges, f64::from(READS));
}

async fn read(mut connection: Connection) {
    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    connection.range(get, STEP_TIMEOUT).await.expect("linearizable read");
}
