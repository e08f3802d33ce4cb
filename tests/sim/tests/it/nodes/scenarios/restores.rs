//! Clusters that keep a backup in their settings, and lose disks.

use balsa_raft_runtime::DataDir;
use tempfile::TempDir;
use tokio::time::sleep;

use super::{A_WHILE, Backup, Scene, joining, scenario};

#[test]
fn a_restore_begins_again_if_its_only_copy_is_lost() {
    scenario(joining(3, 3), async |scene| {
        let (backup, _directory) = start_with_backup(scene).await;
        (1..=3).for_each(|number| scene.machine(number).wipe(scene.world));
        scene.world.origin.set(Some(backup.origin));

        // The snapshot takes several round trips.
        scene.world.set_latency(100);
        scene.start(&[1, 2, 3]);
        scene.until("a second member", || scene.machine(2).node().is_some()).await;
        scene.machine(1).wipe(scene.world);
        scene.world.set_latency(1);

        // For all that the others know, the first member still has its disk.
        let waiting = scene.machine(2).node().expect("the second node is running");
        sleep(2 * A_WHILE).await;
        assert!(!waiting.has_ended() && waiting.status().membership.members.is_empty());

        scene.start(&[1]);
        approve_restore(scene).await;
        scene.wait_for_voters(3).await;
        assert_ne!(scene.ready(2).await.history, waiting.history);
        scene.get(2).await;
    });
}

#[test]
fn wiped_members_restore_nothing_while_another_one_is_silent_or_has_data() {
    scenario(joining(3, 3), async |scene| {
        let _backup = start_with_backup(scene).await;
        scene.put(1).await;
        scene.crash(&[3]);
        (1..=2).for_each(|number| scene.machine(number).wipe(scene.world));

        for started in [&[1, 2][..], &[3]] {
            scene.start(started);
            sleep(2 * A_WHILE).await;
            assert!(scene.machine(1).node().is_none());
        }
    });
}

#[test]
fn a_restored_cluster_that_loses_all_disks_waits_for_an_approval() {
    scenario(joining(3, 3), async |scene| {
        let (backup, _directory) = start_with_backup(scene).await;
        let lose_disks = || {
            (1..=3).for_each(|number| scene.machine(number).wipe(scene.world));
            scene.start(&[1, 2, 3]);
        };
        scene.world.origin.set(Some(backup.origin));
        lose_disks();
        scene.wait_for_voters(3).await;
        scene.put(1).await;

        lose_disks();
        sleep(2 * A_WHILE).await;
        assert!((1..=3).all(|number| scene.machine(number).node().is_none()));

        scene.world.origin.set(Some(backup.origin));
        approve_restore(scene).await;
        scene.wait_for_voters(3).await;
        scene.get(2).await;
    });
}

/// Waits until the bootstrap member asks for an approval, and gives it.
async fn approve_restore(scene: &Scene<'_>) {
    let data_dir = || DataDir::new(scene.machine(1).disk.borrow().clone());
    let is_waiting = || matches!(data_dir().pending_restore(), Ok(Some(_)));
    scene.until("the wait for an approval", is_waiting).await;
    data_dir().approve_restore().expect("approve the restore");
}

/// Starts a cluster, and names its backup in the settings of the bootstrap member.
async fn start_with_backup(scene: &Scene<'_>) -> (Backup, TempDir) {
    scene.start_cluster().await;
    scene.put(1).await;
    let backup = scene.ready(1).await.backup().await.expect("take a backup");

    // The directory also takes the markers.
    let directory = TempDir::new().expect("create a directory");
    let file = directory.path().join("backup");
    std::fs::write(&file, &backup.file).expect("write the backup");
    scene.settings(1).restore_from = Some(file);
    (backup, directory)
}
