//! Metrics that are read periodically from the state of the server and its process.

use balsa_http_server::ClientRegistry;
use balsa_kv_statemachine::standby::StandbyState;
use balsa_panics::Scope;
use balsa_raft_runtime::telemetry::{Family, Kind, Registry, Series};
use balsa_sockets::tls::TlsStatus;

use super::ClientBytes;
use crate::service::standby::lag;
use crate::slow::SlowLog;

/// Sets the version gauges, which never change.
pub(crate) fn set_versions(registry: &Registry) {
    let api = ("server_version", crate::version::API_VERSION.to_owned());
    let help = "The etcd API version that is served.";
    registry.gauge("etcd_server_version", help, &[api]).set(1);
    let cluster = ("cluster_version", crate::version::CLUSTER_VERSION.to_owned());
    let help = "The etcd API version that all members serve.";
    registry.gauge("etcd_cluster_version", help, &[cluster]).set(1);
    let own = ("version", crate::version::BALSA_VERSION.to_owned());
    registry.gauge("balsa_build_info", "The running Balsa version.", &[own]).set(1);
}

/// Sets the gauges that describe a standby cluster. They are all 0 if this cluster is not a
/// standby.
pub(crate) fn set_standby(registry: &Registry, standby: Option<&StandbyState>) {
    let set = |name, help, value: f64| registry.gauge(name, help, &[]).set(value);
    set("balsa_standby", "1 while the cluster is a standby.", standby.is_some().into());

    let help = "How far the standby is behind its source; infinite before the first replay.";
    let seconds = |state| lag(state).map_or(f64::INFINITY, |lag| lag.as_secs_f64());
    set("balsa_standby_lag_seconds", help, standby.map_or(0.0, seconds));

    let help = "The last revision at which the standby's hash was equal to the source's.";
    let verified = standby.and_then(|state| state.verified);
    set(
        "balsa_standby_verified_revision",
        help,
        verified.map_or(0.0, |hash| hash.revision.0 as f64),
    );

    let help = "1 once the standby differs from its source, and has stopped replaying.";
    let has_diverged = standby.is_some_and(|state| state.divergence.is_some());
    set("balsa_standby_diverged", help, has_diverged.into());
}

/// Sets the TLS metrics of a port.
pub(crate) fn set_tls(registry: &Registry, port: &str, status: TlsStatus) {
    let labels = [("port", port.to_owned())];
    if let Some(seconds) = status.expires_at {
        let help = "When this member's certificate expires, as a Unix timestamp.";
        registry.gauge("balsa_tls_certificate_expiry_seconds", help, &labels).set(seconds as f64);
    }

    if let Some(seconds) = status.ca_expires_at {
        let help = "When the first of the trusted CAs expires, as a Unix timestamp.";
        registry.gauge("balsa_tls_ca_expiry_seconds", help, &labels).set(seconds as f64);
    }

    let help = "1 if the TLS files are invalid, so that their previous contents are in use.";
    registry
        .gauge("balsa_tls_files_invalid", help, &labels)
        .set(u8::from(status.has_invalid_files));
    let help = "Incoming TLS handshakes that failed or timed out.";
    registry.counter("balsa_tls_handshakes_failed_total", help, &labels).absolute(status.rejected);
}

/// Sets the metrics about client requests and connections, and the counts of contained panics.
pub(crate) fn set_clients(registry: &Registry, clients: &ClientRegistry, slow_log: &SlowLog) {
    let set = |name, help, value: u64| registry.gauge(name, help, &[]).set(value as f64);

    let help = "Unary requests in flight, except those that wait for a lock.";
    set("balsa_open_requests", help, clients.open_requests.get());
    let help = "Responses that clients have not read yet, in bytes.";
    set("balsa_unsent_response_bytes", help, clients.unsent_bytes.get());

    let count = |name, help, value| registry.counter(name, help, &[]).absolute(value);
    let help = "Requests rejected because there was no memory to queue them.";
    count("balsa_requests_refused_total", help, clients.rejected.get());
    let help = "Calls and connections that were ended because they stalled while others waited.";
    count("balsa_stalled_clients_total", help, clients.stalled.get());
    let help = "Idle or anonymous connections that were closed to make room for others.";
    count("balsa_evicted_connections_total", help, clients.evicted.get());
    let help = "Requests served by this member that exceeded the warning apply duration.";
    count("etcd_server_slow_apply_total", help, slow_log.slow_applies.get());
    let help = "Client connections that broke or carried invalid HTTP.";
    count("balsa_client_connections_broken_total", help, clients.broken.get());

    let help = "Panics that ended one connection, request, dial or export. Each is a bug.";
    for scope in Scope::ALL {
        let counter = registry.counter(
            "balsa_contained_panics_total",
            help,
            &[("scope", scope.name().to_owned())],
        );
        counter.absolute(scope.panics());
    }
}

/// Sets the client traffic counters.
pub(crate) fn set_client_bytes(registry: &Registry, bytes: &ClientBytes) {
    let set = |name, help, value| registry.counter(name, help, &[]).absolute(value);
    let (received, sent) = bytes.read();
    let help = "Bytes received from clients over gRPC.";
    set("etcd_network_client_grpc_received_bytes_total", help, received);
    let help = "Bytes sent to clients over gRPC.";
    set("etcd_network_client_grpc_sent_bytes_total", help, sent);
}

/// Samples the metrics of the process, omitting any that the operating system does not report.
///
/// They are kept out of the registry for two reasons: a program that embeds Balsa reports its own
/// process metrics, and a registry's counters are integers, while CPU time is fractional.
pub(crate) fn process() -> Vec<Family> {
    let family = |kind, name: &str, help, value: Option<f64>| {
        let series = vec![Series { labels: Vec::new(), value: value?, buckets: Vec::new() }];
        Some(Family { name: name.to_owned(), help, kind, series })
    };
    let gauge = |name, help, value: Option<u64>| {
        family(Kind::Gauge, name, help, value.map(|value| value as f64))
    };
    // The `metrics_process` crate reports "unlimited" as 0, while etcd reports the largest number.
    let limit = |limit: Option<u64>| limit.map(|limit| if limit == 0 { u64::MAX } else { limit });

    let process = metrics_process::collector::collect();
    let cpu = process.cpu_seconds_total;
    let resident = process.resident_memory_bytes;
    let max_memory = limit(process.virtual_memory_max_bytes);
    let started = process.start_time_seconds;
    let families = [
        family(Kind::Counter, "process_cpu_seconds_total", "CPU time spent, user and system.", cpu),
        gauge("process_resident_memory_bytes", "Resident memory, in bytes.", resident),
        gauge(
            "process_virtual_memory_bytes",
            "Virtual memory, in bytes.",
            process.virtual_memory_bytes,
        ),
        gauge(
            "process_virtual_memory_max_bytes",
            "The limit on virtual memory, in bytes.",
            max_memory,
        ),
        gauge("process_threads", "Threads of the process.", process.threads),
        gauge("process_start_time_seconds", "The start time, as a Unix timestamp.", started),
        gauge("process_open_fds", "Open file descriptors.", process.open_fds),
        gauge("os_fd_used", "Open file descriptors.", process.open_fds),
        gauge("process_max_fds", "The limit on open file descriptors.", limit(process.max_fds)),
        gauge("os_fd_limit", "The limit on open file descriptors.", limit(process.max_fds)),
    ];
    families.into_iter().flatten().collect()
}
