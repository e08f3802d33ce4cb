//! Exports traces and metrics to an OpenTelemetry collector, using OTLP over gRPC.
//!
//! ```text
//!   a client's call, with `traceparent` ─▶ Traces ◀─ spans of the replica
//!                                            └─ a queue, a thread ─▶ the collector
//!   Metrics ── `metrics::push`, on a timer ────────────────────────▶ the collector
//! ```
//!
//! Nothing blocks on the collector. If it is slow or down, spans and metrics are dropped, and the
//! loss is logged.

mod collector;
mod traces;

use std::sync::atomic::{AtomicBool, Ordering};

use http::Uri;

pub use collector::{Collector, CollectorAddress, ExportHeaders};
pub(super) use traces::CallSpan;
pub use traces::{Traces, TracesError};

/// Logs when exports start to fail, and when they recover.
#[derive(Debug)]
pub struct FailureLog {
    /// `traces` or `metrics`.
    what: &'static str,
    address: Uri,
    is_failing: AtomicBool,
}

impl FailureLog {
    pub fn new(what: &'static str, collector: &Collector) -> FailureLog {
        FailureLog { what, address: collector.url(), is_failing: false.into() }
    }

    /// Records the outcome of an export.
    pub fn record(&self, error: Option<String>) {
        let FailureLog { what, address, is_failing } = self;
        match (is_failing.swap(error.is_some(), Ordering::Relaxed), error) {
            (false, Some(error)) => {
                tracing::warn!(%address, error, "{what} are lost: export to the collector failed");
            }
            (true, None) => tracing::info!(%address, "export of {what} recovered"),
            _ => {}
        }
    }
}
