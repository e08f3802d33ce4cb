//! The metrics that a `ReplicatedNode` has in addition to Raft's. The crate's front page lists them.

use metrics::{Counter, Gauge, Histogram};

/// The node's metrics. They report to the recorder that was installed when the node started.
pub(crate) struct Metrics {
    pub commands: Counter,
    pub failed_commands: Counter,
    pub retries: Counter,
    pub duplicates: Counter,
    pub write_seconds: Histogram,
    pub read_seconds: Histogram,
    pub replicas_diverged: Gauge,
    pub snapshot_invalid: Gauge,
    pub reply_table_bytes: Gauge,
}

impl Metrics {
    pub(crate) fn register(member: &str) -> Metrics {
        let labels = &[("member", member.to_owned())];
        let counter = |name: &'static str, help: &'static str| {
            metrics::describe_counter!(name, help);
            metrics::counter!(name, labels)
        };
        let gauge = |name: &'static str, help: &'static str| {
            metrics::describe_gauge!(name, help);
            metrics::gauge!(name, labels)
        };
        let histogram = |name: &'static str, help: &'static str| {
            metrics::describe_histogram!(name, help);
            metrics::histogram!(name, labels)
        };

        Metrics {
            commands: counter("raft_commands_total", "Commands written through this node."),
            failed_commands: counter("raft_commands_failed_total", "Commands whose write failed."),
            retries: counter("raft_write_retries_total", "Repeated attempts to write."),
            duplicates: counter("raft_write_duplicates_total", "Retries of applied writes."),
            write_seconds: histogram("raft_write_duration_seconds", "The latency of writes."),
            read_seconds: histogram("raft_read_duration_seconds", "The latency of reads."),
            replicas_diverged: gauge(
                "raft_replicas_diverged",
                "1 if a comparison found that replicas differ.",
            ),
            snapshot_invalid: gauge(
                "raft_snapshot_invalid",
                "1 while a snapshot would not restore the state.",
            ),
            reply_table_bytes: gauge("raft_reply_table_bytes", "The size of the reply table."),
        }
    }
}
