//! Metrics that are sampled from the server and its process.

use std::fs;

use balsa_connection::ClientRegistry;
use balsa_kv_statemachine::standby::StandbyState;
use balsa_panics::Scope;
use balsa_raft_net::tls::TlsStatus;
use balsa_raft_replica::telemetry::Registry;
use rustix::process::{Resource, getrlimit};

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

/// Sets the gauges of a standby. They are all 0 in any other cluster.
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

    let help = "1 if the TLS files are invalid, so that their previous contents are in use.";
    registry
        .gauge("balsa_tls_files_invalid", help, &labels)
        .set(u8::from(status.has_invalid_files));
    let help = "Incoming TLS handshakes that failed or timed out.";
    registry.counter("balsa_tls_handshakes_failed_total", help, &labels).absolute(status.rejected);
}

/// Sets the metrics of open requests.
pub(crate) fn set_clients(registry: &Registry, clients: &ClientRegistry, slow_log: &SlowLog) {
    let set = |name, help, value: u64| registry.gauge(name, help, &[]).set(value as f64);

    let help = "Unary requests in flight, except those that wait for a lock.";
    set("balsa_open_requests", help, clients.open_requests.get());
    let help = "Responses that clients have not read yet, in bytes.";
    set("balsa_unread_answer_bytes", help, clients.unsent_bytes.get());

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

/// Sets the process gauges. A gauge keeps its last value if the system does not report one. Most
/// come from `/proc`, which only Linux has.
pub(crate) fn set_process(registry: &Registry) {
    let set = |name, help, value: Option<f64>| {
        let gauge = registry.gauge(name, help, &[]);
        if let Some(value) = value {
            gauge.set(value);
        }
    };

    let text = fs::read_to_string("/proc/self/stat").ok();
    let stat = text.as_deref().and_then(parse_stat);
    let of_stat = |value: fn(&Stat) -> u64| stat.as_ref().map(|stat| value(stat) as f64);

    let ticks = rustix::param::clock_ticks_per_second() as f64;
    let cpu = of_stat(|stat| stat.cpu_ticks).map(|cpu| cpu / ticks);
    set("process_cpu_seconds_total", "CPU time spent, user and system.", cpu);

    let page_bytes = rustix::param::page_size() as f64;
    let resident = of_stat(|stat| stat.resident_pages).map(|pages| pages * page_bytes);
    set("process_resident_memory_bytes", "Resident memory, in bytes.", resident);
    let mapped = of_stat(|stat| stat.virtual_bytes);
    set("process_virtual_memory_bytes", "Virtual memory, in bytes.", mapped);
    set("process_threads", "Threads of the process.", of_stat(|stat| stat.threads));

    let started = of_stat(|stat| stat.start_ticks).zip(boot_time());
    let started = started.map(|(start, boot)| boot + start / ticks);
    set("process_start_time_seconds", "The start time, as a Unix timestamp.", started);

    // Do not count the descriptor used for the listing.
    let open = fs::read_dir("/proc/self/fd").ok();
    let open = open.map(|open| open.count().saturating_sub(1) as f64);
    for name in ["process_open_fds", "os_fd_used"] {
        set(name, "Open file descriptors.", open);
    }

    let limit = |resource| Some(getrlimit(resource).current.unwrap_or(u64::MAX) as f64);
    for name in ["process_max_fds", "os_fd_limit"] {
        set(name, "The limit on open file descriptors.", limit(Resource::Nofile));
    }
    let help = "The limit on virtual memory, in bytes.";
    set("process_virtual_memory_max_bytes", help, limit(Resource::As));
}

/// The values from `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    cpu_ticks: u64,
    threads: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

fn parse_stat(text: &str) -> Option<Stat> {
    // The name is in parentheses and may contain anything. The state follows it, as field 3.
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    Some(Stat {
        cpu_ticks: field(14)? + field(15)?,
        threads: field(20)?,
        start_ticks: field(22)?,
        virtual_bytes: field(23)?,
        resident_pages: field(24)?,
    })
}

/// The boot time, as a Unix timestamp.
fn boot_time() -> Option<f64> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("btime "))?;
    line.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_after_any_process_name() {
        let text = "7 (a) b) c) S 1 7 7 0 -1 4194560 99 0 0 0 11 4 0 0 20 0 6 0 500 8192 3 \
                    18446744073709551615";
        let expected = Stat {
            cpu_ticks: 15,
            threads: 6,
            start_ticks: 500,
            virtual_bytes: 8192,
            resident_pages: 3,
        };
        assert_eq!(parse_stat(text), Some(expected));
        assert_eq!(parse_stat("7 (balsa) S 1"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_values_of_this_process_are_read() {
        let text = fs::read_to_string("/proc/self/stat").expect("the file can be read");
        let stat = parse_stat(&text).expect("parse /proc/self/stat");
        assert!(stat.threads >= 1 && stat.resident_pages > 0);
        assert!(boot_time().is_some_and(|boot| boot > 1e9));
    }
}
