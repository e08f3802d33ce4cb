//! Exports traces and metrics to an OpenTelemetry collector, using OTLP over gRPC.
//!
//! ```text
//!   the `tracing` spans of calls and of the replica ─▶ Traces::layer
//!                                                        └─ a queue ─▶ the collector
//!   Metrics ── `metrics::push`, on a timer ──────────────────────────▶ the collector
//! ```
//!
//! Nothing blocks on the collector. If it is slow or down, spans and metrics are dropped, and the
//! loss is logged.

mod collector;
mod exporter;
mod relay;
mod traces;

pub use collector::{Collector, CollectorAddress, ExportHeaders};
pub(super) use exporter::{Exporter, root_cause};
pub use traces::Traces;
