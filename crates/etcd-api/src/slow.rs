//! Logs slow requests and adds them to the timeline.
//!
//! The log lines use etcd's two messages, "apply request took too long" and "request stats". They
//! also identify the client that sent the request, and say where the time went.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use balsa_http_server::quote::escaped;
use balsa_http_server::{AtomicCount, Call, CallObserver, CallSummary, ClientConnection};
use balsa_kv_service::server::{SMALL_BYTES, Waits};
use balsa_panics::lock;
use balsa_proto::balsa::monitor::v1::SlowRequest;

use crate::timeline::Timeline;

/// The maximum number of lines per [`INTERVAL`], for each of the two log messages. At most one of
/// those lines is about any single client, so that one client cannot crowd out the others.
const LINES: usize = 10;
const INTERVAL: Duration = Duration::from_secs(1);

/// The waits of a call are not recorded if they are shorter than this in total. A fast call then
/// need not lock its summary for them.
const MIN_WAIT: Duration = Duration::from_millis(10);

/// The durations above which a request counts as slow. The defaults match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowThresholds {
    /// The threshold for executing a read or a write in the state machine, excluding time in
    /// queues.
    pub apply: Duration,
    /// The threshold for a whole unary call, including the time to send a large response.
    pub unary: Duration,
}

impl Default for SlowThresholds {
    fn default() -> SlowThresholds {
        SlowThresholds { apply: Duration::from_millis(100), unary: Duration::from_millis(300) }
    }
}

/// Where slow requests are recorded.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// One rate limiter for each of the two log messages.
    windows: [Mutex<LogWindow>; 2],
    timeline: Arc<Timeline>,
    /// The number of requests that took too long in the state machine, including those whose log
    /// line was suppressed.
    pub slow_applies: AtomicCount,
}

/// Observes the finished calls of one server, and reports the slow ones to the [`SlowLog`].
#[derive(Debug)]
pub(crate) struct SlowCalls {
    pub log: Arc<SlowLog>,
    pub thresholds: SlowThresholds,
}

impl CallObserver for SlowCalls {
    fn call_ended(
        &self,
        connection: &ClientConnection,
        path: &str,
        start: Instant,
        took: Duration,
        summary: &CallSummary,
    ) {
        // A small response is sent in one piece, so a fast call need not read the clock again.
        let may_be_slow = summary.response_bytes > SMALL_BYTES || took > self.thresholds.unary;
        let total = if may_be_slow { start.elapsed() } else { took };
        let sending = total.saturating_sub(took);

        self.log.record(self.thresholds, connection.address, path, total, sending, summary);
        if summary.work > self.thresholds.apply {
            self.log.slow_applies.add(1);
        }
    }
}

/// Adds the waits of a call's requests to its summary.
pub(crate) fn record_waits(call: &Call, waits: Waits) {
    if waits.queue + waits.quorum >= MIN_WAIT {
        call.describe(|summary| {
            summary.queue_wait += waits.queue;
            summary.peer_wait += waits.quorum;
        });
    }
}

#[derive(Debug, Default)]
struct LogWindow {
    start: Option<Instant>,
    logged: Vec<Option<SocketAddr>>,
    /// How many lines have been suppressed since the last line that was logged.
    suppressed: u64,
}

impl SlowLog {
    pub(crate) fn new(timeline: Arc<Timeline>) -> SlowLog {
        SlowLog { windows: Default::default(), timeline, slow_applies: AtomicCount::default() }
    }

    /// Logs a request if it was slow. `total` is the duration of the whole call, including
    /// `sending`.
    pub(crate) fn record(
        &self,
        thresholds: SlowThresholds,
        remote: Option<SocketAddr>,
        method: &str,
        total: Duration,
        sending: Duration,
        summary: &CallSummary,
    ) {
        let checks = [
            ("apply request took too long", summary.work, thresholds.apply),
            ("request stats", total, thresholds.unary),
        ];

        let mut is_logged = false;
        for ((message, took, expected), window) in checks.into_iter().zip(&self.windows) {
            let window = || lock(window);
            if took > expected
                && let Some(suppressed) = window().admit(Instant::now(), remote)
            {
                let (key, range_end) = summary
                    .subject
                    .as_ref()
                    .map(|[key, range_end]| (escaped(key), escaped(range_end)))
                    .unzip();

                let known = summary.queue_wait + summary.peer_wait + summary.work + sending;

                tracing::warn!(
                    ?took,
                    "expected-duration" = ?expected,
                    remote = address(remote),
                    user = escaped(&summary.user),
                    method,
                    key,
                    range_end,
                    request_bytes = summary.request_bytes,
                    response_bytes = summary.response_bytes,
                    queue = ?summary.queue_wait,
                    quorum = ?summary.peer_wait,
                    execution = ?summary.work,
                    ?sending,
                    other = ?total.saturating_sub(known),
                    suppressed,
                    "{message}"
                );
                is_logged = true;
            }
        }

        if is_logged {
            self.timeline.record_slow_request(slow_request(remote, method, total, summary));
        }
    }
}

fn slow_request(
    remote: Option<SocketAddr>,
    method: &str,
    took: Duration,
    summary: &CallSummary,
) -> SlowRequest {
    let keys = summary.subject.as_ref();
    SlowRequest {
        took_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
        method: method.to_owned(),
        address: address(remote),
        user: escaped(&summary.user),
        key: keys.map(|[key, _]| escaped(key)).unwrap_or_default(),
        range_end: keys.map(|[_, range_end]| escaped(range_end)).unwrap_or_default(),
        request_bytes: summary.request_bytes,
        response_bytes: summary.response_bytes,
        ..SlowRequest::default()
    }
}

fn address(remote: Option<SocketAddr>) -> String {
    remote.map_or_else(|| "unix".to_owned(), |remote| remote.to_string())
}

impl LogWindow {
    /// Decides whether a line about this client may be logged. Returns `None` to suppress the line.
    /// Otherwise returns the number of lines that were suppressed since the last logged line.
    fn admit(&mut self, now: Instant, remote: Option<SocketAddr>) -> Option<u64> {
        if self.start.is_none_or(|start| now - start >= INTERVAL) {
            self.start = Some(now);
            self.logged.clear();
        }
        if self.logged.len() == LINES || self.logged.contains(&remote) {
            self.suppressed += 1;
            return None;
        }
        self.logged.push(remote);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_client_does_not_hide_the_others() {
        let mut window = LogWindow::default();
        let now = Instant::now();
        let client = |port| Some(SocketAddr::from(([10, 0, 0, 1], port)));
        assert_eq!((0..100).filter_map(|_| window.admit(now, client(0))).count(), 1);
        assert_eq!(window.admit(now, client(1)), Some(99));
        assert_eq!((2..100).filter_map(|port| window.admit(now, client(port))).count(), LINES - 2);
        assert_eq!(window.admit(now + INTERVAL, client(0)), Some(90));
    }
}
