//! Tests of `balsa dev`, which runs a cluster on one machine.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::ports;
use balsa_testkit::process::cli;
use balsa_testkit::wait::{until, until_blocking};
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
    cluster.stop();

    start(&mut cluster, port, "--nodes=1 --read-replicas=1");
    cluster.wait_for_log(STARTED);
    assert_eq!(cli::run(&first, "get colour --print-value-only").trim(), "green");
    // Only the voter can tell that the other replica is gone.
    let output = status(&format!("{first},{voter}"));
    assert!(output.contains(&format!("r2 replica {second} - - no response")), "{output}");
    cluster.stop();
}

#[test]
fn a_node_that_cannot_start_ends_the_command_with_its_reason() {
    let port = base_port();
    let mut cluster = Balsa::unstarted();
    let home = cluster.path("balsa-dev");
    fs::create_dir(&home).expect("create directory");
    // The directory looks as if a cluster had run there before.
    let flags = format!("--nodes 1 --host 127.0.0.1 --base-port {port}\n");
    fs::write(home.join("cluster"), flags).expect("write file");
    fs::write(home.join("n1.log"), "a line of long ago\n").expect("write file");
    // The node cannot start because a regular file is in the way of its data directory.
    fs::write(home.join("n1"), "no directory").expect("write file");

    start(&mut cluster, port, "--nodes=1");
    assert_eq!(cluster.exit_code(), Some(1));
    let log = cluster.log();
    assert!(log.contains("balsa dev: n1 ended (exit status: 1)"));
    assert!(log.contains("the node failed to start"));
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
    assert!(output.contains(READY));
    assert!(output.ends_with("balsa dev: all nodes have ended\n"));
}

#[test]
fn a_pid_file_exists_only_while_its_node_runs() {
    let mut cluster = dev(base_port(), "--nodes=3");
    cluster.wait_for_log(STARTED);
    let files = NAMES.map(|name| cluster.path(&format!("balsa-dev/{name}.pid")));
    let kill_first = || {
        let process = fs::read_to_string(&files[0]).expect("read the pid file");
        let process = process.trim().parse().ok().and_then(Pid::from_raw);
        kill_process(process.expect("a process id"), Signal::KILL).expect("send signal");
    };

    kill_first();
    cluster.wait_for_log("--initial-cluster-token balsa-dev");
    assert!(!files[0].exists());

    // The printed command restarts the node. Running it twice does no harm.
    let output = cluster.log();
    let words = output.lines().last().and_then(shlex::split).expect("a command is printed");
    let [mut restarted, mut duplicate] = [Balsa::unstarted(), Balsa::unstarted()];
    restarted.start_with("", |command| command.args(&words[1..]));
    restarted.ready();
    duplicate.start_with("", |command| command.args(&words[1..]));
    assert_eq!(duplicate.exit_code(), Some(1));

    kill_first();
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
    assert!(log.contains("--base-port"));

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
fn other_addresses_than_at_the_first_start_are_rejected() {
    let port = base_port();
    let mut cluster = dev(port, "--nodes=1");
    cluster.wait_for_log(STARTED);
    cluster.stop();

    start(&mut cluster, port + 10, "--nodes=1");
    assert_eq!(cluster.exit_code(), Some(1));
    let command = format!("balsa dev --nodes 1 --host 127.0.0.1 --base-port {port} --data-dir ");
    assert!(cluster.log().contains(&command));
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
