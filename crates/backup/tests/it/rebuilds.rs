//! A source that has lost its disks comes back from the archive, or says why not.

use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_backup::{REVISION_BUMP, Rebuild, RebuildConfig, RebuildState, Survivor};

use crate::directed::{assert_fails, cut_over};
use crate::world::{World, simulate};

#[test]
fn a_source_is_rebuilt_again_before_it_has_a_snapshot() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.source.lock().lacks_snapshots = true;
        for _ in 0..2 {
            let before = world.revision();
            assert_eq!(world.rebuild_source().await.unwrap().abs_diff(before), REVISION_BUMP);
            (0..20).for_each(|number| world.put(&format!("after {before}/{number}")));
            world.until_recorded().await;
        }
        assert_eq!(world.source.lock().view().key_count(), 60);
        assert!(!world.journal.has_logged("halted"));
    });
}

#[test]
fn a_rebuild_waits_while_the_archive_moves_or_is_unreachable() {
    simulate(async {
        let mut world = World::with_standby().await;
        assert!(world.prepare_rebuild().await.is_err() && !world.journal.has_logged("rebuilding"));

        world.objects.is_down.store(true, Ordering::Relaxed);
        assert_fails(&world.rebuild_source().await, "the archive is unreachable");
        world.objects.is_down.store(false, Ordering::Relaxed);
        world.rebuild_source().await.unwrap();
    });
}

#[test]
fn one_of_two_rebuilds_wins_and_an_unfinished_claim_is_superseded() {
    simulate(async {
        let mut world = World::with_standby().await;
        world.source.lock().kill();
        let (one, other) = tokio::join!(world.prepare_rebuild(), world.prepare_rebuild());
        assert!(one.unwrap().claim(7).await.unwrap());
        assert!(!other.unwrap().claim(8).await.unwrap());
        assert_fails(&world.force_promotion(false).await, "the cluster 7 has replaced the source");

        assert!(world.rebuild_source().await.unwrap().cast_unsigned() > 3 * REVISION_BUMP);
        world.until_recorded().await;
    });
}

#[test]
fn a_source_that_returns_defeats_a_rebuild_or_outlives_its_claim() {
    for is_claimed in [false, true] {
        simulate(async {
            let world = World::with_standby().await;
            world.source.lock().kill();
            let mut rebuild = world.prepare_rebuild().await.unwrap();
            assert!(!is_claimed || rebuild.claim(7).await.unwrap());

            world.source.lock().start();
            world.put("later");
            world.until_recorded().await;
            assert!(!rebuild.claim(7).await.unwrap());
        });
    }
}

#[test]
fn a_first_installation_needs_consent_and_an_empty_archive() {
    simulate(async {
        let mut world = World::new();
        assert_fails(&world.prepare_rebuild().await, "--first-installation");

        let config = RebuildConfig { is_first_installation: true };
        let mut rebuild = Rebuild::new(world.archive(), config);
        let mut poll = async || rebuild.poll(1, &[], &std::env::temp_dir(), &|_| {}).await;
        assert_eq!(poll().await.unwrap(), RebuildState::FirstInstallation);

        world.start_recorder();
        world.until_restorable().await;
        world.objects.spoil_last("balsa-archive", true);
        assert!(
            matches!(poll().await, Ok(RebuildState::Waiting(why)) if why.contains("--approve"))
        );

        world.recorder = None;
        world.objects.all.lock().unwrap().retain(|name, _| name.starts_with("parts"));
        assert_fails(&poll().await, "its segments are missing");
    });
}

#[test]
fn a_halt_a_promotion_and_damage_need_a_manual_restore() {
    assert_refused("has halted", async |world| {
        world.wipe_source();
        world.until("the halt", async || world.journal.has_logged("halted, because")).await;
    });
    assert_refused("was promoted", async |world| assert!(cut_over(world).await.is_ok()));
    assert_refused("was promoted", async |world| {
        assert!(world.force_promotion(false).await.is_ok())
    });
    assert_refused("was promoted", async |world| {
        assert!(world.force_promotion(false).await.is_ok());
        world.source.lock().start();
        world.put("at the old source");
        world.until_recorded().await;
    });
    assert_refused("is damaged", async |world| {
        world.add_role("only in the last snapshot");
        world
            .until("a snapshot", async || world.objects.in_directory("snapshots").len() == 2)
            .await;
        world.recorder = None;
        world.objects.spoil_last("snapshots", false);
    });
    for directory in ["segments", "parts"] {
        assert_refused("is damaged", async |world| {
            world.recorder = None;
            world.objects.spoil_last(directory, false);
        });
    }
}

#[test]
fn a_cluster_never_comes_back_without_its_authentication() {
    assert_refused("would run without it", async |world| {
        world.source.lock().lacks_snapshots = true;
        world.source.lock().reports_auth = true;
        world.until("the poll", async || world.journal.has_logged("cannot take a snapshot")).await;
    });
}

#[test]
fn an_older_snapshot_stands_in_for_a_damaged_one() {
    simulate(async {
        let mut world = World::with_standby().await;
        world
            .until("a snapshot", async || world.objects.in_directory("snapshots").len() == 2)
            .await;
        world.recorder = None;
        world.objects.spoil_last("parts", true);
        world.prepare_rebuild().await.unwrap();
    });
}

#[test]
fn any_lockout_of_the_recorder_fails_verify_and_prevents_an_open_rebuild() {
    for lockout in ["etcdserver: permission denied", "etcdserver: authentication failed"] {
        assert_refused("would run without it", async |world| {
            world.source.lock().lockout = Some(lockout);
            world.until("the lockout", async || world.journal.has_logged(lockout)).await;
            let problems = world.archive().verify().await.unwrap().problems;
            assert!(problems[0].to_string().contains("rejects the recorder"));
        });
    }
}

#[test]
fn an_approval_is_for_one_member_and_survives_its_claim_until_it_is_spent() {
    simulate(async {
        let world = World::with_standby().await;
        let archive = world.archive();
        let old = archive.current_cluster().await.unwrap();
        world.source.lock().kill();
        assert!(!restores(&world, 1, &[]).await);

        let mut rebuild = world.prepare_rebuild().await.unwrap();
        assert!(!restores(&world, 1, &[Survivor::Voter { cluster: old, member: 5 }]).await);
        assert!(restores(&world, 1, &[Survivor::Voter { cluster: old + 1, member: 5 }]).await);
        assert!(!restores(&world, 2, &[]).await && !archive.may_be_superseded(old).await.unwrap());

        assert!(rebuild.claim(7).await.unwrap());
        assert!(restores(&world, 1, &[]).await && !restores(&world, 2, &[]).await);

        assert!(archive.finish_rebuild(7).await.unwrap());
        assert!(!restores(&world, 1, &[]).await && archive.may_be_superseded(old).await.unwrap());
    });
}

#[test]
fn a_source_that_is_recorded_again_voids_an_approval_and_is_not_superseded() {
    for is_claimed in [false, true] {
        simulate(async {
            let world = World::with_standby().await;
            let old = world.archive().current_cluster().await.unwrap();
            world.source.lock().kill();
            let mut rebuild = world.prepare_rebuild().await.unwrap();
            assert!(!is_claimed || rebuild.claim(7).await.unwrap());

            world.source.lock().start();
            world.put("later");
            world.until_recorded().await;
            world.source.lock().kill();
            assert!(!restores(&world, 1, &[]).await);
            assert!(!world.archive().finish_rebuild(7).await.unwrap());
            assert_eq!(world.archive().current_cluster().await.unwrap(), old);
        });
    }
}

#[test]
fn a_second_rebuild_that_crashes_after_its_claim_still_replaces_the_first() {
    simulate(async {
        let mut world = World::with_standby().await;
        let archive = world.archive();
        world.recorder = None;
        world.source.lock().kill();
        assert!(world.prepare_rebuild().await.unwrap().claim(7).await.unwrap());
        assert!(archive.finish_rebuild(7).await.unwrap());

        // The crash leaves the claim without the marker that follows it.
        assert!(world.prepare_rebuild().await.unwrap().claim(8).await.unwrap());
        assert!(world.objects.all.lock().unwrap().remove("rebuilds/superseded-7").is_some());

        assert!(!restores(&world, 1, &[Survivor::Voter { cluster: 7, member: 5 }]).await);
        assert!(world.prepare_rebuild().await.unwrap().claim(9).await.unwrap());
        assert!(archive.may_be_superseded(7).await.unwrap());
        assert!(archive.may_be_superseded(8).await.unwrap());
    });
}

/// Whether a member that starts with this id restores the archive within a simulated minute.
async fn restores(world: &World, id: u64, survivors: &[Survivor]) -> bool {
    let mut rebuild = Rebuild::new(world.archive(), RebuildConfig::default());
    for _ in 0..6 {
        rebuild.poll(id, survivors, &std::env::temp_dir(), &|_| {}).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    rebuild.database().is_some()
}

fn assert_refused(why: &str, disaster: impl AsyncFnOnce(&mut World)) {
    simulate(async {
        let mut world = World::with_standby().await;
        disaster(&mut world).await;
        let outcome = world.rebuild_source().await;
        assert_fails(&outcome, why);
        assert_fails(&outcome, "kvctl backup restore");
    });
}
