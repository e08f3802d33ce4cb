//! Measures a failover while a member installs a snapshot. The binary must have RocksDB.

use std::time::{Duration, Instant};

use balsa_testkit::process::installations::PausedInstallation;
use balsa_testkit::process::{Cluster, Load};

/// The longest allowed write gap.
const LONGEST_GAP: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn an_installation_does_not_delay_a_failover() {
    let mut cluster = Cluster::start(3, &["--snapshot-count=1000"]).await;
    let leader = cluster.wait_leader().await;
    let [installing, other] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    cluster.kill_node(installing);
    cluster.write_past_snapshots(&[leader, other]).await;

    let installation = PausedInstallation::of(&mut cluster, installing);
    cluster.process(installing).start().expect("start node");
    installation.wait_until_begun(&mut cluster).await;

    let load = Load::start("installing", &cluster.endpoints()[other..=other], 8);
    load.wait_for_writes(300).await;
    let killed = Instant::now();
    cluster.kill_node(leader);
    load.wait_for_more_writes(300).await;

    let gap = load.longest_gap(killed);
    println!("write gap {gap:?}");
    assert!(gap < LONGEST_GAP, "no write succeeded for {gap:?}");
}
