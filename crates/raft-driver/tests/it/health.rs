//! The decisions about sick members: whether there is disk pressure, when the leader hands over, and
//! how a member is diagnosed.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::{Index, NodeId, Status};
use balsa_raft_driver::diagnosis::{Cause, Measurements, diagnose};
use balsa_raft_driver::disk_pressure::find_disk_pressure;
use balsa_raft_driver::leader_transfer::{LeaderTransferPolicy, Member, Reason};
use balsa_raft_net::{DiskPressure, Health};

use super::join::leader;

type Members = BTreeMap<NodeId, Member>;

/// The voters that cause disk pressure. Each letter is a member: it has `r`oom, is `s`hort or is `d`own.
fn short_voters(status: &Status, disks: &str) -> Vec<u64> {
    let health = |letter| {
        (letter != 'd').then(|| Health { is_low_on_disk: letter == 's', ..Health::default() })
    };
    let reports: Vec<_> = disks.chars().map(health).collect();
    let disk_pressure = find_disk_pressure(status, |id| reports[id.0 as usize - 1].as_ref());
    disk_pressure
        .map_or(Vec::new(), |disk_pressure| disk_pressure.voters.iter().map(|id| id.0).collect())
}

#[test]
fn there_is_a_disk_pressure_if_no_majority_has_room_and_some_voter_is_short() {
    for (disks, short) in [
        ("r", &[][..]),
        ("s", &[1]),
        ("rs", &[2]),
        ("srr", &[]),
        ("rsr", &[]),
        ("rrd", &[]),
        ("rdd", &[]),
        ("rss", &[2, 3]),
        ("rsd", &[2]),
        ("rrrss", &[]),
        ("rrsdd", &[3]),
    ] {
        assert_eq!(short_voters(&leader(&vec![0; disks.len() - 1]), disks), short, "{disks}");
    }
}

#[test]
fn a_silent_voter_is_down_and_a_learner_does_not_count() {
    assert_eq!(short_voters(&leader(&[0, 1]), "rsr"), [2]);
    assert_eq!(short_voters(&leader(&[1, 1]), "rss"), [0; 0]);

    let mut status = leader(&[0, 0]);
    status.membership.voters.retain(|id| id.0 == 1);
    assert_eq!(short_voters(&status, "rss"), [0; 0]);
    assert_eq!(short_voters(&status, "srr"), [1]);
}

#[test]
fn deletes_may_use_the_space_that_a_majority_has() {
    let report =
        |(is_low_on_disk, spare_bytes)| Health { is_low_on_disk, spare_bytes, ..Health::default() };
    let reports = [(false, None), (true, Some(10)), (true, Some(500))].map(report);
    let disk_pressure = find_disk_pressure(&leader(&[0, 0]), |id| reports.get(id.0 as usize - 1));
    assert_eq!(disk_pressure.map(|disk_pressure| disk_pressure.spare_bytes), Some(500));
}

/// Three healthy members, after `change` has changed them.
fn members(change: impl FnOnce(&mut [Member; 3])) -> Members {
    let health = Health { sync_delay: millis(1), quorum_delay: millis(1), ..Health::default() };
    let mut members = [(); 3].map(|()| Member { priority: 0, health: health.clone() });
    change(&mut members);
    (1..).map(NodeId).zip(members).collect()
}

fn millis(number: u64) -> Option<Duration> {
    Some(Duration::from_millis(number))
}

fn by_priority() -> Members {
    members(|all| (0..).zip(all).for_each(|(priority, member)| member.priority = priority))
}

/// After how many checks the leadership goes to which member, and why.
fn next(
    policy: &mut LeaderTransferPolicy,
    status: &Status,
    members: &Members,
) -> Option<(u32, u64, Reason)> {
    (1..2000).find_map(|checks| policy.check(status, members).map(|(to, why)| (checks, to.0, why)))
}

fn first(change: impl FnOnce(&mut [Member; 3])) -> Option<(u32, u64, Reason)> {
    next(&mut LeaderTransferPolicy::new(true), &leader(&[0, 0]), &members(change))
}

#[test]
fn the_leadership_goes_to_the_highest_priority_that_is_fit() {
    let target =
        |status: &Status| next(&mut LeaderTransferPolicy::new(true), status, &by_priority());
    assert_eq!(target(&leader(&[0, 0])), Some((5, 3, Reason::Priority)));
    assert_eq!(target(&leader(&[0, 1])), Some((5, 2, Reason::Priority)));
    let mut status = leader(&[0, 0]);
    status.peers[1].matched = Index(8);
    assert_eq!(target(&status), Some((5, 2, Reason::Priority)), "member 3 is behind");
    status.membership.voters.remove(&NodeId(2));
    assert_eq!(target(&status), None, "member 2 is a learner");
    assert_eq!(first(|_| ()), None);
}

#[test]
fn no_member_with_a_full_or_slow_disk_gets_the_leadership() {
    for sicken in [
        |health: &mut Health| health.is_low_on_disk = true,
        |health: &mut Health| health.sync_delay = millis(100),
    ] {
        let decision = first(|[_, second, _]| {
            second.priority = 1;
            sicken(&mut second.health);
        });
        assert_eq!(decision, None);
    }

    let equally_slow = first(|all| {
        all[1].priority = 1;
        all.iter_mut().for_each(|member| member.health.sync_delay = millis(100));
    });
    assert_eq!(equally_slow, Some((5, 2, Reason::Priority)));
}

#[test]
fn a_leader_that_is_short_hands_over_only_while_the_writes_go_on() {
    let alone = first(|[own, ..]| {
        own.priority = 9;
        own.health.is_low_on_disk = true;
    });
    assert_eq!(alone, Some((5, 2, Reason::Space)));

    let with_another = first(|[own, second, _]| {
        own.health.is_low_on_disk = true;
        second.health.is_low_on_disk = true;
        own.health.disk_pressure =
            Some(DiskPressure { voters: vec![NodeId(1), NodeId(2)], spare_bytes: 0 });
    });
    assert_eq!(with_another, None);
}

#[test]
fn a_slow_leader_hands_over_to_the_fastest_member_of_its_priority() {
    let with_delays = |delays: [u64; 3], own_priority| {
        first(|all| {
            all[0].priority = own_priority;
            all.iter_mut()
                .zip(delays)
                .for_each(|(member, ms)| member.health.quorum_delay = millis(ms));
        })
    };
    assert_eq!(with_delays([100, 5, 2], 0), Some((5, 3, Reason::Speed)));
    assert_eq!(with_delays([100, 5, 2], 1), None, "the operator has pinned the leader");
    assert_eq!(with_delays([100, 90, 30], 0), None, "it is not several times slower");
    assert_eq!(with_delays([25, 1, 1], 0), None, "the difference is small");

    let slow = members(|[own, ..]| own.health.quorum_delay = millis(100));
    assert_eq!(next(&mut LeaderTransferPolicy::new(false), &leader(&[0, 0]), &slow), None);
}

#[test]
fn repeated_transfers_back_off_on_all_members_until_a_quiet_period() {
    let mut members = by_priority();
    let mut waits = Vec::new();
    for _ in 0..8 {
        // Each leader is a new process, which knows only what the previous one reports.
        let mut policy = LeaderTransferPolicy::new(true);
        let checks = (1..).find(|_| {
            let decision = policy.check(&leader(&[0, 0]), &members);
            members.get_mut(&NodeId(2)).unwrap().health.transfers = policy.recent();
            decision.is_some()
        });
        waits.extend(checks);
    }
    assert_eq!(waits, [5, 10, 20, 40, 80, 160, 320, 320]);

    // Two members that exchange reports do not keep each other from forgetting.
    let mut pair = [LeaderTransferPolicy::new(true), LeaderTransferPolicy::new(true)];
    for _ in 0..700 {
        for (id, policy) in (1..).map(NodeId).zip(&mut pair) {
            assert_eq!(policy.check(&leader(&[1, 1]), &members), None);
            members.get_mut(&id).unwrap().health.transfers = policy.recent();
        }
    }
    assert_eq!(next(&mut pair[0], &leader(&[0, 0]), &members), Some((5, 3, Reason::Priority)));
}

/// A report with these delays, in milliseconds.
fn report(sync_ms: u64, quorum_ms: u64) -> Health {
    Health { sync_delay: millis(sync_ms), quorum_delay: millis(quorum_ms), ..Health::default() }
}

fn measured(health: Health, scheduling_ms: u64) -> Measurements {
    Measurements { health, sync_age: Duration::ZERO, scheduling_delay: millis(scheduling_ms) }
}

#[test]
fn the_diagnosis_names_the_cause() {
    let healthy = report(1, 1);
    for (health, scheduling_ms, causes) in [
        (report(30, 30), 20, &[][..]),
        (report(100, 1), 1, &[Cause::Disk]),
        (report(1, 100), 1, &[Cause::Network]),
        (report(1, 100), 60, &[Cause::Cpu]),
        (report(80, 100), 60, &[Cause::Cpu]),
        (report(400, 100), 60, &[Cause::Disk, Cause::Cpu]),
        (report(100, 100), 1, &[Cause::Disk, Cause::Network]),
        (Health { is_low_on_disk: true, ..report(100, 1) }, 1, &[Cause::Space, Cause::Disk]),
    ] {
        let own = measured(health, scheduling_ms);
        assert_eq!(diagnose(&own, &[&healthy, &healthy]).causes, causes, "{own:?}");
    }
}

#[test]
fn a_member_is_slow_only_in_comparison_with_the_others() {
    let slow = report(100, 100);
    let own = measured(slow.clone(), 1);
    for others in [&[][..], &[&slow, &slow], &[&report(26, 26)], &[&Health::default()]] {
        assert_eq!(diagnose(&own, others).causes, [], "{others:?}");
    }

    // Two slow disks of three delay every write, so both must be named.
    let diagnosis = diagnose(&own, &[&slow, &report(2, 100)]);
    assert_eq!(diagnosis.causes, [Cause::Disk]);
    assert_eq!((diagnosis.sync_delay, diagnosis.usual_sync_delay), (millis(100), millis(2)));
}

#[test]
fn the_disk_of_an_idle_member_is_not_judged() {
    let own = Measurements { sync_age: Duration::from_secs(121), ..measured(report(100, 1), 1) };
    let diagnosis = diagnose(&own, &[&report(1, 1)]);
    assert_eq!((diagnosis.causes, diagnosis.sync_delay), (vec![], None));
}
