//! Tests that a cluster tolerates wall clock jumps.
//!
//! The nodes preload `clocks.c` (`LD_PRELOAD`), which shifts the time. This does not work with
//! statically linked binaries such as etcd.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tonic::Status;

use super::leases::{LeaseClients, attach, count_keys, grant};
use testkit::binaries::library;
use testkit::process::{Cluster, Load, STEP_TIMEOUT, WatchingClient, connect};

const HOUR: i64 = 3600;
const YEAR: i64 = 365 * 24 * HOUR;

/// The clock offsets of each round, in seconds: for the leader, for a follower that restarts every
/// round, and for the other follower.
const JUMPS: [[i64; 3]; 4] =
    [[HOUR, HOUR, HOUR], [-HOUR, -HOUR, -HOUR], [HOUR, 0, 0], [0, -HOUR, YEAR]];
const MORE_JUMPS: [[i64; 3]; 8] = [
    [-HOUR, 0, 0],
    [0, HOUR, 0],
    [0, 0, -HOUR],
    [YEAR, YEAR, YEAR],
    [0, 0, 0],
    [-HOUR, HOUR, HOUR],
    [HOUR, -HOUR, -HOUR],
    [-YEAR, 0, YEAR],
];

/// The TTL of the leases.
const TTL: Duration = Duration::from_secs(3);

/// How late a lease may expire; this allows for a slow machine.
const DELAY: Duration = Duration::from_secs(5);

/// The number of leases kept alive throughout the test.
const KEPT: i64 = 100;

/// The longest allowed write gap. A jump should cause no delay at all; this allows for a slow
/// machine.
const LONGEST_GAP: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_jump_change_nothing() {
    change_clocks(&JUMPS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 3 minutes; run by `make test-long`"]
async fn clocks_that_jump_often_change_nothing() {
    change_clocks(&[&JUMPS[..], &MORE_JUMPS, &JUMPS].concat()).await;
}

/// While clocks jump, the leader must not change, every write must succeed, a watch must get each
/// event once, and unrenewed leases must expire on time. Then the leader is killed, and the
/// election must be as fast as with correct clocks.
async fn change_clocks(jumps: &[[i64; 3]]) {
    let directory = TempDir::with_prefix("balsa-clocks-").expect("create temp dir");
    let preload = library("tests/process/clocks/clocks.c").into_os_string();
    let mut cluster = Cluster::unstarted(3, &[], &[("LD_PRELOAD", preload)]);
    for node in 0..3 {
        let own = directory.path().join(node.to_string());
        fs::create_dir(&own).expect("create directory");
        cluster.process(node).spec_mut().env.push(("CLOCK_SHIFT".into(), own.into()));
    }
    cluster.start_all().await;
    let leader = cluster.wait_leader().await;
    let [restarted, other] = cluster.others(leader)[..] else {
        panic!("three nodes have two others")
    };
    let endpoints = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    let mut leases = LeaseClients::start(&endpoints, KEPT, TTL).await;
    let next = cluster.revision(leader).await + 1;
    let mut watch = WatchingClient::new(vec![endpoints[1].clone()], next);
    let load = Load::start("clocks", &endpoints, 8);
    load.wait_for_writes(1_000).await;
    let (term, began) = (cluster.term().await, Instant::now());
    for (number, errors) in (1..).zip(jumps) {
        let (id, key) = (KEPT + number, format!("expired{number}/"));
        let granted = Instant::now();
        grant(&connect(&endpoints[0]).await, id, TTL).await;
        attach(&endpoints[0], vec![(key.clone(), id)]).await;
        let latest = Instant::now() + TTL + DELAY;
        let clocks = [leader, restarted, other].into_iter().zip(errors);
        for (node, seconds) in clocks.clone() {
            set_clock(&directory.path().join(node.to_string()), *seconds);
        }
        load.wait_for_more_writes(1_000).await;
        cluster.kill_node(restarted);
        cluster.start_node(restarted).await;
        load.wait_for_more_writes(1_000).await;
        watch.wait_for_events(1_000).await;
        for (node, _) in clocks.filter(|(_, seconds)| **seconds != 0) {
            let pid = cluster.process(node).pid().expect("node is running").to_string();
            let seen = directory.path().join(node.to_string()).join(pid);
            let has_read = async |_: &_| Ok::<_, Status>(seen.exists().then_some(()));
            let read =
                cluster.until("a node has read the wrong clock", STEP_TIMEOUT, has_read).await;
            read.expect("read succeeds");
        }
        while count_keys(&endpoints[0], &key).await > 0 {
            assert!(Instant::now() < latest, "a lease should have expired at {errors:?}");
            load.wait_for_more_writes(10).await;
        }
        assert!(granted.elapsed() >= TTL, "a lease has expired early at {errors:?}");
        leases.check();
        assert_eq!(cluster.term().await, term, "there was an election at {errors:?}");
    }
    let gap = load.longest_gap(began);
    assert_eq!(load.failed(), 0, "writes failed");
    assert!(gap < LONGEST_GAP, "no write was acknowledged for {gap:?}");

    let began = Instant::now();
    cluster.kill_node(leader);
    cluster.wait_other_leader(leader).await;
    load.wait_for_more_writes(1_000).await;
    let election = load.longest_gap(began);
    println!("longest gap {gap:?}, {election:?} when the leader was killed");
    assert!(election < LONGEST_GAP, "no write was acknowledged for {election:?} after a kill");
    cluster.start_node(leader).await;
    leases.check();
    let record = load.stop().await;
    watch.read_through(cluster.revision(other).await).await;
    cluster.verify(&record).await;
}

/// Sets a node's clock offset.
fn set_clock(directory: &Path, seconds: i64) {
    // Write and rename, so that the node never reads a partial file.
    let unfinished = directory.join("unfinished");
    fs::write(&unfinished, seconds.to_string()).expect("write file");
    fs::rename(&unfinished, directory.join("seconds")).expect("rename file");
}
