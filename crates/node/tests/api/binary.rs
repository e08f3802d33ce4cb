//! The binary: flags, log, signals, exit codes.

use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::kv_client::KvClient;
use rustix::process::Signal;
use testkit::process::loopback;

use super::process::{Running, balsa, run};
use super::support::{TIMEOUT, get, put, until};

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
fn invalid_flags_are_reported_in_one_line() {
    for (flags, code, message) in [
        (&["--nome", "a"][..], 2, "flag provided but not defined: -nome"),
        (&["serve"], 2, "\"serve\" is not a valid flag"),
        (&["--name"], 2, "flag needs an argument: -name"),
        (
            &["--election-timeout", "100"],
            1,
            "--election-timeout \"100\": it must be at least 5 times",
        ),
        (&["--peer-cert-file", "a.pem"], 1, "--peer-cert-file and --peer-key-file must both be"),
        (&["grpc-proxy", "start"], 2, "run `etcd grpc-proxy` from an etcd release"),
        (&["gateway", "start"], 2, "run `etcd gateway` from an etcd release"),
        (&["--auth-token=jwt,pub-key=a"], 1, "a: No such file"),
        (&["--listen-peer-urls", "https://127.0.0.1:1"], 1, "it needs --peer-cert-file"),
        (&["--initial-cluster", "a=http://127.0.0.1:1"], 1, "does not have the member"),
        (&["--config-file", "/nowhere/a.yaml"], 1, "cannot read /nowhere/a.yaml"),
        (&["dev", "--nodes", "2"], 1, "it must be an odd number"),
        (&["dev", "--name", "a"], 2, "flag provided but not defined: -name"),
    ] {
        let (found, _, err) = run(flags);
        assert_eq!(found, Some(code), "{flags:?}: {err}");
        assert_eq!(err.lines().count(), 1, "{err}");
        assert!(err.starts_with("balsa: ") && err.contains(message), "{flags:?}: {err}");
    }
}

#[tokio::test]
async fn a_node_keeps_its_data_across_a_restart() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = {
        let mut node = Running::node(directory.path(), &[]);
        node.ready().await;
        let mut kv =
            KvClient::connect(format!("http://{}", node.client())).await.expect("connect to node");
        kv.put(put("a", "1")).await.expect("put");
        assert_eq!(node.page("/health").await.1, r#"{"health":"true","reason":""}"#);
        node.stop().await;
        assert!(!node.listens().await);
        node.ip
    };
    assert!(directory.path().join("n1.balsa").is_dir(), "data directory is named after the node");
    // Start it again with the same address and data.
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = balsa();
    command
        .args(["-name=n1", "-listen-client-urls", &client, "-advertise-client-urls", &client])
        .args(["-listen-peer-urls", &peer, "-initial-advertise-peer-urls", &peer])
        .args(["-initial-cluster-state=existing"]);
    let mut node = Running::start(command, directory.path(), ip);
    node.ready().await;
    let mut kv =
        KvClient::connect(format!("http://{}", node.client())).await.expect("connect to node");
    let found = kv.range(get("a")).await.expect("range").into_inner();
    assert_eq!((found.count, found.header.expect("response has a header").revision), (1, 2));
    node.signal(Signal::INT);
    assert_eq!(node.ended().await.code(), Some(0));
}

#[tokio::test]
async fn the_log_has_the_format_of_etcd() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let mut node = Running::node(directory.path(), &["--max-wals", "7"]);
    node.ready().await;
    node.stop().await;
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
    assert_eq!(serving["address"], node.client().to_string());
    assert!(position_of("stopped").is_some());
    let kept = if cfg!(feature = "rocksdb") { "on disk" } else { "in memory" };
    let build =
        lines.iter().find(|line| line["build"].is_string()).expect("a line names the build");
    assert!(build["msg"].as_str().is_some_and(|message| message.contains(kept)), "{build}");
}

#[tokio::test]
async fn the_log_has_a_console_format_several_outputs_and_a_level() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let flags = ["--log-format", "console", "--log-outputs", "a.log,stderr", "--log-level=warn"];
    let mut node = Running::node(directory.path(), &[&flags[..4], &["--max-wals=7"]].concat());
    node.ready().await;
    node.stop().await;
    let file = std::fs::read_to_string(directory.path().join("a.log")).expect("read log file");
    assert_eq!(file, node.log(), "each line goes to each output");
    assert!(file.contains("\tinfo\tbalsa/serve.rs:"), "{file}");
    let directory = tempfile::tempdir().expect("create temp dir");
    let mut node = Running::node(directory.path(), &[&flags[4..], &["--max-wals=7"]].concat());
    until("node serves", async || node.listens().await).await;
    node.stop().await;
    let log = node.log();
    let (development, others): (Vec<_>, Vec<_>) =
        log.lines().partition(|line| line.contains("this is a development build"));
    assert_eq!(development.len(), usize::from(cfg!(debug_assertions)), "{log}");
    assert_eq!(others.len(), 1, "only warnings are logged: {log}");
}

#[tokio::test]
async fn a_port_in_use_is_reported() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let taken = TcpListener::bind((ip, 2379)).expect("bind to this test's address");
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = balsa();
    command
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer]);
    let mut node = Running::start(command, directory.path(), ip);
    assert_eq!(node.ended().await.code(), Some(1));
    let line = node.log();
    assert!(line.contains(&format!("cannot listen for clients on {ip}:2379: ")), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");
    drop(taken);
}

/// A node does not start in a directory of etcd that it cannot adopt. Otherwise a
/// user who replaces `etcd` with `balsa` would find an empty store.
#[tokio::test]
async fn a_node_does_not_start_in_a_directory_with_data_of_etcd() {
    for (etcd_dir, flags) in [("data", &["--data-dir", "data"][..]), ("n1.etcd", &[])] {
        let home = tempfile::tempdir().expect("create temp dir");
        let wal = home.path().join(etcd_dir).join("member/wal");
        std::fs::create_dir_all(&wal).expect("create directory");
        std::fs::write(wal.join("0-0.wal"), "").expect("write file");
        let mut node = Running::node(home.path(), flags);
        assert_eq!(node.ended().await.code(), Some(1));
        let log = node.log();
        assert!(log.contains(&format!("{etcd_dir} holds the data of etcd")), "{log}");
        assert!(log.contains("name an empty directory with --data-dir"), "{log}");
        assert!(!home.path().join("n1.balsa").exists(), "no new directory is created");

        let mut node = Running::node(home.path(), &["--data-dir", "other"]);
        node.ready().await;
        node.stop().await;
        // A Balsa data directory is opened even if it contains other files.
        std::fs::create_dir(home.path().join("other/member/wal")).expect("create directory");
        let mut node = Running::node(home.path(), &["--data-dir", "other"]);
        node.ready().await;
    }
}

#[tokio::test]
async fn a_member_cannot_join_without_the_address_of_another_member() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let mut node = Running::node(directory.path(), &["--initial-cluster-state", "existing"]);
    assert_eq!(node.ended().await.code(), Some(1));
    assert!(node.log().contains("no other member is given"), "{}", node.log());
}

/// n2 starts as an initial member of a two-node cluster, then n1 bootstraps a single-node cluster.
/// n2 must report that it is not a member of that cluster.
#[tokio::test]
async fn a_waiting_initial_member_reports_that_the_cluster_exists_without_it() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let start = |name: &str, ip: Ipv4Addr, members: &str| {
        let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
        let home = directory.path().join(name);
        std::fs::create_dir(&home).expect("create directory");
        let mut command = balsa();
        command
            .args(["--name", name, "--initial-cluster", members])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        Running::start(command, &home, ip)
    };
    let (first, second) = (loopback(), loopback());
    let alone = format!("n1=http://{first}:2380");
    let mut waiting = start("n2", second, &format!("{alone},n2=http://{second}:2380"));
    until("n2 listens", async || waiting.listens().await).await;
    let mut running = start("n1", first, &alone);
    running.ready().await;
    until("n2 reports the existing cluster", async || {
        waiting.log().contains("this member cannot bootstrap its cluster")
    })
    .await;
    assert!(waiting.log().contains("add it (kvctl member add n2"), "{}", waiting.log());
    waiting.stop().await;
}

#[tokio::test]
async fn settings_are_read_from_the_environment_and_a_file() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let urls = format!(
        "listen-client-urls: http://{ip}:2379\nadvertise-client-urls: http://{ip}:2379\n\
         listen-peer-urls: http://{ip}:2380\nname: filed\n"
    );
    std::fs::write(directory.path().join("balsa.yaml"), urls).expect("write file");
    let mut command = balsa();
    command.env("ETCD_CONFIG_FILE", "balsa.yaml").env("ETCD_NAME", "ignored");
    let mut node = Running::start(command, directory.path(), ip);
    node.ready().await;
    assert!(directory.path().join("filed.balsa").is_dir());
    node.stop().await;
}

#[tokio::test]
async fn systemd_is_notified() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("bind notify socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set read timeout");
    let ip = loopback();
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = balsa();
    command
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer])
        .arg(format!("--initial-cluster=default={peer},other=http://{ip}:2381"))
        .env("NOTIFY_SOCKET", &path);
    let mut node = Running::start(command, directory.path(), ip);
    let mut buffer = [0; 256];
    let mut notification = || {
        let length = socket.recv(&mut buffer).expect("receive notification");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    assert!(notification().starts_with("STATUS=waiting for a leader"));

    let other = balsa::Node::builder()
        .name("other")
        .data_dir(directory.path().join("other"))
        .state_in_memory()
        .initial_member("default", [peer])
        .initial_member("other", [format!("http://{ip}:2381")])
        .listen_peer(std::net::SocketAddr::from((ip, 2381)));
    let other = other.start().await.expect("start the other member");
    let ready = std::iter::repeat_with(&mut notification).find(|it| !it.starts_with("STATUS="));
    assert_eq!(ready.as_deref(), Some("READY=1\nSTATUS=ready to serve client requests"));
    assert!(node.log().contains("ready to serve client requests"), "{}", node.log());
    node.stop().await;
    assert_eq!(notification(), "STOPPING=1");
    other.stop().await;
}

#[tokio::test]
async fn the_flag_stop_with_stdin_stops_a_node_when_its_standard_input_ends() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = balsa();
    command
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--stop-with-stdin"])
        .stdin(Stdio::piped());
    let mut node = Running::start(command, directory.path(), ip);
    node.ready().await;
    drop(node.child().stdin.take());
    assert_eq!(node.ended().await.code(), Some(0));
    assert!(node.log().contains("standard input ended"), "{}", node.log());
}

#[tokio::test]
async fn a_leader_that_stops_transfers_its_leadership() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ips = [loopback(), loopback(), loopback()];
    let members: Vec<String> =
        ips.iter().zip(1..).map(|(ip, number)| format!("n{number}=http://{ip}:2380")).collect();
    let members = members.join(",");
    let start = |(ip, number): (&Ipv4Addr, i32)| {
        let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
        let home = directory.path().join(number.to_string());
        std::fs::create_dir(&home).expect("create directory");
        let mut command = balsa();
        command
            .args(["--name", &format!("n{number}"), "--initial-cluster", &members])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        Running::start(command, &home, *ip)
    };
    let mut nodes: Vec<Running> = ips.iter().zip(1..).map(start).collect();
    for node in &mut nodes {
        node.ready().await;
    }
    let leads = async |node: &Running| {
        node.page("/metrics").await.1.contains("\netcd_server_is_leader 1\n")
    };
    let (_, text) = nodes[0].page("/metrics").await;
    let received = text.lines().filter(|line| {
        line.starts_with("etcd_network_peer_received_bytes_total{From=") && !line.ends_with(" 0")
    });
    assert!(received.count() >= 1, "no bytes received from the leader\n{text}");
    let mut leader = None;
    for (index, node) in nodes.iter().enumerate() {
        if leads(node).await {
            leader = Some(index);
        }
    }
    let mut old = nodes.swap_remove(leader.expect("a node is the leader"));
    old.stop().await;
    assert!(old.log().contains("leadership transferred"), "{}", old.log());
    let another_leads = leads(&nodes[0]).await || leads(&nodes[1]).await;
    assert!(another_leads, "another node leads at once, without waiting for an election");
    let mut kv =
        KvClient::connect(format!("http://{}", nodes[0].client())).await.expect("connect to node");
    kv.put(put("a", "1")).await.expect("put after the leader stopped");
}

#[tokio::test]
async fn a_failed_write_to_disk_ends_the_node_with_exit_code_74() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let mut command = Command::new("sh");
    // With SIGXFSZ ignored, a write beyond the file size limit returns an error.
    command
        .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_balsa")])
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer]);
    let mut node = Running::start(command, directory.path(), ip);
    node.ready().await;
    let process = rustix::process::Pid::from_child(node.child());
    // The node is still writing on its own, for example to publish its name. Those writes stay
    // below the limit, so that it does not start to shut down before the put arrives.
    let limit = rustix::process::Rlimit { current: Some(512 << 10), maximum: Some(512 << 10) };
    let resource = rustix::process::Resource::Fsize;
    rustix::process::prlimit(Some(process), resource, limit).expect("set file size limit");
    let mut kv = KvClient::connect(client).await.expect("connect to node");
    kv.put(put("a", "1")).await.expect("put below the limit");
    let large = PutRequest { value: vec![0; 1 << 20].into(), ..put("b", "") };
    let rejected = kv.put(large).await.expect_err("log write fails");
    assert_eq!(rejected.code(), tonic::Code::Unavailable, "{rejected}");
    assert_eq!(node.ended().await.code(), Some(74));
    assert!(node.log().contains("writes can no longer be made durable"), "{}", node.log());
}

#[tokio::test]
async fn a_member_without_a_quorum_waits_and_can_be_stopped() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
    let members = format!("a={peer},b=http://{ip}:2381,c=http://{ip}:2382");
    let mut command = balsa();
    command
        .args(["--name", "a", "--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &members]);
    let mut node = Running::start(command, directory.path(), ip);
    until("node serves", async || node.listens().await).await;
    let (head, body) = node.page("/health").await;
    assert!(head.contains("503") && body.contains("RAFT NO LEADER"), "{head} {body}");
    assert!(!node.log().contains("ready to serve"), "{}", node.log());
    tokio::time::timeout(Duration::from_secs(8), node.stop()).await.expect("process exits in time");
}

/// A process would abort if it exited while one of its threads was closing the store. The signal is
/// therefore sent at many points during and after startup.
#[tokio::test]
async fn a_node_that_is_stopped_at_any_moment_is_not_aborted() {
    let directory = tempfile::tempdir().expect("create temp dir");
    for step in 0..40 {
        let mut node = Running::node(directory.path(), &[]);
        let moment = Duration::from_millis(3 * step);
        tokio::time::sleep(moment).await;
        node.signal(Signal::TERM);
        let ended = tokio::time::timeout(Duration::from_secs(20), node.ended()).await;
        let status = ended.unwrap_or_else(|_| panic!("still running after a stop at {moment:?}"));
        // SIGTERM kills the node until its signal handlers are installed.
        let is_expected = status.success() || status.signal() == Some(SIGTERM);
        assert!(is_expected, "stopped after {moment:?}: {status}\n{}", node.log());
    }
}

/// The signal number on Linux.
const SIGTERM: i32 = 15;
