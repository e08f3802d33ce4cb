//! The span that names the member in a node's log events.
//!
//! Several nodes may log to one subscriber. Each therefore has a span `node` with the field
//! `member`. The node's start runs in that span, and passes it on to the threads that it creates.
//! Each of them enters the span once, so the span adds nothing to the cost of a task.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;

use balsa_raft_net::TraceContext;
use opentelemetry::trace::{TraceContextExt as _, TraceFlags};
use opentelemetry::{Context, ContextGuard};
use tokio::runtime::Builder;
use tracing::span::EnteredSpan;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use super::spans::parent_context;

const TARGET: &str = "balsa";
const NAME: &str = "node";

thread_local! {
    /// Keeps a thread of a tokio runtime inside its node's span.
    static ENTERED: RefCell<Option<MemberGuard>> = const { RefCell::new(None) };
}

/// The span `node`, whose field `member` names the node of the events inside it.
///
/// The span belongs to no OpenTelemetry trace. It lasts as long as the node, so its trace would
/// collect all background work and never end.
#[derive(Clone, Debug)]
pub struct MemberSpan(tracing::Span);

/// Leaves a [`MemberSpan`] when it is dropped.
#[derive(Debug)]
#[must_use = "the span is left when this is dropped"]
pub struct MemberGuard {
    // The fields are dropped in this order, which is the reverse of their creation.
    _no_trace: Option<ContextGuard>,
    _span: EnteredSpan,
}

impl MemberSpan {
    /// Creates the span for the member with this name.
    pub fn new(member: &str) -> MemberSpan {
        // With the highest level, no filter by level keeps an event but drops its span.
        let span = tracing::error_span!(target: TARGET, parent: None, NAME, member);

        // Most samplers follow this parent. For the others, the span is ended at once.
        let unsampled = TraceContext { trace_id: u128::MAX, span_id: u64::MAX };
        if span.set_parent(parent_context(unsampled, TraceFlags::NOT_SAMPLED)).is_ok() {
            span.context().span().end();
        }
        MemberSpan(span)
    }

    /// The current span if it is that of a member, and otherwise a span that does nothing.
    pub fn current() -> MemberSpan {
        let span = tracing::Span::current();
        let is_member =
            span.metadata().is_some_and(|it| (it.target(), it.name()) == (TARGET, NAME));
        MemberSpan(if is_member { span } else { tracing::Span::none() })
    }

    /// Enters the span on this thread. Do not hold the guard across an `await`.
    pub fn enter(&self) -> MemberGuard {
        let span = self.0.clone().entered();
        // With an empty context, the spans inside begin their own traces.
        let no_trace = (!span.is_disabled()).then(|| Context::new().attach());
        MemberGuard { _no_trace: no_trace, _span: span }
    }

    /// Calls a function inside the span.
    pub fn in_scope<T>(&self, run: impl FnOnce() -> T) -> T {
        let _entered = self.enter();
        run()
    }

    /// Runs a future inside the span.
    pub async fn run<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.enter();
            future.as_mut().poll(context)
        })
        .await
    }

    /// Makes all threads of a tokio runtime run inside the span.
    pub fn cover(&self, runtime: &mut Builder) {
        if !self.0.is_disabled() {
            let span = self.clone();
            runtime.on_thread_start(move || ENTERED.set(Some(span.enter())));
            runtime.on_thread_stop(|| ENTERED.set(None));
        }
    }
}
