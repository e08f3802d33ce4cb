//! Tests of `balsa dev`, which runs a cluster on one machine.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::process::cli;
use balsa_testkit::wait::{until, until_blocking};
use balsa_testkit::{binaries, ports};
use rustix::process::{Pid, Signal, kill_process};

use super::command::{Balsa, READY, run};
use super::support::{get, put};

/// The last line that the command prints when its nodes are ready.
const STARTED: &str = "Ctrl-C stops all nodes.";
const NAMES: [&str; 3] = ["n1", "n2", "n3"];

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_serve_until_the_command_ends() {
    let port = base_port();
    let mut cluster = dev(port, "--nodes 3");
    cluster.wait_for_log(STARTED);
    let output = cluster.log();
    let endpoints = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", port + offset));
    for endpoint in &endpoints {
        assert!(output.contains(&format!("http://{endpoint}")));
    }
    assert!(output.contains(&format!("kvctl --endpoints {} put", endpoints.join(","))));

    // A value written to one node can be read from another. An election may fail either call.
    let connect = |node: usize| KvClient::connect(format!("http://{}", endpoints[node]));
    let mut kv = connect(0).await.expect("connect to node");
    until("a put", async || kv.put(put("a", "1")).await).await;
    let mut kv = connect(2).await.expect("connect to node");
    let found = until("a read", async || kv.range(get("a")).await).await;
    assert_eq!(found.into_inner().count, 1);
    for name in NAMES {
        assert!(cluster.path("balsa-dev").join(name).is_dir());
    }
    let bytes = size(&cluster.path("balsa-dev"));
    assert!(bytes < 30 << 20, "the cluster takes {bytes} bytes");

    cluster.stop();
    for endpoint in &endpoints {
        assert!(TcpStream::connect(endpoint).is_err(), "{endpoint} is still served");
    }
}

#[test]
fn read_replicas_serve_and_their_number_may_change() {
    let port = base_port();
    let [voter, first, second] = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", port + offset));
    let status = |endpoint: &str| {
        cli::run(endpoint, "status").split_whitespace().collect::<Vec<_>>().join(" ")
    };

    let mut cluster = dev(port, "--nodes=1 --read-replicas=2");
    cluster.wait_for_log(STARTED);
    cli::run(&second, "put colour green");
    until_blocking("the replica's role and lag", || {
        status(&voter).contains(&format!("r2 replica {second} 0"))
    });

    kill(&cluster, "r2");
    // Only the voter can tell that the other replica is gone.
    until_blocking("the loss of a replica", || {
        status(&format!("{first},{voter}"))
            .contains(&format!("r2 replica {second} - - - no response"))
    });
    cluster.stop();

    wipe(&cluster, "r2");
    start(&mut cluster, port, "--nodes=1 --read-replicas=1");
    cluster.wait_for_log(STARTED);
    assert_eq!(cli::run(&first, "get colour --print-value-only").trim(), "green");
    assert!(!status(&voter).contains("r2"));
    cluster.stop();
}

#[test]
fn a_node_that_cannot_start_ends_the_command_with_its_reason() {
    let port = base_port();
    let mut cluster = Balsa::unstarted();
    let home = cluster.path("balsa-dev");
    fs::create_dir(&home).expect("create directory");
    fs::write(home.join("n1.log"), "a line of long ago\n").expect("write file");
    // The node cannot start because a regular file is in the way of its data directory.
    fs::write(home.join("n1"), "no directory").expect("write file");

    start(&mut cluster, port, "--nodes=1");
    assert_eq!(cluster.exit_code(), Some(1));
    let log = cluster.log();
    assert!(log.contains("n1 ended (exit status: 1)"));
    assert!(log.contains("error: the node failed to start"));
    assert!(!log.contains("a line of long ago"));
}

#[test]
fn a_node_that_exits_is_reported_with_the_tail_of_its_log() {
    let mut cluster = dev(base_port(), "--nodes=1 --data-dir a&b");
    cluster.wait_for_log(STARTED);
    let process = cluster.log().lines().find_map(|line| {
        let (_, process) = line.split_once("process ")?;
        process.split(' ').next()?.parse().ok().and_then(Pid::from_raw)
    });
    kill_process(process.expect("the process id is printed"), Signal::ALARM).expect("send signal");

    assert_eq!(cluster.exit_code(), Some(1));
    let output = cluster.log();
    assert!(output.contains("n1 ended (signal: 14 (SIGALRM)). To start it again, "));
    assert!(output.contains(" --data-dir '/") && output.contains("/a&b/n1' "), "{output}");
    assert!(output.contains("n1.log ends with:\n"), "{output}");
    assert!(output.ends_with("balsa dev: all nodes that this command started have ended\n"));
}

#[test]
fn a_pid_file_exists_only_while_its_node_runs() {
    let mut cluster = dev(base_port(), "--nodes=3");
    cluster.wait_for_log(STARTED);
    let files = NAMES.map(|name| cluster.path(&format!("balsa-dev/{name}.pid")));

    kill(&cluster, "n1");
    cluster.wait_for_log("--initial-cluster-token balsa-dev");
    assert!(!files[0].exists());

    // The printed command restarts the node. Running it twice does no harm.
    let words = printed_command(&cluster);
    let [mut restarted, mut duplicate] = [Balsa::unstarted(), Balsa::unstarted()];
    restarted.start_with("", |command| command.args(&words[1..]));
    restarted.ready();
    duplicate.start_with("", |command| command.args(&words[1..]));
    assert_eq!(duplicate.exit_code(), Some(1));

    kill(&cluster, "n1");
    assert_eq!(restarted.exit_code(), None);
    until_blocking("the removal of the pid file", || !files[0].exists());

    cluster.process.kill().expect("kill the command");
    until_blocking("the removal of all pid files", || files.iter().all(|file| !file.exists()));
}

#[test]
fn a_port_in_use_is_reported_and_others_can_be_chosen() {
    let port = base_port();
    let peer_port = port + 1;
    let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, peer_port)).expect("bind the peer port");
    let mut cluster = dev(port, "--nodes=1");

    assert_eq!(cluster.exit_code(), Some(1));
    let log = cluster.log();
    assert!(log.starts_with(&format!("balsa dev: cannot listen on 127.0.0.1:{peer_port}: ")));
    assert_eq!(printed_command(&cluster)[1..5], ["dev", "--nodes", "1", "--base-port"]);

    // The advice follows the way in which the command was started.
    cluster.start_with(&format!("dev --base-port {port}"), |command| {
        command.env("BALSA_DEV_MAKE_COMMAND", "make run")
    });
    assert_eq!(cluster.exit_code(), Some(1));
    assert!(cluster.log().contains("  make run ARGS='--base-port "));

    start(&mut cluster, port + 10, "--nodes=1");
    cluster.wait_for_log(STARTED);
    cluster.stop();
}

#[test]
fn the_command_stops_cleanly_when_nobody_reads_its_output() {
    let port = base_port();
    let (reader, writer) = io::pipe().expect("create a pipe");
    drop(reader);
    let mut cluster = Balsa::unstarted();
    cluster
        .start_with(&format!("dev --base-port {port} --nodes=1"), |command| command.stdout(writer));

    until_blocking("the node to be ready", || {
        fs::read_to_string(cluster.path("balsa-dev/n1.log")).ok().filter(|log| log.contains(READY))
    });
    cluster.stop();
}

#[test]
fn a_second_cluster_with_the_same_directory_or_ports_is_rejected() {
    let port = base_port();
    let mut first = dev(port, "--nodes=1 --data-dir data");
    first.wait_for_log(STARTED);

    let mut second = dev(port, &format!("--nodes=1 --data-dir {}", first.path("data").display()));
    assert_eq!(second.exit_code(), Some(1));
    let process = first.process.pid().expect("the first cluster is running");
    assert!(second.log().contains(&format!("/data (process {process}); stop it, or start this")));

    // A cluster in another directory still conflicts on the ports.
    let mut third = dev(port, "--nodes=1");
    assert_eq!(third.exit_code(), Some(1));
    assert!(third.log().contains(&format!("cannot listen on 127.0.0.1:{port}")));
    first.stop();
}

#[test]
fn a_removed_member_is_back_after_the_next_start() {
    let (mut cluster, port) = with_a_key("--nodes=3");
    for is_wiped in [false, true] {
        until_blocking("the removal", || {
            try_kvctl(port, "member remove n3").is_ok() || cluster.log().contains("n3 ended")
        });
        cluster.wait_for_log("It joins as a new member when you restart the cluster");
        kvctl(port, "put other key");
        cluster.stop();
        if is_wiped {
            wipe(&cluster, "n3");
        }
        restart_and_check(&mut cluster, port, 3, "");
    }
    assert!(cluster.path("balsa-dev/old/n3.1/member").is_dir());
    cluster.stop();
}

#[test]
fn a_wiped_node_rejoins_by_hand_or_at_the_next_start() {
    let (mut cluster, port) = with_a_key("--nodes=3");
    cluster.stop();
    // This one has bootstrapped the cluster, and must not do so again.
    wipe(&cluster, "n1");
    restart_and_check(&mut cluster, port, 3, "");

    kill(&cluster, "n2");
    cluster.wait_for_log("--initial-cluster-token balsa-dev");
    wipe(&cluster, "n2");
    let mut restarted = Balsa::unstarted();
    restarted.start_with("", |command| command.args(&printed_command(&cluster)[1..]));
    assert_eq!(kvctl(port + 10, "get colour"), "colour\ngreen\n");
    cluster.stop();
}

#[test]
fn the_loss_of_a_running_nodes_directory_is_reported() {
    let (mut cluster, _) = with_a_key("--nodes=1");
    fs::rename(cluster.path("balsa-dev/n1"), cluster.path("gone")).expect("move the directory");
    cluster.wait_for_log("The data of n1 is gone");
}

#[test]
fn the_number_of_nodes_and_their_ports_may_change() {
    let (mut cluster, port) = with_a_key("--nodes=1");
    // The command has no password, and must not need one.
    for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
        kvctl(port, line);
    }

    for (port, nodes) in [(port, 3), (base_port(), 3), (port, 1)] {
        cluster.stop();
        restart_and_check(&mut cluster, port, nodes, "");
    }
    assert!(try_kvctl(port, "get colour").is_err_and(|error| error.contains("user name is empty")));
    cluster.stop();
}

#[test]
fn a_lost_majority_is_explained_and_takes_one_command() {
    let (mut cluster, port) = with_a_key("--nodes=3");
    cluster.stop();
    wipe(&cluster, "n2");
    wipe(&cluster, "n3");

    start(&mut cluster, port, "");
    assert_eq!(cluster.exit_code(), Some(1));
    assert!(cluster.log().contains(&format!(" dev --base-port {port} --force-new-cluster\n")));
    restart_and_check(&mut cluster, port, 3, "--force-new-cluster");
    cluster.stop();
}

#[test]
fn a_restore_that_fails_halfway_is_repeated() {
    let (mut cluster, port) = with_a_key("--nodes=1");
    cluster.stop();
    fs::write(cluster.path("balsa-dev/n2"), "no directory").expect("write file");
    // An even earlier attempt was interrupted during the export.
    fs::create_dir(cluster.path("balsa-dev/.restoring.part")).expect("create directory");

    start(&mut cluster, base_port(), "--nodes=3");
    assert_eq!(cluster.exit_code(), Some(1));
    assert!(cluster.log().contains("cannot restore"));
    restart_and_check(&mut cluster, port, 1, "");
    cluster.stop();
}

#[test]
fn a_node_that_cannot_start_does_not_stop_the_others() {
    let (mut cluster, port) = with_a_key("--nodes=3");
    cluster.stop();
    wipe(&cluster, "n1");
    fs::write(cluster.path("balsa-dev/n1"), "no directory").expect("write file");

    start(&mut cluster, port, "");
    cluster.wait_for_log(STARTED);
    assert!(cluster.log().contains(&format!("n1  http://127.0.0.1:{port}  not running")));
    assert_eq!(kvctl(port + 10, "get colour"), "colour\ngreen\n");
    cluster.stop();
}

#[test]
fn a_member_of_another_cluster_is_left_alone() {
    let mut node = Balsa::node("--data-dir balsa-dev/n1");
    node.ready();
    node.stop();

    start(&mut node, base_port(), "--force-new-cluster");
    assert_eq!(node.exit_code(), Some(1));
    assert!(node.log().contains("a cluster that this command has not created"));
}

#[test]
fn a_command_that_was_killed_leaves_no_children_and_can_be_repeated_at_once() {
    let port = base_port();
    let mut cluster = dev(port, "--nodes=3");
    cluster.wait_for_log(STARTED);
    cluster.process.kill().expect("kill the command");

    start(&mut cluster, port, "--nodes=3");
    cluster.wait_for_log(STARTED);
    cluster.stop();
    for name in NAMES {
        let path = cluster.path(&format!("balsa-dev/{name}.log"));
        let log = until_blocking("both processes of a node to stop", || {
            let log = fs::read_to_string(&path).expect("read the node's log");
            (log.matches(r#""msg":"stopped""#).count() == 2).then_some(log)
        });
        // No health check ran before the nodes were ready, and no stopping leader tried to transfer
        // leadership to a stopped node.
        assert!(!log.contains("health check failed"), "{log}");
        assert!(!log.contains("leader transfer failed"), "{log}");
    }
}

#[test]
fn the_help_lists_the_flags() {
    let (code, out, _) = run(&["dev", "--help"]);
    assert_eq!(code, Some(0));
    for words in ["balsa dev [flags]", "--nodes", "--base-port", "(2379)", "--data-dir", "Ctrl-C"] {
        assert!(out.contains(words), "{words}: {out}");
    }
    assert!(!out.contains("--initial-cluster"), "{out}");
}

/// Allocates the ports of three nodes, which are ten apart.
fn base_port() -> u16 {
    ports::consecutive(22)
}

/// Starts a cluster in a new directory.
fn dev(base_port: u16, flags: &str) -> Balsa {
    let mut cluster = Balsa::unstarted();
    start(&mut cluster, base_port, flags);
    cluster
}

fn start(cluster: &mut Balsa, base_port: u16, flags: &str) {
    cluster.start_with(&format!("dev --base-port {base_port} {flags}"), |command| command);
}

/// Starts a cluster, and writes a key through its first node. Also returns the base port.
fn with_a_key(flags: &str) -> (Balsa, u16) {
    let port = base_port();
    let mut cluster = dev(port, flags);
    cluster.wait_for_log(STARTED);
    kvctl(port, "put colour green");
    (cluster, port)
}

/// Starts a stopped cluster. It must have exactly this many members, and all must serve the key.
fn restart_and_check(cluster: &mut Balsa, port: u16, nodes: u16, flags: &str) {
    start(cluster, port, &format!("--nodes={nodes} {flags}"));
    cluster.wait_for_log(STARTED);
    for node in 0..nodes {
        assert_eq!(kvctl(port + 10 * node, "--user root:pw get colour"), "colour\ngreen\n");
    }
    let members = kvctl(port, "--user root:pw member list");
    assert_eq!(members.lines().count(), usize::from(nodes), "{members}");
}

/// Repeats a command until it succeeds, since an election may fail it.
fn kvctl(port: u16, line: &str) -> String {
    until_blocking(line, || try_kvctl(port, line))
}

fn try_kvctl(port: u16, line: &str) -> Result<String, String> {
    let mut client = cli::Running::start(&binaries::kvctl(), &format!("127.0.0.1:{port}"), line);
    if client.wait().success() { Ok(client.output()) } else { Err(client.errors()) }
}

fn kill(cluster: &Balsa, name: &str) {
    let process = fs::read_to_string(cluster.path(&format!("balsa-dev/{name}.pid")));
    let process = process.expect("read the pid file").trim().parse().ok().and_then(Pid::from_raw);
    kill_process(process.expect("a process id"), Signal::KILL).expect("send signal");
}

fn wipe(cluster: &Balsa, name: &str) {
    fs::remove_dir_all(cluster.path("balsa-dev").join(name)).expect("delete the data directory");
}

/// The words of the command with which the output ends.
fn printed_command(cluster: &Balsa) -> Vec<String> {
    cluster.log().trim_end().lines().last().and_then(shlex::split).expect("a command is printed")
}

/// The total length of the files at or below a path. Files may vanish meanwhile.
fn size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}
