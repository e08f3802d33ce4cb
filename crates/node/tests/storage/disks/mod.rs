//! Tests of nodes whose disk is full or fails, or whose data directory is damaged.
//!
//! `docs/operations/disk-space.md` and `disk-failures.md` describe what a node does and logs.

mod directories;
mod fills;
mod quota;
mod reclaiming;
mod small;
mod snapshots;

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use balsa_testkit::client::http_get;
use balsa_testkit::process::syncs::SyncFault;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use tonic::Code;

use crate::clusters;
use small::SmallDisk;

/// The exit code of a node whose disk failed.
const EXIT_DISK: i32 = 74;

/// The free space on a nearly full disk, in bytes. At this level a node rejects puts but keeps its
/// ballast, a file that it deletes when it needs space for its own writes.
const LITTLE_SPACE: u64 = 4 << 20;

/// etcd's `NOSPACE` alarm type.
const NOSPACE_ALARM: i32 = 1;

/// etcd's error for a rejected put.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// The disks of both followers are nearly full. All nodes must reject puts, but serve reads and
/// deletions. Once one of the two has space again, all must accept puts.
#[tokio::test(flavor = "multi_thread")]
async fn two_disks_that_are_nearly_full_stop_puts_until_one_has_room() {
    let (mut cluster, disks) = on_small_disks().await;
    let load = Load::start("before", &cluster.endpoints(), 8);
    load.wait_for_writes(200).await;
    let mut record = load.stop().await;
    let leader = cluster.wait_leader().await;
    let full = cluster.others(leader)[0];
    let mut alarms = Vec::new();
    for follower in cluster.others(leader) {
        alarms.push((cluster.id(follower).await, NOSPACE_ALARM));
        disks[follower].fill_leaving(LITTLE_SPACE);
    }
    alarms.sort();

    for node in 0..3 {
        until_put_error_is(&cluster, node, Some(NO_SPACE)).await;
        until_alarms_are(&cluster, node, &alarms).await;
        let mut connection = cluster.connection(node);
        let read = RangeRequest { key: "load/".into(), ..RangeRequest::default() };
        connection.range(read, STEP_TIMEOUT).await.expect("read on a full disk");
        let delete = DeleteRangeRequest { key: "none".into(), ..DeleteRangeRequest::default() };
        connection.delete_range(delete, STEP_TIMEOUT).await.expect("delete on a full disk");
        let endpoint = cluster.endpoints().swap_remove(node);
        let health = http_get(&endpoint, "/health", STEP_TIMEOUT).await;
        assert!(
            !matches!(health, Ok(page) if page.contains("\"true\"")),
            "the node reports that it is healthy"
        );
    }
    assert!(cluster.metric(full, "etcd_debugging_server_alarms").await >= 1.0);
    assert!(disks[full].has("member/ballast"), "the node deleted its ballast file");

    disks[full].remove_filler();
    for node in 0..3 {
        until_put_error_is(&cluster, node, None).await;
    }
    let load = Load::start("after", &cluster.endpoints(), 8);
    load.wait_for_writes(200).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

/// Another process fills a follower's disk, including the space freed by deleting the ballast. The
/// follower must exit at its next write. The others must accept puts all the time, and the follower
/// must catch up when space is freed.
#[tokio::test(flavor = "multi_thread")]
async fn a_completely_full_disk_ends_the_node_and_no_write_is_lost() {
    let (mut cluster, disks) = on_small_disks().await;
    let load = Load::start("before", &cluster.endpoints(), 8);
    load.wait_for_writes(200).await;
    let leader = cluster.wait_leader().await;
    let full = cluster.others(leader)[0];
    let mut record = load.stop().await;

    let mut connection = cluster.connection(leader);
    disks[full].fill_leaving(0);
    until("the deletion of the ballast", async || !disks[full].has("member/ballast")).await;

    // Fill the space freed by the ballast, too.
    until("the node to stop serving", async || {
        disks[full].fill_leaving(0);
        let put = PutRequest {
            key: "large".into(),
            value: vec![b'n'; 1 << 19].into(),
            ..PutRequest::default()
        };
        connection.put(put, STEP_TIMEOUT).await.expect("put with two of three nodes");
        cluster.status(full).await.is_err()
    })
    .await;
    let status = cluster.process(full).wait(STEP_TIMEOUT).expect("process exits");
    let log = cluster.process(full).log_end();
    assert_eq!(status.code(), Some(EXIT_DISK), "{log}");
    assert!(log.contains("No space left on device"), "{log}");

    assert_eq!(connection.alarms(STEP_TIMEOUT).await.expect("list alarms"), []);
    let two: Vec<String> = cluster
        .others(full)
        .into_iter()
        .map(|node| cluster.endpoints().swap_remove(node))
        .collect();
    let load = Load::start("without", &two, 8);
    load.wait_for_writes(100).await;
    record.join(load.stop().await);

    disks[full].remove_filler();
    cluster.start_node(full).await;
    let load = Load::start("after", &cluster.endpoints(), 8);
    load.wait_for_writes(100).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

/// A node must exit when fsync fails, without acknowledging the writes that waited for it.
#[tokio::test(flavor = "multi_thread")]
async fn a_sync_that_fails_ends_the_node() {
    let mut cluster = clusters::unstarted(3, &[]);
    cluster.hook_syncs();
    cluster.start_all().await;

    let load = Load::start("failing", &cluster.endpoints(), 8).paced();
    load.wait_for_writes(100).await;
    let leader = cluster.wait_leader().await;
    cluster.inject(leader, SyncFault::Fail);
    let status = cluster.process(leader).wait(STEP_TIMEOUT).expect("process exits");
    let log = cluster.process(leader).log_end();
    assert_eq!(status.code(), Some(EXIT_DISK), "{log}");
    assert!(log.contains("sync") && log.contains("Input/output error"), "{log}");
    cluster.wait_other_leader(leader).await;
    load.wait_for_more_writes(100).await;
    cluster.start_node(leader).await;
    load.wait_for_more_writes(100).await;
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Three nodes, each with its own small disk.
async fn on_small_disks() -> (Cluster, Vec<SmallDisk>) {
    let mut cluster = clusters::unstarted(3, &[]);
    let disks = (0..3).map(|node| SmallDisk::new(&mut cluster, node)).collect();
    cluster.start_all_stable().await;
    (cluster, disks)
}

/// Waits until a node lists exactly these alarms, as (member, type).
async fn until_alarms_are(cluster: &Cluster, node: usize, wanted: &[(u64, i32)]) {
    until(&format!("the alarms {wanted:?} on node {node}"), async || {
        let alarms = cluster.connection(node).alarms(STEP_TIMEOUT).await.expect("list alarms");
        if alarms == wanted { Ok(()) } else { Err(alarms) }
    })
    .await;
}

/// Waits until a put to a node fails with this message, or succeeds if `wanted` is `None`.
async fn until_put_error_is(cluster: &Cluster, node: usize, wanted: Option<&str>) {
    until(&format!("the put error {wanted:?} on node {node}"), async || {
        let put = PutRequest { key: "probe".into(), ..PutRequest::default() };
        let error = match cluster.connection(node).put(put, STEP_TIMEOUT).await {
            Ok(_) => None,
            Err(status) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                Some(status.message().to_owned())
            }
        };
        if error.as_deref() == wanted { Ok(()) } else { Err(error) }
    })
    .await;
}
