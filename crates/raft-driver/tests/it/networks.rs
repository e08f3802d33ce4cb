//! Tests of clusters in which a link, a disk or a state machine fails temporarily. A leader that
//! reaches a quorum and can write and apply must keep its leadership and term.

use std::ops::Range;
use std::time::Duration;

use balsa_raft_core::{Limits, NodeId, Term};
use balsa_raft_driver::Worker;
use balsa_testkit::Random;

use crate::support::cluster::Cluster;

/// How many seconds a fault lasts.
const SECONDS: usize = 60;

/// The deadline for failover when the leader's disk hangs.
const MAX_WITH_HUNG_DISK: Duration = Duration::from_secs(3);

/// The deadline for failover when the leader's state machine hangs.
const MAX_WITH_HUNG_STATE_MACHINE: Duration = Duration::from_secs(11);

/// The longest time that a flapping link stays up or down, in milliseconds.
const FLAP_MS: u64 = 1_500;

/// A cluster some seconds after its first election. Returns it with its leader and the
/// followers.
fn cluster_with_leader(seed: u64) -> (Cluster, NodeId, [NodeId; 2]) {
    let mut cluster = Cluster::new(3, seed, Limits::default());
    let leader = cluster.leader();
    cluster.run_for(Duration::from_secs(3));
    let next = |id: NodeId| NodeId(1 + id.0 % 3);
    (cluster, leader, [next(leader), next(next(leader))])
}

fn term(cluster: &Cluster) -> Term {
    let drivers = cluster.nodes.values().filter_map(|node| node.driver.as_ref());
    drivers.map(|driver| driver.status().hard_state.term).max().expect("a node runs")
}

fn write(cluster: &mut Cluster, id: NodeId, text: &str) {
    let call = cluster.write(id, text);
    let response = cluster.response(id, call);
    assert!(response.is_ok(), "`{text}` on {id}: {response:?}");
}

/// Waits until all nodes have applied the same `writes` entries.
fn converge(cluster: &mut Cluster, writes: usize) {
    cluster.run_until(|cluster| {
        let texts = [1, 2, 3].map(|id| cluster.texts(NodeId(id)));
        texts[0].len() == writes && texts.iter().all(|each| *each == texts[0])
    });
}

fn cut_links(cluster: &mut Cluster, one: NodeId, other: NodeId) {
    cluster.cut_links.extend([(one, other), (other, one)]);
}

#[test]
fn a_follower_without_a_link_to_the_leader_starts_no_new_term() {
    for seed in 200..210 {
        let (mut cluster, leader, [isolated, other]) = cluster_with_leader(seed);
        let before = term(&cluster);
        cut_links(&mut cluster, leader, isolated);
        for second in 0..SECONDS {
            write(&mut cluster, leader, &format!("{second}"));
            write(&mut cluster, other, &format!("{second} forwarded"));
            cluster.run_for(Duration::from_secs(1));
            assert_eq!(term(&cluster), before, "seed {seed}, second {second}");
        }
        cluster.cut_links.clear();
        converge(&mut cluster, 2 * SECONDS);
        assert_eq!(term(&cluster), before, "seed {seed}: after the link is back");
    }
}

#[test]
fn a_flapping_link_starts_no_new_term() {
    for seed in 300..310 {
        let mut random = Random::new(seed);
        let (mut cluster, leader, [flapping, other]) = cluster_with_leader(seed);
        let before = term(&cluster);
        let mut writes = 0;
        let end = cluster.now.after(Duration::from_secs(SECONDS as u64));
        while cluster.now < end {
            for is_cut in [true, false] {
                if is_cut {
                    cut_links(&mut cluster, leader, flapping);
                } else {
                    cluster.cut_links.clear();
                }
                write(&mut cluster, other, &format!("{writes}"));
                writes += 1;
                cluster.run_for(Duration::from_millis(1 + random.below(FLAP_MS)));
                assert_eq!(term(&cluster), before, "seed {seed}, write {writes}");
            }
        }
        converge(&mut cluster, writes);
        assert_eq!(term(&cluster), before, "seed {seed}: after the link is back");
    }
}

/// Hangs one of the leader's workers. Another node must lead within `max_duration`, and no write
/// may be lost.
fn assert_leader_is_replaced(worker: Worker, max_duration: Duration, seeds: Range<u64>) {
    for seed in seeds {
        let (mut cluster, leader, others) = cluster_with_leader(seed);
        let start = cluster.now;
        cluster.hanging_workers.insert((leader, worker));
        let hanging = cluster.write(leader, "hanging");
        cluster.run_until(|cluster| {
            others.iter().any(|id| {
                let driver = cluster.nodes[id].driver.as_ref().expect("node is running");
                driver.status().leader == Some(*id)
            })
        });
        assert!(
            cluster.now.since(start) < max_duration,
            "seed {seed}: {:?}",
            cluster.now.since(start)
        );
        let next = others.into_iter().find(|id| cluster.driver(*id).status().leader == Some(*id));
        write(&mut cluster, next.expect("one of them leads"), "meanwhile");
        cluster.hanging_workers.clear();
        // This write may or may not have been applied.
        let _ = cluster.response(leader, hanging);
        cluster.run_for(Duration::from_secs(5));
        let texts = [1, 2, 3].map(|id| cluster.texts(NodeId(id)));
        assert!(texts.iter().all(|each| *each == texts[0]), "seed {seed}: {texts:?}");
        let times = |text| texts[0].iter().filter(|(_, found)| found == text).count();
        assert_eq!(times("meanwhile"), 1, "seed {seed}");
        assert!(times("hanging") <= 1, "seed {seed}");
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    assert_leader_is_replaced(Worker::Log, MAX_WITH_HUNG_DISK, 400..410);
}

#[test]
fn a_leader_whose_state_machine_hangs_is_replaced() {
    assert_leader_is_replaced(Worker::Apply, MAX_WITH_HUNG_STATE_MACHINE, 500..510);
}
