//! Tests of what idle connections cost a node.

use std::fs;

use futures_util::{StreamExt as _, stream};
use proto::etcdserverpb::PutRequest;
use testkit::client::Connection;
use testkit::process::{Cluster, Load, NO_ELECTIONS, STEP_TIMEOUT, anonymous_memory};
use testkit::wait::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// How many connections are opened concurrently.
const AT_ONCE: usize = 100;

/// The memory that one idle connection may use in the node, in bytes.
const MAX_IDLE_BYTES: u64 = 64 << 10;

/// An allowance for the heaps of threads that run for the first time, in bytes.
const OTHER_BYTES: u64 = 32 << 20;

/// The node may open or close this many files for other reasons during the test.
const OTHER_FILES: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_disturb_other_clients() {
    hold_connections(Cluster::start(1, &[NO_ELECTIONS]).await, 500).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "opens 10,000 connections; run by `make test-long`"]
async fn ten_thousand_idle_connections_do_not_disturb_other_clients() {
    hold_connections(Cluster::start(3, &[]).await, 10_000).await;
}

/// Idle connections must use little memory and not disturb other clients. When they are closed,
/// the node must close its sockets.
async fn hold_connections(mut cluster: Cluster, count: usize) {
    let leader = cluster.wait_leader().await;
    let pid = cluster.pids()[leader];
    let endpoint = cluster.endpoints().swap_remove(leader);
    let term = cluster.term().await;
    let load = Load::start_with_timeout("idle", &cluster.endpoints(), 4, STEP_TIMEOUT).paced();
    load.wait_for_writes(count / 10).await;
    let files = open_files(pid);
    let memory = anonymous_memory(pid);

    let connecting = stream::iter(0..count).map(|_| connect_idle(&endpoint));
    let connections: Vec<_> = connecting.buffer_unordered(AT_ONCE).collect().await;
    let grown = anonymous_memory(pid).saturating_sub(memory);
    println!("{} bytes per connection", grown / count as u64);
    assert!(grown <= count as u64 * MAX_IDLE_BYTES + OTHER_BYTES, "memory grew by {grown} bytes");

    load.wait_for_more_writes(count / 10).await;
    let put = PutRequest { key: "new".into(), ..PutRequest::default() };
    Connection::new(&endpoint).put(put, STEP_TIMEOUT).await.expect("put from a new client");
    assert!(open_files(pid) + OTHER_FILES >= files + count, "idle connections were closed");

    drop(connections);
    until("the sockets to close", async || open_files(pid) <= files + OTHER_FILES).await;
    assert_eq!(cluster.term().await, term, "there was an election");
    assert_eq!(load.failed(), 0, "writes failed");
    cluster.verify(&load.stop().await).await;
}

/// Opens an HTTP/2 connection and sends nothing more.
async fn connect_idle(endpoint: &str) -> TcpStream {
    let mut stream = TcpStream::connect(endpoint).await.expect("connect to node");
    let empty_settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let hello = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &empty_settings].concat();
    stream.write_all(&hello).await.expect("write to socket");
    let mut response = [0; 9];
    stream.read_exact(&mut response).await.expect("read HTTP/2 settings");
    stream
}

fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).expect("list directory").count()
}
