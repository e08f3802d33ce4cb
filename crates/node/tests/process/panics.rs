//! Tests of which panics end a member, and of replies that used to cause one.

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::binaries::kvctl;
use balsa_testkit::http2::{self, END_STREAM, headers};
use balsa_testkit::ports;
use balsa_testkit::process::auth::Caller;
use balsa_testkit::process::traces::Collector;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, connect, leases};
use balsa_testkit::wait::until;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A cluster whose first node panics when it first logs this message. Only a development build can.
fn panicking_at(message: &str, nodes: usize, flags: &[&str]) -> Cluster {
    let program = Path::new(env!("CARGO_BIN_EXE_balsa"));
    let mut cluster = Cluster::unstarted_on(program, nodes, flags, &[]);
    let env = &mut cluster.process(0).spec_mut().env;
    env.push(("BALSA_PANIC_AT".into(), message.into()));
    env.push(("BALSA_LOG".into(), "balsa=debug,balsa_etcd_api::otlp=trace".into()));
    cluster
}

async fn put(cluster: &Cluster) -> i64 {
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    until("a put", async || cluster.connection(0).put(put.clone(), STEP_TIMEOUT).await).await;
    cluster.revision(0).await
}

/// Waits for the panic, and checks that the first node still serves.
async fn expect_contained(cluster: &mut Cluster, scope: &str) {
    cluster.wait_for_log(0, &["panic contained", "injected", scope]).await;
    let counter = format!("balsa_contained_panics_total{{scope=\"{scope}\"}}");
    cluster.wait_for_metric(0, &counter, 1.0).await;
    put(cluster).await;
}

fn expect_abort(cluster: &mut Cluster) {
    let status = cluster.process(0).wait(STEP_TIMEOUT).expect("the node ends");
    assert_eq!(status.signal(), Some(Signal::ABORT.as_raw()), "{status}");
    assert!(cluster.log(0).contains("injected"), "{}", cluster.log(0));
}

/// The memory of the first node's connections and calls, once two readings agree.
async fn used_memory(cluster: &Cluster) -> f64 {
    let read = async || cluster.metric(0, "balsa_memory_used_bytes{pool=\"calls\"}").await;
    until("the memory to settle", async || {
        let used = read().await;
        (read().await == used).then_some(used)
    })
    .await
}

/// A call takes 12 KiB and a connection 20. Those of the test keep 1 KiB for each stream.
async fn expect_no_leak(cluster: &Cluster, before: f64) {
    until("the memory to be free", async || {
        let grown = used_memory(cluster).await - before;
        if grown < 8192.0 { Ok(()) } else { Err(format!("{grown} bytes more are in use")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_connection_returns_its_memory() {
    let mut cluster = panicking_at("connection broken", 1, &[]);
    cluster.start_all().await;
    let before = used_memory(&cluster).await;

    let mut socket = TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect");
    socket.write_all(b"not HTTP\r\n\r\n").await.expect("write to the socket");
    expect_contained(&mut cluster, "connection").await;
    expect_no_leak(&cluster, before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_a_request_returns_its_memory_and_keeps_its_connection() {
    let mut cluster = panicking_at("health check failed", 1, &[]);
    cluster.start_all().await;
    let operator = Caller::at(&cluster, 0).await;
    let alarm = |action| format!("Alarm {{action: {action}, alarm: NOSPACE, memberID: 1}}");
    operator.run(&alarm("ACTIVATE")).await;
    let before = used_memory(&cluster).await;

    let socket = TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("handshake");
    let connection = tokio::spawn(connection);
    for is_served in [false, true] {
        let request = http::Request::get("http://a/health").body(()).expect("a valid request");
        let (response, _) = client.send_request(request, true).expect("the connection is open");
        assert_eq!(response.await.is_ok(), is_served);
    }
    connection.abort();

    operator.run(&alarm("DEACTIVATE")).await;
    expect_contained(&mut cluster, "request").await;
    expect_no_leak(&cluster, before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dial_is_retried_after_a_panic() {
    let mut cluster = panicking_at("lane opened", 2, &[]);
    cluster.start_all().await;
    expect_contained(&mut cluster, "dial").await;

    // The urgent lane and the bulk lane, one of them twice.
    cluster.wait_for_log_lines(0, &["lane opened"], 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_continue_after_a_panic() {
    let collector = Collector::start(ports::address());
    let mut cluster =
        panicking_at("exporting", 1, &collector.flags().each_ref().map(String::as_str));
    cluster.add_flags(0, "--distributed-tracing-sampling-rate=1000000");
    cluster.start_all().await;

    expect_contained(&mut cluster, "export").await;
    collector.until("a span", |received| !received.spans.is_empty()).await;
    cluster.wait_for_log(0, &["export of traces recovered"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_apply_ends_the_member() {
    let mut cluster = panicking_at("finished scheduled compaction", 1, &[]);
    cluster.start_all().await;
    let revision = put(&cluster).await;
    let _ = cluster.connection(0).compact(revision, STEP_TIMEOUT).await;
    expect_abort(&mut cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_the_expiry_of_leases_ends_the_member() {
    let mut cluster = panicking_at("lease expired", 1, &[]);
    cluster.start_all().await;
    leases::grant(&connect(&cluster.endpoints()[0]).await, 1, Duration::from_secs(1)).await;
    expect_abort(&mut cluster);
}

/// The task of a connection runs the Raft worker for the frames that it receives.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_the_raft_worker_ends_the_member_from_any_task() {
    let mut cluster = panicking_at("role changed", 3, &[]);
    cluster.add_flags(0, "--election-timeout=50000");
    cluster.spawn().expect("start the nodes");
    expect_abort(&mut cluster);
}

/// Starts a server that replies to each call with details that are not base64, alternately in the
/// headers and in the trailers. Returns its address, and the number of replies.
async fn start_malformed_server() -> (SocketAddr, watch::Receiver<u32>) {
    let address = ports::address();
    let listener = TcpListener::bind(address).await.expect("bind a port");
    let (count, replies) = watch::channel(0);

    let reply = move |stream| {
        let head = [(":status", &b"200"[..]), ("content-type", b"application/grpc")];
        let status = [("grpc-status", &b"14"[..]), ("grpc-status-details-bin", b"!")];
        count.send_modify(|count| *count += 1);
        Some(match *count.borrow() % 2 {
            0 => headers(END_STREAM, stream, &[head, status].concat()),
            _ => [headers(0, stream, &head), headers(END_STREAM, stream, &status)].concat(),
        })
    };
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(http2::serve(socket, reply.clone()));
        }
    });
    (address, replies)
}

/// Waits until a client has survived both kinds of replies. Its cluster fails the test if it has
/// only contained a panic.
async fn expect_replies(cluster: &mut Cluster, replies: &watch::Receiver<u32>) {
    let survived =
        cluster.until("replies", STEP_TIMEOUT, async |_| Ok((*replies.borrow() > 2).then_some(())));
    survived.await.expect("the node keeps running");
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_replies_of_a_collector_cause_no_panic() {
    for flags in [
        "--enable-distributed-tracing --distributed-tracing-sampling-rate=1000000 --distributed-tracing-address",
        "--otlp-metrics-address",
    ] {
        let (address, replies) = start_malformed_server().await;
        let mut cluster = Cluster::unstarted(1, &[], &[]);
        cluster.add_flags(0, &format!("{flags}={address}"));
        cluster.start_all().await;
        expect_replies(&mut cluster, &replies).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_replies_of_a_peer_cause_no_panic() {
    let (address, replies) = start_malformed_server().await;
    let mut cluster = Cluster::start(1, &[]).await;
    let url = format!("http://{address}");
    cluster.connection(0).add_member(&url, true, STEP_TIMEOUT).await.expect("add a learner");
    expect_replies(&mut cluster, &replies).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_replies_of_a_discovery_service_cause_no_panic() {
    let (address, replies) = start_malformed_server().await;
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let args = &mut cluster.process(0).spec_mut().args;
    let position = args.iter().position(|flag| flag == "--initial-cluster").expect("find the flag");
    args.drain(position..position + 2);
    cluster.add_flags(
        0,
        &format!("--discovery-token=t --discovery-endpoints={address},{address},{address}"),
    );
    cluster.spawn().expect("start the node");
    expect_replies(&mut cluster, &replies).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_replies_of_a_server_cause_no_panic_in_kvctl() {
    let (address, replies) = start_malformed_server().await;
    while *replies.borrow() < 2 {
        let mut command = std::process::Command::new(kvctl());
        command.args(["put", "a", "b", "--endpoints", &address.to_string()]);
        let output = tokio::task::block_in_place(|| command.output()).expect("run kvctl");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && !errors.contains("panicked"), "{errors}");
    }
}
