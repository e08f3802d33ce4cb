//! Tests of the API server's shutdown.

use std::time::{Duration, Instant};

use balsa::api::Options;
use tokio::net::TcpStream;

use super::support::{TIMEOUT, TestServer, get, put, until};

/// Options for a server whose grace period for in-flight requests outlasts the test.
fn long_drain() -> Options {
    Options { drain_timeout: TIMEOUT, ..Options::default() }
}

#[tokio::test]
async fn a_shutdown_lets_open_requests_end_and_frees_the_socket() {
    let TestServer { address, server, node, client, .. } = {
        let served = TestServer::with(long_drain()).await;
        let mut kv = served.kv().await;
        kv.put(put("a", "1")).await.expect("put");
        served
    };
    // Only an idle connection is open. The shutdown must not wait for it.
    let idle = TcpStream::connect(address).await.expect("connect to node");
    let began = Instant::now();
    server.shutdown().await;
    assert!(began.elapsed() < TIMEOUT, "no request had to be aborted");
    assert!(TcpStream::connect(address).await.is_err(), "the socket is closed");
    drop(idle);
    assert!(client.get("a").await.expect("get after server shutdown").is_some());
    node.stop().await;
}

#[tokio::test]
async fn a_request_that_never_ends_is_aborted() {
    let options = Options { drain_timeout: Duration::from_millis(100), ..Options::default() };
    let served = TestServer::with(options).await;
    let kv = served.kv().await;
    // The client reads the first chunks of a large range, then stalls.
    for number in 0..200 {
        let key = format!("k{number}");
        served.client.put(key, vec![7; 100_000]).await.expect("put");
    }
    let all = proto::etcdserverpb::RangeRequest { range_end: "l".into(), ..get("k") };
    let mut stream = kv.clone().range_stream(all).await.expect("open range stream").into_inner();
    stream.message().await.expect("receive message").expect("stream has a chunk");
    let shutdown = tokio::time::timeout(TIMEOUT, served.server.shutdown()).await;
    shutdown.expect("shutdown completes in time");
    let mut rest = Ok(None);
    for _ in 0..200 {
        rest = stream.message().await;
        if !matches!(rest, Ok(Some(_))) {
            break;
        }
    }
    assert!(rest.is_err(), "the stream was aborted");
}

#[tokio::test]
async fn an_in_flight_request_completes_before_shutdown() {
    let served = TestServer::without_leader_and(long_drain()).await;
    let mut kv = served.kv().await;
    // There is no leader, so the call fails after a second.
    let call = tokio::spawn(async move { kv.put(put("a", "1")).await });
    let started = "grpc_server_started_total{grpc_type=\"unary\",\
                   grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"} 1";
    until("the call began", async || served.metrics_text().await.contains(started)).await;
    served.server.shutdown().await;
    let response = call.await.expect("join task").expect_err("there is no leader");
    assert_eq!(response.message(), "etcdserver: request timed out");
}
