//! Measures how many concurrent writes share a sync on a real disk.

use balsa_testkit::process::{Cluster, Load};

/// Writes that arrive during a sync must share the next one.
#[tokio::test(flavor = "multi_thread")]
async fn many_writes_share_a_sync() {
    const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.wait_leader().await;
    let mut before = Vec::new();
    for node in 0..3 {
        before.push(cluster.metric(node, SYNCS).await);
    }
    let load = Load::start("shared", &cluster.endpoints(), 200);
    load.wait_for_writes(20_000).await;
    let record = load.stop().await;
    for (node, before) in before.into_iter().enumerate() {
        let syncs = cluster.metric(node, SYNCS).await - before;
        assert!(syncs > 0.0, "node {node} counted no syncs");
        let writes = record.acknowledged();
        println!("node {node}: {syncs} syncs for {writes} writes");
        assert!(syncs * 10.0 < writes as f64, "node {node}: {syncs} syncs of {writes} writes");
    }
    cluster.verify(&record).await;
}
