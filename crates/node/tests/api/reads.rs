//! Tests of large reads, and of writes with large responses.

use balsa_kv_statemachine::{Alarm, AlarmKind};
use balsa_node::api::ServerConfig;
use balsa_node::config::MemoryLimit;
use balsa_proto::etcdserverpb as wire;
use balsa_testkit::wait::until;
use tonic::{Code, Status};
use wire::request_op::Request as Op;

use super::support::{SHORT_TIMEOUT, TestServer, get, op, put};

/// The number of reads that wait for a leader. It exceeds the concurrency limit for large reads.
const WAITING_READS: usize = 20;

/// A request to read all keys.
fn all() -> wire::RangeRequest {
    wire::RangeRequest { range_end: "\0".into(), ..get("\0") }
}

/// Serializable reads need no leader. They must not queue behind reads that wait for one.
#[tokio::test]
async fn reads_that_wait_for_a_leader_do_not_block_serializable_reads() {
    let server = TestServer::without_leader().await;
    let mut waiting = Vec::new();
    for number in 0..WAITING_READS {
        let mut kv = server.kv().await;
        waiting.push(tokio::spawn(async move {
            if number % 2 == 0 {
                let success = vec![op(Op::RequestRange(all()))];
                let txn = wire::TxnRequest { success, ..Default::default() };
                kv.txn(txn).await.map(drop)
            } else {
                let mut chunks = kv.range_stream(all()).await?.into_inner();
                chunks.message().await.map(drop)
            }
        }));
    }
    // Streams do not count.
    let all_open = format!("\nbalsa_open_requests {}\n", WAITING_READS / 2);
    until("all reads to be waiting", async || server.metrics_text().await.contains(&all_open))
        .await;
    let stale = wire::RangeRequest { serializable: true, ..all() };
    server.kv().await.range(stale).await.expect("serializable read without a leader");
    assert!(
        waiting.iter().all(|read| !read.is_finished()),
        "the serializable read waited for the others"
    );
}

/// A transaction whose only step is another one with this range.
fn nested_read(range: wire::RangeRequest) -> wire::TxnRequest {
    let then = |step| wire::TxnRequest { success: vec![op(step)], ..Default::default() };
    then(Op::RequestTxn(then(Op::RequestRange(range))))
}

/// Otherwise a user who may only read could keep the apply thread of every member busy.
#[tokio::test]
async fn a_nested_transaction_without_a_write_does_not_go_through_the_log() {
    let server = TestServer::start().await;
    server.client.put("k", "v").await.expect("put");
    let mut kv = server.kv().await;
    let before = server.client.maintenance().status().commit;

    for _ in 0..20 {
        let response = kv.txn(nested_read(get("k"))).await.expect("read");
        assert!(format!("{response:?}").contains(r#"value: b"v""#), "{response:?}");
    }
    // A node that has just started may propose an entry itself.
    let entries = server.client.maintenance().status().commit.0 - before.0;
    assert!(entries < 20, "{entries} new entries");
}

/// etcd replicates such a transaction.
#[tokio::test]
async fn a_nested_transaction_without_a_write_fails_where_it_does_in_etcd() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let key = vec![b'k'; ServerConfig::default().request_bytes].into();
    let error = kv.txn(nested_read(wire::RangeRequest { key, ..get("") })).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: request is too large");

    let alarm = |kind| Alarm { kind, member: server.client.header().member };
    server
        .client
        .maintenance()
        .raise_alarm(alarm(AlarmKind::NO_SPACE))
        .await
        .expect("raise the alarm");
    kv.txn(nested_read(get("k"))).await.expect("a read needs no space");

    server
        .client
        .maintenance()
        .raise_alarm(alarm(AlarmKind::CORRUPT))
        .await
        .expect("raise the alarm");
    let error = kv.txn(nested_read(get("k"))).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: corrupt cluster");
    kv.txn(wire::TxnRequest::default()).await.expect("a flat read ignores alarms");

    let isolated = TestServer::without_leader_and(ServerConfig::default(), SHORT_TIMEOUT).await;
    let stale = nested_read(wire::RangeRequest { serializable: true, ..get("k") });
    let error = isolated.kv().await.txn(stale).await.expect_err("it is linearizable");
    assert_eq!(error.message(), "etcdserver: request timed out");
}

/// A server on which the two copies of a response of 64 MiB would take all memory.
async fn with_least_memory() -> TestServer {
    let limit = MemoryLimit::from_bytes(MemoryLimit::MIN_BYTES);
    TestServer::with_node(ServerConfig::default(), |node| node.memory_limit(limit)).await
}

/// Writes a value of 1 MiB and reads it `times` times in the same transaction.
async fn write_and_read(server: &TestServer, times: usize) -> Result<(), Status> {
    let value = vec![7; 1 << 20];
    let mut success =
        vec![op(Op::RequestPut(wire::PutRequest { value: value.into(), ..put("large", "") }))];
    success.extend(vec![op(Op::RequestRange(get("large"))); times]);
    server.kv().await.txn(wire::TxnRequest { success, ..Default::default() }).await.map(drop)
}

/// A transaction whose response is too large is rejected if the size is known in advance. Otherwise
/// the error states that the transaction was applied.
#[tokio::test]
async fn the_error_for_an_oversized_response_reports_whether_the_write_was_applied() {
    let server = with_least_memory().await;
    let error = write_and_read(&server, 100).await.expect_err("response is too large");
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(error.message().contains("is done, in revision 2,"), "{error}");
    assert!(server.client.get("large").await.expect("get").is_some());
    let rejected =
        write_and_read(&server, 100).await.expect_err("response size is known to be too large");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert_eq!(rejected.message(), "etcdserver: request is too large");
    assert_eq!(server.client.revision(), 2, "nothing was written");
    write_and_read(&server, 2).await.expect("response within the size limit");
}

/// The previous values that a delete returns count as reads. If they do not fit in one response,
/// the delete is rejected before it runs.
#[tokio::test]
async fn a_deletion_with_too_large_previous_values_is_rejected() {
    let server = with_least_memory().await;
    for number in 0..65 {
        server.client.put(format!("k{number:02}"), vec![7; 1 << 20]).await.expect("put");
    }
    let revision = server.client.revision();
    let deletion =
        |prev_kv| wire::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv };
    let rejected =
        server.kv().await.delete_range(deletion(true)).await.expect_err("response is too large");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(
        rejected.message().ends_with("delete smaller ranges, one after the other"),
        "{rejected}"
    );
    assert_eq!(server.client.revision(), revision, "nothing was written");
    let done = server.kv().await.delete_range(deletion(false)).await.expect("delete range");
    assert_eq!(done.into_inner().deleted, 65);
}
