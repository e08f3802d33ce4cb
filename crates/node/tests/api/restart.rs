//! Tests of what a node logs when it starts with existing data.

use std::net::Ipv4Addr;
use std::path::Path;

use proto::etcdserverpb::kv_client::KvClient;
use serde_json::Value;
use testkit::process::loopback;

use super::process::{Running, balsa};
use super::support::put;

/// Starts a node whose flags set its advertised peer URL.
fn node(directory: &Path, ip: Ipv4Addr, flags: &[&str]) -> Running {
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = balsa();
    command
        .args(["--name", "n1", "--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client, "--listen-peer-urls", &peer])
        .args(flags);
    Running::start(command, directory, ip)
}

/// The log lines with this message.
fn lines(log: &str, message: &str) -> Vec<Value> {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("encode token"));
    lines.filter(|line| line["msg"] == message).collect()
}

#[tokio::test]
async fn flags_that_the_data_directory_overrules_are_reported() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let peer = format!("http://{ip}:2380");
    let first_flags = ["--initial-advertise-peer-urls", &peer];
    let message = "a flag is ignored: the data directory says otherwise";
    // With the same flags as at the first start, nothing is reported.
    for _ in 0..2 {
        let mut first = node(directory.path(), ip, &first_flags);
        first.ready().await;
        first.stop().await;
        assert_eq!(lines(&first.log(), message), Vec::<Value>::new());
    }

    let moved = format!("http://{ip}:2390");
    let cluster = format!("n1={moved},n2=http://{ip}:2391");
    let flags = ["--initial-advertise-peer-urls", &moved, "--initial-cluster", &cluster];
    let mut second = node(directory.path(), ip, &flags);
    second.ready().await;
    second.stop().await;
    let reported = lines(&second.log(), message);
    let reported: Vec<_> = reported
        .iter()
        .map(|line| [&line["flag"], &line["given"], &line["in_force"], &line["level"]])
        .collect();
    let expected = [
        ["--initial-advertise-peer-urls", &moved, &peer, "warn"],
        ["--initial-cluster", &cluster, &format!("n1={peer}"), "warn"],
    ];
    assert_eq!(reported.len(), expected.len(), "{reported:?}");
    for (line, expected) in reported.iter().zip(expected) {
        assert_eq!(*line, expected, "{reported:?}");
    }

    let mut third =
        node(directory.path(), ip, &[&first_flags[..], &["--initial-cluster-token=new"]].concat());
    third.ready().await;
    third.stop().await;
    let reported = lines(&third.log(), message);
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert_eq!(
        (&reported[0]["flag"], &reported[0]["given"]),
        (&"--initial-cluster-token".into(), &"new".into())
    );
}

#[tokio::test]
async fn the_line_node_opened_describes_the_node_and_its_data() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let flags = ["--initial-advertise-peer-urls", &peer];
    let mut first = node(directory.path(), ip, &flags);
    first.ready().await;
    let mut kv = KvClient::connect(client.clone()).await.expect("connect to node");
    kv.put(put("a", "1")).await.expect("put");
    first.stop().await;
    let first_log = first.log();
    // The second process overwrites the log file of the first.
    let mut second = node(directory.path(), ip, &flags);
    second.ready().await;
    second.stop().await;

    let number = |line: &Value, name: &str| line[name].as_u64().unwrap_or_else(|| panic!("{line}"));
    let new = lines(&first_log, "node opened").remove(0);
    let again = lines(&second.log(), "node opened").remove(0);
    for line in [&new, &again] {
        assert_eq!(line["peer_urls"], peer.as_str());
        assert_eq!(line["listens_for_peers"], format!("{ip}:2380"));
        assert_eq!(line["client_urls"], client.as_str());
        assert_eq!(number(line, "log_first"), number(&new, "log_first"));
    }
    assert!(number(&new, "log_last") < number(&new, "log_first"), "the log was empty: {new}");
    assert!(number(&again, "log_last") >= number(&again, "log_first"), "{again}");
    assert!(number(&again, "log_last") >= number(&again, "applied"), "{again}");
    // On its first start, the node became the leader of term 1 and wrote entries.
    assert_eq!((number(&again, "log_last_term"), number(&again, "term")), (1, 1), "{again}");
}
