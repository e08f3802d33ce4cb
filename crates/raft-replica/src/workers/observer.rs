//! The interface through which a replica reports events for logs and metrics.
//!
//! An [`Observer`] is called for each notice and after each run of a worker. For debugging there
//! are also trace events with the target [`TRACE_TARGET`]: `run` for each run that had work,
//! `request` for each request, and `responses` for each batch of responses. They show how a request
//! passes through the threads of several nodes. Their field `at_us` is the Unix time in
//! microseconds (for a run, its end), so events of several processes on one machine can be
//! compared. Without a subscriber they cost almost nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::{Notice, Output};
use tracing::{Level, enabled, trace};

use super::Span;
use crate::error::NodeError;

/// The target of the trace events. Their level is `trace`.
pub const TRACE_TARGET: &str = "balsa::worker_runs";

/// Receives a replica's events. It is called on worker, caller and transport threads, so it must
/// not block, and must not call the replica except for its status. The default methods do nothing.
pub trait Observer: Send + Sync {
    /// Called for each event for logs and metrics.
    fn notice(&self, notice: &Notice) {
        let _ = notice;
    }

    /// Called after each run of a worker that had work.
    fn worker_ran(&self, worker: Worker, took: Duration) {
        let _ = (worker, took);
    }

    /// Called once, when all workers have ended and before [`Replica::wait`](crate::Replica::wait)
    /// returns. There is no error if the node was stopped. Unlike the other methods, it may block.
    fn ended(&self, error: Option<&NodeError>) {
        let _ = error;
    }

    /// Whether the replica records spans for [traced](super::Trace) requests. Called once, at
    /// startup.
    fn wants_spans(&self) -> bool {
        false
    }

    /// Called after each step of a traced request, even one that another member received.
    fn span(&self, span: &Span) {
        let _ = span;
    }
}

/// An observer that does nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoopObserver;

impl Observer for NoopObserver {}

/// Traces a run of a worker. Its output is not routed yet.
pub(super) fn trace_run<R>(worker: Worker, took: Duration, out: &Output<R>) {
    if enabled!(target: TRACE_TARGET, Level::TRACE) {
        trace!(
            target: TRACE_TARGET,
            at_us = now_us(),
            took_us = micros(took),
            worker = ?worker,
            writes = out.writes.len(),
            frames = out.outgoing.frames.len(),
            apply = out.apply.len(),
            completions = out.completions.len(),
            responses = out.outgoing.responses.len(),
            "run"
        );
    }
}

/// Traces the arrival of a request.
pub(super) fn trace_request() {
    if enabled!(target: TRACE_TARGET, Level::TRACE) {
        trace!(target: TRACE_TARGET, at_us = now_us(), "request");
    }
}

/// Traces a batch of responses that is about to be sent.
pub(super) fn trace_responses(requests: usize) {
    if enabled!(target: TRACE_TARGET, Level::TRACE) {
        trace!(target: TRACE_TARGET, at_us = now_us(), requests, "responses");
    }
}

fn now_us() -> u64 {
    micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
