//! Clusters that come back from an archive in a directory. `crates/standby` tests each row of the
//! decision, and `compat/move/rebuild` does the same with a bucket, TLS and Kubernetes.

use std::fs;

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::binaries::kvctl;
use balsa_testkit::client::http_get;
use balsa_testkit::process::cli::{self, Running};
use balsa_testkit::process::joining::{add_read_replica, unset};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster};
use balsa_testkit::wait::{until, until_blocking};

use crate::identity::{get, put};
use crate::joining::{assert_exits, copy_directory, joining_nodes, start, wait_for_voters, wipe};

const FLAGS: &str = "--restore-from=@/archive --installation=test";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_comes_back_twice_and_an_old_disk_is_rejected_and_kept() {
    let (mut cluster, recorder) = recorded_cluster().await;
    for value in ["first", "second"] {
        let revision = put_and_archive(&mut cluster, value).await;
        cluster.kill().expect("kill all nodes");
        copy_directory(&cluster, "n3", value);
        (0..3).for_each(|node| wipe(&mut cluster, node));

        // This fails if the first response has no key.
        start(&mut cluster, &[0, 1, 2]);
        assert_eq!(get(&mut cluster, 2).await, value);
        wait_for_voters(&mut cluster, 3).await;
        assert_eq!(cluster.revision(0).await, revision + 1_000_000_000);
    }

    wipe(&mut cluster, 2);
    copy_directory(&cluster, "second", "n3");
    fs::write(cluster.directory().join("n3.log"), "").expect("empty the log");
    start(&mut cluster, &[2]);
    cluster.wait_for_log(2, &["a data directory of another cluster"]).await;
    put_and_archive(&mut cluster, "third").await;
    let stale = RangeRequest { key: "key".into(), serializable: true, ..RangeRequest::default() };
    assert!(cluster.connection(2).range(stale, CALL_TIMEOUT / 4).await.is_err());

    let identity = |name| fs::read(cluster.directory().join(name).join("member/log/identity"));
    assert_eq!(identity("n3").expect("read"), identity("second").expect("read"));
    assert!(!recorder.errors().contains("halted"), "{}", recorder.errors());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_replica_that_survives_a_rebuild_is_unready_and_keeps_its_data() {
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
    assert_eq!(get(&mut cluster, wiped).await, "archived");

    let endpoint = &cluster.endpoints()[survivor];
    until("a failed probe", async || http_get(endpoint, "/readyz", CALL_TIMEOUT).await.is_err())
        .await;
    let mut read = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    assert!(cluster.connection(survivor).range(read.clone(), CALL_TIMEOUT / 4).await.is_err());
    read.serializable = true;
    let kept = cluster.connection(survivor).range(read, CALL_TIMEOUT).await.expect("read locally");
    assert_eq!(kept.kvs[0].value, "not archived");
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
    assert!(!cluster.log(0).contains("the archive"), "{}", cluster.log(0));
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

    (0..3).for_each(|node| wipe(&mut cluster, node));
    start(&mut cluster, &[1, 2]);
    assert_exits(&mut cluster, 0, 1, &["would run without it"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_archive_and_incomplete_flags_are_refused() {
    for (flags, code, why) in [
        (FLAGS, 1, "--first-installation"),
        ("--restore-from=s3://bucket", 2, "needs --installation"),
        ("--installation=test", 2, "needs an archive"),
    ] {
        let mut cluster = joining_nodes(1, 1);
        cluster.add_flags(0, flags);
        assert_exits(&mut cluster, 0, code, &[why]);
    }
}

/// Three voters and their recorder.
async fn recorded_cluster() -> (Cluster, Running) {
    let mut cluster = joining_nodes(3, 3);
    (0..3).for_each(|node| cluster.add_flags(node, &format!("{FLAGS} --first-installation")));
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    let recorder = backup(&cluster, "record --installation=test --poll-interval=100ms");
    (cluster, recorder)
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
