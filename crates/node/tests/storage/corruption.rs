//! Tests the corruption check: it detects a member with corrupt data, and raises no alarm for
//! healthy members.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_statemachine::KvStateMachine;
use proto::etcdserverpb::{AlarmType, PutRequest};
use raft_storage::files::OsFiles;
use raft_storage::rocksdb::{RocksConfig, RocksState};
use raft_storage::{DirectoryId, Keyspace, Mutation, Order, StateStore};
use tonic::Code;

use super::installations::{INSTALLED, write_missed_entries};
use testkit::process::{CALL_TIMEOUT, Cluster, Load, STEP_TIMEOUT};

/// The keyspace that holds the latest version of each key.
const LATEST: Keyspace = Keyspace(1);

/// Logged after each corruption check in a running cluster.
const COMPARED: &str = "finished peer corruption check";

/// How often a test polls for that message.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Corrupts a value in a stopped node's state, in a way that no checksum detects.
fn damage(data_dir: &Path) {
    let directory = data_dir.join("member/state");
    let files = OsFiles::new(&directory).expect("open state directory");
    let id = DirectoryId::read(&files).expect("read file").expect("directory has an identity");
    let config = RocksConfig::new(id.node, id.cluster, 1);
    let state =
        RocksState::open(&directory, &KvStateMachine::KEYSPACES, config).expect("open the state");
    let first = state.view().scan(LATEST, &[], None, Order::Ascending).next();
    let (key, row) = first.expect("state has a key").expect("read row");
    let mut row = row.to_vec();
    // A row ends with the value.
    *row.last_mut().expect("row is not empty") ^= 1;
    state.commit(vec![Mutation::Put(LATEST, key, row.into())]).expect("commit the corrupt row");
    state.flush().expect("flush the state");
}

/// Writes a key several times. Returns the revision of the last write.
async fn write(cluster: &Cluster, node: usize) -> i64 {
    let mut revision = 0;
    for value in ["1", "2", "3"] {
        let put = PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        let response = cluster.connection(node).put(put, CALL_TIMEOUT).await.expect("put");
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
            let alarms = cluster.connection(damaged).alarms(CALL_TIMEOUT).await?;
            assert!(alarms.is_empty() || alarms == expected, "{alarms:?} instead of {expected:?}");
            Ok((alarms == expected).then_some(()))
        })
        .await
        .expect("alarm is raised");
    for node in cluster.running() {
        let put = PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        let rejected = cluster
            .connection(node)
            .put(put, CALL_TIMEOUT)
            .await
            .expect_err("put during a corruption alarm");
        assert_eq!(rejected.code(), Code::DataLoss, "{rejected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_found_at_an_interval() {
    let mut cluster = Cluster::start(3, &["--corrupt-check-time", "100ms"]).await;
    let (damaged, _) = damage_follower(&mut cluster).await;
    assert_alarm(&mut cluster, damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_is_found_after_a_compaction() {
    let args = ["--feature-gates", "CompactHashCheck=true", "--compact-hash-check-time", "100ms"];
    let mut cluster = Cluster::start(3, &args).await;
    let (damaged, revision) = damage_follower(&mut cluster).await;
    cluster.ready_node(damaged, STEP_TIMEOUT).await.expect("node becomes ready");
    for node in 0..3 {
        assert!(
            !cluster.log(node).contains(COMPARED),
            "a corruption check ran before the first compaction"
        );
    }
    cluster.connection(damaged).compact(revision, CALL_TIMEOUT).await.expect("compact");
    assert_alarm(&mut cluster, damaged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_does_not_start() {
    let mut cluster = Cluster::start(3, &["--experimental-initial-corrupt-check"]).await;
    let (damaged, _) = damage_follower(&mut cluster).await;
    let status = cluster.process(damaged).wait(STEP_TIMEOUT).expect("node exits");
    let log = cluster.log(damaged);
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("found data inconsistency with peers"), "{log}");

    // The others form a quorum, so they start.
    let sound = cluster.wait_leader().await;
    cluster.process(sound).stop(STEP_TIMEOUT).expect("stop node");
    cluster.process(sound).start().expect("start node");
    cluster.ready_node(sound, STEP_TIMEOUT).await.expect("node becomes ready");
    let passed = ["initial corruption checking passed", "\"compared\":2"];
    cluster.wait_for_log(sound, &passed).await;
    assert_eq!(cluster.connection(sound).alarms(CALL_TIMEOUT).await.expect("list alarms"), []);
}

/// Waits for one more corruption check that compares the hashes of this many members.
async fn wait_for_comparison(cluster: &Cluster, compared: usize) {
    let compared = format!("\"compared\":{compared}");
    let count = |cluster: &Cluster| {
        let logs = (0..3).map(|node| cluster.log(node)).collect::<String>();
        logs.lines().filter(|line| line.contains(COMPARED) && line.contains(&compared)).count()
    };
    let (before, began) = (count(cluster), Instant::now());
    while count(cluster) == before {
        assert!(began.elapsed() < STEP_TIMEOUT, "no comparison with {compared}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Corruption checks run continuously while clients write, the history is compacted, and a member
/// goes down and then installs a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn sound_members_have_no_alarm() {
    let args = [
        "--corrupt-check-time=20ms",
        "--compact-hash-check-time=20ms",
        "--feature-gates=CompactHashCheck=true,InitialCorruptCheck=true",
        "--snapshot-count=1000",
    ];
    let mut cluster = Cluster::start(3, &args).await;
    let leader = cluster.wait_leader().await;
    let other = cluster.others(leader)[0];
    // With more clients, the store could grow faster than a busy machine hashes it.
    let load = Load::start("compared", &[cluster.endpoints().swap_remove(leader)], 4);
    for _ in 0..10 {
        load.wait_for_more_writes(100).await;
        let revision = write(&cluster, leader).await;
        cluster.connection(leader).compact(revision, CALL_TIMEOUT).await.expect("compact");
    }
    wait_for_comparison(&cluster, 3).await;
    cluster.kill_node(other);
    write_missed_entries(&mut cluster, leader).await;
    wait_for_comparison(&cluster, 2).await;
    cluster.start_node(other).await;
    wait_for_comparison(&cluster, 3).await;
    let installed = cluster.metric(other, INSTALLED).await;
    assert!(installed >= 1.0, "the node caught up without a snapshot");
    let record = load.stop().await;
    cluster.verify(&record).await;
    assert_eq!(cluster.connection(leader).alarms(CALL_TIMEOUT).await.expect("list alarms"), []);
}
