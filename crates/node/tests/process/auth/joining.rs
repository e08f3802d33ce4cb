//! With authentication and without TLS, a new member needs a credential.

use std::fs;

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::joining::{add_read_replica, unset};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS};
use balsa_testkit::wait::until_blocking;

use crate::joining::{joining_nodes, start, wipe};

const PASSWORD_FILE: &str = "--root-password-file=@/password";
const REFUSED: &[&str] = &["no valid credential", "--root-password-file"];

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_or_a_replica_joins_with_the_password_or_after_root_has_added_it() {
    let mut cluster = protected(4).await;
    let replica = add_read_replica(&mut cluster);
    unset(&mut cluster, replica, "--initial-cluster-token");
    cluster.add_flags(3, "--root-password=guess");
    start(&mut cluster, &[3, replica]);
    for node in [3, replica] {
        cluster.wait_for_log(node, REFUSED).await;
    }
    assert!(cluster.log(3).contains("member add") && !cluster.log(replica).contains("member add"));
    assert_eq!(as_root(&cluster, 0, "member list").lines().count(), 3);

    let url = cluster.peer_url(3);
    until_blocking("the new member", || {
        let add = format!("--user root:first member add n4 --learner --peer-urls={url}");
        Running::start(&kvctl(), &cluster.endpoints()[0], &add).wait().success()
    });
    assert_eq!(as_root(&cluster, 3, "get key --print-value-only"), "value\n");

    cluster.kill_node(replica);
    cluster.add_flags(replica, PASSWORD_FILE);
    start(&mut cluster, &[replica]);
    assert_eq!(as_root(&cluster, replica, "get key --print-value-only"), "value\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_with_an_outdated_password_waits_until_its_file_is_updated() {
    let mut cluster = protected(3).await;
    rotate_password(&cluster);
    wipe(&mut cluster, 2);
    start(&mut cluster, &[2]);
    cluster.wait_for_log(2, REFUSED).await;

    fs::write(cluster.directory().join("password"), "second\n").expect("write the password");
    assert_eq!(as_root(&cluster, 2, "get key --print-value-only"), "value\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_keeps_running_until_its_successor_would_be_admitted() {
    let mut cluster = protected(3).await;
    rotate_password(&cluster);
    fs::remove_file(cluster.directory().join("n3/member/record")).expect("delete a file");
    cluster.wait_for_log(2, &["cannot repair itself", "the current root password"]).await;
    run(&cluster.endpoints()[2], "--user root:second put key later");

    fs::write(cluster.directory().join("password"), "second\n").expect("write the password");
    cluster.wait_for_log(2, &["the repair is complete"]).await;
    assert_eq!(as_root(&cluster, 2, "get key --print-value-only"), "later\n");
}

/// Starts three of `nodes` nodes with a root password, and writes a key.
async fn protected(nodes: usize) -> Cluster {
    let mut cluster = joining_nodes(nodes, 3);
    fs::write(cluster.directory().join("password"), "first\n").expect("write the password");
    for node in 0..3 {
        cluster.add_flags(node, &format!("{PASSWORD_FILE} --bcrypt-cost=4 {FAST_ELECTIONS}"));
    }
    start(&mut cluster, &[0, 1, 2]);
    for node in 0..3 {
        as_root(&cluster, node, "put key value");
    }
    cluster
}

fn rotate_password(cluster: &Cluster) {
    let line = "--user root:first user passwd root --interactive=false";
    let mut change = Running::start(&kvctl(), &cluster.endpoints()[0], line);
    change.write("second");
    change.finish();
}

/// Repeats a command with the password in the file until it succeeds.
fn as_root(cluster: &Cluster, node: usize, line: &str) -> String {
    let file = cluster.directory().join("password");
    let line = format!("--user root --password-file {} {line}", file.display());
    until_blocking(&line, || {
        let mut command = Running::start(&kvctl(), &cluster.endpoints()[node], &line);
        if command.wait().success() { Ok(command.output()) } else { Err(command.errors()) }
    })
}
