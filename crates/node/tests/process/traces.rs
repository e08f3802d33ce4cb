//! Tests of OTLP traces and metrics, with an in-process collector.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};

use axum::Router;
use axum::body::Body;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_proto::v3lockpb::LockRequest;
use balsa_proto::v3lockpb::lock_client::LockClient;
use balsa_raft_net::listener::{Backlog, BacklogEntry, Encryption, Incoming, Listener};
use balsa_raft_net::tls::{Tls, TlsConfig};
use balsa_testkit::ports;
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::traces::{CLIENT_SPAN, Collector, Span, traced};
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT, connect};
use balsa_testkit::wait::until;
use futures_util::stream;
use opentelemetry_proto::tonic::metrics::v1::{Metric, metric, number_data_point};
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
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
            assert_eq!(span.attributes["member"], span.member);
        }
        let attributes = call.attributes.iter().map(|(name, value)| format!("{name}={value}"));
        assert_eq!(
            attributes.filter(|attribute| !attribute.starts_with("member=")).collect::<Vec<_>>(),
            [
                "rpc.grpc.status_code=0",
                "rpc.method=Put",
                "rpc.service=etcdserverpb.KV",
                "rpc.system=grpc"
            ]
        );
        let sync = spans.iter().find(|span| span.name == "sync").expect("a member has synced");
        assert!(sync.attributes.keys().eq(["member", "raft.index", "raft.term"]), "{sync:?}");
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
    let names: BTreeSet<_> =
        collector.trace(4, 4).await.into_iter().map(|span| span.name).collect();
    assert!(names.iter().eq(["admission", "etcdserverpb.KV/Range", "read index", "respond"]));
    let traces = collector.received.borrow().spans.iter().map(|span| span.trace).collect();
    assert_eq!(BTreeSet::from([1, 2, 4]), traces);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_sends_its_last_spans_when_it_stops() {
    let collector = Collector::start(ports::address());
    let flags = collector.flags();
    // No batch becomes due by itself, so only the shutdown can send the spans.
    let env = [("OTEL_BSP_SCHEDULE_DELAY", "3600000".into())];
    let mut cluster = Cluster::unstarted(1, &[&flags[0], &flags[1]], &env);

    // A member waits only a second for the collector, which a busy machine may exceed.
    let stop_after_a_put = async || {
        cluster.start_all().await;
        let mut client = KvClient::new(connect(&cluster.endpoints()[0]).await);
        client.put(traced(put(), 1, true)).await.expect("put");
        cluster.process(0).stop(STEP_TIMEOUT).expect("stop node");
        collector.received.borrow().spans.iter().any(|span| span.name == PUT)
    };
    until("a shutdown that sends the span of a put", stop_after_a_put).await;
}

/// The exporter reads the variable for compression itself, and the log's level must not filter spans.
#[tokio::test(flavor = "multi_thread")]
async fn neither_a_quiet_log_nor_an_unsupported_compression_stops_the_export() {
    let collector = Collector::start(ports::address());
    let flags = collector.flags();
    let env = [("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip".into())];
    let mut cluster = Cluster::unstarted(1, &[&flags[0], &flags[1], "--log-level=error"], &env);
    cluster.start_all().await;
    let mut client = KvClient::new(connect(&cluster.endpoints()[0]).await);
    client.put(traced(put(), 1, true)).await.expect("put");

    assert_eq!(collector.trace(1, 7).await.len(), 7);
    cluster.wait_for_metric(0, "balsa_spans_sent_total", 7.0).await;
    assert_eq!(cluster.metric(0, "balsa_spans_total").await, 7.0);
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
    cluster.wait_for_log(0, &["traces are lost", "refused"]).await;
    cluster.wait_for_log(0, &["metrics are lost", "refused"]).await;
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
async fn an_export_whose_response_never_ends_times_out() {
    let address = ports::address();
    let endless = async || Body::from_stream(stream::pending::<std::io::Result<Vec<u8>>>());
    let server = Server::builder().add_routes(Router::new().fallback(endless).into());
    let _server = AbortOnDropHandle::new(tokio::spawn(server.serve(address)));
    let flags = Collector::flags_for(address);
    let push = format!("--otlp-metrics-address={address}");
    let env = [("OTEL_EXPORTER_OTLP_TIMEOUT", "200".into())];
    let mut cluster = Cluster::unstarted(1, &[&flags[0], &flags[1], &push], &env);
    cluster.start_all().await;
    let mut client = KvClient::new(connect(&cluster.endpoints()[0]).await);
    client.put(traced(put(), 1, true)).await.expect("put");
    cluster.wait_for_log(0, &["traces are lost", "timed out"]).await;
    cluster.wait_for_log(0, &["metrics are lost", "timed out"]).await;
}

/// No flag is set. At first the node trusts another CA than that of the collector.
#[tokio::test(flavor = "multi_thread")]
async fn the_standard_variables_export_both_signals_over_mutual_tls() {
    let directory = tempfile::tempdir().expect("create a directory");
    let file = |name: &str| directory.path().join(name);
    let ca = Ca::new(directory.path(), "ca");
    ca.issue("collector", &["127.0.0.1"]);
    ca.issue("member", &[]);
    Ca::new(directory.path(), "trusted");

    let address = ports::address();
    let collector = Collector::start(address);
    let config = TlsConfig::mutual(file("collector.pem"), file("collector.key"), file("ca.pem"));
    let proxy = start_tls_proxy(config, address);

    let env: [(&str, OsString); 11] = [
        ("OTEL_TRACES_EXPORTER", "otlp".into()),
        ("OTEL_TRACES_SAMPLER", "always_on".into()),
        ("OTEL_METRICS_EXPORTER", "otlp".into()),
        ("OTEL_METRIC_EXPORT_INTERVAL", "1000".into()),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=pod".into()),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", format!("https://{proxy}").into()),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", file("trusted.pem").into()),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", file("member.pem").into()),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", file("member.key").into()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20common".into()),
        ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "authorization=Bearer%20traces".into()),
    ];
    let mut cluster = Cluster::unstarted(1, &[], &env);
    cluster.start_all().await;
    cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put");
    cluster.wait_for_log(0, &["traces are lost"]).await;
    cluster.wait_for_log(0, &["metrics are lost"]).await;
    assert!(collector.received.borrow().authorizations.is_empty(), "the collector was trusted");

    ca.write("trusted.pem", ca.pem());
    cluster.wait_for_log(0, &["export of metrics recovered"]).await;
    until("the span of a put", async || {
        cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put");
        collector.received.borrow().spans.iter().any(|span| span.name == PUT)
    })
    .await;

    let received = collector.received.borrow();
    assert_eq!((&*received.spans[0].member, &*received.metrics[0].0), ("pod", "pod"));
    assert!(received.authorizations.iter().eq(["Bearer common", "Bearer traces"]));
}

/// Terminates TLS in front of `target` until the test ends, and returns the proxy's address.
fn start_tls_proxy(config: TlsConfig, target: SocketAddr) -> SocketAddr {
    let address = ports::address();
    let tls = Tls::load(config).expect("load the certificates");
    let listener = Listener::from(TcpListener::bind(address).expect("bind"));
    let listener = listener.with_tls(Some(&tls), Encryption::Required).expect("enable TLS");

    let forward = move |incoming: Incoming, entry: BacklogEntry| async move {
        if let Some(Some(mut client)) = entry.wait_for(incoming.handshake(|_| true)).await
            && let Ok(mut server) = TcpStream::connect(target).await
        {
            let _ = copy_bidirectional(&mut client, &mut server).await;
        }
    };
    let backlog = Backlog::new("member", 8);
    let stop = CancellationToken::new();
    listener
        .serve(&Handle::current(), &TaskTracker::new(), &stop, &backlog, forward)
        .expect("serve");
    address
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
