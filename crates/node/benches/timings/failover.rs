//! Measures how long writes are unavailable after the leader is killed, stopped, paused or cut off.

use std::time::{Duration, Instant};

use balsa_testkit::process::{Cluster, Load, Network, STEP_TIMEOUT};
use balsa_testkit::wait::until;

/// How many leaders are killed in one test, and how many are stopped in another.
const KILLS: usize = 50;
const STOPS: usize = 10;

/// How many leaders are paused, and how many are cut off.
const PAUSES_AND_CUTS: usize = 3;

/// The client timeout for one write.
const WRITE_TIMEOUT: Duration = Duration::from_millis(300);

/// Limits for the longest and the median write gap after a kill.
const MAX_AFTER_KILL: Duration = Duration::from_millis(500);
const MEDIAN_AFTER_KILL: Duration = Duration::from_millis(200);

/// Limits for the longest write gap after a graceful stop, and after the leader is paused or cut
/// off.
const MAX_AFTER_STOP: Duration = Duration::from_millis(100);
const MAX_AFTER_PAUSE_OR_CUT: Duration = Duration::from_secs(2);

/// The limit for the longest write gap while members are added and removed.
const MAX_WHILE_MEMBERS_CHANGE: Duration = Duration::from_millis(500);

/// The deadline for a leader to stop under load.
const MAX_STOP: Duration = Duration::from_secs(3);

/// The deadline for all nodes to converge after a partition has healed.
const MAX_CONVERGENCE_TIME: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_accept_writes_soon_after_the_leader_is_killed() {
    kill_leaders(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_accept_writes_soon_after_the_leader_is_killed() {
    kill_leaders(5).await;
}

/// Kills the current leader repeatedly. Every second one restarts immediately, the others later.
async fn kill_leaders(nodes: usize) {
    let (mut cluster, load) = start_with_load(nodes).await;
    let mut gaps = Vec::new();
    for kill in 0..KILLS {
        let leader = cluster.wait_leader().await;
        let start = Instant::now();
        cluster.kill_node(leader);
        if kill % 2 == 0 {
            cluster.process(leader).start().expect("start node");
        }
        load.wait_for_more_writes(300).await;
        let gap = load.longest_gap(start);
        // Checked here, so that the logs in the report of a failure end with this election.
        assert!(gap < MAX_AFTER_KILL, "the write gap after kill {kill} is {gap:?}");
        gaps.push(gap);
        cluster.start_all().await;
        load.wait_for_more_writes(100).await;
    }
    gaps.sort_unstable();
    println!("{nodes} nodes, {KILLS} leaders killed; write gaps {gaps:?}");
    let record = load.stop().await;
    cluster.verify(&record).await;
    assert!(gaps[KILLS / 2] < MEDIAN_AFTER_KILL, "the median write gap is {:?}", gaps[KILLS / 2]);
}

/// A leader that gets SIGTERM must transfer its leadership before it stops.
#[tokio::test(flavor = "multi_thread")]
async fn writes_hardly_pause_when_the_leader_stops() {
    let (mut cluster, load) = start_with_load(3).await;
    let mut gaps = Vec::new();
    for _ in 0..STOPS {
        let leader = cluster.wait_leader().await;
        let start = Instant::now();
        let status = cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
        assert!(status.success(), "{status}");
        assert!(start.elapsed() < MAX_STOP, "the leader took {:?} to stop", start.elapsed());
        load.wait_for_more_writes(300).await;
        gaps.push(load.longest_gap(start));
        cluster.start_all().await;
        load.wait_for_more_writes(100).await;
    }
    gaps.sort_unstable();
    println!("{STOPS} leaders stopped; write gaps {gaps:?}");
    let record = load.stop().await;
    cluster.verify(&record).await;
    assert!(gaps[STOPS - 1] < MAX_AFTER_STOP, "the longest write gap is {:?}", gaps[STOPS - 1]);
}

/// The leader is paused, or cut off from the network. Its connections stay open.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_paused_or_cut_off_is_replaced() {
    let (mut cluster, load) = start_with_load(3).await;
    let network = Network::between(&mut cluster).await;
    let mut gaps = Vec::new();
    for _ in 0..PAUSES_AND_CUTS {
        let leader = cluster.wait_leader().await;
        let start = Instant::now();
        cluster.process(leader).pause().expect("pause node");
        load.wait_for_more_writes(300).await;
        gaps.push(load.longest_gap(start));
        cluster.process(leader).resume().expect("resume node");
        cluster.start_all().await;

        let leader = cluster.wait_leader().await;
        let start = Instant::now();
        network.partition(&[leader]);
        load.wait_for_more_writes(300).await;
        gaps.push(load.longest_gap(start));
        network.heal();
        cluster.start_all().await;
    }
    println!("leaders paused and cut off; write gaps {gaps:?}");
    let record = load.stop().await;
    cluster.verify(&record).await;
    let longest = gaps.into_iter().max().expect("at least one measurement");
    assert!(longest < MAX_AFTER_PAUSE_OR_CUT, "the longest write gap is {longest:?}");
}

/// The leader and one follower are cut off from three other nodes, and miss 3,000 writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_minority_catches_up_soon_after_a_partition() {
    let (mut cluster, load) = start_with_load(5).await;
    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    network.partition(&[leader, cluster.others(leader)[0]]);
    load.wait_for_more_writes(3_000).await;
    let record = load.stop().await;

    let healed = Instant::now();
    network.heal();
    cluster.verify(&record).await;
    let took = healed.elapsed();
    println!("the nodes converged in {took:?}");
    assert!(took < MAX_CONVERGENCE_TIME, "convergence took {took:?}");
}

/// Each initial member is replaced, the leader among them.
#[tokio::test(flavor = "multi_thread")]
async fn writes_hardly_pause_while_members_are_replaced() {
    let (mut cluster, load) = start_with_load(3).await;
    let start = Instant::now();
    for old in 0..3 {
        let new = cluster.join(&cluster.running());
        let url = cluster.peer_url(new);
        let id = cluster.id(old).await;
        let mut via = cluster.connection(old + 1);

        // Changes are rejected until the leader is connected to all members.
        until("the addition", async || via.add_member(&url, false, STEP_TIMEOUT).await).await;
        cluster.start_node(new).await;
        load.move_to(&cluster.endpoints()[old + 1..]).await;
        until("the removal", async || via.remove_member(id, STEP_TIMEOUT).await).await;
        cluster.process(old).wait(STEP_TIMEOUT).expect("the removed member stops");
        load.wait_for_more_writes(500).await;
    }

    let gap = load.longest_gap(start);
    println!("three members replaced; longest write gap {gap:?}");
    assert!(gap < MAX_WHILE_MEMBERS_CHANGE, "no write succeeded for {gap:?}");
}

/// Starts a cluster, and eight clients that write to all of its nodes.
async fn start_with_load(nodes: usize) -> (Cluster, Load) {
    let cluster = Cluster::start(nodes, &[]).await;
    let load = Load::start_with_timeout("failover", &cluster.endpoints(), 8, WRITE_TIMEOUT);
    load.wait_for_writes(1_000).await;
    (cluster, load)
}
