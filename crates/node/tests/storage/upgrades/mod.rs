//! Tests of what an upgrade relies on (docs/upgrades.md): old data stays readable, and a rolling
//! restart does not disturb clients.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use balsa_kv_statemachine::FIRST_FORMAT;
use balsa_testkit::binaries;
use balsa_testkit::etcd::tools as etcd_tools;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};

use crate::clusters;

/// This directory.
const HERE: &str = "tests/storage/upgrades";
/// The releases whose files `sample write` has recorded, and the format versions of those files.
const RELEASES: [(&str, u32); 1] = [("0.1.0", FIRST_FORMAT)];
const CLIENTS: usize = 6;

#[test]
fn this_release_has_recorded_its_files() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(RELEASES.iter().any(|(release, _)| *release == version), "see docs/releasing.md");
}

/// With the state in memory, a node reads everything from the snapshot and the log.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_every_release_is_read() {
    for (release, format) in RELEASES {
        for flags in [&[][..], &["--state-in-memory"]] {
            let mut cluster = clusters::unstarted(1, flags);
            unpack(release, "data.tar.xz", &cluster);
            cluster.spawn().expect("start node");
            cluster.wait_for_log(0, &["ready to serve client requests"]).await;

            assert_has_sample(&cluster, release, "latest");
            assert_has_sample(&cluster, release, "history");
            assert_eq!(cluster.metric(0, "balsa_data_format_version").await, f64::from(format));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_every_release_is_restored() {
    for (release, _) in RELEASES {
        let mut cluster = clusters::unstarted(1, &[]);
        unpack(release, "archive.tar.xz", &cluster);
        for command in ["backup verify archive", "backup restore archive restored.db"] {
            let mut kvctl = Command::new(binaries::kvctl());
            output_of(kvctl.args(command.split(' ')).current_dir(cluster.directory()));
        }
        cluster.add_flags(0, "--restore-from=@/restored.db");
        cluster.spawn().expect("start node");
        cluster.wait_for_log(0, &["ready to serve client requests"]).await;

        assert_has_sample(&cluster, release, "latest");
    }
}

/// Each member is down for so long that it needs a snapshot. Its clients use the others meanwhile.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute; run by `make test-long`"]
async fn a_rolling_restart_fails_writes_only_when_the_leader_changes() {
    let mut cluster = clusters::start_stable(3, &["--snapshot-count=100"]).await;
    let load =
        Load::start_with_timeout("rolling", &cluster.endpoints(), CLIENTS, STEP_TIMEOUT).paced();
    load.wait_for_writes(100).await;

    let leader = cluster.wait_leader().await;
    for node in cluster.others(leader).into_iter().chain([leader]) {
        let mut others = cluster.endpoints();
        others.remove(node);
        load.move_to(&others).await;
        let ended = cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
        assert!(ended.success(), "{ended}");
        cluster.write_past_snapshots(&cluster.running()).await;

        cluster.start_node(node).await;
        assert!(cluster.metric(node, INSTALLED).await > 0.0, "the node needed no snapshot");
        load.move_to(&cluster.endpoints()).await;
        load.wait_for_more_writes(100).await;

        // Each client has one write in flight when the leader changes.
        let may_fail = if node == leader { CLIENTS } else { 0 };
        assert!(load.failed() <= may_fail, "{:?}", load.failures());
    }
    cluster.verify(&load.stop().await).await;
}

/// Unpacks one of a release's files into the cluster's directory.
fn unpack(release: &str, file: &str, cluster: &Cluster) {
    let file = format!("{HERE}/releases/{release}/{file}");
    output_of(Command::new("tar").args(["-xf", &file, "-C"]).arg(cluster.directory()));
}

/// Asserts that `sample PART` prints the same for the cluster as it did for the release.
fn assert_has_sample(cluster: &Cluster, release: &str, part: &str) {
    let expected = format!("{HERE}/releases/{release}/{part}.txt");
    let expected = fs::read_to_string(expected).expect("read file");
    let path = format!("{}:{}", etcd_tools().display(), env::var("PATH").expect("read PATH"));
    let mut read = Command::new(Path::new(HERE).join("sample"));
    read.arg(part).env("PATH", path).env("ETCDCTL_ENDPOINTS", &cluster.endpoints()[0]);
    read.env("ETCDCTL_DIAL_TIMEOUT", "2m").env("ETCDCTL_COMMAND_TIMEOUT", "2m");
    assert_eq!(output_of(&mut read), expected, "{part} of {release}");
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("run command");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("output is UTF-8")
}
