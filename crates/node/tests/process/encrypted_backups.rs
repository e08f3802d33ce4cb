//! Every command that writes or reads a backup, with a key. `crates/backup` tests the archive's
//! format, and `tests/etcd/encrypted_backups.rs` the tools of age and etcd.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Output};

use age::secrecy::ExposeSecret;
use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::Running;
use balsa_testkit::wait::until_blocking;

use crate::identity::{get, put};
use crate::joining::{assert_exits, joining_nodes, start, wait_for_voters, wipe};

const VALUE: &str = "a confidential value";

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_written_encrypted_and_restored_only_with_its_key() {
    let mut cluster = Cluster::start(1, &[]).await;
    write_keys(&cluster);
    put(&mut cluster, 0, VALUE).await;
    succeed(
        &cluster,
        "kvctl snapshot save plain.db
         kvctl snapshot save saved.db --backup-key-file key
         export KVCTL_BACKUP_KEY_FILE=key
         kvctl snapshot save - >piped.db
         kvctl snapshot receive received.db <plain.db
         kvctl snapshot receive copied.db <saved.db
         cmp saved.db copied.db",
    );
    cluster.kill_node(0);
    succeed(&cluster, "balsa export exported.db --data-dir n1 --backup-key-file key");

    assert!(has_value(&cluster, "plain.db"));
    for file in ["saved.db", "piped.db", "received.db", "exported.db"] {
        assert!(!has_value(&cluster, file), "{file}");
        let restore = format!("balsa restore {file} --data-dir {file}.data --backup-key-file key");
        assert!(succeed(&cluster, &restore).contains("keys: 1,"), "{file}");
    }
    assert_eq!(
        succeed(&cluster, "etcdutl snapshot status received.db --backup-key-file key"),
        succeed(&cluster, "etcdutl snapshot status plain.db")
    );
    succeed(&cluster, "balsa restore saved.db --skip-hash-check --backup-key-file key");

    let saved = fs::read(cluster.directory().join("saved.db")).expect("read the snapshot");
    let mut changed = saved.clone();
    changed[saved.len() - 1] ^= 1;
    fs::write(cluster.directory().join("changed.db"), changed).expect("write the snapshot");
    fs::write(cluster.directory().join("short.db"), &saved[..saved.len() - 100]).expect("write");
    for (file, flag, why) in [
        ("saved.db", "", "name the key file with --backup-key-file"),
        ("saved.db", "--backup-key-file other", "other lacks its key"),
        ("saved.db", "--backup-key-file missing", "the key file missing: No such file"),
        ("changed.db", "--backup-key-file key", "changed or truncated"),
        ("short.db", "--backup-key-file key", "changed or truncated"),
    ] {
        for command in [
            "balsa restore --data-dir new ",
            "balsa restore --data-dir new --skip-hash-check ",
            "etcdutl snapshot status ",
            "kvctl snapshot receive new <",
        ] {
            assert_fails(&cluster, &format!("{command}{file} {flag}"), why);
            assert!(!cluster.directory().join("new").exists(), "{command}{file} {flag}");
        }
    }

    wipe(&mut cluster, 0);
    cluster.add_flags(0, "--restore-from=@/saved.db --backup-key-file=@/other");
    assert_exits(&mut cluster, 0, 1, &["lacks its key"]);
    cluster.add_flags(0, "--backup-key-file=@/key");
    cluster.start_all().await;
    assert_eq!(get(&mut cluster, 0).await, VALUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nightly_backup_is_compared_with_the_last_one_across_a_change_of_keys() {
    const NIGHTLY: &str = "kvctl snapshot save --keep-other-history monday.db";

    let mut cluster = Cluster::start(1, &[]).await;
    write_keys(&cluster);
    put(&mut cluster, 0, VALUE).await;
    succeed(&cluster, &format!("{NIGHTLY}; {NIGHTLY} --backup-key-file key; cp monday.db kept.db"));
    for flag in ["", "--backup-key-file other"] {
        assert_fails(&cluster, &format!("{NIGHTLY} {flag}"), "monday.db is encrypted");
        succeed(&cluster, "cmp monday.db kept.db; test ! -e monday.db.new");
    }

    succeed(&cluster, &format!("cat other >>key; {NIGHTLY} --backup-key-file key"));
    wipe(&mut cluster, 0);
    cluster.start_all().await;
    assert_fails(&cluster, &format!("{NIGHTLY} --backup-key-file other"), "has gone back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_an_encrypted_archive_and_is_promoted() {
    let mut source = Cluster::start(1, &[]).await;
    write_keys(&source);
    let recorder = record(&source);
    put_and_archive(&mut source, "first").await;
    succeed(&source, "kvctl backup download archive standby.db --backup-key-file key");
    assert!(succeed(&source, "kvctl backup list archive --backup-key-file key").contains(" age1"));

    let mut standby = Cluster::unstarted(1, &[], &[]);
    let restore = format!(
        "balsa restore standby.db --standby --backup-key-file key --name n1 --data-dir {}/n1 \
         --initial-cluster n1={}",
        standby.directory().display(),
        standby.peer_url(0)
    );
    succeed(&source, &restore);
    start(&mut standby, &[0]);
    let command = format!("kvctl --endpoints {} standby", standby.endpoints()[0]);
    until_blocking("the standby", || run(&source, &format!("{command} status")).status.success());
    assert_fails(&source, &format!("{command} follow archive"), "--backup-key-file");

    let follow = with_archive(&source, "standby follow");
    let _follower = Running::start(&kvctl(), &standby.endpoints()[0], &follow);
    put_and_archive(&mut source, VALUE).await;
    let flags = format!("--source-endpoints {} --backup-key-file", source.endpoints()[0]);
    let verify = format!("{command} verify {flags} key");
    until_blocking("equal hashes", || run(&source, &verify).status.success());

    source.kill_node(0);
    drop(recorder);
    let promote = format!("{command} promote --force --timeout 1s {flags}");
    assert_fails(&source, &format!("{promote} other"), "lacks its key");
    until_blocking("the promotion", || run(&source, &format!("{promote} key")).status.success());
    assert_eq!(get(&mut standby, 0).await, VALUE);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_needs_the_key_to_be_rebuilt_but_not_to_restart() {
    let mut cluster = joining_nodes(3, 3);
    write_keys(&cluster);
    let flags = "--restore-from=@/archive --first-installation --backup-key-file=@/members.key";
    (0..3).for_each(|node| cluster.add_flags(node, flags));
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    let recorder = record(&cluster);
    put_and_archive(&mut cluster, VALUE).await;

    cluster.kill().expect("kill all nodes");
    succeed(&cluster, "cp -a n3 old-disk");
    (0..3).for_each(|node| wipe(&mut cluster, node));
    start(&mut cluster, &[1, 2]);
    assert_exits(&mut cluster, 0, 1, &["members.key: No such file"]);
    succeed(&cluster, "cp other members.key");
    assert_exits(&mut cluster, 0, 1, &["members.key lacks its key"]);

    succeed(&cluster, "cp key members.key");
    start(&mut cluster, &[0]);
    // The recorder may still store a last segment, which voids an approval.
    until_blocking("the rebuild", || {
        let log = cluster.log(0);
        if let Some(id) = log.rsplit_once("--approve ").and_then(|(_, rest)| rest.get(..16)) {
            let approve = format!("kvctl backup rebuild archive --approve {id}");
            succeed(&cluster, &format!("{approve} --backup-key-file key"));
        }
        log.contains("restoring the backup")
    });
    assert_eq!(get(&mut cluster, 2).await, VALUE);
    wait_for_voters(&mut cluster, 3).await;
    put_and_archive(&mut cluster, "later").await;
    assert!(!recorder.errors().contains("halted"), "{}", recorder.errors());

    cluster.kill().expect("kill all nodes");
    succeed(&cluster, "rm members.key; : >n1.log");
    cluster.start_all().await;
    assert_eq!(get(&mut cluster, 0).await, "later");
    cluster.wait_for_log(0, &["members.key: No such file", "cannot restore"]).await;

    wipe(&mut cluster, 2);
    succeed(&cluster, "mv old-disk n3");
    assert_exits(&mut cluster, 2, 78, &["another cluster has replaced it"]);

    succeed(&cluster, "kvctl backup restore archive restored.db --backup-key-file key");
    assert_fails(&cluster, "balsa restore restored.db", "is encrypted");
    succeed(&cluster, "balsa restore restored.db --backup-key-file key");
}

/// Writes the key files `key` and `other`, with the line breaks of Windows.
#[expect(deprecated, reason = "`age-keygen` writes this kind of key")]
fn write_keys(cluster: &Cluster) {
    for name in ["key", "other"] {
        let key = age::x25519::Identity::generate();
        let secret = key.to_string();
        let text = format!("# public key: {}\r\n{}\r\n", key.to_public(), secret.expose_secret());
        fs::write(cluster.directory().join(name), text).expect("write the key");
    }
}

fn record(cluster: &Cluster) -> Running {
    let line = with_archive(cluster, "backup record --poll-interval=100ms");
    Running::start(&kvctl(), &cluster.endpoints()[0], &line)
}

fn with_archive(cluster: &Cluster, command: &str) -> String {
    let directory = cluster.directory().display();
    format!("{command} {directory}/archive --backup-key-file {directory}/key")
}

async fn put_and_archive(cluster: &mut Cluster, value: &'static str) {
    put(cluster, 0, value).await;
    let revision = cluster.revision(0).await;
    until_blocking("the write in the archive", || {
        let verified = run(cluster, "kvctl backup verify archive --backup-key-file key");
        verified.status.success() && verified.stdout.ends_with(format!(" {revision}\n").as_bytes())
    });
}

fn has_value(cluster: &Cluster, file: &str) -> bool {
    let bytes = fs::read(cluster.directory().join(file)).expect("read the snapshot");
    bytes.windows(VALUE.len()).any(|window| window == VALUE.as_bytes())
}

/// Runs a script in the cluster's directory, where `kvctl` reaches the first member.
fn run(cluster: &Cluster, script: &str) -> Output {
    let links = cluster.directory().join("bin");
    if fs::create_dir(&links).is_ok() {
        for (program, name) in [(balsa(), "balsa"), (balsa(), "etcdutl"), (kvctl(), "kvctl")] {
            symlink(program, links.join(name)).expect("link a program");
        }
    }

    let path = format!("{}:{}", links.display(), std::env::var("PATH").expect("read PATH"));
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(cluster.directory()).env("PATH", path);
    shell.env("KVCTL_ENDPOINTS", &cluster.endpoints()[0]).env_remove("KVCTL_BACKUP_KEY_FILE");
    shell.envs([("KVCTL_DIAL_TIMEOUT", "2m"), ("KVCTL_COMMAND_TIMEOUT", "2m")]);
    shell.output().expect("run the shell")
}

#[track_caller]
fn succeed(cluster: &Cluster, script: &str) -> String {
    let output = run(cluster, script);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("KEY_FILE"), "{script}: {errors}");
    String::from_utf8(output.stdout).expect("the output is UTF-8")
}

#[track_caller]
fn assert_fails(cluster: &Cluster, script: &str, why: &str) {
    let output = run(cluster, script);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains(why), "{script}: {errors}");
}
