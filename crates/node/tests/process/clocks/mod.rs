//! Tests that a cluster tolerates wall clock jumps.
//!
//! The nodes preload `clocks.c` (`LD_PRELOAD`), which shifts the time. This does not work with
//! statically linked binaries such as etcd.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use balsa_testkit::binaries::library;
use balsa_testkit::process::leases::{attach, count_keys, grant, lazy, renew};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT, WatchingClient};
use balsa_testkit::wait::until;
use tonic::Status;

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

/// Longer than the test, and shorter than any jump.
const TTL: Duration = Duration::from_secs(1800);
const LEASE: i64 = 1;

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_jump_change_nothing() {
    change_clocks(&JUMPS, 10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes 16 jumps and 32,000 writes; run by `make test-long`"]
async fn clocks_that_jump_often_change_nothing() {
    change_clocks(&[&JUMPS[..], &MORE_JUMPS, &JUMPS].concat(), 1_000).await;
}

/// A timer that followed the wall clock would fire at least an hour late.
#[tokio::test(flavor = "multi_thread")]
async fn leases_expire_and_elections_begin_after_clocks_go_back() {
    let mut cluster = with_shifted_clocks(&[FAST_ELECTIONS]);
    cluster.start_all().await;
    let endpoint = cluster.endpoints().swap_remove(0);
    let mut leases = LeaseClient::new(lazy(&endpoint));
    let request = LeaseGrantRequest { id: 0, ttl: 1 };
    let lease = until("a lease", async || leases.lease_grant(request).await).await.into_inner();

    (0..3).for_each(|node| set_clock(&cluster, node, -HOUR));
    until("the expiry", async || matches!(seconds_left(&endpoint, lease.id).await, Ok(-1))).await;

    let leader = cluster.wait_leader().await;
    cluster.process(leader).pause().expect("pause the leader");
    (0..3).for_each(|node| set_clock(&cluster, node, -YEAR));
    let successor = cluster.wait_other_leader(leader).await;
    wait_for_shifted_read(&mut cluster, successor).await;
}

/// Each jump exceeds the election timeout, the request timeout and the TTL. Yet the leader must not
/// change, every write must succeed, a watch must get each event once, and a lease must keep its
/// remaining time. In the end, a killed leader must be replaced.
async fn change_clocks(jumps: &[[i64; 3]], writes: usize) {
    // On a busy machine, the leader might otherwise hand over to a faster member.
    let mut cluster = with_shifted_clocks(&["--transfer-slow-leader=false"]);
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let [restarted, other] = cluster.others(leader)[..] else {
        panic!("three nodes have two others")
    };
    let term = cluster.term().await;

    let endpoints = [leader, other].map(|node| cluster.endpoints().swap_remove(node));
    grant(&lazy(&endpoints[0]), LEASE, TTL).await;
    attach(&endpoints[0], vec![("leased/key".to_owned(), LEASE)]).await;
    let next = cluster.revision(leader).await + 1;
    let mut watch = WatchingClient::new(vec![endpoints[1].clone()], next);
    let load = Load::start_with_timeout("clocks", &endpoints, 4, STEP_TIMEOUT).paced();

    for offsets in jumps {
        let renewed = Instant::now();
        renew(lazy(&endpoints[1]), LEASE..LEASE + 1).await.expect("renew the lease");
        let clocks = [leader, restarted, other].into_iter().zip(*offsets);
        for (node, seconds) in clocks.clone() {
            set_clock(&cluster, node, seconds);
        }

        load.wait_for_more_writes(writes).await;
        cluster.kill_node(restarted);
        cluster.start_node(restarted).await;
        load.wait_for_more_writes(writes).await;
        watch.wait_for_events(writes as i64).await;
        for (node, _) in clocks.filter(|(_, seconds)| *seconds != 0) {
            wait_for_shifted_read(&mut cluster, node).await;
        }

        let left = seconds_left(&endpoints[0], LEASE).await.expect("get the remaining time");
        let possible = (TTL - renewed.elapsed()).as_secs() as i64 - 1..=TTL.as_secs() as i64;
        assert!(possible.contains(&left), "the lease has {left} s left at {offsets:?}");
        for endpoint in cluster.endpoints() {
            assert_eq!(count_keys(&endpoint, "leased/").await, 1, "leased keys at {offsets:?}");
        }
        assert_eq!(cluster.term().await, term, "there was an election at {offsets:?}");
    }
    let record = load.stop().await;
    assert_eq!(record.unknown(), 0, "writes failed");
    watch.read_through(cluster.revision(other).await).await;

    cluster.kill_node(leader);
    cluster.wait_other_leader(leader).await;
    cluster.verify(&record).await;
    assert_eq!(count_keys(&endpoints[1], "leased/").await, 1, "leased keys after the election");
}

/// Three unstarted nodes whose clocks [`set_clock`] controls.
fn with_shifted_clocks(flags: &[&str]) -> Cluster {
    static LIBRARY: LazyLock<PathBuf> =
        LazyLock::new(|| library("crates/node/tests/process/clocks/clocks.c"));

    let mut cluster = Cluster::unstarted(3, flags, &[("LD_PRELOAD", LIBRARY.clone().into())]);
    for node in 0..cluster.size() {
        let directory = clock_directory(&cluster, node);
        fs::create_dir(&directory).expect("create directory");
        cluster.process(node).spec_mut().env.push(("CLOCK_SHIFT".into(), directory.into()));
    }
    cluster
}

/// Sets a node's clock offset.
fn set_clock(cluster: &Cluster, node: usize, seconds: i64) {
    // Write and rename, so that the node never reads a partial file.
    let unfinished = clock_directory(cluster, node).join("unfinished");
    fs::write(&unfinished, seconds.to_string()).expect("write file");
    fs::rename(&unfinished, unfinished.with_file_name("seconds")).expect("rename file");
}

/// Waits for the proof that the preloaded library has an effect on a node.
async fn wait_for_shifted_read(cluster: &mut Cluster, node: usize) {
    let pid = cluster.process(node).pid().expect("node is running");
    let marker = clock_directory(cluster, node).join(pid.to_string());
    until("a node to read the shifted clock", async || marker.exists()).await;
}

fn clock_directory(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory().join(format!("clock{node}"))
}

/// The remaining time of a lease, or -1 if it has expired.
async fn seconds_left(endpoint: &str, id: i64) -> Result<i64, Status> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let response = LeaseClient::new(lazy(endpoint)).lease_time_to_live(request).await?;
    Ok(response.into_inner().ttl)
}
