//! Tests of a member that needs a snapshot and has a nearly full disk.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use balsa_testkit::Random;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use super::small::SmallDisk;
use super::until_put_error_is;
use crate::clusters;

/// The size of the data that a test writes, in bytes.
const WRITTEN_BYTES: usize = 20 << 20;
const VALUE_BYTES: usize = 64 << 10;

/// The free space on the member's disk, in bytes: too little for a second copy of the data, and low
/// enough to raise the member's alarm.
const FREE_BYTES: u64 = 12 << 20;

/// How many snapshots the member rejects, and the least time that the leader's backoffs take.
const TRIES: usize = 5;
const BACKOFFS: Duration = Duration::from_millis(200 + 400 + 800 + 1600);

/// Logged for each snapshot that the member rejects.
const REJECTED: &str = "does not fit beside the state";

/// The member must back off, log what to do, and not disturb the others. Once there is enough
/// space, it must catch up unaided.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_space_for_a_snapshot_does_not_disturb_the_others() {
    // The member has no data, so it cannot make room for the snapshot by itself.
    let (mut cluster, disk) = cluster_with_small_disk().await;
    stop_last_member(&mut cluster).await;
    write(&cluster, 0).await;
    write(&cluster, 1).await;
    purge_logs(&cluster).await;
    disk.fill_leaving(FREE_BYTES);

    let start = Instant::now();
    cluster.process(2).start().expect("start process");
    cluster.wait_for_log(2, &[REJECTED]).await;
    until_put_error_is(&cluster, 0, None).await;
    until("more rejected snapshots", async || {
        let put = PutRequest { key: "beside".into(), ..PutRequest::default() };
        cluster.connection(0).put(put, STEP_TIMEOUT).await.expect("put on another node");
        cluster.log(2).matches(REJECTED).count() >= TRIES
    })
    .await;
    assert!(start.elapsed() >= BACKOFFS, "the leader did not back off");

    disk.remove_filler();
    until_caught_up(&mut cluster).await;
}

/// The others have deleted most of the data, so their snapshot is small. The member must install it
/// without operator action.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_nearly_full_disk_installs_a_small_snapshot() {
    let (mut cluster, disk) = cluster_with_small_disk().await;
    write(&cluster, 0).await;
    stop_last_member(&mut cluster).await;
    write(&cluster, 1).await;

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
    until("the space of the deleted data", async || disk.free() > WRITTEN_BYTES as u64).await;
}

/// Three members, of which the last has a small disk.
async fn cluster_with_small_disk() -> (Cluster, SmallDisk) {
    let mut cluster = clusters::unstarted(3, &["--snapshot-count=50"]);
    let disk = SmallDisk::new(&mut cluster, 2);
    cluster.start_all_stable().await;
    (cluster, disk)
}

async fn stop_last_member(cluster: &mut Cluster) {
    cluster.kill_node(2);
    cluster.wait_other_leader(2).await;
    cluster.ready(STEP_TIMEOUT).await.expect("the others know their leader");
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
        let value = random_value(&mut random, VALUE_BYTES);
        let key = format!("key/{number:08}").into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        connection.put(put, STEP_TIMEOUT).await.expect("put");
    }
}
