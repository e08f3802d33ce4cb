//! Decides whether a member is degraded, why, and what that means for its clients
//! (docs/adr/0008-degraded-members.md). This module is pure.
//!
//! A member compares its own delays with those that the other voters report. If all members are
//! equally slow, none is degraded. Damage and a hung disk are reported regardless of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::{Fitness, Membership, NodeId};
use balsa_raft_net::{HealthReport, PeerError};

/// Only writes measure the disk. Older measurements are ignored, or an idle member would stay
/// degraded after its disk has recovered.
const MAX_SYNC_AGE: Duration = Duration::from_secs(120);

/// A health report for each of some members.
pub(crate) type Reports = BTreeMap<NodeId, HealthReport>;

/// What a member has concluded about itself. Its probes, its metrics, its status and its repairs all
/// use this value. A delay is `None` if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Whether clients should use the member.
    pub condition: Condition,
    /// Why the member is degraded. It is empty for a healthy one.
    pub causes: Vec<Cause>,
    /// Whether the other voters with intact data and a working disk are a quorum.
    pub is_dispensable: bool,
    /// The members that it hears but cannot dial, each with the reason. The two then depend on a
    /// tunnel, or on a connection from before a change of addresses or certificates.
    pub dial_errors: BTreeMap<NodeId, PeerError>,
    /// How long a write to its log has typically taken in the last two minutes.
    pub sync_delay: Option<Duration>,
    /// The median of that delay among the other voters.
    pub usual_sync_delay: Option<Duration>,
    /// How long it needs to hear from a majority.
    pub quorum_delay: Option<Duration>,
    /// The median of that delay among the other voters.
    pub usual_quorum_delay: Option<Duration>,
    /// How long its process waits until it runs.
    pub scheduling_delay: Option<Duration>,
}

/// Whether clients should use a member, from the best case to the worst. If several apply, the worst
/// one counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// It should keep its clients, even if it is degraded.
    #[default]
    Serving,
    /// It is damaged or its disk hangs, while the others can serve without it. It still serves what
    /// it can, but its readiness probe fails, so that no further member is restarted.
    Unfit(Cause),
    /// It is a read replica that is cut off, or so far behind that a linearizable read times out.
    /// Clients that require a leader must move to another member.
    Lagging,
    /// It applies no entries because its state is damaged, and another member leads. Writes and
    /// linearizable reads would wait for the repair, so all clients must move to another member.
    OutOfService,
}

/// Why a member is degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has found damage in its data.
    Damage,
    /// Its disk is too full for more data.
    Space,
    /// A write to its log has been pending for five seconds.
    HungDisk,
    /// It syncs its log much more slowly than the others.
    Disk,
    /// It hears from a majority much later than the others, because its process often does not run.
    Cpu,
    /// It hears from a majority much later than the others, although its process runs.
    Network,
}

/// The input of a diagnosis.
#[derive(Debug, Default)]
pub(super) struct Symptoms<'a> {
    /// What the member reports to the others.
    pub own: HealthReport,
    /// The age of the oldest write that counts for [`HealthReport::sync_delay`].
    pub sync_age: Duration,
    /// A high percentile of the time by which its timers are late.
    pub scheduling_delay: Option<Duration>,
    pub is_read_replica: bool,
    pub is_lagging: bool,
    pub is_out_of_service: bool,
    /// The last reports of the other voters to which it is connected, however old. A member with a
    /// slow link gets no current ones.
    pub connected_voters: Vec<&'a HealthReport>,
    pub dial_errors: BTreeMap<NodeId, PeerError>,
}

/// Diagnoses a member. `current` has the reports of the other members that still arrive.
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

    // A round trip includes the wait for a CPU at both its start and its end.
    let waits_for_cpu = scheduling_delay.map(|delay| delay.saturating_mul(4)) >= quorum_delay;
    let hears_late = is_much_longer(quorum_delay, usual_quorum_delay);
    let lacks_cpu = hears_late && waits_for_cpu;
    // A sync also seems slow if the process does not run when the disk has finished.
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

    // Without a quorum of better members, failing the probes would only take away what the cluster
    // still serves. When shared storage stalls, the other disks are about to hang too.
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
        is_dispensable,
        dial_errors: symptoms.dial_errors,
        sync_delay,
        usual_sync_delay,
        quorum_delay,
        usual_quorum_delay,
        scheduling_delay,
    }
}

/// What the core must know about these voters to choose the best leader.
pub(super) fn fitness(
    voters: &Reports,
    priority: impl Fn(NodeId) -> u32,
) -> BTreeMap<NodeId, Fitness> {
    let usual_sync_delay = median(voters.values().filter_map(|report| report.sync_delay));
    let fitness = |id, report: &HealthReport| Fitness {
        is_damaged: report.is_damaged,
        is_state_damaged: report.is_state_damaged,
        has_slow_disk: is_much_longer(report.sync_delay, usual_sync_delay),
        // Equal disks fill up at slightly different times. Once a leader has stopped the writes, it
        // is in no danger.
        is_low_on_disk: report.is_low_on_disk && report.disk_pressure.is_none(),
        reached_voters: report.reached_voters,
        priority: priority(id),
        quorum_delay: report.quorum_delay,
    };
    voters.iter().map(|(id, report)| (*id, fitness(*id, report))).collect()
}

/// The median, or the shorter of the two delays in the middle.
fn median(delays: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut delays: Vec<_> = delays.collect();
    delays.sort();
    delays.get(delays.len().saturating_sub(1) / 2).copied()
}

/// Whether both delays are known, and the first is much longer.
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
