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
mod exporter;
mod traces;

pub use collector::{Collector, CollectorAddress, ExportHeaders};
pub(super) use exporter::Exporter;
pub(super) use traces::CallSpan;
pub use traces::Traces;
