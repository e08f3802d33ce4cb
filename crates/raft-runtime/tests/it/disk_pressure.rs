//! Whether a cluster has room for more data.

use balsa_raft_core::Status;
use balsa_raft_net::HealthReport;
use balsa_raft_runtime::space::pressure::{find_disk_pressure, spare_bytes_of_majority};

use super::join::{SILENT, UP, leader};

/// The voters that cause disk pressure. Each letter is a member: it has `r`oom, is `s`hort or is `d`own.
fn short_voters(status: &Status, disks: &str) -> Vec<u64> {
    let health = |letter| {
        (letter != 'd')
            .then(|| HealthReport { is_low_on_disk: letter == 's', ..HealthReport::default() })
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
        assert_eq!(short_voters(&leader(&vec![UP; disks.len() - 1]), disks), short, "{disks}");
    }
}

#[test]
fn a_silent_voter_is_down_and_a_learner_does_not_count() {
    assert_eq!(short_voters(&leader(&[UP, SILENT]), "rsr"), [2]);
    assert_eq!(short_voters(&leader(&[SILENT, SILENT]), "rss"), [0; 0]);

    let mut status = leader(&[UP, UP]);
    status.membership.voters.retain(|id| id.0 == 1);
    assert_eq!(short_voters(&status, "rss"), [0; 0]);
    assert_eq!(short_voters(&status, "srr"), [1]);
}

#[test]
fn deletes_may_use_the_space_that_a_majority_has() {
    let membership = leader(&[UP, UP]).membership;
    let spare = |reports: [Option<u64>; 3]| {
        spare_bytes_of_majority(&membership, 900, |id| reports[id.0 as usize - 1])
    };
    assert_eq!(spare([Some(900), Some(10), Some(500)]), 500);
    assert_eq!(spare([Some(900), Some(10), None]), 10);
    assert_eq!(spare([Some(900), None, None]), 900);
}
