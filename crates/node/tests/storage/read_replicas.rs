//! Whatever happens to read replicas, the clients of the voters do not notice.

use std::fs;

use balsa_testkit::process::joining::{add_read_replica, join_first_three};
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};

use crate::clusters;

#[tokio::test(flavor = "multi_thread")]
async fn replicas_join_at_once_and_fail_while_a_voter_is_replaced() {
    // Beside other tests, an election proves nothing.
    join_and_fail(4, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 2 minutes and 10 GB; run by `make test-long`"]
async fn sixteen_replicas_of_200_mb_cause_no_election_and_no_failed_put() {
    assert_eq!(join_and_fail(16, 200).await, (0, Vec::new()));
}

/// Returns the number of elections, and the errors of puts.
async fn join_and_fail(count: usize, megabytes: usize) -> (u64, Vec<String>) {
    let mut cluster =
        clusters::start(3, &["--snapshot-count=1000", "--disk-reserve-bytes=0"]).await;
    let leader = cluster.wait_leader().await;
    cluster.write_large_values(leader, megabytes).await;
    cluster.write_past_snapshots(&[leader]).await;

    let leader = cluster.wait_leader().await;
    let term = cluster.term().await;
    let [follower, wiped] = cluster.others(leader)[..] else { panic!("there are three nodes") };
    let endpoints = [leader, follower].map(|node| cluster.endpoints().swap_remove(node));
    let load = Load::start_with_timeout("voters", &endpoints, 2, STEP_TIMEOUT).paced();

    let replicas: Vec<_> = (0..count).map(|_| add_read_replica(&mut cluster)).collect();
    cluster.start_all().await;
    assert!(cluster.metric(replicas[0], INSTALLED).await >= 1.0);

    let (paused, rest) = replicas.split_at(count / 4);
    let (killed, emptied) = rest.split_at(count / 4);
    paused.iter().for_each(|node| cluster.process(*node).pause().expect("pause a replica"));
    killed.iter().for_each(|node| cluster.kill_node(*node));
    emptied.iter().for_each(|node| wipe_and_start(&mut cluster, *node));

    let old_id = cluster.id(wiped).await;
    join_first_three(&mut cluster, wiped);
    wipe_and_start(&mut cluster, wiped);
    let is_replaced = async |cluster: &Cluster| {
        let members = cluster.connection(leader).members(STEP_TIMEOUT).await?;
        let voters = members.iter().filter(|member| !member.is_learner && member.id != old_id);
        Ok((voters.count() == 3).then_some(()))
    };
    cluster.until("a new voter", STEP_TIMEOUT, is_replaced).await.expect("replace the voter");

    paused.iter().for_each(|node| cluster.process(*node).resume().expect("resume a replica"));
    cluster.start_all().await;
    load.wait_for_more_writes(10).await;

    let disruptions = (cluster.term().await - term, load.failures());
    println!("{} puts; elections and failures: {disruptions:?}", load.acknowledged());
    let record = load.stop().await;
    cluster.verify(&record).await;
    let members = cluster.connection(leader).members(STEP_TIMEOUT).await.expect("list members");
    assert_eq!(members.len(), 3 + count);
    disruptions
}

fn wipe_and_start(cluster: &mut Cluster, node: usize) {
    cluster.kill_node(node);
    fs::remove_dir_all(cluster.directory().join(format!("n{}", node + 1))).expect("wipe a node");
    cluster.process(node).start().expect("start a node");
}
