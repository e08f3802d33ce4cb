//! Tests of the JSON gateway: its limits and its support for browsers. The responses of individual
//! methods are compared with etcd's in `tests/etcd/gateway.rs`.

use std::time::Duration;

use balsa_node::api::ServerConfig;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{TestServer, assert_line, put, send_http};

/// Posts JSON with extra headers. Returns the HTTP status and the JSON response.
async fn post(server: &TestServer, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{headers}\
         Content-Length: {length}\r\n\r\n{body}"
    );
    let (head, body) = send_http(server.address, &request).await;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.expect("parse HTTP status"), serde_json::from_str(&body).expect("parse JSON"))
}

#[tokio::test]
async fn keys_are_written_and_read_as_json() {
    let server = TestServer::start().await;
    let (status, response) =
        post(&server, "/v3/kv/put", "", r#"{"key":"YQ==","value":"Yg=="}"#).await;
    assert_eq!((status, &response["header"]["revision"]), (200, &json!("2")));
    let (_, response) = post(&server, "/v3/kv/range", "", r#"{"key":"YQ=="}"#).await;
    let expected = json!({
        "key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "Yg==",
    });
    assert_eq!((&response["kvs"], &response["count"]), (&json!([expected]), &json!("1")));
    let service = "grpc_service=\"etcdserverpb.KV\"";
    let line = format!(
        "grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"Put\",{service},grpc_type=\"unary\"}} 1"
    );
    assert_line(&server.metrics_text().await, &line);
}

/// A browser-based monitor uses these paths.
#[tokio::test]
async fn members_and_prefixes_are_described_as_json() {
    let server = TestServer::start().await;
    server.kv().await.put(put("a/b", "1")).await.expect("put");
    let (status, response) = post(&server, "/balsa/v1/monitor/members", "", "{}").await;
    let member = &response["members"][0];
    assert_eq!((status, &member["status"]["role"]), (200, &json!("ROLE_LEADER")), "{response}");
    assert_eq!(member["status"]["writes"]["buckets"][0]["count"], json!("1"), "{response}");

    // Only the writes of the last seconds count.
    let writes = until("a recent write", async || {
        server.kv().await.put(put("a/b", "1")).await.expect("put");
        let (status, response) = post(&server, "/balsa/v1/monitor/prefixes", "", "{}").await;
        assert_eq!(status, 200, "{response}");
        Some(response["writes"].clone()).filter(|writes| !writes["changes"].is_null())
    })
    .await;
    let expected = json!([{ "prefix": "YS8=", "keys": "1", "amount": writes["changes"] }]);
    assert_eq!(writes["prefixes"], expected, "{writes}");
}

#[tokio::test]
async fn a_method_that_is_not_served_is_unimplemented() {
    let server = TestServer::start().await;
    let (status, response) = post(&server, "/v3/maintenance/downgrade", "", "{}").await;
    assert_eq!((status, &response["code"]), (501, &json!(12)));
}

/// Exceeds both the default message limit of gRPC clients and a connection's buffers.
const LARGE_BYTES: usize = 8 << 20;

#[tokio::test]
async fn a_large_response_is_complete_and_counts_as_unread_until_the_client_reads_it() {
    let request_bytes = 2 * LARGE_BYTES;
    let server = TestServer::with(ServerConfig { request_bytes, ..ServerConfig::default() }).await;
    let mut large = put("a", "");
    large.value = vec![7; LARGE_BYTES].into();
    server.kv().await.put(large).await.expect("put below the size limit");

    let mut stream = TcpStream::connect(server.address).await.expect("connect to node");
    let body = r#"{"key":"YQ=="}"#;
    let length = body.len();
    let request = format!(
        "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("write to socket");
    let unread = async || {
        let text = server.metrics_text().await;
        let value = text.lines().find_map(|line| line.strip_prefix("balsa_unsent_response_bytes "));
        value.and_then(|value| value.parse::<f64>().ok()).expect("parse metric")
    };
    // Base64 inflates the value by a third.
    until("the response to be counted as unread", async || {
        unread().await > LARGE_BYTES as f64 * 4.0 / 3.0
    })
    .await;
    let mut response = Vec::new();
    let reading = tokio::time::timeout(STEP_TIMEOUT, stream.read_to_end(&mut response)).await;
    reading.expect("response arrives in time").expect("read response");
    let start =
        response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("response has a head");
    let response: Value = serde_json::from_slice(&response[start..]).expect("parse JSON");
    let value = response["kvs"][0]["value"].as_str().expect("response has a value");
    assert_eq!(value.len(), LARGE_BYTES.div_ceil(3) * 4);
    until("no bytes to be unread", async || unread().await == 0.0).await;
}

#[tokio::test]
async fn large_requests_are_rejected_by_size() {
    let server =
        TestServer::with(ServerConfig { request_bytes: 1000, ..ServerConfig::default() }).await;
    let of_size =
        |bytes: usize| format!(r#"{{"key":"YQ==","value":"{}"}}"#, "AAAA".repeat(bytes / 3));
    let (status, _) = post(&server, "/v3/kv/put", "", &of_size(900)).await;
    assert_eq!(status, 200);
    let (status, response) = post(&server, "/v3/kv/put", "", &of_size(1200)).await;
    let expected = json!({ "code": 3, "message": "etcdserver: request is too large" });
    assert_eq!((status, response), (400, expected));
    // The limit is about 525,000 bytes for a message and twice that for its JSON. The first request
    // exceeds the message limit; the second also exceeds the JSON limit.
    for bytes in [600_000, 6_000_000] {
        let (status, response) = post(&server, "/v3/kv/put", "", &of_size(bytes)).await;
        assert_eq!((status, &response["code"]), (429, &json!(8)), "{response}");
    }
}

#[tokio::test]
async fn slow_requests_end() {
    let sending_timeout = Duration::from_millis(50);
    let server =
        TestServer::with(ServerConfig { sending_timeout, ..ServerConfig::default() }).await;
    let request = "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\
                   Content-Length: 9\r\n\r\n{";
    let (head, _) = send_http(server.address, request).await;
    assert!(head.starts_with("HTTP/1.1 504 Gateway Timeout"), "{head}");
    let server = TestServer::without_leader().await;
    let body = r#"{"key":"YQ=="}"#;
    let (status, response) = post(&server, "/v3/kv/put", "Grpc-Timeout: 50m\r\n", body).await;
    let expected = json!({ "code": 4, "message": "context deadline exceeded" });
    assert_eq!((status, response), (504, expected));
}

#[tokio::test]
async fn the_call_of_a_client_that_disconnects_is_canceled() {
    let server = TestServer::without_leader().await;
    let mut stream = TcpStream::connect(server.address).await.expect("connect to node");
    let request = "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 14\r\n\r\n\
                   {\"key\":\"YQ==\"}";
    stream.write_all(request.as_bytes()).await.expect("write to socket");
    let line = |name: &str, code: &str| {
        format!(
            "grpc_server_{name}_total{{{code}grpc_method=\"Put\",\
             grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}} 1"
        )
    };
    let started = line("started", "");
    let canceled = line("handled", "grpc_code=\"Canceled\",");
    until("the call to begin", async || server.metrics_text().await.contains(&started)).await;
    drop(stream);
    until("the call to be canceled", async || server.metrics_text().await.contains(&canceled))
        .await;
}

#[tokio::test]
async fn only_allowed_hosts_and_origins_are_served() {
    let server = TestServer::with(ServerConfig {
        allowed_hosts: vec!["node".to_owned()],
        allowed_origins: vec!["http://page:80".to_owned()],
        ..ServerConfig::default()
    })
    .await;
    let send = async |request: &str, headers: &str| {
        let request = format!("{request} HTTP/1.1\r\nConnection: close\r\n{headers}\r\n\r\n");
        send_http(server.address, &request).await.0
    };
    for request in ["GET /health", "POST /v3/maintenance/status", "OPTIONS /v3/kv/put"] {
        let head = send(request, "Host: node:2379").await;
        assert!(head.starts_with("HTTP/1.1 200"), "{request}: {head}");
        assert!(!head.contains("Access-Control"), "{request}: {head}");
        let head = send(request, "Host: node\r\nOrigin: http://page:80").await;
        assert!(head.contains("\r\nAccess-Control-Allow-Origin: http://page:80"), "{head}");
        let head = send(request, "Host: other:2379").await;
        assert!(head.starts_with("HTTP/1.1 421 Misdirected Request"), "{request}: {head}");
    }
    let call = "Host: other\r\nContent-Type: application/grpc\r\nOrigin: http://other";
    let head = send("POST /etcdserverpb.KV/Range", call).await;
    assert!(head.starts_with("HTTP/1.1 421"), "a web page must not send gRPC calls: {head}");
    let socket = "Host: node\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                  Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let head = send("GET /v3/watch", &format!("{socket}\r\nOrigin: http://other")).await;
    assert!(head.starts_with("HTTP/1.1 403 Forbidden"), "{head}");
    server.kv().await.put(put("a", "1")).await.expect("put over gRPC skips the check");
}

#[tokio::test]
async fn by_default_a_web_page_reaches_no_keys_without_a_login() {
    let server = TestServer::with(ServerConfig::default()).await;
    let status = async |host: &str, origin: &str| {
        let request = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{origin}\r\n\
             Content-Length: 14\r\n\r\n{{\"key\":\"YQ==\"}}"
        );
        send_http(server.address, &request).await.0[9..12].to_owned()
    };
    let rebound = ("evil.example:2379", "Origin: http://evil.example:2379");

    assert_eq!(status("127.0.0.1:2379", "Origin: http://evil.example").await, "403");
    assert_eq!(status(rebound.0, rebound.1).await, "421");
    assert_eq!(status("kv.example.com:2379", "User-Agent: curl").await, "200");
    for host in ["localhost:2379", "10.0.0.1:2379", "[::1]:2379", "n1", "kv.default.svc:2379"] {
        assert_eq!(status(host, &format!("Origin: http://{host}")).await, "200", "{host}");
    }

    // Now the missing token is the only obstacle.
    let auth = server.client.auth();
    auth.add_user("root", None).await.expect("add root");
    auth.grant_role("root", "root").await.expect("grant the role");
    auth.enable().await.expect("enable authentication");
    assert_eq!(status("127.0.0.1:2379", "Origin: http://evil.example").await, "400");
    assert_eq!(status(rebound.0, rebound.1).await, "400");
}

#[tokio::test]
async fn a_write_from_an_excluded_origin_is_not_executed() {
    let allowed_origins = vec!["http://page:80".to_owned()];
    let server =
        TestServer::with(ServerConfig { allowed_origins, ..ServerConfig::default() }).await;
    for (headers, status, writes) in [
        ("Origin: http://other", 403, 0),
        ("Origin: null", 403, 0),
        ("Origin: http://node:8080\r\nSec-Fetch-Site: same-site", 403, 0),
        ("Origin: http://page\r\nSec-Fetch-Site: cross-site", 200, 1),
        ("Origin: http://node:2379", 200, 1),
        ("Origin: https://proxy\r\nSec-Fetch-Site: same-origin", 200, 1),
        ("Origin: http://proxy\r\nX-Requested-With: balsa-console", 200, 1),
        ("User-Agent: curl", 200, 1),
    ] {
        let revision = server.client.revision();
        let request = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: node:2379\r\nConnection: close\r\n{headers}\r\n\
             Content-Type: text/plain\r\nContent-Length: 14\r\n\r\n{{\"key\":\"YQ==\"}}"
        );
        let (head, _) = send_http(server.address, &request).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {head}");
        assert_eq!(server.client.revision(), revision + writes, "{headers}");
    }
}

#[tokio::test]
async fn the_gateway_can_be_switched_off() {
    let server =
        TestServer::with(ServerConfig { has_gateway: false, ..ServerConfig::default() }).await;
    let request = "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\
                   Content-Length: 2\r\n\r\n{}";
    let (head, body) = send_http(server.address, request).await;
    assert!(head.starts_with("HTTP/1.1 404 Not Found"), "{head}");
    assert_eq!(body, "404 page not found\n");
}
