//! Tests of members on a file system without hard links.

use balsa_testkit::binaries::library;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Load, NO_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use crate::clusters;

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_are_taken_and_installed_without_hard_links() {
    let mut cluster = clusters::unstarted(3, &["--snapshot-count=50", NO_ELECTIONS]);
    let library = library("crates/node/tests/storage/hard_links.c");
    for node in 0..3 {
        cluster.process(node).spec_mut().env.push(("LD_PRELOAD".into(), library.clone().into()));
    }
    cluster.start_all_stable().await;

    let leader = cluster.wait_leader().await;
    let [stopped, other] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    cluster.kill_node(stopped);
    let load = Load::start("copies", &cluster.endpoints()[leader..=leader], 2).paced();
    load.wait_for_writes(10).await;
    cluster.write_past_snapshots(&[leader, other]).await;
    let record = load.stop().await;

    cluster.process(stopped).start().expect("start the node");
    cluster.ready(STEP_TIMEOUT).await.expect("the node catches up");
    until("a snapshot to be installed", async || cluster.metric(stopped, INSTALLED).await >= 1.0)
        .await;
    cluster.verify(&record).await;
}
