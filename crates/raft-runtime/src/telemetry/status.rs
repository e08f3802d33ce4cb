//! The metrics that are sampled from the status of a node and of its transport.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{NodeId, PendingWork, Raft, RoleName};
use balsa_raft_net::PeerCounts;

use super::Registry;
use crate::health::{Cause, Condition, Diagnosis};
use crate::replica::ReplicaHandle;

/// How often the status is sampled while the leadership does not change.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

const READY_HELP: &str = "1 once this member has caught up after its start, and serves clients.";

/// The metrics that are sampled from the node's status, with the state that is kept between
/// samples.
pub(crate) struct StatusMetrics {
    pub registry: Arc<Registry>,
    /// What earlier samples have seen, such as the ids of members. The lock is held for a whole
    /// sample, so that older measurements never replace newer ones.
    earlier: Mutex<EarlierSamples>,
}

#[derive(Default)]
struct EarlierSamples {
    /// Every member that this node has ever seen. Removed members are kept, so that their gauges
    /// are set to 0.
    members: BTreeSet<NodeId>,
    has_ended: bool,
}

impl StatusMetrics {
    pub(crate) fn new(registry: Arc<Registry>) -> StatusMetrics {
        StatusMetrics { registry, earlier: Mutex::default() }
    }

    /// Resets the leadership and readiness gauges when the node ends, so that it is not still
    /// reported as a leader.
    pub(crate) fn ended(&self) {
        let mut earlier = lock(&self.earlier);
        earlier.has_ended = true;
        set_leadership(&self.registry, false, false);
        self.registry.gauge("raft_ready", READY_HELP, &[]).set(0);
    }

    pub(crate) fn sample<R: Send + 'static>(&self, node: &ReplicaHandle<R>) {
        let registry = &*self.registry;
        let mut earlier = lock(&self.earlier);
        let diagnosis = node.diagnosis();
        let status = node.status();
        if !earlier.has_ended {
            set_leadership(registry, status.leader.is_some(), status.role == RoleName::Leader);
        }

        let set = |name, help, value: u64| registry.gauge(name, help, &[]).set(value as f64);
        let is_learner = status.role == RoleName::Learner;
        set("raft_is_learner", "1 if this member is a learner.", is_learner.into());
        set(
            "raft_is_read_replica",
            "1 if this member is a read replica.",
            node.is_read_replica().into(),
        );
        let help = "1 if this member is a read replica that is cut off or far behind.";
        set("raft_read_replica_lagging", help, (diagnosis.condition == Condition::Lagging).into());
        set("raft_ready", READY_HELP, (node.check_ready().is_ok() && !node.has_ended()).into());
        set("raft_term", "The current term.", status.hard_state.term.0);
        set("raft_commit_index", "The commit index.", status.commit.0);
        set("raft_applied_index", "The applied index of this member.", status.applied.0);
        let help = "Requests waiting for a response.";
        set("raft_pending_requests", help, node.workers.pending_calls());
        let help =
            "When this member last repaired damage, in seconds since the Unix epoch; 0 if never.";
        set("raft_last_repair_timestamp_seconds", help, node.observer.damage.repaired_at_s());
        set_diagnosis(registry, &diagnosis);
        set_pending_work(registry, node.workers.with_core(Raft::pending_work));

        let members = &status.membership.members;
        let peers = members.keys().filter(|id| node.connects_to(**id, &status.membership));
        earlier.members.extend(peers.chain([&node.member]));
        for &peer in &earlier.members {
            let labels = [("peer", format!("{peer:x}"))];
            let set = |name, help, value| registry.gauge(name, help, &labels).set(u8::from(value));
            let is_known = peer == node.member || members.contains_key(&peer);
            set("raft_peer_known", "1 for each member.", is_known);
            if peer != node.member {
                let help = "1 for each member to which this member is connected.";
                set("raft_peer_connected", help, is_known && node.handshake(peer).is_some());
                let help = "1 for each peer that can reach this member, but cannot be dialed.";
                set("raft_peer_dials_failing", help, diagnosis.dial_errors.contains_key(&peer));
            }
        }

        // Drop the series of evicted read replicas. A replica joins with a new id each time, so the
        // series would otherwise pile up.
        let evicted = &status.membership.evicted;
        earlier.members.retain(|id| !evicted.contains(id));
        registry.remove("peer", |id| {
            u64::from_str_radix(id, 16).is_ok_and(|id| evicted.contains(&NodeId(id)))
        });

        let stats = node.peers.transport().stats();
        let help = "Connections to the peer port that broke or carried no valid call.";
        let broken = registry.counter("raft_peer_connections_broken_total", help, &[]);
        broken.absolute(stats.connections_broken);
        for (peer, counts) in stats.peers.iter().filter(|(peer, _)| !evicted.contains(peer)) {
            set_peer_counts(registry, *peer, counts);
        }
    }
}

/// Samples the node's status once per second and on every leadership change, so that the recorder's
/// values stay current.
pub(crate) async fn sample_regularly<R: Send + 'static>(node: Arc<ReplicaHandle<R>>) {
    let mut leadership = node.leadership();
    loop {
        node.sample_metrics();
        tokio::select! {
            biased;
            Ok(()) = leadership.changed() => {}
            () = node.sleep(SAMPLE_INTERVAL) => {}
        }
    }
}

fn set_leadership(registry: &Registry, has_leader: bool, is_leader: bool) {
    let set = |name, help, value| registry.gauge(name, help, &[]).set(u8::from(value));
    set("raft_has_leader", "1 if the leader is known.", has_leader);
    set("raft_is_leader", "1 if this member is the leader.", is_leader);
}

/// Sets the gauges for each cause of degradation: whether the cause applies to this member, and the
/// measured delay if the cause has one.
fn set_diagnosis(registry: &Registry, diagnosis: &Diagnosis) {
    for (cause, name, delay) in [
        (Cause::Damage, "damage", None),
        (Cause::Space, "space", None),
        (Cause::HungDisk, "hung_disk", None),
        (Cause::Disk, "disk", diagnosis.sync_delay),
        (Cause::Cpu, "cpu", diagnosis.scheduling_delay),
        (Cause::Network, "network", diagnosis.quorum_delay),
    ] {
        let labels = [("cause", name.to_owned())];
        let help = "1 while this member is damaged or lacks space, its disk hangs, or its disk, CPU \
                    or network is much slower than those of the others.";
        let is_degraded = diagnosis.causes.contains(&cause);
        registry.gauge("raft_member_degraded", help, &labels).set(u8::from(is_degraded));

        if !matches!(cause, Cause::Damage | Cause::Space | Cause::HungDisk) {
            let help = "How long this member takes to sync its log (disk), to be scheduled (cpu) \
                        and to hear from a majority (network); NaN if unknown.";
            let seconds = delay.map_or(f64::NAN, |delay| delay.as_secs_f64());
            registry.gauge("raft_member_delay_seconds", help, &labels).set(seconds);
        }
    }
}

fn set_pending_work(registry: &Registry, PendingWork { sync, apply, delivery }: PendingWork) {
    let help = "The age of the oldest unsynced write (sync), unapplied batch (apply), and message of \
                a leader that no majority has received (delivery).";
    for (stage, age) in [("sync", sync), ("apply", apply), ("delivery", delivery)] {
        let labels = [("stage", stage.to_owned())];
        registry.gauge("raft_pending_work_seconds", help, &labels).set(age.as_secs_f64());
    }
}

fn set_peer_counts(registry: &Registry, peer: NodeId, counts: &PeerCounts) {
    let labels = [("peer", format!("{peer:x}"))];
    let count = |name, help, total| registry.counter(name, help, &labels).absolute(total);

    count("raft_peer_sent_bytes_total", "Bytes sent to a member.", counts.bytes_sent);
    count("raft_peer_sent_frames_total", "Frames sent to a member.", counts.frames_sent);
    let help = "Frames for a member that were dropped.";
    count("raft_peer_dropped_frames_total", help, counts.frames_dropped + counts.frames_too_large);
    let help = "Connections to a member that broke.";
    count("raft_peer_disconnects_total", help, counts.lanes_broken);
    count("raft_peer_dials_failed_total", "Failed connection attempts.", counts.dials_failed);

    let help = "Bytes received from a member.";
    count("raft_peer_received_bytes_total", help, counts.bytes_received);
    let help = "Frames received from a member.";
    count("raft_peer_received_frames_total", help, counts.frames_received);
    let help = "Streams from a member that were closed because of invalid data.";
    count("raft_peer_streams_refused_total", help, counts.streams_rejected);
    let help = "Messages from a member with a wrong checksum; 0 if the sender is unknown.";
    count("raft_peer_messages_damaged_total", help, counts.messages_damaged);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::tests::assert_line;

    #[test]
    fn each_cause_has_a_verdict_and_a_delay() {
        let registry = Registry::default();
        let diagnosis = Diagnosis {
            causes: vec![Cause::Cpu],
            quorum_delay: Some(Duration::from_millis(100)),
            scheduling_delay: Some(Duration::from_millis(60)),
            ..Diagnosis::default()
        };
        set_diagnosis(&registry, &diagnosis);
        for line in [
            "raft_member_degraded{cause=\"cpu\"} 1",
            "raft_member_degraded{cause=\"network\"} 0",
            "raft_member_delay_seconds{cause=\"cpu\"} 0.06",
            "raft_member_delay_seconds{cause=\"network\"} 0.1",
            "raft_member_delay_seconds{cause=\"disk\"} NaN",
        ] {
            assert_line(&registry, line);
        }
    }

    #[test]
    fn each_peer_has_its_counters() {
        let registry = Registry::default();
        let counts = PeerCounts { bytes_sent: 5, bytes_received: 6, ..PeerCounts::default() };
        set_peer_counts(&registry, NodeId(0x2a), &counts);
        set_peer_counts(&registry, NodeId(0x2a), &PeerCounts { bytes_sent: 9, ..counts });
        assert_line(&registry, "raft_peer_sent_bytes_total{peer=\"2a\"} 9");
        assert_line(&registry, "raft_peer_received_bytes_total{peer=\"2a\"} 6");
    }
}
