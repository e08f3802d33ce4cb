//! Tests of `balsa dev`, which runs a cluster on one machine.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;

use proto::etcdserverpb::kv_client::KvClient;
use rustix::process::{Pid, Signal, kill_process};
use testkit::process::loopback;

use super::process::{Running, balsa, run};
use super::support::{get, put, until};

#[tokio::test]
async fn three_nodes_serve_until_the_command_ends() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let mut command = balsa();
    command.args(["dev", "--nodes", "3", "--host", &ip.to_string()]).stdout(Stdio::piped());
    let mut cluster = Running::start(command, directory.path(), ip);
    let out = cluster.child().stdout.take().expect("stdout is piped");
    let mut lines = BufReader::new(out).lines().map(|line| line.expect("read line of output"));
    let output: Vec<String> = lines.by_ref().take_while(|line| !line.contains("Ctrl-C")).collect();
    let output = output.join("\n");
    let ports = [2379, 2389, 2399];
    for port in ports {
        assert!(output.contains(&format!("http://{ip}:{port}")), "{output}");
    }
    let endpoints = ports.map(|port| format!("{ip}:{port}")).join(",");
    assert!(output.contains(&format!("kvctl --endpoints {endpoints} put")), "{output}");

    // A value written to one node can be read from another.
    let mut kv = KvClient::connect(format!("http://{ip}:2379")).await.expect("connect to node");
    kv.put(put("a", "1")).await.expect("put");
    let mut kv = KvClient::connect(format!("http://{ip}:2399")).await.expect("connect to node");
    assert_eq!(kv.range(get("a")).await.expect("range").into_inner().count, 1);
    for name in ["n1", "n2", "n3"] {
        assert!(directory.path().join("balsa-dev").join(name).is_dir());
    }

    cluster.stop().await;
    for port in ports {
        let address = SocketAddr::from((ip, port));
        until("the children are gone", async || {
            tokio::net::TcpStream::connect(address).await.is_err()
        })
        .await;
    }
}

#[tokio::test]
async fn the_children_do_not_outlive_a_command_that_is_killed() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let mut command = balsa();
    command.args(["dev", "--nodes=1", "--host", &ip.to_string()]).stdout(Stdio::null());
    let mut cluster = Running::start(command, directory.path(), ip);
    until("node serves", async || cluster.listens().await).await;
    cluster.child().kill().expect("kill process");
    until("the child is gone", async || !cluster.listens().await).await;
}

#[tokio::test]
async fn a_node_that_cannot_start_ends_the_command_with_its_reason() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let home = directory.path().join("balsa-dev");
    std::fs::create_dir(&home).expect("create directory");
    // The directory looks as if a cluster had run there before.
    let flags = format!("--nodes 1 --host {ip} --base-port 2379\n");
    std::fs::write(home.join("cluster"), flags).expect("write file");
    std::fs::write(home.join("n1.log"), "a line of long ago\n").expect("write file");
    // The node cannot start because a regular file is in the way of its data directory.
    std::fs::write(home.join("n1"), "no directory").expect("write file");
    let mut cluster = dev(directory.path(), ip, &["--nodes=1"]);
    assert_eq!(cluster.ended().await.code(), Some(1));
    let log = cluster.log();
    assert!(log.starts_with("balsa dev: n1 ended (exit status: 1)"), "{log}");
    assert!(log.contains("the node failed to start"), "{log}");
    assert!(!log.contains("a line of long ago"), "{log}");
}

#[tokio::test]
async fn a_node_that_exits_is_reported_with_the_tail_of_its_log() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let mut command = balsa();
    command.args(["dev", "--nodes=1", "--host", &ip.to_string()]).stdout(Stdio::piped());
    let mut cluster = Running::start(command, directory.path(), ip);
    let out = cluster.child().stdout.take().expect("stdout is piped");
    let mut lines = BufReader::new(out).lines().map(|line| line.expect("read line of output"));
    let process = lines.by_ref().find_map(|line| {
        let (_, process) = line.split_once("process ")?;
        process.split(' ').next()?.parse().ok().and_then(Pid::from_raw)
    });
    kill_process(process.expect("the process id is printed"), Signal::KILL).expect("send signal");
    let output = lines.collect::<Vec<_>>().join("\n");
    assert!(output.contains("n1 ended (signal: 9 (SIGKILL)). To start it again:"), "{output}");
    assert!(output.contains("ready to serve client requests"), "{output}");
    assert_eq!(cluster.ended().await.code(), Some(1));
    assert_eq!(cluster.log(), "balsa dev: all nodes have ended\n");
}

#[tokio::test]
async fn a_port_in_use_is_reported() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let taken = std::net::TcpListener::bind((ip, 2380)).expect("bind to this test's address");
    let mut cluster = dev(directory.path(), ip, &["--nodes=1"]);
    assert_eq!(cluster.ended().await.code(), Some(1));
    let log = cluster.log();
    assert!(log.starts_with(&format!("balsa dev: cannot listen on {ip}:2380: ")), "{log}");
    assert!(log.contains("--base-port"), "{log}");
    drop(taken);
}

#[tokio::test]
async fn a_second_cluster_with_the_same_directory_or_ports_is_rejected() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let first_home = directory.path().join("first");
    std::fs::create_dir(&first_home).expect("create directory");
    let data = directory.path().join("data").display().to_string();
    let mut first = dev(&first_home, ip, &["--nodes=1", "--data-dir", &data]);
    until("node serves", async || first.listens().await).await;

    let mut second = dev(directory.path(), ip, &["--nodes=1", "--data-dir", &data]);
    assert_eq!(second.ended().await.code(), Some(1));
    let process = first.child().id();
    let words = format!("/data (process {process}); stop it, or start this one");
    assert!(second.log().contains(&words), "{}", second.log());

    // A cluster in another directory still conflicts on the ports.
    let mut third = dev(directory.path(), ip, &["--nodes=1"]);
    assert_eq!(third.ended().await.code(), Some(1));
    assert!(third.log().contains(&format!("cannot listen on {ip}:2379")), "{}", third.log());
    first.stop().await;
}

#[tokio::test]
async fn other_addresses_than_at_the_first_start_are_rejected() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let mut first = dev(directory.path(), ip, &["--nodes=1"]);
    until("node serves", async || first.listens().await).await;
    first.stop().await;
    let mut other = dev(directory.path(), ip, &["--nodes=1", "--base-port=3379"]);
    assert_eq!(other.ended().await.code(), Some(1));
    let command = format!("balsa dev --nodes 1 --host {ip} --base-port 2379 --data-dir ");
    assert!(other.log().contains(&command), "{}", other.log());
}

#[tokio::test]
async fn a_command_that_was_killed_can_be_repeated_at_once() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let ip = loopback();
    let mut first = dev(directory.path(), ip, &["--nodes=3"]);
    until("node serves", async || ready_lines(directory.path()) == 3).await;
    first.child().kill().expect("kill process");
    first.ended().await;

    let mut second = dev(directory.path(), ip, &["--nodes=3"]);
    until("cluster serves again", async || {
        let ended = second.child().try_wait().expect("poll process status");
        assert!(ended.is_none(), "{}", second.log());
        ready_lines(directory.path()) == 6
    })
    .await;
    second.stop().await;
    for log in logs(directory.path()) {
        // No health check ran before the nodes were ready, and no stopping leader tried to transfer
        // leadership to a stopped node.
        assert!(!log.contains("health check failed"), "{log}");
        assert!(!log.contains("leader transfer failed"), "{log}");
        assert_eq!(log.matches("\"msg\":\"stopped\"").count(), 2, "{log}");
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

/// Starts a cluster in the directory.
fn dev(directory: &Path, ip: Ipv4Addr, flags: &[&str]) -> Running {
    let mut command = balsa();
    command.args(["dev", "--host", &ip.to_string()]).args(flags).stdout(Stdio::null());
    Running::start(command, directory, ip)
}

/// The logs of three nodes.
fn logs(directory: &Path) -> Vec<String> {
    let read = |name| std::fs::read_to_string(directory.join("balsa-dev").join(name));
    ["n1.log", "n2.log", "n3.log"].map(|name| read(name).unwrap_or_default()).into()
}

/// How many times nodes have logged that they are ready.
fn ready_lines(directory: &Path) -> usize {
    logs(directory).iter().map(|log| log.matches("ready to serve client requests").count()).sum()
}
