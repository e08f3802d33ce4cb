//! Tests that a node releases everything that it holds for calls that their clients abandon.

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::process::methods::{METHODS, framed, path_of};
use balsa_testkit::process::{Cluster, NO_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use bytes::Bytes;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const OPEN_REQUESTS: &str = "balsa_open_requests";
const PENDING_PROPOSALS: &str = "etcd_server_proposals_pending";
const WAITING_REQUESTS: &str = "balsa_memory_waiting_requests";

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_canceled_while_they_wait_for_a_quorum_are_released() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    for node in cluster.others(leader) {
        cluster.process(node).pause().expect("pause node");
    }

    let mut calls = JoinSet::new();
    for _ in 0..50 {
        let mut writer = cluster.connection(leader);
        calls.spawn(async move { writer.put(put(), STEP_TIMEOUT).await.map(drop) });
        let mut reader = cluster.connection(leader);
        calls.spawn(async move { reader.range(get(), STEP_TIMEOUT).await.map(drop) });
    }
    cluster.wait_for_metric(leader, OPEN_REQUESTS, calls.len() as f64).await;
    calls.shutdown().await;
    cluster.wait_for_metric(leader, OPEN_REQUESTS, 0.0).await;

    for node in cluster.others(leader) {
        cluster.process(node).resume().expect("resume node");
    }
    cluster.connection(leader).put(put(), STEP_TIMEOUT).await.expect("put");
    wait_until_released(&mut cluster, leader).await;
}

/// Thousands of calls are canceled at random moments, with and without a quorum.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes 12,000 calls; run by `make test-long`"]
async fn canceled_calls_free_their_memory() {
    use std::time::Duration;

    use balsa_testkit::Random;
    use balsa_testkit::client::Connection;
    use balsa_testkit::process::memory;
    use futures_util::{StreamExt as _, stream};

    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let pid = cluster.pids()[leader];
    let mut random = Random::new(23);
    let mut cancel_calls = async |cluster: &mut Cluster, count| {
        let connections = [(); 8].map(|()| Connection::new(&cluster.endpoints()[leader]));
        let calls = connections.into_iter().cycle().take(count).map(|mut connection| {
            let timeout = Duration::from_micros(random.below(3_000));
            let is_put = random.one_in(2);
            async move {
                if is_put {
                    drop(connection.put(put(), timeout).await);
                } else {
                    drop(connection.range(get(), timeout).await);
                }
            }
        });
        stream::iter(calls).for_each_concurrent(200, |call| call).await;
        for gauge in [OPEN_REQUESTS, PENDING_PROPOSALS, WAITING_REQUESTS] {
            cluster.wait_for_metric(leader, gauge, 0.0).await;
        }
    };

    cancel_calls(&mut cluster, 2_000).await;
    let before = memory(pid);
    cancel_calls(&mut cluster, 5_000).await;
    for node in cluster.others(leader) {
        cluster.process(node).pause().expect("pause node");
    }
    cancel_calls(&mut cluster, 5_000).await;
    for node in cluster.others(leader) {
        cluster.process(node).resume().expect("resume node");
    }

    let grown = memory(pid).saturating_sub(before);
    assert!(grown <= 64 << 20, "memory grew by {grown} bytes");
    cluster.wait_leader().await;
    cluster.connection(leader).put(put(), STEP_TIMEOUT).await.expect("put");
}

/// Each method gets a call whose response is never read, and one whose request never ends.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_calls_of_any_method_block_no_other_client_and_are_released() {
    let mut cluster = Cluster::start(1, &[NO_ELECTIONS, "--memory-limit=256MiB"]).await;
    let socket = TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect to node");
    let handshake = h2::client::Builder::new().initial_window_size(0).handshake(socket);
    let (mut client, connection) = handshake.await.expect("handshake");
    let connection = tokio::spawn(connection);

    let empty = Bytes::from(framed(0, &[]));
    let unfinished = Bytes::from(framed(0, &vec![0; 1_000_000])).slice(..100);
    let mut calls = Vec::new();
    for (message, is_complete) in [(empty, true), (unfinished, false)] {
        for method in METHODS.iter() {
            let head = http::Request::post(format!("http://a{}", path_of(method)));
            let head =
                head.header("content-type", "application/grpc").body(()).expect("build head");
            client = client.ready().await.expect("connection is open");
            let (response, mut body) = client.send_request(head, false).expect("send head");
            // This fails if the node has already rejected the call.
            let _ = body.send_data(message.clone(), is_complete);
            calls.push((response, body));
        }
    }
    let is_exhausted = async || cluster.metric(0, WAITING_REQUESTS).await > 0.0;
    until("the client to exhaust its share of the memory", is_exhausted).await;

    cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put from another client");
    assert!(cluster.metric(0, OPEN_REQUESTS).await > 0.0, "the put waited for the stalled calls");

    connection.abort();
    wait_until_released(&mut cluster, 0).await;
}

async fn wait_until_released(cluster: &mut Cluster, node: usize) {
    for gauge in [
        OPEN_REQUESTS,
        PENDING_PROPOSALS,
        WAITING_REQUESTS,
        r#"balsa_memory_used_bytes{pool="requests"}"#,
        r#"balsa_memory_used_bytes{pool="proposals"}"#,
        "balsa_unsent_response_bytes",
    ] {
        cluster.wait_for_metric(node, gauge, 0.0).await;
    }
}

fn put() -> PutRequest {
    PutRequest { key: "key".into(), value: vec![7; 1 << 10].into(), ..PutRequest::default() }
}

fn get() -> RangeRequest {
    RangeRequest { key: "key".into(), ..RangeRequest::default() }
}
