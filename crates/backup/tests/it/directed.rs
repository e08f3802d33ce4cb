//! One disaster at a time, with what the operator gets to see.

use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_backup::{Error, REVISION_BUMP, RestorePoint};
use balsa_kv_statemachine::auth::AuthChange;
use balsa_kv_statemachine::{DeleteRangeRequest, GrantLeaseRequest, KeyRange, LeaseId, Operation};
use tokio::time::sleep;

use crate::world::{DAY_MS, World, restore, simulate};

const MINUTE: Duration = Duration::from_secs(60);

#[track_caller]
pub(crate) fn assert_fails<T: std::fmt::Debug>(outcome: &Result<T, Error>, why: &str) {
    assert!(outcome.as_ref().is_err_and(|error| error.to_string().contains(why)), "{outcome:?}");
}

/// Runs a cutover whose command kills the source.
pub(crate) async fn cut_over(world: &World) -> Result<i64, Error> {
    let source = world.source.clone();
    let stop = async move || {
        source.lock().kill();
        Ok(())
    };
    world.cut_over(stop).wait().await
}

#[test]
fn a_verification_reads_an_intact_snapshot_once() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.put("after the snapshot");
        world.until_recorded().await;
        world.recorder = None;
        world.follower = None;
        world.objects.reads.lock().unwrap().clear();

        let report = world.archive().verify().await.unwrap();
        assert_eq!((report.snapshots, report.last_revision), (1, Some(world.revision())));
        assert!(report.segments > 0 && report.problems.is_empty(), "{report:?}");

        let reads = world.objects.reads.lock().unwrap();
        let part_reads = reads.iter().filter(|name| name.starts_with("parts/")).count();
        assert_eq!(part_reads, world.objects.in_directory("parts").len());
    });
}

#[test]
fn an_empty_source_halts_the_recorder_until_the_operator_accepts_it() {
    simulate(async {
        let mut world = World::with_standby().await;
        let revision = world.revision();
        assert_fails(&world.accept().await, "nothing to accept");

        world.wipe_source();
        sleep(MINUTE).await;
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, None).await.unwrap();
        assert_eq!((report.revision, report.keys), (revision, 20));
        assert!(report.missing.is_some_and(|why| why.contains("has gone back from revision 21")));
        let problems = world.archive().verify().await.unwrap().problems;
        assert!(problems[0].to_string().contains("has halted"), "{problems:?}");

        world.accept().await.unwrap();
        world.until_recorded().await;
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, None).await.unwrap();
        let earlier = report.earlier_history;
        assert_eq!((report.keys, earlier.is_some()), (0, true));
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, earlier).await.unwrap();
        assert_eq!(report.keys, 20);
    });
}

#[test]
fn consent_holds_only_for_the_history_that_was_accepted() {
    simulate(async {
        let mut world = World::with_standby().await;
        let backup = (world.source.lock().snapshot(), Default::default());
        world.restore_source(&backup, REVISION_BUMP);
        world.until("the halt", async || world.journal.has_logged("halted, because")).await;

        world.recorder = None;
        let accepted = world.accept().await.unwrap();
        assert!(accepted.contains("at revision 1000000021 with 20 keys"), "{accepted}");
        world.wipe_source();
        world.start_recorder();
        sleep(MINUTE).await;
        assert!(world.journal.has_logged("The source is at revision 1 with 0 keys"));
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, None).await.unwrap();
        assert_eq!(report.keys, 20);
    });
}

#[test]
fn a_halted_recorder_resumes_when_the_old_history_is_back() {
    simulate(async {
        let mut world = World::with_standby().await;
        let backup = (world.source.lock().snapshot(), Default::default());
        world.wipe_source();
        world.until("the halt", async || world.journal.has_logged("halted, because")).await;

        world.restore_source(&backup, 0);
        world.put("after");
        world.until_followed().await;
        assert_eq!(cut_over(&world).await.unwrap(), 22);
    });
}

#[test]
fn a_halt_outlasts_a_source_that_overwrites_and_compacts_the_difference() {
    simulate(async {
        let mut world = World::with_standby().await;
        let backup = (world.source.lock().snapshot(), Default::default());
        let update_all = |world: &World| (0..20).for_each(|key| world.put(&format!("key {key}")));
        world.put("lost");
        update_all(&world);
        world.until_recorded().await;

        world.restore_source(&backup, 0);
        world.until("the halt", async || world.journal.has_logged("halted, because")).await;
        (0..2).for_each(|_| update_all(&world));
        world.compact();

        sleep(MINUTE).await;
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, None).await.unwrap();
        assert_eq!(report.keys, 21);
    });
}

#[test]
fn a_gap_is_recognized_although_the_first_keys_are_short_lived() {
    simulate(async {
        let mut world = World::new();
        (0..10).for_each(|number| world.put(&format!("jobs/{number}")));
        world.put("settings/colour");
        world.start_recorder();
        world.until_recorded().await;

        world.recorder = None;
        let jobs = DeleteRangeRequest { range: KeyRange::prefix("jobs/"), prev_kv: false };
        world.write(&Operation::DeleteRange(jobs));
        world.put("jobs/new");
        world.compact();
        world.start_recorder();
        world.until_recorded().await;
    });
}

#[test]
fn a_source_that_was_restored_with_a_bump_is_no_mere_gap() {
    simulate(async {
        let mut world = World::with_standby().await;
        let backup = (world.source.lock().snapshot(), Default::default());
        world.restore_source(&backup, REVISION_BUMP);
        world.until("the halt", async || world.journal.has_logged("revision was bumped")).await;
    });
}

#[test]
fn a_standby_keeps_its_data_when_the_source_starts_empty() {
    simulate(async {
        let mut world = World::with_standby().await;
        let revision = world.revision();
        world.wipe_source();

        // The same revision, so that only the keys tell.
        (0..20).for_each(|number| world.put(&format!("key {number}")));
        assert_fails(&cut_over(&world).await, "another history than the standby");

        world.until("the halt", async || world.accept().await.is_ok()).await;
        assert_fails(&world.follower.take().unwrap().wait().await, "It keeps its data");
        assert_fails(&world.force_promotion(false).await, "add --ignore-archive");
        assert_eq!(world.force_promotion(true).await.unwrap(), revision);
    });
}

#[test]
fn a_standby_before_a_gap_can_be_promoted_by_force() {
    simulate(async {
        let mut world = World::with_standby().await;
        let revision = world.revision();
        world.recorder = None;
        (0..2).for_each(|_| world.put("unrecorded"));
        world.compact();

        world.start_recorder();
        world.until_recorded().await;
        assert_fails(&cut_over(&world).await, "has compacted the revisions after 21");
        assert_fails(&world.force_promotion(false).await, "add --ignore-archive");
        assert_eq!(world.force_promotion(true).await.unwrap(), revision);
    });
}

#[test]
fn changed_users_take_a_snapshot_and_are_named_by_the_cutover() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.settings.snapshot_interval = 60 * MINUTE;
        world.start_recorder();
        world.add_role("app");
        world.put("after");
        world.until("a snapshot", async || world.archive().list().await.unwrap().len() == 2).await;
        assert!(world.archive().list().await.unwrap().iter().all(|range| range.generation == 1));

        world.until_followed().await;
        assert_fails(&cut_over(&world).await, "was restored: the role app.");
    });
}

#[test]
fn a_repeated_cutover_finds_later_writes_in_the_archive() {
    simulate(async {
        let mut world = World::with_standby().await;
        let failed = world.cut_over(async || Err("no".to_owned())).wait().await;
        assert_fails(&failed, "The cutover is unfinished");

        world.follower = None;
        world.source.lock().fences.clear();
        world.put("acknowledged");
        world.until_recorded().await;
        world.source.lock().kill();
        assert_fails(&cut_over(&world).await, "fenced at revision 21, but has reached 22");

        // The remedy that the error names.
        world.source.lock().start();
        world.start_follower();
        assert_eq!(cut_over(&world).await.unwrap(), 22);
    });
}

#[test]
fn a_repeated_cutover_asks_a_member_that_has_no_leader() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.cut_over(async || Err("no".to_owned())).wait().await.unwrap_err();
        world.recorder = None;
        world.source.lock().fences.clear();
        world.put("acknowledged");

        world.source.lock().lacks_leader = true;
        cut_over(&world).await.unwrap_err();
        world.source.lock().kill();
        cut_over(&world).await.unwrap_err();
    });
}

#[test]
fn a_repeated_cutover_finds_changed_users_in_the_archive() {
    simulate(async {
        let world = World::with_standby().await;
        world.cut_over(async || Err("no".to_owned())).wait().await.unwrap_err();
        let role = Operation::Auth(AuthChange::AddRole { role: "app".to_owned() });
        world.source.lock().execute(&role).unwrap();
        world.until("the change", async || world.journal.has_logged("roles have changed")).await;

        world.source.lock().kill();
        assert_fails(&cut_over(&world).await, "users or roles have changed");
    });
}

#[test]
fn a_cutover_notices_a_fence_that_is_cleared_while_it_stops_the_source() {
    simulate(async {
        let world = World::with_standby().await;
        let source = world.source.clone();
        let stop = async move || {
            source.lock().fences.clear();
            sleep(Duration::from_millis(100)).await;
            source.lock().kill();
            Ok(())
        };
        assert_fails(&world.cut_over(stop).wait().await, "has cleared the source's fence");
        assert!(cut_over(&world).await.is_err(), "a later run has forgotten it");
    });
}

#[test]
fn the_ttls_of_leases_are_looked_up_before_the_fence() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.recorder = None;
        for lease in (1..=100).map(LeaseId) {
            world.write(&Operation::GrantLease(GrantLeaseRequest { lease, ttl_seconds: 100 }));
        }

        cut_over(&world).await.unwrap();
        assert_eq!(world.source.lock().fenced_lookups, 0);
        assert_eq!(world.standby.as_ref().unwrap().lock().view().lease_count(), 100);
    });
}

#[test]
fn a_clock_that_was_wrong_for_a_while_decides_nothing() {
    for error in [DAY_MS, -DAY_MS] {
        simulate(async {
            let mut world = World::with_standby().await;
            world.settings.retention = 60 * MINUTE;
            world.journal.clock_error.store(error, Ordering::Relaxed);
            world.start_recorder();
            sleep(Duration::from_secs(8)).await;
            world.journal.clock_error.store(0, Ordering::Relaxed);

            world.put("before");
            sleep(Duration::from_secs(2)).await;
            let time = world.journal.true_time();
            sleep(Duration::from_secs(2)).await;
            world.put("after");
            world.until_followed().await;

            let restored = restore(&world.archive(), RestorePoint::Time(time), None).await;
            assert_eq!(restored.unwrap().0.revision, 22);
            assert_eq!(world.archive().list().await.unwrap()[0].snapshot, 1, "nothing has expired");
            assert_eq!(world.force_promotion(false).await.unwrap(), 23);
        });
    }
}

#[test]
fn a_full_archive_frees_space_with_a_shorter_retention() {
    simulate(async {
        let mut world = World::new();
        world.settings.retention = 60 * MINUTE;
        world.put("first");
        world.start_recorder();
        sleep(MINUTE).await;

        world.objects.fill();
        world.put("last");
        world.until("the error", async || world.journal.has_logged("cannot store a segment")).await;
        world.settings.retention = Duration::from_secs(1);
        world.start_recorder();
        world.until_recorded().await;
    });
}

#[test]
fn pruning_keeps_an_earlier_snapshot_instead_of_a_damaged_one() {
    simulate(async {
        let mut world = World::new();
        world.settings.retention = 60 * MINUTE;
        world.start_recorder();
        world.until("snapshots", async || world.objects.in_directory("snapshots").len() == 3).await;
        sleep(Duration::from_secs(2)).await;
        world.recorder = None;

        let (newest, _) = world.objects.in_directory("parts").pop().unwrap();
        world.objects.all.lock().unwrap().insert(newest, "damaged".into());
        let report = world.archive().prune(Duration::from_millis(1)).await.unwrap();
        assert_eq!(report.snapshots, 1);

        let oldest = world.archive().list().await.unwrap()[0].snapshot;
        restore(&world.archive(), RestorePoint::Latest, Some(oldest)).await.unwrap();
    });
}

#[test]
fn an_etcd_that_is_too_old_gets_one_error() {
    simulate(async {
        let mut world = World::new();
        world.source.lock().is_old = true;
        world.start_recorder();
        let error = world.recorder.take().unwrap().wait().await;
        assert!(error.to_string().contains("older than etcd 3.5"), "{error}");
    });
}

#[test]
fn consent_holds_only_for_the_source_that_the_operator_has_seen() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.restore_from_archive().await.unwrap();
        world.until("the halt", async || world.halted_source().await.is_some()).await;
        let seen = world.halted_source().await;

        world.wipe_source();
        world.until("the next halt", async || world.halted_source().await != seen).await;
        let outdated = world.archive().accept_history(seen.as_deref()).await;
        assert_fails(&outdated, "with 0 keys");
        assert_fails(&outdated, "THAT CLUSTER IS EMPTY");
    });
}

#[test]
fn restores_share_no_revisions_even_without_a_recorder() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.recorder = None;
        let first = world.restore_from_archive().await.unwrap().new_revision;
        let second = world.restore_from_archive().await.unwrap().new_revision;
        assert_eq!(second.abs_diff(first), REVISION_BUMP);

        world.objects.fill();
        let third = world.restore_from_archive().await.unwrap();
        assert!(third.new_revision > second && third.unreserved.is_some(), "{third:?}");
    });
}

#[test]
fn an_archive_works_without_its_marker() {
    simulate(async {
        let world = World::with_standby().await;
        world.objects.spoil_last("balsa-archive", true);
        world.put("later");
        world.until_recorded().await;
        let has_pruned = async || world.archive().list().await.unwrap()[0].snapshot > 1;
        world.until("the first snapshot to expire", has_pruned).await;
    });
}

#[test]
fn a_forced_promotion_replays_the_rest_of_the_archive() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.follower = None;
        world.put("recorded");
        world.until_recorded().await;
        assert_eq!(world.force_promotion(false).await.unwrap(), 22);
    });
}

#[test]
fn a_slow_bucket_stays_a_few_seconds_behind() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.follower = None;
        *world.objects.write_delay.lock().unwrap() = Duration::from_secs(2);
        for _ in 0..40 {
            world.put("key");
            sleep(Duration::from_secs(1)).await;
        }
        let newest = world.frozen_archive().list().await.unwrap().pop().unwrap();
        assert!(world.revision() - newest.to_revision <= 6, "{newest:?}");
        assert!(world.revision() - newest.from_revision <= 25, "{newest:?}");
    });
}

#[test]
fn users_that_keep_changing_cost_one_more_snapshot() {
    simulate(async {
        let mut world = World::new();
        world.settings.snapshot_interval = 60 * MINUTE;
        world.settings.retention = 60 * MINUTE;
        world.start_recorder();
        world.until_recorded().await;
        for tenant in 0..5 {
            world.add_role(&format!("tenant {tenant}"));
            sleep(Duration::from_secs(4)).await;
        }

        assert_eq!(world.objects.in_directory("parts").len(), 2);
        let (report, _) = restore(&world.archive(), RestorePoint::Latest, None).await.unwrap();
        assert!(!report.has_outdated_users);
    });
}

#[test]
fn old_keys_tell_a_gap_from_another_history_if_all_sampled_ones_are_gone() {
    for is_same in [true, false] {
        simulate(async {
            let mut world = World::new();
            let deploy = |world: &World, release: u64| {
                let all = DeleteRangeRequest { range: KeyRange::prefix("apps/"), prev_kv: false };
                world.write(&Operation::DeleteRange(all));
                (0..20).for_each(|app| world.put(&format!("apps/{app}/pod {release}")));
            };
            world.put("settings/colour");
            deploy(&world, 1);
            world.start_recorder();
            world.until_recorded().await;

            world.recorder = None;
            if !is_same {
                world.wipe_source();
                world.put("settings/colour");
                deploy(&world, 1);
            }
            deploy(&world, 2);
            world.compact();
            world.start_recorder();
            let expected = if is_same { "generation 2 begins" } else { "halted, because" };
            world.until(expected, async || world.journal.has_logged(expected)).await;
        });
    }
}

#[test]
fn damage_is_healed_by_a_snapshot_at_a_restart_or_at_the_next_audit() {
    for (directory, restarts) in [("segments", true), ("parts", false), ("snapshots", false)] {
        simulate(async {
            let mut world = World::new();
            world.settings.snapshot_interval = if restarts { 60 * MINUTE } else { 3 * MINUTE };
            world.start_recorder();
            world.until_recorded().await;
            world.put("damaged");
            world.until_recorded().await;

            world.objects.spoil_last(directory, false);
            world.put("later");
            sleep(Duration::from_secs(3)).await;
            if restarts {
                world.start_recorder();
            }
            world.until_restorable().await;
        });
    }
}
