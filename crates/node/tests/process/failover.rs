//! Tests that a leader whose process ends is replaced without an election timeout, and that a
//! running one is not. The clusters are stable. `benches/timings` measures the pauses.

use balsa_testkit::process::{BEFORE_ELECTION_TIMEOUT, Cluster, Load, Network, STEP_TIMEOUT};
use tokio::time::timeout;

/// Its peers find the port of the first leader closed. The second restarts immediately, so they may
/// reach its new process instead.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::start_stable(5, &[]).await;
    let load = Load::start("killed", &cluster.endpoints(), 5).paced();
    for restarts_immediately in [false, true] {
        let leader = cluster.wait_leader().await;
        load.wait_for_more_writes(10).await;
        cluster.kill_node(leader);
        if restarts_immediately {
            cluster.process(leader).start().expect("start node");
        }

        let writes = timeout(BEFORE_ELECTION_TIMEOUT, load.wait_for_more_writes(10)).await;
        writes.expect("the followers notice that the leader has exited");
        cluster.start_all().await;
    }
    cluster.verify(&load.stop().await).await;
}

/// The relay keeps the leader's port open, so the followers cannot notice that it has exited. Only
/// a transfer gives them a new leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_gets_sigterm_transfers_its_leadership() {
    let (mut cluster, _network) = start_with_network().await;
    let leader = cluster.wait_leader().await;

    let status = cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
    assert!(status.success(), "{status}");

    let next = timeout(BEFORE_ELECTION_TIMEOUT, cluster.wait_other_leader(leader)).await;
    next.expect("the leadership is transferred");
}

/// The leader's port refuses the follower, as it would after an exit. But the leader still reaches
/// the follower.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_cannot_connect_to_the_leader_causes_no_election() {
    let (mut cluster, mut network) = start_with_network().await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let term = cluster.term().await;
    let load = Load::start("rejected", &cluster.endpoints()[leader..=leader], 1).paced();
    let role_changes = |cluster: &Cluster| cluster.log(follower).matches("role changed").count();
    cluster.wait_for_log(follower, &["role changed", &format!(r#""term":{term},"leader""#)]).await;
    let before = role_changes(&cluster);

    network.reject(follower, leader);
    cluster.wait_for_log(follower, &["peer cannot be reached", "connection refused"]).await;
    load.wait_for_more_writes(10).await;
    assert_eq!(role_changes(&cluster), before, "the follower has campaigned");

    network.accept(leader).await;
    let record = load.stop().await;
    assert_eq!(record.unknown(), 0, "writes failed");
    cluster.verify(&record).await;
    assert_eq!(cluster.term().await, term, "there was an election");
}

async fn start_with_network() -> (Cluster, Network) {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all_stable().await;
    (cluster, network)
}
