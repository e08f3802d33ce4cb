//! Tests of the API server's shutdown.

use std::time::Duration;

use balsa_node::api::ServerConfig;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::net::TcpStream;

use super::support::{SHORT_TIMEOUT, TestServer, get, put};

/// The configuration of a server whose grace period for in-flight requests outlasts the test.
fn long_drain() -> ServerConfig {
    ServerConfig { drain_timeout: 2 * STEP_TIMEOUT, ..ServerConfig::default() }
}

#[tokio::test]
async fn a_shutdown_lets_open_requests_end_and_frees_the_socket() {
    let server = TestServer::with(long_drain()).await;
    server.kv().await.put(put("a", "1")).await.expect("put");
    let TestServer { address, server, node, client, .. } = server;

    // Only an idle connection is open. The shutdown must not wait for it.
    let idle = TcpStream::connect(address).await.expect("connect to node");
    tokio::time::timeout(STEP_TIMEOUT, server.shutdown())
        .await
        .expect("shut down before the drain timeout");
    // A process that another test is starting has a copy of the socket for a moment.
    until("the socket to close", async || TcpStream::connect(address).await.is_err()).await;
    drop(idle);
    assert!(client.get("a").await.expect("get after server shutdown").is_some());
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn a_request_that_never_ends_is_aborted() {
    let options =
        ServerConfig { drain_timeout: Duration::from_millis(100), ..ServerConfig::default() };
    let server = TestServer::with(options).await;
    let kv = server.kv().await;
    // The client reads the first chunks of a large range, then stalls.
    for number in 0..100 {
        let key = format!("k{number}");
        server.client.put(key, vec![7; 100_000]).await.expect("put");
    }
    let all = balsa_proto::etcdserverpb::RangeRequest { range_end: "l".into(), ..get("k") };
    let mut stream = kv.clone().range_stream(all).await.expect("open range stream").into_inner();
    stream.message().await.expect("receive message").expect("stream has a chunk");
    let shutdown = tokio::time::timeout(STEP_TIMEOUT, server.server.shutdown()).await;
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
    let server = TestServer::without_leader_and(long_drain(), SHORT_TIMEOUT).await;
    let mut kv = server.kv().await;
    // There is no leader, so the call times out.
    let call = tokio::spawn(async move { kv.put(put("a", "1")).await });
    let started = "grpc_server_started_total{grpc_method=\"Put\",\
                   grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
    until("the call to begin", async || server.metrics_text().await.contains(started)).await;
    server.server.shutdown().await;
    let response = call.await.expect("join task").expect_err("there is no leader");
    assert_eq!(response.message(), "etcdserver: request timed out");
}
