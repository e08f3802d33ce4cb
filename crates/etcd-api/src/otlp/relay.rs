//! Puts Balsa's [`Channel`] between `opentelemetry-otlp` and the collector.
//!
//! That exporter accepts only tonic's own channel, with which a malformed reply causes a panic. So
//! its channel leads to a relay in memory, which passes each call on to the collector.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};

use balsa_panics::{Scope, contain, lock};
use balsa_proto::Channel;
use balsa_raft_net::grpc::ContainedExecutor;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::TokioIo;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tower::ServiceExt as _;

use super::root_cause;

/// How many bytes may be on their way to or from the relay.
const BUFFER_BYTES: usize = 64 << 10;

/// Passes calls on to the collector.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    collector: Channel,
    /// Why the last call did not reach the collector. The exporter's errors have only a code.
    failure: Arc<Mutex<Option<String>>>,
}

impl Relay {
    pub(super) fn new(collector: Channel) -> Relay {
        Relay { collector, failure: Arc::default() }
    }

    /// Creates a channel to this relay. Its tasks end when it is dropped.
    pub(super) fn channel(&self) -> transport::Channel {
        let relay = self.clone();
        let connect = tower::service_fn(move |_| {
            let (client, server) = tokio::io::duplex(BUFFER_BYTES);
            let relay = relay.clone();
            let service = hyper::service::service_fn(move |call| relay.clone().pass_on(call));
            let builder = http2::Builder::new(ContainedExecutor(Scope::Export));
            let serving = builder.serve_connection(TokioIo::new(server), service);
            tokio::spawn(contain(Scope::Export, serving));
            ready(Ok::<_, Infallible>(TokioIo::new(client)))
        });

        let endpoint = Endpoint::from_static("http://relay");
        endpoint.executor(ContainedExecutor(Scope::Export)).connect_with_connector_lazy(connect)
    }

    /// Why the last call did not reach the collector, or `None` if it did.
    pub(super) fn failure(&self) -> Option<String> {
        lock(&self.failure).clone()
    }

    async fn pass_on(self, call: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let result = self.collector.oneshot(call.map(Body::new)).await;
        *lock(&self.failure) = result.as_ref().err().and_then(|error| root_cause(error));
        Ok(result.unwrap_or_else(|_| Status::unavailable("").into_http()))
    }
}
