//! A backup that looks good is good, and a worse backup never replaces a better one.

use std::fs;

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::auth::Caller;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::wait::until_blocking;

use crate::identity::put;
use crate::joining::wipe;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_leader_saves_only_to_a_new_file_and_says_so() {
    let mut cluster = Cluster::start(3, &[]).await;
    let (saved, errors) = kvctl_at(&cluster, "snapshot save @/old.db");
    assert!(saved && errors.is_empty(), "{errors}");
    let old = read(&cluster, "old.db");
    put(&mut cluster, 0, "later").await;

    cluster.kill_node(1);
    cluster.kill_node(2);
    let (saved, errors) = kvctl_at(&cluster, "snapshot save @/old.db");
    assert!(!saved && errors.contains("old.db is kept"), "{errors}");
    assert_eq!(read(&cluster, "old.db"), old);

    let (saved, errors) = kvctl_at(&cluster, "snapshot save @/new.db");
    assert!(saved && errors.contains("may be stale"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nightly_backup_survives_the_loss_of_its_cluster() {
    const NIGHTLY: &str = "snapshot save --keep-other-history @/monday.db";

    let mut cluster = Cluster::start(1, &[]).await;
    let endpoint = cluster.endpoints().remove(0);
    for change in ["put a 1", "put a 2", "put a 3", "put b 1", "compact 4", "del b"] {
        run(&endpoint, change);
        let (saved, errors) = kvctl_at(&cluster, NIGHTLY);
        assert!(saved, "after {change}: {errors}");
    }
    assert!(!cluster.directory().join("monday.db.new").exists());
    let monday = read(&cluster, "monday.db");

    wipe(&mut cluster, 0);
    cluster.start_all().await;
    for (puts, why) in [(0, "has gone back from 6 to 1"), (9, "wrote other data")] {
        // Only the values differ from those of the lost cluster.
        (0..puts).for_each(|_| drop(run(&endpoint, "put a other")));
        let (saved, errors) = kvctl_at(&cluster, NIGHTLY);
        assert!(!saved && errors.contains(why), "{errors}");
        assert_eq!(read(&cluster, "monday.db"), monday);
        assert!(cluster.directory().join("monday.db.new").exists());
    }

    let mut damaged = monday.clone();
    *damaged.last_mut().expect("the file is not empty") ^= 1;
    fs::write(cluster.directory().join("damaged.db"), damaged).expect("write the snapshot");
    assert!(kvctl_at(&cluster, &NIGHTLY.replace("monday", "damaged")).0);

    // A restored cluster continues the history.
    wipe(&mut cluster, 0);
    cluster.add_flags(0, "--restore-from=@/monday.db --bump-revision=1000 --mark-compacted");
    cluster.start_all().await;
    let (saved, errors) = kvctl_at(&cluster, NIGHTLY);
    assert!(saved, "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_the_alarm_corrupt_but_no_fence() {
    for is_corrupt in [false, true] {
        let source = Cluster::start(1, &[]).await;
        run(&source.endpoints()[0], "fence");
        if is_corrupt {
            let raise = "Alarm {action: ACTIVATE, memberID: 7, alarm: CORRUPT}";
            Caller::at(&source, 0).await.run(raise).await;
        }
        let (saved, errors) = kvctl_at(&source, "snapshot save @/db");
        assert!(saved && errors.contains("CORRUPT") == is_corrupt, "{errors}");

        let flag = format!("--restore-from={}/db", source.directory().display());
        let restored = Cluster::start(1, &[&flag]).await;
        assert_eq!(restored.log(0).contains("has the alarm CORRUPT"), is_corrupt);
        assert_eq!(kvctl_at(&restored, "put key value").0, !is_corrupt);
        assert_eq!(kvctl_at(&restored, "status").1.contains("alarm disarm"), is_corrupt);

        run(&restored.endpoints()[0], "alarm disarm");
        run(&restored.endpoints()[0], "put key value");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_fails_without_a_recorder_and_accept_waits_for_a_new_one() {
    let mut cluster = Cluster::start(1, &[]).await;
    put(&mut cluster, 0, "recorded").await;
    let record = "backup record @/archive --poll-interval=1s";
    let recorder = start(&cluster, record);
    until_blocking("a backup", || kvctl_at(&cluster, "backup verify @/archive").0);
    assert!(kvctl_at(&cluster, "backup accept @/archive").1.contains("nothing to accept"));

    drop(recorder);
    until_blocking("a stale archive", || {
        let (has_passed, errors) = kvctl_at(&cluster, "backup verify @/archive");
        !has_passed && errors.contains("--source-is-gone")
    });
    assert!(kvctl_at(&cluster, "backup verify @/archive --source-is-gone").0);

    wipe(&mut cluster, 0);
    cluster.start_all().await;
    let recorder = start(&cluster, "backup record @/archive --poll-interval=500ms");
    until_blocking("the recorder", || recorder.errors().contains("no other recorder"));
    let (_, errors) = kvctl_at(&cluster, "backup accept @/archive");
    assert!(errors.contains("please confirm the cluster"), "{errors}");
}

/// Starts `kvctl` at the first member. `@` stands for the cluster's directory.
fn start(cluster: &Cluster, line: &str) -> Running {
    let line = line.replace('@', &cluster.directory().display().to_string());
    Running::start(&kvctl(), &cluster.endpoints()[0], &line)
}

/// Returns whether the command has succeeded, and its errors.
fn kvctl_at(cluster: &Cluster, line: &str) -> (bool, String) {
    let mut command = start(cluster, line);
    (command.wait().success(), command.errors())
}

fn read(cluster: &Cluster, file: &str) -> Vec<u8> {
    fs::read(cluster.directory().join(file)).expect("read the snapshot")
}
