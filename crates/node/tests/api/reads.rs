//! Tests of large reads, and of writes with large responses.

use proto::etcdserverpb as wire;
use testkit::wait::until;
use tonic::{Code, Status};
use wire::request_op::Request as Op;

use super::support::{TestServer, get, op, put};

/// The number of reads that wait for a leader. It exceeds the concurrency limit for large reads.
const WAITING_READS: usize = 20;

/// A request to read all keys.
fn all() -> wire::RangeRequest {
    wire::RangeRequest { range_end: "\0".into(), ..get("\0") }
}

/// Serializable reads need no leader. They must not queue behind reads that wait for one.
#[tokio::test]
async fn reads_that_wait_for_a_leader_do_not_block_serializable_reads() {
    let served = TestServer::without_leader().await;
    let mut waiting = Vec::new();
    for number in 0..WAITING_READS {
        let mut kv = served.kv().await;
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
    until("all reads to be waiting", async || served.metrics_text().await.contains(&all_open))
        .await;
    let stale = wire::RangeRequest { serializable: true, ..all() };
    served.kv().await.range(stale).await.expect("serializable read without a leader");
    assert!(
        waiting.iter().all(|read| !read.is_finished()),
        "the serializable read waited for the others"
    );
}

/// Writes a value of 1 MiB and reads it `times` times in the same transaction.
async fn write_and_read(served: &TestServer, times: usize) -> Result<(), Status> {
    let value = vec![7; 1 << 20];
    let mut success =
        vec![op(Op::RequestPut(wire::PutRequest { value: value.into(), ..put("large", "") }))];
    success.extend(vec![op(Op::RequestRange(get("large"))); times]);
    served.kv().await.txn(wire::TxnRequest { success, ..Default::default() }).await.map(drop)
}

/// A transaction whose response is too large is rejected if the size is known in advance. Otherwise
/// the error states that the transaction was applied.
#[tokio::test]
async fn the_error_for_an_oversized_response_reports_whether_the_write_was_applied() {
    let served = TestServer::start().await;
    let error = write_and_read(&served, 100).await.expect_err("response is too large");
    assert_eq!(error.code(), Code::ResourceExhausted);
    assert!(error.message().contains("is done, in revision 2,"), "{error}");
    assert!(served.client.get("large").await.expect("get").is_some());
    let rejected =
        write_and_read(&served, 100).await.expect_err("response size is known to be too large");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert_eq!(rejected.message(), "etcdserver: request is too large");
    assert_eq!(served.client.revision(), 2, "nothing was written");
    write_and_read(&served, 2).await.expect("response within the size limit");
}

/// The previous values that a delete returns count as reads. If they do not fit in one response,
/// the delete is rejected before it runs.
#[tokio::test]
async fn a_deletion_with_too_large_previous_values_is_rejected() {
    let served = TestServer::start().await;
    for number in 0..65 {
        served.client.put(format!("k{number:02}"), vec![7; 1 << 20]).await.expect("put");
    }
    let revision = served.client.revision();
    let deletion =
        |prev_kv| wire::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv };
    let rejected =
        served.kv().await.delete_range(deletion(true)).await.expect_err("response is too large");
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(
        rejected.message().ends_with("delete smaller ranges, one after the other"),
        "{rejected}"
    );
    assert_eq!(served.client.revision(), revision, "nothing was written");
    let done = served.kv().await.delete_range(deletion(false)).await.expect("delete range");
    assert_eq!(done.into_inner().deleted, 65);
}
