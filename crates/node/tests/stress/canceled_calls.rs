//! Tests that thousands of canceled calls leak no memory.

use std::time::Duration;

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::Random;
use balsa_testkit::client::Connection;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, memory};
use tokio::task::JoinSet;

/// How many calls run concurrently.
const AT_ONCE: usize = 200;

/// The number of canceled calls, the bytes that half of them write, and the longest timeout of
/// a call.
const CANCELED_CALLS: usize = 10_000;
const SMALL_BYTES: usize = 1 << 10;
const MAX_TIMEOUT_US: u64 = 3_000;
/// The memory that the node may still use after the canceled calls, in bytes.
const MAX_CANCELED_BYTES: u64 = 64 << 20;

/// A node must free the memory of canceled calls, with and without a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn canceled_calls_free_their_memory() {
    let seed = 23;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let pid = cluster.pids()[leader];
    let endpoint = cluster.endpoints().swap_remove(leader);
    cancel_calls(&endpoint, CANCELED_CALLS / 5, &mut random).await;
    wait_for_no_open_requests(&mut cluster, leader).await;
    let before = memory(pid);
    cancel_calls(&endpoint, CANCELED_CALLS / 2, &mut random).await;
    wait_for_no_open_requests(&mut cluster, leader).await;

    for node in cluster.others(leader) {
        cluster.process(node).pause().expect("pause node");
    }
    cancel_calls(&endpoint, CANCELED_CALLS / 2, &mut random).await;
    wait_for_no_open_requests(&mut cluster, leader).await;
    for node in cluster.others(leader) {
        cluster.process(node).resume().expect("resume node");
    }
    let grown = memory(pid).saturating_sub(before);
    println!("memory grew by {grown} bytes");
    assert!(grown <= MAX_CANCELED_BYTES, "memory grew by {grown} bytes");
    cluster.wait_leader().await;
    let put = PutRequest { key: "after".into(), value: "1".into(), ..PutRequest::default() };
    cluster.connection(leader).put(put, CALL_TIMEOUT).await.expect("put");
}

/// Sends puts and reads, and cancels each after a short time.
async fn cancel_calls(endpoint: &str, calls: usize, random: &mut Random) {
    let mut running = JoinSet::new();
    let connections: Vec<Connection> = (0..8).map(|_| Connection::new(endpoint)).collect();
    for number in 0..calls {
        let mut connection = connections[number % connections.len()].clone();
        let timeout = Duration::from_micros(random.below(MAX_TIMEOUT_US));
        let is_put = random.one_in(2);
        running.spawn(async move {
            let key = format!("canceled/{}", number % 100);
            // The result does not matter.
            if is_put {
                let value = vec![b'v'; SMALL_BYTES].into();
                let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
                drop(connection.put(put, timeout).await);
            } else {
                let get = RangeRequest { key: key.into(), ..RangeRequest::default() };
                drop(connection.range(get, timeout).await);
            }
        });
        if running.len() >= AT_ONCE {
            running.join_next().await;
        }
    }
    running.join_all().await;
}

/// Waits until a node has no requests in flight.
async fn wait_for_no_open_requests(cluster: &mut Cluster, node: usize) {
    for gauge in
        ["balsa_open_requests", "balsa_memory_waiting_requests", "etcd_server_proposals_pending"]
    {
        cluster.wait_for_metric(node, gauge, 0.0).await;
    }
}
