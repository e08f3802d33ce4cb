//! The metrics that `/metrics` serves. They have etcd's names, so that etcd's dashboards and alerts
//! work.
//!
//! The metrics come from three sources:
//!
//! - The node's registry has the metrics of the store and of Raft. Raft's metrics are
//!   [renamed](raft_names) here.
//! - The server's registry has the metrics of the API.
//! - The metrics of the process are sampled from the operating system.
//!
//! If the program has installed a global recorder for the [`metrics`] crate, both registries also
//! report their metrics to that recorder.

mod gauges;
mod grpc;
mod operations;
mod push;
mod raft_names;
mod spans;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ::histogram::AtomicHistogram;
use balsa_http_server::ClientRegistry;
use balsa_kv_service::server::Backend;
use balsa_kv_statemachine::Revision;
use balsa_panics::lock;
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use balsa_raft_runtime::Observer;
use balsa_raft_runtime::telemetry::{Family, Registry, doubling};
use balsa_sockets::tls::{Tls, TlsStatus};
use metrics::{Counter, Histogram};

use crate::otlp::Traces;
use crate::slow::SlowLog;
use crate::timeline::Timeline;

pub(crate) use grpc::{CallCounter, CountedFuture, MethodRegistry};
pub(crate) use operations::{KvMethod, OperationMetrics};
pub use push::push_metrics;
pub(crate) use spans::CALL_TARGET;

/// The gRPC traffic between clients and a node, in bytes.
#[derive(Debug, Default)]
pub(crate) struct ClientBytes {
    /// Bytes received.
    pub received: AtomicU64,
    /// Bytes sent.
    pub sent: AtomicU64,
}

impl ClientBytes {
    /// The bytes received and sent so far.
    pub(crate) fn read(&self) -> (u64, u64) {
        (self.received.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed))
    }
}

/// A latency histogram that can be read at any time, with a relative error of at most 12.5 %.
#[derive(Debug)]
pub(crate) struct LatencyHistogram(AtomicHistogram);

impl LatencyHistogram {
    /// An empty histogram.
    pub(crate) fn new() -> LatencyHistogram {
        // Eight buckets per power of two, up to 2^40 µs (12 days).
        LatencyHistogram(AtomicHistogram::new(3, 40).expect("the parameters are valid"))
    }

    /// Records a duration.
    pub(crate) fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.0.increment(micros.min((1 << 40) - 1)).expect("the value is in the range");
    }

    /// Returns one pair for each non-empty bucket: its upper bound in microseconds, and its count.
    pub(crate) fn read(&self) -> Vec<(u64, u64)> {
        let buckets = self.0.load();
        let filled = buckets.iter().filter(|bucket| bucket.count() > 0);
        filled.map(|bucket| (bucket.end(), bucket.count())).collect()
    }
}

/// Which metrics are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricsLevel {
    /// The metrics that etcd keeps by default.
    #[default]
    Basic,
    /// The basic metrics, plus a latency histogram for each gRPC method. This adds work to every
    /// call.
    Extensive,
}

/// The metrics of one node's [`Server`](crate::Server).
///
/// Also register this `Metrics` as the node's
/// [observer](balsa_raft_runtime::config::RuntimeConfig::observer). The console then shows the
/// node's elections and log syncs.
pub struct Metrics {
    registry: Registry,
    methods: MethodRegistry,
    operations: OperationMetrics,
    clients: Arc<ClientRegistry>,
    /// The last two samples of the store's revision, oldest first.
    revisions: Mutex<Option<[(Instant, Revision); 2]>>,
    pub(crate) slow_log: Arc<SlowLog>,
    timeline: Arc<Timeline>,
    log_syncs: LatencyHistogram,
    failed_proposals: Counter,
    ranges: Counter,
    lease_ttls: Histogram,
    client_bytes: Arc<ClientBytes>,
    health_ok: Counter,
    health_failed: Counter,
    failed_logins: Counter,
    lost_audit_lines: Counter,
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
        Metrics::new("default", MetricsLevel::Basic)
    }
}

impl Metrics {
    /// Creates the metrics for the node named `member`. If the program has installed a global
    /// [`metrics`] recorder, the metrics sent to it carry this name in the label `member`.
    pub fn new(member: &str, level: MetricsLevel) -> Metrics {
        let extensive = level == MetricsLevel::Extensive;
        let registry = Registry::new(member);
        let timeline = Arc::new(Timeline::default());

        gauges::set_versions(&registry);
        let counter = |name, help| registry.counter(name, help, &[]);

        Metrics {
            methods: MethodRegistry::new(&registry, extensive),
            operations: OperationMetrics::new(&registry, extensive),
            clients: Arc::default(),
            revisions: Mutex::default(),
            slow_log: Arc::new(SlowLog::new(Arc::clone(&timeline))),
            timeline,
            log_syncs: LatencyHistogram::new(),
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
            client_bytes: Arc::default(),
            health_ok: counter("etcd_server_health_success", "Health checks that passed."),
            health_failed: counter("etcd_server_health_failures", "Health checks that failed."),
            failed_logins: counter(
                "balsa_logins_failed_total",
                "Logins with an unknown user or a wrong password.",
            ),
            lost_audit_lines: counter(
                "balsa_audit_lines_lost_total",
                "Lines that could not be written to the audit log.",
            ),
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

    /// The status of each port that uses TLS.
    pub(crate) fn tls_statuses(&self) -> impl Iterator<Item = (&'static str, TlsStatus)> {
        self.tls.iter().map(|(port, tls)| (*port, tls.status()))
    }

    /// Lets `traces` choose which calls get a span, and adds its counts to the metrics.
    pub fn with_traces(self, traces: Option<Arc<Traces>>) -> Metrics {
        Metrics { traces, ..self }
    }

    /// Adds a metric for the number of log lines that the program has dropped. `count` must return
    /// that number.
    pub fn with_lost_log_lines(self, count: fn() -> u64) -> Metrics {
        Metrics { lost_log_lines: Some(count), ..self }
    }

    /// Renders the current values of all metrics in the Prometheus text format. The node's own
    /// metrics are read through `backend`.
    pub fn render(&self, backend: &Backend) -> String {
        self.gather(backend).iter().map(Family::to_string).collect()
    }

    /// The current values of all metrics, sorted by name as in etcd. This may wait for the disk.
    fn gather(&self, backend: &Backend) -> Vec<Family> {
        let replica = backend.cluster().replica();
        replica.sample_metrics();
        backend.sample_metrics();
        self.sample(backend);

        let mut families = replica.metrics().gather();
        for family in &mut families {
            raft_names::rename(family, replica.member);
        }
        families.extend(self.registry.gather());
        families.extend(gauges::process());
        families.sort_unstable_by(|first, second| first.name.cmp(&second.name));
        families
    }

    /// Refreshes the metrics that are read from the server's current state. The other metrics are
    /// updated as events happen. Call it every few seconds, so that a global [`metrics`] recorder
    /// sees current values.
    pub(crate) fn sample(&self, backend: &Backend) {
        for (port, status) in self.tls_statuses() {
            gauges::set_tls(&self.registry, port, status);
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

        gauges::set_standby(
            &self.registry,
            backend.maintenance().standby_status().standby.as_ref(),
        );
        gauges::set_clients(&self.registry, &self.clients, &self.slow_log);
        gauges::set_client_bytes(&self.registry, &self.client_bytes);
    }

    /// Samples the clients' counters and the store's revision. Current rates are measured from the
    /// second last sample.
    pub(crate) fn sample_rates(&self, revision: Revision) {
        self.clients.sample();
        let mut revisions = lock(&self.revisions);
        let now = (Instant::now(), revision);
        *revisions = Some([revisions.map_or(now, |[_, last]| last), now]);
    }

    /// The time and the revision from which the current rate of writes is measured.
    pub(crate) fn earlier_revision(&self) -> Option<(Instant, Revision)> {
        lock(&self.revisions).map(|[earlier, _]| earlier)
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

    /// The timeline of the cluster's recent load, events and slow requests.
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

    /// The time since these metrics were created.
    pub(crate) fn age(&self) -> Duration {
        self.created.elapsed()
    }

    /// Counts a failed write.
    pub(crate) fn count_failed_proposal(&self) {
        self.failed_proposals.increment(1);
    }

    /// Counts a range request.
    pub(crate) fn count_range(&self) {
        self.ranges.increment(1);
    }

    /// Counts a lease grant.
    pub(crate) fn count_lease(&self, ttl_seconds: i64) {
        self.lease_ttls.record(ttl_seconds as f64);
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

    /// Counts the result of one of the checks that make up `/livez` or `/readyz`.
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
}

impl Observer for Metrics {
    fn notice(&self, notice: &Notice) {
        self.timeline.notice(notice);
    }

    fn worker_ran(&self, worker: Worker, took: Duration) {
        if worker == Worker::Log {
            self.log_syncs.record(took);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_with_a_small_error() {
        let durations = LatencyHistogram::new();
        for duration in [Duration::ZERO, Duration::from_micros(1000), Duration::MAX] {
            durations.record(duration);
            durations.record(duration);
        }
        assert_eq!(durations.read(), [(0, 2), (1023, 2), ((1 << 40) - 1, 2)]);
    }
}
