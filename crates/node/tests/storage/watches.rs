//! Tests that the events for a slow client wait on disk.

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use balsa_testkit::process::{Watches, connect, memory};
use bytes::Bytes;

use crate::clusters;

/// 300 MB of events are written while a client reads nothing. The client then receives them all.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_costs_little_memory() {
    const WRITES: i64 = 300;
    let mut cluster = clusters::start_stable(1, &[]).await;
    let endpoint = cluster.endpoints()[0].clone();
    let mut kv = KvClient::new(connect(&endpoint).await);
    let value = Bytes::from(vec![7; 1 << 20]);
    let put = PutRequest { key: "key".into(), value, ..Default::default() };
    // The store itself needs memory for these writes. They are made before the measurement, so that
    // only the memory for the watch is measured.
    for _ in 0..WRITES {
        kv.put(put.clone()).await.expect("put");
    }
    let request = WatchCreateRequest { key: "key".into(), ..Default::default() };
    let mut watches = Watches::open(connect(&endpoint).await, request).await.expect("open stream");
    assert!(watches.next().await.expect("next response").created);
    let pid = cluster.pids()[0];
    let before = memory(pid);
    for _ in 0..WRITES {
        kv.put(put.clone()).await.expect("put");
    }
    let grown = memory(pid).saturating_sub(before);
    println!("{} MB more memory", grown >> 20);
    assert!(grown < 64 << 20, "{} MB", grown >> 20);
    let mut next = WRITES + 2;
    while next < 2 * WRITES + 2 {
        for event in watches.next().await.expect("next response").events {
            assert_eq!(event.kv.expect("event has a key").mod_revision, next);
            next += 1;
        }
    }
    cluster.process(0).check().expect("node is still running");
}
