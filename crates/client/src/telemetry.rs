//! The span and the latency of each call.

use std::time::Instant;

use metrics::IntoF64;

/// Awaits a call in the span `balsa.METHOD`, and records its latency.
macro_rules! observed {
    ($store:expr, $method:literal, $call:expr) => {{
        let span = tracing::info_span!(target: "balsa_client", concat!("balsa.", $method), member = $store.member());
        let started = $crate::telemetry::Elapsed::start();
        let call = $call;
        let outcome = if span.is_disabled() {
            call.await
        } else {
            tracing::Instrument::instrument(call, span).await
        };
        metrics::histogram!("balsa_client_call_duration_seconds", "method" => $method)
            .record(started);
        outcome
    }};
}

pub(crate) use observed;

/// The time since a call began. Without a metrics recorder, nothing converts it, which saves reading
/// the clock a second time.
pub(crate) struct Elapsed(Instant);

impl Elapsed {
    #[inline]
    pub(crate) fn start() -> Elapsed {
        Elapsed(Instant::now())
    }
}

impl IntoF64 for Elapsed {
    fn into_f64(self) -> f64 {
        self.0.elapsed().as_secs_f64()
    }
}

/// The W3C header for the trace of the current span, if there is one.
#[cfg(feature = "opentelemetry")]
pub(crate) fn traceparent() -> Option<http::HeaderValue> {
    use opentelemetry::trace::TraceContextExt as _;
    use tracing_opentelemetry::OpenTelemetrySpanExt as _;

    let span = tracing::Span::current();
    let context = (!span.is_disabled()).then(|| span.context())?;
    let parent = context.span().span_context().clone();
    let flags = u8::from(parent.is_sampled());
    let header = format!("00-{}-{}-{flags:02x}", parent.trace_id(), parent.span_id());
    header.try_into().ok().filter(|_| parent.is_valid())
}
