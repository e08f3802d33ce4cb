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

mod traces;

use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::uri::{Authority, Uri};
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use tonic::transport::{Channel, Endpoint};

use crate::version::BALSA_VERSION;

pub(super) use traces::CallSpan;
pub use traces::{Traces, TracesError};

/// How long the collector may take to accept a connection, or to respond.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a whole export, including retries. [`TIMEOUT`] only covers the response headers.
pub const EXPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection with exports in flight is pinged after this idle time, and closed if the ping is
/// not acknowledged.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// A collector, and how this member identifies itself to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    /// The collector's OTLP/gRPC endpoint.
    pub address: CollectorAddress,
    /// The attribute `service.name`, the same for all members.
    pub service: String,
    /// The attribute `service.instance.id`, which differs between members.
    pub instance: String,
}

impl Collector {
    /// A channel that connects lazily, and reconnects after failures.
    pub(crate) fn connect(&self) -> Channel {
        let endpoint = Endpoint::from(self.address.0.clone());
        let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
        endpoint.connect_timeout(TIMEOUT).timeout(TIMEOUT).connect_lazy()
    }

    /// This member's attributes, plus those in `OTEL_RESOURCE_ATTRIBUTES`.
    pub(crate) fn resource(&self) -> Resource {
        Resource::builder()
            .with_service_name(self.service.clone())
            .with_attribute(KeyValue::new("service.instance.id", self.instance.clone()))
            .with_attribute(KeyValue::new("service.version", BALSA_VERSION))
            .build()
    }
}

/// The address of a collector: `HOST:PORT`. As in etcd, the connection has no TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorAddress(Uri);

impl FromStr for CollectorAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CollectorAddress, Self::Err> {
        let invalid = "it must be HOST:PORT, such as localhost:4317";
        let authority = Authority::from_str(text).map_err(|_| invalid)?;
        if authority.port_u16().is_none() || authority.host().is_empty() || text.contains('@') {
            return Err(invalid);
        }
        let uri = Uri::builder().scheme("http").authority(authority).path_and_query("/").build();
        uri.map(CollectorAddress).map_err(|_| invalid)
    }
}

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
        FailureLog { what, address: collector.address.0.clone(), is_failing: false.into() }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for valid in ["localhost:4317", "10.0.0.1:1", "[::1]:4317"] {
            assert!(valid.parse::<CollectorAddress>().is_ok(), "{valid}");
        }
        for invalid in ["", "localhost", ":4317", "a:99999", "https://a:4317", "a:1/v1", "u@a:1"] {
            assert!(invalid.parse::<CollectorAddress>().is_err(), "{invalid}");
        }
    }
}
