//! Tests that the health endpoints and the pages of the peer port match etcd's. The same requests
//! are sent to etcd and Balsa nodes. Status, headers and body must be equal.

use std::collections::BTreeMap;
use std::path::Path;

use balsa_testkit::binaries::balsa;
use balsa_testkit::client::http_get;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT};
use futures_util::future::join_all;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::programs::{default_member, etcd, use_dirs};

/// The headers that are compared if they are present.
const HEADERS: [&str; 7] = [
    "location",
    "x-etcd-cluster-id",
    "content-type",
    "allow",
    "x-content-type-options",
    "content-length",
    "access-control-allow-origin",
];

/// The checks of `/livez` and `/readyz`, and one that does not exist.
const CHECKS: [&str; 5] =
    ["data_corruption", "serializable_read", "linearizable_read", "non_learner", "nope"];

/// A node's response.
#[derive(Debug, PartialEq, Eq)]
struct Page {
    status: u16,
    headers: BTreeMap<String, String>,
    /// The lines of the body, sorted because etcd lists the checks in random order.
    lines: Vec<String>,
}

#[tokio::test]
async fn a_healthy_node_returns_the_same_pages_as_etcd() {
    let requests = requests();
    let mut pages = Vec::new();
    for program in [etcd(), balsa()] {
        let node = default_member(&program).await;
        pages.push(ask_all(&node.endpoints()[0], &requests).await);
    }
    compare(&requests, &pages);
}

#[tokio::test]
async fn paths_that_are_not_canonical_are_redirected_as_by_etcd() {
    let requests = [
        "GET //health",
        "GET //readyz//non_learner?verbose&a=//b",
        "GET /livez//",
        "GET /./metrics",
        "GET /a/b/../../../version",
        "GET /a/..",
        "GET /health?a=//b",
        "GET /..a",
        "POST //v3/kv/range",
        "POST /v3//kv/range",
        "OPTIONS //v3/kv/range",
    ]
    .map(str::to_owned);

    let mut pages = Vec::new();
    for program in [etcd(), balsa()] {
        let node = default_member(&program).await;
        let mut found = ask_all(&node.endpoints()[0], &requests).await;

        // A browser would take `/\example.com` for another server.
        let escaped = ask(&node.endpoints()[0], "GET //\\example.com").await;
        assert!(escaped.headers["location"].starts_with("/%"), "{escaped:?}");

        // Go repeats the location in a line of HTML.
        for page in found.iter_mut().filter(|page| page.headers.contains_key("location")) {
            page.headers.retain(|name, _| !name.starts_with("content-"));
            page.lines.clear();
        }
        pages.push(found);
    }
    compare(&requests, &pages);
}

#[tokio::test]
async fn the_debug_variables_have_the_structure_of_etcds() {
    let mut found = Vec::new();
    for program in [etcd(), balsa()] {
        let node = default_member(&program).await;
        let page = http_get(&node.endpoints()[0], "/debug/vars", STEP_TIMEOUT).await;
        let page: Value = serde_json::from_str(&page.expect("get the page")).expect("parse JSON");
        assert!(page["file_descriptor_limit"].as_u64() > Some(0), "{page}");

        let mut status = page["raft.status"].clone();
        let own = status["id"].as_str().expect("the status has an id").to_owned();
        let own = |name| format!("/progress/{own}/{name}");
        for counter in ["/term", "/commit", "/applied", &own("match"), &own("next")] {
            let value = status.pointer_mut(counter).map(Value::take);
            assert!(value.is_some_and(|value| value.is_u64()), "{counter} in {page}");
        }
        found.push(status);
    }
    assert_eq!(found[0], found[1]);
}

/// Patroni finds the client URLs in `/members` of the peer port.
#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_has_the_same_pages_as_etcd() {
    let mut cluster = Cluster::unstarted_on(&etcd(), 1, &[], &[]);
    let peer = cluster.peer_url(0).replace("http://", "");
    let mut found = Vec::new();
    for (program, directory) in [(etcd(), "etcd"), (balsa(), "balsa")] {
        use_dirs(&mut cluster, &program, directory);
        cluster.start_all().await;
        let published = cluster.until("the client URLs", STEP_TIMEOUT, async |_| {
            let page = ask(&peer, "GET /members").await;
            Ok(page.lines.concat().contains("clientURLs").then_some(page))
        });
        let members = published.await.expect("the member publishes its client URLs");

        // This member has a random id, and no name yet.
        let mut connection = cluster.connection(0);
        let added = connection.add_member("http://127.0.0.1:1", true, STEP_TIMEOUT).await;
        added.expect("add a learner");
        let listed = ask(&peer, "GET /members").await.lines.concat();
        let learner = r#","peerURLs":["http://127.0.0.1:1"],"isLearner":true}"#;
        assert!(listed.contains(learner), "{directory}: {listed}");
        let version = ask(&peer, "GET /version").await.lines.concat();
        assert!(version.starts_with(r#"{"etcdserver":"3.7."#), "{directory}: {version}");

        let failures = ["POST /members", "PUT /version", "GET /nowhere", "GET //members"];
        let failures = join_all(failures.map(|request| ask(&peer, request))).await;
        found.push((members, failures.iter().map(|page| page.status).collect::<Vec<_>>()));
        cluster.kill_node(0);
    }
    assert_eq!(found[0], found[1]);
}

/// Two of three nodes are stopped, so the last one has no leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_returns_the_same_pages_as_etcd() {
    let requests: Vec<String> = [
        "/health",
        "/health?serializable=true",
        "/livez",
        "/livez?verbose",
        "/readyz",
        "/readyz?exclude=linearizable_read",
        "/readyz/linearizable_read",
        "/readyz/linearizable_read?exclude=linearizable_read",
        "/readyz/serializable_read",
        "/readyz/data_corruption",
        "/readyz/non_learner",
    ]
    .map(|path| format!("GET {path}"))
    .into();
    let programs = [etcd(), balsa()];
    let pages =
        join_all(programs.iter().map(|program| pages_without_quorum(program, &requests))).await;
    compare(&requests, &pages);
}

/// Starts three nodes, kills two, and sends the requests to the last one.
async fn pages_without_quorum(program: &Path, requests: &[String]) -> Vec<Page> {
    let mut cluster = Cluster::start_on(program, 3, &[FAST_ELECTIONS, "--cors=*"]).await;
    let leader = cluster.wait_leader().await;
    let last = cluster.others(leader)[0];
    for node in cluster.others(last) {
        cluster.kill_node(node);
    }
    let endpoint = cluster.endpoints().swap_remove(last);
    cluster.wait_for_metric(last, "etcd_server_has_leader", 0.0).await;

    // Several of the requests wait for a timeout.
    join_all(requests.iter().map(|request| ask(&endpoint, request))).await
}

fn requests() -> Vec<String> {
    let mut paths = Vec::new();
    for words in [
        "",
        "?serializable=true",
        "?serializable=false",
        "?serializable",
        "?serializable=TRUE",
        "?serializable=false&serializable=true",
        "?exclude=NOSPACE",
        "?exclude=",
        "?exclude",
        "?exclude=NOSPACE&exclude=CORRUPT",
        "?exclude=nope",
        "?exclude=%4eOSPACE",
        "?%zz",
        "/",
        "z",
    ] {
        paths.push(format!("/health{words}"));
    }
    for page in ["/livez", "/readyz"] {
        for words in [
            "",
            "?verbose",
            "?verbose=false",
            "?verbose&verbose",
            "?exclude=nope&verbose",
            "?exclude=serializable_read&verbose",
            "?exclude=serializable_read&exclude=linearizable_read&verbose",
            "?allowlist=serializable_read&verbose",
            "?exclude=serializable_read,linearizable_read&verbose",
            "/",
            "/?verbose",
        ] {
            paths.push(format!("{page}{words}"));
        }
        for check in CHECKS {
            paths.push(format!("{page}/{check}"));
            paths.push(format!("{page}/{check}?verbose"));
            paths.push(format!("{page}/{check}?verbose&exclude={check}"));
            paths.push(format!("{page}/{check}/more"));
        }
    }
    paths.push("/nowhere".to_owned());
    let mut requests: Vec<String> = paths.iter().map(|path| format!("GET {path}")).collect();
    requests.push("POST /debug/vars".to_owned());
    for page in ["/health", "/livez", "/readyz", "/livez/serializable_read", "/nowhere"] {
        for method in ["POST", "PUT", "HEAD", "DELETE", "OPTIONS", "NOPE"] {
            requests.push(format!("{method} {page}"));
        }
    }
    requests
}

#[track_caller]
fn compare(requests: &[String], pages: &[Vec<Page>]) {
    let [etcd_pages, balsa_pages] = pages else { panic!("expected pages from two servers") };
    let responses = requests.iter().zip(etcd_pages.iter().zip(balsa_pages));
    let wrong = responses.filter(|(_, (etcd, balsa))| etcd != balsa);
    let wrong: Vec<String> = wrong
        .map(|(request, (etcd, balsa))| format!("{request}\n   etcd: {etcd:?}\n  balsa: {balsa:?}"))
        .collect();
    println!("{} requests", requests.len());
    assert!(
        wrong.is_empty(),
        "{} of {} differ:\n{}",
        wrong.len(),
        requests.len(),
        wrong.join("\n")
    );
}

async fn ask_all(endpoint: &str, requests: &[String]) -> Vec<Page> {
    let mut pages = Vec::new();
    for request in requests {
        pages.push(ask(endpoint, request).await);
    }
    pages
}

async fn ask(endpoint: &str, request: &str) -> Page {
    let exchange = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        let head = format!("{request} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<String, std::io::Error>(response)
    };
    // Without a quorum, etcd takes several seconds to respond.
    let response = timeout(STEP_TIMEOUT, exchange).await;
    let response = response.unwrap_or_else(|_| panic!("{request}: no response"));
    let response = response.unwrap_or_else(|error| panic!("{request}: {error}"));
    let (head, body) = response.split_once("\r\n\r\n").expect("response has a head and a body");
    let (status, headers) = head.split_once("\r\n").unwrap_or((head, ""));
    let status = status.split(' ').nth(1).and_then(|status| status.parse().ok());
    let headers = headers.lines().filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()));
    let mut lines: Vec<String> = body.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    Page {
        status: status.expect("parse HTTP status"),
        headers: headers.filter(|(name, _)| HEADERS.contains(&name.as_str())).collect(),
        lines,
    }
}
