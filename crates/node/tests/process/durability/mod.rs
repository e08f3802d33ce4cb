//! Tests that an acknowledged write has been synced to disk on a quorum.
//!
//! The nodes preload `syncs.c` (`LD_PRELOAD`), which delays or records their syncs and is compiled
//! on demand. Each test has a counterpart with fsync disabled, which shows that the test would
//! detect missing syncs. This does not work with statically linked binaries such as etcd.

mod journal;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use proto::etcdserverpb::PutRequest;
use tempfile::TempDir;

use journal::{Loss, lose_power};
use testkit::binaries::library;
use testkit::process::{CALL_TIMEOUT, Cluster, Load, Record};

/// The delay added to each sync.
const SYNC_DELAY: Duration = Duration::from_millis(50);

/// The maximum write latency if the leader and its followers sync in parallel.
const MAX_WRITE_TIME: Duration = Duration::from_millis(90);

/// The number of measured writes.
const MEASURED_WRITES: usize = 21;

/// A write must take at least one sync, because it waits for the disk, and less than two, because
/// the leader and its followers sync in parallel.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_takes_as_long_as_one_sync() {
    let times = time_writes(&[]).await;
    assert!(times[0] >= SYNC_DELAY, "a write was acknowledged before fsync: {times:?}");
    // Use the median, because other processes may delay some writes.
    let median = times[MEASURED_WRITES / 2];
    assert!(median <= MAX_WRITE_TIME, "syncs ran sequentially: {times:?}");
}

/// Control for the test above: without syncs, writes must be faster.
#[tokio::test(flavor = "multi_thread")]
async fn without_syncs_writes_are_faster() {
    let times = time_writes(&[("SYNC_DROP", "1".into())]).await;
    assert!(times[0] < SYNC_DELAY, "writes are slow even without syncs: {times:?}");
}

/// All nodes are killed while clients write, and lose all data that was not synced.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_loss() {
    let journals = TempDir::with_prefix("balsa-journals-").expect("create temp dir");
    let (mut cluster, mut record, loss) = lose_power_under_load(journals.path(), &[]).await;
    assert!(loss.syncs > 100, "too few syncs were recorded: {loss:?}");
    cluster.start_all().await;
    let load = Load::start("after", &cluster.endpoints(), 8);
    load.wait_for_writes(500).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

/// Control for the test above: without syncs, the nodes must fail to start or lose writes.
#[tokio::test(flavor = "multi_thread")]
async fn without_syncs_a_power_loss_is_noticed() {
    let journals = TempDir::with_prefix("balsa-journals-").expect("create temp dir");
    let drop_syncs = [("SYNC_DROP", "1".into())];
    let (mut cluster, record, loss) = lose_power_under_load(journals.path(), &drop_syncs).await;
    assert_eq!(loss.syncs, 0, "a node synced with fsync disabled");
    assert!(loss.bytes > 0, "no bytes were lost without syncs: {loss:?}");
    if cluster.try_start_all().await.is_ok() {
        let lost = cluster.differences(&record).await;
        assert!(!lost.is_empty(), "all files were emptied, yet no write was lost: {loss:?}");
    }
}

/// Writes sequentially to the leader of three nodes. Returns the sorted latencies.
async fn time_writes(more_env: &[(&str, OsString)]) -> Vec<Duration> {
    let delay = SYNC_DELAY.as_millis().to_string();
    let env = [preload_sync_hooks(), ("SYNC_DELAY_MS", delay.into())];
    let mut cluster = Cluster::start_with_env(3, &[], &[&env, more_env].concat()).await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);
    let mut times = Vec::new();
    for number in 0..MEASURED_WRITES {
        let key = format!("timed {number}").into();
        let began = Instant::now();
        let put = PutRequest { key, value: "value".into(), ..PutRequest::default() };
        connection.put(put, CALL_TIMEOUT).await.expect("write to the leader");
        times.push(began.elapsed());
    }
    times.sort_unstable();
    times
}

/// Simulates a power loss on three nodes under load. Returns the stopped cluster, the writes and
/// the loss.
async fn lose_power_under_load(
    journals: &Path,
    more_env: &[(&str, OsString)],
) -> (Cluster, Record, Loss) {
    let env = [preload_sync_hooks(), ("SYNC_JOURNAL", journals.as_os_str().to_owned())];
    let mut cluster = Cluster::start_with_env(3, &[], &[&env, more_env].concat()).await;
    let load = Load::start("before", &cluster.endpoints(), 8);
    load.wait_for_writes(5_000).await;
    cluster.kill().expect("kill all nodes");
    let record = load.stop().await;
    let loss = lose_power(cluster.directory(), journals).expect("simulate power loss");
    (cluster, record, loss)
}

/// The environment variable that loads the library `syncs.c`.
pub fn preload_sync_hooks() -> (&'static str, OsString) {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    let library = LIBRARY.get_or_init(|| library("tests/process/durability/syncs.c"));
    ("LD_PRELOAD", library.clone().into_os_string())
}
