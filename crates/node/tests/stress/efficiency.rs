//! Tests that writes share syncs (group commit), that followers serve reads, and that large reads
//! do not disturb the leader.

use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tokio::task::JoinSet;

use testkit::process::{CALL_TIMEOUT, Cluster, Load, STEP_TIMEOUT};

/// The number of keys in each large read.
const MANY_KEYS: usize = 1_000_000;

/// How many keys one transaction writes: etcd's limit.
const KEYS_AT_ONCE: usize = 128;

/// The number of concurrent transactions that write the keys.
const WRITERS: usize = 16;

/// How long the large reads are repeated.
const READING_LASTS: Duration = Duration::from_secs(30);

/// Writes that arrive during a sync must share the next one.
#[tokio::test(flavor = "multi_thread")]
async fn many_writes_share_a_sync() {
    const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.wait_leader().await;
    let mut before = Vec::new();
    for node in 0..3 {
        before.push(cluster.metric(node, SYNCS).await);
    }
    let load = Load::start("shared", &cluster.endpoints(), 200);
    load.wait_for_writes(20_000).await;
    let record = load.stop().await;
    for (node, before) in before.into_iter().enumerate() {
        let syncs = cluster.metric(node, SYNCS).await - before;
        assert!(syncs > 0.0, "node {node} counted no syncs");
        let writes = record.acknowledged();
        assert!(syncs * 10.0 < writes as f64, "node {node}: {syncs} syncs of {writes} writes");
    }
    cluster.verify(&record).await;
}

/// A follower must serve linearizable reads from its own store.
#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_linearizable_reads_from_their_own_store() {
    const RANGES: &str = "etcd_mvcc_range_total";
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let [leader_before, follower_before] =
        [cluster.metric(leader, RANGES).await, cluster.metric(follower, RANGES).await];
    let mut reads = JoinSet::new();
    for _ in 0..100 {
        let mut connection = cluster.connection(follower);
        let read = RangeRequest { key: "key".into(), ..RangeRequest::default() };
        reads.spawn(async move { connection.range(read, CALL_TIMEOUT).await });
    }
    for read in reads.join_all().await {
        read.expect("read from follower");
    }
    assert_eq!(cluster.metric(follower, RANGES).await - follower_before, 100.0);
    assert_eq!(
        cluster.metric(leader, RANGES).await - leader_before,
        0.0,
        "the leader's store was read"
    );
}

/// Two clients repeatedly read a million keys. The leader must not change, and no write may fail.
#[tokio::test(flavor = "multi_thread")]
async fn large_reads_cause_no_election_and_no_failed_write() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    write_keys(&cluster, leader).await;
    let term = cluster.status(leader).await.expect("get leader status").raft_term;

    let began = Instant::now();
    let mut readers = JoinSet::new();
    for _ in 0..2 {
        let mut connection = cluster.connection(leader);
        readers.spawn(async move {
            let mut reads = 0;
            while began.elapsed() < READING_LASTS {
                let read = RangeRequest {
                    key: "many/".into(),
                    range_end: "many0".into(),
                    ..RangeRequest::default()
                };
                let response =
                    connection.range(read, STEP_TIMEOUT).await.expect("a large read succeeds");
                assert_eq!(response.kvs.len(), MANY_KEYS);
                reads += 1;
            }
            reads
        });
    }
    let load = Load::start("meanwhile", &cluster.endpoints(), 2);
    let reads: usize = readers.join_all().await.into_iter().sum();
    assert!(reads >= 2, "too few reads completed");
    assert_eq!(load.failed(), 0, "writes failed during {reads} reads");
    let record = load.stop().await;
    assert!(record.acknowledged() > 0, "no write succeeded during {reads} reads");
    let status = cluster.status(leader).await.expect("get leader status");
    assert_eq!(status.raft_term, term, "there was an election during {reads} reads");
    cluster.verify(&record).await;
}

/// Writes all keys on the leader.
async fn write_keys(cluster: &Cluster, leader: usize) {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut connection = cluster.connection(leader);
        writers.spawn(async move {
            for first in (writer * KEYS_AT_ONCE..MANY_KEYS).step_by(WRITERS * KEYS_AT_ONCE) {
                let numbers = first..MANY_KEYS.min(first + KEYS_AT_ONCE);
                let success = numbers.map(put).collect();
                let txn = TxnRequest { success, ..TxnRequest::default() };
                connection.txn(txn, CALL_TIMEOUT).await.expect("write to the leader");
            }
        });
    }
    writers.join_all().await;
}

fn put(number: usize) -> RequestOp {
    let key = Bytes::from(format!("many/{number:07}"));
    let put = PutRequest { key, value: "value".into(), ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}
