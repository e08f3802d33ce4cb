//! The server's own export of spans, with `tracing-opentelemetry` and `opentelemetry-otlp`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{env, io};

use balsa_raft_runtime::OwnedRuntime;
use balsa_raft_runtime::telemetry::STEP_TARGET;
use opentelemetry::Context;
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_otlp::{WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, IdGenerator as _, RandomIdGenerator, Sampler,
    SdkTracerProvider, Span, SpanData, SpanExporter, SpanProcessor,
};
use tokio::runtime::Builder;
use tracing::{Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::registry::LookupSpan;

use super::relay::Relay;
use super::{Collector, Exporter};
use crate::metrics::CALL_TARGET;

/// How many spans may be queued for the collector by default. Further spans are dropped.
const QUEUE_SPANS: usize = 16_384;
/// How long spans are batched by default before they are sent.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long shutdown waits for the last spans to be sent.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Samples calls, and sends their spans to a collector.
///
/// Add its [layer](Traces::layer) to the global subscriber, and pass it to
/// [`Metrics::with_traces`](crate::Metrics::with_traces). A program that has its own
/// `tracing-opentelemetry` layer needs none of this.
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    per_million: Option<u32>,
    ended: Arc<AtomicU64>,
    sent: Arc<AtomicU64>,
}

impl Traces {
    /// Starts the threads that send the spans.
    ///
    /// A call with a `traceparent` header follows that header's sampling decision. Other calls are
    /// sampled at a rate of `per_million` per million calls. If `per_million` is `None`,
    /// `OTEL_TRACES_SAMPLER` decides for all calls.
    ///
    /// # Errors
    ///
    /// If a thread cannot be started.
    pub fn start(collector: &Collector, per_million: Option<u32>) -> io::Result<Arc<Traces>> {
        let mut runtime = Builder::new_multi_thread();
        runtime.thread_name("balsa-traces").worker_threads(1).enable_all();
        let sent = Arc::default();
        let exporter = BatchExporter {
            exporter: Arc::new(Exporter::new("traces", collector)),
            runtime: OwnedRuntime::new(runtime.build()?),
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

        let ended = Arc::default();
        let mut provider = SdkTracerProvider::builder()
            .with_span_processor(CountingProcessor(processor.build(), Arc::clone(&ended)))
            // Log events may contain keys and user names, which must stay out of traces.
            .with_max_events_per_span(0);
        if per_million.is_some() {
            // `Traces::may_sample` has decided already.
            provider = provider.with_sampler(Sampler::AlwaysOn);
        }
        Ok(Arc::new(Traces { provider: provider.build(), per_million, ended, sent }))
    }

    /// The layer that passes spans to the collector. The subscriber must enable the spans that
    /// [`Traces::exports`] names.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer("balsa"))
            .with_location(false)
            .with_target(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
            .with_error_events_to_status(false)
            .with_error_records_to_exceptions(false)
    }

    /// Whether this is the span of a call, or of one of its steps. Their level is `info`.
    pub fn exports(span: &Metadata<'_>) -> bool {
        span.is_span() && [CALL_TARGET, STEP_TARGET].contains(&span.target())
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

    /// Whether a call with this parent gets a span. This is decided here and not by a sampler, so
    /// that the other calls do not pay for a span that is thrown away.
    pub(crate) fn may_sample(&self, parent: &Context) -> bool {
        let Some(per_million) = self.per_million else { return true };
        if parent.has_active_span() {
            return parent.span().span_context().is_sampled();
        }
        let random = u64::from_be_bytes(RandomIdGenerator::default().new_span_id().to_bytes());
        random % 1_000_000 < u64::from(per_million)
    }
}

/// Counts the spans that are offered to the queue, including those that it drops.
#[derive(Debug)]
struct CountingProcessor(BatchSpanProcessor, Arc<AtomicU64>);

impl SpanProcessor for CountingProcessor {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.0.shutdown_with_timeout(timeout)
    }
}

/// Runs OpenTelemetry's exporter on the channel of an [`Exporter`].
#[derive(Debug)]
struct BatchExporter {
    exporter: Arc<Exporter>,
    /// The runtime on which exports run. The span processor's own thread has no tokio timers or
    /// I/O.
    runtime: OwnedRuntime,
    sent: Arc<AtomicU64>,
}

impl SpanExporter for BatchExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let exporter = Arc::clone(&self.exporter);
        let export = self.runtime.handle().spawn(async move {
            let collector = &exporter.collector;
            let send = |channel| async move {
                let relay = Relay::new(channel);
                let mut otlp = opentelemetry_otlp::SpanExporter::builder()
                    .with_tonic()
                    .with_channel(relay.channel())
                    .with_metadata(collector.metadata())
                    .with_timeout(collector.timeout)
                    .build()
                    .map_err(|error| error.to_string())?;
                otlp.set_resource(&collector.resource());
                let result = otlp.export(batch).await;
                result.map_err(|error| relay.failure().unwrap_or_else(|| error.to_string()))
            };
            exporter.export(send).await
        });

        if !export.await.unwrap_or(false) {
            return Err(OTelSdkError::InternalFailure(format!("{spans} spans are lost")));
        }
        self.sent.fetch_add(spans, Ordering::Relaxed);
        Ok(())
    }
}
