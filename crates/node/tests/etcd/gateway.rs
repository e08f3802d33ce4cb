//! Tests that the JSON gateway matches etcd's. The same requests are sent to fresh etcd and Balsa
//! nodes. Status, headers and JSON must be equal.

use std::collections::BTreeMap;

use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::Release;
use balsa_testkit::process::STEP_TIMEOUT;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::programs::default_member;

/// The headers that are compared if they are present.
const HEADERS: [&str; 4] = [
    "content-type",
    "access-control-allow-origin",
    "access-control-allow-methods",
    "access-control-allow-headers",
];

/// `POST` requests: the path, extra headers, and the body.
const POSTS: &[(&str, &str, &str)] = &[
    // Writes and reads.
    ("/v3/kv/put", "", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("/v3/kv/put", "", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
    ("/v3/kv/put", "", r#"{"key":"Zm9v","value":"YmF6","prevKv":true,"unknown":[{"a":null}]}"#),
    ("/v3/kv/put", "", r#" {"key":"-_8","value":"__8="} {"key":"second"} and more"#),
    ("/v3/kv/range", "", r#"{"key":"AA==","range_end":"AA=="}"#),
    ("/v3/kv/range", "", r#"{"key":"AA==","range_end":"AA==","limit":1,"sort_order":"DESCEND"}"#),
    ("/v3/kv/range", "", r#"{"key":"AA==","range_end":"AA==","limit":"1","sort_order":2}"#),
    ("/v3/kv/range", "", r#"{"key":"AA==","range_end":"AA==","sort_target":"MOD","limit":1e0}"#),
    ("/v3/kv/range", "", r#"{"key":"Zm9v","count_only":true,"revision":null}"#),
    ("/v3/kv/range", "", r#"{"key":"bm90IHRoZXJl"}"#),
    ("/v3/kv/range?key=Zm9v", "", r#"{"key":"Zm9v","keys_only":true}"#),
    ("/v3beta/kv/range", "", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", "Content-Type: application/x-www-form-urlencoded\r\n", r#"{"key":"Zm9v"}"#),
    (
        "/v3/kv/txn",
        "",
        r#"{"compare":[{"key":"Zm9v","target":"VERSION","result":"GREATER","version":"1"}],
            "success":[{"request_put":{"key":"YQ==","value":"MQ=="}},
                       {"requestRange":{"key":"Zm9v"}},
                       {"request_txn":{"failure":[{"request_delete_range":{"key":"YQ=="}}]}}]}"#,
    ),
    ("/v3/kv/txn", "", r#"{"compare":[{"key":"Zm9v","lease":"7","target":4}]}"#),
    ("/v3/kv/deleterange", "", r#"{"key":"YQ==","prev_kv":true}"#),
    ("/v3/kv/compaction", "", r#"{"revision":"3"}"#),
    ("/v3/kv/compaction", "", r#"{"revision":"3"}"#),
    ("/v3/kv/range", "", r#"{"key":"Zm9v","revision":"2"}"#),
    ("/v3/kv/range", "", r#"{"key":"Zm9v","revision":"99"}"#),
    ("/v3/cluster/member/list", "", "{}"),
    ("/v3/cluster/member/remove", "", r#"{"ID":"7"}"#),
    ("/v3/cluster/member/add", "", r#"{"peerURLs":["no URL"]}"#),
    ("/v3/maintenance/alarm", "", "{}"),
    ("/v3/maintenance/alarm", "", r#"{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}"#),
    ("/v3/kv/put", "", r#"{"key":"Zm9v"}"#),
    ("/v3/maintenance/alarm", "", r#"{"action":"DEACTIVATE","memberID":"7","alarm":"NOSPACE"}"#),
    ("/v3/maintenance/transfer-leadership", "", r#"{"targetID":"7"}"#),
    ("/v3/auth/authenticate", "", r#"{"name":"root","password":"a"}"#),
    // Invalid requests, and unknown paths.
    ("/v3/kv/range", "", ""),
    ("/v3/kv/range", "", "\n"),
    ("/v3/kv/range", "", "{}"),
    ("/v3/kv/put", "", r#"{"key":"Zm9v","ignore_value":true,"value":"YQ=="}"#),
    ("/v3/kv/put", "", r#"{"key":"Zm9v","lease":"77"}"#),
    ("/v3/kv/range", "", r#"{"key":"Zm9v","sort_order":"SIDEWAYS"}"#),
    ("/v3/kv/range", "", r#"{"key":"Zm9v","sort_order":9}"#),
    ("/v3/nope", "", "{}"),
    ("/v3/kv/range/", "", "{}"),
    ("/v3/kv/nope/range", "", "{}"),
    ("/v4/kv/range", "", "{}"),
    ("/v3/kv/range", "Grpc-Timeout: soon\r\n", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", "Grpc-Timeout: 0S\r\n", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", "Grpc-Metadata-Hasleader: true\r\n", r#"{"key":"Zm9v"}"#),
];

/// Invalid bodies. The messages differ, because Go words its JSON errors differently.
const BROKEN: &[&str] = &[
    "{",
    "}",
    "null",
    "[]",
    "7",
    "{\"key\":}",
    "{\"key\":\"Zm9v\",}",
    "{\"key\":\"Zm9v\"",
    "{\"key\":\"!!!\"}",
    "{\"key\":7}",
    "{\"key\":{}}",
    "{\"limit\":\"many\"}",
    "{\"limit\":1.5}",
    "{\"limit\":92233720368547758080}",
    "{\"serializable\":\"true\"}",
    "{\"sort_order\":[]}",
    "{\"key\":\"Zm9v\",\"key\":\"Zm9v\"}",
    "{\"range_end\":null,\"rangeEnd\":\"Zm9v\"}",
];

/// A node's response.
#[derive(Debug, PartialEq)]
struct Response {
    status: u16,
    headers: BTreeMap<String, String>,
    body: Body,
}

#[derive(Debug, PartialEq)]
enum Body {
    /// The JSON values in the body, without the term in their headers.
    Json(Vec<Value>),
    Text(String),
}

#[tokio::test]
async fn json_responses_match_etcd() {
    compare(Release::V3_7).await;
}

#[tokio::test]
#[ignore = "builds etcd 3.6; run by `make test-long`"]
async fn json_responses_match_etcd_3_6() {
    compare(Release::V3_6).await;
}

async fn compare(release: Release) {
    let requests = requests();
    let mut responses = Vec::new();
    for program in [release.server(), balsa()] {
        let node = default_member(&program).await;
        let endpoint = node.endpoints().swap_remove(0);
        let mut of_program = Vec::new();
        for request in &requests {
            of_program.push(ask(&endpoint, request).await);
        }
        responses.push(of_program);
    }
    let balsa = responses.pop().expect("responses from both servers");
    let etcd = responses.pop().expect("responses from both servers");
    let pairs = requests.iter().zip(etcd.iter().zip(&balsa));
    let wrong = pairs.filter(|(_, (etcd, balsa))| etcd != balsa);
    let wrong: Vec<String> = wrong
        .map(|(request, (etcd, balsa))| format!("{request}\n   etcd: {etcd:?}\n  balsa: {balsa:?}"))
        .collect();
    println!("{} requests to etcd {release}", requests.len());
    assert!(
        wrong.is_empty(),
        "{} of {} differ:\n{}",
        wrong.len(),
        requests.len(),
        wrong.join("\n")
    );
}

/// All requests as text. HTTP/1.0 avoids chunked bodies.
fn requests() -> Vec<String> {
    let post = |path: &str, headers: &str, body: &str| {
        format!("POST {path} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
    };
    let mut requests: Vec<String> =
        POSTS.iter().map(|(path, headers, body)| post(path, headers, body)).collect();
    requests.extend(BROKEN.iter().map(|body| post("/v3/kv/range", "", body)));
    // The response to GET shows whether a path exists. Some paths also exist under `/v3/kv/`.
    for path in paths() {
        let path_below_kv = path.replacen("/v3/", "/v3/kv/", 1);
        requests.push(format!("GET {path} HTTP/1.0\r\n\r\n"));
        requests.push(format!("GET {path_below_kv} HTTP/1.0\r\n\r\n"));
    }
    for method in ["PUT", "DELETE", "HEAD", "OPTIONS", "PATCH"] {
        requests.push(format!("{method} /v3/kv/range HTTP/1.0\r\n\r\n"));
    }
    requests.push("OPTIONS /health HTTP/1.0\r\nOrigin: http://a:1\r\n\r\n".to_owned());
    requests.push("GET /health HTTP/1.0\r\nOrigin: http://a:1\r\n\r\n".to_owned());
    requests
}

/// The paths in the gateway's routing table.
fn paths() -> Vec<&'static str> {
    let paths = balsa_proto::gateway::GATEWAY_ROUTES.iter().map(|(path, _)| *path);
    let paths: Vec<&str> = paths.filter(|path| path.starts_with("/v3/")).collect();
    assert_eq!(paths.len(), 51, "the number of paths differs from etcd's");
    paths
}

async fn ask(endpoint: &str, request: &str) -> Response {
    let exchange = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<String, std::io::Error>(response)
    };
    let response =
        timeout(STEP_TIMEOUT, exchange).await.unwrap_or_else(|_| panic!("{request}: no response"));
    let response = response.unwrap_or_else(|error| panic!("{request}: {error}"));
    let response = response.replace(endpoint, "ENDPOINT");
    let (head, body) = response.split_once("\r\n\r\n").expect("response has a head and a body");
    let (status, headers) = head.split_once("\r\n").unwrap_or((head, ""));
    let status = status.split(' ').nth(1).and_then(|status| status.parse().ok());
    let headers = headers.lines().filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()));
    let is_broken = BROKEN.iter().any(|broken| request.ends_with(&format!("\r\n\r\n{broken}")));
    let values = serde_json::Deserializer::from_str(body).into_iter().collect();
    Response {
        status: status.expect("parse HTTP status"),
        headers: headers.filter(|(name, _)| HEADERS.contains(&name.as_str())).collect(),
        body: match values {
            Ok(values) => Body::Json(without_differences(values, is_broken)),
            Err(_) => Body::Text(body.to_owned()),
        },
    }
}

/// Removes what may differ: the term, and the messages of JSON errors.
fn without_differences(mut values: Vec<Value>, is_broken: bool) -> Vec<Value> {
    for value in &mut values {
        if let Some(header) = value.get_mut("header").and_then(Value::as_object_mut) {
            header.remove("raft_term");
        }
        if is_broken && let Some(error) = value.as_object_mut() {
            error.remove("message");
        }
    }
    values
}
