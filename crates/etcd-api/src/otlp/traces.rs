//! Tracing of client calls.
//!
//! As in etcd, a sampled call has one span named after its method. Balsa adds child spans to it:
//!
//! - `admission` lasts until the call first sends a request to this node's Raft replica.
//! - The Raft replicas of all members add a span for each [step](Span) of processing that request.
//! - `respond` begins when the call's last request to the Raft replica has completed.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use balsa_panics::{Scope, catch};
use balsa_raft_net::TraceContext;
use balsa_raft_runtime::{Span, Trace};
use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt as _, TraceFlags,
    TraceState, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_proto::transform::trace::tonic::group_spans_by_resource_and_scope;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracer, SdkTracerProvider, SpanData,
    SpanExporter,
};
use tokio::runtime::Handle;
use tonic::Code;

use super::{Collector, Exporter};

/// How many spans may be queued for the collector by default. Further spans are dropped.
const QUEUE_SPANS: usize = 16_384;
/// How long spans are batched by default before they are sent.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long shutdown waits for the last spans to be sent.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Samples calls, and sends their spans to a collector. Pass it to
/// [`Metrics::with_traces`](crate::Metrics::with_traces).
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    propagator: TraceContextPropagator,
    ended: AtomicU64,
    sent: Arc<AtomicU64>,
}

impl Traces {
    /// Starts tracing. The connection to the collector runs on the current tokio runtime.
    ///
    /// A call with a `traceparent` header follows that header's sampling decision. Other calls are
    /// sampled at a rate of `per_million` per million calls. If `per_million` is `None`,
    /// `OTEL_TRACES_SAMPLER` decides for all calls.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn start(collector: &Collector, per_million: Option<u32>) -> Arc<Traces> {
        let sent = Arc::default();
        let exporter = BatchExporter {
            exporter: Arc::new(Exporter::new("traces", collector)),
            resource: ResourceAttributesWithSchema::default(),
            runtime: Handle::current(),
            sent: Arc::clone(&sent),
        };

        // The builder reads these environment variables itself, so apply Balsa's defaults only if
        // they are unset.
        let is_unset = |name| env::var_os(name).is_none_or(|value| value.is_empty());
        let mut batches = BatchConfigBuilder::default();
        if is_unset("OTEL_BSP_MAX_QUEUE_SIZE") {
            batches = batches.with_max_queue_size(QUEUE_SPANS);
        }
        if is_unset("OTEL_BSP_SCHEDULE_DELAY") {
            batches = batches.with_scheduled_delay(SEND_INTERVAL);
        }
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches.build());

        let mut provider = SdkTracerProvider::builder()
            .with_span_processor(processor.build())
            .with_resource(collector.resource());
        if let Some(per_million) = per_million {
            let share = Sampler::TraceIdRatioBased(f64::from(per_million) / 1e6);
            provider = provider.with_sampler(Sampler::ParentBased(Box::new(share)));
        }
        let provider = provider.build();

        tracing::info!(address = %collector.url(), per_million, "distributed tracing enabled");
        let tracer = provider.tracer("balsa");
        let propagator = TraceContextPropagator::new();
        Arc::new(Traces { provider, tracer, propagator, ended: AtomicU64::new(0), sent })
    }

    /// Flushes queued spans, for up to a second. Later spans are dropped.
    pub async fn shutdown(&self) {
        let provider = self.provider.clone();
        let shutdown = move || provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(shutdown).await {
            tracing::warn!(%error, "failed to flush the last traces");
        }
    }

    /// How many spans have ended, and how many of them the collector has accepted.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.ended.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed))
    }

    /// Starts the span of a call to `path`, if the call is sampled.
    pub(crate) fn start_call(
        self: &Arc<Self>,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<CallSpan> {
        let parent =
            self.propagator.extract_with_context(&Context::new(), &HeaderExtractor(headers));

        let builder = SpanBuilder::from_name("").with_kind(SpanKind::Server);
        let start = SystemTime::now();
        let mut span = builder.with_start_time(start).start_with_context(&self.tracer, &parent);

        if !span.span_context().is_sampled() {
            return None;
        }

        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or_default();
        span.update_name(name.to_owned());
        span.set_attributes([
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", service.to_owned()),
            KeyValue::new("rpc.method", method.to_owned()),
        ]);

        let context = TraceContext {
            trace_id: u128::from_be_bytes(span.span_context().trace_id().to_bytes()),
            span_id: u64::from_be_bytes(span.span_context().span_id().to_bytes()),
        };
        Some(CallSpan {
            traces: Arc::clone(self),
            span,
            context,
            start,
            trace: Trace::new(context),
        })
    }

    /// Queues a span for the collector.
    pub(crate) fn record(&self, span: &Span) {
        let TraceContext { trace_id, span_id } = span.parent;

        let flags = TraceFlags::SAMPLED;
        let state = TraceState::NONE;
        let parent = SpanContext::new(trace_id.into(), span_id.into(), flags, false, state);
        let parent = Context::new().with_remote_span_context(parent);

        let mut builder = SpanBuilder::from_name(span.name).with_start_time(span.start);
        if let Some(entry) = span.entry {
            builder = builder.with_attributes([
                KeyValue::new("raft.term", entry.term.0.cast_signed()),
                KeyValue::new("raft.index", entry.index.0.cast_signed()),
            ]);
        }

        self.ended.fetch_add(1, Ordering::Relaxed);
        let mut started = builder.start_with_context(&self.tracer, &parent);
        if let Some(error) = span.error {
            started.set_status(Status::error(error.to_string()));
        }
        started.end_with_timestamp(span.end);
    }
}

/// The span of a call in progress.
pub(crate) struct CallSpan {
    traces: Arc<Traces>,
    span: opentelemetry_sdk::trace::Span,
    context: TraceContext,
    start: SystemTime,
    /// The trace of the call. The call must make its requests to the Raft replica within this
    /// trace.
    pub trace: Arc<Trace>,
}

impl CallSpan {
    /// Ends the span with the status of the call.
    pub(crate) fn end(mut self, code: Code) {
        let now = SystemTime::now();

        let admission = self.trace.first_request().map(|end| ("admission", self.start, end));
        let response = self.trace.last_response().map(|start| ("respond", start, now));
        for (name, start, end) in admission.into_iter().chain(response) {
            let parent = self.context;
            self.traces.record(&Span { name, parent, start, end, entry: None, error: None });
        }

        self.span.set_attribute(KeyValue::new("rpc.grpc.status_code", code as i64));
        // By OpenTelemetry's conventions, only these codes are server errors.
        if let Code::Unknown
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss = code
        {
            self.span.set_status(Status::error(format!("{code:?}")));
        }

        self.traces.ended.fetch_add(1, Ordering::Relaxed);
        self.span.end_with_timestamp(now);
    }
}

/// Lets OpenTelemetry read the trace context from the headers of a call.
struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    /// Returns a header's value, or `None` if it exceeds 512 bytes.
    ///
    /// Every queued span stores the `tracestate` header, so its size must be limited. The number is
    /// from W3C Trace Context, section 3.3.1.5.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).filter(|value| value.len() <= 512)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// Sends batches of spans to the collector.
///
/// This replaces OpenTelemetry's own exporter. That exporter works only with tonic's channel, which
/// panics on a malformed response.
#[derive(Debug)]
struct BatchExporter {
    exporter: Arc<Exporter>,
    resource: ResourceAttributesWithSchema,
    /// The runtime on which exports run. The span processor's own thread has no tokio timers or
    /// I/O.
    runtime: Handle,
    sent: Arc<AtomicU64>,
}

impl SpanExporter for BatchExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let lost = || OTelSdkError::InternalFailure(format!("{spans} spans are lost"));
        let convert = || group_spans_by_resource_and_scope(batch, &self.resource);
        let resource_spans = catch(Scope::Export, convert).map_err(|_| lost())?;

        let exporter = Arc::clone(&self.exporter);
        let export = self.runtime.spawn(async move {
            let call = |channel, request| async {
                TraceServiceClient::new(channel).export(request).await.map(drop)
            };
            exporter.export(ExportTraceServiceRequest { resource_spans }, call).await
        });

        if !export.await.unwrap_or(false) {
            return Err(lost());
        }
        self.sent.fetch_add(spans, Ordering::Relaxed);
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}
