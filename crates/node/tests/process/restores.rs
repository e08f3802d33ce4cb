//! A file in `--restore-from` is restored once, and again only after an approval.

use std::fs;
use std::process::{Command, Output};

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS};
use balsa_testkit::wait::until_blocking;

use crate::identity::{backup_with, get, put};
use crate::joining::{copy_directory, joining_nodes, start, wait_for_voters, wipe};

const FLAGS: &str = "--restore-from=@/backups/db --bump-revision=1000 --mark-compacted";
const WAITING: &str = "waiting to restore the cluster";

#[tokio::test(flavor = "multi_thread")]
async fn missing_volumes_do_not_bring_the_file_back() {
    let mut cluster = with_backup(joining_nodes(3, 3)).await;
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    put(&mut cluster, 0, "later").await;
    cluster.kill().expect("kill all nodes");
    (1..=3).for_each(|n| copy_directory(&cluster, &format!("n{n}"), &format!("volume{n}")));

    start_without_volumes(&mut cluster);
    let words = [WAITING, "restored before", "balsa approve-restore --data-dir"];
    cluster.wait_for_log(0, &words).await;
    assert!(!approve(&cluster, 1, &["--yes"]).status.success(), "only n1 would restore");

    // The waiting member joins the others once their volumes are back.
    for node in [1, 2] {
        wipe(&mut cluster, node);
        copy_directory(&cluster, &format!("volume{}", node + 1), &format!("n{}", node + 1));
    }
    start(&mut cluster, &[1, 2]);
    assert_eq!(get(&mut cluster, 0).await, "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_initial_member_restores_once_and_then_needs_an_approval() {
    let mut cluster = with_backup(Cluster::unstarted(3, &[FAST_ELECTIONS], &[])).await;
    // The markers of the first two members do not hold up the third.
    start(&mut cluster, &[0, 1]);
    assert_eq!(get(&mut cluster, 0).await, "saved");
    cluster.start_node(2).await;
    put(&mut cluster, 0, "later").await;

    start_without_volumes(&mut cluster);
    for node in 0..3 {
        cluster.wait_for_log(node, &[WAITING, "restored before"]).await;
        let preview = String::from_utf8(approve(&cluster, node, &[]).stdout).expect("is UTF-8");
        assert!(preview.contains("backups/db") && preview.contains("is lost"), "{preview}");
        assert!(!has_approval(&cluster, node));
    }
    (0..3).for_each(|node| assert!(approve(&cluster, node, &["--yes"]).status.success()));
    assert_eq!(get(&mut cluster, 2).await, "saved");
    until_blocking("the end of the approval", || !has_approval(&cluster, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_backup_under_the_same_name_needs_no_approval() {
    let mut cluster = with_backup(Cluster::unstarted(1, &[], &[])).await;
    cluster.start_all().await;
    start_without_volumes(&mut cluster);
    cluster.wait_for_log(0, &[WAITING]).await;

    let backups = cluster.directory().join("backups");
    fs::write(backups.join("new"), backup_with("newer").await).expect("write the backup");
    fs::rename(backups.join("new"), backups.join("db")).expect("rename the backup");
    assert_eq!(get(&mut cluster, 0).await, "newer");
}

/// Release 0.1.0 has left no markers.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_writes_its_missing_marker() {
    let mut cluster = with_backup(Cluster::unstarted(1, &[], &[])).await;
    cluster.start_all().await;
    cluster.kill_node(0);
    let files = fs::read_dir(cluster.directory().join("backups")).expect("list the backups");
    let mut paths = files.map(|file| file.expect("list the backups").path());
    let marker = paths.find(|path| !path.ends_with("db")).expect("there is a marker");
    fs::remove_file(&marker).expect("remove the marker");

    cluster.start_all().await;
    until_blocking("the marker", || marker.exists());
    start_without_volumes(&mut cluster);
    cluster.wait_for_log(0, &[WAITING, "restored before"]).await;
}

/// The chart and the systemd unit mount the backups like this.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_file_on_a_read_only_mount_needs_an_approval_each_time() {
    use balsa_testkit::process::namespaces::unshare_mounts;

    let mut cluster = with_backup(joining_nodes(1, 1)).await;
    let backups = cluster.directory().join("backups");
    let spec = cluster.process(0).spec_mut();
    let mut args = unshare_mounts(r#"mount --bind -o ro "$0" "$0" && exec "$@""#);
    args.extend([backups.into(), spec.program.clone().into()]);
    spec.args.splice(..0, args);
    spec.program = "unshare".into();

    start(&mut cluster, &[0]);
    for _ in 0..2 {
        cluster.wait_for_log(0, &[WAITING, "Read-only file system"]).await;
        assert!(approve(&cluster, 0, &["--yes"]).status.success());
        assert_eq!(get(&mut cluster, 0).await, "saved");

        // A restart with data needs no approval.
        put(&mut cluster, 0, "later").await;
        cluster.kill_node(0);
        cluster.start_node(0).await;
        assert_eq!(get(&mut cluster, 0).await, "later");
        start_without_volumes(&mut cluster);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_restore_command_accepts_a_directory_in_which_a_member_has_waited() {
    let mut cluster = with_backup(Cluster::unstarted(1, &[], &[])).await;
    cluster.start_all().await;
    start_without_volumes(&mut cluster);
    cluster.wait_for_log(0, &[WAITING]).await;
    cluster.kill_node(0);

    let mut restore = Command::new(balsa());
    restore.args(["restore", "backups/db", "--data-dir=n1"]).current_dir(cluster.directory());
    let output = restore.output().expect("run balsa");
    assert!(output.status.success(), "{output:?}");
}

async fn with_backup(mut cluster: Cluster) -> Cluster {
    let backups = cluster.directory().join("backups");
    fs::create_dir(&backups).expect("create a directory");
    fs::write(backups.join("db"), backup_with("saved").await).expect("write the backup");
    (0..cluster.size()).for_each(|node| cluster.add_flags(node, FLAGS));
    cluster
}

/// Kills all nodes, and starts them with empty directories and empty logs.
fn start_without_volumes(cluster: &mut Cluster) {
    for node in 0..cluster.size() {
        wipe(cluster, node);
        fs::write(&cluster.process(node).spec().log, "").expect("empty the log");
    }
    cluster.spawn().expect("start the nodes");
}

fn approve(cluster: &Cluster, node: usize, flags: &[&str]) -> Output {
    let mut command = Command::new(balsa());
    command.args(["approve-restore", "--data-dir", &format!("n{}", node + 1)]).args(flags);
    command.current_dir(cluster.directory()).output().expect("run balsa")
}

fn has_approval(cluster: &Cluster, node: usize) -> bool {
    cluster.directory().join(format!("n{}/member/restore-approved", node + 1)).exists()
}
