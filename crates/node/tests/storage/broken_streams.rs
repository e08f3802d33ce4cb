//! Test of a snapshot transfer whose connection breaks.

use std::fs;
use std::path::Path;

use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Link, Load, Network, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use crate::clusters;

/// The number of 1 MiB values in the snapshot.
const VALUES: usize = 32;

/// How many bytes arrive before the connection breaks: twice as many as can be in flight.
const ENOUGH_BYTES: u64 = 16 << 20;

const SENT: &str = "etcd_network_peer_sent_bytes_total";

/// Logged when a peer has been unreachable for two seconds, and the sender has retried many times.
const OUTAGE: &str = "peer cannot be reached";

/// Chunks that arrived before the connection broke must not be sent again.
///
/// The relays share the test's only thread, so the transfer cannot finish while the test is stalled.
#[tokio::test]
async fn a_snapshot_transfer_continues_after_a_broken_connection() {
    let mut cluster = clusters::unstarted(3, &["--snapshot-count=100"]);
    let mut network = Network::new(&mut cluster).await;
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let stopped = cluster.others(leader)[0];
    cluster.kill_node(stopped);

    let load = Load::start("missed", &cluster.endpoints()[leader..=leader], 4);
    load.wait_for_writes(100).await;
    let record = load.stop().await;
    cluster.write_large_values(leader, VALUES).await;
    cluster.write_past_snapshots(&[leader]).await;
    let whole = cluster.metric(leader, "balsa_state_disk_bytes").await as u64;

    let sent_before = cluster.metric(leader, SENT).await;
    let directory = cluster.directory().join(format!("n{}/member/snapshots", stopped + 1));
    network.set(leader, stopped, Link { bytes_per_second: Some(16 << 20), ..Link::default() });
    cluster.process(stopped).start().expect("start node");
    until("a part of the snapshot", async || bytes_in(&directory) >= ENOUGH_BYTES).await;

    let outages = cluster.log(leader).matches(OUTAGE).count();
    network.reject(leader, stopped);
    cluster.wait_for_log_lines(leader, &[OUTAGE], outages + 1).await;
    let arrived = bytes_in(&directory);
    assert!((ENOUGH_BYTES..whole).contains(&arrived), "the node has {arrived} bytes of {whole}");

    network.heal();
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
