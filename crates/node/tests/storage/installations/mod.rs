//! Tests that a member votes and stores entries while it installs a snapshot.

use std::fs;
use std::time::{Duration, Instant};

use proto::etcdserverpb::PutRequest;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::Status;

use testkit::binaries::library;
use testkit::process::{CALL_TIMEOUT, Cluster, Load, STEP_TIMEOUT};

/// The snapshot interval of the other members, in entries.
const SNAPSHOT_COUNT: &str = "1000";

/// The writes that the stopped member misses, enough to need a snapshot: their count, concurrency
/// and size in bytes.
const MISSED: (usize, usize, usize) = (8_000, 64, 2_048);

/// The longest allowed write gap.
const LONGEST_GAP: Duration = Duration::from_secs(1);

/// The metric that counts installed snapshots.
pub const INSTALLED: &str = "balsa_snapshots_installed_total";

/// Pauses a node's snapshot installation until the test releases it, by preloading `hold.c`
/// (`LD_PRELOAD`).
pub struct PausedInstallation(TempDir);

impl PausedInstallation {
    /// Pauses the next installation on this node. Must be called before the node is started.
    pub fn of(cluster: &mut Cluster, node: usize) -> PausedInstallation {
        let directory = TempDir::with_prefix("balsa-hold-").expect("create temp dir");
        let library = library("tests/process/installations/hold.c").into_os_string();
        let env = &mut cluster.process(node).spec_mut().env;
        env.push(("LD_PRELOAD".into(), library));
        env.push(("INSTALL_HOLD".into(), directory.path().into()));
        PausedInstallation(directory)
    }

    /// Waits until the node has begun to replace its state.
    pub async fn wait_until_begun(&self, cluster: &mut Cluster) {
        let begun = self.0.path().join("begun");
        let has_begun = async |_: &_| Ok::<_, Status>(begun.exists().then_some(()));
        cluster
            .until("a node replaces its state", STEP_TIMEOUT, has_begun)
            .await
            .expect("node needs a snapshot");
    }

    /// Lets the installation continue.
    pub fn release(&self) {
        fs::write(self.0.path().join("continue"), "").expect("write file");
    }
}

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
    let mut cluster = Cluster::start(3, &["--snapshot-count", SNAPSHOT_COUNT]).await;
    let leader = cluster.wait_leader().await;
    let installing = cluster.others(leader)[0];
    cluster.kill_node(installing);
    write_missed_entries(&mut cluster, leader).await;
    let installation = PausedInstallation::of(&mut cluster, installing);
    cluster.process(installing).start().expect("start node");
    installation.wait_until_begun(&mut cluster).await;

    let endpoints =
        cluster.others(installing).into_iter().map(|node| cluster.endpoints()[node].clone());
    let load = Load::start("installing", &endpoints.collect::<Vec<_>>(), 8);
    write_for(&load, half).await;
    let killed = Instant::now();
    cluster.kill_node(leader);
    write_for(&load, half).await;
    let gap = load.longest_gap(killed);
    println!("write gap {gap:?}");
    assert!(gap < LONGEST_GAP, "no write succeeded for {gap:?}");
    assert_eq!(cluster.metric(installing, INSTALLED).await, 0.0, "the installation finished early");

    installation.release();
    cluster.start_all().await;
    let record = load.stop().await;
    cluster.verify(&record).await;
    assert_eq!(cluster.metric(installing, INSTALLED).await, 1.0);
}

/// Waits for at least `time`, and for some writes.
async fn write_for(load: &Load, time: Duration) {
    let began = Instant::now();
    load.wait_for_more_writes(300).await;
    while began.elapsed() < time {
        load.wait_for_more_writes(50).await;
    }
}

/// Writes enough that a stopped member will need a snapshot.
pub async fn write_missed_entries(cluster: &mut Cluster, leader: usize) {
    let (writes, at_once, bytes) = MISSED;
    let connection = cluster.connection(leader);
    let mut writers = JoinSet::new();
    for writer in 0..at_once {
        let mut connection = connection.clone();
        writers.spawn(async move {
            for _ in 0..writes / at_once {
                let (key, value) = (format!("missed {writer}").into(), vec![b'x'; bytes].into());
                let put = PutRequest { key, value, ..PutRequest::default() };
                connection.put(put, CALL_TIMEOUT).await.expect("put with two of three nodes");
            }
        });
    }
    writers.join_all().await;
}
