//! What a server does before its node is ready, and after the node has ended.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa_node::Error;
use balsa_node::config::Observer;
use balsa_node::kv::KvError;
use balsa_raft_driver::Worker;
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::{TestServer, assert_line, builder, send_http};

#[tokio::test]
async fn a_replay_holds_up_calls_but_no_probes() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let node = builder(&directory).start().await.expect("start node");
    node.client().put("a", "1").await.expect("put");
    node.stop().await.expect("stop the node");

    let brake = Arc::new(ApplyBrake::default());
    let braking = brake.0.lock().await;
    let node = builder(&directory)
        .runtime(|runtime| runtime.observer = Arc::clone(&brake) as _)
        .launch()
        .await
        .expect("launch node");
    let address = ports::address();
    let server = node.serve(address).expect("serve");
    let call = tokio::spawn(request(address, "POST /v3/maintenance/status"));

    let replaying = "the member is not ready: replaying the log: applied 0 of ";
    for (line, code, text) in [
        ("GET /livez", "200", "ok"),
        ("GET /health?serializable=true", "200", "true"),
        ("GET /metrics", "200", "\nbalsa_ready 0\n"),
        ("GET /health", "503", "false"),
        ("GET /readyz?exclude=linearizable_read", "503", replaying),
        ("POST /balsa/v1/monitor/members", "503", replaying),
    ] {
        let (head, body) = request(address, line).await;
        assert_eq!(head.split(' ').nth(1), Some(code), "{line}: {body}");
        assert!(body.contains(text), "{line}: {body}");
    }
    assert!(!call.is_finished(), "a call got a response during the replay");

    drop(braking);
    let (_, body) = call.await.expect("join task");
    assert!(body.contains(r#""revision":"2""#), "{body}");
    assert_line(&request(address, "GET /metrics").await.1, "balsa_ready 1");
    server.shutdown().await;
    node.stop().await.expect("stop the node");
}

/// The first space check runs before the replay, when the state is still empty.
#[tokio::test]
async fn the_replayed_state_counts_against_the_quota_from_the_first_put() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let builder = || builder(&directory).quota_bytes(Some(1 << 20));
    let value = vec![7; 600 << 10];
    let node = builder().start().await.expect("start node");
    node.client().put("a", value.clone()).await.expect("put within the quota");
    node.stop().await.expect("stop the node");

    let brake = Arc::new(ApplyBrake::default());
    let braking = brake.0.lock().await;
    // The apply worker gets one entry for each run, so the brake holds it before the put.
    let builder = builder().raft(|raft| raft.limits.applying_bytes = 1);
    let node = builder
        .runtime(|runtime| runtime.observer = Arc::clone(&brake) as _)
        .launch()
        .await
        .expect("launch node");
    let client = node.client();
    assert_eq!(client.revision(), 1, "the put must not be replayed yet");

    drop(braking);
    client.wait_until_ready().await.expect("node becomes ready");
    assert_eq!(client.put("b", value).await, Err(Error::Request(KvError::NoSpace)));
    node.stop().await.expect("stop the node");
}

#[tokio::test]
async fn a_client_that_gives_up_on_the_handshake_frees_its_connection() {
    let server = TestServer::not_ready().await;
    let mut socket = TcpStream::connect(server.address).await.expect("connect to node");
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    socket.write_all(preface).await.expect("send the preface");
    socket.shutdown().await.expect("close the sending side");

    let closed =
        timeout(STEP_TIMEOUT, socket.read(&mut [0])).await.expect("the server closes its side");
    assert_eq!(closed.expect("read from socket"), 0);
}

#[tokio::test]
async fn calls_over_http_1_fail_if_the_node_is_not_ready_in_time() {
    let server = TestServer::not_ready().await;

    let status = "POST /v3/maintenance/status HTTP/1.0\r\n\r\n";
    let body = server.send_with_short_head_timeout(status).await;
    assert!(body.contains("not ready: waiting for a leader"), "{body}");
}

#[tokio::test]
async fn the_grpc_health_service_reports_a_node_that_has_ended() {
    let server = TestServer::start().await;
    let mut health = HealthClient::new(server.channel().await);
    server.node.stop().await.expect("stop the node");

    until("the service not to be serving", async || {
        let response = health.check(HealthCheckRequest::default()).await.expect("health check");
        response.into_inner().status() == ServingStatus::NotServing
    })
    .await;
}

async fn request(address: SocketAddr, line: &str) -> (String, String) {
    send_http(address, &format!("{line} HTTP/1.0\r\n\r\n")).await
}

/// While this is locked, the apply worker completes no run.
#[derive(Default)]
struct ApplyBrake(Mutex<()>);

impl Observer for ApplyBrake {
    fn worker_ran(&self, worker: Worker, _took: Duration) {
        if worker == Worker::Apply {
            drop(self.0.blocking_lock());
        }
    }
}
