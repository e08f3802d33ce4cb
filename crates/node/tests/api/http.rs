//! Tests of a node's plain HTTP endpoints: health, version and metrics.

use balsa_node::api::ServerConfig;

use super::support::{SHORT_TIMEOUT, TestServer, assert_line, get, put, send_http};

#[tokio::test]
async fn a_healthy_node_passes_all_health_checks() {
    let server = TestServer::start().await;
    for path in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE&exclude=CORRUPT"]
    {
        let (head, body) = server.page(path).await;
        assert!(head.starts_with("HTTP/1.1 200 OK"), "{path}: {head}");
        assert_eq!(body, r#"{"health":"true","reason":""}"#);
    }
    let (_, body) = server.page("/livez").await;
    assert_eq!(body, "ok\n");
    let (_, body) = server.page("/readyz?verbose&exclude=linearizable_read").await;
    let checks = "[+]data_corruption ok\n[+]serializable_read ok\n[+]non_learner ok\n";
    assert_eq!(body, format!("{checks}ok\n"));
    let (head, body) = server.page("/readyz/linearizable_read").await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    assert_eq!(body, "ok\n");
}

/// Every endpoint that the operations guide lists exists.
#[tokio::test]
async fn the_pages_in_the_operations_guide_exist() {
    let guide = include_str!("../../../../docs/operations/README.md");
    let section = guide.split("\n## ").find(|section| section.starts_with("At a glance\n"));
    let rows = section.expect("the guide has the section").lines();
    let words = rows.filter(|row| row.contains("http://HOST")).flat_map(|row| row.split('`'));
    let paths = words.filter_map(|word| {
        let path = word.strip_prefix("http://HOST:2379").unwrap_or(word);
        path.starts_with('/').then_some(path)
    });
    let paths: Vec<&str> = paths.collect();
    assert_eq!(paths, ["/metrics", "/health", "/livez", "/readyz"]);
    let server = TestServer::start().await;
    for path in paths {
        let (head, _) = server.page(path).await;
        assert!(head.starts_with("HTTP/1.1 200 OK"), "{path}: {head}");
    }
}

#[tokio::test]
async fn a_node_without_a_leader_is_unhealthy_but_live() {
    let server = TestServer::without_leader_and(ServerConfig::default(), SHORT_TIMEOUT).await;
    let (head, body) = server.page("/health").await;
    assert!(head.starts_with("HTTP/1.1 503 Service Unavailable"), "{head}");
    assert_eq!(body, "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n");
    let (head, _) = server.page("/health?serializable=true").await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    let (head, _) = server.page("/livez").await;
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    let (head, body) = server.page("/readyz").await;
    assert!(head.starts_with("HTTP/1.1 503 Service Unavailable"), "{head}");
    let failed = "[-]linearizable_read failed: etcdserver: request timed out\n";
    assert!(body.contains(failed), "{body}");
    let text = server.metrics_text().await;
    assert_line(&text, "etcd_server_health_failures 1");
    assert_line(&text, "etcd_server_health_success 1");
    assert_line(&text, "etcd_server_has_leader 0");
}

#[tokio::test]
async fn versions_are_reported() {
    let server = TestServer::start().await;
    let (head, body) = server.page("/version").await;
    assert!(head.contains("Content-Type: application/json"), "{head}");
    let versions: serde_json::Value = serde_json::from_str(&body).expect("parse JSON");
    for name in ["etcdserver", "etcdcluster", "storage"] {
        assert_eq!(versions[name], "3.7.0");
    }
    assert_eq!(versions["balsa"], env!("CARGO_PKG_VERSION"));
}

#[tokio::test]
async fn metrics_are_served_over_http_1_0_on_both_sockets() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    kv.put(put("a", "1")).await.expect("put");
    kv.range(get("a")).await.expect("range");
    kv.range(get("")).await.expect_err("empty key");
    for address in [server.address, server.metrics] {
        let (head, text) = send_http(address, "GET /metrics HTTP/1.0\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.0 200 OK"), "{head}");
        assert!(head.contains("Content-Type: text/plain; version=0.0.4"), "{head}");
        let service = "grpc_service=\"etcdserverpb.KV\"";
        for line in [
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_leader_changes_seen_total 1",
            "etcd_debugging_mvcc_current_revision 2",
            "etcd_debugging_mvcc_keys_total 1",
            "etcd_mvcc_range_total 1",
            &format!(
                "grpc_server_started_total{{grpc_method=\"Range\",{service},grpc_type=\"unary\"}} 2"
            ),
            &format!(
                "grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"Range\",{service},grpc_type=\"unary\"}} 1"
            ),
            &format!(
                "grpc_server_handled_total{{grpc_code=\"InvalidArgument\",grpc_method=\"Range\",{service},grpc_type=\"unary\"}} 1"
            ),
        ] {
            assert_line(&text, line);
        }
        let syncs = text.lines().find_map(|line| {
            line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_count ")?.parse::<u64>().ok()
        });
        assert!(syncs.is_some_and(|syncs| syncs > 0), "{text}");
    }
}

#[tokio::test]
async fn only_a_browser_is_sent_from_the_root_to_the_console() {
    const BROWSER: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
    const JAVA: &str = "text/html, image/gif, image/jpeg, */*; q=0.2";
    let root = async |server: &TestServer, method: &str, accept: &str| {
        let request = format!("{method} / HTTP/1.0\r\naccept: {accept}\r\n\r\n");
        send_http(server.address, &request).await.0
    };

    let server = TestServer::start().await;
    let head = root(&server, "GET", BROWSER).await;
    assert!(head.contains("302 Found") && head.contains("Location: console/"), "{head}");

    let without_console =
        TestServer::with(ServerConfig { console: None, ..ServerConfig::default() }).await;
    for (server, method, accept) in [
        (&server, "GET", "*/*"),
        (&server, "GET", JAVA),
        (&server, "POST", BROWSER),
        (&without_console, "GET", BROWSER),
    ] {
        let head = root(server, method, accept).await;
        assert!(head.contains("404 Not Found"), "{method} with {accept}: {head}");
    }
}

#[tokio::test]
async fn other_paths_and_methods_are_rejected() {
    let server = TestServer::start().await;
    let (head, body) = server.page("/nowhere").await;
    assert!(head.starts_with("HTTP/1.1 404 Not Found"), "{head}");
    assert_eq!(body, "404 page not found\n");
    for path in ["/health", "/version", "/metrics", "/readyz"] {
        let post = format!(
            "POST {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        );
        let (head, body) = send_http(server.address, &post).await;
        assert!(head.starts_with("HTTP/1.1 405 Method Not Allowed"), "{path}: {head}");
        assert!(head.contains("Allow: GET"), "{path}: {head}");
        assert_eq!(body, "Method Not Allowed\n");
    }
    let (head, _) = send_http(server.metrics, "GET /version HTTP/1.0\r\n\r\n").await;
    assert!(
        head.starts_with("HTTP/1.0 404 Not Found"),
        "the metrics socket serves only metrics: {head}"
    );
}

/// A reverse proxy would lend its client certificate to such a request.
#[tokio::test]
async fn grpc_is_not_served_over_http_1() {
    let server = TestServer::start().await;
    let put = "POST /etcdserverpb.KV/Put HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\
               content-type: application/grpc\r\ncontent-length: 8\r\n\r\n\0\0\0\0\x03\x0a\x01a";
    let (head, _) = send_http(server.address, put).await;
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert_eq!(server.client.get("a").await.expect("read the key"), None);
}
