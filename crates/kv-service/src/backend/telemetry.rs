//! The metrics of the store. A metric that also exists in etcd has the same name as in etcd.
//!
//! They are sampled into the node's [registry](balsa_raft_runtime::telemetry), which also holds the
//! Raft metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use balsa_kv_statemachine::Alarm;
use balsa_kv_statemachine::watch::WatchCounts;
use balsa_memory_budget::Pools;
use balsa_panics::lock;
use balsa_raft_runtime::telemetry::Registry;

use super::{Backend, FormatVersions, LeaseCounts, NodeActivity, NodeStatus};
use crate::memory::MemoryLimit;

/// How often the metrics are sampled for the embedding program's metrics recorder.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

impl Backend {
    /// Samples the store now, so that the node's registry has current values. This may wait for the
    /// disk.
    pub fn sample_metrics(&self) {
        let registry = self.inner.replica.metrics();
        // Hold this lock for the whole sample, so that a concurrent, older sample cannot overwrite
        // newer values.
        let mut known_alarms = lock(&self.inner.known_alarms);

        let status = self.maintenance().status();
        set_status(registry, &status);
        set_alarms(registry, &mut known_alarms, &status.alarms);
        set_activity(registry, &self.maintenance().activity());
        set_memory(registry, self.memory_limit(), self.pools());

        let help = "The auth revision, which increases with every change to users or roles.";
        let revision = registry.gauge("etcd_debugging_auth_revision", help, &[]);
        revision.set(self.auth().status().revision as f64);

        match self.cluster().format_versions() {
            Ok(versions) => set_format_versions(registry, versions),
            Err(error) => tracing::warn!(%error, "failed to read the format versions"),
        }
    }

    /// Samples the metrics periodically for the embedding program's metrics recorder, until the
    /// node stops.
    pub(crate) async fn sample_metrics_regularly(self) {
        while !self.inner.replica.has_ended() {
            let backend = self.clone();
            // An error means that the runtime is gone.
            let _ = self.inner.runtime.spawn_blocking(move || backend.sample_metrics()).await;
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Sets the gauges that come from the node's status.
fn set_status(registry: &Registry, status: &NodeStatus) {
    let member = ("server_id", format!("{:x}", status.header.member));
    registry.gauge("etcd_server_id", "The id of this member.", &[member]).set(1);

    let set = |name, help, value: f64| registry.gauge(name, help, &[]).set(value);
    let number = |name, help, value: u64| set(name, help, value as f64);

    if status.is_ready {
        let help = "The latest revision applied on this member. Absent until it is ready.";
        set("etcd_debugging_mvcc_current_revision", help, status.revision.0 as f64);
    }

    number("etcd_debugging_mvcc_keys_total", "The number of keys.", status.keys);
    set_leases(registry, &status.leases);
    set_watches(registry, &status.watches);

    let help = "The size of the state's files and write buffers, in bytes.";
    number("balsa_state_disk_bytes", help, status.disk_bytes);
    let help = "The logical size of the state plus what defragmenting would free, in bytes.";
    number("etcd_mvcc_db_total_size_in_bytes", help, status.db_bytes);
    let help = "The logical size of the state, which the quota counts, in bytes.";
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

/// The maximum size of the state, in bytes: the quota if there is one, and otherwise the available
/// disk space.
///
/// etcd's standard alerts compare the size of the database with this value. They therefore fire
/// before puts are rejected, even without a quota.
fn max_state_bytes(status: &NodeStatus) -> u64 {
    let disk = status.disk_limit.map(|disk| status.db_bytes.saturating_add(disk.remaining_bytes));
    status.quota_bytes.or(disk).unwrap_or(u64::MAX)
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
fn set_alarms(registry: &Registry, known: &mut BTreeSet<Alarm>, raised: &[Alarm]) {
    known.extend(raised);
    for alarm in known.iter() {
        let labels =
            [("server_id", format!("{:x}", alarm.member)), ("alarm_type", alarm.kind.to_string())];
        let help = "1 for each raised alarm, by member and type.";
        let gauge = registry.gauge("etcd_debugging_server_alarms", help, &labels);
        gauge.set(u8::from(raised.contains(alarm)));
    }
}

/// Sets the counters of what the node has done since it started.
fn set_activity(registry: &Registry, activity: &NodeActivity) {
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

/// Sets the metrics of the memory budget.
fn set_memory(registry: &Registry, limit: MemoryLimit, pools: &Pools) {
    let help = "The memory that the process may use, in bytes.";
    registry.gauge("balsa_memory_limit_bytes", help, &[]).set(limit.bytes() as f64);

    for (name, pool) in pools.memory() {
        let usage = pool.usage();
        let labels = [("pool", name.to_owned())];
        let set = |name, help, value: u64| registry.gauge(name, help, &labels).set(value as f64);
        let help = "The capacity of each memory pool, including what it may borrow, in bytes.";
        set("balsa_memory_capacity_bytes", help, usage.capacity);
        set("balsa_memory_used_bytes", "The memory in use in each pool, in bytes.", usage.used);
        set("balsa_memory_waiting_requests", "Requests that wait for each pool.", usage.waiting);
    }
}

/// Sets the format version gauges.
fn set_format_versions(registry: &Registry, versions: FormatVersions) {
    let set = |name, help, version| registry.gauge(name, help, &[]).set(version);
    let help = "The newest format version that this member supports.";
    set("balsa_member_format_version", help, versions.member);
    let help = "The newest format version that the cluster may use.";
    set("balsa_cluster_format_version", help, versions.cluster);
    let help = "The newest format version that was used. Older releases cannot run as members.";
    set("balsa_data_format_version", help, versions.data);
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::{AlarmKind, Revision};
    use balsa_raft_core::{Index, NodeId, RoleName, Term};

    use super::*;
    use crate::{Diagnosis, Header, SpaceLimit};

    fn render(registry: &Registry) -> String {
        registry.gather().iter().map(ToString::to_string).collect()
    }

    #[track_caller]
    fn assert_line(text: &str, line: &str) {
        assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
    }

    fn status() -> NodeStatus {
        NodeStatus {
            header: Header { cluster: 1, member: NodeId(0x2a), term: Term(3) },
            role: RoleName::Follower,
            leader: None,
            commit: Index(40),
            applied: Index(39),
            is_ready: true,
            revision: Revision(5),
            disk_bytes: 400,
            db_bytes: 600,
            db_bytes_in_use: 500,
            lacks_space_for_snapshot: false,
            keys: 7,
            quota_bytes: Some(9),
            free_bytes: Some(10),
            disk_limit: Some(SpaceLimit { total_bytes: 700, remaining_bytes: 6 }),
            quota_limit: Some(SpaceLimit { total_bytes: 9, remaining_bytes: 0 }),
            diagnosis: Diagnosis::default(),
            alarms: Vec::new(),
            waiting: 8,
            leases: LeaseCounts { existing: 3, granted: 5, renewed: 6, expired: 1 },
            watches: WatchCounts { watchers: 4, ..WatchCounts::default() },
        }
    }

    #[test]
    fn the_status_has_the_metric_names_of_etcd() {
        let registry = Registry::default();
        set_status(&registry, &status());
        let text = render(&registry);
        for line in [
            "etcd_server_id{server_id=\"2a\"} 1",
            "etcd_mvcc_db_total_size_in_bytes 600",
            "etcd_debugging_mvcc_keys_total 7",
            "etcd_server_quota_backend_bytes 9",
            "balsa_disk_free_bytes 10",
            "balsa_space_limit_bytes{limit=\"disk\"} 700",
            "balsa_space_remaining_bytes{limit=\"disk\"} 6",
            "balsa_space_remaining_bytes{limit=\"quota\"} 0",
            "balsa_leases 3",
            "etcd_debugging_mvcc_watcher_total 4",
            "etcd_debugging_lease_granted_total 5",
            "etcd_debugging_lease_revoked_total 2",
            "etcd_debugging_lease_renewed_total 6",
            "etcd_debugging_server_lease_expired_total 1",
        ] {
            assert_line(&text, line);
        }
    }

    #[test]
    fn a_cleared_alarm_is_reported_as_0() {
        let registry = Registry::default();
        let mut known = BTreeSet::new();
        let series = "etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"2b\"}";

        let alarm = Alarm { kind: AlarmKind::NO_SPACE, member: NodeId(0x2b) };
        set_alarms(&registry, &mut known, &[alarm]);
        assert_line(&render(&registry), &format!("{series} 1"));

        set_alarms(&registry, &mut known, &[]);
        assert_line(&render(&registry), &format!("{series} 0"));
    }

    #[test]
    fn without_a_quota_the_disk_limits_the_state() {
        let registry = Registry::default();
        let quota_metric = |quota_bytes, remaining: Option<u64>| {
            let limit = |remaining_bytes| SpaceLimit { total_bytes: 700, remaining_bytes };
            let disk_limit = remaining.map(limit);
            set_status(&registry, &NodeStatus { quota_bytes, disk_limit, ..status() });
            let text = render(&registry);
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
}
