//! An archive of a release becomes encrypted, and the release then leaves it alone.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use age::secrecy::ExposeSecret;
use balsa_testkit::binaries::{build_with_script, kvctl};
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::Running;
use balsa_testkit::wait::until_blocking;

use super::{output_of, releases, unpack};

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_of_every_release_is_encrypted_from_its_next_snapshot_on() {
    for (release, _) in releases() {
        let mut cluster = Cluster::unstarted(1, &["--bcrypt-cost=4"], &[]);
        unpack(&format!("releases/{release}/archive.tar.xz"), &cluster);
        write_key(&cluster);
        let marker = cluster.directory().join("archive/balsa-archive");
        let released_marker = fs::read_to_string(&marker).expect("read the marker");

        let restored = with_key(&cluster, "restore @/archive @/old.db").finish();
        cluster.add_flags(0, "--restore-from=@/old.db --backup-key-file=@/key");
        cluster.spawn().expect("start node");
        cluster.wait_for_log(0, &["ready to serve client requests"]).await;

        // The restored cluster has another history, so the recorder halts first.
        let recorder = with_key(&cluster, "record @/archive --poll-interval=100ms");
        let id = until_blocking("the halt", || {
            Some(recorder.errors().split_once("--source ")?.1.split_once('`')?.0.to_owned())
        });
        with_key(&cluster, &format!("accept @/archive --source {id}")).finish();
        until_blocking("a snapshot", || recorder.errors().contains("is complete"));
        drop(recorder);

        let listed = with_key(&cluster, "list @/archive").finish();
        assert!(listed.contains("not encrypted") && listed.contains(" age1"), "{listed}");
        with_key(&cluster, "verify @/archive --source-is-gone").finish();
        let again = with_key(&cluster, "restore @/archive @/old.db --snapshot 1").finish();
        assert_eq!(again.lines().next(), restored.lines().next());

        // A release refuses a marker that begins like its own, but has another format.
        let (start, _) = released_marker.split_once("format ").expect("the marker has a format");
        let marker = fs::read_to_string(&marker).expect("read the marker");
        assert!(marker.starts_with(&format!("{start}format ")) && marker != released_marker);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the latest release; run by `make test-long`"]
async fn a_recorder_of_the_latest_release_refuses_an_encrypted_archive() {
    let mut cluster = Cluster::unstarted(1, &["--root-password=secret", "--bcrypt-cost=4"], &[]);
    cluster.spawn().expect("start node");
    cluster.wait_for_log(0, &["ready to serve client requests"]).await;
    write_key(&cluster);
    let recorder = with_key(&cluster, "record @/archive --poll-interval=100ms");
    until_blocking("a snapshot", || recorder.errors().contains("is complete"));
    drop(recorder);

    let archive = cluster.directory().join("archive");
    let files = || output_of(Command::new("ls").arg("-lR").arg(&archive));
    let before = files();
    let mut released = backup(&released_kvctl(), &cluster, "record @/archive");
    assert!(!released.wait().success());
    let errors = released.errors();
    assert!(errors.contains("another format") || errors.contains("is encrypted"), "{errors}");
    assert_eq!(files(), before);
}

/// The `kvctl` of the latest release: the program in `RELEASED_KVCTL`, or else one that is built
/// from the repository's history.
fn released_kvctl() -> PathBuf {
    let build = || build_with_script("released").with_file_name("kvctl");
    std::env::var_os("RELEASED_KVCTL").map_or_else(build, PathBuf::from)
}

#[expect(deprecated, reason = "`age-keygen` writes this kind of key")]
fn write_key(cluster: &Cluster) {
    let key = age::x25519::Identity::generate().to_string();
    fs::write(cluster.directory().join("key"), key.expose_secret()).expect("write the key");
}

fn with_key(cluster: &Cluster, command: &str) -> Running {
    backup(&kvctl(), cluster, &format!("{command} --backup-key-file @/key"))
}

/// Starts a subcommand of `backup`. `@` stands for the cluster's directory.
fn backup(program: &Path, cluster: &Cluster, command: &str) -> Running {
    let command = command.replace('@', &cluster.directory().display().to_string());
    Running::start(
        program,
        &cluster.endpoints()[0],
        &format!("--user root:secret backup {command}"),
    )
}
