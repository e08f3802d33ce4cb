//! Tests with an anonymous client that floods a port from another address. Probes must still pass.
//! `benches/timings/floods.rs` measures how long they take.

use std::net::SocketAddr;

use balsa_testkit::client::http_get;
use balsa_testkit::http2::{self, END_STREAM, HEADERS, PREFACE, SETTINGS, frame, headers};
use balsa_testkit::ports;
use balsa_testkit::process::floods::{connect_from_elsewhere, unfinished_handshake};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, anonymous_memory};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

async fn expect_live(port: SocketAddr) {
    let page = http_get(&port.to_string(), "/livez", STEP_TIMEOUT).await;
    assert_eq!(page.expect("the probe gets a response"), "ok\n");
}

/// Holds connections that have sent `request`, and read nothing.
async fn hold(port: SocketAddr, count: usize, request: &str) -> Vec<TcpStream> {
    let mut sockets = Vec::new();
    for _ in 0..count {
        let mut socket = connect_from_elsewhere(port).await;
        // It may be closed already.
        let _ = socket.write_all(request.as_bytes()).await;
        sockets.push(socket);
    }
    sockets
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_do_not_keep_a_probe_from_the_metrics_port() {
    let port = ports::address();
    let cluster = Cluster::start(1, &[&format!("--listen-metrics-urls=http://{port}")]).await;
    let _held = hold(port, 64, &"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(200)).await;

    let is_blocked = async || cluster.metric(0, "balsa_unsent_response_bytes").await > 64.0 * 30e3;
    balsa_testkit::wait::until("all connections to be blocked", is_blocked).await;
    expect_live(port).await;
}

/// In the order of their arrival, 64 connections would be evicted per second.
#[tokio::test(flavor = "multi_thread")]
async fn a_probe_does_not_queue_behind_silent_connections() {
    const FLOOD: usize = 2000;
    let port = ports::address();
    let cluster = Cluster::start(1, &[&format!("--listen-metrics-urls=http://{port}")]).await;
    let _held = hold(port, FLOOD, "").await;

    expect_live(port).await;
    let evicted = cluster.metric(0, "balsa_evicted_connections_total").await;
    assert!(evicted < FLOOD as f64 * 0.9, "the probe waited for {evicted} evictions");
}

/// Before there is a node, each connection would keep its place for 5 s.
#[tokio::test(flavor = "multi_thread")]
async fn a_probe_passes_a_flood_while_the_member_waits_to_join() {
    let port = ports::address();
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    let join = cluster.peer_url(0);
    cluster.add_flags(1, &format!("--listen-metrics-urls=http://{port} --join={join}"));
    cluster.process(1).start().expect("start the node");
    cluster.wait_for_log(1, &["waiting to join"]).await;

    let _held = hold(port, 3000, "").await;
    expect_live(port).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_handshakes_stay_within_the_memory_limit() {
    let mut cluster = Cluster::unstarted(1, &["--memory-limit=128MiB"], &[]);
    cluster.use_mutual_tls();
    cluster.start_all().await;
    let pid = cluster.pids()[0];
    let port = cluster.tls_endpoint(0).parse().expect("parse the address");

    let mut held = Vec::new();
    for _ in 0..30 {
        for _ in 0..100 {
            held.push(unfinished_handshake(port, 64_000).await);
        }
        // The ports share their limits, and their thread.
        expect_live(cluster.endpoints()[0].parse().expect("parse the address")).await;
        let memory = anonymous_memory(pid);
        assert!(memory < 128 << 20, "{} handshakes take {memory} bytes", held.len());
    }
}

/// Without a quorum, each check waits. All that are open would later become runnable at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_keeps_few_health_checks_open() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    (1..3).for_each(|node| cluster.process(node).pause().expect("pause a node"));

    let request = [(":method", &b"GET"[..]), (":scheme", b"http"), (":path", b"/health")];
    let mut flood = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    flood.extend((0..1000).flat_map(|number| headers(END_STREAM, 2 * number + 1, &request)));
    let socket = TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect");
    let mut socket = BufReader::new(socket);
    socket.write_all(&flood).await.expect("send the requests");

    let mut responses = 0;
    while responses < 750 {
        let (kind, ..) = http2::read_frame(&mut socket).await.expect("read a frame");
        responses += usize::from(kind == HEADERS);
    }
    assert!(cluster.metric(0, "balsa_requests_refused_total").await >= 750.0);
    expect_live(cluster.endpoints()[0].parse().expect("parse the address")).await;
}
