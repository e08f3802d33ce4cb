//! Compares the metrics with those of a running etcd.

use std::collections::BTreeSet;
use std::path::Path;

use balsa_testkit::binaries::balsa;
use balsa_testkit::client::http_get;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};

use crate::programs::{RARE_ELECTIONS, etcd, succeed};

/// Its table lists the metrics of etcd that Balsa lacks.
const DOCUMENT: &str = include_str!("../../../../docs/operations/monitoring.md");

const COMMANDS: &str = r#"
    etcdctl put a 1; etcdctl put a 22; etcdctl del a; etcdctl del nothing
    printf '\nput b 333\nput c 4444\n\n\n' | etcdctl txn
    printf '\nput d 55555\n\n\n' | etcdctl txn
    lease=$(etcdctl lease grant 100 | cut -d ' ' -f 2)
    etcdctl put e 6 --lease $lease; etcdctl lease revoke $lease
    etcdctl compact 3; etcdctl compact 4 --physical
    etcdctl get a; etcdctl endpoint hashkv; etcdctl defrag; etcdctl snapshot save db
"#;

/// The values after [`COMMANDS`] on each member.
const ON_ALL_MEMBERS: [(&str, f64); 8] = [
    ("etcd_mvcc_put_total", 6.0),
    ("etcd_mvcc_delete_total", 3.0),
    ("etcd_mvcc_txn_total", 1.0),
    ("etcd_debugging_mvcc_total_put_size_in_bytes", 22.0),
    ("etcd_debugging_mvcc_compact_revision", 4.0),
    ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count", 2.0),
    ("etcd_network_active_peers", 1.0),
    ("etcd_network_known_peers", 2.0),
];

/// The values on the member that has served the commands.
const ON_FIRST_MEMBER: [(&str, f64); 5] = [
    ("etcd_mvcc_hash_rev_duration_seconds_count", 1.0),
    ("etcd_disk_backend_defrag_duration_seconds_count", 1.0),
    ("etcd_disk_backend_snapshot_duration_seconds_count", 1.0),
    ("etcd_disk_defrag_inflight", 0.0),
    ("etcd_server_healthcheck", 4.0),
];

#[tokio::test(flavor = "multi_thread")]
async fn each_metric_of_etcd_exists_or_is_documented_as_missing() {
    let etcd = exercise(&etcd()).await;
    let balsa = exercise(&balsa()).await;
    let rows = DOCUMENT.lines().skip_while(|line| !line.starts_with("| Missing metric"));
    let cells =
        rows.take_while(|line| line.starts_with('|')).filter_map(|row| row.split('|').nth(1));
    let listed: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    let matches = |pattern: &str, name: &str| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    };
    let is_listed = |name: &str| listed.iter().any(|pattern| matches(pattern, name));
    let wrong: Vec<_> =
        etcd.iter().filter(|name| balsa.contains(*name) == is_listed(name)).collect();
    assert!(wrong.is_empty(), "missing and not listed, or listed and not missing: {wrong:#?}");
    let is_stale = |pattern: &&&str| !etcd.iter().any(|name| matches(pattern, name));
    assert_eq!(listed.iter().find(is_stale), None, "etcd has no such metric");
}

/// Runs the commands on two members, checks the values, and returns the names of the metrics.
async fn exercise(program: &Path) -> BTreeSet<String> {
    let flags = ["--metrics=extensive", "--warning-apply-duration=1ns", RARE_ELECTIONS];
    let mut cluster = Cluster::start_on(program, 2, &flags).await;
    let endpoint = cluster.endpoints().swap_remove(0);
    succeed(cluster.directory(), &format!("export ETCDCTL_ENDPOINTS={endpoint}\n{COMMANDS}"));
    http_get(&endpoint, "/readyz", STEP_TIMEOUT).await.expect("the member is ready");
    for node in 0..2 {
        for (name, value) in ON_ALL_MEMBERS {
            cluster.wait_for_metric(node, name, value).await;
        }
        for revision in [3, 4] {
            let field = format!(r#""compact-revision":{revision}"#);
            cluster.wait_for_log(node, &["finished scheduled compaction", &field]).await;
        }
    }
    for (name, value) in ON_FIRST_MEMBER {
        cluster.wait_for_metric(0, name, value).await;
    }
    for name in [
        "etcd_server_slow_apply_total",
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "etcd_debugging_mvcc_db_compaction_last",
        "etcd_server_apply_duration_seconds_count",
        "etcd_server_range_duration_seconds_count",
        "etcd_server_request_duration_seconds_count",
    ] {
        assert!(cluster.metric(0, name).await > 0.0, "{program:?}: {name}");
    }
    let page = http_get(&endpoint, "/metrics", STEP_TIMEOUT).await.expect("get the metrics");
    cluster.kill_node(1);
    cluster.wait_for_metric(0, "etcd_network_active_peers", 0.0).await;
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    types.map(|(name, _)| name.to_owned()).collect()
}
