//! The metrics that a `ReplicatedNode` has in addition to Raft's. The crate's front page lists them.

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Handles of the recorder that was installed when the node started.
pub(crate) struct Metrics {
    pub commands: Counter,
    pub failed_commands: Counter,
    pub retries: Counter,
    pub duplicates: Counter,
    pub write_seconds: Histogram,
    pub read_seconds: Histogram,
    pub replicas_diverged: Gauge,
    pub reply_table_bytes: Gauge,
}

impl Metrics {
    pub(crate) fn register(member: &str) -> Metrics {
        let labels = &[("member", member.to_owned())];
        Metrics {
            commands: counter!("raft_commands_total", labels),
            failed_commands: counter!("raft_commands_failed_total", labels),
            retries: counter!("raft_write_retries_total", labels),
            duplicates: counter!("raft_write_duplicates_total", labels),
            write_seconds: histogram!("raft_write_duration_seconds", labels),
            read_seconds: histogram!("raft_read_duration_seconds", labels),
            replicas_diverged: gauge!("raft_replicas_diverged", labels),
            reply_table_bytes: gauge!("raft_reply_table_bytes", labels),
        }
    }
}
