//! Tests that linearizable reads share heartbeat rounds, and that a follower reads its own store.

use proto::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use testkit::process::{CALL_TIMEOUT, Cluster};

/// The number of reads.
const READS: usize = 100;

/// The maximum number of heartbeat rounds.
const MAX_ROUNDS: f64 = 20.0;

/// The metric that counts the leader's heartbeat rounds for reads.
const READ_ROUNDS: &str = "balsa_read_index_rounds_total";

/// The metric that counts the ranges that a node has served.
const RANGES: &str = "etcd_mvcc_range_total";

/// 100 concurrent linearizable reads on the leader must share few heartbeat rounds. Sequential
/// reads need one round each, which shows that the rounds are counted.
///
/// In a cluster of three, a follower's reads need no heartbeats: its request shows that it still
/// follows this leader, and the two form a quorum. The leader must not read its store.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_share_heartbeat_rounds() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];

    let before = cluster.metric(leader, READ_ROUNDS).await;
    read_concurrently(&cluster, leader).await;
    let concurrent = cluster.metric(leader, READ_ROUNDS).await - before;
    read_in_turn(&cluster, leader).await;
    let in_turn = cluster.metric(leader, READ_ROUNDS).await - before - concurrent;
    println!("{READS} reads on the leader: {concurrent} rounds together, {in_turn} in turn");
    assert!((1.0..MAX_ROUNDS).contains(&concurrent), "{concurrent} rounds");
    assert!(in_turn >= READS as f64, "only {in_turn} rounds were counted");

    let before = cluster.metric(leader, READ_ROUNDS).await;
    let ranges_before = cluster.metric(leader, RANGES).await;
    read_concurrently(&cluster, follower).await;
    read_in_turn(&cluster, follower).await;
    assert_eq!(
        cluster.metric(leader, READ_ROUNDS).await,
        before,
        "follower reads caused heartbeats"
    );
    assert_eq!(cluster.metric(leader, RANGES).await, ranges_before, "the leader's store was read");
}

async fn read_concurrently(cluster: &Cluster, node: usize) {
    let mut reads = JoinSet::new();
    for _ in 0..READS {
        let mut connection = cluster.connection(node);
        reads.spawn(async move { connection.range(get(), CALL_TIMEOUT).await });
    }
    for read in reads.join_all().await {
        read.expect("get node status");
    }
}

async fn read_in_turn(cluster: &Cluster, node: usize) {
    let mut connection = cluster.connection(node);
    for _ in 0..READS {
        connection.range(get(), CALL_TIMEOUT).await.expect("get node status");
    }
}

fn get() -> RangeRequest {
    RangeRequest { key: "key".into(), ..RangeRequest::default() }
}
