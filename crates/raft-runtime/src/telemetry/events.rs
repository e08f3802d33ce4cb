//! The metrics that are recorded when something happens.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{Membership, NodeId, RoleName, StepDownReason};
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use metrics::{Counter, Histogram};

use super::Registry;

/// The metrics that count a replica's events and time the runs of its workers.
pub(crate) struct EventMetrics {
    registry: Arc<Registry>,
    roles: Mutex<Roles>,
    runs: [Histogram; Worker::ALL.len()],
    log_writes: Histogram,
    applies: Histogram,
    snapshot_writes: Histogram,
    leader_changes: Counter,
    step_downs: [Counter; StepDownReason::ALL.len()],
    promotions: Counter,
    read_rounds: Counter,
    snapshots_taken: Counter,
    snapshots_installed: Counter,
    snapshots_failed: Counter,
    disk_failures: Counter,
    ignored: Counter,
    rejected_peers: Counter,
}

/// The members' roles as last reported, kept to detect leader changes and promotions.
#[derive(Default)]
struct Roles {
    is_leader: bool,
    leader: Option<NodeId>,
    learners: BTreeSet<NodeId>,
}

impl EventMetrics {
    pub(crate) fn new(registry: Arc<Registry>) -> EventMetrics {
        let counter = |name, help| registry.counter(name, help, &[]);
        let seconds = |name, help| registry.seconds(name, help, &[]);

        EventMetrics {
            roles: Mutex::default(),
            runs: Worker::ALL.map(|worker| {
                let worker = ("worker", format!("{worker:?}").to_lowercase());
                let help = "The duration of one run of each worker.";
                registry.seconds("raft_worker_run_duration_seconds", help, &[worker])
            }),
            log_writes: seconds(
                "raft_log_write_duration_seconds",
                "The latency of writing a batch of entries to the log, including the fsync.",
            ),
            applies: seconds(
                "raft_apply_duration_seconds",
                "The latency of applying a batch of entries to the state.",
            ),
            snapshot_writes: seconds(
                "raft_snapshot_duration_seconds",
                "The latency of writing a snapshot.",
            ),
            leader_changes: counter("raft_leader_changes_total", "Leader changes seen."),
            step_downs: StepDownReason::ALL.map(|reason| {
                let help = "How often this member stepped down as leader, by reason.";
                let reason = ("reason", format!("{reason:?}"));
                registry.counter("raft_leader_step_downs_total", help, &[reason])
            }),
            promotions: counter(
                "raft_learner_promotions_total",
                "Learners promoted while this member was the leader.",
            ),
            read_rounds: counter(
                "raft_read_index_rounds_total",
                "ReadIndex heartbeat rounds started by this leader; reads share them.",
            ),
            snapshots_taken: counter("raft_snapshots_taken_total", "Snapshots taken locally."),
            snapshots_installed: counter(
                "raft_snapshots_installed_total",
                "Snapshots received from other members and installed.",
            ),
            snapshots_failed: counter(
                "raft_snapshots_failed_total",
                "Snapshots that could not be written.",
            ),
            disk_failures: counter(
                "raft_disk_failures_total",
                "Disk operations that failed and are retried.",
            ),
            ignored: counter(
                "raft_inputs_ignored_total",
                "Messages and reports that were stale or invalid.",
            ),
            rejected_peers: counter(
                "raft_peers_refused_total",
                "Peer connections rejected because the nodes do not belong together.",
            ),
            registry,
        }
    }

    #[warn(clippy::wildcard_enum_match_arm)]
    pub(crate) fn notice(&self, notice: &Notice) {
        match notice {
            Notice::RoleChanged { role, leader, .. } => self.count_leader_change(*role, *leader),
            Notice::SteppedDown { reason, .. } => self.step_downs[*reason as usize].increment(1),
            Notice::MembershipChanged { membership, .. } => self.count_promotions(membership),
            Notice::SnapshotOffered { .. }
            | Notice::SnapshotChunkStored
            | Notice::LeadersLearned(_)
            | Notice::TransferFailed { .. }
            | Notice::LogResumed { .. }
            | Notice::NeedsAnotherSnapshot(_)
            | Notice::SnapshotAborted(_) => {}
            Notice::RoundBegun(_) => self.read_rounds.increment(1),
            Notice::Ignored { .. } | Notice::RanApart { .. } => self.ignored.increment(1),
            Notice::PeerRejected { .. } => self.rejected_peers.increment(1),
            Notice::SnapshotTaken(_) => self.snapshots_taken.increment(1),
            Notice::SnapshotInstalled(_) => self.snapshots_installed.increment(1),
            Notice::SnapshotFailed(_) => {
                self.snapshots_failed.increment(1);
                self.disk_failures.increment(1);
            }
            Notice::Failed { .. }
            | Notice::StateFailed(_)
            | Notice::LogDamaged(_)
            | Notice::LogSuspended(_)
            | Notice::SnapshotDamaged(_) => self.disk_failures.increment(1),
            _ => {}
        }
    }

    pub(crate) fn round_trip(&self, peer: NodeId, took: Duration) {
        let help = "The round-trip time to a member.";
        let peer = ("peer", format!("{peer:x}"));
        self.registry.seconds("raft_peer_round_trip_seconds", help, &[peer]).record(took);
    }

    pub(crate) fn worker_ran(&self, worker: Worker, took: Duration) {
        self.runs[worker as usize].record(took);
        match worker {
            Worker::Log => self.log_writes.record(took),
            Worker::Apply => self.applies.record(took),
            Worker::Snapshot => self.snapshot_writes.record(took),
            Worker::Raft | Worker::Fetch => {}
        }
    }

    fn count_leader_change(&self, role: RoleName, leader: Option<NodeId>) {
        let mut roles = lock(&self.roles);
        if leader.is_some() && roles.leader != leader {
            self.leader_changes.increment(1);
        }
        roles.leader = leader;
        roles.is_leader = role == RoleName::Leader;
    }

    fn count_promotions(&self, membership: &Membership) {
        let mut roles = lock(&self.roles);
        if roles.is_leader {
            let promoted = roles.learners.iter().filter(|id| membership.voters.contains(id));
            self.promotions.increment(promoted.count() as u64);
        }
        roles.learners = membership.learners().collect();
    }
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{Index, Round, Term};

    use super::*;
    use crate::telemetry::tests::assert_line;

    #[test]
    fn only_a_different_leader_counts_as_a_change() {
        let metrics = EventMetrics::new(Arc::default());
        let one = Some(NodeId(1));
        let two = Some(NodeId(2));
        let role = RoleName::Follower;
        for leader in [None, one, one, None, one, two] {
            metrics.notice(&Notice::RoleChanged { role, term: Term(1), leader });
        }
        assert_line(&metrics.registry, "raft_leader_changes_total 3");
    }

    #[test]
    fn only_the_leader_counts_a_promotion() {
        let metrics = EventMetrics::new(Arc::default());
        for role in [RoleName::Follower, RoleName::Leader] {
            metrics.notice(&Notice::RoleChanged { role, term: Term(1), leader: None });
            let promoted = Membership::from_voters([NodeId(1), NodeId(2)]);
            let mut with_learner = promoted.clone();
            with_learner.voters.remove(&NodeId(2));
            for membership in [with_learner, promoted.clone(), promoted] {
                metrics.notice(&Notice::MembershipChanged { index: Index(1), membership });
            }
        }
        assert_line(&metrics.registry, "raft_learner_promotions_total 1");
    }

    #[test]
    fn the_reason_of_a_step_down_is_counted() {
        let metrics = EventMetrics::new(Arc::default());
        metrics.notice(&Notice::SteppedDown { reason: StepDownReason::QuorumLost, other: None });
        assert_line(&metrics.registry, "raft_leader_step_downs_total{reason=\"QuorumLost\"} 1");
        assert_line(&metrics.registry, "raft_leader_step_downs_total{reason=\"LaterTerm\"} 0");
    }

    #[test]
    fn rounds_of_reads_are_counted() {
        let metrics = EventMetrics::new(Arc::default());
        metrics.notice(&Notice::RoundBegun(Round(7)));
        metrics.notice(&Notice::RoundBegun(Round(8)));
        assert_line(&metrics.registry, "raft_read_index_rounds_total 2");
    }

    #[test]
    fn a_run_of_the_log_worker_counts_as_a_log_write() {
        let metrics = EventMetrics::new(Arc::default());
        metrics.worker_ran(Worker::Log, Duration::from_millis(3));
        metrics.worker_ran(Worker::Raft, Duration::from_millis(3));
        for line in [
            "raft_log_write_duration_seconds_bucket{le=\"0.002\"} 0",
            "raft_log_write_duration_seconds_bucket{le=\"0.004\"} 1",
            "raft_log_write_duration_seconds_count 1",
            "raft_apply_duration_seconds_count 0",
        ] {
            assert_line(&metrics.registry, line);
        }
    }
}
