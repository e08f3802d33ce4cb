//! Tests that etcd's alerts and dashboard work with Balsa.
//!
//! They come from the monitoring mixin in etcd's repository (`contrib/mixin`, version 3.7), which
//! kube-prometheus installs. Here each alert is a function of the metrics at the start and end of a
//! time window.

use std::collections::BTreeMap;
use std::time::Instant;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::client::http_get;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;

/// Metrics that the dashboard needs and no alert uses.
const DASHBOARD: &[&str] = &[
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "grpc_server_handled_total",
    "grpc_server_started_total",
    #[cfg(target_os = "linux")] // The node reads it from /proc.
    "process_resident_memory_bytes",
];

/// Metrics that must grow while clients write and read.
const TRAFFIC: [&str; 6] = [
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_server_proposals_applied_total",
    "grpc_server_handled_total",
];

const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds";

/// The gRPC codes that count as failures.
const FAILURES: [&str; 7] = [
    "Unknown",
    "FailedPrecondition",
    "ResourceExhausted",
    "Internal",
    "Unavailable",
    "DataLoss",
    "DeadlineExceeded",
];

/// An alert: its name, and whether it fires.
type Alert = (&'static str, fn(&Window) -> bool);

/// The mixin's alerts. Of two alerts with the same name, this has the one with the lower threshold.
/// `etcdInsufficientMembers` is omitted, because it only checks that nodes have metrics.
const ALERTS: [Alert; 12] = [
    ("etcdMembersDown", |window| {
        let to_each = window.growth("etcd_network_peer_sent_failures_total", &["To"], |_| true);
        to_each.values().any(|failures| failures / window.seconds > 0.01)
    }),
    ("etcdNoLeader", |window| window.now("etcd_server_has_leader") == 0.0),
    ("etcdHighNumberOfLeaderChanges", |window| {
        window.grown("etcd_server_leader_changes_seen_total") >= 4.0
    }),
    ("etcdHighNumberOfFailedGRPCRequests", |window| {
        let by = ["grpc_service", "grpc_method"];
        let all = window.growth("grpc_server_handled_total", &by, |_| true);
        let failed = window.growth("grpc_server_handled_total", &by, |labels| {
            FAILURES.contains(&labels["grpc_code"].as_str())
        });
        failed.iter().any(|(method, failed)| 100.0 * failed / all[method] > 1.0)
    }),
    ("etcdGRPCRequestsSlow", |window| {
        let is_counted = |labels: &Labels| {
            labels["grpc_method"] != "Defragment" && labels["grpc_type"] == "unary"
        };
        window.p99("grpc_server_handling_seconds", is_counted) > 0.15
    }),
    ("etcdMemberCommunicationSlow", |window| window.p99(ROUND_TRIPS, |_| true) > 0.15),
    ("etcdHighNumberOfFailedProposals", |window| {
        window.grown("etcd_server_proposals_failed_total") / window.seconds > 5.0
    }),
    ("etcdHighFsyncDurations", |window| {
        window.p99("etcd_disk_wal_fsync_duration_seconds", |_| true) > 0.5
    }),
    ("etcdHighCommitDurations", |window| {
        window.p99("etcd_disk_backend_commit_duration_seconds", |_| true) > 0.25
    }),
    ("etcdDatabaseQuotaLowSpace", |window| {
        let quota = window.now("etcd_server_quota_backend_bytes");
        100.0 * window.now("etcd_mvcc_db_total_size_in_bytes") / quota > 95.0
    }),
    // The original predicts the size in four hours from the growth in the last four hours. Here
    // both times are the length of the window.
    ("etcdExcessiveDatabaseGrowth", |window| {
        let size = "etcd_mvcc_db_total_size_in_bytes";
        window.now(size) + window.grown(size) > window.now("etcd_server_quota_backend_bytes")
    }),
    ("etcdDatabaseHighFragmentationRatio", |window| {
        let used = window.now("etcd_mvcc_db_total_size_in_use_in_bytes");
        used / window.now("etcd_mvcc_db_total_size_in_bytes") < 0.5 && used > 104_857_600.0
    }),
];

/// The alerts whose outcome depends on the speed of the machine.
const LATENCY_ALERTS: [&str; 4] = [
    "etcdGRPCRequestsSlow",
    "etcdMemberCommunicationSlow",
    "etcdHighFsyncDurations",
    "etcdHighCommitDurations",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_alert_of_etcds_mixin_fires_on_a_healthy_cluster() {
    check_alerts(20, &LATENCY_ALERTS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine; run by `make test-long`"]
async fn no_alert_about_latency_fires_on_a_healthy_cluster() {
    check_alerts(20_000, &[]).await;
}

/// Evaluates all alerts, which shows that their metrics exist. Only the `tolerated` ones may fire.
///
/// An alert fires only if its condition holds for minutes, so each condition need only be false in
/// one window.
async fn check_alerts(writes: usize, tolerated: &[&str]) {
    let mut cluster = Cluster::start_stable(3, &["--metrics", "extensive"]).await;
    let load = Load::start("watched", &cluster.endpoints(), 3).paced();
    load.wait_for_writes(10).await;

    let mut firing = Vec::from_iter((0..3).flat_map(|node| ALERTS.map(|alert| (node, alert))));
    until("all alerts to be silent", async || {
        let windows = measure(&cluster, &load, writes).await;
        for window in &windows {
            for name in DASHBOARD {
                window.now(name);
            }
            for name in TRAFFIC {
                assert!(window.grown(name) > 0.0, "{name} did not increase");
            }
        }

        firing.retain(|(node, (name, fires))| fires(&windows[*node]) && !tolerated.contains(name));
        firing.first().map_or(Ok(()), |(node, (name, _))| Err(format!("{name} on node {node}")))
    })
    .await;
    cluster.verify(&load.stop().await).await;
}

/// Reads the metrics of each node before and after some writes and a read.
async fn measure(cluster: &Cluster, load: &Load, writes: usize) -> Vec<Window> {
    let start = Instant::now();
    let mut windows = Vec::new();
    for node in 0..3 {
        let before = until("a measured round trip", async || {
            let samples = scrape(cluster, node).await;
            (total(&samples, &format!("{ROUND_TRIPS}_count")) > 0.0).then_some(samples)
        })
        .await;
        windows.push(Window { before, after: Samples::new(), seconds: 0.0 });
    }

    load.wait_for_more_writes(writes).await;
    for (node, window) in windows.iter_mut().enumerate() {
        let read = RangeRequest { key: "watched".into(), ..RangeRequest::default() };
        cluster.connection(node).range(read, STEP_TIMEOUT).await.expect("read");
        window.after = scrape(cluster, node).await;
        window.seconds = start.elapsed().as_secs_f64();
    }
    windows
}

async fn scrape(cluster: &Cluster, node: usize) -> Samples {
    let page = http_get(&cluster.endpoints()[node], "/metrics", STEP_TIMEOUT).await;
    samples(&page.expect("fetch metrics"))
}

type Labels = BTreeMap<String, String>;

/// Metrics by name, each with its series.
type Samples = BTreeMap<String, BTreeMap<Labels, f64>>;

/// Parses a page of metrics. Labels with commas or quotation marks are not supported.
fn samples(page: &str) -> Samples {
    let mut samples = Samples::new();
    for line in page.lines().filter(|line| line.starts_with(|c: char| c.is_ascii_lowercase())) {
        let (series, value) = line.rsplit_once(' ').expect("line is `series value`");
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let labels = labels.trim_end_matches('}').split(',').filter_map(|label| {
            let (name, value) = label.split_once('=')?;
            Some((name.to_owned(), value.trim_matches('"').to_owned()))
        });
        let value = value.parse().expect("parse sample");
        samples.entry(name.to_owned()).or_default().insert(labels.collect(), value);
    }
    samples
}

fn total(samples: &Samples, name: &str) -> f64 {
    samples.get(name).map_or(0.0, |series| series.values().sum())
}

/// A node's metrics at the start and end of a time window.
struct Window {
    before: Samples,
    after: Samples,
    seconds: f64,
}

impl Window {
    /// The series of a metric at the end of the window. Panics if the metric is missing,
    /// because an alert on it would never fire.
    fn series(&self, name: &str) -> &BTreeMap<Labels, f64> {
        self.after.get(name).unwrap_or_else(|| panic!("there is no metric {name}"))
    }

    /// The sum of all series of a metric at the end of the window.
    fn now(&self, name: &str) -> f64 {
        self.series(name).values().sum()
    }

    /// The increase of that sum over the window.
    fn grown(&self, name: &str) -> f64 {
        self.now(name) - total(&self.before, name)
    }

    /// The increase of a metric, summed by the labels in `by`.
    fn growth(
        &self,
        name: &str,
        by: &[&str],
        keep: impl Fn(&Labels) -> bool,
    ) -> BTreeMap<Vec<String>, f64> {
        let mut sums = BTreeMap::new();
        for (labels, now) in self.series(name).iter().filter(|(labels, _)| keep(labels)) {
            let before = self.before.get(name).and_then(|series| series.get(labels));
            let group = by.iter().map(|label| labels[*label].clone()).collect();
            *sums.entry(group).or_default() += now - before.copied().unwrap_or_default();
        }
        sums
    }

    /// The p99 of a histogram's observations in the window, as a bucket's upper bound. Returns the
    /// highest of several series, and 0 if there are no observations.
    fn p99(&self, name: &str, keep: impl Fn(&Labels) -> bool) -> f64 {
        let name = format!("{name}_bucket");
        let labels = self.series(&name).keys().flat_map(BTreeMap::keys);
        let mut by: Vec<&str> = labels.map(String::as_str).filter(|name| *name != "le").collect();
        by.sort_unstable();
        by.dedup();
        by.push("le");
        let mut histograms: BTreeMap<Vec<String>, Vec<(f64, f64)>> = BTreeMap::new();
        for (mut series, count) in self.growth(&name, &by, keep) {
            let bound = series.pop().expect("a bucket has a bound");
            let bound = bound.parse().expect("parse bucket bound");
            histograms.entry(series).or_default().push((bound, count));
        }
        let highest = histograms.into_values().map(|mut buckets| {
            buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
            let all = buckets.last().map_or(0.0, |(_, count)| *count);
            let reached = buckets.iter().find(|(_, count)| *count >= 0.99 * all);
            reached.filter(|_| all > 0.0).map_or(0.0, |(bound, _)| *bound)
        });
        highest.fold(0.0, f64::max)
    }
}

/// The metrics of a healthy node after its first second.
const HEALTHY: &str = r#"
etcd_disk_backend_commit_duration_seconds_bucket{le="0.128"} 9
etcd_disk_backend_commit_duration_seconds_bucket{le="+Inf"} 9
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.128"} 9
etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 9
etcd_mvcc_db_total_size_in_bytes 300000000
etcd_mvcc_db_total_size_in_use_in_bytes 200000000
etcd_network_peer_round_trip_time_seconds_bucket{To="2a",le="0.128"} 9
etcd_network_peer_round_trip_time_seconds_bucket{To="2a",le="+Inf"} 9
etcd_network_peer_sent_failures_total{To="2a"} 0
etcd_server_has_leader 1
etcd_server_leader_changes_seen_total 1
etcd_server_proposals_failed_total 0
etcd_server_quota_backend_bytes 900000000
grpc_server_handled_total{grpc_service="KV",grpc_method="Put",grpc_code="OK"} 9
grpc_server_handled_total{grpc_service="KV",grpc_method="Put",grpc_code="Unavailable"} 0
grpc_server_handling_seconds_bucket{grpc_type="unary",grpc_method="Put",le="0.128"} 9
grpc_server_handling_seconds_bucket{grpc_type="unary",grpc_method="Put",le="+Inf"} 9
"#;

/// Each alert must fire when its own metric is bad.
#[test]
fn each_alert_fires_for_an_unhealthy_node() {
    let fire = |from: &str, to: &str| -> Vec<&str> {
        assert!(HEALTHY.contains(from), "{from}");
        let after = samples(&HEALTHY.replace(from, to));
        let window = Window { before: Samples::new(), after, seconds: 1.0 };
        ALERTS.iter().filter(|(_, fires)| fires(&window)).map(|(name, _)| *name).collect()
    };
    assert_eq!(fire("", ""), [""; 0]);
    for (alert, from, to) in [
        ("etcdMembersDown", "total{To=\"2a\"} 0", "total{To=\"2a\"} 1"),
        ("etcdNoLeader", "has_leader 1", "has_leader 0"),
        ("etcdHighNumberOfLeaderChanges", "seen_total 1", "seen_total 4"),
        ("etcdHighNumberOfFailedGRPCRequests", "\"Unavailable\"} 0", "\"Unavailable\"} 1"),
        ("etcdGRPCRequestsSlow", "\"Put\",le=\"+Inf\"} 9", "\"Put\",le=\"+Inf\"} 10"),
        ("etcdMemberCommunicationSlow", "\"2a\",le=\"+Inf\"} 9", "\"2a\",le=\"+Inf\"} 10"),
        ("etcdHighNumberOfFailedProposals", "failed_total 0", "failed_total 6"),
        (
            "etcdHighFsyncDurations",
            "fsync_duration_seconds_bucket{le=\"+Inf\"} 9",
            "fsync_duration_seconds_bucket{le=\"+Inf\"} 10",
        ),
        (
            "etcdHighCommitDurations",
            "commit_duration_seconds_bucket{le=\"+Inf\"} 9",
            "commit_duration_seconds_bucket{le=\"+Inf\"} 10",
        ),
        ("etcdExcessiveDatabaseGrowth", "quota_backend_bytes 9", "quota_backend_bytes 5"),
        // The metric must not be negative if there is no quota, because the alert would fire.
        ("etcdExcessiveDatabaseGrowth", "quota_backend_bytes 9", "quota_backend_bytes -9"),
        ("etcdDatabaseHighFragmentationRatio", "in_use_in_bytes 20", "in_use_in_bytes 11"),
    ] {
        assert_eq!(fire(from, to), [alert]);
    }
    let full = fire("quota_backend_bytes 90", "quota_backend_bytes 31");
    assert_eq!(full, ["etcdDatabaseQuotaLowSpace", "etcdExcessiveDatabaseGrowth"]);
}
