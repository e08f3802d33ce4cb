//! Tests of what careless clients cost a node: idle connections and canceled calls.

use std::fs;
use std::time::{Duration, Instant};

use proto::etcdserverpb::{PutRequest, RangeRequest};
use testkit::Random;
use testkit::client::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use testkit::process::{CALL_TIMEOUT, Cluster, Load, STEP_TIMEOUT, memory};

/// The number of idle connections, and how many are opened concurrently.
const IDLE_CONNECTIONS: usize = 10_000;
const AT_ONCE: usize = 200;
/// The memory that one idle connection may use in the node, in bytes.
const MAX_IDLE_BYTES: u64 = 64 << 10;

/// The number of canceled calls, the bytes that half of them write, and the longest timeout of
/// a call.
const CANCELED_CALLS: usize = 10_000;
const SMALL_BYTES: usize = 1 << 10;
const MAX_TIMEOUT_US: u64 = 3_000;
/// The memory that the node may still use after the canceled calls, in bytes.
const MAX_CANCELED_BYTES: u64 = 64 << 20;

/// How often a waiting test checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Idle connections must use little memory and not disturb other clients. When they are closed,
/// the node must free their resources.
#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_idle_connections_do_not_disturb_other_clients() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let (pid, endpoint) = (cluster.pids()[leader], cluster.endpoints()[leader].clone());
    let term = cluster.status(leader).await.expect("get status").raft_term;
    let load = Load::start("idle", &cluster.endpoints(), 8);
    load.wait_for_writes(1_000).await;
    let (files, before) = (open_files(pid), memory(pid));

    let mut connections = Vec::new();
    let mut arriving = JoinSet::new();
    for number in 0..IDLE_CONNECTIONS {
        arriving.spawn(connect_idle(endpoint.clone()));
        if arriving.len() == AT_ONCE || number + 1 == IDLE_CONNECTIONS {
            connections.extend(std::mem::take(&mut arriving).join_all().await);
        }
    }
    let each = memory(pid).saturating_sub(before) / IDLE_CONNECTIONS as u64;
    println!("{each} bytes per connection");
    assert!(each <= MAX_IDLE_BYTES, "{each} bytes per connection");
    load.wait_for_more_writes(1_000).await;
    let put = PutRequest { key: "new".into(), value: "1".into(), ..PutRequest::default() };
    Connection::new(&endpoint).put(put, CALL_TIMEOUT).await.expect("put from a new client");
    assert!(open_files(pid) >= files + IDLE_CONNECTIONS, "some idle connections were closed");

    drop(connections);
    until("the connections are gone", async || open_files(pid) < files + AT_ONCE).await;
    let status = cluster.status(leader).await.expect("get status");
    assert_eq!(status.raft_term, term, "there was an election");
    assert_eq!(load.failed(), 0, "writes failed");
    let record = load.stop().await;
    cluster.verify(&record).await;
}

/// A node must free the memory of canceled calls, with and without a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn canceled_calls_free_their_memory() {
    let seed = 23;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let (pid, endpoint) = (cluster.pids()[leader], cluster.endpoints()[leader].clone());
    cancel_calls(&endpoint, CANCELED_CALLS / 5, &mut random).await;
    wait_for_no_open_requests(&cluster, leader).await;
    let before = memory(pid);
    cancel_calls(&endpoint, CANCELED_CALLS / 2, &mut random).await;
    wait_for_no_open_requests(&cluster, leader).await;

    for node in cluster.others(leader) {
        cluster.process(node).pause().expect("pause node");
    }
    cancel_calls(&endpoint, CANCELED_CALLS / 2, &mut random).await;
    wait_for_no_open_requests(&cluster, leader).await;
    for node in cluster.others(leader) {
        cluster.process(node).resume().expect("resume node");
    }
    let grown = memory(pid).saturating_sub(before);
    println!("memory grew by {grown} bytes");
    assert!(grown <= MAX_CANCELED_BYTES, "memory grew by {grown} bytes");
    cluster.wait_leader().await;
    let put = PutRequest { key: "after".into(), value: "1".into(), ..PutRequest::default() };
    cluster.connection(leader).put(put, CALL_TIMEOUT).await.expect("put");
}

/// Opens an HTTP/2 connection and sends nothing more.
async fn connect_idle(endpoint: String) -> TcpStream {
    let mut stream = TcpStream::connect(&endpoint).await.expect("connect to node");
    let empty_settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let hello = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &empty_settings].concat();
    stream.write_all(&hello).await.expect("write to socket");
    let mut response = [0; 9];
    stream.read_exact(&mut response).await.expect("read HTTP/2 settings");
    stream
}

/// Sends puts and reads, and cancels each after a short time.
async fn cancel_calls(endpoint: &str, calls: usize, random: &mut Random) {
    let mut running = JoinSet::new();
    let connections: Vec<Connection> = (0..8).map(|_| Connection::new(endpoint)).collect();
    for number in 0..calls {
        let mut connection = connections[number % connections.len()].clone();
        let timeout = Duration::from_micros(random.below(MAX_TIMEOUT_US));
        let is_put = random.one_in(2);
        running.spawn(async move {
            let key = format!("canceled/{}", number % 100);
            // The result does not matter.
            if is_put {
                let value = vec![b'v'; SMALL_BYTES].into();
                let put = PutRequest { key: key.into(), value, ..PutRequest::default() };
                drop(connection.put(put, timeout).await);
            } else {
                let get = RangeRequest { key: key.into(), ..RangeRequest::default() };
                drop(connection.range(get, timeout).await);
            }
        });
        if running.len() >= AT_ONCE {
            running.join_next().await;
        }
    }
    running.join_all().await;
}

/// Waits until a node has no requests in flight.
async fn wait_for_no_open_requests(cluster: &Cluster, node: usize) {
    for gauge in
        ["balsa_open_requests", "balsa_memory_waiting_requests", "etcd_server_proposals_pending"]
    {
        until(gauge, async || cluster.metric(node, gauge).await == 0.0).await;
    }
}

async fn until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !is_true().await {
        assert!(began.elapsed() < STEP_TIMEOUT, "never: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).expect("list directory").count()
}
