//! A source that has lost its disks comes back from the archive, or says why not.

use std::sync::atomic::Ordering;

use balsa_standby::{REVISION_BUMP, Rebuild, RebuildConfig, RebuildState};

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
        assert_fails(&world.prepare_rebuild().await, "must stay unchanged for 3s");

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

        let config =
            RebuildConfig { installation: "staging".to_owned(), is_first_installation: true };
        let mut rebuild = Rebuild::new(world.archive(), config);
        let mut poll = async || rebuild.poll(&std::env::temp_dir(), &|_| {}).await;
        assert_eq!(poll().await.unwrap(), RebuildState::FirstInstallation);

        world.start_recorder();
        world.until_recorded().await;
        world.objects.spoil_last("balsa-archive", true);
        assert_fails(&poll().await, "belongs to the installation \"production\"");

        world.until_restorable().await;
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

fn assert_refused(why: &str, disaster: impl AsyncFnOnce(&mut World)) {
    simulate(async {
        let mut world = World::with_standby().await;
        disaster(&mut world).await;
        let outcome = world.rebuild_source().await;
        assert_fails(&outcome, why);
        assert_fails(&outcome, "kvctl backup restore");
    });
}
