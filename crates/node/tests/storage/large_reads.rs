//! Tests that large reads do not disturb the leader, and need little memory.

use std::time::{Duration, Instant};

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::Random;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{CALL_TIMEOUT, Load, STEP_TIMEOUT, connect, peak_memory};
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::clusters;

/// The number of keys in each large read.
const MANY_KEYS: usize = 1_000_000;

/// How long the large reads are repeated.
const READING_LASTS: Duration = Duration::from_secs(30);

/// Two clients repeatedly read a million keys. The leader must not change, and no write may fail.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a million keys; run by `make test-long`"]
async fn large_reads_cause_no_election_and_no_failed_write() {
    let mut cluster = clusters::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    cluster.connection(leader).put_all((0..MANY_KEYS).map(|key| put(key, "value".into()))).await;
    let term = cluster.status(leader).await.expect("get leader status").raft_term;

    let start = Instant::now();
    let mut readers = JoinSet::new();
    for _ in 0..2 {
        let mut connection = cluster.connection(leader);
        readers.spawn(async move {
            let mut reads = 0;
            while start.elapsed() < READING_LASTS {
                let response = connection
                    .range(all_keys(), STEP_TIMEOUT)
                    .await
                    .expect("a large read succeeds");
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs gigabytes; run by `make test-long`"]
async fn four_lists_of_a_gigabyte_fit_in_half_a_gigabyte() {
    const VALUES: usize = 10_000;
    let cluster = clusters::start(1, &["--memory-limit=512MiB"]).await;
    let value = random_value(&mut Random::new(1), 100_000);
    let mut connection = cluster.connection(0);
    for number in 0..VALUES {
        connection.put(put(number, value.clone()), CALL_TIMEOUT).await.expect("put");
    }

    let mut readers = JoinSet::new();
    for _ in 0..4 {
        let channel = connect(&cluster.endpoints()[0]).await;
        let mut kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let value = value.clone();
        readers.spawn(async move {
            let response = kv.range(all_keys()).await.expect("list").into_inner();
            assert_eq!(response.kvs.len(), VALUES);
            assert!(response.kvs.iter().all(|kv| kv.value == value));
        });
    }
    readers.join_all().await;

    let peak = peak_memory(cluster.pids()[0]);
    println!("the member's resident memory peaked at {} MiB", peak >> 20);
    assert!(peak < 512 << 20);
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "many/".into(), range_end: "many0".into(), ..RangeRequest::default() }
}

fn put(number: usize, value: Bytes) -> PutRequest {
    PutRequest { key: format!("many/{number:07}").into(), value, ..PutRequest::default() }
}
