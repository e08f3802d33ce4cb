//! Tests that kill nodes with SIGKILL or pause them. No acknowledged write may be lost.

use testkit::process::{Cluster, Load};

/// The quick suite, whose build is slower, makes a fifth of the writes.
const DIVISOR: usize = if cfg!(feature = "rocksdb") { 1 } else { 5 };

/// The leader is killed while clients write. Another node must become the leader, and no write
/// may be lost.
#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_when_the_leader_is_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::start("killed", &cluster.endpoints(), 8);
    load.wait_for_writes(10_000 / DIVISOR).await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    load.wait_for_more_writes(10_000 / DIVISOR).await;
    let next = cluster.wait_leader().await;
    assert_ne!(next, leader, "the killed node is still the leader");
    cluster.start_node(leader).await;
    let record = load.stop().await;
    assert!(record.acknowledged() >= 20_000 / DIVISOR, "{} writes", record.acknowledged());
    cluster.verify(&record).await;
}

/// All nodes are killed at the same time while clients write, three times.
#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_when_all_nodes_are_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::start("all", &cluster.endpoints(), 8);
    for _ in 0..3 {
        load.wait_for_more_writes(5_000 / DIVISOR).await;
        cluster.kill().expect("kill all nodes");
        cluster.start_all().await;
    }
    load.wait_for_more_writes(5_000 / DIVISOR).await;
    let record = load.stop().await;
    assert!(record.acknowledged() >= 20_000 / DIVISOR, "{} writes", record.acknowledged());
    cluster.verify(&record).await;
}

/// The current leader is killed and restarted ten times, while 16 clients write.
#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_lost_when_ten_leaders_are_killed() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::start("ten", &cluster.endpoints(), 16);
    for _ in 0..10 {
        load.wait_for_more_writes(2_000 / DIVISOR).await;
        let leader = cluster.wait_leader().await;
        cluster.kill_node(leader);
        // The other two nodes must accept writes before the third restarts.
        load.wait_for_more_writes(500 / DIVISOR).await;
        cluster.start_node(leader).await;
    }
    let record = load.stop().await;
    assert!(record.acknowledged() >= 20_000 / DIVISOR, "{} writes", record.acknowledged());
    cluster.verify(&record).await;
}

/// The leader is paused, and another node is elected. When the old leader resumes, it must step
/// down and overwrite its unreplicated entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_is_replaced_and_then_follows() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::start("hangs", &cluster.endpoints(), 8);
    load.wait_for_writes(2_000 / DIVISOR).await;
    let leader = cluster.wait_leader().await;
    cluster.process(leader).pause().expect("pause leader");
    cluster.wait_other_leader(leader).await;
    load.wait_for_more_writes(2_000 / DIVISOR).await;
    cluster.process(leader).resume().expect("resume old leader");
    load.wait_for_more_writes(2_000 / DIVISOR).await;
    let record = load.stop().await;
    cluster.verify(&record).await;
}
