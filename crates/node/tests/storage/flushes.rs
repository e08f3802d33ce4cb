//! The state on disk follows the log within seconds, at the default settings.

use std::fs;
use std::path::Path;
use std::process::Command;

use balsa_testkit::process::{Cluster, STEP_TIMEOUT, cli};
use balsa_testkit::wait::until;

use super::clusters;

#[tokio::test(flavor = "multi_thread")]
async fn the_state_has_the_writes_that_a_rolled_back_log_has_lost() {
    let (mut cluster, endpoint) = member_whose_state_is_ahead_of_a_copy().await;
    let home = cluster.directory().to_owned();
    cluster.kill_node(0);

    // Without the watermark, only the state shows the loss.
    shell(&home, "cd n1/member; rm -r log watermark; cp -r ../../copy/member/log .");
    cluster.process(0).start().expect("start the process");
    assert!(!cluster.process(0).wait(STEP_TIMEOUT).expect("the process exits").success());
    assert!(cluster.log(0).contains("start once with --force-new-cluster"), "{}", cluster.log(0));

    cluster.add_flags(0, "--force-new-cluster");
    for _ in 0..2 {
        cluster.kill_node(0);
        cluster.start_node(0).await;
        assert_eq!(values(&endpoint), "before\nafter");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_copy_starts_although_its_state_is_newer_than_its_log_or_incomplete() {
    let (mut cluster, endpoint) = member_whose_state_is_ahead_of_a_copy().await;
    let home = cluster.directory().to_owned();
    cluster.kill_node(0);
    shell(&home, "rm -r copy/member/state; cp -r n1/member/state copy/member");

    for put_back in [
        "cp -r copy/member n1",
        "rm -r n1; cp -a copy n1",
        "rm -r n1; cp -r copy n1; rm n1/member/state/db-*/*.sst",
    ] {
        shell(&home, put_back);
        cluster.start_node(0).await;
        assert_eq!(values(&endpoint), "before", "{put_back}");
        cluster.kill_node(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_begins_no_flush_while_its_directory_is_away() {
    let mut cluster = clusters::start_stable(1, &[]).await;
    let home = cluster.directory().to_owned();
    let endpoint = cluster.endpoints().swap_remove(0);
    cli::run(&endpoint, "put a before");

    // Only the state is moved, so that the watermark shows when the interval has passed.
    shell(&home, "mv n1/member/state away");
    wait_for_interval(&cluster).await;
    shell(&home, "mv away n1/member/state");
    cli::run(&endpoint, "put b after");
    assert!(cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node").success());
}

/// Waits until the member has had the chance to flush all its writes.
async fn wait_for_interval(cluster: &Cluster) {
    let index = cluster.status(0).await.expect("get the status").raft_index;
    let committed = format!("\"committed\":{index},");
    let file = cluster.directory().join("n1/member/watermark");
    let watermark = || fs::read_to_string(&file).expect("read the watermark");
    until("the interval", async || watermark().contains(&committed)).await;
}

/// A running member with the keys `a` and `b`, both flushed. Its directory was copied to `copy`
/// between the two writes.
async fn member_whose_state_is_ahead_of_a_copy() -> (Cluster, String) {
    let cluster = clusters::start_stable(1, &["--disk-reserve-bytes=0"]).await;
    let home = cluster.directory();
    let endpoint = cluster.endpoints().swap_remove(0);
    cli::run(&endpoint, "put a before");
    until("a copy", async || try_shell(home, "rm -rf copy; cp -r n1 copy")).await;

    cli::run(&endpoint, "put b after");
    wait_for_interval(&cluster).await;
    let is_flushed = || {
        let export =
            format!("{} export db --data-dir probe", balsa_testkit::binaries::balsa().display());
        let probe = "rm -rf probe db; cp -r n1 probe; rm -r probe/member/log/*.seg";
        try_shell(home, &format!("{probe}; {export} 2>&1 | grep -q 'keys: 2,'"))
    };
    until("a state that has both keys by itself", async || is_flushed()).await;
    (cluster, endpoint)
}

fn values(endpoint: &str) -> String {
    cli::run(endpoint, "get a c --print-value-only").trim().to_owned()
}

#[track_caller]
fn shell(directory: &Path, script: &str) {
    assert!(try_shell(directory, script), "{script}");
}

fn try_shell(directory: &Path, script: &str) -> bool {
    let status = Command::new("sh").args(["-ec", script]).current_dir(directory).status();
    status.expect("run sh").success()
}
