//! Tests of listen addresses: ephemeral ports, Unix sockets and host names.

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::process::FAST_ELECTIONS;
use balsa_testkit::wait::until_blocking;
use tonic::transport::{Channel, Endpoint};

use super::command::Balsa;
use super::support::{get, put};

async fn kv(url: &str) -> KvClient<Channel> {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("parse URL");
    KvClient::new(endpoint.connect().await.expect("connect to node"))
}

/// The client addresses that the node has logged.
fn serves_at(node: &Balsa) -> Vec<String> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains("serving client traffic insecurely"));
    let address = |line| {
        let line: serde_json::Value = serde_json::from_str(line).expect("parse JSON");
        line["address"].as_str().expect("log line has an address").to_owned()
    };
    lines.map(address).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_listens_at_free_ports_and_at_unix_sockets() {
    let mut node = Balsa::unstarted();
    let peer = node.peer;
    let any = "http://127.0.0.1:0";
    node.start_node(&format!(
        "--listen-client-urls {any},unix://client.sock --advertise-client-urls {any} \
         --listen-peer-urls http://{peer},{any},unix://peer.sock \
         --initial-advertise-peer-urls {any}"
    ));
    node.ready();
    until_blocking("both client addresses in the log", || serves_at(&node).len() == 2);
    let log = node.log();
    assert!(log.contains(&format!(",{peer},unix://peer.sock\"")), "{log}");
    assert!(!log.contains("\"127.0.0.1:0,"), "the log has the real port: {log}");

    let path = node.path("client.sock");
    let mut by_path = kv(&format!("unix://{}", path.display())).await;
    by_path.put(put("a", "1")).await.expect("put");
    let [tcp, unix] = &serves_at(&node)[..] else { panic!("expected two client addresses: {log}") };
    assert_eq!(unix, "unix://client.sock");
    assert!(!tcp.ends_with(":0"), "{tcp}");
    let found = kv(&format!("http://{tcp}")).await.range(get("a")).await.expect("range");
    assert_eq!(found.into_inner().count, 1);
    drop(by_path);

    node.stop();
    assert!(!path.exists() && !node.path("peer.sock").exists());
}

#[test]
fn members_reach_each_other_at_unix_sockets() {
    let home = tempfile::tempdir().expect("create temp dir");
    let url = |name: &str| format!("unix://{}/{name}.sock", home.path().display());
    let members = format!("n1={},n2={}", url("n1"), url("n2"));
    let mut nodes = ["n1", "n2"].map(|name| {
        let url = url(name);
        Balsa::node(&format!(
            "--name {name} --initial-cluster {members} {FAST_ELECTIONS} \
             --listen-peer-urls {url} --initial-advertise-peer-urls {url}"
        ))
    });

    // A node is ready once it has applied an entry that both have stored.
    nodes.iter_mut().for_each(Balsa::ready);
}

#[test]
fn a_successor_with_shared_ports_waits_for_the_data_directory() {
    let home = tempfile::tempdir().expect("create temp dir");
    let flags = format!("--socket-reuse-port --data-dir {}", home.path().join("data").display());
    let mut first = Balsa::node(&flags);
    first.ready();

    let mut second = Balsa::node(&flags);
    until_blocking("the wait in the log", || second.log().contains("waiting for it to exit"));
    first.stop();
    second.ready();
}

/// The two flags give the same address by different names: `127.0.0.1` and `localhost`.
#[test]
fn a_host_name_and_its_address_count_as_the_same_url() {
    let mut node = Balsa::unstarted();
    let peer = node.peer;
    let flags = |port: u16| {
        format!(
            "--initial-cluster n1=http://{peer} \
             --initial-advertise-peer-urls http://localhost:{port}"
        )
    };
    node.start_node(&flags(node.client.port()));
    assert_eq!(node.exit_code(), Some(1));
    assert!(node.log().contains("which is a different address"));

    node.start_node(&flags(peer.port()));
    node.ready();
}
