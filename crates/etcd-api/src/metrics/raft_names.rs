//! Renames [Raft's metrics](balsa_raft_runtime::telemetry) for `/metrics`. A metric that etcd also
//! has gets etcd's name.

use balsa_raft_core::NodeId;
use balsa_raft_runtime::telemetry::Family;

/// Renames a metric whose name starts with `raft_`. `own` is the id of this node.
///
/// The new name comes from the tables below. For a metric that is not in the tables, the prefix
/// `raft_` is replaced with `balsa_`.
pub(super) fn rename(family: &mut Family, own: NodeId) {
    let Some(name) = family.name.strip_prefix("raft_") else { return };
    if let Some((_, served)) = NAMES.iter().find(|(raft, _)| *raft == name) {
        family.name = served.to_string();
    } else if let Some((_, served, label)) = PEER_NAMES.iter().find(|(raft, ..)| *raft == name) {
        family.name = served.to_string();
        for series in &mut family.series {
            series.labels[0].0 = label;
            if *label == "Remote" {
                series.labels.insert(0, ("Local", format!("{own:x}")));
            }
        }
    } else {
        family.name = format!("balsa_{name}");
    }
}

/// Maps the name of a Raft metric, without the prefix `raft_`, to its name on `/metrics`.
const NAMES: &[(&str, &str)] = &[
    ("applied_index", "etcd_server_proposals_applied_total"),
    ("apply_duration_seconds", "etcd_disk_backend_commit_duration_seconds"),
    ("commit_index", "etcd_server_proposals_committed_total"),
    ("has_leader", "etcd_server_has_leader"),
    ("inputs_ignored_total", "balsa_raft_inputs_ignored_total"),
    ("is_leader", "etcd_server_is_leader"),
    ("is_learner", "etcd_server_is_learner"),
    ("leader_changes_total", "etcd_server_leader_changes_seen_total"),
    ("learner_promotions_total", "etcd_server_learner_promote_successes"),
    ("log_write_duration_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("pending_requests", "etcd_server_proposals_pending"),
    ("snapshot_duration_seconds", "etcd_debugging_snap_save_total_duration_seconds"),
    ("term", "balsa_raft_term"),
];

/// The Raft metrics whose only label is `peer`. Each row has the original name, the name on
/// `/metrics`, and the new name of the `peer` label.
const PEER_NAMES: &[(&str, &str, &str)] = &[
    ("peer_connected", "etcd_network_active_peers", "Remote"),
    ("peer_dials_failed_total", "balsa_peer_dials_failed_total", "To"),
    ("peer_disconnects_total", "etcd_network_disconnected_peers_total", "To"),
    ("peer_dropped_frames_total", "etcd_network_peer_sent_failures_total", "To"),
    ("peer_known", "etcd_network_known_peers", "Remote"),
    ("peer_messages_damaged_total", "balsa_peer_messages_damaged_total", "From"),
    ("peer_received_bytes_total", "etcd_network_peer_received_bytes_total", "From"),
    ("peer_received_frames_total", "balsa_peer_received_frames_total", "From"),
    ("peer_round_trip_seconds", "etcd_network_peer_round_trip_time_seconds", "To"),
    ("peer_sent_bytes_total", "etcd_network_peer_sent_bytes_total", "To"),
    ("peer_sent_frames_total", "balsa_peer_sent_frames_total", "To"),
    ("peer_streams_refused_total", "balsa_peer_streams_refused_total", "From"),
];
