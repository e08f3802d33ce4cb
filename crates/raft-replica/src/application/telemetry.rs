//! The metrics of a node, through the `metrics` facade. The crate's front page lists them.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Index, RoleName};
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

use crate::error::NodeError;
use crate::workers::{Observer, Span};

/// Handles of the recorder that was installed when the node started.
pub struct Metrics {
    pub commands: Counter,
    pub failed_commands: Counter,
    pub retries: Counter,
    pub duplicates: Counter,
    pub write_seconds: Histogram,
    pub read_seconds: Histogram,
    pub replicas_diverged: Gauge,
    is_leader: Gauge,
    has_leader: Gauge,
    term: Gauge,
    applied_index: Gauge,
    reply_table_bytes: Gauge,
    snapshots_taken: Counter,
    snapshots_installed: Counter,
    snapshots_failed: Counter,
    log_seconds: Histogram,
    apply_seconds: Histogram,
    /// The user's observer, which receives all calls too.
    next: Arc<dyn Observer>,
}

impl Metrics {
    pub fn register(member: &str, next: Arc<dyn Observer>) -> Metrics {
        let labels = &[("member", member.to_owned())];
        Metrics {
            commands: counter!("raft_commands_total", labels),
            failed_commands: counter!("raft_commands_failed_total", labels),
            retries: counter!("raft_write_retries_total", labels),
            duplicates: counter!("raft_write_duplicates_total", labels),
            write_seconds: histogram!("raft_write_duration_seconds", labels),
            read_seconds: histogram!("raft_read_duration_seconds", labels),
            replicas_diverged: gauge!("raft_replicas_diverged", labels),
            is_leader: gauge!("raft_is_leader", labels),
            has_leader: gauge!("raft_has_leader", labels),
            term: gauge!("raft_term", labels),
            applied_index: gauge!("raft_applied_index", labels),
            reply_table_bytes: gauge!("raft_reply_table_bytes", labels),
            snapshots_taken: counter!("raft_snapshots_taken_total", labels),
            snapshots_installed: counter!("raft_snapshots_installed_total", labels),
            snapshots_failed: counter!("raft_snapshots_failed_total", labels),
            log_seconds: histogram!("raft_log_write_duration_seconds", labels),
            apply_seconds: histogram!("raft_apply_duration_seconds", labels),
            next,
        }
    }

    pub fn applied(&self, index: Index, table_bytes: u64) {
        self.applied_index.set(index.0 as f64);
        self.reply_table_bytes.set(table_bytes as f64);
    }

    /// A node that has ended must not be reported as a leader.
    pub fn ended(&self) {
        self.is_leader.set(0);
        self.has_leader.set(0);
    }
}

impl Observer for Metrics {
    fn notice(&self, notice: &Notice) {
        match notice {
            Notice::RoleChanged { role, term, leader } => {
                self.is_leader.set(u8::from(*role == RoleName::Leader));
                self.has_leader.set(u8::from(leader.is_some()));
                self.term.set(term.0 as f64);
            }
            Notice::SnapshotTaken(_) => self.snapshots_taken.increment(1),
            Notice::SnapshotInstalled(_) => self.snapshots_installed.increment(1),
            Notice::SnapshotFailed(_) => self.snapshots_failed.increment(1),
            _ => {}
        }
        self.next.notice(notice);
    }

    fn worker_ran(&self, worker: Worker, took: Duration) {
        match worker {
            Worker::Log => self.log_seconds.record(took),
            Worker::Apply => self.apply_seconds.record(took),
            Worker::Raft | Worker::Fetch | Worker::Snapshot => {}
        }
        self.next.worker_ran(worker, took);
    }

    fn ended(&self, error: Option<&NodeError>) {
        self.next.ended(error);
    }

    fn wants_spans(&self) -> bool {
        self.next.wants_spans()
    }

    fn span(&self, span: &Span) {
        self.next.span(span);
    }
}
