//! Tests of the log: its lines for operators, and outputs that block.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

use balsa_testkit::process::auth::Caller;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;

const STEP_DOWNS: &str = "balsa_leader_step_downs_total";
const STOPPED: &str = r#""msg":"stopped""#;
const LOST_LINES: &str = "balsa_log_lines_lost_total";

/// A leader that steps down must log the reason: a transfer, a lost quorum or a higher term. All
/// log lines must name members by the ids that `member list` shows, because other commands need
/// these ids.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_log_why_they_step_down_and_logs_use_the_ids_of_member_list() {
    let mut cluster = Cluster::start_stable(3, &["--log-level", "debug"]).await;
    let first = cluster.wait_leader().await;
    let next = cluster.others(first)[0];

    let next_id = cluster.id(next).await;
    cluster
        .connection(first)
        .move_leader(next_id, STEP_TIMEOUT)
        .await
        .expect("transfer leadership");
    let successor = format!("{next_id:x} (n{})", next + 1);
    cluster
        .wait_for_log(first, &["stepping down", "a leadership transfer was requested", &successor])
        .await;

    // This is rejected until the new leader has heard from all members.
    let url = cluster.peer_url(3);
    let add = async || cluster.connection(next).add_member(&url, true, STEP_TIMEOUT).await;
    let added = until("a new learner", add).await;
    let rejected = cluster.connection(next).promote_member(added, STEP_TIMEOUT).await;
    rejected.expect_err("promote a member that never started");
    cluster.wait_for_log(next, &["rejected", &format!("promote {added:x}")]).await;
    cluster.connection(next).remove_member(added, STEP_TIMEOUT).await.expect("remove member");

    assert_eq!(cluster.metric(first, STEP_DOWNS).await, 1.0);
    assert_ids_are_those_of_member_list(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_logs_that_it_has_lost_its_quorum() {
    let mut cluster = Cluster::start(2, &[FAST_ELECTIONS, "--log-level=debug"]).await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(1 - leader);
    cluster.wait_for_log(leader, &["stepping down", "no quorum responded"]).await;
    until("the metric", async || cluster.metric(leader, STEP_DOWNS).await >= 1.0).await;
    assert_ids_are_those_of_member_list(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_pipe_loses_lines_and_delays_neither_requests_nor_the_exit() {
    // With this variable, each write logs several lines.
    let mut cluster = Cluster::unstarted(1, &[], &[("BALSA_LOG", "h2=trace".into())]);
    let [resumed, _blocked, _audit] =
        ["resumed", "blocked", "audit"].map(|name| open_pipe(&cluster.directory().join(name)));
    cluster.add_flags(0, "--log-outputs=@/resumed,@/blocked --audit-log-path=@/audit");
    cluster.start_all().await;

    let caller = Caller::at(&cluster, 0).await;
    let puts = "Put {key: k}\n".repeat(200);
    until("lost lines", async || {
        caller.run(&puts).await;
        cluster.metric(0, LOST_LINES).await > 0.0
    })
    .await;
    // The queues of the two outputs may differ by what their threads have taken.
    caller.run(&puts).await;

    let mut lines = BufReader::new(resumed).lines();
    let mut skip_to = move |text: &str| lines.find(|line| line.as_ref().unwrap().contains(text));
    let (sender, found) = mpsc::channel();
    std::thread::spawn(move || {
        for text in ["log lines were lost", STOPPED] {
            sender.send(skip_to(text)).expect("the test is running");
        }
    });
    found.recv_timeout(STEP_TIMEOUT).expect("a line reports the loss");
    assert!(cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node").success());
    found.recv_timeout(STEP_TIMEOUT).expect("the last line reaches the pipe that is read");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_log_file_delays_no_request_and_gets_the_last_lines() {
    let library = balsa_testkit::binaries::library("crates/node/tests/process/slow_log.c");
    let mut cluster = Cluster::unstarted(1, &[], &[("LD_PRELOAD", library.into())]);
    let [log, link] = ["slow.log", "blocked"].map(|name| cluster.directory().join(name));
    cluster.process(0).spec_mut().env.push(("BLOCKED_FILE".into(), link.clone().into()));
    cluster.add_flags(0, "--log-outputs=stderr,@/slow.log");
    cluster.start_all().await;
    std::fs::hard_link(&log, &link).expect("block the log file");

    // The Raft worker logs a membership change.
    let url = cluster.peer_url(1);
    cluster.connection(0).add_member(&url, true, STEP_TIMEOUT).await.expect("add a learner");
    Caller::at(&cluster, 0).await.run("Put {key: k}").await;

    let has_last_line = || std::fs::read_to_string(&log).expect("read the log").contains(STOPPED);
    cluster.process(0).signal(rustix::process::Signal::TERM).expect("send SIGTERM");
    cluster.wait_for_log(0, &[STOPPED]).await;
    assert!(!has_last_line(), "the file was not blocked");

    std::fs::remove_file(link).expect("unblock the log file");
    assert!(cluster.process(0).wait(STEP_TIMEOUT).expect("the node exits").success());
    assert!(has_last_line());
}

/// Creates a named pipe. It is opened for writing too, since that does not wait for a writer.
fn open_pipe(path: &Path) -> File {
    assert!(Command::new("mkfifo").arg(path).status().expect("run mkfifo").success());
    File::options().read(true).write(true).open(path).expect("open the pipe")
}

/// An id in another form is `n` with many hexadecimal digits, or `NodeId(…)`.
fn assert_ids_are_those_of_member_list(cluster: &Cluster) {
    for node in 0..cluster.size() {
        for line in cluster.log(node).lines() {
            let is_id = |word: &str| {
                let digits = word.strip_prefix('n').unwrap_or_default();
                digits.len() >= 12 && digits.chars().all(|digit| digit.is_ascii_hexdigit())
            };
            let mut words = line.split(|letter: char| !letter.is_ascii_alphanumeric());
            assert!(!words.any(is_id) && !line.contains("NodeId("), "{line}");
        }
    }
}
