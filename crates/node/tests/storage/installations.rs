//! Tests that a member votes and stores entries while it installs a snapshot.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::process::installations::PausedInstallation;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{BEFORE_ELECTION_TIMEOUT, Load, STEP_TIMEOUT};
use tokio::time::timeout;

use crate::clusters;

/// One of three members installs a snapshot, and the leader is killed. The other two must form
/// a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_installs_a_snapshot_counts_for_the_quorum() {
    kill_the_leader_during_an_installation(Duration::ZERO).await;
}

/// The same when the installation takes half a minute.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute; run by `make test-long`"]
async fn a_member_that_installs_for_half_a_minute_counts_for_the_quorum() {
    kill_the_leader_during_an_installation(Duration::from_secs(15)).await;
}

/// Kills the leader after the first half of the installation. `half` is the length of each
/// half.
async fn kill_the_leader_during_an_installation(half: Duration) {
    let mut cluster = clusters::start_stable(3, &["--snapshot-count=100"]).await;
    let leader = cluster.wait_leader().await;
    let installing = cluster.others(leader)[0];
    cluster.kill_node(installing);
    cluster.write_past_snapshots(&cluster.running()).await;
    let installation = PausedInstallation::of(&mut cluster, installing);
    cluster.process(installing).start().expect("start node");
    installation.wait_until_begun(&mut cluster).await;

    let others = cluster.others(installing);
    let endpoints: Vec<_> = others.iter().map(|node| cluster.endpoints()[*node].clone()).collect();
    let load = Load::start("before", &endpoints, 8).paced();
    write_for(&load, half).await;

    // A write in flight could reach only the installing member. That one would then have to lead,
    // which it does only after an election timeout. So let the other members get all writes.
    let mut record = load.stop().await;
    for node in others {
        let read = RangeRequest { key: "any".into(), ..RangeRequest::default() };
        cluster.connection(node).range(read, STEP_TIMEOUT).await.expect("read linearizably");
    }

    cluster.kill_node(leader);
    let load = Load::start("after", &endpoints, 8).paced();
    let failover = timeout(BEFORE_ELECTION_TIMEOUT, load.wait_for_more_writes(100)).await;
    failover.expect("writes resume without an election timeout");
    write_for(&load, half).await;
    assert_eq!(cluster.metric(installing, INSTALLED).await, 0.0, "the installation finished early");

    installation.release();
    cluster.start_all().await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
    assert_eq!(cluster.metric(installing, INSTALLED).await, 1.0);
}

/// Waits for at least `time`, and for some writes.
async fn write_for(load: &Load, time: Duration) {
    let start = Instant::now();
    load.wait_for_more_writes(100).await;
    while start.elapsed() < time {
        load.wait_for_more_writes(50).await;
    }
}
