//! Clusters that come back from an archive in a directory. `crates/backup` tests each row of the
//! decision, and `tests/compat/move/rebuild` does the same with a bucket, TLS and Kubernetes.

use std::fs;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::binaries::kvctl;
use balsa_testkit::client::http_get;
use balsa_testkit::process::cli::{self, Running};
use balsa_testkit::process::joining::{add_read_replica, set, unset};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::{until, until_blocking};

use crate::identity::{get, put};
use crate::joining::{assert_exits, copy_directory, joining_nodes, start, wait_for_voters, wipe};

const FLAGS: &str = "--restore-from=@/archive";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_comes_back_twice_and_an_old_disk_is_rejected_and_kept() {
    let (mut cluster, recorder) = recorded_cluster().await;
    for value in ["first", "second"] {
        let revision = put_and_archive(&mut cluster, value).await;
        cluster.kill().expect("kill all nodes");
        copy_directory(&cluster, "n3", value);
        lose_volumes(&mut cluster);

        // This fails if the first response has no key.
        start(&mut cluster, &[0, 1, 2]);
        approve(&cluster);
        assert_eq!(get(&mut cluster, 2).await, value);
        wait_for_voters(&mut cluster, 3).await;
        assert_eq!(cluster.revision(0).await, revision + 1_000_000_000);
    }

    wipe(&mut cluster, 2);
    copy_directory(&cluster, "second", "n3");
    fs::write(cluster.directory().join("n3.log"), "").expect("empty the log");
    assert_exits(
        &mut cluster,
        2,
        78,
        &["another cluster has replaced it", "without --restore-from"],
    );
    put_and_archive(&mut cluster, "third").await;

    let identity = |name| fs::read(cluster.directory().join(name).join("member/log/identity"));
    assert_eq!(identity("n3").expect("read"), identity("second").expect("read"));
    assert!(!recorder.errors().contains("halted"), "{}", recorder.errors());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_survives_a_rebuild_is_named_and_follows_it() {
    let (mut cluster, recorder) = recorded_cluster().await;
    let [survivor, wiped] = [(); 2].map(|()| add_read_replica(&mut cluster));
    for replica in [survivor, wiped] {
        unset(&mut cluster, replica, "--initial-cluster-token");
    }
    start(&mut cluster, &[survivor, wiped]);
    put_and_archive(&mut cluster, "archived").await;
    drop(recorder);
    put(&mut cluster, wiped, "not archived").await;
    assert_eq!(get(&mut cluster, survivor).await, "not archived");

    let lost = [wiped, 0, 1, 2];
    lost.into_iter().for_each(|node| cluster.kill_node(node));
    lost.into_iter().for_each(|node| wipe(&mut cluster, node));
    start(&mut cluster, &lost);
    cluster.wait_for_log(0, &["The read replica n4 is ahead of the archive"]).await;

    let endpoint = &cluster.endpoints()[survivor];
    until("a failed probe", async || http_get(endpoint, "/readyz", CALL_TIMEOUT).await.is_err())
        .await;
    let mut read = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    assert!(cluster.connection(survivor).range(read.clone(), CALL_TIMEOUT / 4).await.is_err());
    read.serializable = true;
    let kept = cluster.connection(survivor).range(read, CALL_TIMEOUT).await.expect("read locally");
    assert_eq!(kept.kvs[0].value, "not archived");

    approve(&cluster);
    for replica in [wiped, survivor] {
        assert_eq!(get(&mut cluster, replica).await, "archived");
    }
    assert!(cluster.directory().join("n4/member.diverged-1").is_dir());
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_were_only_unmounted_lose_nothing() {
    let (mut cluster, recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "archived").await;
    drop(recorder);
    put(&mut cluster, 0, "not archived").await;
    cluster.kill().expect("kill all nodes");
    (1..=3).for_each(|n| copy_directory(&cluster, &format!("n{n}"), &format!("volume{n}")));

    lose_volumes(&mut cluster);
    start(&mut cluster, &[0, 1, 2]);
    cluster.wait_for_log(0, &["mount them and restart"]).await;
    let preview = backup(&cluster, "rebuild").finish();
    assert!(preview.contains("keys: 1") && preview.contains("Authentication is disabled"));

    lose_volumes(&mut cluster);
    backup(&cluster, "rebuild --approve 0123456789abcdef").finish();
    (1..=3).for_each(|n| copy_directory(&cluster, &format!("volume{n}"), &format!("n{n}")));
    start(&mut cluster, &[0, 1, 2]);
    assert_eq!(get(&mut cluster, 1).await, "not archived");
    let approvals = || fs::read_dir(cluster.directory().join("archive/rebuilds")).expect("list");
    assert_eq!(approvals().count(), 0, "an unused approval outlives the return of the volumes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_staging_copy_gets_nothing_while_production_is_rebuilt() {
    let (mut cluster, _recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "production").await;
    let mut staging = joining_nodes(1, 1);
    let archive = cluster.directory().join("archive");
    staging.add_flags(0, &format!("--restore-from={} --first-installation", archive.display()));
    start(&mut staging, &[0]);
    staging.wait_for_log(0, &["--approve"]).await;

    lose_volumes(&mut cluster);
    start(&mut cluster, &[0, 1, 2]);
    approve(&cluster);
    assert_eq!(get(&mut cluster, 1).await, "production");
    put_and_archive(&mut cluster, "later").await;
    assert!(!staging.log(0).contains("is approved") && !staging.log(0).contains("rebuilding"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_voter_that_still_calls_prevents_a_rebuild() {
    let (mut cluster, _recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "archived").await;
    cluster.kill_node(1);
    wipe(&mut cluster, 0);
    let own_url = cluster.peer_url(0);
    set(&mut cluster, 0, "--join", &own_url);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["the rebuild is refused", "is still running"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_wiped_member_never_rebuilds_while_the_others_are_unreachable() {
    let (mut cluster, recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "archived").await;
    drop(recorder);
    put(&mut cluster, 0, "not archived").await;
    cluster.kill().expect("kill all nodes");

    wipe(&mut cluster, 0);
    fs::write(cluster.directory().join("n1.log"), "").expect("empty the log");
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["found no cluster", "connection refused"]).await;

    start(&mut cluster, &[1, 2]);
    assert_eq!(get(&mut cluster, 1).await, "not archived");
    assert!(!cluster.log(0).contains("--approve"), "{}", cluster.log(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorder_that_authentication_has_locked_out_prevents_an_open_rebuild() {
    let (mut cluster, recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "secret").await;
    for command in ["user add root:password", "auth enable"] {
        cli::run(&cluster.endpoints()[0], command);
    }
    until_blocking("the lockout", || {
        let is_lockout = |line: &str| line.contains("cannot record") && line.contains("user name");
        recorder.errors().lines().any(is_lockout)
    });

    assert!(!backup(&cluster, "verify").wait().success());
    assert!(http_get(&metrics_address(&cluster), "/readyz", CALL_TIMEOUT).await.is_err());

    lose_volumes(&mut cluster);
    start(&mut cluster, &[1, 2]);
    assert_exits(&mut cluster, 0, 1, &["would run without it"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_archive_and_incomplete_flags_are_refused() {
    for (flags, code, why) in
        [(FLAGS, 1, "--first-installation"), ("--first-installation", 2, "needs an archive")]
    {
        let mut cluster = joining_nodes(1, 1);
        cluster.add_flags(0, flags);
        assert_exits(&mut cluster, 0, code, &[why]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_data_starts_with_a_warning_while_its_archive_is_missing_or_hangs() {
    let mut cluster = joining_nodes(1, 1);
    start(&mut cluster, &[0]);
    put(&mut cluster, 0, "kept").await;
    cluster.add_flags(0, FLAGS);

    let archive = cluster.directory().join("archive");
    for why in ["is not an archive", "no response"] {
        cluster.kill_node(0);
        if why == "no response" {
            // Opening a pipe blocks until it has a writer.
            fs::create_dir(&archive).expect("create a directory");
            let made =
                std::process::Command::new("mkfifo").arg(archive.join("balsa-archive")).status();
            assert!(made.expect("run mkfifo").success());
        }
        start(&mut cluster, &[0]);
        assert_eq!(get(&mut cluster, 0).await, "kept");
        cluster.wait_for_log(0, &["without checking the archive", why]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_disks_that_start_without_the_archive_stop_once_it_is_back() {
    let (mut cluster, recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "old").await;
    cluster.kill().expect("kill all nodes");
    (1..=3).for_each(|n| copy_directory(&cluster, &format!("n{n}"), &format!("volume{n}")));
    lose_volumes(&mut cluster);
    start(&mut cluster, &[0, 1, 2]);
    approve(&cluster);
    wait_for_voters(&mut cluster, 3).await;
    drop(recorder);

    lose_volumes(&mut cluster);
    (1..=3).for_each(|n| copy_directory(&cluster, &format!("volume{n}"), &format!("n{n}")));
    rename(&cluster, "archive", "away");
    start(&mut cluster, &[0, 1, 2]);
    assert_eq!(get(&mut cluster, 0).await, "old");

    rename(&cluster, "away", "archive");
    (0..3).for_each(|node| assert_exits(&mut cluster, node, 78, &["cluster has replaced it"]));

    // The members remember it during the archive's next outage.
    rename(&cluster, "archive", "away");
    (0..3).for_each(|node| assert_exits(&mut cluster, node, 78, &["cluster has replaced it"]));

    // A start without the archive is the operator's decision for the old cluster.
    for flag in ["--restore-from= --first-installation=false", FLAGS] {
        (0..3).for_each(|node| cluster.add_flags(node, flag));
        start(&mut cluster, &[0, 1, 2]);
        cluster.ready(STEP_TIMEOUT).await.expect("the old cluster runs");
        cluster.kill().expect("kill all nodes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_starts_without_its_archive_goes_on_and_withdraws_approvals_later() {
    let (mut cluster, recorder) = recorded_cluster().await;
    put_and_archive(&mut cluster, "kept").await;
    drop(recorder);
    cluster.kill().expect("kill all nodes");
    backup(&cluster, "rebuild --approve 0123456789abcdef").finish();

    rename(&cluster, "archive", "away");
    cluster.start_all().await;
    rename(&cluster, "away", "archive");
    for node in 0..3 {
        cluster.wait_for_log(node, &["this cluster was not replaced"]).await;
        assert_eq!(get(&mut cluster, node).await, "kept");
    }
    let approvals = fs::read_dir(cluster.directory().join("archive/rebuilds")).expect("list");
    assert_eq!(approvals.count(), 0);
}

fn rename(cluster: &Cluster, from: &str, to: &str) {
    fs::rename(cluster.directory().join(from), cluster.directory().join(to)).expect("rename");
}

/// Three voters and their recorder.
async fn recorded_cluster() -> (Cluster, Running) {
    let mut cluster = joining_nodes(3, 3);
    (0..3).for_each(|node| cluster.add_flags(node, &format!("{FLAGS} --first-installation")));
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    let address = metrics_address(&cluster);
    let recorder =
        backup(&cluster, &format!("record --poll-interval=100ms --listen-metrics={address}"));
    until("a ready recorder", async || http_get(&address, "/readyz", CALL_TIMEOUT).await).await;
    (cluster, recorder)
}

/// The recorder takes the peer port of a node that no test has.
fn metrics_address(cluster: &Cluster) -> String {
    cluster.peer_url(6).replace("http://", "")
}

/// Kills and wipes the voters, and empties the log of the bootstrap member.
fn lose_volumes(cluster: &mut Cluster) {
    (0..3).for_each(|node| wipe(cluster, node));
    fs::write(cluster.directory().join("n1.log"), "").expect("empty the log");
}

/// Runs the command that the bootstrap member logs. The recorder may still store a last segment, which
/// voids the approval.
fn approve(cluster: &Cluster) {
    until_blocking("the rebuild", || {
        let log = cluster.log(0);
        if let Some((_, id)) = log.rsplit_once("--approve ")
            && let Some(id) = id.get(..16)
        {
            backup(cluster, &format!("rebuild --approve {id}")).finish();
        }
        log.contains("restoring the backup")
    });
}

/// Returns the revision.
async fn put_and_archive(cluster: &mut Cluster, value: &'static str) -> i64 {
    put(cluster, 0, value).await;
    let revision = cluster.revision(0).await;
    until_blocking("the write in the archive", || {
        let mut verify = backup(cluster, "verify");
        verify.wait().success() && verify.output().ends_with(&format!(" {revision}\n"))
    });
    revision
}

fn backup(cluster: &Cluster, command: &str) -> Running {
    let line = format!("backup {command} {}", cluster.directory().join("archive").display());
    Running::start(&kvctl(), &cluster.endpoints()[0], &line)
}
