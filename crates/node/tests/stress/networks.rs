//! Tests with a link that flaps for many election timeouts.
//!
//! The leader can always reach a quorum, so there must be no election.

use std::time::{Duration, Instant};

use balsa_testkit::Random;
use balsa_testkit::process::{Cluster, Link, Load, Network};

/// How long a link is bad.
const FAULT_LASTS: Duration = Duration::from_secs(20);

/// The minimum time that a flapping link stays up or down, and the maximum jitter added to it.
/// Together they can exceed an election timeout.
const FLAP: Duration = Duration::from_millis(100);
const FLAP_MORE_MS: u64 = 1_400;

/// The link between the leader and a follower flaps; sometimes its connections also break. The
/// other two nodes must accept writes all the time.
#[tokio::test(flavor = "multi_thread")]
async fn a_flapping_link_causes_no_election_and_no_failed_write() {
    let seed = 23;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::start(3, &[]).await;
    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let [flapping, other] = cluster.others(leader)[..] else {
        panic!("three nodes have two others")
    };
    let endpoints = [leader, other].map(|node| cluster.endpoints()[node].clone());
    let load = Load::start("flapping", &endpoints, 8);
    load.wait_for_writes(1_000).await;
    let term = cluster.term().await;
    let start = Instant::now();
    let mut flaps = 0;
    while start.elapsed() < FAULT_LASTS {
        network.set_both(leader, flapping, Link { is_cut: true, ..Link::default() });
        sleep_randomly(&mut random).await;
        if random.one_in(2) {
            network.disconnect(leader, flapping);
        }
        network.heal();
        sleep_randomly(&mut random).await;
        flaps += 1;
        load.wait_for_more_writes(100).await;
        assert_eq!(cluster.term().await, term, "there was an election after {flaps} flaps");
    }
    println!("{flaps} flaps");
    assert_eq!(load.failed(), 0, "writes failed");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

async fn sleep_randomly(random: &mut Random) {
    tokio::time::sleep(FLAP + Duration::from_millis(random.below(FLAP_MORE_MS))).await;
}
