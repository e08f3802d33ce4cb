//! Tests with links that are slow, break or corrupt data.

use std::time::{Duration, Instant};

use balsa_testkit::Random;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Link, Load, Network, STEP_TIMEOUT};
use balsa_testkit::wait::until;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_a_slow_or_flapping_link_fails_no_write_and_catches_up() {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let [faulty, other] = cluster.others(leader)[..] else { panic!("three nodes have two others") };
    let term = cluster.term().await;
    let endpoints = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    let load = Load::start_with_timeout("flapping", &endpoints, 4, STEP_TIMEOUT).paced();

    let cut = Link { is_cut: true, ..Link::default() };
    let slow = Link {
        delay: Duration::from_millis(150),
        bytes_per_second: Some(200_000),
        ..Link::default()
    };
    for (link, loses_data) in [(slow, false), (cut, false), (slow, true), (cut, true)] {
        network.set_both(leader, faulty, link);
        load.wait_for_more_writes(20).await;
        if loses_data {
            network.disconnect(leader, faulty);
        }

        network.heal();
        let revision = cluster.revision(leader).await;
        until("the follower", async || cluster.revision(faulty).await >= revision).await;
    }

    assert_eq!(cluster.term().await, term, "a broken connection caused an election");
    assert_eq!(load.failed(), 0, "writes failed");
    cluster.verify(&load.stop().await).await;
}

/// The link between the leader and a follower flaps; sometimes its connections also break. Each
/// state may last longer than an election timeout, but the leader can always reach a quorum.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; run by `make test-long`"]
async fn a_flapping_link_causes_no_election_and_no_failed_write() {
    let mut random = Random::new(23);
    let mut cluster = Cluster::start(3, &[]).await;
    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let [faulty, other] = cluster.others(leader)[..] else { panic!("three nodes have two others") };
    let endpoints = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    let load = Load::start("flapping", &endpoints, 8);
    load.wait_for_writes(1_000).await;
    let term = cluster.term().await;

    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(20) {
        network.set_both(leader, faulty, Link { is_cut: true, ..Link::default() });
        tokio::time::sleep(Duration::from_millis(100 + random.below(1_400))).await;
        if random.one_in(2) {
            network.disconnect(leader, faulty);
        }

        network.heal();
        tokio::time::sleep(Duration::from_millis(100 + random.below(1_400))).await;
        load.wait_for_more_writes(100).await;
        assert_eq!(cluster.term().await, term, "there was an election");
    }
    assert_eq!(load.failed(), 0, "writes failed");
    cluster.verify(&load.stop().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn links_that_flip_bits_do_not_damage_data() {
    flip_bits(30, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; run by `make test-long`"]
async fn links_that_flip_many_bits_do_not_damage_data() {
    flip_bits(200, 20).await;
}

/// All links corrupt one in `one_in` chunks, until the nodes have counted `messages` corrupt
/// messages. The nodes must end up with the same data.
async fn flip_bits(one_in: u64, messages: u32) {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all().await;
    let load = Load::start_with_timeout("damaged", &cluster.endpoints(), 8, Duration::from_secs(2));

    let pairs = [(0, 1), (0, 2), (1, 2)];
    for (one, other) in pairs {
        network.set_both(one, other, Link { flips_one_in: Some(one_in), ..Link::default() });
    }
    until("corrupt messages to be counted", async || {
        let mut damaged = 0.0;
        for node in 0..cluster.size() {
            damaged += cluster.metric(node, "balsa_peer_messages_damaged_total").await;
        }
        damaged >= f64::from(messages)
    })
    .await;

    network.heal();
    load.wait_for_more_writes(20).await;
    cluster.verify(&load.stop().await).await;
}
