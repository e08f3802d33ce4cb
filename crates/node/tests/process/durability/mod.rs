//! Tests that an acknowledged write has been synced to disk on a quorum.
//!
//! The nodes preload hooks that block or record their syncs ([`balsa_testkit::process::syncs`]).

mod journal;

use std::fs;
use std::path::Path;

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::process::syncs::SyncFault;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, Record, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use tempfile::TempDir;

use journal::{Loss, lose_power};

const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";

/// Only one disk works: first the leader's, then a follower's. That node must sync a write without
/// waiting for the others, and its sync alone must not commit the write.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_sync_a_write_in_parallel_and_it_waits_for_a_quorum() {
    let mut cluster = with_disks_that_can_hang(&[]);
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);

    for working in [leader, cluster.others(leader)[0]] {
        let others = cluster.others(working);
        let put = PutRequest { key: format!("key {working}").into(), ..PutRequest::default() };
        let read = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };

        // This write needs the working node, so none of its earlier syncs is counted below.
        let follower = *others.iter().find(|node| **node != leader).expect("another follower");
        cluster.inject(follower, SyncFault::Hang);
        let earlier = PutRequest { key: "earlier".into(), ..PutRequest::default() };
        connection.put(earlier, STEP_TIMEOUT).await.expect("two disks are a quorum");

        let markers: Vec<_> =
            others.iter().map(|node| cluster.inject(*node, SyncFault::Hang)).collect();
        let syncs = cluster.metric(working, SYNCS).await;
        let mut writer = connection.clone();
        let write = tokio::spawn(async move { writer.put(put, STEP_TIMEOUT).await });
        until("the sync", async || cluster.metric(working, SYNCS).await > syncs).await;

        let found = connection.range(read, STEP_TIMEOUT).await.expect("a read needs no disk");
        assert!(found.kvs.is_empty() && !write.is_finished(), "one sync committed the write");

        for marker in markers {
            fs::remove_file(marker).expect("remove the marker");
        }
        write.await.expect("task panicked").expect("the write is acknowledged");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_hanging_disk_is_replaced() {
    let mut cluster = with_disks_that_can_hang(&[FAST_ELECTIONS]);
    cluster.start_all().await;
    let load = Load::start("hanging", &cluster.endpoints(), 3).paced();
    let leader = cluster.wait_leader().await;

    let marker = cluster.inject(leader, SyncFault::Hang);
    cluster.wait_other_leader(leader).await;
    load.wait_for_more_writes(10).await;

    fs::remove_file(marker).expect("remove the marker");
    cluster.verify(&load.stop().await).await;
}

/// The follower's disk never completes a sync, so no request below can have waited for one.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_its_clients_without_waiting_for_its_disk() {
    let journals = TempDir::with_prefix("balsa-journals-").expect("create temp dir");
    let mut cluster = with_journals(journals.path(), "--snapshot-count=20");
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let mut connection = cluster.connection(follower);
    let put = |key: String| PutRequest { key: key.into(), ..PutRequest::default() };
    let get = |key: String| RangeRequest { key: key.into(), ..RangeRequest::default() };

    // This write needs the follower's disk, which then has all changes of the membership too.
    let marker = cluster.inject(3 - leader - follower, SyncFault::Hang);
    connection.put(put("synced".into()), STEP_TIMEOUT).await.expect("two disks are a quorum");
    fs::remove_file(marker).expect("remove the marker");

    cluster.inject(follower, SyncFault::Hang);
    for number in 0..50 {
        connection.put(put(number.to_string()), STEP_TIMEOUT).await.expect("put");
        let found = connection.range(get(number.to_string()), STEP_TIMEOUT).await.expect("get");
        assert_eq!(found.kvs.len(), 1);
    }

    cluster.kill().expect("kill all nodes");
    lose_power(cluster.directory(), journals.path()).expect("simulate power loss");
    (0..3).for_each(|node| cluster.add_flags(node, FAST_ELECTIONS));
    cluster.start_all().await;
    let found = cluster.connection(follower).range(get("49".into()), STEP_TIMEOUT).await;
    assert_eq!(found.expect("get").kvs.len(), 1);
}

/// All nodes are killed while clients write, and lose all data that was not synced.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_loss() {
    survive_a_power_loss(100, None).await;
}

/// One node applies entries ahead of its log all the time, and takes snapshots meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_loss_with_a_slow_disk() {
    survive_a_power_loss(500, Some(30)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes 5,000 writes; run by `make test-long`"]
async fn many_acknowledged_writes_survive_a_power_loss() {
    survive_a_power_loss(5_000, None).await;
    survive_a_power_loss(5_000, Some(100)).await;
}

/// The second power loss also hits the files that the recovery from the first one has written.
/// `sync_delay_ms` slows down the first node.
async fn survive_a_power_loss(writes: usize, sync_delay_ms: Option<u32>) {
    let journals = TempDir::with_prefix("balsa-journals-").expect("create temp dir");
    let mut cluster = with_journals(journals.path(), FAST_ELECTIONS);
    if let Some(delay) = sync_delay_ms {
        let spec = cluster.process(0).spec_mut();
        spec.env.push(("SYNC_DELAY_MS".into(), delay.to_string().into()));
        spec.env.push(("ETCD_SNAPSHOT_COUNT".into(), "50".into()));
    }

    let mut record = Record::default();
    for name in ["first", "second"] {
        cluster.start_all().await;
        let (written, loss) =
            lose_power_under_load(&mut cluster, journals.path(), name, writes).await;
        assert!(loss.syncs > writes as u64 / 8, "too few syncs were recorded: {loss:?}");
        record.join(written);
    }

    cluster.start_all().await;
    let load = Load::start("after", &cluster.endpoints(), 8);
    load.wait_for_writes(writes / 10).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

/// Control for the test above: without syncs, the nodes must fail to start or lose writes. The
/// syncs end only after the start, so that it is the log that is lost, and not its identity.
#[tokio::test(flavor = "multi_thread")]
async fn without_syncs_a_power_loss_is_noticed() {
    let journals = TempDir::with_prefix("balsa-journals-").expect("create temp dir");
    let mut cluster = with_journals(journals.path(), FAST_ELECTIONS);
    cluster.start_all().await;
    for node in 0..3 {
        cluster.inject(node, SyncFault::Drop);
    }

    let (record, loss) = lose_power_under_load(&mut cluster, journals.path(), "lost", 10).await;
    assert!(loss.bytes > 0, "the log lost no bytes without syncs: {loss:?}");
    if cluster.try_start_all().await.is_ok() {
        let lost = cluster.differences(&record).await;
        assert!(!lost.is_empty(), "the log was not synced, yet no write was lost: {loss:?}");
    }
}

/// Simulates a power loss on all nodes under load. Returns the writes and the loss.
async fn lose_power_under_load(
    cluster: &mut Cluster,
    journals: &Path,
    name: &str,
    writes: usize,
) -> (Record, Loss) {
    let load = Load::start(name, &cluster.endpoints(), 8);
    load.wait_for_writes(writes).await;
    cluster.kill().expect("kill all nodes");
    let record = load.stop().await;
    (record, lose_power(cluster.directory(), journals).expect("simulate power loss"))
}

fn with_journals(journals: &Path, flag: &str) -> Cluster {
    let mut cluster = Cluster::unstarted(3, &[flag], &[("SYNC_JOURNAL", journals.into())]);
    cluster.hook_syncs();
    cluster
}

fn with_disks_that_can_hang(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::unstarted(3, flags, &[]);
    cluster.hook_syncs();
    cluster
}
