//! Tests of what idle connections and streams cost a node.

use std::fs;

use balsa_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use balsa_testkit::client::{Connection, http_get};
use balsa_testkit::process::{
    Cluster, Load, NO_ELECTIONS, STEP_TIMEOUT, Watches, anonymous_memory, connect,
};
use balsa_testkit::wait::until;
use futures_util::{StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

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

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_served_while_the_member_has_memory_for_them() {
    serve_watches(128, 400, 1).await;
    serve_watches(128, 1, 400).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "opens 5,000 connections; run by `make test-long`"]
async fn five_thousand_watches_are_served_within_512_mib() {
    serve_watches(512, 5000, 1).await;
    serve_watches(512, 1, 5000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_get_most_of_a_low_limit_of_files_and_a_flood_does_not_end_the_member() {
    let mut cluster = Cluster::unstarted(1, &[NO_ELECTIONS, "--snapshot-count=5"], &[]);
    let spec = cluster.process(0).spec_mut();
    let server = std::mem::replace(&mut spec.program, "sh".into());
    spec.args.splice(..0, ["-c".into(), r#"ulimit -n 1024; exec "$0" "$@""#.into(), server.into()]);
    cluster.start_all().await;
    let endpoint = cluster.endpoints().swap_remove(0);

    let mut watches = Vec::new();
    for _ in 0..800 {
        let request = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
        let opened = timeout(STEP_TIMEOUT, Watches::open(connect(&endpoint).await, request)).await;
        watches.push(opened.expect("the connection is admitted").expect("open stream"));
    }
    http_get(&endpoint, "/readyz", STEP_TIMEOUT).await.expect("probe");

    let mut flood = Vec::new();
    for address in [&endpoint, &cluster.peer_url(0).replace("http://", "")].repeat(500) {
        flood.push(TcpStream::connect(address).await.expect("connect to node"));
    }
    cluster.write_past_snapshots(&[0]).await;

    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    until("a put", async || Connection::new(&endpoint).put(put.clone(), STEP_TIMEOUT).await).await;
    for watch in &mut watches {
        assert!(watch.next().await.expect("create watch").created);
        assert!(!watch.next().await.expect("receive event").events.is_empty());
    }
}

/// Every stream must get an event, and the budget must know what connections and streams cost.
async fn serve_watches(limit_mib: u64, connections: usize, streams_per_connection: usize) {
    let cluster = Cluster::start(1, &[&format!("--memory-limit={limit_mib}MiB")]).await;
    let pid = cluster.pids()[0];
    let endpoint = cluster.endpoints().swap_remove(0);
    let memory = anonymous_memory(pid);

    let mut watches = Vec::new();
    for _ in 0..connections {
        let channel = connect(&endpoint).await;
        for _ in 0..streams_per_connection {
            let request = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
            let opened = timeout(STEP_TIMEOUT, Watches::open(channel.clone(), request)).await;
            let mut watch = opened.expect("the stream is accepted").expect("open stream");
            let response = watch.next().await.expect("create watch");
            assert!(response.created && !response.canceled, "{response:?}");
            watches.push(watch);
        }
    }

    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    Connection::new(&endpoint).put(put, STEP_TIMEOUT).await.expect("put from a new client");
    for watch in &mut watches {
        assert_eq!(watch.next().await.expect("receive event").events.len(), 1);
    }

    let charged = cluster.metric(0, "balsa_memory_used_bytes{pool=\"calls\"}").await as u64;
    let used = anonymous_memory(pid);
    let grown = used.saturating_sub(memory);
    let count = watches.len() as u64;
    println!("each watch takes {} bytes, and is charged {}", grown / count, charged / count);
    assert!(used < limit_mib << 20, "the member uses {used} bytes");
    // With huge pages, the untouched parts of buffers are resident too.
    assert!(
        grown <= charged * 3 / 2 + OTHER_BYTES,
        "{charged} bytes are charged, and {grown} are used"
    );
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
