//! Read replicas. Machines 1 to 3 are the voters.

use std::time::Duration;

use balsa_kv_service::{Condition, Consistency, Error};
use balsa_raft_core::Membership;
use balsa_raft_driver::{DriverLimits, Worker};
use balsa_raft_net::ChangeRejection;
use balsa_raft_storage::files::Files;
use balsa_sim::network::Bottleneck;
use balsa_sim::nodes::history::Origin;
use balsa_sim::nodes::machine::Settings;
use balsa_sim::nodes::operator::{Style, read_replica, url};
use balsa_sim::nodes::{clients, faults, property};
use tokio::time::{sleep, timeout};

use super::safeguards::catches;
use super::{A_WHILE, Scene, joining, scenario};

#[test]
fn a_replica_that_is_cut_off_serves_no_stale_read() {
    catches(
        "replica-reads-locally",
        property::ACKNOWLEDGED_WRITES,
        with_replicas(1),
        async |scene| {
            scene.start_with_replicas().await;
            scene.put(4).await;
            faults::isolate(scene.world, scene.machine(4));
            scene.put(1).await;

            let replica = scene.ready(4).await;
            let _ = clients::get(scene.world, &replica, clients::key(0), Consistency::Linearizable)
                .await;
            scene.until("the replica to notice", || scene.is_lagging(4)).await;
        },
    );
}

#[test]
fn a_replica_with_a_slow_state_reports_its_lag_and_delays_no_write() {
    scenario(with_replicas(2), async |scene| {
        scene.start_with_replicas().await;
        let member = scene.ready(4).await.member;
        scene.delay(4, Worker::Apply, A_WHILE * 2);
        scene.assert_serves(&*scene.ready(5).await, A_WHILE).await;
        assert_eq!((scene.is_lagging(4), scene.is_lagging(5)), (true, false));

        scene.delay(4, Worker::Apply, Duration::ZERO);
        scene.until("the replica to catch up", || !scene.is_lagging(4)).await;
        assert_eq!(scene.ready(4).await.member, member);
    });
}

#[test]
fn a_replica_reports_its_lag_while_waiting_reads_fill_its_queue() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let replica = scene.ready(4).await;
        scene.delay(4, Worker::Apply, A_WHILE * 2);
        scene.put(1).await;
        for _ in 0..DriverLimits::default().admitted_requests {
            let client = replica.client.clone();
            tokio::task::spawn_local(async move { client.read_barrier().await });
        }

        let noticed = scene.until("the replica to notice", || scene.is_lagging(4));
        timeout(A_WHILE, noticed).await.expect("it notices while its queue is still full");
        scene.delay(4, Worker::Apply, Duration::ZERO);
        scene.until("the replica to catch up", || !scene.is_lagging(4)).await;
    });
}

#[test]
fn replicas_are_neither_learners_nor_connected_to_each_other() {
    scenario(with_replicas(2), async |scene| {
        // All nodes may share one list, even for the bootstrap.
        (1..=5).for_each(|number| scene.settings(number).join = (1..=5).map(url).collect());
        scene.start_with_replicas().await;

        let replica = scene.ready(4).await;
        let cluster = replica.client.cluster();
        let promoted = cluster.member_promote(replica.member).await;
        assert_eq!(promoted, Err(Error::Members(ChangeRejection::NotLearner)));
        cluster.member_add_as_learner([url(9)]).await.expect("add a learner");

        sleep(A_WHILE).await;
        assert!(cluster.replica().handshake(scene.ready(1).await.member).is_some());
        assert!(cluster.replica().handshake(scene.ready(5).await.member).is_none());
    });
}

#[test]
fn evicted_replicas_join_again_under_new_ids() {
    scenario(with_replicas(2), async |scene| {
        scene.start_with_replicas().await;
        let earlier = scene.membership().read_replicas;
        scene.crash(&[4]);
        faults::isolate(scene.world, scene.machine(5));
        scene.until("the eviction", || scene.membership().evicted == earlier).await;

        // No voter that they know is left to tell them.
        for number in 1..=3 {
            scene.machine(number).wipe(scene.world);
            scene.start(&[number]);
            let voter = scene.ready(number).await;
            scene.until("its vote", || scene.membership().is_voter(voter.member)).await;
        }
        scene.put(1).await;

        faults::heal(scene.world);
        scene.start(&[4]);
        scene.wait_for_voters(3).await;
        assert_eq!(scene.membership().read_replicas.len(), 2);
        scene.get(4).await;
        scene.get(5).await;
    });
}

#[test]
fn a_power_loss_at_any_step_after_an_eviction_is_harmless() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let losses = || scene.count("power losses in a disk operation");
        for operations in (1..).step_by(7) {
            scene.crash(&[4]);
            scene.until("the eviction", || scene.membership().read_replicas.is_empty()).await;

            let before = losses();
            let disk = scene.machine(4).disk.borrow().clone();
            disk.crash_at(Some(disk.counters().operations + operations));
            scene.start(&[4]);
            scene.wait_for_voters(3).await;
            if losses() == before {
                return assert!(operations > 20, "it took only {operations} disk operations");
            }
        }
    });
}

#[test]
fn no_replica_is_evicted_for_a_pause_of_the_leader() {
    scenario([joining(1, 1), vec![read_replica(2, 1)]].concat(), async |scene| {
        scene.start(&[1, 2]);
        let member = scene.ready(2).await.member;
        scene.machine(1).pause(scene.world, A_WHILE * 3);
        sleep(A_WHILE * 4).await;
        assert_eq!((scene.ready(2).await.member, scene.is_lagging(2)), (member, false));
    });
}

#[test]
fn a_replica_that_the_operator_has_removed_stays_out() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let member = scene.ready(4).await.member;
        scene.ready(1).await.client.cluster().member_remove(member).await.expect("remove it");
        scene.assert_reports(4, &["was removed"]).await;
        scene.assert_reports(4, &["was removed"]).await;
    });
}

#[test]
fn a_replica_never_takes_the_place_of_a_voter() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let voters = scene.membership().voters;
        scene.crash(&[3, 4]);

        scene.settings(4).is_read_replica = false;
        scene.assert_reports(4, &["belongs to a read replica"]).await;
        scene.settings(3).is_read_replica = true;
        scene.assert_reports(3, &["belongs to a voter"]).await;

        sleep(A_WHILE).await;
        for (name, url) in [("n3", url(9)), ("other", url(3))] {
            scene.machine(3).wipe(scene.world);
            *scene.settings(3) = Settings { name: name.to_owned(), url, ..read_replica(3, 2) };
            scene.assert_reports(3, &["has another role"]).await;
        }
        assert_eq!(scene.membership().voters, voters);
    });
}

#[test]
fn a_damaged_replica_comes_back_as_a_replica() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        scene.machine(4).rot("member/record", 1);
        scene.until("the repair", || scene.count("replacements") == 1 && scene.are_voters(3)).await;
        let successor = scene.ready(4).await.member;
        assert_eq!(scene.membership().read_replicas, [successor].into());
        scene.until("the old data to be kept", || scene.set_aside(4) == 1).await;
    });
}

#[test]
fn a_replica_can_be_forced_and_the_others_follow_it() {
    scenario(with_replicas(2), async |scene| {
        scene.start_with_replicas().await;
        scene.crash(&[5]);
        scene.until("the eviction", || scene.membership().evicted.len() == 1).await;
        scene.put(4).await;

        scene.crash(&[1, 2, 3, 4]);
        scene.settings(4).is_read_replica = false;
        scene.force(4).await;
        scene.put(4).await;

        scene.settings(5).join = vec![url(4)];
        scene.start(&[5]);
        scene.get(5).await;
        assert_eq!(scene.set_aside(5), 1);
    });
}

#[test]
fn a_replica_never_serves_what_a_rollback_of_all_voters_has_undone() {
    for voters in [1, 3] {
        let machines = [joining(voters, voters), vec![read_replica(voters + 1, voters)]].concat();
        catches("ignores-replica-history", property::REPLICAS_AGREE, machines, async |scene| {
            scene.start(&Vec::from_iter(1..=voters + 1));
            for rollbacks in 1..=3 {
                scene.operator(voters as usize).roll_back_all().await;
                scene.wait_for_voters(voters as usize).await;
                scene.put(1).await;
                scene.get(voters + 1).await;
                assert_eq!(scene.set_aside(voters + 1), rollbacks);
            }
        });
    }
}

#[test]
fn elections_and_restarts_cause_no_copy() {
    scenario(with_replicas(2), async |scene| {
        (1..=5).for_each(|number| scene.settings(number).snapshot_entries = 3);
        scene.start_with_replicas().await;
        let replicas = scene.membership().read_replicas;
        for _ in 0..4 {
            for crashed in [&[scene.leader()][..], &[1, 2, 3], &[4], &[1, 2, 3, 4, 5]] {
                scene.crash(crashed);
                scene.start(crashed);
                scene.wait_for_voters(3).await;
                scene.put(4).await;
            }
        }
        assert_eq!(scene.membership().read_replicas, replicas);
    });
}

#[test]
fn replicas_follow_two_restores_of_one_backup() {
    scenario(with_replicas(2), async |scene| {
        scene.start_with_replicas().await;
        let backup = scene.ready(1).await.backup().await.expect("take a backup");
        for restores in 1..=2 {
            scene.put(4).await;
            scene.crash(&[5]);
            scene.operator(3).restore(&backup, None);
            scene.put(1).await;
            scene.start(&[5]);
            scene.wait_for_voters(3).await;
            for replica in [4, 5] {
                scene.get(replica).await;
                assert_eq!(scene.set_aside(replica), restores);
            }
        }
    });
}

#[test]
fn a_replica_keeps_its_data_while_the_voters_run_an_empty_cluster() {
    for style in [Style::Join, Style::InitialMembers] {
        scenario(
            [style.settings(3, 3, 100_000), vec![read_replica(4, 3)]].concat(),
            async |scene| {
                let world = scene.world;
                scene.start_with_replicas().await;
                scene.put(4).await;
                let replica = scene.ready(4).await;
                scene.crash(&[1, 2, 3]);
                let volumes = [1, 2, 3].map(|number| scene.machine(number).copy_disk());

                world.announce_history(Origin { parent: replica.history, revision: 1 });
                (1..=3).for_each(|number| scene.machine(number).wipe(world));
                scene.start(&[1, 2, 3]);
                scene.assert_serves(&*scene.ready(1).await, A_WHILE * 2).await;
                assert!(scene.is_lagging(4));
                replica.backup().await.expect("take a backup");

                scene.start(&[4]);
                sleep(A_WHILE).await;
                assert!(scene.machine(4).ready_node().is_none());

                for (number, volume) in (1..).zip(volumes) {
                    scene.machine(number).replace_disk(world, volume, Some(replica.history));
                }
                scene.start(&[1, 2, 3]);
                scene.get(4).await;
                assert_eq!((scene.ready(4).await.member, scene.set_aside(4)), (replica.member, 0));
            },
        );
    }
}

#[test]
fn a_replica_does_not_follow_an_old_voter_without_a_quorum() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        scene.crash(&[1, 2, 3]);
        scene.force(1).await;
        scene.wait_for_voters(1).await;

        scene.crash(&[1]);
        scene.start(&[2]);
        sleep(A_WHILE).await;
        assert_eq!(scene.set_aside(4), 1);
    });
}

#[test]
fn a_replica_follows_voters_that_go_back_to_their_disks_from_before_a_restore() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let voter = scene.ready(1).await;
        let backup = voter.backup().await.expect("take a backup");
        scene.crash(&[1, 2, 3]);
        let volumes = [1, 2, 3].map(|number| scene.machine(number).copy_disk());
        scene.operator(3).restore(&backup, None);
        scene.wait_for_voters(3).await;

        for (number, volume) in (1..).zip(volumes) {
            scene.machine(number).replace_disk(scene.world, volume, Some(voter.history));
        }
        scene.world.current.set(Some(voter.history));
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        assert_eq!(scene.set_aside(4), 2);
    });
}

#[test]
fn a_replica_without_room_for_both_copies_keeps_its_data_and_waits() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let backup = scene.ready(1).await.backup().await.expect("take a backup");
        scene.ready(4).await.client.put("large", vec![7; 500_000]).await.expect("put");
        scene.machine(4).leave_free(100_000);
        scene.operator(3).restore(&backup, None);
        sleep(A_WHILE * 2).await;
        assert!(scene.machine(4).node().is_none() && scene.set_aside(4) == 0);

        scene.machine(4).disk.borrow().limit_space(None);
        scene.wait_for_voters(3).await;
        assert_eq!(scene.set_aside(4), 1);
    });
}

#[test]
fn a_power_loss_at_any_step_of_following_a_restore_keeps_the_old_data() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let backup = scene.ready(1).await.backup().await.expect("take a backup");
        for (operations, restores) in (1..40).step_by(2).zip(1..) {
            scene.crash(&[4]);
            scene.operator(3).restore(&backup, None);
            scene.put(1).await;

            let disk = scene.machine(4).disk.borrow().clone();
            disk.crash_at(Some(disk.counters().operations + operations));
            scene.start(&[4]);
            scene.wait_for_voters(3).await;
            assert_eq!(scene.set_aside(4), restores);
        }
    });
}

#[test]
fn a_replica_whose_own_volume_is_rolled_back_copies_the_data_again() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        let copy = scene.machine(4).copy_disk();
        scene.put(4).await;
        sleep(A_WHILE).await;
        scene.machine(4).replace_disk(scene.world, copy, scene.world.current.get());
        scene.start(&[4]);
        scene.get(4).await;
        assert_eq!(scene.set_aside(4), 0);
    });
}

#[test]
fn a_slow_replica_gets_only_the_space_that_the_voter_can_spare() {
    scenario([joining(1, 1), vec![read_replica(2, 1)]].concat(), async |scene| {
        scene.machine(1).leave_free(120 << 20);
        scene.start(&[1]);
        let client = &scene.ready(1).await.client;
        let value = bytes::Bytes::from(vec![7; 500_000]);
        for key in 0..60 {
            client.put(format!("large/{key}"), value.clone()).await.expect("put");
            sleep(Duration::from_millis(200)).await;
        }

        scene.world.set_bottlenecks(vec![(url(2), Bottleneck::Bandwidth(700_000))]);
        scene.start(&[2]);
        for _ in 0..100 {
            let revision = client.put("large/0", value.clone()).await.expect("put").revision;
            client.compact(revision).await.expect("compact");
            sleep(Duration::from_millis(200)).await;
        }
        assert!(scene.machine(2).ready_node().is_none());

        faults::heal(scene.world);
        scene.get(2).await;
    });
}

#[test]
fn calls_end_at_their_timeout_while_apply_hangs() {
    scenario(with_replicas(1), async |scene| {
        scene.start_with_replicas().await;
        for number in [4, scene.leader() % 3 + 1] {
            let client = &scene.ready(number).await.client;
            scene.delay(number, Worker::Apply, A_WHILE * 10);
            scene.put(scene.leader()).await;

            let calls = async { tokio::join!(client.read_barrier(), client.put("probe", "")) };
            let (read, put) = timeout(A_WHILE, calls).await.expect("the calls end");
            assert!(read.is_err() && put.is_err());
        }
    });
}

fn with_replicas(count: u64) -> Vec<Settings> {
    joining(3, 3).into_iter().chain((4..4 + count).map(|number| read_replica(number, 3))).collect()
}

impl Scene<'_> {
    async fn start_with_replicas(&self) {
        self.start(&Vec::from_iter(1..=self.world.machines.len() as u64));
        self.wait_for_voters(3).await;
    }

    fn membership(&self) -> Membership {
        self.machine(1).node().expect("the first node is running").status().membership
    }

    /// The number of directories that a replica has set aside.
    fn set_aside(&self, number: u64) -> usize {
        let disk = self.machine(number).disk.borrow();
        let has_log = |number: &u32| {
            disk.exists(&format!("member.diverged-{number}/log/identity")).unwrap_or(false)
        };
        (1..).take_while(has_log).count()
    }

    fn is_lagging(&self, number: u64) -> bool {
        let node = self.machine(number).node().expect("the node is running");
        node.client.cluster().replica().diagnosis().condition == Condition::Lagging
    }
}
