//! Tests of OTLP traces and metrics, with an in-process collector.

use std::collections::BTreeSet;

use axum::Router;
use axum::body::Body;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_proto::v3lockpb::LockRequest;
use balsa_proto::v3lockpb::lock_client::LockClient;
use balsa_testkit::ports;
use balsa_testkit::process::traces::{CLIENT_SPAN, Collector, Span, traced};
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT, connect};
use futures_util::stream;
use opentelemetry_proto::tonic::metrics::v1::{Metric, metric, number_data_point};
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::transport::Server;

const PUT: &str = "etcdserverpb.KV/Put";

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_one_trace_over_three_members() {
    let collector = Collector::start(ports::address());
    let mut cluster =
        Cluster::start_stable(3, &collector.flags().each_ref().map(String::as_str)).await;
    let leader = cluster.wait_leader().await;
    let name = |node: usize| format!("n{}", node + 1);
    for (trace, node) in [(1, leader), (2, cluster.others(leader)[0])] {
        let mut client = KvClient::new(connect(&cluster.endpoints()[node]).await);
        client.put(traced(put(), trace, true)).await.expect("put");

        let mut expected = BTreeSet::from([(name(leader), "proposal")]);
        expected.extend([PUT, "admission", "respond"].map(|span| (name(node), span)));
        expected.extend((node != leader).then(|| (name(node), "forward")));
        for member in 0..3 {
            expected.extend(["sync", "commit", "apply"].map(|span| (name(member), span)));
        }
        let spans = collector.trace(trace, expected.len()).await;
        let found = spans.iter().map(|span| (span.member.clone(), span.name.as_str()));
        assert_eq!(
            (found.collect::<BTreeSet<_>>(), spans.len()),
            (expected.clone(), expected.len())
        );
        let call = spans.iter().find(|span| span.name == PUT).expect("the call has a span");
        for span in &spans {
            let parent = if span.name == PUT { CLIENT_SPAN } else { call.id };
            assert!(span.parent == parent && span.start <= span.end, "{span:?}");
        }
    }

    // Unsampled calls have no spans, and a read has different ones.
    let mut client = KvClient::new(connect(&cluster.endpoints()[leader]).await);
    client.put(traced(put(), 3, false)).await.expect("put");
    client.put(put()).await.expect("put");
    let mut invalid = Request::new(put());
    invalid
        .metadata_mut()
        .insert("traceparent", "00-nonsense".parse().expect("parse metadata value"));
    client.put(invalid).await.expect("an invalid header is ignored");
    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    client.range(traced(get, 4, true)).await.expect("range read");
    let names: BTreeSet<_> = collector.trace(4, 4).await.into_iter().map(|it| it.name).collect();
    assert!(names.iter().eq(["admission", "etcdserverpb.KV/Range", "read index", "respond"]));
    let traces = collector.received.borrow().spans.iter().map(|span| span.trace).collect();
    assert_eq!(BTreeSet::from([1, 2, 4]), traces);

    // A member flushes its spans on shutdown, unless the collector takes too long.
    client.put(traced(put(), 5, true)).await.expect("put");
    cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
    let is_last_call = |span: &Span| span.trace == 5 && span.name == PUT;
    let has_arrived = collector.received.borrow().spans.iter().any(is_last_call);
    assert!(has_arrived || cluster.log(leader).contains("failed to flush the last traces"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_collector_fails_no_write() {
    write_without_a_collector(20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes more spans than the queue holds; run by `make test-long`"]
async fn a_full_queue_of_spans_fails_no_write() {
    write_without_a_collector(5_000).await;
}

async fn write_without_a_collector(writes: usize) {
    let address = ports::address();
    let flags = Collector::flags_for(address);
    let more = ["--distributed-tracing-sampling-rate=1000000", "--otlp-metrics-interval=1s"];
    let push = format!("--otlp-metrics-address={address}");
    let flags = [&flags[0], &flags[1], more[0], more[1], &push];
    let mut cluster = Cluster::start(1, &flags).await;
    let load = Load::start("traces", &cluster.endpoints(), 8).paced();
    load.wait_for_writes(writes).await;
    cluster.wait_for_log(0, &["traces are lost"]).await;
    cluster.wait_for_log(0, &["metrics are lost"]).await;
    assert_eq!(cluster.metric(0, "balsa_spans_sent_total").await, 0.0);
    assert_eq!(load.failed(), 0);
    load.stop().await;

    let collector = Collector::start(address);
    cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put");
    cluster.wait_for_log(0, &["export of traces recovered"]).await;
    assert_eq!(cluster.log(0).matches("traces are lost").count(), 1);
    let name = "etcd_debugging_mvcc_current_revision";
    let revision = number_data_point::Value::AsDouble(cluster.metric(0, name).await);
    let is_current = |(member, metric): &(String, Metric)| {
        let Some(metric::Data::Gauge(gauge)) = &metric.data else { return false };
        member == "n1" && metric.name == name && gauge.data_points[0].value == Some(revision)
    };
    collector.until("the revision", |received| received.metrics.iter().any(is_current)).await;
}

/// The collector sends its response headers, but no body. The export must time out.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits 15 s for the timeout; run by `make test-long`"]
async fn an_export_whose_response_never_ends_times_out() {
    let address = ports::address();
    let endless = async || Body::from_stream(stream::pending::<std::io::Result<Vec<u8>>>());
    let server = Server::builder().add_routes(Router::new().fallback(endless).into());
    let _server = AbortOnDropHandle::new(tokio::spawn(server.serve(address)));
    let flags = Collector::flags_for(address);
    let push = format!("--otlp-metrics-address={address}");
    let mut cluster = Cluster::start(1, &[&flags[0], &flags[1], &push]).await;
    let mut client = KvClient::new(connect(&cluster.endpoints()[0]).await);
    client.put(traced(put(), 1, true)).await.expect("put");
    cluster.wait_for_log(0, &["traces are lost", "timed out"]).await;
    cluster.wait_for_log(0, &["metrics are lost", "timed out"]).await;
}

/// A spawned task writes the key of a lock. That task must continue the trace of the call.
#[tokio::test(flavor = "multi_thread")]
async fn the_trace_of_a_lock_has_the_steps_of_its_write() {
    let collector = Collector::start(ports::address());
    let cluster = Cluster::start(1, &collector.flags().each_ref().map(String::as_str)).await;
    let mut client = LockClient::new(connect(&cluster.endpoints()[0]).await);
    let lock = LockRequest { name: "lock".into(), lease: 0 };
    client.lock(traced(lock, 1, true)).await.expect("acquire lock");
    let is_apply = |span: &Span| span.trace == 1 && span.name == "apply";
    collector.until("the span `apply`", |received| received.spans.iter().any(is_apply)).await;
}

fn put() -> PutRequest {
    PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() }
}
