//! The `tracing` spans of a node, and their place in an OpenTelemetry trace.
//!
//! ```text
//!   the caller's span ─▶ Trace::current ─▶ the replica's tracer ─▶ a Span for each step
//!                                                 └─ frames ─▶ the tracers of the other members
//! ```
//!
//! A step is not a child of the caller's span in `tracing`'s own tree, because the caller may be in
//! another process. It has the caller's span as its OpenTelemetry parent.

use std::sync::{Arc, Mutex};

use balsa_panics::lock;
use balsa_raft_core::LogId;
use balsa_raft_driver::request::RequestError;
use balsa_raft_net::TraceContext;
use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, Status, TraceContextExt as _, TraceFlags, TraceState};
use tracing::field::Empty;
use tracing::level_filters::LevelFilter;
use tracing::{Instrument as _, Level};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The `tracing` target of the spans for the steps of a request. Their level is `info`.
pub const STEP_TARGET: &str = "balsa_raft";

/// The sampled OpenTelemetry trace in which a caller makes its requests to a replica.
#[derive(Clone, Debug)]
pub struct Trace {
    /// The caller's span.
    pub(crate) context: TraceContext,
    pub(crate) phases: Option<CallPhases>,
}

impl Trace {
    /// The trace of the current `tracing` span. Returns `None` if there is no such span, if the
    /// subscriber has no `tracing-opentelemetry` layer, or if the trace is not sampled.
    #[inline]
    pub fn current() -> Option<Trace> {
        // Without any subscriber, this is much quicker than asking for the current span.
        (LevelFilter::current() != LevelFilter::OFF).then(Trace::of_current_span).flatten()
    }

    fn of_current_span() -> Option<Trace> {
        let span = tracing::Span::current();
        if span.is_disabled() {
            return None;
        }

        // A filter may hide the innermost span from the OpenTelemetry layer. The context of the
        // nearest span that the layer does see is then the current one.
        let context = span.context();
        Trace::of(&if context.has_active_span() { context } else { Context::current() })
    }

    /// Wraps a future so that it inherits the current trace, if there is one. Use this before you
    /// spawn the future as a separate task.
    pub fn continue_in<F: Future>(future: F) -> impl Future<Output = F::Output> {
        future.in_current_span()
    }

    fn of(context: &Context) -> Option<Trace> {
        let span = context.span();
        let ids = span.span_context();
        if !ids.is_sampled() || !span.is_recording() {
            return None;
        }

        let trace_id = u128::from_be_bytes(ids.trace_id().to_bytes());
        let span_id = u64::from_be_bytes(ids.span_id().to_bytes());
        Some(Trace { context: TraceContext { trace_id, span_id }, phases: context.get().cloned() })
    }
}

/// The two steps of a server's call that are spent outside the replica. `admission` lasts until the
/// call's first request to the replica, and `respond` begins when its last request has completed.
#[derive(Clone, Debug)]
pub struct CallPhases(Arc<Mutex<Option<Phases>>>);

#[derive(Debug)]
struct Phases {
    call: TraceContext,
    member: String,
    admission: Option<Span>,
    respond: Option<Span>,
}

impl CallPhases {
    /// Makes `parent` the OpenTelemetry parent of the span `call`, which must not have been entered
    /// yet, and begins the step `admission`. Returns `None` if the call is not traced.
    pub fn begin(call: &tracing::Span, parent: &Context, member: &str) -> Option<CallPhases> {
        let phases = CallPhases(Arc::default());
        call.set_parent(parent.with_value(phases.clone())).ok()?;
        let call = Trace::of(&call.context())?.context;

        let admission = Some(Span::begin());
        *lock(&phases.0) =
            Some(Phases { call, member: member.to_owned(), admission, respond: None });
        Some(phases)
    }

    /// Ends the step `respond`. A call that has made no request to the replica has neither step.
    pub fn end(self) {
        let phases = lock(&self.0).take();
        if let Some(Phases { call, member, respond: Some(respond), .. }) = phases {
            drop(respond.finish("respond", call, &member));
        }
    }

    pub(crate) fn on_request(&self) {
        if let Some(Phases { call, member, admission, .. }) = &mut *lock(&self.0)
            && let Some(admission) = admission.take()
        {
            drop(admission.finish("admission", *call, member));
        }
    }

    pub(crate) fn on_response(&self) {
        if let Some(phases) = &mut *lock(&self.0) {
            phases.respond = Some(Span::begin());
        }
    }
}

/// A step of a traced request that has begun on this member.
///
/// A `tracing` span cannot be backdated, so it must exist from the start of its step. But only the
/// outcome tells which step it was, and whether it took place at all. The span therefore gets its
/// name and its parent at the end, and is not exported if it is dropped before that.
#[derive(Debug)]
pub(crate) struct Span(Option<tracing::Span>);

impl Span {
    /// Whether the subscriber wants the spans of steps.
    pub(crate) fn is_enabled() -> bool {
        tracing::span_enabled!(target: STEP_TARGET, Level::INFO)
    }

    pub(crate) fn begin() -> Span {
        Span(Some(tracing::info_span!(
            target: STEP_TARGET,
            parent: None,
            "step",
            otel.name = Empty,
            member = Empty,
            raft.term = Empty,
            raft.index = Empty,
        )))
    }

    pub(crate) fn with_entry(self, entry: LogId) -> Span {
        if let Some(span) = &self.0 {
            span.record("raft.term", entry.term.0.cast_signed());
            span.record("raft.index", entry.index.0.cast_signed());
        }
        self
    }

    pub(crate) fn with_error(self, error: &RequestError) -> Span {
        if let Some(span) = &self.0 {
            span.set_status(Status::error(error.to_string()));
        }
        self
    }

    /// Names the step, and adds it to the trace of `parent`. It ends when the result is dropped.
    pub(crate) fn finish(
        mut self,
        name: &'static str,
        parent: TraceContext,
        member: &str,
    ) -> tracing::Span {
        let span = self.0.take().expect("only `finish` and `drop` take the span");
        span.record("otel.name", name);
        span.record("member", member);
        // Without an OpenTelemetry layer, there is no trace to join.
        let _ = span.set_parent(parent_context(parent, TraceFlags::SAMPLED));
        span
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(span) = self.0.take() {
            let _ = span.set_parent(Context::new().with_telemetry_suppressed());
        }
    }
}

/// The context for the children of a span of which only the ids are known.
pub(super) fn parent_context(parent: TraceContext, flags: TraceFlags) -> Context {
    let TraceContext { trace_id, span_id } = parent;
    let ids = SpanContext::new(trace_id.into(), span_id.into(), flags, false, TraceState::NONE);
    Context::new().with_remote_span_context(ids)
}
