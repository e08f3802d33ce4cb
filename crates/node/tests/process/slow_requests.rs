//! Tests that the log line of a slow request says where the time went.

use balsa_testkit::process::Cluster;
use balsa_testkit::process::auth::Caller;
use balsa_testkit::wait::until;
use serde_json::Value;

/// Repeats a request until the log has a line about its method, and returns that line.
async fn line_about(cluster: &Cluster, method: &str, request: &str) -> Value {
    let find = || {
        let log = cluster.log(0);
        let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["msg"] == "request stats" && line["method"] == method)
    };
    let caller = Caller::at(cluster, 0).await;
    let repeat = async {
        loop {
            // A request that has timed out is logged too.
            let _ = caller.call(request).await;
        }
    };
    tokio::select! {
        line = until(method, async || find()) => line,
        line = repeat => line,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_the_time_is_spent_waiting_for_one() {
    let mut cluster = Cluster::start(2, &[]).await;
    cluster.kill_node(1);

    let (put, range) = tokio::join!(
        line_about(&cluster, "/etcdserverpb.KV/Put", "Put {key: a}"),
        line_about(&cluster, "/etcdserverpb.KV/Range", "Range {key: a}"),
    );
    for line in [put, range] {
        assert!(line["quorum"].as_str().is_some_and(|time| time != "0ns"), "{line}");
        assert_eq!([&line["queue"], &line["execution"]], ["0ns"; 2], "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_read_spends_its_time_reading_and_sending() {
    let cluster = Cluster::start(1, &["--warning-unary-request-duration=1ns"]).await;
    let caller = Caller::at(&cluster, 0).await;
    caller.run(&format!("Put {{key: a, value: {}}}", "x".repeat(100_000))).await;

    let read = "Range {key: a, serializable: true}";
    let line = line_about(&cluster, "/etcdserverpb.KV/Range", read).await;
    assert_eq!(line["quorum"], "0ns", "{line}");
    for field in ["execution", "sending", "other"] {
        assert!(line[field].as_str().is_some_and(|time| time != "0ns"), "{field}: {line}");
    }
}
