//! Directed tests of joining, identity, leases, priorities and sick members. They go where the random operator
//! does not, and assert which error a node reports. All properties are checked meanwhile.

mod deletes;
mod failing_calls;
mod firewalls;
mod lost_files;
mod read_replicas;
mod rejoins;
mod repairs;
mod restores;
mod rollbacks;
mod safeguards;

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_kv_service::{Consistency, Error};
use balsa_kv_statemachine::{DeleteRangeRequest, KeyRange, KvError, PutRequest};
use balsa_raft_core::Random;
use balsa_raft_storage::testing::Outage;
use tokio::time::sleep;

use balsa_sim::network::Bottleneck;
use balsa_sim::nodes::history::Origin;
use balsa_sim::nodes::machine::{Machine, Settings, Standing};
use balsa_sim::nodes::operator::{Operator, Style, url};
use balsa_sim::nodes::process::{Backup, Node, restore};
use balsa_sim::nodes::sickness::{Sickness, check_failover_on_slow_disks, check_majority};
use balsa_sim::nodes::world::World;
use balsa_sim::nodes::{Options, Report, clients, faults, property, simulate};
use balsa_sim::trace::Trace;

/// Nothing takes longer than this, in simulated time.
const LIMIT: Duration = Duration::from_secs(60);
/// Long enough for elections, and for a leader to regard a silent member as gone.
const A_WHILE: Duration = Duration::from_secs(10);

const LOST_DIRECTORY: &str = "was in the cluster before";
const FORCED_ELSEWHERE: &str = "a new cluster was forced from another member";

#[test]
fn a_cluster_grows_from_one_to_five_under_load() {
    scenario(joining(1, 5), async |scene| {
        tokio::task::spawn_local(clients::use_keys(Rc::clone(scene.world)));
        for (machines, voters) in [(&[1][..], 1), (&[2], 2), (&[3, 4], 4), (&[5], 5)] {
            scene.start(machines);
            scene.wait_for_voters(voters).await;
            scene.put(1).await;
        }
        scene.get(5).await;
    });
}

#[test]
fn a_node_that_loses_power_at_any_step_of_joining_leaves_no_orphan() {
    scenario(joining(3, 4), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;

        // Each attempt begins with an empty directory, and gets a little further.
        let machine = scene.machine(4);
        for operations in (1..).step_by(3) {
            machine.wipe(scene.world);
            machine.disk.borrow().crash_at(Some(operations));
            let losses = scene.count("power losses in a disk operation");
            scene.start(&[4]);
            let has_crashed = || scene.count("power losses in a disk operation") > losses;
            scene.until("a crash or a vote", || has_crashed() || scene.are_voters(4)).await;
            if !has_crashed() {
                assert!(operations > 20, "joining took only {operations} disk operations");
                break;
            }
            // The node must get over the crash by itself, unless it loses its directory too.
            if operations % 2 == 0 {
                scene.wait_for_voters(4).await;
            }
        }
    });
}

#[test]
fn all_nodes_of_a_bootstrap_vote_even_after_a_crash() {
    scenario(joining(3, 3), async |scene| {
        // The second and third node announce their ids, but look for the cluster at a dead address.
        for number in [2, 3] {
            scene.settings(number).join = vec![url(number), url(9)];
        }
        scene.start(&[1, 2, 3]);
        scene.until("the bootstrap", || scene.machine(1).node().is_some()).await;
        assert_eq!(scene.machine(1).node().unwrap().status().membership.voters.len(), 3);

        scene.crash(&[2, 3]);
        for number in [2, 3] {
            scene.settings(number).join = vec![url(1), url(2), url(3)];
        }
        scene.start(&[2]);
        scene.put(1).await;

        // Now there is no leader without the vote of a node that has never had an entry.
        scene.crash(&[2]);
        scene.machine(1).wipe(scene.world);
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        scene.get(1).await;
    });
}

#[test]
fn an_initial_member_that_is_told_to_join_helps_to_bootstrap() {
    scenario(listed(2), async |scene| {
        scene.start(&[1]);
        scene.until("the first start", || scene.machine(1).node().is_some()).await;
        scene.settings(2).join_existing = true;
        scene.start(&[2]);
        scene.wait_for_voters(2).await;
    });
}

#[test]
fn a_rebuilt_machine_with_a_new_name_replaces_the_member_at_its_address() {
    scenario(joining(3, 3), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;

        scene.machine(3).wipe(scene.world);
        scene.settings(3).name = "rebuilt".to_owned();
        scene.start(&[3]);
        scene.wait_for_voters(3).await;
    });
}

/// The new names are only in the store, whose state a restarted node has yet to rebuild.
#[test]
fn members_relocate_under_names_that_their_membership_lacks() {
    scenario(listed(3), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        scene.crash(&[1, 2, 3]);
        for number in [1, 2, 3] {
            scene.settings(number).name = format!("renamed{number}");
        }
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;

        scene.crash(&[1, 2, 3]);
        for number in [1, 2, 3] {
            scene.settings(number).url = url(10 + number);
        }
        let members = scene.operator(3).members();
        for number in [1, 2, 3] {
            scene.settings(number).relocated.clone_from(&members);
        }
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
    });
}

#[test]
fn a_namesake_and_a_copy_of_a_running_member_are_rejected() {
    scenario(joining(3, 4), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;

        scene.settings(4).name = "n2".to_owned();
        scene.assert_reports(4, &["is running", "empty directory"]).await;
        scene.machine(4).replace_disk(scene.world, scene.machine(2).copy_disk(), None);
        scene.assert_reports(4, &["is running", "empty directory"]).await;
        assert!(scene.are_voters(3));
    });
}

#[test]
fn a_clone_never_takes_the_place_of_its_original() {
    scenario(joining(3, 4), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        scene.machine(4).replace_disk(scene.world, scene.machine(3).copy_disk(), None);
        *scene.settings(4) = Settings { name: "n3".to_owned(), url: url(4), ..single() };
        scene.assert_reports(4, &["is a copy", "restore a backup"]).await;

        // While the original reboots, the clone looks only at its own installation.
        scene.crash(&[3]);
        scene.settings(4).join = vec![url(9)];
        scene.start(&[4]);
        sleep(A_WHILE).await;
        assert_eq!(scene.machine(4).describe(), "is starting");

        scene.crash(&[4]);
        scene.start(&[3]);
        scene.wait_for_voters(3).await;
    });
}

#[test]
fn a_wiped_member_that_reaches_none_of_its_initial_members_reports_the_loss() {
    scenario(listed(3), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;

        scene.machine(1).wipe(scene.world);
        for number in [2, 3] {
            scene.world.network.cut(&url(1), &url(number));
        }
        scene.assert_reports(1, &[LOST_DIRECTORY, "remove the member and add it again"]).await;
        scene.put(2).await;
    });
}

#[test]
fn one_member_cannot_be_restored_into_an_earlier_restore_of_its_backup() {
    scenario(listed(3), async |scene| {
        let backup = scene.restore_new_cluster().await;
        scene.machine(1).wipe(scene.world);
        restore(scene.world, scene.machine(1), &scene.operator(3).members(), &backup);

        scene.assert_reports(1, &[LOST_DIRECTORY, "stop all members of the old cluster"]).await;
        scene.put(2).await;
    });
}

/// The new leader and the member that is left over have no record of each other.
#[test]
fn a_member_of_an_earlier_restore_rejects_a_leader_that_the_later_one_has_added() {
    scenario(joining(3, 4), async |scene| {
        let backup = scene.restore_new_cluster().await;
        scene.crash(&[3]);
        scene.operator(3).restore(&backup, Some(scene.machine(3).id));
        scene.put(1).await;

        scene.settings(4).priority = 1;
        scene.start(&[4]);
        let leader = scene.ready(4).await;
        scene.until("the new member to lead", || leader.leader() == Some(leader.member)).await;

        scene.start(&[3]);
        sleep(A_WHILE).await;
        assert!(scene.machine(3).ready_node().is_none());
        scene.put(1).await;
    });
}

#[test]
fn a_member_of_an_earlier_restore_dismisses_no_member_of_the_later_one() {
    scenario(joining(3, 3), async |scene| {
        // The first restore removes the id that the second one gives to n1 again.
        let backup = scene.restore_new_cluster().await;
        scene.operator(3).replace(scene.machine(1));
        scene.wait_for_voters(3).await;
        // After its restart, n3 must know that this membership is committed.
        sleep(A_WHILE).await;

        scene.crash(&[3]);
        scene.operator(3).restore(&backup, Some(scene.machine(3).id));
        let is_recorded =
            |node: Rc<Node>| node.status().membership.members[&node.member].storage_id.is_some();
        for number in [1, 2] {
            scene
                .until("a storage id", || scene.machine(number).node().is_some_and(is_recorded))
                .await;
        }

        scene.start(&[3]);
        sleep(A_WHILE).await;
        scene.put(1).await;
    });
}

/// The forced member has never heard of the one that returns, so it has not removed it either.
#[test]
fn a_cluster_that_is_forced_from_an_old_copy_rejects_later_members() {
    scenario(joining(1, 2), async |scene| {
        scene.start(&[1]);
        let cluster = scene.ready(1).await.history.cluster;
        let copy = scene.machine(1).copy_disk();
        scene.start(&[2]);
        scene.wait_for_voters(2).await;
        scene.put(2).await;

        scene.crash(&[2]);
        scene.machine(1).replace_disk(scene.world, copy, None);
        scene.force(1).await;
        scene.put(1).await;
        scene.assert_reports(2, &[FORCED_ELSEWHERE, "empty data directory"]).await;

        scene.machine(2).wipe(scene.world);
        scene.start(&[2]);
        scene.wait_for_voters(2).await;
        scene.crash(&[1, 2]);
        scene.start(&[1, 2]);
        scene.get(2).await;
        assert_eq!(scene.ready(2).await.history.cluster, cluster);
    });
}

#[test]
fn members_that_were_forced_in_turn_do_not_run_together() {
    scenario(listed(2), async |scene| {
        scene.start(&[1, 2]);
        scene.wait_for_voters(2).await;
        for number in [1, 2] {
            scene.crash(&[1, 2]);
            scene.force(number).await;
        }

        scene.assert_reports(1, &[FORCED_ELSEWHERE, "Keep the data of one"]).await;
        scene.put(2).await;
    });
}

#[test]
fn a_needless_force_does_not_stop_the_majority() {
    scenario(listed(3), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        scene.crash(&[1]);
        scene.put(2).await;

        faults::isolate(scene.world, scene.machine(1));
        scene.force(1).await;
        faults::heal(scene.world);
        sleep(A_WHILE).await;

        // After a restart it has no quorum at first, and must remember that it has had one.
        scene.crash(&[2]);
        scene.start(&[2]);
        scene.put(2).await;
        assert_ne!(scene.ready(2).await.history, scene.ready(1).await.history);
    });
}

#[test]
fn a_sole_voter_stops_when_the_cluster_that_it_should_join_returns() {
    scenario(joining(3, 4), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        scene.crash(&[1, 2, 3]);

        let own = vec![("n4".to_owned(), url(4))];
        *scene.settings(4) = Settings {
            name: "n4".to_owned(),
            url: url(4),
            initial_members: own,
            is_second_cluster: true,
            ..single()
        };
        scene.start(&[4]);
        scene.ready(4).await;
        scene.crash(&[4]);
        scene.settings(4).join = vec![url(1)];
        scene.start(&[4]);
        scene.ready(4).await;

        scene.start(&[1, 2, 3]);
        scene.assert_reports(4, &["leads to another cluster"]).await;
        scene.wait_for_voters(3).await;
    });
}

#[test]
fn the_leadership_moves_to_the_highest_priority_that_is_up() {
    scenario(listed(3), async |scene| {
        let leads = async |number| {
            let is_leader = |node: Rc<Node>| node.leader() == Some(node.member);
            scene
                .until("the preferred leader", || {
                    scene.machine(number).node().is_some_and(is_leader)
                })
                .await;
            sleep(A_WHILE).await;
            assert!(is_leader(scene.ready(number).await), "n{number} has lost the leadership");
        };
        for number in [1, 2, 3] {
            scene.settings(number).priority = number as u32;
        }

        scene.start(&[1, 2]);
        leads(2).await;
        scene.start(&[3]);
        leads(3).await;
        scene.crash(&[3]);
        leads(2).await;
    });
}

#[test]
fn a_lease_that_a_follower_renews_survives_a_killed_leader_and_then_expires() {
    scenario(listed(3), async |scene| {
        scene.start(&[1, 2, 3]);
        scene.wait_for_voters(3).await;
        let leader = scene.operator(3).leader().expect("a healthy cluster has a leader").id.0;
        let follower = scene.ready(leader % 3 + 1).await;
        let client = &follower.client;
        let ttl = Duration::from_secs(5);
        let lease = client.grant_lease(ttl).await.unwrap().lease;
        client.put_with(PutRequest { lease, ..PutRequest::new("leased", "") }).await.unwrap();

        let mut renewed = scene.world.now();
        for round in 0..15 {
            if round == 7 {
                scene.crash(&[leader]);
            }
            sleep(Duration::from_secs(1)).await;
            renewed = scene.world.now();
            assert_eq!(client.renew_lease(lease).await, Ok(Some(ttl)));
        }

        scene.until("the expiry", || follower.reader.view().lease_count() == 0).await;
        assert!(scene.world.now() >= renewed + ttl, "the lease has expired early");
        assert_eq!(client.get("leased").await, Ok(None));
    });
}

#[test]
fn one_full_disk_does_not_reach_the_clients_of_the_others() {
    for (is_leader, is_sudden) in [(true, true), (true, false), (false, true), (false, false)] {
        scenario(listed(3), async |scene| {
            let leader = scene.start_cluster().await;
            let sick = if is_leader { leader } else { leader % 3 + 1 };
            let healthy = scene.ready(sick % 3 + 1).await;

            for megabytes in (0..if is_sudden { 1 } else { 10 }).rev() {
                scene.machine(sick).leave_free(megabytes << 20);
                scene.assert_serves(&healthy, Duration::from_secs(1)).await;
            }
            scene.assert_serves(&healthy, A_WHILE).await;
            assert_ne!(scene.leader(), sick);

            scene.crash(&[sick]);
            scene.assert_serves(&healthy, A_WHILE).await;
            faults::heal(scene.world);
            scene.start(&[sick]);
            scene.wait_for_voters(3).await;
        });
    }
}

#[test]
fn two_full_disks_stop_puts_but_no_expiry_and_cause_no_transfer() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let healthy = scene.ready(leader % 3 + 1).await;
        let lease = healthy.client.grant_lease(Duration::from_secs(5)).await.unwrap().lease;
        let put = PutRequest { lease, ..PutRequest::new("leased", "") };
        healthy.client.put_with(put).await.unwrap();

        for number in [leader, (leader + 1) % 3 + 1] {
            // That is less than the reserve of 5 %, but enough for a small delete.
            let used_bytes = scene.machine(number).disk.borrow().used_bytes();
            scene.machine(number).leave_free(used_bytes / 25);
        }
        sleep(A_WHILE).await;
        assert_eq!(healthy.client.put("key", "").await, Err(KvError::NoSpace.into()));
        assert_eq!(healthy.client.get("leased").await, Ok(None));
        assert_eq!(scene.leader(), leader);

        faults::heal(scene.world);
        sleep(Duration::from_secs(1)).await;
        scene.assert_serves(&healthy, A_WHILE).await;
    });
}

#[test]
fn a_learner_with_a_full_disk_stops_nothing_and_returns() {
    for is_sudden in [true, false] {
        // Beside a sole voter, the learner would be half of a majority if it counted.
        scenario(listed(1).into_iter().chain(listed(2).pop()).collect(), async |scene| {
            scene.start(&[1]);
            let voter = scene.ready(1).await;
            voter.client.cluster().member_add_as_learner([url(2)]).await.expect("add a learner");
            scene.settings(2).join_existing = true;
            scene.start(&[2]);
            let learner = scene.ready(2).await;
            assert!(learner.status().membership.is_learner(learner.member));

            for megabytes in (0..if is_sudden { 1 } else { 10 }).rev() {
                scene.machine(2).leave_free(megabytes << 20);
                scene.assert_serves(&voter, Duration::from_secs(1)).await;
            }
            while scene.count("exits with a full disk") == 0 {
                assert!(scene.world.now() < LIMIT, "the learner does not run out of space");
                scene.machine(2).leave_free(0);
                voter.client.put("large", vec![0; 1 << 20]).await.expect("put");
                scene.assert_serves(&voter, Duration::from_secs(1)).await;
            }
            scene.assert_serves(&voter, A_WHILE).await;

            faults::heal(scene.world);
            let revision = voter.client.revision();
            let has_caught_up = |node: Rc<Node>| node.client.revision() >= revision;
            let has_returned = || scene.machine(2).ready_node().is_some_and(has_caught_up);
            scene.until("the learner to return", has_returned).await;
        });
    }
}

#[test]
fn disks_that_are_equally_slow_or_short_cause_no_transfer() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        let node = scene.ready(1).await;
        let first_term = node.status().hard_state.term;

        for machine in &scene.world.machines {
            machine.sync_ms.store(400, Ordering::Relaxed);
        }
        let end = scene.world.now() + LIMIT;
        while scene.world.now() < end {
            node.client.put("key", "").await.expect("put");
        }
        faults::heal(scene.world);

        // Equal disks fill up at slightly different times.
        for offset in 0..3 {
            let machine = scene.machine((scene.leader() + offset - 1) % 3 + 1);
            let used_bytes = machine.disk.borrow().used_bytes();
            machine.leave_free(used_bytes / 25);
            sleep(Duration::from_secs(1)).await;
        }
        sleep(LIMIT).await;
        assert_eq!(node.client.put("key", "").await, Err(KvError::NoSpace.into()));
        assert_eq!(node.status().hard_state.term, first_term);
    });
}

#[test]
fn a_leader_that_is_short_of_space_does_not_hand_over_to_a_slow_disk() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let node = scene.ready(leader).await;
        // Without its slow disk, this follower would be chosen.
        let slow = leader % 3 + 1;
        scene.machine(slow).sync_ms.store(100, Ordering::Relaxed);
        scene.world.set_latency_with(0, vec![(url(slow % 3 + 1), 5)]);
        scene.assert_serves(&node, A_WHILE).await;

        let used_bytes = scene.machine(leader).disk.borrow().used_bytes();
        scene.machine(leader).leave_free(used_bytes / 25);
        scene.assert_serves(&node, A_WHILE).await;
        assert_eq!(scene.leader(), slow % 3 + 1);
    });
}

#[test]
fn a_put_that_does_not_fit_through_the_links_of_the_leader_succeeds_under_the_next() {
    for bottleneck in [Bottleneck::MaxFrame(1450), Bottleneck::Bandwidth(5_000)] {
        scenario(listed(3), async |scene| {
            let leader = scene.start_cluster().await;
            let follower = scene.ready(leader % 3 + 1).await;
            scene.world.set_bottlenecks(vec![(url(leader), bottleneck)]);
            follower.client.put("large", vec![0; 50_000]).await.expect("put");
            assert_ne!(scene.leader(), leader);
        });
    }
}

#[test]
fn the_member_that_reaches_both_others_takes_over() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let cut_off = leader % 3 + 1;
        scene.world.network.cut(&url(leader), &url(cut_off));
        scene.world.network.cut(&url(cut_off), &url(leader));
        sleep(A_WHILE).await;

        assert_eq!(scene.leader(), cut_off % 3 + 1);
        scene.put(cut_off).await;
        scene.put(leader).await;
    });
}

#[test]
fn on_slow_disks_a_working_leader_stays_and_a_dead_one_is_replaced() {
    for sync_ms in [800, 2000] {
        scenario(listed(3), async |scene| {
            let node = scene.ready(scene.start_cluster().await).await;
            let term = node.status().hard_state.term;
            for number in 1..=3 {
                scene.machine(number).sync_ms.store(sync_ms, Ordering::Relaxed);
            }
            for _ in 0..8 {
                node.client.put("slow", "").await.expect("put");
            }
            assert_eq!(node.status().hard_state.term, term);

            check_failover_on_slow_disks(&scene.operator(3), sync_ms).await;
        });
    }
}

#[test]
fn a_defragmentation_waits_only_for_its_own_snapshot() {
    scenario(listed(1), async |scene| {
        scene.settings(1).snapshot_entries = 1;
        scene.start(&[1]);
        let node = scene.ready(1).await;
        scene.machine(1).max_delay_ms.store(50, Ordering::Relaxed);
        for _ in 0..20 {
            let node = Rc::clone(&node);
            tokio::task::spawn_local(
                async move { while node.client.put("busy", "").await.is_ok() {} },
            );
            sleep(Duration::from_millis(10)).await;
        }

        let defragment = tokio::time::timeout(A_WHILE / 10, node.client.maintenance().defragment());
        defragment.await.expect("finish while snapshots follow each other").expect("defragment");
    });
}

#[test]
fn a_renewal_over_slow_links_succeeds_and_promises_less() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let client = &scene.ready(leader % 3 + 1).await.client;
        let lease = client.grant_lease(A_WHILE).await.expect("grant").lease;
        assert_eq!(client.renew_lease(lease).await.expect("renew"), Some(A_WHILE));

        scene.world.set_latency_with(0, (1..=3).map(|number| (url(number), 300)).collect());
        let rest = A_WHILE - Duration::from_secs(1);
        assert_eq!(client.renew_lease(lease).await.expect("renew"), Some(rest));
    });
}

#[test]
fn a_paused_leader_does_nothing_and_is_replaced() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        let paused = scene.ready(leader).await;
        let before = paused.status();
        scene.machine(leader).pause(scene.world, A_WHILE);

        sleep(A_WHILE / 2).await;
        scene.put(leader % 3 + 1).await;
        assert_eq!(paused.status(), before);
        scene.get(leader).await;
        assert_ne!(scene.leader(), leader);
    });
}

#[test]
fn a_sick_majority_fails_the_check_for_a_sick_minority() {
    let cases = [
        (Sickness::Dead, "no leader has become stable"),
        (Sickness::FullDisk(1000), "fails"),
        (Sickness::SlowDisk(2500), "has not expired"),
    ];
    for (sickness, expected) in cases {
        let report = play(listed(3), async |scene| {
            let leader = scene.start_cluster().await;
            let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
            let sick = followers.map(|number| (scene.machine(number), sickness));
            check_majority(&scene.operator(3), &sick).await;
        });
        let failure =
            report.failure.unwrap_or_else(|| panic!("the check passes with {sickness:?}"));
        assert_eq!(failure.name(), property::MAJORITY_SERVES);
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn whatever_has_filled_the_disks_can_be_deleted() {
    fill_and_delete(1, 18);
}

#[test]
#[ignore = "takes 40 seconds; run by `make test-long`"]
fn whatever_has_filled_the_disks_can_be_deleted_long() {
    // Smaller puts take too long here. Tests with processes have them.
    fill_and_delete(8, 12);
}

#[test]
fn space_is_kept_for_the_largest_lease_but_not_for_deleting_all_keys() {
    scenario(listed(1), async |scene| {
        scene.machine(1).leave_free(300 << 20);
        scene.start_cluster().await;
        let node = scene.ready(1).await;
        let client = &node.client;
        let key = |number: u64| format!("{number:02}{}", "k".repeat(1 << 19));
        let kept_mib = || node.reader.view().cleanup_bytes() >> 20;

        let lease = client.grant_lease(LIMIT).await.expect("grant a lease").lease;
        for number in 0..6 {
            let put = PutRequest { lease, ..PutRequest::new(key(number), "") };
            client.put_with(put).await.expect("put with the lease");
        }
        for number in 6..30 {
            client.put(key(number), "").await.expect("put");
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(kept_mib(), 12);

        // The first time, the node reacts with a snapshot, which takes some of that space.
        for _ in 0..2 {
            let headroom = client.cluster().replica().space().headroom_bytes;
            scene.machine(1).leave_free(headroom + (20 << 20));
            sleep(A_WHILE).await;
        }
        assert_eq!(client.cluster().replica().disk_pressure(), None);
        let range = KeyRange::between(key(0), key(99));
        let all = client.delete_range(DeleteRangeRequest { range, prev_kv: false }).await;
        assert_eq!(all.err(), Some(KvError::TooLarge.into()));

        scene.until("the expiry", || node.reader.view().lease_count() == 0).await;
        assert!(kept_mib() < 12);
    });
}

/// Fills and empties one and three voters in each round, with puts of `2^min_exponent` bytes or more.
fn fill_and_delete(rounds: usize, min_exponent: u64) {
    let mut random = Random::new(1);
    for voters in [1, 3].repeat(rounds) {
        let total_bytes = 1 << random.between(min_exponent, 20);
        let key_bytes = 1 + (total_bytes >> random.below(4).pow(2));
        let value_bytes = 1 + total_bytes - key_bytes;
        println!("{voters} voters, keys of {key_bytes} bytes, values of {value_bytes}");

        scenario(listed(voters), async |scene| {
            scene.world.machines.iter().for_each(|machine| machine.leave_free(64 << 20));
            scene.start_cluster().await;
            let client = &scene.ready(1).await.client;

            let key = |number: u64| format!("{number:05}{}", "k".repeat(key_bytes));
            let mut rejections = 0;
            let mut count = 0;
            loop {
                match client.put(key(count), vec![0; value_bytes]).await {
                    Ok(_) => {
                        count += 1;
                        rejections = 0;
                    }
                    Err(Error::Request(KvError::NoSpace)) if rejections == 10 => break,
                    Err(Error::Request(KvError::NoSpace)) => {
                        rejections += 1;
                        sleep(Duration::from_secs(1)).await;
                    }
                    Err(error) => panic!("{error}"),
                }
            }

            // As the runbook says: delete in smaller batches if necessary, and compact after each.
            let mut batch = count;
            while count > 0 {
                let first = count.saturating_sub(batch);
                let range = KeyRange::between(key(first), key(count));
                match client.delete_range(DeleteRangeRequest { range, prev_kv: false }).await {
                    Ok(deleted) => {
                        count = first;
                        client.compact_physical(deleted.revision).await.expect("compact");
                        // Deletes share the space that the last check of the disk has found.
                        sleep(Duration::from_secs(1)).await;
                    }
                    Err(Error::Request(KvError::TooLarge)) if batch > 1 => batch /= 2,
                    Err(error) => panic!("{error} at {:?}", client.cluster().replica().space()),
                }
            }
            scene.until("room", || client.cluster().replica().disk_pressure().is_none()).await;
            client.put("key", "").await.expect("put after the cleanup");
            assert_eq!(scene.count("exits with a full disk"), 0);
        });
    }
}

/// As with packet loss, the delays come and go.
#[test]
fn a_leader_whose_links_are_often_late_hands_over() {
    scenario(listed(3), async |scene| {
        let leader = scene.start_cluster().await;
        sleep(A_WHILE).await;

        for (late_ms, prompt_ms) in [(1000, 2400), (300, 2400), (300, 2400)] {
            scene.world.set_latency_with(1, vec![(url(leader), 150)]);
            sleep(Duration::from_millis(late_ms)).await;
            scene.world.set_latency(1);
            sleep(Duration::from_millis(prompt_ms)).await;
        }
        assert_ne!(scene.leader(), leader);
    });
}

#[test]
fn a_slow_link_that_moves_causes_one_transfer_for_each_move() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        let term = async || scene.ready(1).await.status().hard_state.term.0;
        let first_term = term().await;

        // Equal delays give no reason to hand over.
        scene.world.network.set_latency(|_, _| Duration::from_millis(50));
        sleep(LIMIT).await;
        assert_eq!(term().await, first_term);

        // The second transfer waits twice as long, although another member decides it.
        for (moves, patience) in [(1, 5), (2, 10), (3, 20)] {
            let slow = scene.leader();
            let slow_url = url(slow);
            scene.world.network.set_latency(move |from, to| {
                Duration::from_millis(if [from, to].contains(&&*slow_url) { 50 } else { 1 })
            });
            sleep(Duration::from_secs(patience - 1)).await;
            assert_eq!(scene.leader(), slow);
            sleep(Duration::from_secs(6)).await;
            assert_ne!(scene.leader(), slow);
            sleep(LIMIT * 3 / 4).await;
            assert_eq!(term().await, first_term + moves);
        }
    });
}

/// Machines whose `join` names the first `seeds` of them.
fn joining(seeds: u64, machines: u64) -> Vec<Settings> {
    Style::Join.settings(seeds, machines, single().snapshot_entries)
}

/// Machines that are all initial members.
fn listed(machines: u64) -> Vec<Settings> {
    Style::InitialMembers.settings(machines, machines, single().snapshot_entries)
}

/// The settings of a node without peers.
fn single() -> Settings {
    Settings { snapshot_entries: 50, ..Settings::default() }
}

fn scenario(machines: Vec<Settings>, script: impl AsyncFnOnce(&Scene<'_>)) {
    let report = play(machines, script);
    assert_eq!(report.failure, None, "after {}", report.ended);
}

fn play(machines: Vec<Settings>, script: impl AsyncFnOnce(&Scene<'_>)) -> Report {
    let script = async |world: &Rc<World>| script(&Scene { world }).await;
    simulate(1, machines, &Options::default(), Trace::silent(), script)
}

/// The steps of a script. Machines are numbered from 1.
struct Scene<'a> {
    world: &'a Rc<World>,
}

impl Scene<'_> {
    fn machine(&self, number: u64) -> &Machine {
        &self.world.machines[number as usize - 1]
    }

    fn settings(&self, number: u64) -> std::cell::RefMut<'_, Settings> {
        self.machine(number).settings.borrow_mut()
    }

    fn operator(&self, voters: usize) -> Operator<'_> {
        Operator { world: self.world, style: Style::Join, cluster: &self.world.machines[..voters] }
    }

    fn count(&self, what: &str) -> u64 {
        self.world.counts.borrow().get(what).copied().unwrap_or_default()
    }

    fn start(&self, numbers: &[u64]) {
        for machine in numbers.iter().map(|number| self.machine(*number)) {
            machine.standing.set(Standing::New);
            machine.restart(self.world, Outage::Kill, Duration::ZERO);
        }
    }

    fn crash(&self, numbers: &[u64]) {
        for number in numbers {
            self.machine(*number).turn_off(self.world, Outage::PowerLoss);
        }
    }

    /// Starts all machines, and returns the leader once they are voters.
    async fn start_cluster(&self) -> u64 {
        let voters = self.world.machines.len();
        self.start(&Vec::from_iter(1..=voters as u64));
        self.wait_for_voters(voters).await;
        self.leader()
    }

    fn leader(&self) -> u64 {
        let operator = self.operator(self.world.machines.len());
        operator.leader().expect("the cluster has a leader").id.0
    }

    /// Checks that no put or delete fails for this long, and that a lease expires meanwhile or soon
    /// after. A new leader restarts it once.
    async fn assert_serves(&self, node: &Node, duration: Duration) {
        let ttl = Duration::from_secs(2);
        node.client.grant_lease(ttl).await.expect("grant a lease");
        let start = self.world.now();
        while self.world.now() < start + duration || node.reader.view().lease_count() > 0 {
            node.client.put("probe", "").await.expect("put");
            node.client.delete("probe").await.expect("delete");
            let has_expired = node.reader.view().lease_count() == 0;
            assert!(has_expired || self.world.now() < start + 3 * ttl, "the lease expires late");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Forces a new cluster, which may keep any part of the old history.
    async fn force(&self, number: u64) {
        let parent = self.world.current.get().expect("a cluster has formed");
        self.world.origin.set(Some(Origin { parent, revision: 1 }));
        self.settings(number).force = true;
        self.start(&[number]);
        self.ready(number).await;
    }

    /// Starts three voters, and replaces their cluster by a restore of its backup, which it
    /// returns.
    async fn restore_new_cluster(&self) -> Backup {
        self.start(&[1, 2, 3]);
        self.put(1).await;
        let backup = self.ready(1).await.backup().await.expect("take a backup");

        self.operator(3).restore(&backup, None);
        self.wait_for_voters(3).await;
        self.put(1).await;
        // Each member records what is committed once it is idle.
        sleep(A_WHILE).await;
        backup
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        if !self.world.wait_for(LIMIT, holds).await {
            self.operator(self.world.machines.len()).give_up(&format!("waited for {what}")).await;
        }
    }

    async fn ready(&self, number: u64) -> Rc<Node> {
        self.until("a ready node", || self.machine(number).ready_node().is_some()).await;
        self.machine(number).ready_node().expect("the node is ready")
    }

    /// Whether the first machines are ready, and are all the members.
    fn are_voters(&self, voters: usize) -> bool {
        self.operator(voters).is_healthy()
    }

    async fn wait_for_voters(&self, voters: usize) {
        self.until("all members to vote", || self.are_voters(voters)).await;
    }

    /// Starts a node unless it is running, and checks that it ends with all `words` in its error.
    async fn assert_reports(&self, number: u64, words: &[&str]) {
        let machine = self.machine(number);
        if machine.process().is_none() {
            self.start(&[number]);
        }
        machine.standing.set(Standing::Damaged);
        self.until("an error", || machine.complaint().is_some()).await;

        let message = machine.describe();
        assert!(words.iter().all(|word| message.contains(word)), "n{number} {message}");
    }

    async fn put(&self, number: u64) {
        let node = self.ready(number).await;
        // A write to a leader that has just crashed times out.
        if clients::put(self.world, &node, clients::key(0)).await.is_err() {
            clients::put(self.world, &node, clients::key(0)).await.expect("put a key");
        }
    }

    /// Reads the key. The history checks that no write to it is lost.
    async fn get(&self, number: u64) {
        let node = self.ready(number).await;
        let read = clients::get(self.world, &node, clients::key(0), Consistency::Linearizable);
        read.await.expect("get a key");
    }
}
