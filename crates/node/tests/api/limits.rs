//! Tests of the API's limits: request size, concurrency, connections and timeouts.

use std::time::Duration;

use balsa_node::api::{Jwt, ServerConfig};
use balsa_node::config::ClientLimits;
use balsa_node::service::server::Backend;
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::process::Watches;
use balsa_testkit::process::auth::{Caller, USERS, next};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wire::request_op::Request as Op;

use super::support::{TestServer, assert_line, builder, get, op, put, raw_call, send_http};

fn small_limits() -> ServerConfig {
    ServerConfig { request_bytes: 1000, txn_ops: 3, ..ServerConfig::default() }
}

#[tokio::test]
async fn only_expensive_requests_wait_for_a_conversion_thread() {
    let jwt = Jwt::new("HS256", Some(&[7; 32]), None, STEP_TIMEOUT).expect("the key is valid");
    let server = TestServer::with(ServerConfig { jwt: Some(jwt), ..ServerConfig::default() }).await;
    let backend = Backend::from(server.client.clone());
    let threads = &backend.pools().conversions;
    let taken: Vec<_> = std::iter::from_fn(|| threads.account().try_acquire(1)).collect();

    let reads = vec![op(Op::RequestRange(get("a"))); 40];
    let nested = op(Op::RequestTxn(wire::TxnRequest { success: reads, ..Default::default() }));
    let mut success = vec![nested; 40];
    success.push(op(Op::RequestPut(put("b", "1"))));
    let mut kv = server.kv().await;
    let many_steps = kv.txn(wire::TxnRequest { success, ..Default::default() });

    let mut with_token = tonic::Request::new(get("a"));
    with_token.metadata_mut().insert("token", "a.b.c".parse().expect("a metadata value"));
    let mut kv = server.kv().await;
    let unknown_token = kv.range(with_token);

    let json = format!(r#"{{"key":"YQ==","unknown":[{}0]}}"#, "0,".repeat(2000));
    let head = format!("POST /v3/kv/range HTTP/1.0\r\ncontent-length: {}", json.len());
    let request = format!("{head}\r\n\r\n{json}");
    let many_fields = send_http(server.address, &request);

    let small_put = async {
        until("three calls to wait", async || threads.usage().waiting == 3).await;
        server.kv().await.put(put("a", "1")).await.expect("a small put needs no thread");
        drop(taken);
    };

    let (txn, range, (head, _), ()) =
        tokio::join!(many_steps, unknown_token, many_fields, small_put);
    assert_eq!(txn.expect("execute the transaction").into_inner().responses.len(), 41);
    assert_eq!(range.expect("the token is ignored without authentication").into_inner().count, 1);
    assert!(head.contains(" 200 OK"), "{head}");
}

#[tokio::test]
async fn the_health_service_has_the_same_size_limit_as_the_others() {
    let server = TestServer::with(small_limits()).await;
    let service = "\0".repeat(small_limits().message_bytes());

    let checked =
        HealthClient::new(server.channel().await).check(HealthCheckRequest { service }).await;
    assert_eq!(checked.expect_err("the message is too large").code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn large_requests_are_rejected_by_size() {
    let server = TestServer::with(small_limits()).await;
    let mut kv = server.kv().await;
    let of_size = |bytes| wire::PutRequest {
        key: "a".into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    kv.put(of_size(900)).await.expect("put below the size limit");
    let rejected = kv.put(of_size(1100)).await.expect_err("request exceeds the size limit");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert_eq!(rejected.message(), "etcdserver: request is too large");
    let bound = small_limits().message_bytes();
    let rejected = kv.put(of_size(bound + 1)).await.expect_err("message exceeds the gRPC limit");
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    let words = "grpc: received message larger than max (";
    assert!(rejected.message().starts_with(words), "{rejected}");
    assert!(rejected.message().ends_with(&format!(" vs. {bound})")), "{rejected}");
    kv.put(put("a", "1")).await.expect("put after a rejected request");
}

#[tokio::test]
async fn large_transactions_are_rejected_by_steps_and_depth() {
    let server = TestServer::with(small_limits()).await;
    let mut kv = server.kv().await;
    let of_steps = |steps| wire::TxnRequest {
        success: vec![op(Op::RequestRange(get("a"))); steps],
        ..Default::default()
    };
    kv.txn(of_steps(3)).await.expect("txn within the operation limit");
    let too_many = "etcdserver: too many operations in txn request";
    let rejected = kv.txn(of_steps(4)).await.expect_err("txn has too many operations");
    assert_eq!((rejected.code(), rejected.message()), (Code::InvalidArgument, too_many));
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let nested = |depth| {
        let mut txn = wire::TxnRequest::default();
        for _ in 1..depth {
            let inner = op(Op::RequestTxn(txn));
            txn = wire::TxnRequest { success: vec![inner], ..Default::default() };
        }
        txn
    };
    kv.txn(nested(32)).await.expect("txn within the depth limit");
    let rejected = kv.txn(nested(33)).await.expect_err("txn is nested too deeply");
    assert_eq!((rejected.code(), rejected.message()), (Code::InvalidArgument, too_many));
}

/// A new connection with an open watch of the key `a`.
async fn watch_on_new_connection(server: &TestServer) -> Watches {
    let watch = wire::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let mut watches = Watches::open(server.channel().await, watch).await.expect("open stream");
    assert!(watches.next().await.expect("create watch").created);
    watches
}

#[tokio::test]
async fn connections_beyond_the_limit_wait_while_all_others_are_in_use() {
    let server =
        TestServer::with(ServerConfig { connections: Some(2), ..ServerConfig::default() }).await;
    let mut first = watch_on_new_connection(&server).await;
    let second = watch_on_new_connection(&server).await;
    let address = server.address;
    let page = "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let third = tokio::spawn(async move { send_http(address, page).await });
    for _ in 0..50 {
        server.client.put("a", "1").await.expect("put");
        first.next().await.expect("event on an open connection");
    }
    assert!(!third.is_finished(), "the limit was reached");
    assert!(
        server.metrics_text().await.contains("etcd_server_has_leader"),
        "the metrics socket has its own limit"
    );
    drop(second);
    let (head, _) = third.await.expect("join task");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
}

#[tokio::test]
async fn idle_connections_make_way_for_new_ones() {
    let server =
        TestServer::with(ServerConfig { connections: Some(4), ..ServerConfig::default() }).await;
    let mut watches = vec![watch_on_new_connection(&server).await];
    let mut idle = Vec::new();
    for sent in [
        "",
        "GET /version HTTP/1.1\r\nhost: a\r\n\r\nGET /hea",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    ] {
        let mut stream = TcpStream::connect(server.address).await.expect("connect to node");
        stream.write_all(sent.as_bytes()).await.expect("write to socket");
        if !sent.is_empty() {
            stream.read_u8().await.expect("the connection is served");
        }
        idle.push(stream);
    }

    for _ in &idle {
        let watch = timeout(STEP_TIMEOUT, watch_on_new_connection(&server)).await;
        watches.push(watch.expect("an idle connection is evicted"));
    }
    let mut received = Vec::new();
    for stream in &mut idle {
        stream.read_to_end(&mut received).await.expect("the connection is closed");
    }
    let go_away = [&[0, 0, 8, 7][..], &[0; 13]].concat();
    assert!(received.ends_with(&go_away), "{received:?}");

    server.client.put("a", "1").await.expect("put");
    for watch in &mut watches {
        assert_eq!(watch.next().await.expect("the watch is still open").events.len(), 1);
    }
    assert_line(&server.metrics_text().await, "balsa_evicted_connections_total 3");
}

#[tokio::test]
async fn the_open_call_of_an_anonymous_client_does_not_keep_its_connection() {
    let server =
        TestServer::with(ServerConfig { connections: Some(2), ..ServerConfig::default() }).await;
    let anonymous = Caller { channel: server.channel().await, token: None };
    anonymous.run(USERS).await;
    let root = anonymous.login("root").await;
    let mut watch = root.open("Watch {create_request: {key: a}}").await.expect("open stream");
    next(&mut watch).await.expect("create watch");

    // A login needs no token, and this one waits for its request.
    let stream = TcpStream::connect(server.address).await.expect("connect to node");
    let url = "ws://a/v3/auth/authenticate";
    let (_socket, _) = tokio_tungstenite::client_async(url, stream).await.expect("open WebSocket");
    let (head, _) = server.page("/livez").await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_line(&server.metrics_text().await, "balsa_evicted_connections_total 1");

    root.run("Put {key: a}").await;
    next(&mut watch).await.expect("the user's watch is still open");
}

/// A watch never ends, so the server never reads the second request, or the end of the connection.
#[tokio::test]
async fn a_closed_connection_ends_although_a_pipelined_request_waits() {
    let server =
        TestServer::with(ServerConfig { connections: Some(1), ..ServerConfig::default() }).await;
    let body = r#"{"create_request":{"key":"YQ=="}}"#;
    let length = body.len();
    let watch =
        format!("POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(server.address).await.expect("connect to node");
    stream.write_all(watch.repeat(2).as_bytes()).await.expect("write to socket");
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.expect("read response");
    assert_eq!(&status, b"HTTP/1.1 200");
    drop(stream);
    let page = "GET /version HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    let (head, _) = send_http(server.address, page).await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
}

#[tokio::test]
async fn the_call_of_a_client_that_disconnects_is_canceled() {
    let server = TestServer::without_leader().await;
    let line = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Put\",\
                grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
    assert_line(&server.metrics_text().await, &format!("{line} 0"));
    let mut kv = server.kv().await;
    let call = tokio::spawn(async move { kv.put(put("a", "1")).await });
    let started = "grpc_server_started_total{grpc_method=\"Put\",\
                   grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
    until("the call to begin", async || server.metrics_text().await.contains(started)).await;
    call.abort();
    let canceled = format!("{line} 1");
    until("the call to be canceled", async || server.metrics_text().await.contains(&canceled))
        .await;
}

const PUT: &str = "http://a/etcdserverpb.KV/Put";

#[tokio::test]
async fn a_call_ends_at_the_deadline_of_its_client() {
    let server = TestServer::without_leader().await;
    // The message {key: "a"}, after gRPC's five-byte prefix.
    let message = b"\0\0\0\0\x03\x0a\x01a";
    let request = http::Request::post(PUT).header("grpc-timeout", "50m");
    let status = raw_call(server.address, request, message, true).await;
    assert_eq!(
        (status.code(), status.message()),
        (Code::DeadlineExceeded, "context deadline exceeded")
    );
    until("the request to be no longer open", async || {
        server.metrics_text().await.contains("\nbalsa_open_requests 0\n")
    })
    .await;
}

#[tokio::test]
async fn a_call_whose_body_does_not_arrive_in_time_is_ended() {
    let sending_timeout = Duration::from_millis(50);
    let server =
        TestServer::with(ServerConfig { sending_timeout, ..ServerConfig::default() }).await;
    let status = raw_call(server.address, http::Request::post(PUT), &[0; 3], false).await;
    assert_eq!(status.code(), Code::DeadlineExceeded);
    let text = server.metrics_text().await;
    assert_line(&text, "balsa_open_requests 0");
    assert_line(&text, "balsa_memory_used_bytes{pool=\"requests\"} 0");
}

#[tokio::test]
async fn a_silent_connection_is_closed() {
    let server = TestServer::start().await;
    let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0";
    let beginnings =
        ["", "GET /health HTTP/1.1\r\nhost: ", &preface[..10], &preface[..24], preface];
    join_all(beginnings.map(|sent| server.send_with_short_head_timeout(sent))).await;
}

#[tokio::test]
async fn requests_beyond_the_limit_of_a_connection_wait() {
    let options = ServerConfig { concurrent_streams: 1, ..ServerConfig::default() };
    let server = TestServer::without_leader_and(options, STEP_TIMEOUT).await;
    let mut kv = server.kv().await;
    // The client learns the limit with the first response.
    let stale = wire::RangeRequest { serializable: true, ..get("a") };
    kv.range(stale.clone()).await.expect("serializable read without a leader");

    // A put that waits for a leader takes the only stream.
    let mut writer = kv.clone();
    let write = tokio::spawn(async move { writer.put(put("a", "1")).await });
    let started = "grpc_server_started_total{grpc_method=\"Put\",\
                   grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
    until("the call to begin", async || server.metrics_text().await.contains(started)).await;

    let request = stale.clone();
    let read = tokio::spawn(async move { kv.range(request).await });
    let mut other = server.kv().await;
    for _ in 0..20 {
        other.range(stale.clone()).await.expect("read on another connection");
    }
    assert!(!read.is_finished(), "the read must wait for the put");

    write.abort();
    read.await.expect("join task").expect("read after the put is canceled");
}

#[tokio::test]
async fn a_client_that_only_sends_pings_is_disconnected() {
    let options = ServerConfig { keepalive_min_time: STEP_TIMEOUT, ..ServerConfig::default() };
    let server = TestServer::with(options).await;
    let mut stream = TcpStream::connect(server.address).await.expect("connect to node");
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    stream.write_all(&[&preface[..], &settings].concat()).await.expect("write to socket");
    // After acknowledging the settings, the node sends only ping acknowledgements.
    let mut received = Vec::new();
    let acknowledged = [0, 0, 0, 4, 1, 0, 0, 0, 0];
    while !received.windows(9).any(|found| found == acknowledged) {
        let read = stream.read_buf(&mut received).await.expect("read from socket");
        assert!(read > 0, "connection closed too early");
    }
    // The node acknowledges three pings. On the fourth, it sends the reason and closes the
    // connection.
    for number in 1..=4 {
        stream.write_all(&ping).await.expect("write to socket");
        let responses =
            |bytes: &[u8]| bytes.windows(8).filter(|found| *found == &ping[9..]).count();
        while number < 4 && responses(&received) < number {
            let read = stream.read_buf(&mut received).await.expect("read from socket");
            assert!(read > 0, "connection closed too early");
        }
    }
    let closed = timeout(STEP_TIMEOUT, stream.read_to_end(&mut received)).await;
    closed.expect("connection closes in time").expect("connection closes cleanly");
    assert!(received.ends_with(b"\x00\x00\x00\x0btoo_many_pings"), "{received:?}");
}

#[tokio::test]
async fn an_embedded_node_serves_the_api_with_its_own_limits() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let limits =
        ClientLimits { request_bytes: 4 << 20, timeout: STEP_TIMEOUT, ..ClientLimits::default() };
    let builder = builder(&directory).client_limits(limits);
    let node = builder.start().await.expect("start node");
    let server = node.serve("127.0.0.1:0").expect("start server");

    let url = format!("http://{}", server.addresses()[0]);
    let mut kv = KvClient::connect(url).await.expect("connect to node");
    let value = bytes::Bytes::from(vec![7; 3 << 20]);
    let request = balsa_proto::etcdserverpb::PutRequest {
        key: "k".into(),
        value: value.clone(),
        ..Default::default()
    };
    kv.put(request).await.expect("a put above the default limit succeeds");
    let found = node.client().get("k").await.expect("get");
    assert!(found.is_some_and(|found| found.value == value), "the node has the value");
    server.shutdown().await;
    node.stop().await.expect("stop the node");
}
