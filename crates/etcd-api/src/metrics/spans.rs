//! The `tracing` span of a call, whether it has come over gRPC or through the JSON gateway.
//!
//! As in etcd, the span is exported under the name of its method, and its parent is the span in the
//! call's `traceparent` header. The replicas of all members add a child span for each step.

use balsa_raft_runtime::telemetry::CallPhases;
use http::HeaderMap;
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::Status;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tonic::Code;
use tracing::field::Empty;
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use super::Metrics;

/// The `tracing` target of the spans of calls. Their level is `info`.
pub(crate) const CALL_TARGET: &str = "balsa_api";

/// The span of a call in progress.
pub(super) struct CallSpan {
    /// The call must make its requests to the replica inside this span.
    pub span: Span,
    phases: Option<CallPhases>,
}

impl CallSpan {
    /// Starts the span of a call to `path`, unless nobody would receive it.
    pub(super) fn start(metrics: &Metrics, path: &str, headers: &HeaderMap) -> Option<Box<Self>> {
        if !tracing::span_enabled!(target: CALL_TARGET, Level::INFO) {
            return None;
        }
        let parent = TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &HeaderExtractor(headers));
        if metrics.traces.as_ref().is_some_and(|traces| !traces.may_sample(&parent)) {
            return None;
        }

        let name = path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or_default();
        let member = metrics.registry.member().unwrap_or_default();
        let span = tracing::info_span!(
            target: CALL_TARGET,
            parent: None,
            "call",
            otel.name = name,
            otel.kind = "server",
            member,
            rpc.system = "grpc",
            rpc.service = service,
            rpc.method = method,
            rpc.grpc.status_code = Empty,
        );
        let phases = CallPhases::begin(&span, &parent, member);
        Some(Box::new(CallSpan { span, phases }))
    }

    /// Ends the span with the status of the call.
    pub(super) fn end(self, code: Code) {
        // The exported span ends when it is left for the last time.
        let _entered = self.span.enter();
        self.span.record("rpc.grpc.status_code", code as i64);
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

        if let Some(phases) = self.phases {
            phases.end();
        }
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
