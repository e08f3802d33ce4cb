//! Raft's metrics and spans, which every node reports through the facades [`metrics`] and
//! [`tracing`].
//!
//! # Metrics
//!
//! ```text
//!   events of the workers ─────────┐              ┌──▶ the program's recorder, if there is one
//!                                  ├─▶ Registry ──┤
//!   the status, once per second ───┘              └──▶ Registry::gather, for a server's /metrics
//! ```
//!
//! The facade has one recorder per process. That recorder belongs to the program, and a library
//! cannot read values back from it. Each node therefore also keeps its own values in a
//! [`Registry`].
//!
//! Install the recorder before the node starts. Every metric has the label `member`, with the node's
//! name. The label `peer` is a member's id in hexadecimal.
//!
//! | Metric | Meaning |
//! |---|---|
//! | `raft_has_leader`, `raft_is_leader`, `raft_is_learner`, `raft_is_read_replica`, `raft_read_replica_lagging`, `raft_ready`, `raft_term` | the node's status |
//! | `raft_commit_index`, `raft_applied_index`, `raft_pending_requests` | its progress |
//! | `raft_leader_changes_total`, `raft_leader_step_downs_total`, `raft_learner_promotions_total` | changes of roles |
//! | `raft_read_index_rounds_total` | heartbeat rounds for linearizable reads |
//! | `raft_log_write_duration_seconds`, `raft_apply_duration_seconds`, `raft_snapshot_duration_seconds` | time to write and fsync the log, to apply a batch, and to write a snapshot |
//! | `raft_worker_run_duration_seconds` | time for one run of each `worker` |
//! | `raft_snapshots_taken_total`, `raft_snapshots_installed_total` | own and received snapshots |
//! | `raft_snapshots_failed_total` | snapshots that could not be written; the log grows until one succeeds |
//! | `raft_disk_failures_total` | all disk operations that failed and are retried |
//! | `raft_pending_work_seconds` | the [age of unfinished work](balsa_raft_core::PendingWork), by `stage` |
//! | `raft_last_repair_timestamp_seconds` | when this member last repaired damage; 0 if never |
//! | `raft_member_degraded`, `raft_member_delay_seconds` | the [diagnosis](crate::ReplicaHandle::diagnosis), by `cause`; a delay is NaN while it is unknown |
//! | `raft_peer_known`, `raft_peer_connected`, `raft_peer_round_trip_seconds` | the members, by `peer` |
//! | `raft_peer_dials_failing` | 1 for each `peer` that can reach this member, but that this member cannot dial |
//! | `raft_peer_sent_bytes_total`, `raft_peer_sent_frames_total`, `raft_peer_received_bytes_total`, `raft_peer_received_frames_total` | the traffic, by `peer` |
//! | `raft_peer_dropped_frames_total`, `raft_peer_disconnects_total`, `raft_peer_dials_failed_total`, `raft_peer_streams_refused_total`, `raft_peer_messages_damaged_total` | network failures, by `peer` |
//! | `raft_inputs_ignored_total`, `raft_peers_refused_total`, `raft_peer_connections_broken_total` | stale or invalid input |
//!
//! A [simulated](crate::environment) node records events, but samples its status only when asked.
//!
//! # Logs and traces
//!
//! Install the subscriber before the node starts. The node's events are inside a [`MemberSpan`],
//! which names the member.
//!
//! If the subscriber has a `tracing-opentelemetry` layer, a request that is made inside a sampled
//! span joins its [`Trace`]. Each member then adds a span for each step of the request: `forward`,
//! `proposal`, `sync`, `commit` and `apply` for a write, and otherwise `read index`, `change` or
//! `failed`. These spans have the target [`STEP_TARGET`] and the attribute `member`.

mod events;
mod member;
mod registry;
mod spans;
mod status;

pub(crate) use events::EventMetrics;
pub use member::{MemberGuard, MemberSpan};
pub use registry::{Family, Kind, Registry, Series, doubling};
pub(crate) use spans::Span;
pub use spans::{CallPhases, STEP_TARGET, Trace};
pub(crate) use status::{StatusMetrics, sample_regularly};

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn render(registry: &Registry) -> String {
        registry.gather().iter().map(Family::to_string).collect()
    }

    #[track_caller]
    pub(super) fn assert_line(registry: &Registry, line: &str) {
        let text = render(registry);
        assert!(text.lines().any(|found| found == line), "{line:?} is not in\n{text}");
    }
}
