//! Single cases in which one client could hurt another, on a member with little memory. The test in
//! `benches/timings/neighbours` tries all methods.

use std::time::Duration;

use balsa_proto::balsa::monitor::v1::MembersRequest;
use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::response_op::Response;
use balsa_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use balsa_testkit::client::Connection;
#[cfg(target_os = "linux")]
use balsa_testkit::process::anonymous_memory;
use balsa_testkit::process::methods::{framed, parse_request, path_of};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT, Watches, connect};
use balsa_testkit::wait::until;
use bytes::Bytes;
use futures_util::future::join_all;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status};

const MEMORY_LIMIT: &str = "--memory-limit=256MiB";

/// Responses own 8 MiB of this, and can borrow 37 more. A response takes twice its size.
const LEAST_MEMORY: &str = "--memory-limit=128MiB";

/// For tests that write more than a state in memory may hold by default.
const NO_QUOTA: &str = "--quota-backend-bytes=-1";

fn put(key: String, bytes: usize) -> PutRequest {
    PutRequest { key: key.into(), value: vec![7; bytes].into(), ..PutRequest::default() }
}

fn list(prefix: &str) -> RangeRequest {
    let key = format!("{prefix}/").into();
    let range_end = format!("{prefix}0").into();
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn reversed(prefix: &str) -> RangeRequest {
    RangeRequest { sort_order: SortOrder::Descend.into(), ..list(prefix) }
}

/// A member with this many values of 1 MB under `large/`.
async fn with_large_values(count: usize, flags: &[&str]) -> (Cluster, Connection) {
    let cluster = Cluster::start(1, flags).await;
    let mut connection = cluster.connection(0);
    for number in 0..count {
        connection.put(put(format!("large/{number}"), 1_000_000), STEP_TIMEOUT).await.expect("put");
    }
    (cluster, connection)
}

/// A raw HTTP/2 connection with manual flow control.
struct RawClient(SendRequest<Bytes>);

impl RawClient {
    async fn connect(cluster: &Cluster) -> RawClient {
        RawClient::with_window(cluster, 64 << 10).await
    }

    async fn with_window(cluster: &Cluster, bytes: u32) -> RawClient {
        let socket = TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect to node");
        socket.set_nodelay(true).expect("set TCP_NODELAY");
        let (client, connection) = h2::client::Builder::new()
            .initial_window_size(bytes)
            // So that only the member's window limits the capacity of a stream.
            .max_send_buffer_size(1 << 30)
            .handshake(socket)
            .await
            .expect("handshake");
        tokio::spawn(connection);
        RawClient(client)
    }

    /// Sends the head of a call. Returns its message too, for the caller to send.
    async fn begin(&self, line: &str) -> (ResponseFuture, SendStream<Bytes>, Bytes) {
        let (method, message) = parse_request(line);
        let head = http::Request::post(format!("http://a{}", path_of(method)));
        let head = head.header("content-type", "application/grpc").body(()).expect("build request");
        let mut client = self.0.clone().ready().await.expect("connection is open");
        let (response, body) = client.send_request(head, false).expect("send head");
        (response, body, framed(0, &message.encode_to_vec()).into())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn more_large_writes_than_fit_in_memory_are_delayed_and_not_rejected() {
    let cluster = Cluster::start(1, &[LEAST_MEMORY, NO_QUOTA]).await;
    let message = Bytes::from(framed(0, &put("a".to_owned(), 1_000_000).encode_to_vec()));
    let mut calls = Vec::new();
    for _ in 0..30 {
        let (response, mut body, _) = RawClient::connect(&cluster).await.begin("Put {}").await;
        body.send_data(message.slice(..999_000), false).expect("send most of the request");
        calls.push((response, body));
    }
    // No call can end before all have begun.
    for (_, body) in &mut calls {
        let _ = body.send_data(message.slice(999_000..), true);
    }
    for response in join_all(calls.iter_mut().map(|(response, _)| response)).await {
        let status = Status::from_header_map(response.expect("put").headers());
        assert!(status.is_none(), "{status:?}");
    }
    assert_eq!(cluster.metric(0, "balsa_requests_refused_total").await, 0.0);
}

async fn assert_succeeds(response: ResponseFuture) {
    let response = timeout(STEP_TIMEOUT, response).await.expect("the call ends in time");
    let status = Status::from_header_map(response.expect("head of the response").headers());
    assert!(status.is_none(), "{status:?}");
}

/// Each wait for the window is a round trip. etcd needs one on a warm connection, and doubles the
/// window of a new one from 64 KiB.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_put_takes_two_round_trips_on_a_new_connection_and_then_one() {
    let cluster = Cluster::start(1, &[MEMORY_LIMIT]).await;
    let client = RawClient::connect(&cluster).await;
    let message = Bytes::from(framed(0, &put("a".to_owned(), 1_000_000).encode_to_vec()));
    for first_flight in [65_535, 0] {
        let (response, mut body, _) = client.begin("Put {}").await;
        body.send_data(message.slice(..first_flight), false).expect("send the first flight");

        let rest = message.slice(first_flight..);
        body.reserve_capacity(rest.len());
        until("a window for the whole rest", async || body.capacity() >= rest.len()).await;
        body.send_data(rest, true).expect("send the rest");
        assert_succeeds(response).await;
    }
}

/// With a window for a whole message each, the waiting puts would exhaust the pool for calls.
#[tokio::test(flavor = "multi_thread")]
async fn many_large_requests_shrink_the_window_and_no_stream_gets_stuck() {
    let cluster = Cluster::start(1, &[LEAST_MEMORY, NO_QUOTA]).await;
    let client = RawClient::connect(&cluster).await;
    let range = RangeRequest { key: vec![7; 500_000].into(), ..RangeRequest::default() };
    let message = Bytes::from(framed(0, &range.encode_to_vec()));
    let (response, mut body, _) = client.begin("Range {}").await;
    body.send_data(message.clone(), true).expect("send request");
    assert_succeeds(response).await;

    // This stream uses more than a small window, but too little of the large one for an update.
    let (response, mut renewals, _) = client.begin("LeaseKeepAlive {}").await;
    let mut padded = Vec::new();
    prost::encoding::bytes::encode(1000, &vec![0; 200_000], &mut padded);
    let renewal = Bytes::from(framed(0, &padded));
    renewals.send_data(renewal.clone(), false).expect("send renewal");
    let mut confirmations = response.await.expect("open stream").into_body();
    confirmations.data().await.expect("the stream is open").expect("receive confirmation");

    // These stay incomplete, which keeps the window small.
    let mut unfinished = Vec::new();
    for _ in 0..100 {
        let (response, mut body, _) = client.begin("Range {}").await;
        body.send_data(message.slice(..400_000), false).expect("send a part");
        unfinished.push((response, body));
    }
    let waiting = "balsa_memory_waiting_requests{pool=\"requests\"}";
    until("the requests to wait", async || cluster.metric(0, waiting).await >= 50.0).await;
    renewals.send_data(renewal, false).expect("send renewal");
    let confirmation = timeout(STEP_TIMEOUT, confirmations.data()).await;
    confirmation.expect("the stream has a window").expect("the stream is open").expect("receive");

    for (_, body) in &mut unfinished {
        let _ = body.send_data(message.slice(400_000..), true);
    }
    for (response, _) in unfinished {
        // A request that has stalled for seconds may have been ended, so any status will do.
        timeout(STEP_TIMEOUT, response).await.expect("the call ends in time").expect("response");
    }
    assert_eq!(cluster.metric(0, "balsa_requests_refused_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_may_have_as_many_ranges_as_the_flag_allows() {
    let (_cluster, mut connection) = with_large_values(0, &["--max-txn-ops=10000"]).await;
    let step = |request| RequestOp { request: Some(request) };
    let ranges = (0..600).map(|number| step(Request::RequestRange(list(&format!("{number}")))));
    let success = ranges.chain([step(Request::RequestPut(put("a".to_owned(), 1)))]).collect();
    connection
        .txn(TxnRequest { success, ..TxnRequest::default() }, STEP_TIMEOUT)
        .await
        .expect("txn");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_response_that_must_be_in_memory_is_limited_by_it() {
    let (_cluster, mut connection) = with_large_values(30, &[LEAST_MEMORY, NO_QUOTA]).await;
    let response = connection.range(list("large"), STEP_TIMEOUT).await.expect("list in key order");
    assert_eq!(response.kvs.len(), 30);

    let status = connection.range(reversed("large"), STEP_TIMEOUT).await.expect_err("too large");
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("pagination"), "{status}");

    // This takes four times what the pool for responses owns.
    let page = RangeRequest { limit: 15, ..reversed("large") };
    assert_eq!(connection.range(page, STEP_TIMEOUT).await.expect("a page fits").kvs.len(), 15);
    let newest = RangeRequest { limit: 1, sort_target: SortTarget::Mod.into(), ..list("large") };
    connection.range(newest, STEP_TIMEOUT).await.expect("a sorted list keeps only its limit");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_list_holds_one_part_and_outlives_its_revision() {
    let (mut cluster, mut connection) = with_large_values(8, &[LEAST_MEMORY]).await;
    let page = RangeRequest { limit: 7, ..list("large") };
    let whole = RequestOp { request: Some(Request::RequestRange(page)) };
    let whole = TxnRequest { success: vec![whole], ..TxnRequest::default() };
    let mut whole = connection.txn(whole, STEP_TIMEOUT).await.expect("txn");
    let Some(Response::ResponseRange(mut expected)) = whole.responses.remove(0).response else {
        panic!("the step is a range");
    };
    expected.header = whole.header;

    let client = RawClient::connect(&cluster).await;
    let (response, mut body, message) =
        client.begin("Range {key: large/, range_end: large0, limit: 7}").await;
    body.send_data(message, true).expect("send request");
    let mut unread = response.await.expect("head of the response").into_body();

    let RangeRequest { key, range_end, .. } = list("large");
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let deleted = connection.delete_range(delete, STEP_TIMEOUT).await.expect("delete");
    let revision = deleted.header.expect("header").revision;
    connection.compact(revision, STEP_TIMEOUT).await.expect("compact");
    let used = cluster.metric(0, "balsa_memory_used_bytes{pool=\"responses\"}").await;
    assert!(used < 3e6, "{used} bytes");

    let mut received = Vec::new();
    while let Some(data) = unread.data().await {
        let data = data.expect("the stream stays open");
        unread.flow_control().release_capacity(data.len()).expect("release window");
        received.extend_from_slice(&data);
    }
    assert!(received == framed(0, &expected.encode_to_vec()), "the bytes differ");
    let trailers = unread.trailers().await.expect("the stream ends").expect("trailers");
    assert_eq!(trailers["grpc-status"], "0");
    cluster.wait_for_metric(0, "balsa_unsent_response_bytes", 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_list_is_charged_for_its_request() {
    let (cluster, _connection) = with_large_values(3, &[LEAST_MEMORY]).await;
    let client = RawClient::connect(&cluster).await;
    let request = RangeRequest { range_end: vec![b'm'; 1_000_000].into(), ..list("large") };
    let (response, mut body, _) = client.begin("Range {}").await;
    body.send_data(framed(0, &request.encode_to_vec()).into(), true).expect("send request");
    let _unread = response.await.expect("head of the response").into_body();

    let used = cluster.metric(0, "balsa_memory_used_bytes{pool=\"calls\"}").await;
    assert!(used > 1e6, "{used} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_are_counted_and_make_way_for_other_clients() {
    let (mut cluster, mut connection) = with_large_values(19, &[LEAST_MEMORY, NO_QUOTA]).await;
    let client = RawClient::with_window(&cluster, 1024).await;
    let (response, mut body, message) =
        client.begin("Range {key: large/, range_end: large0, sort_order: DESCEND}").await;
    body.send_data(message, true).expect("send request");
    let unread = response.await.expect("head of the response").into_body();
    let is_counted = async || cluster.metric(0, "balsa_unsent_response_bytes").await >= 19e6;
    until("the response to be counted", is_counted).await;

    let response = connection.range(reversed("large"), STEP_TIMEOUT).await.expect("list");
    assert_eq!(response.kvs.len(), 19);
    assert!(cluster.metric(0, "balsa_stalled_clients_total").await >= 1.0);
    drop(unread);
    cluster.wait_for_metric(0, "balsa_unsent_response_bytes", 0.0).await;
}

/// Pages need no login. Once unread ones fill a connection's share, its further requests must wait.
#[tokio::test(flavor = "multi_thread")]
async fn unread_pages_do_not_exceed_the_memory_limit() {
    let (cluster, mut connection) = with_large_values(0, &[MEMORY_LIMIT]).await;
    let client = RawClient::with_window(&cluster, 0).await;
    let mut unread = Vec::new();
    for _ in 0..500 {
        let request = http::Request::get("http://a/metrics").body(()).expect("build request");
        let mut client = client.0.clone().ready().await.expect("connection is open");
        unread.push(client.send_request(request, true).expect("send request"));
    }

    let of_pool = async |name: &str| {
        cluster.metric(0, &format!("balsa_memory_{name}{{pool=\"responses\"}}")).await
    };
    until("requests to wait", async || of_pool("waiting_requests").await > 0.0).await;
    assert!(of_pool("used_bytes").await <= of_pool("capacity_bytes").await);
    connection.put(put("a".to_owned(), 1), STEP_TIMEOUT).await.expect("put");
}

/// The responses are too small to be worth resetting their streams.
#[cfg(target_os = "linux")] // The memory is read from /proc.
#[tokio::test(flavor = "multi_thread")]
async fn small_unread_responses_hold_neither_a_pool_nor_their_requests() {
    let (cluster, mut connection) = with_large_values(0, &[MEMORY_LIMIT]).await;
    connection.put(put("a".to_owned(), 3000), STEP_TIMEOUT).await.expect("put");
    let client = RawClient::with_window(&cluster, 0).await;
    let mut unread = Vec::new();
    let request = RangeRequest {
        key: "a".into(),
        range_end: vec![b'b'; 400_000].into(),
        ..Default::default()
    };
    let message = Bytes::from(framed(0, &request.encode_to_vec()));
    let before = anonymous_memory(cluster.pids()[0]);
    for _ in 0..200 {
        let (response, mut body, _) = client.begin("Range {}").await;
        body.send_data(message.clone(), true).expect("send request");
        unread.push(response.await.expect("head of the response").into_body());
    }
    // The page of metrics takes some of the pool itself.
    let used = cluster.metric(0, "balsa_memory_used_bytes{pool=\"responses\"}").await;
    assert!(used < 200.0 * 3000.0, "{used} bytes");
    let grown = anonymous_memory(cluster.pids()[0]).saturating_sub(before);
    println!("the member has grown by {grown} bytes");
    assert!(grown < 150 * 400_000, "{grown} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_do_not_block_other_clients() {
    let (cluster, mut connection) = with_large_values(0, &[MEMORY_LIMIT]).await;
    let client = RawClient::connect(&cluster).await;
    let mut unfinished = Vec::new();
    let message = Bytes::from(framed(0, &put("a".to_owned(), 1_500_000).encode_to_vec()));
    for _ in 0..8 {
        let (response, mut body, _) = client.begin("Put {}").await;
        body.send_data(message.slice(..1_499_000), false).expect("send a part");
        unfinished.push((response, body));
    }
    for _ in 0..3 {
        // An unfinished request times out only after a minute.
        connection.put(put("b".to_owned(), 1_000_000), Duration::from_secs(55)).await.expect("put");
    }
}

/// gRPC's Go client sends each renewal in a separate frame.
#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_renewals_on_one_stream_is_confirmed() {
    const RENEWALS: usize = 100_000;
    let cluster = Cluster::start(1, &[]).await;
    let client = RawClient::connect(&cluster).await;
    let (granted, mut body, grant) = client.begin("LeaseGrant {ID: 1, TTL: 60}").await;
    body.send_data(grant, true).expect("send request");
    granted.await.expect("grant lease");
    let (response, mut body, renewal) = client.begin("LeaseKeepAlive {ID: 1}").await;
    for number in 1..=RENEWALS {
        body.send_data(renewal.clone(), number == RENEWALS).expect("send renewal");
    }
    let mut body = response.await.expect("open stream").into_body();
    let mut responses = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.expect("the stream stays open");
        body.flow_control().release_capacity(data.len()).expect("release window");
        responses.extend(data);
    }
    assert_eq!(responses.len(), RENEWALS * (5 + usize::from(responses[4])));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_requests_are_logged_with_their_client_and_keys() {
    let flags = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"];
    let mut cluster = Cluster::start(1, &flags).await;
    let secret =
        PutRequest { key: "slow/key".into(), value: "secret".into(), ..PutRequest::default() };
    // Lines are rate-limited, and the harness has made calls too.
    let directory = cluster.directory().to_owned();
    cluster
        .until("both lines are logged", STEP_TIMEOUT, async |cluster| {
            cluster.connection(0).put(secret.clone(), STEP_TIMEOUT).await?;
            let log = std::fs::read_to_string(directory.join("n1.log"))?;
            let has = |message| {
                log.lines().any(|line| {
                    [message, "slow/key", "KV/Put", "127."].iter().all(|word| line.contains(word))
                })
            };
            Ok((has("apply request took too long") && has("request stats")).then_some(()))
        })
        .await
        .expect("slow requests are logged");
    assert!(!cluster.log(0).contains("secret"));
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_lists_the_busiest_clients_of_all() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let watch = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let mut watches =
        Watches::open(connect(&cluster.endpoints()[1]).await, watch).await.expect("watch");
    watches.next().await.expect("watch is created");
    let mut monitor = MonitorClient::new(connect(&cluster.endpoints()[0]).await);
    let mut writer = cluster.connection(2);
    cluster
        .until("the watcher and the writer are listed", STEP_TIMEOUT, async |_| {
            writer.put(put("b".to_owned(), 100_000), STEP_TIMEOUT).await?;
            let members = monitor.members(MembersRequest {}).await?.into_inner().members;
            let clients: Vec<_> = members
                .into_iter()
                .filter_map(|member| member.status)
                .flat_map(|status| status.clients)
                .collect();
            let writes = clients.iter().any(|client| {
                client.received_bytes_per_second > 10_000 && client.requests_per_second > 0
            });
            Ok::<_, Status>(
                (writes && clients.iter().any(|client| client.watches == 1)).then_some(()),
            )
        })
        .await
        .expect("clients are listed");
}
