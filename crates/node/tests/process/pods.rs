//! What the Helm chart asks of `balsa` and `kvctl`. `deploy/test` runs the chart itself.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output};

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::{Cluster, Load};
use balsa_testkit::wait::until_blocking;

use crate::joining::{assert_exits, joining_nodes, set, start, wait_for_voters};

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_scales_down_to_one_and_up_again_with_its_old_directories() {
    let mut cluster = joining_nodes(3, 3);
    for node in 0..3 {
        set(&mut cluster, node, "--name", &format!("pod-{node}"));
        set(&mut cluster, node, "--bootstrap-member", "pod-0");
        set(&mut cluster, node, "--instance-id", "first");
    }
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    let endpoints = cluster.endpoints();
    let load = Load::start("scaled", &endpoints[..1], 2).paced();
    load.wait_for_writes(10).await;

    // As a Job does, this retries: on a busy machine, a member may respond too late.
    let scale_down = "member scale-down pod --from 3 --to 1";
    until_blocking("the scale-down", || {
        Running::start(&kvctl(), &endpoints[0], scale_down).wait().success()
    });
    assert_eq!(run(&endpoints[0], scale_down), "No surplus member is left\n");

    for node in [1, 2] {
        assert_exits(&mut cluster, node, 0, &["permanently removed"]);
        assert_exits(&mut cluster, node, 0, &["the node failed to start"]);
        set(&mut cluster, node, "--instance-id", "second");
    }
    load.wait_for_more_writes(10).await;
    start(&mut cluster, &[1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    assert!(cluster.directory().join("n2/member.removed-1/log").exists());
    cluster.verify(&load.stop().await).await;
}

#[test]
fn scaling_down_needs_a_cluster_only_if_pods_are_deleted() {
    for flag in ["--command-timeout=10ms", "--cacert=/missing"] {
        for (from, succeeds) in [("", true), ("1", true), ("3", true), ("5", false)] {
            let words = ["member", "scale-down", "pod", "--to=3", flag];
            let variables = [("KVCTL_SCALE_FROM", from.to_owned())];
            let mut hook = Running::start_with_env(&kvctl(), "127.0.0.1:1", &words, &variables);
            assert_eq!(hook.wait().success(), succeeds, "from {from}: {}", hook.errors());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_password_protects_a_new_store_and_overrides_no_later_change() {
    let mut cluster = Cluster::unstarted(1, &[], &[("ETCD_ROOT_PASSWORD", "first".into())]);
    let endpoint = cluster.endpoints().remove(0);
    let mut anonymous = Running::start(&kvctl(), &endpoint, "put a b");
    start(&mut cluster, &[0]);
    assert!(!anonymous.wait().success());
    assert!(anonymous.errors().contains("user name is empty"), "{}", anonymous.errors());

    // A running command follows a rotation.
    let file = cluster.directory().join("password");
    fs::write(&file, "first\n").expect("write the password");
    let archive = cluster.directory().join("archive").display().to_string();
    let login = format!("--user root --password-file {}", file.display());
    let record = format!("{login} backup record {archive} --poll-interval 1s");
    let _recorder = Running::start(&kvctl(), &endpoint, &record);
    let wait_for_revision = |revision: u32| {
        until_blocking("the recorder", || {
            Running::start(&kvctl(), &endpoint, &format!("backup verify {archive}"))
                .try_wait_for(&format!("can be restored is {revision}"))
        })
    };
    wait_for_revision(1);
    let mut change = Running::start(
        &kvctl(),
        &endpoint,
        &format!("{login} user passwd root --interactive=false"),
    );
    change.write("second");
    change.finish();
    fs::write(&file, "second").expect("write the password");

    cluster.kill_node(0);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["has another password than the configured one"]).await;
    run(&endpoint, "--user root:second put a b");
    wait_for_revision(2);

    run(&endpoint, "--user root:second auth disable");
    cluster.kill_node(0);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["every client has full access"]).await;
    run(&endpoint, "put a c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_waits_for_a_snapshot_that_arrives_through_pipes() {
    let source = Cluster::start(1, &[]).await;
    let endpoint = source.endpoints().remove(0);
    run(&endpoint, "put colour green");
    // The prompt for the password must not end up in the snapshot.
    let save = format!("--endpoints {endpoint} --command-timeout 1h --user root snapshot save -");
    let snapshot = pipe(source.directory(), &save, b"password\n").stdout;

    let mut cluster = joining_nodes(1, 1);
    let upload = cluster.directory().join("upload.db");
    let flags =
        format!("--restore-from={} --wait-for-backup --root-password=new", upload.display());
    cluster.add_flags(0, &flags);
    start(&mut cluster, &[0]);
    cluster.wait_for_log(0, &["does not exist yet"]).await;

    for length in [0, snapshot.len() - 512, snapshot.len()] {
        assert!(!upload.exists());
        let received = pipe(cluster.directory(), "snapshot receive upload.db", &snapshot[..length]);
        assert_eq!(received.status.success(), length == snapshot.len(), "{received:?}");
    }
    let endpoint = cluster.endpoints().remove(0);
    assert_eq!(run(&endpoint, "--user root:new get colour"), "colour\ngreen\n");
    assert!(!Running::start(&kvctl(), &endpoint, "get colour").wait().success());
}

/// Runs `kvctl` in a directory, with binary input and output.
fn pipe(directory: &Path, line: &str, input: &[u8]) -> Output {
    let path = directory.join("input");
    fs::write(&path, input).expect("write the input");
    let input = File::open(path).expect("open the input");
    let mut command = Command::new(kvctl());
    command.env_clear().args(line.split(' ')).current_dir(directory).stdin(input);
    command.output().expect("run kvctl")
}
