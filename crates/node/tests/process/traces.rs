//! Tests of OTLP traces and metrics, with an in-process collector.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use futures_util::stream;
use opentelemetry_proto::tonic::collector::metrics::v1 as metrics;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_server::{
    MetricsService, MetricsServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1 as trace;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::metrics::v1::{Metric, metric, number_data_point};
use opentelemetry_proto::tonic::resource::v1::Resource;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use proto::v3lockpb::LockRequest;
use proto::v3lockpb::lock_client::LockClient;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use testkit::process::{Cluster, Link, Load, Network, STEP_TIMEOUT, connect};

/// The client's span, which must be the parent of the node's span.
const CLIENT_SPAN: u64 = 0xc1;
const PUT: &str = "etcdserverpb.KV/Put";

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_one_trace_over_three_members() {
    let collector = Collector::start(free_address());
    let mut cluster = Cluster::start(3, &collector.flags().each_ref().map(String::as_str)).await;
    let leader = cluster.wait_leader().await;
    let name = |node: usize| format!("n{}", node + 1);
    for (trace, node) in [(1, leader), (2, cluster.others(leader)[0])] {
        let mut client = KvClient::new(connect(&cluster.endpoints()[node]).await);
        client.put(traced(put(), trace, true)).await.expect("put");

        let mut expected = BTreeSet::from([(name(leader), "proposal")]);
        expected.extend([PUT, "admission", "answer"].map(|span| (name(node), span)));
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
    // A member flushes its spans on shutdown.
    cluster.process(leader).stop(STEP_TIMEOUT).expect("stop node");
    let names: BTreeSet<_> = collector.trace(4, 4).await.into_iter().map(|it| it.name).collect();
    assert!(names.iter().eq(["admission", "answer", "etcdserverpb.KV/Range", "read index"]));
    let traces = collector.received.borrow().spans.iter().map(|span| span.trace).collect();
    assert_eq!(BTreeSet::from([1, 2, 4]), traces);
}

/// Only steps on the member that the client calls count, and not the span of the whole call. The
/// rest of the latency is spent in the client and between the two, which the member cannot see.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_write_cover_the_latency_of_its_client() {
    let collector = Collector::start(free_address());
    let mut cluster = Cluster::start(3, &collector.flags().each_ref().map(String::as_str)).await;
    let leader = cluster.wait_leader().await;
    let direct = median_coverage(&cluster, leader, &collector, 100).await;
    println!("at the leader, without a network: {direct}");

    let network = Network::between(&mut cluster).await;
    let leader = cluster.wait_leader().await;
    let follower = cluster.others(leader)[0];
    let cases = [("leader", leader, 2), ("follower", follower, 2), ("leader", leader, 10)];
    for (number, (role, node, delay_ms)) in (2..).zip(cases) {
        let link = Link { delay: Duration::from_millis(delay_ms), ..Link::default() };
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            network.set_both(one, other, link);
        }
        let coverage = median_coverage(&cluster, node, &collector, 100 * number).await;
        println!("at the {role}, with {delay_ms} ms between the members: {coverage}");
        assert!(coverage.of_call >= 0.99, "{coverage}");
        // On a busy machine, the client's own part can be a millisecond.
        assert!(coverage.of_client >= 0.9 || delay_ms < 10, "{coverage}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_collector_fails_no_write() {
    let address = free_address();
    let flags = Collector::flags_for(address);
    let more = ["--distributed-tracing-sampling-rate=1000000", "--otlp-metrics-interval=1s"];
    let push = format!("--otlp-metrics-address={address}");
    let flags = [&flags[0], &flags[1], more[0], more[1], &push];
    let mut cluster = Cluster::start(1, &flags).await;
    let load = Load::start("traces", &cluster.endpoints(), 8);
    // More spans than the queue holds.
    load.wait_for_writes(5_000).await;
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
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn an_export_whose_response_never_ends_times_out() {
    let address = free_address();
    let endless = async || Body::from_stream(stream::pending::<std::io::Result<Vec<u8>>>());
    let server = Server::builder().add_routes(Router::new().fallback(endless).into());
    let _server = AbortOnDropHandle::new(tokio::spawn(server.serve(address)));
    let (flags, push) =
        (Collector::flags_for(address), format!("--otlp-metrics-address={address}"));
    let mut cluster = Cluster::start(1, &[&flags[0], &flags[1], &push]).await;
    let mut client = KvClient::new(connect(&cluster.endpoints()[0]).await);
    client.put(traced(put(), 1, true)).await.expect("put");
    cluster.wait_for_log(0, &["traces are lost", "timed out"]).await;
    cluster.wait_for_log(0, &["metrics are lost", "timed out"]).await;
}

/// A spawned task writes the key of a lock. That task must continue the trace of the call.
#[tokio::test(flavor = "multi_thread")]
async fn the_trace_of_a_lock_has_the_steps_of_its_write() {
    let collector = Collector::start(free_address());
    let cluster = Cluster::start(1, &collector.flags().each_ref().map(String::as_str)).await;
    let mut client = LockClient::new(connect(&cluster.endpoints()[0]).await);
    let lock = LockRequest { name: "lock".into(), lease: 0 };
    client.lock(traced(lock, 1, true)).await.expect("acquire lock");
    let is_apply = |span: &Span| span.trace == 1 && span.name == "apply";
    collector.until("the span `apply`", |received| received.spans.iter().any(is_apply)).await;
}

/// How much of a write's time is in the spans of its steps.
struct Coverage {
    latency: Duration,
    /// As a fraction of the client's latency.
    of_client: f64,
    /// As a fraction of the call's span.
    of_call: f64,
}

impl std::fmt::Display for Coverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (latency, client, call) = (self.latency, 100.0 * self.of_client, 100.0 * self.of_call);
        write!(f, "{client:.1} % of the client's {latency:.2?}, {call:.1} % of the call's span")
    }
}

async fn median_coverage(
    cluster: &Cluster,
    node: usize,
    collector: &Collector,
    first_trace: u128,
) -> Coverage {
    let mut client = KvClient::new(connect(&cluster.endpoints()[node]).await);
    let mut calls = Vec::new();
    for trace in first_trace..first_trace + 51 {
        let start = now();
        client.put(traced(put(), trace, true)).await.expect("put");
        calls.push((trace, start, now()));
    }
    let mut coverages = Vec::new();
    for (trace, start, end) in calls {
        // A follower has `forward` instead of the leader's `proposal`.
        let own = |span: &&Span| span.trace == trace && span.member == format!("n{}", node + 1);
        let is_complete = |received: &Received| received.spans.iter().filter(own).count() >= 7;
        collector.until("the spans of the called member", is_complete).await;
        let mut spans: Vec<_> =
            collector.received.borrow().spans.iter().filter(own).cloned().collect();
        let call = spans.iter().position(|span| span.name == PUT).expect("the call has a span");
        let call = spans.remove(call);
        spans.sort_by_key(|span| span.start);
        let (mut covered, mut reached) = (0, start);
        for span in spans {
            covered += span.end.min(end).saturating_sub(span.start.max(reached));
            reached = reached.max(span.end);
        }
        coverages.push(Coverage {
            latency: Duration::from_nanos(end - start),
            of_client: covered as f64 / (end - start) as f64,
            of_call: covered as f64 / (call.end - call.start) as f64,
        });
    }
    coverages.sort_by(|one, other| one.of_client.total_cmp(&other.of_client));
    coverages.swap_remove(coverages.len() / 2)
}

fn put() -> PutRequest {
    PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() }
}

/// A request with a W3C Trace Context header.
fn traced<T>(message: T, trace: u128, is_sampled: bool) -> Request<T> {
    let mut request = Request::new(message);
    let header = format!("00-{trace:032x}-{CLIENT_SPAN:016x}-0{}", u8::from(is_sampled));
    request.metadata_mut().insert("traceparent", header.parse().expect("parse metadata value"));
    request
}

/// The current time in Unix nanoseconds.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is after the epoch").as_nanos()
        as u64
}

fn free_address() -> SocketAddr {
    (testkit::process::loopback(), 4317).into()
}

#[derive(Clone, Debug)]
struct Span {
    member: String,
    name: String,
    trace: u128,
    id: u64,
    parent: u64,
    start: u64,
    end: u64,
}

#[derive(Default)]
struct Received {
    spans: Vec<Span>,
    /// Each with the name of its member.
    metrics: Vec<(String, Metric)>,
}

/// Receives OTLP over gRPC until it is dropped.
struct Collector {
    address: SocketAddr,
    received: watch::Sender<Received>,
    _server: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl Collector {
    fn start(address: SocketAddr) -> Collector {
        let received = watch::Sender::default();
        let server = Server::builder()
            .add_service(TraceServiceServer::new(Receiver(received.clone())))
            .add_service(MetricsServiceServer::new(Receiver(received.clone())))
            .serve(address);
        Collector { address, received, _server: AbortOnDropHandle::new(tokio::spawn(server)) }
    }

    fn flags(&self) -> [String; 2] {
        Collector::flags_for(self.address)
    }

    fn flags_for(address: SocketAddr) -> [String; 2] {
        let address = format!("--distributed-tracing-address={address}");
        ["--enable-distributed-tracing".to_owned(), address]
    }

    async fn until(&self, what: &str, is_true: impl FnMut(&Received) -> bool) {
        let mut received = self.received.subscribe();
        let is_in_time =
            tokio::time::timeout(STEP_TIMEOUT, received.wait_for(is_true)).await.is_ok();
        assert!(
            is_in_time,
            "timed out waiting for {what}; spans: {:#?}",
            self.received.borrow().spans
        );
    }

    /// Waits until a trace has this many spans, and returns them.
    async fn trace(&self, trace: u128, count: usize) -> Vec<Span> {
        let of = |received: &Received| -> Vec<Span> {
            received.spans.iter().filter(|span| span.trace == trace).cloned().collect()
        };
        self.until("a whole trace", |received| of(received).len() >= count).await;
        of(&self.received.borrow())
    }
}

struct Receiver(watch::Sender<Received>);

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<trace::ExportTraceServiceRequest>,
    ) -> Result<Response<trace::ExportTraceServiceResponse>, Status> {
        let id = |bytes: Vec<u8>| bytes.try_into().map_or(0, u64::from_be_bytes);
        for of_member in request.into_inner().resource_spans {
            let member = member(of_member.resource);
            let spans = of_member.scope_spans.into_iter().flat_map(|scope| scope.spans);
            let spans = spans.map(|span| Span {
                member: member.clone(),
                name: span.name,
                trace: span.trace_id.try_into().map_or(0, u128::from_be_bytes),
                id: id(span.span_id),
                parent: id(span.parent_span_id),
                start: span.start_time_unix_nano,
                end: span.end_time_unix_nano,
            });
            self.0.send_modify(|received| received.spans.extend(spans));
        }
        Ok(Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl MetricsService for Receiver {
    async fn export(
        &self,
        request: Request<metrics::ExportMetricsServiceRequest>,
    ) -> Result<Response<metrics::ExportMetricsServiceResponse>, Status> {
        for of_member in request.into_inner().resource_metrics {
            let member = member(of_member.resource);
            let metrics = of_member.scope_metrics.into_iter().flat_map(|scope| scope.metrics);
            let metrics = metrics.map(|metric| (member.clone(), metric));
            self.0.send_modify(|received| received.metrics.extend(metrics));
        }
        Ok(Response::new(Default::default()))
    }
}

/// The name of the member that sent the data.
fn member(resource: Option<Resource>) -> String {
    let mut attributes = resource.unwrap_or_default().attributes.into_iter();
    let instance = attributes.find(|attribute| attribute.key == "service.instance.id");
    match instance.and_then(|attribute| attribute.value?.value) {
        Some(Value::StringValue(name)) => name,
        other => format!("{other:?}"),
    }
}
