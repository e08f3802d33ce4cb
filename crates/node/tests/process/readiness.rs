//! A member that restarts serves no client until it has caught up. `auth::restarts` has the tests
//! with users.

use std::pin::pin;

use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::watch_request::RequestUnion;
use balsa_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use balsa_testkit::client::{Connection, http_get};
use balsa_testkit::process::{
    Cluster, Crash, FAST_ELECTIONS, Load, Network, STEP_TIMEOUT, connect,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// What an HTTP/2 client sends first: the magic bytes, and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[tokio::test(flavor = "multi_thread")]
async fn revisions_do_not_go_back_after_a_power_loss_or_a_kill() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let endpoint = cluster.endpoints().swap_remove(0);

    for (name, crash) in [("power", cluster.power_loss_from_now(0)), ("kill", Crash::Kill)] {
        let load = Load::start(name, &cluster.endpoints(), 8);
        load.wait_for_writes(30).await;
        load.stop().await;
        let shown = cluster.revision(0).await;

        cluster.restart_alone(0, crash).await;
        let mut calls = pin!(assert_no_revision_below(&endpoint, shown));
        cluster.assert_withheld(0, &mut calls).await;

        cluster.start_all().await;
        calls.await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_returns_behind_a_partition_attracts_no_calls() {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    let network = Network::between(&mut cluster).await;
    let follower = (cluster.wait_leader().await + 1) % 3;
    let endpoints = cluster.endpoints();

    cluster.kill_node(follower);
    network.partition(&[follower]);
    cluster.start_until_live(follower).await;

    let mut socket = TcpStream::connect(&endpoints[follower]).await.expect("the port is open");
    socket.write_all(PREFACE).await.expect("send the preface");
    cluster.wait_for_log(follower, &["not ready yet", "waiting for a leader"]).await;
    cluster.assert_withheld(follower, socket.read_u8()).await;

    network.heal();
    let handshake = timeout(STEP_TIMEOUT, socket.read_u8()).await.expect("the handshake arrives");
    handshake.expect("the connection has stayed open");
}

/// Asks for the revision in every way that needs no leader, concurrently.
async fn assert_no_revision_below(endpoint: &str, shown: i64) {
    let check = |what, revision: i64| assert!(revision >= shown, "{what}: {revision} < {shown}");

    let range = async {
        let request = RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
        let response = Connection::new(endpoint).range(request, STEP_TIMEOUT).await;
        check("range", response.expect("read").header.expect("header").revision);
    };
    let status = async {
        let response = Connection::new(endpoint).status(STEP_TIMEOUT).await;
        check("status", response.expect("get the status").header.expect("header").revision);
    };
    let watch = async {
        let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(connect(endpoint).await);
        let opened = client.watch(futures_util::stream::iter([request])).await.expect("watch");
        let created = opened.into_inner().message().await.expect("receive").expect("a response");
        check("watch", created.header.expect("header").revision);
    };
    let metric = async {
        let page = http_get(endpoint, "/metrics", STEP_TIMEOUT).await.expect("get the metrics");
        let name = "etcd_debugging_mvcc_current_revision ";
        if let Some(value) = page.lines().find_map(|line| line.strip_prefix(name)) {
            check("metric", value.parse().expect("a revision"));
        }
    };
    tokio::join!(range, status, watch, metric);
}
