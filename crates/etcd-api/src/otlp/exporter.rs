//! Sends exports to a collector, retries them, and logs when they fail.

use std::error::Error as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use balsa_panics::{Scope, contain, lock};
use balsa_proto::Channel;
use balsa_raft_net::Backoff;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::Collector;
use super::collector::Connector;

/// How many times a failed export is retried. The backoff starts at [`FIRST_BACKOFF`], and doubles
/// with each retry.
const RETRIES: usize = 3;
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// Exports one kind of telemetry, either traces or metrics, to a collector.
#[derive(Debug)]
pub(crate) struct Exporter {
    /// The kind of telemetry: `traces` or `metrics`.
    signal: &'static str,
    collector: Collector,
    connector: Connector,
    /// The channel to the collector, or `None` before the first export and after a connection
    /// failure. A new channel is created after each such failure, because the old channel's
    /// background task may have panicked, in which case it would never reconnect.
    channel: Mutex<Option<Channel>>,
    is_failing: AtomicBool,
}

impl Exporter {
    pub(crate) fn new(signal: &'static str, collector: &Collector) -> Exporter {
        Exporter {
            signal,
            collector: collector.clone(),
            connector: Connector::new(collector),
            channel: Mutex::new(None),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Sends a message by running `call`, within the export timeout. Returns whether the collector
    /// has accepted the message.
    pub(crate) async fn export<M: Clone, F: Future<Output = Result<(), Status>>>(
        &self,
        message: M,
        call: impl Fn(Channel, Request<M>) -> F,
    ) -> bool {
        let attempts = async {
            let mut backoff =
                Backoff::new(FIRST_BACKOFF, self.collector.timeout.max(FIRST_BACKOFF));
            for _ in 0..RETRIES {
                match self.attempt(message.clone(), &call).await {
                    Err(status) if is_retryable(&status) => sleep(backoff.next_delay()).await,
                    result => return result,
                }
            }
            self.attempt(message, &call).await
        };

        let late = |_| Err(Status::deadline_exceeded("timed out"));
        let result = timeout(self.collector.timeout, attempts).await.unwrap_or_else(late);
        self.log_change(&result);
        result.is_ok()
    }

    async fn attempt<M, F: Future<Output = Result<(), Status>>>(
        &self,
        message: M,
        call: &impl Fn(Channel, Request<M>) -> F,
    ) -> Result<(), Status> {
        let open = lock(&self.channel).clone();
        let channel = open.unwrap_or_else(|| self.collector.connect(self.connector.clone()));
        *lock(&self.channel) = Some(channel.clone());

        let attempt = contain(Scope::Export, async {
            tracing::trace!(signal = self.signal, "exporting");
            let mut request = Request::new(message);
            *request.metadata_mut() = self.collector.metadata();
            call(channel, request).await
        });
        let result = attempt.await.unwrap_or_else(|panic| Err(Status::unknown(panic.to_string())));

        if result.as_ref().is_err_and(is_local) {
            *lock(&self.channel) = None;
        }
        result
    }

    /// Logs when exports start to fail, and when they recover.
    fn log_change(&self, result: &Result<(), Status>) {
        let signal = self.signal;
        let address = self.collector.url();
        match (self.is_failing.swap(result.is_err(), Ordering::Relaxed), result) {
            (false, Err(status)) => {
                let causes = std::iter::successors(status.source(), |cause| (*cause).source());
                let error = causes.last().map_or(status.message().to_owned(), ToString::to_string);
                tracing::warn!(%address, error, "{signal} are lost: export to the collector failed");
            }
            (true, Ok(())) => tracing::info!(%address, "export of {signal} recovered"),
            _ => {}
        }
    }
}

/// Whether the error may be a connection failure, and not an error that the collector has returned.
fn is_local(status: &Status) -> bool {
    status.code() == Code::Unknown || status.source().is_some()
}

/// Whether a failed export should be retried. The status codes are those that the OTLP
/// specification lists in its section "Failures".
fn is_retryable(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DataLoss, DeadlineExceeded, OutOfRange, Unavailable};
    is_local(status)
        || matches!(
            status.code(),
            Aborted | Cancelled | DataLoss | DeadlineExceeded | OutOfRange | Unavailable
        )
}
