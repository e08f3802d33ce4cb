//! Tests of the metrics that a program gets when it embeds a node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use balsa_testkit::ports;
use balsa_testkit::wait::until;
use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, SharedString, Unit};

use super::support::{SHORT_TIMEOUT, assert_line, builder, send_http};

/// The members whose metrics are recorded. Other tests run their nodes in the same process.
const MEMBERS: [&str; 2] = ["recorded-1", "recorded-2"];

#[tokio::test]
async fn a_global_recorder_gets_the_metrics_of_each_node() {
    let recorder = Arc::new(Recorder::default());
    metrics::set_global_recorder(Arc::clone(&recorder)).expect("no node installs a recorder");

    let addresses = [ports::address(), ports::address()];
    let directories = MEMBERS.map(|_| tempfile::tempdir().expect("create temp dir"));
    let [first, second] = [0, 1].map(|member| {
        builder(&directories[member])
            .name(MEMBERS[member])
            .initial_members(MEMBERS.into_iter().zip(addresses))
            .network(|network| network.listen(addresses[member]))
            .raft(|raft| raft.election_timeout = SHORT_TIMEOUT)
            .start()
    });
    let (first, second) = tokio::try_join!(first, second).expect("start the nodes");
    until("a put", async || first.client().put("colour", "green").await.is_ok()).await;

    for member in MEMBERS {
        // Events, the status, the transport and the store.
        for name in [
            "raft_leader_changes_total",
            "raft_log_write_duration_seconds",
            "raft_apply_duration_seconds",
            "raft_term",
            "raft_applied_index",
            "raft_peer_sent_bytes_total",
            "etcd_debugging_mvcc_keys_total",
        ] {
            until(&format!("{name} of {member}"), async || recorder.is_set(member, name)).await;
        }
    }
    let leaders = || MEMBERS.iter().filter(|name| recorder.is_set(name, "raft_is_leader")).count();
    until("one leader", async || leaders() == 1).await;

    let address = ports::address();
    let server = first.serve(address).expect("start server");
    send_http(address, "GET /metrics HTTP/1.0\r\n\r\n").await;
    let has_version = MEMBERS.map(|member| recorder.is_set(member, "etcd_server_version"));
    assert_eq!(has_version, [true, false], "only the first node has a server");
    assert!(!recorder.is_set(MEMBERS[0], "process_max_fds"), "the process is the program's");

    server.shutdown().await;
    tokio::try_join!(first.stop(), second.stop()).expect("stop the nodes");
    assert_eq!(leaders(), 0);
}

#[tokio::test]
async fn a_server_that_starts_later_has_all_metrics_of_raft() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let node = builder(&directory).start().await.expect("start node");
    node.client().put("colour", "green").await.expect("put");

    let address = ports::address();
    let _server = node.serve(address).expect("start server");
    let (_, text) = send_http(address, "GET /metrics HTTP/1.0\r\n\r\n").await;

    let id = node.client().header().member;
    for line in [
        "etcd_server_is_leader 1",
        "balsa_snapshots_failed_total 0",
        "# TYPE process_cpu_seconds_total counter",
        "etcd_server_leader_changes_seen_total 1",
        "etcd_debugging_mvcc_keys_total 1",
        "etcd_server_version{server_version=\"3.7.0\"} 1",
        &format!("etcd_network_known_peers{{Local=\"{id:x}\",Remote=\"{id:x}\"}} 1"),
    ] {
        assert_line(&text, line);
    }

    let syncs = "etcd_disk_wal_fsync_duration_seconds_count ";
    let syncs = text.lines().find_map(|line| line.strip_prefix(syncs));
    assert_ne!(syncs.expect("the metric exists"), "0");

    let names: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    assert!(names.is_sorted() && !text.contains("\nraft_") && !text.contains("member="), "{text}");
}

/// Keeps one value for each member and name; for a histogram, the count.
#[derive(Default)]
struct Recorder(Mutex<BTreeMap<(String, String), Arc<AtomicU64>>>);

impl Recorder {
    fn is_set(&self, member: &str, name: &str) -> bool {
        self.value(member, name).load(Ordering::Relaxed) != 0
    }

    fn value(&self, member: &str, name: &str) -> Arc<AtomicU64> {
        let mut values = self.0.lock().expect("lock");
        Arc::clone(values.entry((member.to_owned(), name.to_owned())).or_default())
    }

    fn register(&self, key: &Key) -> Option<Arc<AtomicU64>> {
        let member = key.labels().find(|label| label.key() == "member")?.value();
        MEMBERS.contains(&member).then(|| self.value(member, key.name()))
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.register(key).map_or(Counter::noop(), |value| Counter::from_arc(value))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.register(key).map_or(Gauge::noop(), |value| Gauge::from_arc(value))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let count = self.register(key).map(|count| Arc::new(Count(count)));
        count.map_or(Histogram::noop(), |count| Histogram::from_arc(count))
    }
}

struct Count(Arc<AtomicU64>);

impl HistogramFn for Count {
    fn record(&self, _: f64) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
