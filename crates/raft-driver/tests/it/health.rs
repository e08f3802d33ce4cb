//! The decisions about sick members: whether there is disk pressure, who is fit to lead, and
//! how a member is diagnosed.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::{NodeId, Status};
use balsa_raft_driver::diagnosis::{
    Cause, Measurements, Member, diagnose, fitness, reason_to_avoid,
};
use balsa_raft_driver::disk_pressure::{find_disk_pressure, spare_bytes_of_majority};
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
    let membership = leader(&[0, 0]).membership;
    let spare = |reports: [Option<u64>; 3]| {
        spare_bytes_of_majority(&membership, 900, |id| reports[id.0 as usize - 1])
    };
    assert_eq!(spare([Some(900), Some(10), Some(500)]), 500);
    assert_eq!(spare([Some(900), Some(10), None]), 10);
    assert_eq!(spare([Some(900), None, None]), 900);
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

#[test]
fn a_disk_is_unfit_for_a_leader_only_if_most_are_faster() {
    let is_first_slow = |slow: usize| {
        let members = members(|all| {
            all[..slow].iter_mut().for_each(|member| member.health.sync_delay = millis(100));
        });
        fitness(&leader(&[0, 0]).membership, &members)[&NodeId(1)].has_slow_disk
    };
    assert_eq!([0, 1, 2, 3].map(is_first_slow), [false, true, false, false]);
}

#[test]
fn a_leader_is_low_on_disk_only_while_the_writes_go_on() {
    let pressure = DiskPressure { voters: vec![NodeId(1), NodeId(2)] };
    for (disk_pressure, is_low) in [(None, true), (Some(pressure), false)] {
        let members = members(|[own, ..]| {
            own.health = Health { is_low_on_disk: true, disk_pressure, ..Health::default() };
        });
        let fitness = fitness(&leader(&[0, 0]).membership, &members);
        assert_eq!(fitness[&NodeId(1)].is_low_on_disk, is_low);
    }
}

#[test]
fn a_hung_disk_is_always_reported_but_fails_probes_only_beside_a_healthy_quorum() {
    let pending = |ms| Health { pending_sync: Duration::from_millis(ms), ..Health::default() };
    for (own_ms, others_ms, is_reported, fails_probes) in [
        (4900, &[0, 0][..], false, false),
        (5000, &[0, 800], true, true),
        (5000, &[0, 4700], true, false),
        (5000, &[0], true, false),
    ] {
        let own = measured(pending(own_ms), 1);
        assert_eq!(diagnose(&own, &[]).causes == [Cause::HungDisk], is_reported);

        let others: BTreeMap<_, _> = (2..).zip(others_ms.iter().copied().map(pending)).collect();
        let membership = leader(&[0, 0]).membership;
        let fails = reason_to_avoid(&own.health, &membership, |id| others.get(&id.0)).is_some();
        assert_eq!(fails, fails_probes, "{own_ms} beside {others_ms:?}");
    }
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
