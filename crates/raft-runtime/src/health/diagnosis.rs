//! Decides whether a member is degraded, why, and what that means for its clients
//! (docs/adr/0008-degraded-members.md). This module is pure.
//!
//! A member compares its own delays with those that the other voters report. If all members are
//! equally slow, none is degraded. Damage and a hung disk are reported regardless of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::{Fitness, Membership, NodeId};
use balsa_raft_net::{HealthReport, PeerError};

/// Measurements of the log's sync time are ignored once they are older than this.
///
/// The disk is measured only when the member writes. Without this limit, an idle member would stay
/// degraded after its disk has recovered.
const MAX_SYNC_AGE: Duration = Duration::from_secs(120);

/// Health reports, by the id of the member that sent them.
pub(crate) type Reports = BTreeMap<NodeId, HealthReport>;

/// A member's assessment of its own health, on which its probes, metrics, status and repairs are
/// all based. A delay is `None` if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Whether clients should use the member.
    pub condition: Condition,
    /// Why the member is degraded; empty if it is healthy.
    pub causes: Vec<Cause>,
    /// Whether the member knows that its writes do not commit: entries or writes have been waiting
    /// for five seconds and none has got through, or the files of its log are lost.
    pub is_stalled: bool,
    /// Whether the cluster can do without this member, because the other voters with intact data
    /// and a working disk form a quorum.
    pub is_dispensable: bool,
    /// The connection error for each peer that this member cannot dial, although it receives health
    /// reports from that peer.
    ///
    /// The member can still send to such a peer over a connection that the peer has opened
    /// (tunnelling), or over one that was opened before an address or certificate changed.
    pub dial_errors: BTreeMap<NodeId, PeerError>,
    /// How long a write to this member's log has typically taken in the last two minutes.
    pub sync_delay: Option<Duration>,
    /// The median `sync_delay` of the other voters.
    pub usual_sync_delay: Option<Duration>,
    /// The round-trip time within which this member reaches a majority of the voters.
    pub quorum_delay: Option<Duration>,
    /// The median `quorum_delay` of the other voters.
    pub usual_quorum_delay: Option<Duration>,
    /// How long this member's process has to wait for a CPU, measured by how late its timers fire.
    pub scheduling_delay: Option<Duration>,
}

/// Whether clients should use a member. The variants are ordered from best to worst, and the worst
/// that applies is reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The member should keep its clients, even if it is degraded.
    #[default]
    Serving,
    /// The member is damaged or its disk hangs, and the other members can serve without it.
    ///
    /// It still serves what it can. But its readiness probe fails, which keeps a rolling restart
    /// from taking down another member.
    Unfit(Cause),
    /// The member is a read replica that is cut off, or so far behind that a linearizable read
    /// times out. Clients that require a leader must move to another member.
    Lagging,
    /// The member cannot apply entries because its state is damaged, and another member is the
    /// leader.
    ///
    /// Writes and linearizable reads would have to wait for the repair, so all clients must move to
    /// another member.
    OutOfService,
}

/// Why a member is degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The member has found damage in its data.
    Damage,
    /// The member's disk is too full for more data.
    Space,
    /// A write to the member's log has been pending for five seconds.
    HungDisk,
    /// The member syncs its log much more slowly than the other voters.
    Disk,
    /// The member takes much longer than the other voters to reach a majority, because its process
    /// is starved of CPU time.
    Cpu,
    /// The member takes much longer than the other voters to reach a majority, and a lack of CPU
    /// time does not explain that.
    Network,
}

/// The input of a diagnosis.
#[derive(Debug, Default)]
pub(super) struct Symptoms<'a> {
    /// This member's own health report, as it is sent to the other members.
    pub own: HealthReport,
    /// The age of the oldest sample from which [`HealthReport::sync_delay`] was computed.
    pub sync_age: Duration,
    /// A high percentile of how late this member's timers fire.
    pub scheduling_delay: Option<Duration>,
    pub is_read_replica: bool,
    pub is_lagging: bool,
    pub is_out_of_service: bool,
    /// The latest report of each other connected voter, however old it is. Old reports are included
    /// because, if this member's link is slow, every report is old by the time it arrives.
    pub connected_voters: Vec<&'a HealthReport>,
    pub dial_errors: BTreeMap<NodeId, PeerError>,
}

/// Diagnoses a member from its own `symptoms`.
///
/// `current` holds the recent reports of the other members. They show whether the other voters can
/// form a healthy quorum without this member.
pub(super) fn diagnose(
    symptoms: Symptoms<'_>,
    membership: &Membership,
    current: &Reports,
) -> Diagnosis {
    let Symptoms { own, scheduling_delay, connected_voters: others, .. } = symptoms;
    let sync_delay = own.sync_delay.filter(|_| symptoms.sync_age <= MAX_SYNC_AGE);
    let usual_sync_delay = median(others.iter().filter_map(|other| other.sync_delay));
    let quorum_delay = own.quorum_delay;
    let usual_quorum_delay = median(others.iter().filter_map(|other| other.quorum_delay));

    // Tell a slow CPU from a slow network. A round trip waits for a CPU twice, at its start and at
    // its end. So if one wait takes at least a quarter of the round trip, the CPU explains at least
    // half of it. For example, a 30 ms scheduling delay explains a 100 ms round trip.
    let waits_for_cpu = scheduling_delay.map(|delay| delay.saturating_mul(4)) >= quorum_delay;
    let hears_late = is_much_longer(quorum_delay, usual_quorum_delay);
    let lacks_cpu = hears_late && waits_for_cpu;
    // Do not blame the disk for a lack of CPU time: a sync also seems slow if the process is not
    // scheduled promptly after the disk has finished.
    let cpu_explains_sync = lacks_cpu && !is_much_longer(sync_delay, scheduling_delay);

    let checks = [
        (Cause::Damage, own.is_damaged),
        (Cause::Space, own.is_low_on_disk),
        (Cause::HungDisk, own.has_hung_disk()),
        (Cause::Disk, is_much_longer(sync_delay, usual_sync_delay) && !cpu_explains_sync),
        (Cause::Cpu, lacks_cpu),
        // A read replica may be far from the voters on purpose.
        (Cause::Network, hears_late && !lacks_cpu && !symptoms.is_read_replica),
    ];

    // Report this member as unfit only if a quorum of other voters is better off. Otherwise a
    // failing probe would only take away what the cluster can still serve. For a hung disk, compare
    // the times of the pending syncs: if shared storage has stalled, the other members' disks are
    // about to count as hung too.
    let is_dispensable =
        membership.has_quorum(|id| current.get(&id).is_some_and(HealthReport::is_sound));
    let syncs_sooner = |id| {
        is_much_longer(Some(own.pending_sync), current.get(&id).map(|other| other.pending_sync))
    };
    let condition = if symptoms.is_out_of_service {
        Condition::OutOfService
    } else if symptoms.is_lagging {
        Condition::Lagging
    } else if own.is_damaged && is_dispensable {
        Condition::Unfit(Cause::Damage)
    } else if own.has_hung_disk() && membership.has_quorum(syncs_sooner) {
        Condition::Unfit(Cause::HungDisk)
    } else {
        Condition::Serving
    };

    Diagnosis {
        condition,
        causes: checks.into_iter().filter_map(|(cause, holds)| holds.then_some(cause)).collect(),
        is_stalled: own.is_stalled,
        is_dispensable,
        dial_errors: symptoms.dial_errors,
        sync_delay,
        usual_sync_delay,
        quorum_delay,
        usual_quorum_delay,
        scheduling_delay,
    }
}

/// Converts the voters' health reports into the input from which the Raft core chooses the best
/// leader.
pub(super) fn fitness(
    voters: &Reports,
    priority: impl Fn(NodeId) -> u32,
) -> BTreeMap<NodeId, Fitness> {
    let usual_sync_delay = median(voters.values().filter_map(|report| report.sync_delay));
    let fitness = |id, report: &HealthReport| Fitness {
        is_damaged: report.is_damaged,
        is_state_damaged: report.is_state_damaged,
        has_slow_disk: is_much_longer(report.sync_delay, usual_sync_delay),
        // Ignore a low disk on a leader that is already rejecting writes for lack of space. Its
        // disk has stopped filling, and the equally sized disks of the other voters are about as
        // full, so a leader transfer would not help.
        is_low_on_disk: report.is_low_on_disk && report.disk_pressure.is_none(),
        reached_voters: report.reached_voters,
        priority: priority(id),
        quorum_delay: report.quorum_delay,
    };
    voters.iter().map(|(id, report)| (*id, fitness(*id, report))).collect()
}

/// Returns the median. For an even number of delays, this is the shorter of the middle two.
fn median(delays: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut delays: Vec<_> = delays.collect();
    delays.sort();
    delays.get(delays.len().saturating_sub(1) / 2).copied()
}

/// Whether `delay` is over four times as long as `other`, and over 30 ms longer. False if either is
/// unknown.
fn is_much_longer(delay: Option<Duration>, other: Option<Duration>) -> bool {
    delay.zip(other).is_some_and(|(delay, other)| balsa_raft_core::is_much_longer(delay, other))
}

#[cfg(test)]
mod tests {
    use balsa_raft_net::DiskPressure;

    use super::*;

    fn millis(number: u64) -> Option<Duration> {
        Some(Duration::from_millis(number))
    }

    /// A report with these delays, in milliseconds.
    fn report(sync_ms: u64, quorum_ms: u64) -> HealthReport {
        let (sync_delay, quorum_delay) = (millis(sync_ms), millis(quorum_ms));
        HealthReport { sync_delay, quorum_delay, ..HealthReport::default() }
    }

    fn symptoms(own: HealthReport, scheduling_ms: u64) -> Symptoms<'static> {
        Symptoms { own, scheduling_delay: millis(scheduling_ms), ..Symptoms::default() }
    }

    /// Diagnoses the first of three voters, which hears these others.
    fn beside(symptoms: Symptoms<'_>, others: &[HealthReport]) -> Diagnosis {
        let current = (2..).map(NodeId).zip(others.iter().cloned()).collect();
        let symptoms = Symptoms { connected_voters: others.iter().collect(), ..symptoms };
        diagnose(symptoms, &Membership::from_voters([1, 2, 3].map(NodeId)), &current)
    }

    #[test]
    fn the_diagnosis_names_the_cause() {
        let full = HealthReport { is_low_on_disk: true, ..report(100, 1) };
        for (own, scheduling_ms, causes) in [
            (report(30, 30), 20, &[][..]),
            (report(100, 1), 1, &[Cause::Disk]),
            (report(1, 100), 1, &[Cause::Network]),
            (report(1, 100), 60, &[Cause::Cpu]),
            (report(80, 100), 60, &[Cause::Cpu]),
            (report(400, 100), 60, &[Cause::Disk, Cause::Cpu]),
            (report(100, 100), 1, &[Cause::Disk, Cause::Network]),
            (full, 1, &[Cause::Space, Cause::Disk]),
        ] {
            let found = beside(symptoms(own, scheduling_ms), &[report(1, 1), report(1, 1)]);
            assert_eq!(found.causes, causes, "{found:?}");
        }
    }

    #[test]
    fn a_member_is_slow_only_in_comparison_with_the_others() {
        let slow = || report(100, 100);
        for others in [&[][..], &[slow(), slow()], &[report(26, 26)], &[HealthReport::default()]] {
            let found = beside(symptoms(slow(), 1), others);
            assert_eq!(found.causes, [], "{others:?}");
        }

        // Two slow disks of three delay every write, so both must be named.
        let found = beside(symptoms(slow(), 1), &[slow(), report(2, 100)]);
        assert_eq!(found.causes, [Cause::Disk]);
        assert_eq!((found.sync_delay, found.usual_sync_delay), (millis(100), millis(2)));
    }

    #[test]
    fn the_disk_of_an_idle_member_is_not_judged() {
        let idle = Symptoms { sync_age: 2 * MAX_SYNC_AGE, ..symptoms(report(100, 1), 1) };
        let found = beside(idle, &[report(1, 1)]);
        assert_eq!((found.causes, found.sync_delay), (vec![], None));
    }

    #[test]
    fn damage_and_a_hung_disk_are_always_reported_but_fail_probes_only_beside_a_healthy_quorum() {
        let pending = |ms| HealthReport { pending_sync: Duration::from_millis(ms), ..report(1, 1) };
        let damaged = || HealthReport { is_damaged: true, ..report(1, 1) };
        for (own, others, cause, fails_probes) in [
            (pending(4900), &[pending(0), pending(0)][..], None, false),
            (pending(5000), &[pending(0), pending(800)], Some(Cause::HungDisk), true),
            (pending(5000), &[pending(0), pending(4700)], Some(Cause::HungDisk), false),
            (pending(5000), &[pending(0)], Some(Cause::HungDisk), false),
            (damaged(), &[pending(0), pending(0)], Some(Cause::Damage), true),
            (damaged(), &[pending(0), pending(5000)], Some(Cause::Damage), false),
            (damaged(), &[pending(0), damaged()], Some(Cause::Damage), false),
        ] {
            let found = beside(symptoms(own, 1), others);
            let condition =
                cause.filter(|_| fails_probes).map_or(Condition::Serving, Condition::Unfit);
            assert_eq!(found.causes, cause.as_slice(), "{others:?}");
            assert_eq!(found.condition, condition, "{others:?}");
        }
    }

    #[test]
    fn a_disk_is_unfit_for_a_leader_only_if_most_are_faster() {
        let is_first_slow = |slow_voters| {
            let sync_ms = |id| if id <= slow_voters { 100 } else { 1 };
            let voters = [1, 2, 3].map(|id| (NodeId(id), report(sync_ms(id), 1)));
            fitness(&voters.into(), |_| 0)[&NodeId(1)].has_slow_disk
        };
        assert_eq!([0, 1, 2, 3].map(is_first_slow), [false, true, false, false]);
    }

    #[test]
    fn a_leader_is_low_on_disk_only_while_the_writes_go_on() {
        let pressure = DiskPressure { voters: vec![NodeId(1), NodeId(2)] };
        for (disk_pressure, is_low) in [(None, true), (Some(pressure), false)] {
            let own = HealthReport { is_low_on_disk: true, disk_pressure, ..report(1, 1) };
            let fitness = fitness(&[(NodeId(1), own)].into(), |_| 0);
            assert_eq!(fitness[&NodeId(1)].is_low_on_disk, is_low);
        }
    }
}
