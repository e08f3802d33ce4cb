//! Tests of what an upgrade relies on (docs/upgrades.md): old data stays readable, and a cluster
//! changes its release one member at a time.

mod encryption;
mod older_format;
mod rolling;

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use balsa_testkit::binaries;
use balsa_testkit::etcd::tools as etcd_tools;
use balsa_testkit::process::Cluster;

use crate::clusters;

/// This directory.
const HERE: &str = "tests/storage/upgrades";

#[test]
fn this_release_has_recorded_its_files() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(releases().iter().any(|(release, _)| *release == version), "see docs/releasing.md");
}

/// With the state in memory, a node reads everything from the snapshot and the log.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_every_release_is_read() {
    for (release, format) in releases() {
        for flags in [&[][..], &["--state-in-memory"]] {
            let mut cluster = clusters::unstarted(1, flags);
            unpack(&format!("releases/{release}/data.tar.xz"), &cluster);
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
    for (release, _) in releases() {
        let mut cluster = clusters::unstarted(1, &[]);
        unpack(&format!("releases/{release}/archive.tar.xz"), &cluster);
        for command in
            ["backup verify archive --source-is-gone", "backup restore archive restored.db"]
        {
            let mut kvctl = Command::new(binaries::kvctl());
            output_of(kvctl.args(command.split(' ')).current_dir(cluster.directory()));
        }
        cluster.add_flags(0, "--restore-from=@/restored.db");
        cluster.spawn().expect("start node");
        cluster.wait_for_log(0, &["ready to serve client requests"]).await;

        assert_has_sample(&cluster, release, "latest");
    }
}

/// The releases whose files `sample write` has recorded, and the format versions of those files.
fn releases() -> Vec<(&'static str, u32)> {
    let lines = include_str!("releases/list.txt").lines().filter(|line| !line.starts_with('#'));
    let release = |line: &'static str| {
        let mut columns = line.split_whitespace();
        Some((columns.next()?, columns.next()?.parse().ok()?))
    };
    lines.map(|line| release(line).expect("a line has a version and a format")).collect()
}

/// Unpacks a file below this directory into the cluster's directory.
fn unpack(file: &str, cluster: &Cluster) {
    let file = format!("{HERE}/{file}");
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
