//! Test of a snapshot transfer whose connection breaks.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::etcdserverpb::PutRequest;
use testkit::Random;

use testkit::process::{CALL_TIMEOUT, Cluster, Load, Network, STEP_TIMEOUT};

/// The number and size of the incompressible values in the snapshot.
const VALUES: usize = 256;
const VALUE_BYTES: usize = 1 << 20;

/// How many bytes arrive before the connection breaks, and how long it stays down. The sender
/// retries many times during the outage.
const ENOUGH_BYTES: u64 = 16 << 20;
const OUTAGE: Duration = Duration::from_secs(3);

/// The metrics that the test reads.
const SENT: &str = "etcd_network_peer_sent_bytes_total";
const INSTALLED: &str = "balsa_snapshots_installed_total";

/// Chunks that arrived before the connection broke must not be sent again.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_transfer_continues_after_a_broken_connection() {
    let mut cluster = Cluster::start(3, &["--snapshot-count", "1000"]).await;
    let mut network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let [stopped, other] = cluster.others(leader)[..] else {
        panic!("three nodes have two others")
    };
    cluster.kill_node(stopped);
    write_large_values(&cluster, leader, VALUES).await;
    // This is more entries than the log retains, so the stopped node will need a snapshot.
    let load = Load::start("after", &[cluster.endpoints().swap_remove(other)], 32);
    load.wait_for_writes(8_000).await;
    let record = load.stop().await;

    let sent_before = cluster.metric(leader, SENT).await;
    let directory = cluster.directory().join(format!("n{}/member/snapshots", stopped + 1));
    cluster.process(stopped).start().expect("start node");
    let began = Instant::now();
    while bytes_in(&directory) < ENOUGH_BYTES {
        assert!(began.elapsed() < STEP_TIMEOUT, "no snapshot arrived");
        tokio::task::yield_now().await;
    }
    network.reject(leader, stopped);
    let broken = Instant::now();
    let arrived = bytes_in(&directory);
    let whole = (VALUES * VALUE_BYTES) as u64;
    assert!(arrived < whole / 2, "{arrived} bytes of {whole} arrived before the connection broke");
    while broken.elapsed() < OUTAGE {
        assert!(bytes_in(&directory) >= ENOUGH_BYTES, "the received chunks were deleted");
        tokio::task::yield_now().await;
    }
    network.accept(stopped).await;
    cluster.ready_node(stopped, STEP_TIMEOUT).await.expect("node catches up");
    cluster.verify(&record).await;

    let sent = cluster.metric(leader, SENT).await - sent_before;
    println!("{arrived} bytes of {whole} arrived before the break; {sent} were sent in all");
    // A transfer that restarted from scratch would send `whole + arrived` bytes. Only the chunks in
    // flight when the connection broke may be sent twice.
    assert!(
        sent < whole as f64 + arrived as f64 * 0.75,
        "{sent} bytes were sent, {arrived} had arrived before the break"
    );
    assert!(
        cluster.metric(stopped, INSTALLED).await >= 1.0,
        "the node caught up without a snapshot"
    );
}

/// Writes `values` values of 1 MiB to the leader.
pub async fn write_large_values(cluster: &Cluster, leader: usize, values: usize) {
    let mut connection = cluster.connection(leader);
    let mut random = Random::new(1);
    for number in 0..values {
        let value: Vec<u8> =
            (0..VALUE_BYTES / 8).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
        let key = format!("many/{number:04}").into();
        let put = PutRequest { key, value: value.into(), ..PutRequest::default() };
        connection.put(put, CALL_TIMEOUT).await.expect("write to the leader");
    }
}

/// The total size of the files in a directory. Files deleted concurrently count as 0.
fn bytes_in(directory: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(directory) else { return 0 };
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        Ok(found) => found.len(),
        Err(_) => 0,
    };
    entries.flatten().map(bytes).sum()
}
