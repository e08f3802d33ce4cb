//! Tests of listen addresses: ephemeral ports, Unix sockets and host names.

use std::path::Path;

use proto::etcdserverpb::kv_client::KvClient;
use testkit::process::loopback;
use tonic::transport::{Channel, Endpoint};

use super::process::{Running, balsa};
use super::support::{get, put};

async fn kv(url: &str) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("parse URL");
    KvClient::new(endpoint.connect().await.expect("connect to node"))
}

/// The client addresses that the node has logged.
fn serves_at(node: &Running) -> Vec<String> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains("serving client traffic insecurely"));
    let address = |line| {
        let line: serde_json::Value = serde_json::from_str(line).expect("parse JSON");
        line["address"].as_str().expect("log line has an address").to_owned()
    };
    lines.map(address).collect()
}

#[tokio::test]
async fn a_node_listens_at_free_ports_and_at_unix_sockets() {
    let home = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let any = format!("http://{ip}:0");
    let mut command = balsa();
    command
        .args(["--listen-client-urls", &format!("{any},unix://client.sock")])
        .args(["--advertise-client-urls", &any])
        .args(["--listen-peer-urls", &format!("http://{ip}:2380,{any},unix://peer.sock")])
        .args(["--initial-advertise-peer-urls", &any, "--name", "n1"]);
    let mut node = Running::start(command, home.path(), ip);
    node.ready().await;
    let log = node.log();
    assert!(log.contains(&format!(",{ip}:2380,unix://peer.sock\"")), "{log}");
    assert!(!log.contains(&format!("\"{ip}:0,")), "the log has the real port: {log}");

    let path = home.path().join("client.sock");
    let mut by_path = kv(&format!("unix://{}", path.display())).await;
    by_path.put(put("a", "1")).await.expect("put");
    let [tcp, unix] = &serves_at(&node)[..] else { panic!("expected two client addresses: {log}") };
    assert_eq!(unix, "unix://client.sock");
    assert!(!tcp.ends_with(":0"), "{tcp}");
    let found = kv(&format!("http://{tcp}")).await.range(get("a")).await.expect("range");
    assert_eq!(found.into_inner().count, 1);
    drop(by_path);

    node.stop().await;
    assert!(!path.exists() && !home.path().join("peer.sock").exists());
}

#[tokio::test]
async fn members_reach_each_other_at_unix_sockets() {
    let home = tempfile::tempdir().expect("create temp dir");
    let url = |number: i32| format!("unix://{}/n{number}.sock", home.path().display());
    let members: Vec<String> = (1..=3).map(|number| format!("n{number}={}", url(number))).collect();
    let start = |number: i32| {
        let ip = loopback();
        let directory = home.path().join(format!("home{number}"));
        std::fs::create_dir(&directory).expect("create directory");
        let client = format!("http://{ip}:2379");
        let mut command = balsa();
        command
            .args(["--name", &format!("n{number}"), "--initial-cluster", &members.join(",")])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &url(number)])
            .args(["--initial-advertise-peer-urls", &url(number)]);
        Running::start(command, &directory, ip)
    };
    let mut nodes: Vec<Running> = (1..=3).map(start).collect();
    for node in &mut nodes {
        node.ready().await;
    }
    kv(&format!("http://{}", nodes[0].client()))
        .await
        .put(put("a", "1"))
        .await
        .expect("put with a quorum");
}

/// The two flags give the same address by different names: `127.0.0.1` and `localhost`.
#[tokio::test]
async fn a_host_name_and_its_address_count_as_the_same_url() {
    let home = tempfile::tempdir().expect("create temp dir");
    let start = |directory: &Path, port: u16| {
        let ip = loopback();
        let client = format!("http://{ip}:2379");
        let mut command = balsa();
        command
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &format!("http://{ip}:2380")])
            .args(["--name", "n1", "--initial-cluster", "n1=http://127.0.0.1:2380"])
            .args(["--initial-advertise-peer-urls", &format!("http://localhost:{port}")]);
        Running::start(command, directory, ip)
    };
    let mut elsewhere = start(home.path(), 2381);
    assert_eq!(elsewhere.ended().await.code(), Some(1));
    assert!(elsewhere.log().contains("which is a different address"), "{}", elsewhere.log());
    start(home.path(), 2380).ready().await;
}
