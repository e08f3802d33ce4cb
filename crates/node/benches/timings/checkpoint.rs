//! Measures how much slower writes are while a checkpoint of a large store is taken. Each snapshot
//! of a node begins with a checkpoint of its store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::Random;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT};
use bytes::Bytes;
use tokio::task::JoinSet;

/// The number of keys that fill the store with 1 GiB, and the size of one value in bytes.
const KEYS: u64 = 1 << 18;
const VALUE_BYTES: usize = 4 << 10;

/// How many clients write while the checkpoint is taken.
const CLIENTS: u32 = 8;

/// The number of entries between two checkpoints. The writes before the measured checkpoint are
/// compared with those during it.
const SNAPSHOT_COUNT: u32 = 40_000;

/// Writes within this time before and after the end of the checkpoint count as affected by it.
const AROUND: Duration = Duration::from_secs(2);

/// The minimum time without a checkpoint before the measured one.
const QUIET: Duration = Duration::from_secs(5);

/// How often to poll for a checkpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The p99 of the writes around the checkpoint may be at most this many times the p99 before it.
const MAX_FACTOR: f64 = 2.0;

/// The metric that counts the snapshots of a node.
const SNAPSHOTS_TAKEN: &str = "balsa_snapshots_taken_total";

/// The p99 of writes around the checkpoint of a 1 GB store is at most twice that of
/// the seconds before.
#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_at_most_doubles_the_p99_of_writes() {
    let mut cluster = Cluster::start(3, &[&format!("--snapshot-count={SNAPSHOT_COUNT}")]).await;
    let leader = cluster.wait_leader().await;
    cluster.connection(leader).put_all((0..KEYS).map(filling_put)).await;
    let must_stop = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        clients.spawn(write(cluster.connection(leader), client, must_stop.clone()));
    }
    let (quiet_since, taken) = next_checkpoint(&cluster, leader).await;
    tokio::time::sleep(AROUND).await;
    must_stop.store(true, Ordering::Relaxed);
    let mut calls = clients.join_all().await.concat();

    calls.retain(|call| call.start >= quiet_since);
    let is_around = |call: &Call| call.start + call.took + AROUND >= taken;
    let (around, before): (Vec<Call>, Vec<Call>) = calls.into_iter().partition(is_around);
    let bytes = cluster.status(leader).await.expect("get leader status").db_size;
    let count_before = before.len();
    let count_around = around.len();
    let p99_before = p99(before);
    let p99_around = p99(around);
    println!(
        "a store of {} MB: p99 of {count_before} writes before the checkpoint {p99_before:?}, of \
         {count_around} writes around it {p99_around:?}",
        bytes / 1_000_000
    );
    assert!(bytes >= 1_000_000_000, "the store has only {bytes} bytes");
    assert!(p99_around <= p99_before.mul_f64(MAX_FACTOR), "the p99 rose from {p99_before:?}");
}

/// Waits for a checkpoint that follows a quiet period; filling the store triggers some checkpoints,
/// because the log grows large. Returns the start of the quiet period and the end of the
/// checkpoint.
async fn next_checkpoint(cluster: &Cluster, leader: usize) -> (Instant, Instant) {
    let start = Instant::now();
    let mut count = cluster.metric(leader, SNAPSHOTS_TAKEN).await;
    let mut quiet_since = start + AROUND;
    loop {
        assert!(start.elapsed() < STEP_TIMEOUT, "no snapshot was taken in {STEP_TIMEOUT:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
        let taken = cluster.metric(leader, SNAPSHOTS_TAKEN).await;
        if taken == count {
            continue;
        }
        if quiet_since.elapsed() >= QUIET {
            return (quiet_since, Instant::now());
        }
        (count, quiet_since) = (taken, Instant::now() + AROUND);
    }
}

/// An acknowledged write.
#[derive(Clone, Copy)]
struct Call {
    start: Instant,
    took: Duration,
}

async fn write(
    mut connection: balsa_testkit::client::Connection,
    client: u32,
    must_stop: Arc<AtomicBool>,
) -> Vec<Call> {
    // Without a limit on the rate, a fast machine takes checkpoints too often for a quiet period.
    let between_checkpoints = AROUND + QUIET + Duration::from_secs(1);
    let mut pace = tokio::time::interval(between_checkpoints * CLIENTS / SNAPSHOT_COUNT);

    let mut calls = Vec::new();
    while !must_stop.load(Ordering::Relaxed) {
        pace.tick().await;
        let key = format!("written/{client}/{}", calls.len()).into();
        let put = PutRequest { key, value: vec![b'v'; 256].into(), ..PutRequest::default() };
        let start = Instant::now();
        connection.put(put, CALL_TIMEOUT).await.expect("write to the leader");
        calls.push(Call { start, took: start.elapsed() });
    }
    calls
}

/// The p99 latency.
fn p99(mut calls: Vec<Call>) -> Duration {
    assert!(calls.len() >= 1_000, "{} calls are too few for a p99", calls.len());
    calls.sort_unstable_by_key(|call| call.took);
    calls[calls.len() * 99 / 100].took
}

/// A put with an incompressible, pseudorandom value.
fn filling_put(number: u64) -> PutRequest {
    let mut random = Random::new(number);
    let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| random.bits().to_le_bytes()).collect();
    let key = Bytes::from(format!("filling/{number:08}"));
    PutRequest { key, value: value.into(), ..PutRequest::default() }
}
