//! Tests that small but expensive requests are rejected or use limited memory, for example a
//! transaction that reads all keys many times. See [`balsa_kv_statemachine::limits`].

use std::ops::Range;
use std::time::Instant;

use balsa_kv_statemachine::limits::{
    CHANGED_ROW_OVERHEAD, MAX_ALARMS, MAX_REWRITTEN_BYTES, MAX_TOUCHED_BYTES,
};
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    AlarmRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT, peak_memory};
use balsa_testkit::wait::until;
use bytes::Bytes;
use tonic::Code;

use crate::clusters;

/// The size of one value in bytes.
const VALUE_BYTES: usize = 1 << 20;

/// More values than one request may read.
const KEYS: usize = MAX_TOUCHED_BYTES as usize / VALUE_BYTES + 12;

/// How many values one command may rewrite, as a put with `ignore_value` does.
const ALLOWED_REWRITES: usize = MAX_REWRITTEN_BYTES as usize / VALUE_BYTES - 1;

/// Counts of keys with empty values, above and below the per-command limit. Each key is also
/// charged for the bytes of its history.
const SMALL_KEYS: usize = (MAX_TOUCHED_BYTES / CHANGED_ROW_OVERHEAD) as usize;
const ALLOWED_SMALL_KEYS: usize = SMALL_KEYS / 3 * 2;

/// The memory for the store's cache and buffers, in bytes.
const STORE_BYTES: u64 = 768 << 20;

/// A node's memory limit, in bytes. A command's keys are in memory up to three times: as
/// read, as history, and in the write batch.
const MAX_MEMORY_BYTES: u64 = 3 * MAX_TOUCHED_BYTES + STORE_BYTES;

/// The codes for a rejected request, and for one that was executed but whose response is too large.
const REJECTED: Option<Code> = Some(Code::InvalidArgument);
const RESPONSE_TOO_LARGE: Option<Code> = Some(Code::ResourceExhausted);

/// Sends all expensive requests. No node may exceed the memory limit, even during crash recovery.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs gigabytes; run by `make test-long`"]
async fn expensive_small_requests_use_limited_memory() {
    let mut cluster = clusters::start(3, &["--memory-limit=512MiB"]).await;
    let leader = cluster.wait_leader().await;
    let mut connection = cluster.connection(leader);
    for number in 0..KEYS {
        let value = vec![number as u8; VALUE_BYTES].into();
        let put = PutRequest { key: key(number), value, ..PutRequest::default() };
        connection.put(put, CALL_TIMEOUT).await.expect("put");
    }
    println!("filled: {:?}", peaks(&cluster));

    for node in [leader, cluster.others(leader)[0]] {
        let mut connection = cluster.connection(node);
        // A member measures a request against its local state, so it must have caught up.
        let read = RangeRequest { key: key(0), ..RangeRequest::default() };
        connection.range(read, STEP_TIMEOUT).await.expect("linearizable read");
        for (name, txn, expected) in transactions() {
            let start = Instant::now();
            let response = connection.txn(txn, STEP_TIMEOUT).await;
            println!("{name}: {:?}, {:?}", start.elapsed(), peaks(&cluster));
            assert_eq!(response.err().map(|status| status.code()), expected, "{name}");
        }
    }
    raise_alarms(&cluster.endpoints()[leader]).await;
    let small_put = |number| PutRequest { key: small_key(number), ..PutRequest::default() };
    connection.put_all((0..SMALL_KEYS).map(small_put)).await;
    // Ranges with the number of keys that are deleted, or `None` if the deletion is rejected.
    let deletions = [
        (key(0), key(KEYS), Some(KEYS)),
        (small_key(0), small_key(SMALL_KEYS), None),
        (small_key(0), small_key(ALLOWED_SMALL_KEYS), Some(ALLOWED_SMALL_KEYS)),
    ];
    for (from, to, count) in deletions {
        let start = Instant::now();
        let range = DeleteRangeRequest { key: from, range_end: to, prev_kv: false };
        let response = connection.delete_range(range, STEP_TIMEOUT).await;
        println!("{count:?} deleted: {:?}, {:?}", start.elapsed(), peaks(&cluster));
        match response {
            Ok(done) => assert_eq!(Some(done.deleted as usize), count),
            // A call may time out while its entry is being applied, since the members share cores.
            Err(error) if error.message() == "etcdserver: request timed out" => {
                assert_eq!(count, Some(ALLOWED_SMALL_KEYS), "{error}");
            }
            Err(rejection) => assert_eq!((Some(rejection.code()), None), (REJECTED, count)),
        }
    }
    let range_end = small_key(SMALL_KEYS);
    let rest = RangeRequest { key: key(0), range_end, count_only: true, ..Default::default() };
    let rest = until("a count of the remaining keys", async || {
        connection.range(rest.clone(), STEP_TIMEOUT).await.ok()
    })
    .await;
    assert_eq!(rest.count as usize, SMALL_KEYS - ALLOWED_SMALL_KEYS);
    let revision = rest.header.expect("response header").revision;
    assert_bounded(&cluster);

    cluster.kill().expect("kill all nodes");
    cluster.start_all().await;
    let mut hashes = Vec::new();
    for node in 0..cluster.size() {
        let mut connection = cluster.connection(node);
        let read = RangeRequest { key: key(0), ..RangeRequest::default() };
        connection.range(read, STEP_TIMEOUT).await.expect("linearizable read");
        hashes.push(connection.hash_kv(revision, STEP_TIMEOUT).await.expect("hash the store").hash);
    }
    println!("after a restart: {:?}", peaks(&cluster));
    assert_bounded(&cluster);
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

    let mut connection = cluster.connection(leader);
    connection.compact(revision, STEP_TIMEOUT).await.expect("compact");
    println!("compacted: {:?}", peaks(&cluster));
    assert_bounded(&cluster);
}

/// Each node's peak memory so far, in MiB.
fn peaks(cluster: &Cluster) -> Vec<u64> {
    cluster.pids().into_iter().map(|pid| peak_memory(pid) >> 20).collect()
}

fn assert_bounded(cluster: &Cluster) {
    let peaks = peaks(cluster);
    assert!(
        peaks.iter().all(|peak| *peak <= MAX_MEMORY_BYTES >> 20),
        "peak memory in MiB: {peaks:?}"
    );
}

fn key(number: usize) -> Bytes {
    format!("k{number:03}").into()
}

fn small_key(number: usize) -> Bytes {
    format!("s{number:07}").into()
}

/// Expensive transactions of hundreds to thousands of bytes, each with the expected error.
fn transactions() -> Vec<(&'static str, TxnRequest, Option<Code>)> {
    let all = || RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let not_written = put("not written".into(), "x");
    let read_all = vec![Request::RequestRange(all()); 20];
    let keep = |number| {
        let ignore_value = true;
        Request::RequestPut(PutRequest { key: key(number), ignore_value, ..Default::default() })
    };
    let is_there = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Value.into(),
        key: "k".into(),
        range_end: "l".into(),
        target_union: Some(TargetUnion::Value(Default::default())),
    };
    let compared = TxnRequest { compare: vec![is_there; 100], ..TxnRequest::default() };
    let large = Request::RequestPut(PutRequest {
        key: "large".into(),
        value: vec![7; VALUE_BYTES].into(),
        ..Default::default()
    });
    let read_large =
        Request::RequestRange(RangeRequest { key: "large".into(), ..Default::default() });
    let delete_large = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "large".into(),
        ..Default::default()
    });
    vec![
        ("everything read", txn([vec![not_written], read_all].concat()), REJECTED),
        ("values written again", nested(0..KEYS, keep), REJECTED),
        ("everything compared", compared, REJECTED),
        (
            "its own write read",
            txn([vec![large], vec![read_large; 100]].concat()),
            RESPONSE_TOO_LARGE,
        ),
        ("a key deleted", txn(vec![delete_large]), None),
        ("as many values written again as may be", nested(0..ALLOWED_REWRITES, keep), None),
    ]
}

fn put(key: Bytes, value: &'static str) -> Request {
    Request::RequestPut(PutRequest { key, value: value.into(), ..PutRequest::default() })
}

fn txn(steps: Vec<Request>) -> TxnRequest {
    let success = steps.into_iter().map(|step| RequestOp { request: Some(step) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// A transaction with one operation per key. The operations are nested, because a list is limited
/// to 128.
fn nested(keys: Range<usize>, step: impl Fn(usize) -> Request) -> TxnRequest {
    let steps: Vec<Request> = keys.map(step).collect();
    txn(steps.chunks(60).map(|steps| Request::RequestTxn(txn(steps.to_vec()))).collect())
}

/// Raises the maximum number of alarms.
async fn raise_alarms(endpoint: &str) {
    let channel = MaintenanceClient::connect(format!("http://{endpoint}")).await;
    let mut maintenance = channel.expect("connect to node");
    let alarm = |action: AlarmAction, member: usize| AlarmRequest {
        action: action.into(),
        member_id: member as u64,
        // An alarm type without any effect.
        alarm: 7,
    };
    for member in 0..MAX_ALARMS {
        let raised = maintenance.alarm(alarm(AlarmAction::Activate, member)).await;
        raised.expect("raise alarm within the limit");
    }
}
