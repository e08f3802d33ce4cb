//! Metrics that are read from the node, its peers and its process at scrape time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use balsa_kv_service::server::Pools;
use balsa_kv_service::{
    Cause, Diagnosis, FormatVersions, LeaseCounts, MemoryLimit, NodeActivity, NodeStatus,
};
use balsa_kv_statemachine::Alarm;
use balsa_kv_statemachine::standby::StandbyState;
use balsa_kv_statemachine::watch::WatchCounts;
use balsa_panics::Scope;
use balsa_raft_core::{NodeId, RoleName};
use balsa_raft_net::PeerCounts;
use balsa_raft_net::tls::TlsStatus;
use rustix::process::{Resource, getrlimit};

use super::{ClientBytes, Registry};
use crate::clients::ClientRegistry;
use crate::service::standby::lag;

/// Sets the version gauges, which never change.
pub fn set_versions(registry: &Registry) {
    let api = ("server_version", crate::version::API_VERSION.to_owned());
    let help = "The etcd API version that is served.";
    registry.gauge("etcd_server_version", help, &[api]).set(1);
    let cluster = ("cluster_version", crate::version::CLUSTER_VERSION.to_owned());
    let help = "The etcd API version that all members serve.";
    registry.gauge("etcd_cluster_version", help, &[cluster]).set(1);
    let own = ("version", crate::version::BALSA_VERSION.to_owned());
    registry.gauge("balsa_build_info", "The running Balsa version.", &[own]).set(1);
}

/// Sets the format version gauges.
pub fn set_format_versions(registry: &Registry, versions: FormatVersions) {
    let set = |name, help, version| registry.gauge(name, help, &[]).set(version);
    let help = "The newest format version that this member supports.";
    set("balsa_member_format_version", help, versions.member);
    let help = "The newest format version that the cluster may use.";
    set("balsa_cluster_format_version", help, versions.cluster);
    let help = "The newest format version that was used. Older releases cannot run as members.";
    set("balsa_data_format_version", help, versions.data);
}

/// Sets the gauges that come from the node's status.
pub fn set_status(registry: &Registry, status: &NodeStatus) {
    let member = ("server_id", format!("{:x}", status.header.member));
    registry.gauge("etcd_server_id", "The id of this member.", &[member]).set(1);

    let set = |name, help, value: f64| registry.gauge(name, help, &[]).set(value);
    let flag = |name, help, value: bool| set(name, help, f64::from(value));
    let number = |name, help, value: u64| set(name, help, value as f64);

    let leads = status.role == RoleName::Leader;
    flag("etcd_server_has_leader", "1 if the leader is known.", status.leader.is_some());
    flag("etcd_server_is_leader", "1 if this member is the leader.", leads);
    flag("etcd_server_is_learner", "1 if this member is a learner.", status.is_learner());

    let help = "The commit index.";
    number("etcd_server_proposals_committed_total", help, status.commit.0);
    let help = "The applied index of this member.";
    number("etcd_server_proposals_applied_total", help, status.applied.0);
    let help = "Requests waiting for a response.";
    number("etcd_server_proposals_pending", help, status.waiting);
    number("balsa_raft_term", "The current term.", status.header.term.0);

    let help = "1 once this member has caught up after its start, and serves clients.";
    flag("balsa_ready", help, status.is_ready);
    if status.is_ready {
        let help = "The latest revision applied on this member. Absent until it is ready.";
        set("etcd_debugging_mvcc_current_revision", help, status.revision.0 as f64);
    }

    number("etcd_debugging_mvcc_keys_total", "The number of keys.", status.keys);
    set_leases(registry, &status.leases);
    set_watches(registry, &status.watches);
    set_diagnosis(registry, &status.diagnosis);

    let help = "The size of the state on disk, in bytes.";
    number("etcd_mvcc_db_total_size_in_bytes", help, status.db_bytes);
    let help = "The part of the state that is in use, in bytes.";
    number("etcd_mvcc_db_total_size_in_use_in_bytes", help, status.db_bytes_in_use);
    let help = "The maximum size of the state, in bytes: the quota, or the disk space.";
    number("etcd_server_quota_backend_bytes", help, max_state_bytes(status));
    let help = "Free bytes on the data disk; negative if unknown.";
    let free_bytes = status.free_bytes.map_or(-1.0, |bytes| bytes as f64);
    set("balsa_disk_free_bytes", help, free_bytes);

    for (name, limit) in [("disk", status.disk_limit), ("quota", status.quota_limit)] {
        let Some(limit) = limit else { continue };
        let labels = [("limit", name.to_owned())];
        let help = "The size of the data disk, or the quota, in bytes.";
        registry.gauge("balsa_space_limit_bytes", help, &labels).set(limit.total_bytes as f64);
        let help = "What remains of the disk or the quota until puts are rejected, in bytes.";
        let remaining = registry.gauge("balsa_space_remaining_bytes", help, &labels);
        remaining.set(limit.remaining_bytes as f64);
    }
}

/// Sets the gauges of a standby. They are all 0 in any other cluster.
pub fn set_standby(registry: &Registry, standby: Option<&StandbyState>) {
    let set = |name, help, value: f64| registry.gauge(name, help, &[]).set(value);
    set("balsa_standby", "1 while the cluster is a standby.", standby.is_some().into());

    let help = "How far the standby is behind its source; infinite before the first replay.";
    let seconds = |state| lag(state).map_or(f64::INFINITY, |lag| lag.as_secs_f64());
    set("balsa_standby_lag_seconds", help, standby.map_or(0.0, seconds));

    let help = "The last revision at which the standby's hash was equal to the source's.";
    let verified = standby.and_then(|state| state.verified);
    set("balsa_standby_verified_revision", help, verified.map_or(0.0, |it| it.revision.0 as f64));

    let help = "1 once the standby differs from its source, and has stopped replaying.";
    let has_diverged = standby.is_some_and(|state| state.divergence.is_some());
    set("balsa_standby_diverged", help, has_diverged.into());
}

/// Sets the counters of what the node has done since it started.
pub fn set_activity(registry: &Registry, activity: &NodeActivity) {
    let count = |name, help, value| registry.counter(name, help, &[]).absolute(value);

    let set = |name, help, value: f64| registry.gauge(name, help, &[]).set(value);
    let applied = activity.applied;

    count("etcd_mvcc_put_total", "Puts applied on this member.", applied.puts);
    count("etcd_mvcc_delete_total", "Deletions applied on this member.", applied.deletes);
    let help = "Transactions with more than one step applied on this member.";
    count("etcd_mvcc_txn_total", help, applied.txns);
    let help = "The size of the keys and values put on this member, in bytes.";
    set("etcd_debugging_mvcc_total_put_size_in_bytes", help, applied.put_bytes as f64);

    let help = "Old versions removed by compactions.";
    count("etcd_debugging_mvcc_db_compaction_keys_total", help, applied.removed_versions);
    let help = "The revision of the last compaction; -1 if there was none.";
    set("etcd_debugging_mvcc_compact_revision", help, activity.compact_revision.0 as f64);

    let help = "Linearizable reads that got no read index.";
    count("etcd_server_read_indexes_failed_total", help, activity.failed_read_indexes);
    let help = "Linearizable reads that waited more than 500 ms for a read index.";
    count("etcd_server_slow_read_indexes_total", help, activity.slow_read_indexes);
    let help = "1 while this member is defragmenting.";
    set("etcd_disk_defrag_inflight", help, activity.is_defragmenting.into());
}

/// Sets the gauges of the members and the connections to them. `known` collects every peer ever
/// seen, so that a removed member is reported as 0.
pub fn set_peers(
    registry: &Registry,
    own: NodeId,
    known: &mut BTreeSet<NodeId>,
    connections: &BTreeMap<NodeId, bool>,
) {
    let set = |name, help, peer: NodeId, value: bool| {
        let labels = [("Local", format!("{own:x}")), ("Remote", format!("{peer:x}"))];
        registry.gauge(name, help, &labels).set(u8::from(value));
    };

    let set_known =
        |peer, value| set("etcd_network_known_peers", "1 for each member.", peer, value);
    set_known(own, true);
    known.extend(connections.keys());

    for peer in known.iter() {
        set_known(*peer, connections.contains_key(peer));
        let help = "1 for each member to which this member is connected.";
        set("etcd_network_active_peers", help, *peer, connections.get(peer) == Some(&true));
    }
}

/// Sets the verdict on this member, and the delay that belongs to each cause.
fn set_diagnosis(registry: &Registry, diagnosis: &Diagnosis) {
    for (cause, name, delay) in [
        (Cause::Space, "space", None),
        (Cause::Disk, "disk", diagnosis.sync_delay),
        (Cause::Cpu, "cpu", diagnosis.scheduling_delay),
        (Cause::Network, "network", diagnosis.quorum_delay),
    ] {
        let labels = [("cause", name.to_owned())];
        let help = "1 while this member lacks space, or its disk, CPU or network is much slower \
                    than those of the others.";
        let is_sick = diagnosis.causes.contains(&cause);
        registry.gauge("balsa_member_sick", help, &labels).set(u8::from(is_sick));

        if cause != Cause::Space {
            let help = "How long this member takes to sync its log (disk), to be scheduled (cpu) \
                        and to hear from a majority (network); NaN if unknown.";
            let seconds = delay.map_or(f64::NAN, |delay| delay.as_secs_f64());
            registry.gauge("balsa_member_delay_seconds", help, &labels).set(seconds);
        }
    }
}

/// Sets the lease metrics. Grants and revocations are counted in the replicated state, so they are
/// equal on all members and survive restarts.
fn set_leases(registry: &Registry, leases: &LeaseCounts) {
    registry.gauge("balsa_leases", "The number of leases.", &[]).set(leases.existing as f64);
    let count = |name, help, value| registry.counter(name, help, &[]).absolute(value);
    let help = "Leases granted.";
    count("etcd_debugging_lease_granted_total", help, leases.granted);
    let help = "Leases that were revoked or have expired.";
    count("etcd_debugging_lease_revoked_total", help, leases.granted - leases.existing);
    let help = "Lease renewals while this member was the leader.";
    count("etcd_debugging_lease_renewed_total", help, leases.renewed);
    let help = "Leases that expired while this member was the leader.";
    count("etcd_debugging_server_lease_expired_total", help, leases.expired);
}

/// Sets the watch metrics.
fn set_watches(registry: &Registry, watches: &WatchCounts) {
    let set = |name, help, value: u64| registry.gauge(name, help, &[]).set(value as f64);
    set("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", watches.streams);
    set("etcd_debugging_mvcc_watcher_total", "Watches.", watches.watchers);
    let help = "Watches that have not caught up yet.";
    set("etcd_debugging_mvcc_slow_watcher_total", help, watches.behind);
    let help = "Watch events that clients have not read yet, in bytes.";
    set("balsa_watch_queued_bytes", help, watches.queued_bytes);
    let help = "Events delivered to watches.";
    registry.counter("etcd_debugging_mvcc_events_total", help, &[]).absolute(watches.events);
}

/// Sets the alarm gauges. `known` collects every alarm ever raised, so that a cleared alarm is
/// reported as 0.
pub fn set_alarms(registry: &Registry, known: &mut BTreeSet<Alarm>, raised: &[Alarm]) {
    known.extend(raised);
    for alarm in known.iter() {
        let labels =
            [("server_id", format!("{:x}", alarm.member)), ("alarm_type", alarm.kind.to_string())];
        let help = "1 for each raised alarm, by member and type.";
        let gauge = registry.gauge("etcd_debugging_server_alarms", help, &labels);
        gauge.set(u8::from(raised.contains(alarm)));
    }
}

/// Sets the TLS metrics of a port.
pub fn set_tls(registry: &Registry, port: &str, status: TlsStatus) {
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
pub fn set_clients(registry: &Registry, clients: &ClientRegistry) {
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
    count("etcd_server_slow_apply_total", help, clients.slow_applies.get());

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

/// Sets the metrics of the memory budget.
pub fn set_memory(registry: &Registry, limit: MemoryLimit, pools: &Pools) {
    let help = "The memory that the process may use, in bytes.";
    registry.gauge("balsa_memory_limit_bytes", help, &[]).set(limit.bytes() as f64);

    for (name, pool) in pools.memory() {
        let usage = pool.usage();
        let labels = [("pool", name.to_owned())];
        let set = |name, help, value: u64| registry.gauge(name, help, &labels).set(value as f64);
        let help = "The most that each pool of the memory budget can hold, with loans, in bytes.";
        set("balsa_memory_capacity_bytes", help, usage.capacity);
        set("balsa_memory_used_bytes", "What clients hold of each pool, in bytes.", usage.used);
        set("balsa_memory_waiting_requests", "Requests that wait for each pool.", usage.waiting);
    }
}

/// Sets the client traffic counters.
pub fn set_client_bytes(registry: &Registry, bytes: &ClientBytes) {
    let set = |name, help, value| registry.counter(name, help, &[]).absolute(value);
    let (received, sent) = bytes.read();
    let help = "Bytes received from clients over gRPC.";
    set("etcd_network_client_grpc_received_bytes_total", help, received);
    let help = "Bytes sent to clients over gRPC.";
    set("etcd_network_client_grpc_sent_bytes_total", help, sent);
}

/// The maximum size of the state, in bytes: the quota, or else the available disk space. etcd's
/// alerts compare the size and its growth with this value, so they fire before puts are rejected.
fn max_state_bytes(status: &NodeStatus) -> u64 {
    let disk = status.disk_limit.map(|disk| status.db_bytes.saturating_add(disk.remaining_bytes));
    status.quota_bytes.or(disk).unwrap_or(u64::MAX)
}

/// Sets the traffic counters of each peer, creating them when the peer is first seen.
pub fn set_peer_counters(
    registry: &Registry,
    counts: &BTreeMap<NodeId, PeerCounts>,
    connections_broken: u64,
) {
    let help = "Connections to the peer port that broke or carried no valid call.";
    registry.counter("balsa_peer_connections_broken_total", help, &[]).absolute(connections_broken);

    for (peer, counts) in counts {
        let peer = format!("{peer:x}");
        let to = |name, help, value| {
            registry.counter(name, help, &[("To", peer.clone())]).absolute(value);
        };
        let from = |name, help, value| {
            registry.counter(name, help, &[("From", peer.clone())]).absolute(value);
        };

        to("etcd_network_peer_sent_bytes_total", "Bytes sent to a member.", counts.bytes_sent);
        to("balsa_peer_sent_frames_total", "Frames sent to a member.", counts.frames_sent);
        to(
            "etcd_network_peer_sent_failures_total",
            "Frames for a member that were dropped.",
            counts.frames_dropped + counts.frames_too_large,
        );
        to(
            "etcd_network_disconnected_peers_total",
            "Connections to a member that broke.",
            counts.lanes_broken,
        );
        to("balsa_peer_dials_failed_total", "Failed connection attempts.", counts.dials_failed);

        from(
            "etcd_network_peer_received_bytes_total",
            "Bytes received from a member.",
            counts.bytes_received,
        );
        from(
            "balsa_peer_streams_refused_total",
            "Streams from a member that were closed because of invalid data.",
            counts.streams_rejected,
        );
        from(
            "balsa_peer_messages_damaged_total",
            "Messages from a member with a wrong checksum; 0 if the sender is unknown.",
            counts.messages_damaged,
        );
        from(
            "balsa_peer_received_frames_total",
            "Frames received from a member.",
            counts.frames_received,
        );
    }
}

/// Records a round-trip time to a peer.
pub fn record_round_trip(registry: &Registry, peer: NodeId, took: Duration) {
    let help = "The round-trip time to a member.";
    let to = ("To", format!("{peer:x}"));
    registry.seconds("etcd_network_peer_round_trip_time_seconds", help, &[to]).record(took);
}

/// Sets the process gauges. A gauge keeps its last value if the system does not report one. Most
/// come from `/proc`, which only Linux has.
pub fn set_process(registry: &Registry) {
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
    fn each_peer_has_its_counters() {
        let registry = Registry::new();
        let counts = PeerCounts { bytes_sent: 5, bytes_received: 6, ..PeerCounts::default() };
        set_peer_counters(&registry, &BTreeMap::from([(NodeId(0x2a), counts)]), 7);
        let counts = PeerCounts { bytes_sent: 9, ..counts };
        set_peer_counters(&registry, &BTreeMap::from([(NodeId(0x2a), counts)]), 7);
        let text = registry.render();
        for line in [
            "balsa_peer_connections_broken_total 7",
            "etcd_network_peer_sent_bytes_total{To=\"2a\"} 9",
            "etcd_network_peer_received_bytes_total{From=\"2a\"} 6",
        ] {
            assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
        }
    }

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
