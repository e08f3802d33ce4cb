//! Tests of a leader that gets SIGTERM, and of a member whose data directory was deleted.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use testkit::process::{Cluster, Load, STEP_TIMEOUT};

/// The deadline for a leader to stop under load.
const MAX_STOP: Duration = Duration::from_secs(3);

/// The election timeout. If the leader did not transfer its leadership, there would be no
/// leader for at least this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to poll for write progress.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The leader gets SIGTERM while clients write. It must transfer its leadership and exit soon
/// with code 0. Writes may pause for less than an election timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_gets_sigterm_transfers_its_leadership() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let load = Load::start("stopped", &cluster.endpoints(), 8);
    load.wait_for_writes(1_000).await;

    let is_over = AtomicBool::new(false);
    let (took, status, gap) = thread::scope(|scope| {
        let watched = scope.spawn(|| longest_gap(&load, &is_over));
        let began = Instant::now();
        let status = cluster.process(leader).stop(STEP_TIMEOUT);
        let took = began.elapsed();
        is_over.store(true, Ordering::Relaxed);
        (took, status.expect("stop node"), watched.join().expect("gap monitor panicked"))
    });
    let next = cluster.wait_leader().await;
    load.wait_for_more_writes(1_000).await;
    let failed = load.failed();
    println!(
        "SIGTERM of the leader under 8 clients: ended with {status} after {took:?}; no write was \
         acknowledged for {gap:?} at most; {failed} writes failed"
    );
    assert!(status.success(), "the node exited with {status}");
    assert!(took <= MAX_STOP, "the leader took {took:?} to stop");
    assert!(gap < ELECTION_TIMEOUT, "no write succeeded for {gap:?}");
    assert_ne!(next, leader, "the stopped node is still the leader");
    let log = fs::read_to_string(&cluster.process(leader).spec().log).expect("read node log");
    assert!(log.contains("leadership transferred"), "no transfer in the log:\n{log}");

    cluster.start_node(leader).await;
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// The data directory of a member is deleted. The member must refuse to start, and the others must
/// accept writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_deleted_directory_does_not_start() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let wiped = cluster.others(leader)[0];
    wait_until_directories_are_recorded(&mut cluster, leader).await;
    let endpoints: Vec<String> = cluster
        .others(wiped)
        .into_iter()
        .map(|node| cluster.endpoints().swap_remove(node))
        .collect();
    let load = Load::start("wiped", &endpoints, 4);
    load.wait_for_writes(200).await;
    cluster.kill_node(wiped);
    let directory = cluster.directory().join(format!("n{}", wiped + 1));
    fs::remove_dir_all(&directory).expect("wipe data directory");

    let node = cluster.process(wiped);
    node.start().expect("start node");
    let status = node.wait(STEP_TIMEOUT).expect("node exits");
    let log = node.log_end();
    assert_eq!(status.code(), Some(78), "{log}");
    for words in ["was in the cluster before with the data directory", "restore the old directory"]
    {
        assert!(log.contains(words), "{words:?} is not in\n{log}");
    }
    load.wait_for_more_writes(200).await;
    let record = load.stop().await;
    assert_eq!(record.unknown(), 0, "writes failed with two of three nodes");
    println!("a wiped member was rejected while the others took {} writes", record.acknowledged());
}

/// Waits until the members' storage ids are recorded, which is the first membership change.
async fn wait_until_directories_are_recorded(cluster: &mut Cluster, leader: usize) {
    let log = cluster.process(leader).spec().log.clone();
    cluster
        .until("the record of the directories", STEP_TIMEOUT, async |_| {
            let text = fs::read_to_string(&log).expect("read leader log");
            Ok(text.contains("membership changed").then_some(()))
        })
        .await
        .expect("the leader records the storage ids");
}

/// The longest time without an acknowledged write, until some time after `is_over` is set.
fn longest_gap(load: &Load, is_over: &AtomicBool) -> Duration {
    let (mut seen, mut seen_at, mut longest) =
        (load.acknowledged(), Instant::now(), Duration::ZERO);
    let mut ended: Option<Instant> = None;
    while ended.is_none_or(|ended| ended.elapsed() < ELECTION_TIMEOUT) {
        if ended.is_none() && is_over.load(Ordering::Relaxed) {
            ended = Some(Instant::now());
        }
        longest = longest.max(seen_at.elapsed());
        let now = load.acknowledged();
        if now != seen {
            (seen, seen_at) = (now, Instant::now());
        }
        thread::sleep(POLL_INTERVAL);
    }
    longest
}
