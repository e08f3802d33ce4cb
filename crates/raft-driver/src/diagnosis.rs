//! Tells whether a member is sick, and why (docs/adr/0008-sick-members.md).
//!
//! A member compares its own delays with those that the other voters report. If all members are
//! equally slow, none is sick. Damage and a disk that hangs are reported regardless of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::{Fitness, Membership, NodeId};
use balsa_raft_net::Health;

/// A disk hangs if a write to the log has been pending for this long. Calls time out by then.
const HUNG_AFTER: Duration = Duration::from_secs(5);

/// Only writes measure the disk. Older measurements are ignored, or an idle member would stay sick
/// after its disk has recovered.
const MAX_SYNC_AGE: Duration = Duration::from_secs(120);

/// A member that is connected, or this node.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The priority that its operator has given it.
    pub priority: u32,
    /// Its last report.
    pub health: Health,
}

/// What a member has measured about itself. A delay is `None` until it is known.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// What it reports to the others.
    pub health: Health,
    /// The age of the oldest write that counts for [`Health::sync_delay`].
    pub sync_age: Duration,
    /// A high percentile of the time by which its timers are late.
    pub scheduling_delay: Option<Duration>,
}

/// A member's condition, and the figures behind it. A delay is `None` if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// What makes the member sick. It is empty for a healthy one.
    pub causes: Vec<Cause>,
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

/// Why a member is sick.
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

/// Diagnoses a member, given the last reports of the other voters that it is connected to.
pub fn diagnose(own: &Measurements, others: &[&Health]) -> Diagnosis {
    let sync_delay = own.health.sync_delay.filter(|_| own.sync_age <= MAX_SYNC_AGE);
    let usual_sync_delay = median(others.iter().filter_map(|other| other.sync_delay));
    let quorum_delay = own.health.quorum_delay;
    let usual_quorum_delay = median(others.iter().filter_map(|other| other.quorum_delay));
    let scheduling_delay = own.scheduling_delay;

    // A round trip includes the wait for a CPU at both its start and its end.
    let waits_for_cpu = scheduling_delay.map(|delay| delay.saturating_mul(4)) >= quorum_delay;
    let hears_late = is_much_longer(quorum_delay, usual_quorum_delay);
    let lacks_cpu = hears_late && waits_for_cpu;
    // A sync also seems slow if the process does not run when the disk has finished.
    let cpu_explains_sync = lacks_cpu && !is_much_longer(sync_delay, scheduling_delay);

    let checks = [
        (Cause::Damage, own.health.is_damaged),
        (Cause::Space, own.health.is_low_on_disk),
        (Cause::HungDisk, own.health.pending_sync >= HUNG_AFTER),
        (Cause::Disk, is_much_longer(sync_delay, usual_sync_delay) && !cpu_explains_sync),
        (Cause::Cpu, lacks_cpu),
        (Cause::Network, hears_late && !lacks_cpu),
    ];
    Diagnosis {
        causes: checks.into_iter().filter_map(|(cause, holds)| holds.then_some(cause)).collect(),
        sync_delay,
        usual_sync_delay,
        quorum_delay,
        usual_quorum_delay,
        scheduling_delay,
    }
}

/// Why clients should avoid a member: it is damaged or its disk hangs, while healthier members are a
/// quorum. `others` returns the current report of each. Without that quorum, failing the member's
/// probes would only take away what the cluster still serves.
pub fn reason_to_avoid<'a>(
    own: &Health,
    membership: &Membership,
    others: impl Fn(NodeId) -> Option<&'a Health>,
) -> Option<Cause> {
    if own.is_damaged && membership.has_quorum(|id| others(id).is_some_and(is_sound)) {
        return Some(Cause::Damage);
    }

    let works =
        |id| is_much_longer(Some(own.pending_sync), others(id).map(|other| other.pending_sync));
    (own.pending_sync >= HUNG_AFTER && membership.has_quorum(works)).then_some(Cause::HungDisk)
}

/// Whether a member can stand in for a damaged one.
pub fn is_sound(health: &Health) -> bool {
    !health.is_damaged && health.pending_sync < HUNG_AFTER
}

/// What the core must know about the voters to choose the best leader.
pub fn fitness(
    membership: &Membership,
    members: &BTreeMap<NodeId, Member>,
) -> BTreeMap<NodeId, Fitness> {
    let voters = || members.iter().filter(|(id, _)| membership.is_voter(**id));
    let usual_sync_delay = median(voters().filter_map(|(_, member)| member.health.sync_delay));
    let fitness = |Member { priority, health }: &Member| Fitness {
        is_damaged: health.is_damaged,
        is_state_damaged: health.is_state_damaged,
        has_slow_disk: is_much_longer(health.sync_delay, usual_sync_delay),
        // Equal disks fill up at slightly different times. Once a leader has stopped the writes, it
        // is in no danger.
        is_low_on_disk: health.is_low_on_disk && health.disk_pressure.is_none(),
        reached_voters: health.reached_voters,
        priority: *priority,
        quorum_delay: health.quorum_delay,
    };
    voters().map(|(id, member)| (*id, fitness(member))).collect()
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
