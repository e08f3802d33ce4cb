//! Tests of upgrades from the previous format version, and of rollbacks (docs/upgrades.md).

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use balsa_kv_statemachine::{FIRST_FORMAT, FORMAT_VERSION};
use balsa_testkit::binaries::{balsa, previous_balsa};
use balsa_testkit::etcd::tools as etcd_tools;
use balsa_testkit::process::snapshots::INSTALLED;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};

use crate::clusters;

/// This directory.
const HERE: &str = "tests/storage/upgrades";
/// As long as there is only one format, it stands for the previous one too.
const PREVIOUS_FORMAT: u32 =
    if FORMAT_VERSION > FIRST_FORMAT { FORMAT_VERSION - 1 } else { FIRST_FORMAT };
const CLIENTS: usize = 6;
/// The new members trace each write, so that the old ones get frames with an unknown field. There
/// is no collector.
const NEW_FLAGS: [&str; 3] = [
    "--enable-distributed-tracing",
    "--distributed-tracing-sampling-rate=1000000",
    "--distributed-tracing-address=127.0.0.1:1",
];

/// The previous version wrote `previous.tar.xz`, and `previous.txt` is what it read from it. With
/// the state in memory, a node reads everything from the snapshot and the log.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_of_the_previous_version_is_read() {
    let here = Path::new(HERE);
    let expected = fs::read_to_string(here.join("previous.txt")).expect("read file");
    let path = format!("{}:{}", etcd_tools().display(), env::var("PATH").expect("read PATH"));
    for flags in [&[][..], &["--state-in-memory"]] {
        let mut cluster = clusters::unstarted(1, flags);
        let archive = here.join("previous.tar.xz");
        output_of(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(cluster.directory()));
        cluster.spawn().expect("start node");
        cluster.wait_for_log(0, &["ready to serve client requests"]).await;
        let mut read = Command::new(here.join("sample"));
        read.arg("read").env("PATH", &path).env("ETCDCTL_ENDPOINTS", &cluster.endpoints()[0]);
        read.env("ETCDCTL_DIAL_TIMEOUT", "2m").env("ETCDCTL_COMMAND_TIMEOUT", "2m");
        assert_eq!(output_of(&mut read), expected, "with {flags:?}");
        assert_eq!(cluster.metric(0, "balsa_data_format_version").await, f64::from(FIRST_FORMAT));
    }
}

/// The current binary with a version limit stands in for the previous one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute; run by `make test-long`"]
async fn a_cluster_under_load_is_upgraded_and_rolled_back() {
    let limit = format!("--max-format-version={PREVIOUS_FORMAT}");
    upgrade_and_roll_back(Release { program: balsa(), flags: vec![limit.into()] }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the last release, which takes as long as a first build; run by `make test-long`"]
async fn a_cluster_of_the_previous_binary_is_upgraded_and_rolled_back() {
    let limit = format!("--max-format-version={PREVIOUS_FORMAT}");
    let Some(program) = previous_balsa() else {
        println!("There is no release yet from which to upgrade.");
        return;
    };
    upgrade_and_roll_back(Release { program, flags: vec![limit.into()] }).await;
}

/// A binary and the flags specific to it.
struct Release {
    program: PathBuf,
    flags: Vec<OsString>,
}

async fn upgrade_and_roll_back(old: Release) {
    let new = Release { program: balsa(), flags: NEW_FLAGS.map(OsString::from).into() };
    let mut cluster = clusters::unstarted(3, &["--snapshot-count=100"]);
    for node in 0..3 {
        let spec = cluster.process(node).spec_mut();
        spec.program.clone_from(&old.program);
        spec.args.extend(old.flags.clone());
    }
    cluster.start_all_stable().await;
    let load =
        Load::start_with_timeout("upgrade", &cluster.endpoints(), CLIENTS, STEP_TIMEOUT).paced();
    load.wait_for_writes(100).await;

    // The leader goes first, so that a new member follows an old leader, and then leads old
    // members.
    let first = cluster.wait_leader().await;
    let [second, third] = cluster.others(first)[..] else { panic!("there are three nodes") };
    replace(&mut cluster, &load, first, &old, &new).await;
    hand_over_to(&mut cluster, first).await;
    replace(&mut cluster, &load, second, &old, &new).await;
    wait_for_cluster_version(&mut cluster, first, PREVIOUS_FORMAT).await;
    replace(&mut cluster, &load, third, &old, &new).await;
    for node in 0..3 {
        wait_for_cluster_version(&mut cluster, node, FORMAT_VERSION).await;
    }

    // An old member gets the snapshot of a new leader, and then leads new members.
    replace(&mut cluster, &load, third, &new, &old).await;
    wait_for_cluster_version(&mut cluster, first, PREVIOUS_FORMAT).await;
    hand_over_to(&mut cluster, third).await;
    replace(&mut cluster, &load, second, &new, &old).await;
    replace(&mut cluster, &load, first, &new, &old).await;

    let writes = load.acknowledged();
    let failures = load.failures();
    println!("{writes} writes, 6 restarts, {} failed: {failures:?}", failures.len());
    // The leader has changed three times, and each client has one write in flight.
    assert!(failures.len() <= 3 * CLIENTS, "{failures:?}");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// Restarts a node on another release. Its clients use the other nodes meanwhile.
async fn replace(cluster: &mut Cluster, load: &Load, node: usize, from: &Release, to: &Release) {
    let mut others = cluster.endpoints();
    others.remove(node);
    load.move_to(&others).await;
    let term = cluster.term().await;
    let failed = load.failed();
    let ended = cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
    assert!(ended.success(), "{ended}");
    cluster.write_past_snapshots(&cluster.running()).await;

    let spec = cluster.process(node).spec_mut();
    spec.program.clone_from(&to.program);
    spec.args.retain(|flag| !from.flags.contains(flag));
    spec.args.extend(to.flags.clone());
    cluster.start_node(node).await;
    assert!(cluster.metric(node, INSTALLED).await > 0.0, "the node caught up without a snapshot");
    load.move_to(&cluster.endpoints()).await;
    load.wait_for_more_writes(100).await;
    if cluster.term().await == term {
        assert_eq!(
            load.failed(),
            failed,
            "writes failed without a leader change: {:?}",
            load.failures()
        );
    }
}

async fn hand_over_to(cluster: &mut Cluster, node: usize) {
    let leader = cluster.wait_leader().await;
    let id = cluster.id(node).await;
    cluster.connection(leader).move_leader(id, STEP_TIMEOUT).await.expect("transfer leadership");
}

async fn wait_for_cluster_version(cluster: &mut Cluster, node: usize, version: u32) {
    cluster.wait_for_metric(node, "balsa_cluster_format_version", f64::from(version)).await;
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().expect("run command");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("output is UTF-8")
}
