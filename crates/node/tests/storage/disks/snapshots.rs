//! Tests of a member that needs a snapshot and has a nearly full disk.

use std::fs;
use std::time::{Duration, Instant};

use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use testkit::Random;

use super::small::SmallDisk;
use super::until_put_error_is;
use testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT};

/// The size of the data that a test writes, in bytes.
const WRITTEN_BYTES: usize = 20 << 20;
const VALUE_BYTES: usize = 64 << 10;

/// The free space on the member's disk, in bytes: too little for a second copy of the data, and low
/// enough to raise the member's alarm.
const FREE_BYTES: u64 = 12 << 20;

/// How long the test observes the member, and how many snapshots it may try to receive in this
/// time.
const OBSERVED_FOR: Duration = Duration::from_secs(10);
const MAX_TRIES: usize = 8;

/// Logged for each snapshot that the member rejects.
const REJECTED: &str = "does not fit beside the state";

/// The member must back off, log what to do, and not disturb the others. Once there is enough
/// space, it must catch up unaided.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_space_for_a_snapshot_does_not_disturb_the_others() {
    let (mut cluster, disk) = cluster_with_stopped_member().await;
    purge_logs(&cluster).await;
    disk.fill_leaving(FREE_BYTES);
    cluster.process(2).start().expect("start process");
    cluster.wait_for_log(2, &[REJECTED]).await;
    until_put_error_is(&cluster, 0, None).await;

    let log = cluster.directory().join("n3.log");
    let tries = || {
        let log = fs::read_to_string(&log).expect("read node log");
        log.lines().filter(|line| line.contains(REJECTED)).count()
    };
    let began = Instant::now();
    while began.elapsed() < OBSERVED_FOR {
        // The member frees some space, which would be enough for the snapshot. Fill it again.
        disk.fill_leaving(FREE_BYTES);
        let put = PutRequest { key: "beside".into(), ..PutRequest::default() };
        cluster.connection(0).put(put, CALL_TIMEOUT).await.expect("put on another node");
    }
    let tries = tries();
    println!("{tries} tries");
    assert!(tries <= MAX_TRIES, "too many attempts: {tries}");

    disk.remove_filler();
    until_caught_up(&mut cluster).await;
}

/// The others have deleted most of the data, so their snapshot is small. The member must install it
/// without operator action.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_nearly_full_disk_installs_a_small_snapshot() {
    let (mut cluster, disk) = cluster_with_stopped_member().await;
    let delete = DeleteRangeRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        ..DeleteRangeRequest::default()
    };
    let mut connection = cluster.connection(0);
    let deleted = connection.delete_range(delete, STEP_TIMEOUT).await.expect("delete range");
    let revision = deleted.header.expect("response header").revision;
    connection.compact(revision, STEP_TIMEOUT).await.expect("compact");
    purge_logs(&cluster).await;
    disk.fill_leaving(FREE_BYTES);
    until_caught_up(&mut cluster).await;
    for node in 0..3 {
        until_put_error_is(&cluster, node, None).await;
    }
    assert!(disk.free() > WRITTEN_BYTES as u64, "deleted data was not reclaimed");
}

/// Three members with some data. The last one has a small disk, is stopped, and misses so many
/// entries that it will need a snapshot.
async fn cluster_with_stopped_member() -> (Cluster, SmallDisk) {
    let mut cluster = Cluster::unstarted(3, &["--snapshot-count=50"], &[]);
    let disk = SmallDisk::new(&mut cluster, 2);
    cluster.start_all().await;
    write(&cluster, 0).await;
    cluster.kill_node(2);
    cluster.wait_other_leader(2).await;
    write(&cluster, 1).await;
    (cluster, disk)
}

/// Purges the logs of the first two members up to their newest snapshots.
async fn purge_logs(cluster: &Cluster) {
    for node in 0..2 {
        cluster.connection(node).defragment(STEP_TIMEOUT).await.expect("defragment");
    }
}

/// Starts the last member, if it is stopped, and waits until it has caught up.
async fn until_caught_up(cluster: &mut Cluster) {
    if !cluster.process(2).is_started() {
        cluster.process(2).start().expect("start process");
    }
    let revision =
        cluster.status(0).await.expect("get status").header.expect("response header").revision;
    let caught_up = cluster.until("it has everything", STEP_TIMEOUT, async |cluster| {
        let status = cluster.status(2).await?;
        let has_it = status.header.is_some_and(|header| header.revision >= revision);
        Ok(has_it.then_some(()))
    });
    caught_up.await.expect("node catches up");
}

/// Overwrites the same keys with new values on each call.
async fn write(cluster: &Cluster, seed: u64) {
    let mut random = Random::new(seed);
    let mut connection = cluster.connection(0);
    for number in 0..WRITTEN_BYTES / VALUE_BYTES {
        let value: Vec<u8> =
            (0..VALUE_BYTES / 8).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
        let key = format!("key/{number:08}").into();
        let put = PutRequest { key, value: value.into(), ..PutRequest::default() };
        connection.put(put, CALL_TIMEOUT).await.expect("put");
    }
}
