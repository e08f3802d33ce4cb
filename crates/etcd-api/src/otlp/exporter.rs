//! Guards the exports to a collector: limits their time, contains their panics, and logs when they
//! fail.

use std::error::Error;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_panics::{Scope, contain, lock};
use balsa_proto::Channel;
use tokio::time::timeout;

use super::Collector;
use super::collector::Connector;

/// The connection for one kind of telemetry, either traces or metrics.
#[derive(Debug)]
pub(crate) struct Exporter {
    /// The kind of telemetry: `traces` or `metrics`.
    signal: &'static str,
    pub collector: Collector,
    connector: Connector,
    /// The channel to the collector, or `None` before the first export and after a failed one. The
    /// old channel's background task may have panicked, in which case it would never reconnect.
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

    /// Runs `send` within the export timeout. Returns whether it has succeeded.
    pub(crate) async fn export<F: Future<Output = Result<(), String>>>(
        &self,
        send: impl FnOnce(Channel) -> F,
    ) -> bool {
        let signal = self.signal;
        let open = lock(&self.channel).take();
        let channel = open.unwrap_or_else(|| self.collector.connect(self.connector.clone()));

        let export = contain(Scope::Export, async {
            tracing::trace!(signal, "exporting");
            send(channel.clone()).await
        });
        let result = match timeout(self.collector.timeout, export).await {
            Ok(Ok(result)) => result,
            Ok(Err(panic)) => Err(panic.to_string()),
            Err(_) => Err("timed out".to_owned()),
        };
        *lock(&self.channel) = result.is_ok().then_some(channel);

        let address = self.collector.url();
        match (self.is_failing.swap(result.is_err(), Ordering::Relaxed), &result) {
            (false, Err(error)) => {
                tracing::warn!(%address, error, "{signal} are lost: export to the collector failed");
            }
            (true, Ok(())) => tracing::info!(%address, "export of {signal} recovered"),
            _ => {}
        }
        result.is_ok()
    }
}

/// The last error in the chain of an error's sources, or `None` if it has no source.
pub(crate) fn root_cause(error: &dyn Error) -> Option<String> {
    std::iter::successors(error.source(), |cause| (*cause).source()).last().map(ToString::to_string)
}
