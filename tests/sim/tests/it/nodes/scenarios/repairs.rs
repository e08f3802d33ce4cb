//! Members with damaged files.

use std::time::Duration;

use balsa_kv_service::Condition;
use balsa_raft_core::NodeId;
use balsa_raft_driver::Worker;
use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{Outage, Tampering};
use balsa_sim::nodes::machine::Machine;
use balsa_sim::nodes::operator::url;
use balsa_sim::nodes::state::StateDamage;
use balsa_sim::nodes::{clients, faults, property};
use tokio::time::sleep;

use super::safeguards::catches;
use super::{A_WHILE, Scene, joining, listed, scenario};

/// At the default rate, the scrub has read a small member's data within this time after its start.
const FIRST_SCRUB: Duration = Duration::from_secs(20 * 60);

/// What a test damages.
#[derive(Clone, Copy)]
enum Victim {
    Record,
    /// It is deleted.
    LogIdentity,
    SegmentHeader,
    /// The entry that records the storage ids.
    OldEntry,
    /// The same, after it was purged. Its segment stays for the later entries.
    PurgedEntry,
    Snapshot,
    SnapshotManifest,
}

#[test]
fn two_damaged_states_of_three_are_repaired_from_the_third() {
    for damage in [StateDamage::Scrubs, StateDamage::Commits] {
        scenario(listed(3), async |scene| {
            let leader = scene.start_cluster().await;
            let members = scene.members();
            for number in [leader, leader % 3 + 1] {
                scene.machine(number).damage_state(damage);
            }

            scene.assert_serves(&*scene.ready((leader + 1) % 3 + 1).await, A_WHILE).await;
            scene.wait_until_intact(&[1, 2, 3]).await;
            assert_eq!(scene.members(), members);
        });
    }
}

#[test]
fn a_member_keeps_its_vote_and_its_entries_during_a_repair() {
    catches("repair-resets-log", property::ACKNOWLEDGED_WRITES, joining(3, 3), async |scene| {
        let leader = scene.start_cluster().await;
        let damaged = leader % 3 + 1;
        scene.begin_slow_repair(damaged).await;
        scene.crash(&[damaged % 3 + 1]);

        // Each write needs the damaged member's acknowledgement, and is beyond the snapshot.
        scene.assert_serves(&*scene.ready(leader).await, Duration::from_secs(1)).await;
        assert!(scene.machine(damaged).knows_of_damage());
        scene.wait_until_intact(&[damaged]).await;
        scene.put(damaged).await;
    });
}

#[test]
fn a_damaged_member_with_the_longest_log_leads_only_to_catch_up_an_intact_one() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let damaged = leader % 3 + 1;
        let behind = damaged % 3 + 1;
        scene.crash(&[behind]);
        scene.begin_slow_repair(damaged).await;
        scene.put(leader).await;
        scene.crash(&[leader]);

        scene.start(&[behind]);
        scene.wait_until_intact(&[damaged]).await;
        scene.get(damaged).await;
        assert_eq!(scene.leader(), behind);
    });
}

#[test]
fn a_member_that_waits_for_its_repair_stays_in_the_quorum_but_replaces_no_intact_one() {
    scenario(listed(3), async |scene| {
        scene.start_with_purged_logs().await;
        let leader = scene.leader();
        let damaged = leader % 3 + 1;
        let third = damaged % 3 + 1;
        scene.begin_slow_repair(damaged).await;
        scene.wait_until_intact(&[damaged]).await;
        sleep(A_WHILE).await;
        scene.begin_slow_repair(damaged).await;
        sleep(A_WHILE).await;
        assert!(scene.machine(damaged).knows_of_damage(), "the damage has returned too soon");

        let node = scene.ready(leader).await;
        let removal = node.client.cluster().member_remove(scene.ready(third).await.member).await;
        assert!(removal.is_err());

        faults::isolate(scene.world, scene.machine(damaged));
        let last = node.status().last.index;
        while node.status().base.index <= last {
            scene.put(leader).await;
        }
        scene.crash(&[third]);
        faults::heal(scene.world);
        scene.wait_until_intact(&[damaged]).await;
        scene.put(leader).await;
    });
}

#[test]
fn a_member_whose_snapshot_does_not_arrive_serves_again_and_retries() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let damaged = leader % 3 + 1;
        let node = scene.ready(damaged).await;
        let condition = || node.client.cluster().replica().diagnosis().condition;
        scene.delay(leader, Worker::Snapshot, A_WHILE * 100);
        scene.machine(damaged).damage_state(StateDamage::Scrubs);
        scene.until("the copy", || condition() == Condition::OutOfService).await;
        scene.until("the end of the attempt", || condition() != Condition::OutOfService).await;
        scene.assert_serves(&node, A_WHILE).await;
        assert!(scene.machine(damaged).knows_of_damage());

        scene.crash(&[leader]);
        scene.wait_until_intact(&[damaged]).await;
    });
}

#[test]
fn a_member_with_only_a_damaged_record_repairs_the_state_of_another() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let other = leader % 3 + 1;
        scene.crash(&[other % 3 + 1]);
        rot(scene.machine(other), Victim::Record);
        scene.until("a finding", || scene.machine(other).knows_of_damage()).await;

        scene.machine(leader).damage_state(StateDamage::Scrubs);
        scene.wait_until_intact(&[leader]).await;
    });
}

#[test]
fn without_an_intact_state_all_members_keep_serving() {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        for machine in &scene.world.machines {
            faults::isolate(scene.world, machine);
        }
        for machine in &scene.world.machines {
            machine.damage_state(StateDamage::Scrubs);
        }
        sleep(A_WHILE).await;
        faults::heal(scene.world);

        for number in [1, 2, 3] {
            scene.put(number).await;
            scene.assert_serves(&*scene.ready(number).await, A_WHILE).await;
            assert!(scene.machine(number).knows_of_damage());
        }
    });
}

#[test]
fn a_member_that_starts_without_its_state_votes_and_is_repaired() {
    for victim in [Victim::Snapshot, Victim::SnapshotManifest] {
        scenario(listed(3), async |scene| {
            scene.start_with_purged_logs().await;
            scene.crash(&[1, 2, 3]);
            rot(scene.machine(1), victim);

            scene.start(&[1, 2]);
            scene.wait_until_intact(&[1]).await;
            scene.get(1).await;
        });
    }
}

#[test]
fn a_sole_member_repairs_its_snapshot_and_its_old_entries() {
    for victim in [
        Victim::Snapshot,
        Victim::SnapshotManifest,
        Victim::SegmentHeader,
        Victim::OldEntry,
        Victim::PurgedEntry,
    ] {
        scenario(listed(1), async |scene| {
            if matches!(victim, Victim::OldEntry) {
                scene.start_cluster().await;
            } else {
                scene.start_with_purged_logs().await;
            }
            scene.put(1).await;
            sleep(A_WHILE).await;
            rot(scene.machine(1), victim);
            let is_repaired = || scene.disk(1).contents("member/repaired-locally").is_ok();
            assert!(scene.world.wait_for(FIRST_SCRUB, is_repaired).await);
            assert!(scene.machine(1).is_intact());

            scene.crash(&[1]);
            scene.start(&[1]);
            scene.get(1).await;
        });
    }
}

#[test]
fn a_repair_from_its_own_data_leaves_a_member_its_daily_copy() {
    scenario(listed(3), async |scene| {
        scene.start_with_purged_logs().await;
        let machine = scene.machine(scene.leader() % 3 + 1);
        rot(machine, Victim::SnapshotManifest);
        scene.until("a finding", || machine.knows_of_damage()).await;
        scene.wait_until_intact(&[machine.id.0]).await;
        sleep(A_WHILE).await;

        machine.damage_state(StateDamage::Scrubs);
        scene.wait_until_intact(&[machine.id.0]).await;
    });
}

#[test]
fn a_sole_member_finds_out_within_seconds_that_damage_to_its_state_is_gone() {
    scenario(listed(1), async |scene| {
        scene.start_cluster().await;
        let machine = scene.machine(1);
        machine.damage_state(StateDamage::Scrubs);
        sleep(A_WHILE * 30).await;
        let node = scene.ready(1).await;
        assert!(node.client.cluster().replica().is_state_suspect());

        machine.process().unwrap().state.set_damage(None);
        scene.wait_until_intact(&[1]).await;
    });
}

#[test]
fn a_crash_at_any_step_of_a_repair_in_place_is_harmless() {
    for outage in [Outage::PowerLoss, Outage::Kill] {
        scenario(listed(3), async |scene| {
            scene.start_with_purged_logs().await;
            let machine = scene.machine(1);
            let done = || machine.disk.borrow().counters().operations;
            for operations in 1.. {
                scene.put(2).await;
                scene.crash(&[1]);
                machine.allow_repair();
                rot(machine, Victim::Snapshot);
                let fatal = done() + operations;
                if outage == Outage::PowerLoss {
                    machine.disk.borrow().crash_at(Some(fatal));
                }

                scene.start(&[1]);
                scene
                    .until("the crash or the repair", || done() >= fatal || machine.is_intact())
                    .await;
                if done() < fatal {
                    return assert!(operations > 30, "a repair took only {operations} operations");
                }
                scene.start(&[1]);
                scene.wait_until_intact(&[1]).await;
                scene.get(1).await;
            }
        });
    }
}

#[test]
fn a_member_is_not_replaced_while_another_one_is_damaged() {
    catches("repairs-without-quorum", property::SAFE_REPAIRS, joining(3, 3), async |scene| {
        scene.start_cluster().await;
        let members = scene.members();
        scene.damage_unnoticed_by_others(&[1, 2]).await;
        sleep(A_WHILE).await;
        scene.put(1).await;

        scene.start(&[2]);
        sleep(A_WHILE * 2).await;
        assert_eq!((scene.members(), scene.leader()), (members, 3));
        scene.put(1).await;
    });
}

#[test]
fn a_process_whose_directory_was_emptied_bootstraps_no_cluster() {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        scene.put(1).await;
        let process = scene.machine(1).process().unwrap();
        rot(scene.machine(1), Victim::Record);
        scene.machine(1).disk.borrow().remove_all("member").unwrap();
        scene.until("the end of the node", || scene.machine(1).ready_node().is_none()).await;

        for number in [2, 3] {
            scene.machine(number).wipe(scene.world);
        }
        scene.start(&[2, 3]);
        sleep(A_WHILE * 3).await;
        assert!(!process.ended.is_cancelled() && scene.machine(2).node().is_none());
    });
}

#[test]
fn a_replacement_finds_the_recorded_members() {
    scenario(joining(3, 3), async |scene| {
        scene.start_cluster().await;
        scene.put(1).await;
        scene.settings(1).join = vec![url(1), url(8), url(9)];
        scene.crash(&[1]);
        rot(scene.machine(1), Victim::Record);

        scene.start(&[1]);
        scene
            .until("the replacement", || scene.count("replacements") == 1 && scene.are_voters(3))
            .await;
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
            scene.count("replacements") == 2 && scene.are_voters(5)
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
            sleep(A_WHILE).await;
            rot(scene.machine(3), Victim::Record);
            sleep(A_WHILE * 3).await;
            assert_eq!(scene.count("replacements"), repairs);
            assert_eq!(scene.ready(1).await.status().membership.voters.len(), 3);
            scene.put(1).await;

            scene.world.network.heal();
            scene
                .until("the repair", || scene.count("replacements") == 1 && scene.are_voters(3))
                .await;
            scene.put(3).await;
        });
    }
}

#[test]
fn a_replacement_waits_for_the_member_that_is_down() {
    for (victim, may_vote) in [(Victim::Record, true), (Victim::LogIdentity, false)] {
        scenario(joining(3, 3), async |scene| {
            scene.start_cluster().await;
            scene.put(1).await;
            scene.crash(&[3]);
            rot(scene.machine(2), victim);
            sleep(A_WHILE * 3).await;
            let put = clients::put(scene.world, &*scene.ready(1).await, clients::key(1)).await;
            assert_eq!((put.is_ok(), scene.count("replacements")), (may_vote, 0));

            scene.start(&[3]);
            scene
                .until("the repair", || scene.count("replacements") == 1 && scene.are_voters(3))
                .await;
            scene.get(2).await;
        });
    }
}

#[test]
fn a_power_loss_at_any_step_of_a_replacement_is_harmless() {
    lose_power_during_repairs(11);
}

#[test]
#[ignore = "tries every disk operation; run by `make test-long`"]
fn a_power_loss_at_any_step_of_a_replacement_is_harmless_long() {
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

            machine.allow_repair();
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
        scene.until("the repair", || scene.count("replacements") == 1 && is_tidy()).await;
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
        assert!(scene.are_voters(3) && scene.count("replacements") == 0);
    });
}

#[test]
fn a_lost_log_stops_a_member_that_the_others_can_do_without() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        rot(scene.machine(3), Victim::LogIdentity);
        scene.assert_reports(3, &["identity is corrupt", "add it again"]).await;
    });
}

fn rot(machine: &Machine, victim: Victim) {
    let disk = machine.disk.borrow().clone();
    let segment = format!("member/log/{}", disk.list("member/log").unwrap()[0]);
    match victim {
        Victim::Record => machine.rot("member/record", 0),
        Victim::LogIdentity => machine.tamper("member/log/identity", Tampering::Delete),
        Victim::SegmentHeader => machine.rot(&segment, 0),
        Victim::Snapshot | Victim::SnapshotManifest => {
            let newest = disk
                .list("member/snapshots")
                .unwrap()
                .into_iter()
                .rfind(|name| name.starts_with("own-"));
            let file = if matches!(victim, Victim::Snapshot) { "state" } else { "balsa-manifest" };
            machine.rot(&format!("member/snapshots/{}/{file}", newest.unwrap()), 20);
        }
        Victim::OldEntry | Victim::PurgedEntry => {
            let bytes = disk.contents(&segment).unwrap();
            let offset = bytes.windows(4).rposition(|found| found == b"http").unwrap();
            machine.rot(&segment, offset as u64);
        }
    }
}

impl Scene<'_> {
    pub(super) async fn wait_until_intact(&self, numbers: &[u64]) {
        self.until("the repair", || numbers.iter().all(|number| self.machine(*number).is_intact()))
            .await;
    }

    /// Fails the state of a follower, whose snapshot will take some seconds to arrive.
    async fn begin_slow_repair(&self, number: u64) {
        self.delay(number, Worker::Fetch, Duration::from_secs(3));
        self.machine(number).damage_state(StateDamage::Commits);
        self.put(self.leader()).await;
        self.until("a finding", || self.machine(number).knows_of_damage()).await;
    }

    pub(super) async fn start_with_purged_logs(&self) {
        for machine in &self.world.machines {
            machine.settings.borrow_mut().snapshot_entries = 10;
        }
        self.start_cluster().await;
        for machine in &self.world.machines {
            while self.ready(machine.id.0).await.status().base.index.0 == 0 {
                self.put(1).await;
            }
        }
        sleep(A_WHILE).await;
    }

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
