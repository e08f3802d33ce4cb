//! A node's Prometheus metrics. They use etcd's names, so that etcd's dashboards and alerts work.
//! Each node has its own registry, since a process may run several nodes.

mod gauges;
mod grpc;
mod operations;
mod push;
mod registry;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ::histogram::AtomicHistogram;
use balsa_kv_service::NodeStatus;
use balsa_kv_service::server::Backend;
use balsa_kv_statemachine::Alarm;
use balsa_panics::recover;
use balsa_raft_core::{Membership, NodeId, RoleName, StepDownReason};
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use balsa_raft_net::tls::Tls;
use balsa_raft_replica::{Observer, Span};

use crate::clients::ClientRegistry;
use crate::otlp::Traces;
use crate::timeline::Timeline;
use registry::{Counter, Histogram, Registry, doubling};

pub use grpc::{CallCounter, MethodRegistry};
pub use operations::{KvMethod, OperationMetrics};
pub use push::push_metrics;

/// The gRPC traffic between clients and a node, in bytes.
#[derive(Debug, Default)]
pub struct ClientBytes {
    /// Bytes received.
    pub received: AtomicU64,
    /// Bytes sent.
    pub sent: AtomicU64,
}

impl ClientBytes {
    /// The bytes received and sent so far.
    pub fn read(&self) -> (u64, u64) {
        (self.received.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed))
    }
}

/// A latency histogram that can be read at any time, with a relative error of at most 12.5 %.
#[derive(Debug)]
pub struct LatencyHistogram(AtomicHistogram);

impl LatencyHistogram {
    /// An empty histogram.
    pub fn new() -> LatencyHistogram {
        // Eight buckets per power of two, up to 2^40 µs (12 days).
        LatencyHistogram(AtomicHistogram::new(3, 40).expect("the parameters are valid"))
    }

    /// Records a duration.
    pub fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.0.increment(micros.min((1 << 40) - 1)).expect("the value is in the range");
    }

    /// The upper bound, in microseconds, and the count of each non-empty bucket.
    pub fn read(&self) -> Vec<(u64, u64)> {
        let buckets = self.0.load();
        let filled = buckets.iter().filter(|bucket| bucket.count() > 0);
        filled.map(|bucket| (bucket.end(), bucket.count())).collect()
    }
}

/// Which metrics are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricsLevel {
    /// Those that etcd keeps by default.
    #[default]
    Basic,
    /// Also a latency histogram for each gRPC method, which adds work to every call.
    Extensive,
}

/// The metrics of one node. Pass them to [`Builder::observer`](balsa_raft_replica::Builder::observer) and
/// to the [`Server`](crate::Server).
pub struct Metrics {
    registry: Registry,
    methods: MethodRegistry,
    operations: OperationMetrics,
    /// All members that were ever peers.
    known_peers: Mutex<BTreeSet<NodeId>>,
    /// The learners of the last membership.
    learners: Mutex<BTreeSet<NodeId>>,
    is_leader: AtomicBool,
    promotions: Counter,
    /// All alarms that were ever raised.
    known_alarms: Mutex<BTreeSet<Alarm>>,
    clients: Arc<ClientRegistry>,
    timeline: Arc<Timeline>,
    /// The duration of each worker's runs.
    runs: [Histogram; Worker::ALL.len()],
    /// The runs of the log and apply workers again, under etcd's names for fsync and commit.
    log_runs: Histogram,
    log_syncs: LatencyHistogram,
    apply_runs: Histogram,
    snapshot_runs: Histogram,
    leader_changes: Counter,
    step_downs: [Counter; StepDownReason::ALL.len()],
    failed_proposals: Counter,
    ranges: Counter,
    lease_ttls: Histogram,
    read_rounds: Counter,
    client_bytes: Arc<ClientBytes>,
    health_ok: Counter,
    health_failed: Counter,
    snapshots_taken: Counter,
    snapshots_installed: Counter,
    ignored: Counter,
    rejected_peers: Counter,
    broken_connections: Counter,
    failed_logins: Counter,
    lost_audit_lines: Counter,
    disk_failures: Counter,
    leader: Mutex<Option<NodeId>>,
    created: Instant,
    /// The certificates of each port that uses TLS.
    tls: Vec<(&'static str, Tls)>,
    traces: Option<Arc<Traces>>,
    lost_log_lines: Option<fn() -> u64>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").field("age", &self.age()).finish_non_exhaustive()
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new(MetricsLevel::Basic)
    }
}

impl Metrics {
    /// Creates the metrics.
    pub fn new(level: MetricsLevel) -> Metrics {
        let extensive = level == MetricsLevel::Extensive;
        let registry = Registry::new();
        let timeline = Arc::new(Timeline::default());

        gauges::set_versions(&registry);
        let counter = |name, help| registry.counter(name, help, &[]);
        let runs = Worker::ALL.map(|worker| {
            let worker = format!("{worker:?}").to_lowercase();
            let help = "The duration of one run of each worker.";
            registry.seconds("balsa_worker_turn_duration_seconds", help, &[("worker", worker)])
        });

        Metrics {
            methods: MethodRegistry::new(&registry, extensive),
            operations: OperationMetrics::new(&registry, extensive),
            known_peers: Mutex::default(),
            learners: Mutex::default(),
            is_leader: AtomicBool::new(false),
            promotions: counter(
                "etcd_server_learner_promote_successes",
                "Learners promoted while this member was the leader.",
            ),
            known_alarms: Mutex::default(),
            clients: Arc::new(ClientRegistry::new(Arc::clone(&timeline))),
            timeline,
            runs,
            log_runs: registry.seconds(
                "etcd_disk_wal_fsync_duration_seconds",
                "The latency of writing a batch of entries to the log, including the fsync.",
                &[],
            ),
            log_syncs: LatencyHistogram::new(),
            apply_runs: registry.seconds(
                "etcd_disk_backend_commit_duration_seconds",
                "The latency of applying a batch of entries to the state.",
                &[],
            ),
            snapshot_runs: registry.seconds(
                "etcd_debugging_snap_save_total_duration_seconds",
                "The latency of writing a snapshot.",
                &[],
            ),
            leader_changes: counter(
                "etcd_server_leader_changes_seen_total",
                "Leader changes seen.",
            ),
            step_downs: StepDownReason::ALL.map(|reason| {
                let help = "How often this member stepped down as leader, by reason.";
                let reason = ("reason", format!("{reason:?}"));
                registry.counter("balsa_leader_step_downs_total", help, &[reason])
            }),
            failed_proposals: counter(
                "etcd_server_proposals_failed_total",
                "Writes that timed out, or failed because the leader changed.",
            ),
            ranges: counter(
                "etcd_mvcc_range_total",
                "Ranges served by this node, excluding those in transactions.",
            ),
            lease_ttls: registry.histogram(
                "etcd_debugging_lease_ttl_total",
                "TTLs of the leases that this node has granted to clients, in seconds.",
                &[],
                &doubling(1.0, 24),
            ),
            read_rounds: counter(
                "balsa_read_index_rounds_total",
                "ReadIndex heartbeat rounds started by this leader; reads share them.",
            ),
            client_bytes: Arc::default(),
            health_ok: counter("etcd_server_health_success", "Health checks that passed."),
            health_failed: counter("etcd_server_health_failures", "Health checks that failed."),
            snapshots_taken: counter("balsa_snapshots_taken_total", "Snapshots taken locally."),
            snapshots_installed: counter(
                "balsa_snapshots_installed_total",
                "Snapshots received from other members and installed.",
            ),
            ignored: counter(
                "balsa_raft_inputs_ignored_total",
                "Messages and reports that were stale or invalid.",
            ),
            rejected_peers: counter(
                "balsa_peers_refused_total",
                "Peer connections rejected because the nodes do not belong together.",
            ),
            broken_connections: counter(
                "balsa_client_connections_broken_total",
                "Client connections that broke or carried invalid HTTP.",
            ),
            failed_logins: counter(
                "balsa_logins_failed_total",
                "Logins with an unknown user or a wrong password.",
            ),
            lost_audit_lines: counter(
                "balsa_audit_lines_lost_total",
                "Lines that could not be written to the audit log.",
            ),
            disk_failures: counter(
                "balsa_disk_failures_total",
                "Disk operations that failed and are retried.",
            ),
            leader: Mutex::new(None),
            created: Instant::now(),
            tls: Vec::new(),
            traces: None,
            lost_log_lines: None,
            registry,
        }
    }

    /// Adds the TLS metrics of a port: `client` or `peer`.
    pub fn with_tls(mut self, port: &'static str, tls: Option<&Tls>) -> Metrics {
        self.tls.extend(tls.map(|tls| (port, tls.clone())));
        self
    }

    /// Enables tracing for the server and the node that use these metrics.
    pub fn with_traces(self, traces: Option<Arc<Traces>>) -> Metrics {
        Metrics { traces, ..self }
    }

    /// Adds a metric for the lines that the program's log has lost, as `count` returns them.
    pub fn with_lost_log_lines(self, count: fn() -> u64) -> Metrics {
        Metrics { lost_log_lines: Some(count), ..self }
    }

    /// Renders all metrics in the Prometheus text format, with the node's current status.
    pub fn render(&self, client: &Backend) -> String {
        self.refresh(client);
        self.registry.render()
    }

    /// Updates the metrics that are read from the node instead of being recorded.
    fn refresh(&self, client: &Backend) {
        let broken = client.peer_connections_broken();
        gauges::set_peer_counters(&self.registry, &client.cluster().peer_counts(), broken);

        for (port, tls) in &self.tls {
            gauges::set_tls(&self.registry, port, tls.status());
        }

        if let Some((ended, sent)) = self.traces.as_deref().map(Traces::counts) {
            let help = "Trace spans that have ended on this member.";
            self.registry.counter("balsa_spans_total", help, &[]).absolute(ended);
            let help = "Spans accepted by the collector. The rest are queued or lost.";
            self.registry.counter("balsa_spans_sent_total", help, &[]).absolute(sent);
        }

        if let Some(count) = self.lost_log_lines {
            let help = "Log lines that were dropped because their output did not accept them.";
            self.registry.counter("balsa_log_lines_lost_total", help, &[]).absolute(count());
        }

        let help = "The auth revision, which increases with every change to users or roles.";
        let revision = self.registry.gauge("etcd_debugging_auth_revision", help, &[]);
        revision.set(client.auth().status().revision as f64);

        match client.cluster().format_versions() {
            Ok(versions) => gauges::set_format_versions(&self.registry, versions),
            Err(error) => tracing::warn!(%error, "failed to read the format versions"),
        }
        gauges::set_activity(&self.registry, &client.maintenance().activity());
        gauges::set_standby(&self.registry, client.maintenance().standby_status().standby.as_ref());

        let own = client.header().member;
        let connections = client.peer_connections();
        let mut known = self.known_peers.lock().unwrap_or_else(recover);
        gauges::set_peers(&self.registry, own, &mut known, &connections);

        gauges::set_memory(&self.registry, client.memory_limit(), client.pools());
        self.set_status(&client.maintenance().status());
    }

    /// Samples the activity of the clients. Call it every few seconds.
    pub(crate) fn upkeep(&self) {
        self.clients.sample();
    }

    /// The counters of the gRPC methods.
    pub(crate) fn methods(&self) -> &MethodRegistry {
        &self.methods
    }

    /// The durations of operations on the store.
    pub(crate) fn operations(&self) -> &OperationMetrics {
        &self.operations
    }

    /// The connected clients.
    pub(crate) fn clients(&self) -> &Arc<ClientRegistry> {
        &self.clients
    }

    /// What the cluster has done recently.
    pub(crate) fn timeline(&self) -> &Arc<Timeline> {
        &self.timeline
    }

    /// The client traffic counters.
    pub(crate) fn client_bytes(&self) -> Arc<ClientBytes> {
        Arc::clone(&self.client_bytes)
    }

    /// The latency of writing a batch of entries to the log, including the fsync.
    pub(crate) fn log_syncs(&self) -> &LatencyHistogram {
        &self.log_syncs
    }

    /// How long these metrics have existed.
    pub(crate) fn age(&self) -> Duration {
        self.created.elapsed()
    }

    /// Counts a failed write.
    pub(crate) fn count_failed_proposal(&self) {
        self.failed_proposals.increment(1);
    }

    /// Counts a range.
    pub(crate) fn count_range(&self) {
        self.ranges.increment(1);
    }

    /// Counts a lease grant.
    pub(crate) fn count_lease(&self, ttl_seconds: i64) {
        self.lease_ttls.observe(ttl_seconds as f64);
    }

    /// Counts a connection that ended with an error.
    pub(crate) fn count_broken_connection(&self) {
        self.broken_connections.increment(1);
    }

    /// Counts a login with an unknown user or a wrong password.
    pub(crate) fn count_failed_login(&self) {
        self.failed_logins.increment(1);
    }

    /// Counts lines lost from the audit log.
    pub(crate) fn count_lost_audit_lines(&self, lines: u64) {
        self.lost_audit_lines.increment(lines);
    }

    /// Counts a health check.
    pub(crate) fn count_health(&self, is_healthy: bool) {
        if is_healthy { &self.health_ok } else { &self.health_failed }.increment(1);
    }

    /// Counts one check of the probe `livez` or `readyz`.
    pub(crate) fn count_check(&self, probe: &str, check: &str, has_passed: bool) {
        let name = ("name", check.to_owned());
        let kind = ("type", probe.to_owned());
        let help = "1 if the check passed when it last ran.";
        let last =
            self.registry.gauge("etcd_server_healthcheck", help, &[name.clone(), kind.clone()]);
        last.set(u8::from(has_passed));
        let status = ("status", if has_passed { "success" } else { "error" }.to_owned());
        let help = "The checks of /livez and /readyz, by result.";
        let labels = [name, status, kind];
        self.registry.counter("etcd_server_healthchecks_total", help, &labels).increment(1);
    }

    fn set_status(&self, status: &NodeStatus) {
        gauges::set_status(&self.registry, status);
        let mut known = self.known_alarms.lock().unwrap_or_else(recover);
        gauges::set_alarms(&self.registry, &mut known, &status.alarms);
        gauges::set_process(&self.registry);
        gauges::set_clients(&self.registry, &self.clients);
        gauges::set_client_bytes(&self.registry, &self.client_bytes);
    }

    fn count_promotions(&self, membership: &Membership) {
        let mut learners = self.learners.lock().unwrap_or_else(recover);
        if self.is_leader.load(Ordering::Relaxed) {
            let promoted = learners.iter().filter(|id| membership.voters.contains(id));
            self.promotions.increment(promoted.count() as u64);
        }
        *learners = membership.learners().collect();
    }

    fn count_leader_change(&self, leader: Option<NodeId>) {
        let mut known = self.leader.lock().unwrap_or_else(recover);
        if leader.is_some() && *known != leader {
            self.leader_changes.increment(1);
        }
        *known = leader;
    }
}

impl Observer for Metrics {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn notice(&self, notice: &Notice) {
        self.timeline.notice(notice);

        match notice {
            Notice::RoleChanged { role, leader, .. } => {
                self.is_leader.store(*role == RoleName::Leader, Ordering::Relaxed);
                self.count_leader_change(*leader);
            }
            Notice::SteppedDown { reason, .. } => self.step_downs[*reason as usize].increment(1),
            Notice::MembershipChanged { membership, .. } => self.count_promotions(membership),
            Notice::SnapshotOffered { .. } | Notice::NeedsAnotherSnapshot(_) => {}
            Notice::RoundBegun(_) => self.read_rounds.increment(1),
            Notice::Ignored { .. } => self.ignored.increment(1),
            Notice::PeerRejected { .. } => self.rejected_peers.increment(1),
            Notice::RoundTrip { peer, took } => {
                gauges::record_round_trip(&self.registry, *peer, *took)
            }
            Notice::SnapshotTaken(_) => self.snapshots_taken.increment(1),
            Notice::SnapshotInstalled(_) => self.snapshots_installed.increment(1),
            Notice::SnapshotFailed(_) | Notice::Failed { .. } => self.disk_failures.increment(1),
            _ => {}
        }
    }

    fn worker_ran(&self, worker: Worker, took: Duration) {
        self.runs[worker as usize].record(took);
        match worker {
            Worker::Log => {
                self.log_runs.record(took);
                self.log_syncs.record(took);
            }
            Worker::Apply => self.apply_runs.record(took),
            Worker::Snapshot => self.snapshot_runs.record(took),
            Worker::Raft | Worker::Fetch => {}
        }
    }

    fn wants_spans(&self) -> bool {
        self.traces.is_some()
    }

    fn span(&self, span: &Span) {
        self.traces.iter().for_each(|traces| traces.record(span));
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_service::{Cause, Diagnosis, Header, LeaseCounts, SpaceLimit};
    use balsa_kv_statemachine::watch::WatchCounts;
    use balsa_kv_statemachine::{AlarmKind, Revision};
    use balsa_raft_core::{Index, Round, Term};

    use super::*;

    const ALARM_RAISED: &str =
        "etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"2b\"} 1";

    impl Metrics {
        fn render_status(&self, status: &NodeStatus) -> String {
            self.set_status(status);
            self.registry.render()
        }
    }

    fn status(leader: Option<NodeId>) -> NodeStatus {
        NodeStatus {
            header: Header { cluster: 1, member: NodeId(0x2a), term: Term(3) },
            role: if leader.is_some() { RoleName::Leader } else { RoleName::Follower },
            leader,
            commit: Index(40),
            applied: Index(39),
            is_ready: true,
            revision: Revision(5),
            db_bytes: 600,
            db_bytes_in_use: 500,
            lacks_space_for_snapshot: false,
            keys: 7,
            quota_bytes: Some(9),
            free_bytes: Some(10),
            disk_limit: Some(SpaceLimit { total_bytes: 700, remaining_bytes: 6 }),
            quota_limit: Some(SpaceLimit { total_bytes: 9, remaining_bytes: 0 }),
            diagnosis: Diagnosis {
                causes: vec![Cause::Cpu],
                quorum_delay: Some(Duration::from_millis(100)),
                scheduling_delay: Some(Duration::from_millis(60)),
                ..Diagnosis::default()
            },
            alarms: vec![Alarm { kind: AlarmKind::NO_SPACE, member: NodeId(0x2b) }],
            waiting: 8,
            leases: LeaseCounts { existing: 3, granted: 5, renewed: 6, expired: 1 },
            watches: WatchCounts { watchers: 4, ..WatchCounts::default() },
        }
    }

    fn role_changed(leader: Option<NodeId>) -> Notice {
        Notice::RoleChanged { role: RoleName::Follower, term: Term(1), leader }
    }

    #[track_caller]
    fn assert_line(text: &str, line: &str) {
        assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
    }

    #[test]
    fn the_status_has_the_metric_names_of_etcd() {
        let metrics = Metrics::default();
        let text = metrics.render_status(&status(Some(NodeId(0x2a))));
        for line in [
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_is_learner 0",
            "etcd_server_proposals_committed_total 40",
            "etcd_server_proposals_applied_total 39",
            "etcd_server_proposals_pending 8",
            "etcd_server_id{server_id=\"2a\"} 1",
            "etcd_server_version{server_version=\"3.7.0\"} 1",
            "etcd_mvcc_db_total_size_in_bytes 600",
            "etcd_debugging_mvcc_keys_total 7",
            "etcd_server_quota_backend_bytes 9",
            "balsa_disk_free_bytes 10",
            "balsa_space_limit_bytes{limit=\"disk\"} 700",
            "balsa_space_remaining_bytes{limit=\"disk\"} 6",
            "balsa_space_remaining_bytes{limit=\"quota\"} 0",
            "balsa_member_sick{cause=\"cpu\"} 1",
            "balsa_member_sick{cause=\"network\"} 0",
            "balsa_member_delay_seconds{cause=\"cpu\"} 0.06",
            "balsa_member_delay_seconds{cause=\"network\"} 0.1",
            "balsa_member_delay_seconds{cause=\"disk\"} NaN",
            "balsa_leases 3",
            "etcd_debugging_mvcc_watcher_total 4",
            "etcd_debugging_lease_granted_total 5",
            "etcd_debugging_lease_revoked_total 2",
            "etcd_debugging_lease_renewed_total 6",
            "etcd_debugging_server_lease_expired_total 1",
            "# TYPE etcd_debugging_lease_ttl_total histogram",
            ALARM_RAISED,
            "# TYPE etcd_server_leader_changes_seen_total counter",
            "# TYPE etcd_disk_wal_fsync_duration_seconds histogram",
        ] {
            assert_line(&text, line);
        }
        let without = NodeStatus { alarms: Vec::new(), ..status(None) };
        let text = metrics.render_status(&without);
        assert_line(&text, &ALARM_RAISED.replace("} 1", "} 0"));
        assert_line(&text, "etcd_server_has_leader 0");
        assert_line(&text, "etcd_server_is_leader 0");
    }

    #[test]
    fn only_a_different_leader_counts_as_a_change() {
        let metrics = Metrics::default();
        let one = Some(NodeId(1));
        let two = Some(NodeId(2));
        for leader in [None, one, one, None, one, two] {
            metrics.notice(&role_changed(leader));
        }
        let text = metrics.render_status(&status(two));
        assert_line(&text, "etcd_server_leader_changes_seen_total 3");
    }

    #[test]
    fn only_the_leader_counts_a_promotion() {
        let metrics = Metrics::default();
        for role in [RoleName::Follower, RoleName::Leader] {
            metrics.notice(&Notice::RoleChanged { role, term: Term(1), leader: None });
            let promoted = Membership::from_voters([NodeId(1), NodeId(2)]);
            let mut with_learner = promoted.clone();
            with_learner.voters.remove(&NodeId(2));
            for membership in [with_learner, promoted.clone(), promoted] {
                metrics.notice(&Notice::MembershipChanged { index: Index(1), membership });
            }
        }
        let text = metrics.render_status(&status(None));
        assert_line(&text, "etcd_server_learner_promote_successes 1");
    }

    #[test]
    fn the_reason_of_a_step_down_is_counted() {
        let metrics = Metrics::default();
        let reason = StepDownReason::QuorumLost;
        metrics.notice(&Notice::SteppedDown { reason, other: None });
        let text = metrics.render_status(&status(None));
        assert_line(&text, "balsa_leader_step_downs_total{reason=\"QuorumLost\"} 1");
        assert_line(&text, "balsa_leader_step_downs_total{reason=\"LaterTerm\"} 0");
    }

    #[test]
    fn without_a_quota_the_disk_limits_the_state() {
        let metrics = Metrics::default();
        let quota_metric = |quota_bytes, remaining: Option<u64>| {
            let limit = |remaining_bytes| SpaceLimit { total_bytes: 700, remaining_bytes };
            let disk_limit = remaining.map(limit);
            let status = NodeStatus { quota_bytes, disk_limit, ..status(None) };
            let text = metrics.render_status(&status);
            let found = text.lines().find_map(|line| {
                line.strip_prefix("etcd_server_quota_backend_bytes ").map(str::to_owned)
            });
            found.expect("the metric exists").parse::<f64>().expect("a number")
        };
        assert_eq!(quota_metric(Some(9), Some(6)), 9.0);
        assert_eq!(quota_metric(None, Some(6)), 606.0);
        assert_eq!(quota_metric(None, Some(0)), 600.0, "puts are rejected");
        assert!(quota_metric(None, None) > 1e18, "without any limit the value is huge");
    }

    #[test]
    fn rounds_of_reads_are_counted() {
        let metrics = Metrics::default();
        metrics.notice(&Notice::RoundBegun(Round(7)));
        metrics.notice(&Notice::RoundBegun(Round(8)));
        let text = metrics.render_status(&status(None));
        assert_line(&text, "balsa_read_index_rounds_total 2");
    }

    #[test]
    fn durations_are_counted_with_a_small_error() {
        let durations = LatencyHistogram::new();
        for duration in [Duration::ZERO, Duration::from_micros(1000), Duration::MAX] {
            durations.record(duration);
            durations.record(duration);
        }
        assert_eq!(durations.read(), [(0, 2), (1023, 2), ((1 << 40) - 1, 2)]);
    }

    #[test]
    fn a_run_of_the_log_worker_counts_as_a_sync() {
        let metrics = Metrics::default();
        metrics.worker_ran(Worker::Log, Duration::from_millis(3));
        metrics.worker_ran(Worker::Raft, Duration::from_millis(3));
        let text = metrics.render_status(&status(None));
        assert_line(&text, "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 0");
        assert_line(&text, "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"} 1");
        assert_line(&text, "etcd_disk_wal_fsync_duration_seconds_count 1");
        assert_line(&text, "etcd_disk_backend_commit_duration_seconds_count 0");
    }
}
