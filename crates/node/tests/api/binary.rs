//! The binary: flags, log, signals, exit codes.

use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;

use balsa_testkit::ports;
use balsa_testkit::process::FAST_ELECTIONS;
use balsa_testkit::wait::{STEP_TIMEOUT, until, until_blocking};
use rustix::process::Signal;

use super::command::{Balsa, READY, run};
use super::support::{get, put};

#[test]
fn versions_are_reported() {
    let (code, out, _) = run(&["--version"]);
    assert_eq!(code, Some(0));
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.0");
    assert!(lines.contains(&format!("Balsa Version: {}", env!("CARGO_PKG_VERSION")).as_str()));
    let build = if cfg!(feature = "rocksdb") { "full" } else { "small, without RocksDB" };
    assert!(lines.contains(&format!("Build: {build}").as_str()));
    let (code, out, _) = run(&["-h"]);
    assert_eq!(code, Some(0));
    assert!(out.contains("balsa dev"), "{out}");
}

#[test]
fn help_and_version_are_commands_too() {
    assert_eq!(run(&["help"]), run(&["--help"]));
    assert_eq!(run(&["help", "dev"]), run(&["dev", "--help"]));
    assert_eq!(run(&["version"]), run(&["--version"]));
}

#[cfg(all(target_os = "linux", not(feature = "rocksdb")))]
#[test]
fn a_server_without_rocksdb_is_neither_packaged_nor_installed() {
    let home = tempfile::tempdir().expect("create temp dir");
    for name in ["balsa", "kvctl"] {
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_balsa"), home.path().join(name))
            .expect("link the binary");
    }

    let home = home.path().to_str().expect("the path is UTF-8");
    for (script, args) in [("deploy/package", ["tar", home]), ("scripts/install", [home, home])] {
        let script = balsa_testkit::repository::root().join(script);
        let output =
            std::process::Command::new(script).args(args).output().expect("run the script");
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("built without RocksDB"),
            "{output:?}"
        );
    }
}

#[test]
fn invalid_flags_are_reported_in_one_line() {
    for (flags, code, message) in [
        (&["--nome", "a"][..], 2, "flag provided but not defined: -nome"),
        (&["serve"], 2, "\"serve\" is not a valid flag"),
        (&["--name"], 2, "flag needs an argument: -name"),
        (
            &["--election-timeout", "100"],
            2,
            "--election-timeout \"100\": it must be at least 5 times",
        ),
        (&["--peer-cert-file", "a.pem"], 2, "--peer-cert-file and --peer-key-file must both be"),
        (&["--snapshot-count", "many"], 2, "--snapshot-count \"many\""),
        (&["--log-level", "loud"], 2, "--log-level \"loud\""),
        (&["snapshot", "restore", "db"], 2, "restore a snapshot with `balsa restore`"),
        (&["grpc-proxy", "start"], 2, "run `etcd grpc-proxy` from an etcd release"),
        (&["gateway", "start"], 2, "run `etcd gateway` from an etcd release"),
        (&["--auth-token=jwt,pub-key=a"], 1, "a: No such file"),
        (&["--listen-peer-urls", "https://127.0.0.1:1"], 2, "it needs --peer-cert-file"),
        (&["--initial-cluster", "a=http://127.0.0.1:1"], 2, "does not have the member"),
        (&["--config-file", "/nowhere/a.yaml"], 1, "cannot read /nowhere/a.yaml"),
        (&["dev", "--nodes", "2"], 2, "it must be an odd number"),
        (&["dev", "--name", "a"], 2, "flag provided but not defined: -name"),
    ] {
        let (found, _, err) = run(flags);
        assert_eq!(found, Some(code), "{flags:?}: {err}");
        assert_eq!(err.lines().count(), 1, "{err}");
        assert!(err.starts_with("balsa: ") && err.contains(message), "{flags:?}: {err}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_data_across_a_restart() {
    let mut node = Balsa::node("");
    node.ready();
    node.kv().await.put(put("a", "1")).await.expect("put");
    assert_eq!(node.page("/health").await.1, r#"{"health":"true","reason":""}"#);
    node.stop();
    assert!(!node.listens());
    assert!(node.path("n1.balsa").is_dir(), "data directory is named after the node");

    node.start_node("-name=n1 -initial-cluster-state existing");
    node.ready();
    let found = node.kv().await.range(get("a")).await.expect("range").into_inner();
    assert_eq!((found.count, found.header.expect("response has a header").revision), (1, 2));
    node.process.signal(Signal::INT).expect("send SIGINT");
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn the_log_has_the_format_of_etcd() {
    let mut node = Balsa::node("--max-wals 7");
    node.ready();
    node.stop();
    let log = node.log();
    let lines: Vec<serde_json::Value> =
        log.lines().map(|line| serde_json::from_str(line).expect("parse JSON")).collect();
    for line in &lines {
        let text = |name: &str| line[name].as_str().expect("log field is a string").to_owned();
        assert!(["debug", "info", "warn", "error"].contains(&text("level").as_str()), "{line}");
        let (file, number) = text("caller")
            .rsplit_once(':')
            .map(|(file, number)| (file.to_owned(), number.parse::<u32>()))
            .expect("caller is file:line");
        assert!(file.ends_with(".rs") && number.is_ok(), "{line}");
        let moment = text("ts");
        assert!(moment.len() == 27 && moment.ends_with('Z') && moment.contains('T'), "{line}");
        assert!(!text("msg").is_empty(), "{line}");
    }
    let position_of = |message: &str| lines.iter().position(|line| line["msg"] == message);
    assert_eq!(position_of("--max-wals has no effect"), Some(0));
    let ready = position_of("ready to serve client requests").expect("log has the ready message");
    // Other threads write lines between the two.
    let serves = |line: &&serde_json::Value| {
        let message = line["msg"].as_str();
        message.is_some_and(|message| message.starts_with("serving client traffic insecurely"))
    };
    let serving = lines[ready..].iter().find(serves).expect("log has the client address");
    assert_eq!(serving["address"], node.client.to_string());
    assert!(position_of("stopped").is_some());
    let kept = if cfg!(feature = "rocksdb") { "on disk" } else { "in memory" };
    let build =
        lines.iter().find(|line| line["build"].is_string()).expect("a line names the build");
    assert!(build["msg"].as_str().is_some_and(|message| message.contains(kept)), "{build}");
}

#[test]
fn the_log_has_a_console_format_several_outputs_and_a_level() {
    let mut node = Balsa::node("--log-format console --log-outputs a.log,stderr --max-wals=7");
    node.ready();
    node.stop();
    let file = std::fs::read_to_string(node.path("a.log")).expect("read log file");
    // Lines of different threads may come in either order.
    let lines =
        |log: &str| log.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(lines(&file), lines(&node.log()), "each line goes to each output");
    assert!(file.contains("\tinfo\tbalsa/serve.rs:"), "{file}");

    let mut node = Balsa::node("--log-level=warn --max-wals=7");
    until_blocking("the client port", || node.listens());
    node.stop();
    let log = node.log();
    assert_eq!(log.contains("this is a development build"), cfg!(debug_assertions), "{log}");
    assert!(log.contains("--max-wals has no effect"), "{log}");
    assert!(log.lines().all(|line| line.contains(r#""level":"warn""#)), "{log}");
}

#[test]
fn a_port_in_use_is_reported() {
    let mut node = Balsa::unstarted();
    let _taken = TcpListener::bind(node.client).expect("bind the client port");
    node.start_node("");
    assert_eq!(node.exit_code(), Some(1));

    let line = node.log();
    assert!(line.contains(&format!("cannot listen for clients on {}: ", node.client)), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");
}

/// A node does not start in a directory of etcd that it cannot adopt. Otherwise a
/// user who replaces `etcd` with `balsa` would find an empty store.
#[test]
fn a_node_does_not_start_in_a_directory_with_data_of_etcd() {
    for (etcd_dir, flags) in [("data", "--data-dir data"), ("n1.etcd", "")] {
        let mut node = Balsa::unstarted();
        let wal = node.path(etcd_dir).join("member/wal");
        std::fs::create_dir_all(&wal).expect("create directory");
        std::fs::write(wal.join("0-0.wal"), "").expect("write file");
        node.start_node(flags);
        assert_eq!(node.exit_code(), Some(1));
        let log = node.log();
        assert!(log.contains(&format!("{etcd_dir} holds the data of etcd")), "{log}");
        assert!(log.contains("name an empty directory with --data-dir"), "{log}");
        assert!(!node.path("n1.balsa").exists(), "no new directory is created");

        node.start_node("--data-dir other");
        node.ready();
        node.stop();
        // A Balsa data directory is opened even if it contains other files.
        std::fs::create_dir(node.path("other/member/wal")).expect("create directory");
        node.start_node("--data-dir other");
        node.ready();
    }
}

#[test]
fn a_member_cannot_join_without_the_address_of_another_member() {
    let mut node = Balsa::node("--initial-cluster-state existing");
    assert_eq!(node.exit_code(), Some(1));
    assert!(node.log().contains("the settings list no other member"), "{}", node.log());
}

/// n2 starts as an initial member of a two-node cluster, then n1 bootstraps a single-node cluster.
/// n2 must report that it is not a member of that cluster.
#[test]
fn a_waiting_initial_member_reports_that_the_cluster_exists_without_it() {
    let mut running = Balsa::unstarted();
    let mut waiting = Balsa::unstarted();
    let members = format!("n1=http://{},n2=http://{}", running.peer, waiting.peer);
    // The election timeout sets how often n2 looks for another cluster.
    waiting.start_node(&format!(
        "--name n2 --initial-cluster {members} --election-timeout 50 --heartbeat-interval 10"
    ));
    waiting.wait_for_log("node opened");

    running.start_node("");
    waiting.wait_for_log("this member cannot bootstrap its cluster");
    waiting.stop();
    assert!(waiting.log().contains("add it (kvctl member add n2"));
}

#[test]
fn settings_are_read_from_the_environment_and_a_file() {
    let mut node = Balsa::unstarted();
    let Balsa { client, peer, .. } = node;
    let settings = format!(
        "listen-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
         listen-peer-urls: http://{peer}\nname: filed\n"
    );
    std::fs::write(node.path("balsa.yaml"), settings).expect("write file");

    node.start_with("", |command| {
        command.env("ETCD_CONFIG_FILE", "balsa.yaml").env("ETCD_NAME", "ignored")
    });
    node.ready();
    assert!(node.path("filed.balsa").is_dir());
    node.stop();
}

#[test]
fn systemd_is_notified() {
    let mut node = Balsa::unstarted();
    let path = node.path("notify");
    let socket = UnixDatagram::bind(&path).expect("bind notify socket");
    socket.set_read_timeout(Some(STEP_TIMEOUT)).expect("set read timeout");
    let notification = || {
        let mut buffer = [0; 256];
        let length = socket.recv(&mut buffer).expect("receive notification");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };

    let mut other = Balsa::unstarted();
    let members = format!("n1=http://{},n2=http://{}", node.peer, other.peer);
    let flags = format!("--initial-cluster {members} {FAST_ELECTIONS}");
    node.process.spec_mut().env.push(("NOTIFY_SOCKET".into(), path.into()));
    node.start_node(&flags);
    assert!(notification().starts_with("STATUS=opening the data"));
    assert!(notification().starts_with("STATUS=waiting for a leader"));

    other.start_node(&format!("--name n2 {flags}"));
    let ready =
        std::iter::repeat_with(notification).find(|message| !message.starts_with("STATUS="));
    assert_eq!(ready, Some(format!("READY=1\nSTATUS={READY}")));
    node.ready();

    node.stop();
    assert_eq!(notification(), "STOPPING=1");
}

#[test]
fn the_flag_stop_with_stdin_stops_a_node_when_its_standard_input_ends() {
    let (reader, writer) = std::io::pipe().expect("create a pipe");
    let mut node = Balsa::unstarted();
    node.start_with(&node.node_flags(), |command| command.arg("--stop-with-stdin").stdin(reader));
    node.ready();

    drop(writer);
    assert_eq!(node.exit_code(), Some(0));
    assert!(node.log().contains("standard input ended"));
}

// Only Linux can change the limits of a running process.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_to_disk_ends_the_node_with_exit_code_74() {
    let mut node = Balsa::unstarted();
    let spec = node.process.spec_mut();
    // With SIGXFSZ ignored, a write beyond the file size limit returns an error.
    let script = "trap '' XFSZ; exec \"$0\" \"$@\"";
    spec.args = vec!["-c".into(), script.into(), spec.program.clone().into()];
    spec.program = "sh".into();
    node.start_node("");
    node.ready();

    let process = node.process.pid().and_then(|pid| rustix::process::Pid::from_raw(pid as i32));
    let process = process.expect("the node is running");
    // The node is still writing on its own, for example to publish its name. Those writes stay
    // below the limit, so that it does not start to shut down before the put arrives.
    let limit = rustix::process::Rlimit { current: Some(512 << 10), maximum: Some(512 << 10) };
    let resource = rustix::process::Resource::Fsize;
    rustix::process::prlimit(Some(process), resource, limit).expect("set file size limit");
    let mut kv = node.kv().await;
    kv.put(put("a", "1")).await.expect("put below the limit");
    let mut large = put("b", "");
    large.value = vec![0; 1 << 20].into();
    let rejected = kv.put(large).await.expect_err("log write fails");
    assert_eq!(rejected.code(), tonic::Code::Unavailable, "{rejected}");
    assert_eq!(node.exit_code(), Some(74));
    assert!(node.log().contains("writes can no longer be made durable"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_waits_and_can_be_stopped() {
    let mut node = Balsa::unstarted();
    node.start_node(&format!(
        "--initial-cluster n1=http://{},n2=http://{}",
        node.peer,
        ports::address()
    ));
    node.wait_for_log("node opened");

    until("a health check that reports no leader", async || {
        let (head, body) = node.page("/health").await;
        assert!(head.contains("503"), "{head} {body}");
        body.contains("RAFT NO LEADER")
    })
    .await;
    assert!(!node.log().contains(READY));
    node.stop();
}
