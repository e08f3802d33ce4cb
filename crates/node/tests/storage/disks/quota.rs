//! Tests of the storage quota and of reclaiming space.

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use tonic::Status;

use super::small::SmallDisk;
use super::{NO_SPACE, until_alarms_are, until_put_error_is};
use crate::clusters;

/// The quota of the state, in bytes.
const QUOTA: u64 = 48 << 20;

/// The size of each incompressible value, in bytes.
const VALUE_BYTES: usize = 256 << 10;

/// The seed of the values.
const SEED: u64 = 23;

const STATE_SIZE_METRIC: &str = "etcd_mvcc_db_total_size_in_bytes";
const IN_USE_METRIC: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
const DISK_SIZE_METRIC: &str = "balsa_state_disk_bytes";

/// After a deletion and a compaction, puts must be accepted again with no further action.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_deletion_and_a_compaction_a_full_state_accepts_puts() {
    let quota = format!("--quota-backend-bytes={QUOTA}");
    let mut cluster = clusters::start_stable(3, &[&quota]).await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);
    let error = fill(&mut connection).await;
    assert_eq!(error, NO_SPACE);
    for node in 0..3 {
        until_put_error_is(&cluster, node, Some(NO_SPACE)).await;
    }
    delete_and_compact(&mut connection).await;
    until_states_are_small(&cluster).await;
    for node in 0..3 {
        until_put_error_is(&cluster, node, None).await;
    }
    let alarms = connection.alarms(STEP_TIMEOUT).await.expect("list alarms");
    assert_eq!(alarms, [], "alarms were not disarmed automatically");
}

/// etcd operators compact, defragment and then disarm the alarm. The next put must succeed
/// immediately, even with a small quota.
#[tokio::test(flavor = "multi_thread")]
async fn after_the_steps_of_etcds_manual_a_full_state_accepts_puts_at_once() {
    for quota in [256 << 10, 2 << 20, 24 << 20] {
        let mut cluster =
            clusters::start_stable(1, &[&format!("--quota-backend-bytes={quota}")]).await;
        cluster.wait_leader().await;
        let mut connection = cluster.connection(0);
        assert_eq!(fill_with(&mut connection, (quota / 32) as usize).await, NO_SPACE);
        delete_and_compact(&mut connection).await;
        connection.defragment(STEP_TIMEOUT).await.expect("defragment");
        for alarm in connection.alarms(STEP_TIMEOUT).await.expect("list alarms") {
            connection.disarm(alarm, STEP_TIMEOUT).await.expect("disarm alarm");
        }
        let put = PutRequest { key: "after".into(), ..PutRequest::default() };
        let put = connection.put(put, STEP_TIMEOUT).await;
        put.unwrap_or_else(|status| panic!("with a quota of {quota} bytes: {status}"));
        cluster.wait_for_log(0, &["the state has reached its quota"]).await;
        let log = cluster.log(0);
        assert!(!log.contains("disk is nearly full"), "{log}");
    }
}

/// The alert `etcdDatabaseQuotaLowSpace` fires above 95%, however well the values compress.
#[tokio::test(flavor = "multi_thread")]
async fn the_quota_counts_uncompressed_bytes_and_etcds_alert_precedes_it() {
    let mut cluster = clusters::start_stable(1, &["--quota-backend-bytes=4000000"]).await;
    cluster.wait_leader().await;
    let mut connection = cluster.connection(0);
    let zeros = PutRequest { key: "k".into(), value: vec![0; 99_000].into(), ..Default::default() };
    for _ in 0..39 {
        connection.put(zeros.clone(), STEP_TIMEOUT).await.expect("put within the quota");
    }

    // This flushes the write buffers.
    connection.defragment(STEP_TIMEOUT).await.expect("defragment");
    let quota = cluster.metric(0, "etcd_server_quota_backend_bytes").await;
    assert!(cluster.metric(0, DISK_SIZE_METRIC).await < quota / 4.0);
    assert!(cluster.metric(0, STATE_SIZE_METRIC).await > quota * 0.95);
    let remaining = cluster.metric(0, r#"balsa_space_remaining_bytes{limit="quota"}"#).await;
    assert_eq!(cluster.metric(0, IN_USE_METRIC).await + remaining, quota);

    connection.put(zeros.clone(), STEP_TIMEOUT).await.expect("put after the alert");
    let rejected = connection.put(zeros, STEP_TIMEOUT).await.expect_err("the quota is full");
    assert_eq!(rejected.message(), NO_SPACE);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_puts_do_not_overshoot_the_quota() {
    const SMALL_QUOTA: u64 = 2 << 20;
    let mut cluster =
        clusters::start_stable(1, &[&format!("--quota-backend-bytes={SMALL_QUOTA}")]).await;
    cluster.wait_leader().await;
    let mut puts = tokio::task::JoinSet::new();
    for number in 0..64 {
        let mut connection = cluster.connection(0);
        let mut random = Random::new(SEED + number);
        let key = format!("fill/{number}");
        puts.spawn(async move { put_value(&mut connection, key, VALUE_BYTES, &mut random).await });
    }
    let accepted = puts.join_all().await.iter().filter(|put| put.is_ok()).count();
    assert_eq!(accepted, 7, "the eighth value would fill the quota without its key");
}

/// As in etcd, a script can write and then see the size grow.
#[tokio::test(flavor = "multi_thread")]
async fn the_size_includes_the_latest_write() {
    const BYTES: usize = 20_000;
    let mut cluster = clusters::start_stable(1, &[]).await;
    cluster.wait_leader().await;
    let mut connection = cluster.connection(0);
    let before = connection.status(STEP_TIMEOUT).await.expect("get status");

    put_value(&mut connection, "key".to_owned(), BYTES, &mut Random::new(SEED)).await.expect("put");

    until("the size to grow", async || {
        let after = connection.status(STEP_TIMEOUT).await.expect("get status");
        after.db_size_in_use >= before.db_size_in_use + BYTES as i64
    })
    .await;
}

/// The status shows how much space a defragmentation will free.
#[tokio::test(flavor = "multi_thread")]
async fn the_status_shows_how_much_space_is_in_use() {
    const WRITES: u64 = 400;
    let mut cluster = clusters::start_stable(1, &[]).await;
    cluster.wait_leader().await;
    let mut connection = cluster.connection(0);
    let mut random = Random::new(SEED);
    for number in 0..WRITES {
        let prefix = if number % 4 == 0 { "kept" } else { "fill" };
        put_value(&mut connection, format!("{prefix}/{number:08}"), VALUE_BYTES, &mut random)
            .await
            .expect("put within the quota");
    }
    // This flushes the write buffers, whose garbage is not estimated.
    connection.defragment(STEP_TIMEOUT).await.expect("defragment");
    let full = connection.status(STEP_TIMEOUT).await.expect("get status");
    assert!(full.db_size_in_use > full.db_size / 10 * 9, "{full:?}");
    delete_and_compact(&mut connection).await;
    let before = connection.status(STEP_TIMEOUT).await.expect("get status");
    connection.defragment(STEP_TIMEOUT).await.expect("defragment");
    let after = connection.status(STEP_TIMEOUT).await.expect("get status");
    println!(
        "{} of {} bytes in use, then {}",
        before.db_size_in_use, before.db_size, after.db_size
    );
    assert!(after.db_size < before.db_size / 2, "{before:?} {after:?}");
    let difference = before.db_size_in_use.abs_diff(after.db_size);
    assert!(difference < before.db_size.unsigned_abs() / 10, "{before:?} {after:?}");
    assert!(after.db_size_in_use > after.db_size / 10 * 9, "{after:?}");
}

/// Old files must be deleted as soon as the new ones exist.
#[tokio::test(flavor = "multi_thread")]
async fn a_defragmentation_never_uses_more_space_than_before() {
    let mut cluster = clusters::unstarted(1, &[]);
    let disk = SmallDisk::with_size(&mut cluster, 0, 1 << 30);
    cluster.start_all().await;
    cluster.wait_leader().await;
    let mut connection = cluster.connection(0);
    let mut random = Random::new(SEED);
    for number in 0..600 {
        let key = format!("fill/{:08}", random.below(400));
        put_value(&mut connection, key, VALUE_BYTES, &mut random)
            .await
            .unwrap_or_else(|status| panic!("write {number}: {status}"));
    }
    for _ in 0..2 {
        let before = disk.free();
        connection.defragment(STEP_TIMEOUT).await.expect("defragment");
        println!("{before} bytes free before, {} after", disk.free());
        // RocksDB may still be running a background compaction.
        until("the space of the old files", async || disk.free() + (1 << 20) >= before).await;
    }
}

/// An operator defragments each node while clients write.
#[tokio::test(flavor = "multi_thread")]
async fn a_defragmentation_does_not_disturb_writes() {
    let mut cluster = clusters::start_stable(3, &[&format!("--quota-backend-bytes={QUOTA}")]).await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);
    fill(&mut connection).await;
    delete_and_compact(&mut connection).await;
    until_states_are_small(&cluster).await;
    until_alarms_are(&cluster, leader, &[]).await;
    // Each member also rejects puts locally, until its own next check of the quota.
    for node in 0..3 {
        until_put_error_is(&cluster, node, None).await;
    }
    let load = Load::start_with_timeout("beside", &cluster.endpoints(), 4, STEP_TIMEOUT);
    load.wait_for_writes(100).await;
    for node in 0..3 {
        let before = load.acknowledged();
        cluster.connection(node).defragment(STEP_TIMEOUT).await.expect("defragment");
        load.wait_for_more_writes(100).await;
        println!("{} writes during the defragmentation", load.acknowledged() - before);
        assert!(cluster.metric(node, STATE_SIZE_METRIC).await < QUOTA as f64 / 2.0);
    }
    assert_eq!(load.failed(), 0, "writes failed");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Deleted values also take space in a snapshot and in the log. That space must be reclaimed too,
/// even though too few writes follow to trigger a new snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn deleted_values_free_space_in_the_state_the_log_and_snapshots() {
    const SMALL_QUOTA: u64 = 24 << 20;
    let flags = [&format!("--quota-backend-bytes={SMALL_QUOTA}")[..], "--snapshot-count=40"];
    let mut cluster = clusters::unstarted(1, &flags);
    let disk = SmallDisk::new(&mut cluster, 0);
    cluster.start_all().await;
    let before = disk.free();
    cluster.wait_leader().await;
    let mut connection = cluster.connection(0);
    assert_eq!(fill(&mut connection).await, NO_SPACE);
    delete_and_compact(&mut connection).await;
    connection.defragment(STEP_TIMEOUT).await.expect("defragment");
    // The tail of the log is retained, so not all space is freed.
    until("free space", async || disk.free() >= before - SMALL_QUOTA / 2 * 3).await;
    until_put_error_is(&cluster, 0, None).await;
}

/// Waits until the state of each node is smaller than half of the quota.
async fn until_states_are_small(cluster: &Cluster) {
    for node in 0..3 {
        until(&format!("node {node} to free the deleted values"), async || {
            cluster.metric(node, IN_USE_METRIC).await <= QUOTA as f64 / 2.0
        })
        .await;
    }
}

/// Puts values until the node rejects one, and returns the error.
async fn fill(connection: &mut Connection) -> String {
    fill_with(connection, VALUE_BYTES).await
}

/// Like [`fill`], with a custom value size.
async fn fill_with(connection: &mut Connection, bytes: usize) -> String {
    let mut random = Random::new(SEED);
    for number in 0..=QUOTA / bytes as u64 {
        let key = format!("fill/{number:08}");
        if let Err(status) = put_value(connection, key, bytes, &mut random).await {
            return status.message().to_owned();
        }
    }
    panic!("more than the quota is accepted")
}

async fn put_value(
    connection: &mut Connection,
    key: String,
    bytes: usize,
    random: &mut Random,
) -> Result<(), Status> {
    let value = random_value(random, bytes);
    let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
    connection.put(put, STEP_TIMEOUT).await.map(drop)
}

async fn delete_and_compact(connection: &mut Connection) {
    let key = "fill/".into();
    let range_end = "fill0".into();
    let delete = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    connection.delete_range(delete, STEP_TIMEOUT).await.expect("delete on a full disk");
    let read = RangeRequest { key: "fill/".into(), ..RangeRequest::default() };
    let read = connection.range(read, STEP_TIMEOUT).await.expect("read on a full disk");
    let revision = read.header.expect("response header").revision;
    connection.compact(revision, STEP_TIMEOUT).await.expect("compact on a full disk");
}
