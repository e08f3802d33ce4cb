//! Tests of what a node logs when it starts with existing data.

use balsa_testkit::ports;
use serde_json::Value;

use super::command::Balsa;
use super::support::put;

/// The log lines with this message.
fn lines(log: &str, message: &str) -> Vec<Value> {
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("parse JSON"));
    lines.filter(|line| line["msg"] == message).collect()
}

#[test]
fn flags_that_the_data_directory_overrules_are_reported() {
    let mut node = Balsa::unstarted();
    let peer = format!("http://{}", node.peer);
    let message = "a flag is ignored: it differs from the value stored in the data directory";
    // With the same flags as at the first start, nothing is reported.
    for _ in 0..2 {
        node.start_node("");
        node.ready();
        node.stop();
        assert_eq!(lines(&node.log(), message), Vec::<Value>::new());
    }

    let moved = format!("http://{}", ports::address());
    let cluster = format!("n1={moved},n2=http://{}", ports::address());
    node.start_node(&format!("--initial-advertise-peer-urls {moved} --initial-cluster {cluster}"));
    node.ready();
    node.stop();
    let reported = lines(&node.log(), message);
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

    node.start_node("--initial-cluster-token=new");
    node.ready();
    node.stop();
    let reported = lines(&node.log(), message);
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert_eq!(
        (&reported[0]["flag"], &reported[0]["given"]),
        (&"--initial-cluster-token".into(), &"new".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_line_node_opened_describes_the_node_and_its_data() {
    let mut node = Balsa::node("");
    node.ready();
    node.kv().await.put(put("a", "1")).await.expect("put");
    node.stop();
    let first_log = node.log();
    node.start_node("");
    node.ready();
    node.stop();

    let number = |line: &Value, name: &str| line[name].as_u64().unwrap_or_else(|| panic!("{line}"));
    let new = lines(&first_log, "node opened").remove(0);
    let again = lines(&node.log(), "node opened").remove(0);
    for line in [&new, &again] {
        assert_eq!(line["peer_urls"], format!("http://{}", node.peer));
        assert_eq!(line["listens_for_peers"], node.peer.to_string());
        assert_eq!(line["client_urls"], format!("http://{}", node.client));
        assert_eq!(number(line, "log_first"), number(&new, "log_first"));
    }
    assert!(number(&new, "log_last") < number(&new, "log_first"), "the log was empty: {new}");
    assert!(number(&again, "log_last") >= number(&again, "log_first"), "{again}");
    assert!(number(&again, "log_last") >= number(&again, "applied"), "{again}");
    // On its first start, the node became the leader of term 1 and wrote entries.
    assert_eq!((number(&again, "log_last_term"), number(&again, "term")), (1, 1), "{again}");
}
