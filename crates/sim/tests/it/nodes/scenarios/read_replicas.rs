//! Read replicas. Machines 1 to 3 are the voters.

use std::time::Duration;

use balsa_kv_service::{Consistency, Error};
use balsa_raft_core::Membership;
use balsa_raft_driver::{DriverLimits, Worker};
use balsa_raft_net::ChangeRejection;
use balsa_sim::nodes::machine::Settings;
use balsa_sim::nodes::operator::{read_replica, url};
use balsa_sim::nodes::{clients, faults, property};
use tokio::time::{sleep, timeout};

use super::safeguards::catches;
use super::{A_WHILE, FORCED_ELSEWHERE, Scene, joining, scenario};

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
        scene.until("the repair", || scene.count("repairs") == 1 && scene.are_voters(3)).await;
        let successor = scene.ready(4).await.member;
        assert_eq!(scene.membership().read_replicas, [successor].into());
    });
}

#[test]
fn a_replica_can_be_forced_and_the_others_keep_their_data() {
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
        scene.assert_reports(5, &[FORCED_ELSEWHERE]).await;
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

    fn is_lagging(&self, number: u64) -> bool {
        let node = self.machine(number).node().expect("the node is running");
        *node.client.cluster().replica().lagging().borrow()
    }
}
