//! Tests `kvctl top` against etcd, and the commands that draw on a terminal.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::ports;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::Running;

use crate::start_etcd;

#[tokio::test]
async fn top_reports_that_etcd_has_no_monitor_service() {
    let cluster = start_etcd().await;
    let node = cluster.endpoints().remove(0);

    let mut top = Running::start(&kvctl(), &node, "top --once");
    assert_eq!(top.wait().code(), Some(1), "{}", top.errors());
    assert_eq!(top.output(), "");
    assert!(top.errors().starts_with("Error: the server is not Balsa"), "{}", top.errors());

    let mut fields = Running::start(&kvctl(), &node, "top -w fields");
    assert_eq!(fields.wait().code(), Some(4), "{}", fields.errors());
}

#[test]
fn top_runs_without_a_server_and_restores_the_terminal() {
    let silent_server = ports::address();
    let _listener = TcpListener::bind(silent_server).expect("bind test address");
    let program = env!("CARGO_BIN_EXE_kvctl");
    let line = format!("stty cols 80 rows 24; '{program}' --endpoints {silent_server} top");
    let mut command = on_terminal(&line);
    let mut script =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn script");
    let mut screen = script.stdout.take().expect("piped stdout");

    let mut drawn = Vec::new();
    while !String::from_utf8_lossy(&drawn).contains("waiting") {
        let mut part = [0; 1024];
        let length = screen.read(&mut part).expect("read screen");
        assert_ne!(length, 0, "top exited early: {}", drawn.escape_ascii());
        drawn.extend_from_slice(&part[..length]);
    }
    script.stdin.take().expect("piped stdin").write_all(b"q").expect("send key");
    screen.read_to_end(&mut drawn).expect("read screen");
    assert!(script.wait().expect("wait for script").success());
    let drawn = String::from_utf8_lossy(&drawn);
    let opened = drawn.find("\x1b[?1049h");
    let closed = drawn.find("\x1b[?1049l");
    assert!(opened.is_some() && opened < closed, "the screen is not restored: {drawn:?}");
}

#[tokio::test]
async fn backups_show_their_progress_only_on_a_terminal() {
    let etcd = start_etcd().await;
    let mut cluster = Cluster::start(1, &[]).await;
    let home = cluster.directory().to_owned();
    let check = |line: String| {
        let drawn = on_terminal(&line).current_dir(&home).output().expect("run script");
        assert!(String::from_utf8_lossy(&drawn.stdout).contains("%\r"), "{line}: {drawn:?}");

        let piped = Command::new("sh").args(["-c", &line]).current_dir(&home).output();
        let piped = piped.expect("run a shell");
        assert!(piped.status.success() && piped.stderr.is_empty(), "{line}: {piped:?}");
    };

    for endpoint in [etcd.endpoints(), cluster.endpoints()].concat() {
        check(format!("{:?} --endpoints {endpoint} snapshot save db", kvctl()));
    }
    cluster.kill_node(0);
    check(format!("{:?} export db --data-dir n1", balsa()));
    check(format!("{:?} restore db --data-dir new && rm -r new", balsa()));
}

#[test]
fn the_log_is_text_only_on_a_terminal() {
    for (flags, expected) in [("", "\terror\t"), ("--log-format json", r#"{"level":"error""#)] {
        let home = tempfile::tempdir().expect("create temp dir");
        // The node logs that it cannot use this directory, and exits.
        let line =
            format!("{:?} --data-dir /dev/null/data --log-outputs stderr,log {flags}", balsa());
        let drawn = on_terminal(&line).current_dir(&home).output().expect("run script");
        assert!(String::from_utf8_lossy(&drawn.stdout).contains(expected), "{line}: {drawn:?}");

        let file = std::fs::read_to_string(home.path().join("log")).expect("read the log");
        assert!(file.starts_with(r#"{"level":"#), "{file}");
    }
}

/// Runs a shell command on a terminal that `script` provides.
fn on_terminal(line: &str) -> Command {
    let mut command = Command::new("script");
    if cfg!(target_os = "linux") {
        command.args(["--quiet", "--return", "--command", line, "/dev/null"]);
    } else {
        command.args(["-q", "/dev/null", "sh", "-c", line]);
    }
    command.env("TERM", "xterm");
    command
}
