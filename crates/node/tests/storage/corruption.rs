//! Tests the corruption check: it detects a member with corrupt data, and raises no alarm for
//! healthy members.

use std::fs;
use std::path::Path;

use balsa_proto::etcdserverpb::{AlarmType, PutRequest};
use balsa_raft_core::{Index, SnapshotMeta};
use balsa_raft_runtime::directory::{self, DataDir, Owner};
use balsa_raft_runtime::offline::StoppedMember;
use balsa_raft_storage::LogWrite;
use balsa_testkit::process::joining::add_read_replica;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use bytes::Bytes;
use tonic::Code;

use crate::clusters;

/// Logged after each corruption check in a running cluster.
const COMPARED: &str = "finished peer corruption check";

/// The value that [`write`] writes last, and that [`damage`] changes.
const LAST_VALUE: &str = "the last value";

/// Corrupts a value of a stopped node, in a way that no checksum detects: rewrites its entry in the
/// log, and deletes the state, which the node then rebuilds from the log.
fn damage(data_dir: &Path) {
    let member = StoppedMember::open(data_dir).expect("read the directory");
    let id = member.id();
    let owner = Owner { node: id.node, cluster: id.cluster, bootstrap: SnapshotMeta::default() };
    let last = member.last().index;
    drop(member);

    let mut log = DataDir::from(data_dir).open_log(None, &owner, 1).expect("open the log").0;
    let mut entries = log.reader().read(Index(1), last, u64::MAX).expect("read the log");
    let found = entries.iter_mut().find_map(|entry| {
        let mut windows = entry.payload.windows(LAST_VALUE.len());
        let offset = windows.position(|window| window == LAST_VALUE.as_bytes())?;
        Some((entry, offset))
    });
    let (entry, offset) = found.expect("the log has the value");
    let mut payload = entry.payload.to_vec();
    payload[offset] ^= 1;
    entry.payload = payload.into();
    log.write(&[LogWrite::Append(entries)]).expect("rewrite the log");

    fs::remove_dir_all(directory::state_dir(data_dir)).expect("delete the state");
}

/// Writes a key several times. Returns the revision of the last write.
async fn write(cluster: &Cluster, node: usize) -> i64 {
    let mut revision = 0;
    for value in ["1", "2", LAST_VALUE] {
        let put = PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        let response = cluster.connection(node).put(put, STEP_TIMEOUT).await.expect("put");
        revision = response.header.expect("response header").revision;
    }
    revision
}

/// Stops a follower, damages its state, and starts it again. Returns the follower, and the revision
/// of the cluster.
async fn damage_follower(cluster: &mut Cluster) -> (usize, i64) {
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let revision = write(cluster, follower).await;
    cluster.process(follower).stop(STEP_TIMEOUT).expect("stop node");
    damage(&cluster.directory().join(format!("n{}", follower + 1)));
    cluster.process(follower).start().expect("start node");
    (follower, revision)
}

/// Waits until the alarm is raised for the damaged member. All members must then reject writes.
async fn assert_alarm(cluster: &mut Cluster, damaged: usize) {
    cluster.ready_node(damaged, STEP_TIMEOUT).await.expect("node becomes ready");
    let expected = [(cluster.id(damaged).await, AlarmType::Corrupt as i32)];
    cluster
        .until("the alarm of the damaged member", STEP_TIMEOUT, async |cluster| {
            let alarms = cluster.connection(damaged).alarms(STEP_TIMEOUT).await?;
            assert!(alarms.is_empty() || alarms == expected, "{alarms:?} instead of {expected:?}");
            Ok((alarms == expected).then_some(()))
        })
        .await
        .expect("alarm is raised");
    for node in cluster.running() {
        let put = PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        let rejected = cluster
            .connection(node)
            .put(put, STEP_TIMEOUT)
            .await
            .expect_err("put during a corruption alarm");
        assert_eq!(rejected.code(), Code::DataLoss, "{rejected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_found_at_an_interval() {
    let mut cluster = clusters::start_stable(3, &["--corrupt-check-time", "100ms"]).await;
    let (damaged, _) = damage_follower(&mut cluster).await;
    assert_alarm(&mut cluster, damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_differs_is_evicted_without_an_alarm() {
    let cluster = clusters::start_stable(3, &["--corrupt-check-time", "100ms"]).await;
    assert_evicts_damaged_replica(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_differs_from_a_sole_voter_raises_no_alarm() {
    let cluster = clusters::start_stable(1, &["--corrupt-check-time", "100ms"]).await;
    assert_evicts_damaged_replica(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_differs_at_its_start_yields() {
    // The leader reserves the replica's name for a time that depends on its election timeout.
    let mut cluster = clusters::unstarted(1, &["--election-timeout=1000"]);
    cluster.start_node(0).await;
    let replica = add_damaged_replica(&mut cluster).await;
    // The damage reaches the state when the log is replayed.
    cluster.start_node(replica).await;
    cluster.process(replica).stop(STEP_TIMEOUT).expect("stop node");

    cluster.add_flags(replica, "--feature-gates=InitialCorruptCheck=true");
    assert_replica_yields(&mut cluster, replica).await;
}

async fn assert_evicts_damaged_replica(mut cluster: Cluster) {
    let replica = add_damaged_replica(&mut cluster).await;
    assert_replica_yields(&mut cluster, replica).await;
}

/// Adds a read replica, stops it, and damages its data.
async fn add_damaged_replica(cluster: &mut Cluster) -> usize {
    let replica = add_read_replica(cluster);
    cluster.add_flags(replica, "--election-timeout=1000");
    cluster.start_node(replica).await;
    write(cluster, replica).await;
    cluster.process(replica).stop(STEP_TIMEOUT).expect("stop node");
    damage(&cluster.directory().join(format!("n{}", replica + 1)));
    replica
}

async fn assert_replica_yields(cluster: &mut Cluster, replica: usize) {
    cluster.process(replica).start().expect("start node");
    cluster.wait_for_log(replica, &["moving it aside"]).await;
    cluster.start_node(replica).await;
    assert_eq!(cluster.connection(replica).alarms(STEP_TIMEOUT).await.expect("list alarms"), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_replicas_yield_to_a_damaged_sole_voter_and_keep_the_intact_data() {
    let mut cluster = clusters::start_stable(1, &[]).await;
    for _ in 0..2 {
        let replica = add_read_replica(&mut cluster);
        cluster.start_node(replica).await;
    }
    write(&cluster, 0).await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop node");
    damage(&cluster.directory().join("n1"));

    cluster.add_flags(0, "--corrupt-check-time=100ms");
    cluster.process(0).start().expect("start node");
    cluster.wait_for_log(0, &["found hash mismatch"]).await;
    for replica in [1, 2] {
        cluster.wait_for_log(replica, &["moving it aside"]).await;
        assert!(cluster.directory().join(format!("n{}/member.diverged-1", replica + 1)).is_dir());
    }
    assert_eq!(cluster.connection(0).alarms(STEP_TIMEOUT).await.expect("list alarms"), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_found_after_a_compaction() {
    let args = ["--feature-gates", "CompactHashCheck=true", "--compact-hash-check-time", "100ms"];
    let mut cluster = clusters::start_stable(3, &args).await;
    let (damaged, revision) = damage_follower(&mut cluster).await;
    cluster.ready_node(damaged, STEP_TIMEOUT).await.expect("node becomes ready");
    for node in 0..3 {
        assert!(
            !cluster.log(node).contains(COMPARED),
            "a corruption check ran before the first compaction"
        );
    }
    cluster.connection(damaged).compact(revision, STEP_TIMEOUT).await.expect("compact");
    assert_alarm(&mut cluster, damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_does_not_start() {
    let mut cluster = clusters::start_stable(3, &[]).await;
    let (damaged, _) = damage_follower(&mut cluster).await;
    cluster.start_node(damaged).await;
    cluster.process(damaged).stop(STEP_TIMEOUT).expect("stop node");

    (0..3).for_each(|node| cluster.add_flags(node, "--experimental-initial-corrupt-check"));
    cluster.process(damaged).start().expect("start node");
    let status = cluster.process(damaged).wait(STEP_TIMEOUT).expect("node exits");
    let log = cluster.log(damaged);
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("found data inconsistency with peers"), "{log}");

    // The others form a quorum, so they start.
    let leader = cluster.wait_leader().await;
    let sound = cluster.running().into_iter().find(|node| *node != leader).expect("a follower");
    cluster.process(sound).stop(STEP_TIMEOUT).expect("stop node");
    cluster.process(sound).start().expect("start node");
    cluster.ready_node(sound, STEP_TIMEOUT).await.expect("node becomes ready");
    let passed = ["initial corruption checking passed", "\"compared\":2"];
    cluster.wait_for_log(sound, &passed).await;
    assert_eq!(cluster.connection(sound).alarms(STEP_TIMEOUT).await.expect("list alarms"), []);
}

/// Waits for one more corruption check that compares the hashes of this many members.
async fn wait_for_comparison(cluster: &Cluster, compared: usize) {
    let compared = format!("\"compared\":{compared}");
    let count = |cluster: &Cluster| {
        let logs = (0..3).map(|node| cluster.log(node)).collect::<String>();
        logs.lines().filter(|line| line.contains(COMPARED) && line.contains(&compared)).count()
    };
    let before = count(cluster);
    until(&format!("a comparison with {compared}"), async || count(cluster) > before).await;
}

/// Corruption checks run continuously while clients write, the history is compacted, and a member
/// goes down and then installs a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn sound_members_have_no_alarm() {
    let args = [
        "--corrupt-check-time=20ms",
        "--compact-hash-check-time=20ms",
        "--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true",
        "--snapshot-count=100",
    ];
    let mut cluster = clusters::start_stable(3, &args).await;
    let leader = cluster.wait_leader().await;
    let other = cluster.others(leader)[0];
    let load = Load::start("compared", &[cluster.endpoints().swap_remove(leader)], 4).paced();
    for _ in 0..10 {
        load.wait_for_more_writes(50).await;
        let revision = write(&cluster, leader).await;
        cluster.connection(leader).compact(revision, STEP_TIMEOUT).await.expect("compact");
    }
    wait_for_comparison(&cluster, 3).await;
    cluster.kill_node(other);
    cluster.write_past_snapshots(&[leader]).await;
    wait_for_comparison(&cluster, 2).await;
    cluster.start_node(other).await;
    wait_for_comparison(&cluster, 3).await;
    let installed = cluster.metric(other, INSTALLED).await;
    assert!(installed >= 1.0, "the node caught up without a snapshot");
    let record = load.stop().await;
    cluster.verify(&record).await;
    assert_eq!(cluster.connection(leader).alarms(STEP_TIMEOUT).await.expect("list alarms"), []);
}
