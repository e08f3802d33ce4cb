//! Members with damaged files.

use balsa_raft_core::NodeId;
use balsa_raft_storage::files::Files;
use balsa_sim::nodes::machine::Machine;
use balsa_sim::nodes::{clients, faults, property};
use tokio::time::sleep;

use super::safeguards::catches;
use super::{A_WHILE, Scene, joining, listed, scenario};

/// What a test damages.
#[derive(Clone, Copy)]
enum Victim {
    Record,
    SegmentHeader,
    /// The entry that records the storage ids.
    OldEntry,
}

#[test]
fn two_damaged_members_of_three_are_left_alone() {
    catches("repairs-without-quorum", property::SAFE_REPAIRS, joining(3, 3), async |scene| {
        scene.start_cluster().await;
        let members = scene.members();
        scene.damage_unnoticed_by_others(&[1, 2]).await;

        sleep(A_WHILE * 2).await;
        assert_eq!((scene.members(), scene.leader()), (members, 3));
        scene.put(1).await;
    });
}

#[test]
fn two_damaged_members_of_five_are_repaired_one_after_the_other() {
    scenario(joining(5, 5), async |scene| {
        scene.start_cluster().await;
        scene.damage_unnoticed_by_others(&[1, 2]).await;
        let witness = scene.ready(5).await;
        let are_repaired = || {
            assert!(witness.status().membership.voters.len() >= 4);
            scene.count("repairs") == 2 && scene.are_voters(5)
        };
        scene.until("both repairs", are_repaired).await;
    });
}

#[test]
fn a_member_behind_a_firewall_is_replaced_only_once_its_successor_can_join() {
    for (blocked, repairs) in [([(1, 3), (2, 3)], 1), ([(3, 1), (3, 2)], 0)] {
        scenario(joining(3, 3), async |scene| {
            scene.start_cluster().await;
            scene.put(1).await;
            scene.refuse(&blocked);
            rot(scene.machine(3), Victim::OldEntry);
            sleep(A_WHILE * 3).await;
            assert_eq!(scene.count("repairs"), repairs);
            assert_eq!(scene.ready(1).await.status().membership.voters.len(), 3);
            scene.put(1).await;

            scene.world.network.heal();
            scene.until("the repair", || scene.count("repairs") == 1 && scene.are_voters(3)).await;
            scene.put(3).await;
        });
    }
}

#[test]
fn a_repair_waits_for_the_member_that_is_down() {
    for (victim, may_vote) in
        [(Victim::Record, true), (Victim::OldEntry, true), (Victim::SegmentHeader, false)]
    {
        scenario(joining(3, 3), async |scene| {
            scene.start_cluster().await;
            scene.put(1).await;
            scene.crash(&[3]);
            rot(scene.machine(2), victim);
            sleep(A_WHILE * 3).await;
            let put = clients::put(scene.world, &*scene.ready(1).await, clients::key(1)).await;
            assert_eq!((put.is_ok(), scene.count("repairs")), (may_vote, 0));

            scene.start(&[3]);
            scene.until("the repair", || scene.count("repairs") == 1 && scene.are_voters(3)).await;
            scene.get(2).await;
        });
    }
}

#[test]
fn a_power_loss_at_any_step_of_a_repair_is_harmless() {
    lose_power_during_repairs(11);
}

#[test]
#[ignore = "tries every disk operation; run by `make test-long`"]
fn a_power_loss_at_any_step_of_a_repair_is_harmless_long() {
    lose_power_during_repairs(1);
}

/// Each repair gets this many disk operations further than the one before.
fn lose_power_during_repairs(step: usize) {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        let machine = scene.machine(1);
        let losses = || scene.count("power losses in a disk operation");
        for operations in (1..).step_by(step) {
            scene.put(2).await;
            let member = machine.member.get();
            let done = || machine.disk.borrow().counters().operations;
            let fatal = done() + operations;
            rot(machine, Victim::Record);

            let is_tidy = || machine.disk.borrow().list("").is_ok_and(|names| names == ["member"]);
            let is_repaired = || {
                // The restart within a repair cancels this.
                machine.disk.borrow().crash_at((done() < fatal).then_some(fatal));
                machine.member.get() != member && scene.are_voters(3) && is_tidy()
            };
            scene.until("the repair", is_repaired).await;
            machine.disk.borrow().crash_at(None);
            scene.get(1).await;
            if done() < fatal {
                return assert!(losses() * step as u64 > 80, "only {} power losses", losses());
            }

            let disk = machine.disk.borrow();
            disk.remove("member/repaired").and_then(|()| disk.sync_dir("member")).unwrap();
        }
    });
}

#[test]
fn a_repair_finishes_although_an_earlier_deletion_was_interrupted() {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        sleep(A_WHILE).await;
        let disk = || scene.machine(1).disk.borrow().clone();
        disk()
            .create_dir("member.deleted")
            .and_then(|()| disk().create_dir("member.deleted/log"))
            .unwrap();

        rot(scene.machine(1), Victim::Record);
        let is_tidy = || disk().list("").is_ok_and(|names| names == ["member"]);
        scene.until("the repair", || scene.count("repairs") == 1 && is_tidy()).await;
    });
}

#[test]
fn data_that_is_set_aside_prevents_a_bootstrap() {
    for number in [1, 2] {
        scenario(joining(3, 3), async |scene| {
            scene.machine(number).disk.borrow().create_dir("member.damaged").unwrap();
            scene.start(&[1, 2, 3]);
            sleep(A_WHILE).await;
            assert_eq!(scene.members(), []);

            scene.machine(number).disk.borrow().remove_dir("member.damaged").unwrap();
            scene.start(&[number]);
            scene.wait_for_voters(3).await;
        });
    }
}

#[test]
fn a_damaged_member_that_the_operator_has_removed_stays_out() {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        scene.crash(&[3]);
        rot(scene.machine(3), Victim::Record);
        scene.put(1).await;
        let removed = scene.members()[2];
        scene.ready(1).await.client.cluster().member_remove(removed).await.unwrap();
        scene.assert_reports(3, &["record is corrupt"]).await;
        assert!(scene.are_voters(2));
    });
}

#[test]
fn a_damaged_copy_does_not_replace_its_running_original() {
    scenario(joining(3, 4), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        let original = scene.machine(3);
        scene.machine(4).replace_disk(scene.world, original.copy_disk(), original.history.get());
        scene.settings(4).name = original.name();
        rot(scene.machine(4), Victim::Record);
        scene.start(&[4]);
        sleep(A_WHILE * 3).await;
        assert!(scene.are_voters(3) && scene.count("repairs") == 0);
    });
}

#[test]
fn a_damaged_log_stops_a_member_unless_it_is_the_only_voter() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        rot(scene.machine(3), Victim::OldEntry);
        scene.assert_reports(3, &[".log is corrupt", "add it again"]).await;
    });

    scenario(joining(1, 1), async |scene| {
        scene.start_cluster().await;
        rot(scene.machine(1), Victim::SegmentHeader);
        scene.until("a finding", || scene.machine(1).knows_of_damage()).await;
        scene.assert_serves(&*scene.ready(1).await, A_WHILE).await;

        // The same bit flips back.
        rot(scene.machine(1), Victim::SegmentHeader);
        scene.until("a clean scrub", || !scene.machine(1).knows_of_damage()).await;
    });
}

fn rot(machine: &Machine, victim: Victim) {
    let disk = machine.disk.borrow().clone();
    let segment = format!("member/log/{}", disk.list("member/log").unwrap()[0]);
    match victim {
        Victim::Record => machine.rot("member/record", 0),
        Victim::SegmentHeader => machine.rot(&segment, 0),
        Victim::OldEntry => {
            let bytes = disk.contents(&segment).unwrap();
            let offset = bytes.windows(4).rposition(|found| found == b"http").unwrap();
            machine.rot(&segment, offset as u64);
        }
    }
}

impl Scene<'_> {
    fn members(&self) -> Vec<NodeId> {
        self.world.machines.iter().filter_map(|machine| machine.member.get()).collect()
    }

    /// Lets these machines find damage while they are cut off, so that none is repaired first.
    async fn damage_unnoticed_by_others(&self, numbers: &[u64]) {
        for machine in numbers.iter().map(|number| self.machine(*number)) {
            faults::isolate(self.world, machine);
            rot(machine, Victim::Record);
            self.until("a finding", || machine.knows_of_damage()).await;
        }
        sleep(A_WHILE).await;
        faults::heal(self.world);
    }
}
