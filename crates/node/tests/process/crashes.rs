//! Tests that kill nodes with SIGKILL or pause them. No acknowledged write may be lost.

use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load};

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_when_leaders_are_killed() {
    kill_leaders(3, 30).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes 40,000 writes; run by `make test-long`"]
async fn no_write_is_lost_when_ten_leaders_are_killed() {
    kill_leaders(10, 2_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_when_all_nodes_are_killed() {
    kill_all_nodes(2, 40).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes 20,000 writes; run by `make test-long`"]
async fn none_of_many_writes_is_lost_when_all_nodes_are_killed() {
    kill_all_nodes(3, 5_000).await;
}

/// The leader is paused, and another node is elected. When the old leader resumes, it must step
/// down and overwrite its unreplicated entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_is_replaced_and_then_follows() {
    let (mut cluster, load) = start_with_load(10_000).await;
    let leader = cluster.wait_leader().await;
    load.wait_for_more_writes(30).await;

    cluster.process(leader).pause().expect("pause leader");
    cluster.wait_other_leader(leader).await;
    load.wait_for_more_writes(30).await;

    cluster.process(leader).resume().expect("resume old leader");
    load.wait_for_more_writes(30).await;
    cluster.verify(&load.stop().await).await;
}

/// Kills and restarts the current leader, with this many writes before each kill and restart.
async fn kill_leaders(kills: usize, writes: usize) {
    let (mut cluster, load) = start_with_load(2 * writes).await;
    for _ in 0..kills {
        let leader = cluster.wait_leader().await;
        load.wait_for_more_writes(writes).await;
        cluster.kill_node(leader);
        load.wait_for_more_writes(writes).await;
        cluster.start_node(leader).await;
    }
    cluster.verify(&load.stop().await).await;
}

/// Kills all nodes at the same time, with this many writes between the kills.
async fn kill_all_nodes(kills: usize, writes: usize) {
    let (mut cluster, load) = start_with_load(3 * writes / 2).await;
    for _ in 0..kills {
        load.wait_for_more_writes(writes).await;
        cluster.kill().expect("kill all nodes");
        cluster.start_all().await;
    }
    load.wait_for_more_writes(writes).await;
    cluster.verify(&load.stop().await).await;
}

/// The callers choose the snapshot count so that nodes restart both with and without a snapshot.
async fn start_with_load(snapshot_count: usize) -> (Cluster, Load) {
    let snapshots = format!("--snapshot-count={snapshot_count}");
    let cluster = Cluster::start(3, &[FAST_ELECTIONS, &snapshots]).await;
    let load = Load::start("crashes", &cluster.endpoints(), 8).paced();
    (cluster, load)
}
