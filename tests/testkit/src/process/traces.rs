//! An in-process collector of OTLP traces and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use opentelemetry_proto::tonic::collector::metrics::v1 as metrics;
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_server::{
    MetricsService, MetricsServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1 as trace;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::resource::v1::Resource;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::STEP_TIMEOUT;

/// The client's span, which must be the parent of the node's span.
pub const CLIENT_SPAN: u64 = 0xc1;

/// A request with a W3C Trace Context header.
pub fn traced<T>(message: T, trace: u128, is_sampled: bool) -> Request<T> {
    let mut request = Request::new(message);
    let header = format!("00-{trace:032x}-{CLIENT_SPAN:016x}-0{}", u8::from(is_sampled));
    request.metadata_mut().insert("traceparent", header.parse().expect("parse metadata value"));
    request
}

/// A span that a member has sent.
#[derive(Clone, Debug)]
pub struct Span {
    /// The name of the member.
    pub member: String,
    /// The name of the call or step.
    pub name: String,
    /// The id of its trace.
    pub trace: u128,
    /// Its id.
    pub id: u64,
    /// The id of its parent span.
    pub parent: u64,
    /// Its start, in Unix nanoseconds.
    pub start: u64,
    /// Its end, in Unix nanoseconds.
    pub end: u64,
    /// Its attributes whose value is a text or an integer.
    pub attributes: BTreeMap<String, String>,
}

/// All that a collector has received.
#[derive(Default)]
pub struct Received {
    /// In the order of arrival.
    pub spans: Vec<Span>,
    /// Each with the name of its member.
    pub metrics: Vec<(String, Metric)>,
    /// The distinct values of the header `authorization`.
    pub authorizations: BTreeSet<String>,
}

/// Receives OTLP over gRPC until it is dropped.
pub struct Collector {
    address: SocketAddr,
    /// What has arrived so far.
    pub received: watch::Sender<Received>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
}

impl Collector {
    /// Starts listening at this address.
    pub fn start(address: SocketAddr) -> Collector {
        let received = watch::Sender::default();
        let server = Server::builder()
            .add_service(TraceServiceServer::new(Receiver(received.clone())))
            .add_service(MetricsServiceServer::new(Receiver(received.clone())))
            .serve(address);
        Collector { address, received, server: tokio::spawn(server) }
    }

    /// The flags with which a node sends its traces here.
    pub fn flags(&self) -> [String; 2] {
        Collector::flags_for(self.address)
    }

    /// The same flags, for any address.
    pub fn flags_for(address: SocketAddr) -> [String; 2] {
        let address = format!("--distributed-tracing-address={address}");
        ["--enable-distributed-tracing".to_owned(), address]
    }

    /// Waits for a condition on what has arrived.
    pub async fn until(&self, what: &str, is_true: impl FnMut(&Received) -> bool) {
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
    pub async fn trace(&self, trace: u128, count: usize) -> Vec<Span> {
        let of = |received: &Received| -> Vec<Span> {
            received.spans.iter().filter(|span| span.trace == trace).cloned().collect()
        };
        self.until("a whole trace", |received| of(received).len() >= count).await;
        of(&self.received.borrow())
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.server.abort();
    }
}

struct Receiver(watch::Sender<Received>);

impl Receiver {
    fn record_authorization<T>(&self, request: &Request<T>) {
        let value = request.metadata().get("authorization");
        let value = value.map(|value| value.to_str().expect("the header is text").to_owned());
        self.0.send_modify(|received| received.authorizations.extend(value));
    }
}

#[tonic::async_trait]
impl TraceService for Receiver {
    async fn export(
        &self,
        request: Request<trace::ExportTraceServiceRequest>,
    ) -> Result<Response<trace::ExportTraceServiceResponse>, Status> {
        self.record_authorization(&request);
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
                attributes: span.attributes.into_iter().filter_map(attribute).collect(),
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
        self.record_authorization(&request);
        for of_member in request.into_inner().resource_metrics {
            let member = member(of_member.resource);
            let metrics = of_member.scope_metrics.into_iter().flat_map(|scope| scope.metrics);
            let metrics = metrics.map(|metric| (member.clone(), metric));
            self.0.send_modify(|received| received.metrics.extend(metrics));
        }
        Ok(Response::new(Default::default()))
    }
}

fn attribute(attribute: KeyValue) -> Option<(String, String)> {
    match attribute.value?.value? {
        Value::StringValue(text) => Some((attribute.key, text)),
        Value::IntValue(number) => Some((attribute.key, number.to_string())),
        _ => None,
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
