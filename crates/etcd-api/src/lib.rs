//! etcd's API on a node: gRPC and HTTP on one port.
//!
//! ```text
//!   client ─▶ connection ─▶ router ─┬▶ admission ─▶ service ─▶ Client
//!             (HTTP/1, HTTP/2)      └▶ access ─┬▶ gateway: /v3/…, calls the services
//!                                              └▶ pages: /health, /version, /metrics
//! ```
//!
//! A [`Server`] takes listening sockets and a [`Client`]. It runs on its own
//! threads, so that requests of clients do not delay messages between nodes. Requests are
//! converted to the types of the store, checked as in etcd, and answered with the headers, codes
//! and messages of etcd, since clients depend on these.
//!
//! | module | content |
//! |---|---|
//! | `connection` | client connections, buffered writes, limits on pings |
//! | `router` | the service or page for each path |
//! | `admission` | limits on open requests, checked before a message is read |
//! | `auth` | who calls, which methods they may use, the audit log |
//! | `go_grpc` | checks of gRPC request headers, and error texts, as in Go's gRPC |
//! | `service` | the gRPC services |
//! | `convert` | from answers of the store to etcd's messages |
//! | `status` | from errors to gRPC status codes |
//! | `access` | checks of the host and the origin of HTTP requests |
//! | `gateway` | the gRPC services as JSON over HTTP |
//! | `pages` | health checks, version and metrics over HTTP |
//! | `metrics` | the metrics, in the format of Prometheus |
//! | `otlp` | traces and metrics for an OpenTelemetry collector |
//! | `discovery` | a client of this API in another cluster, through which initial members meet |
//!
//! Methods of etcd that are not implemented yet are answered with `Unimplemented`.

mod access;
mod admission;
pub mod auth;
mod connection;
mod convert;
mod discovery;
mod gateway;
mod go_grpc;
mod metrics;
mod options;
mod otlp;
mod pages;
mod router;
mod service;
mod status;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft_net::listener::ConnectionLimit;
use raft_net::socket::ListenAddress;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use kv_service::Client;
use raft_replica::OwnedRuntime;

pub use auth::{Jwt, JwtError};
pub use discovery::{DiscoveryError, DiscoveryService};
pub use metrics::Metrics;
pub use options::{Listeners, Options};
pub use otlp::{Collector, CollectorAddress, Traces};
pub use raft_net::listener::Listener;

use auth::Authenticator;
use connection::ConnectionHandler;
use router::Routers;

/// The version of etcd's API that is served. Clients use it to decide which requests they may send,
/// so it stays at 3.6 until everything that 3.7 added is implemented.
pub const API_VERSION: &str = "3.6.0";
/// [`API_VERSION`] without the patch version, for metrics.
const CLUSTER_VERSION: &str = "3.6";
/// The version of Balsa.
pub const BALSA_VERSION: &str = env!("CARGO_PKG_VERSION");

/// How often to call [`Metrics::upkeep`].
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of connections to the metrics listeners.
const METRICS_CONNECTIONS: usize = 64;

/// Serves etcd's API for one node, on its own threads.
///
/// Dropping the server stops it immediately, while [`Server::shutdown`] first waits for open
/// requests. The node keeps running in both cases.
pub struct Server {
    runtime: OwnedRuntime,
    tasks: TaskTracker,
    stop: CancellationToken,
    health: HealthReporter,
    addresses: Vec<ListenAddress>,
    drain_timeout: Duration,
}

/// Why a server failed to start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The runtime's threads could not be spawned.
    #[error("threads for clients cannot be started: {0}; raise the limit of threads")]
    Threads(io::Error),
    /// A socket cannot be used.
    #[error("the socket for clients cannot be used: {0}")]
    Socket(io::Error),
    /// The audit log cannot be opened.
    #[error("the audit log cannot be written: {0}")]
    AuditLog(io::Error),
}

impl Server {
    /// Starts serving on the listeners. Pass the same `metrics` to the node builder's `observer`,
    /// so that they also record the node's events.
    ///
    /// # Errors
    ///
    /// See [`ServeError`].
    pub fn start(
        listeners: Listeners,
        client: Client,
        metrics: Arc<Metrics>,
        options: &Options,
    ) -> Result<Server, ServeError> {
        let authenticator = Authenticator::new(client.clone(), options, &metrics);
        let authenticator = Arc::new(authenticator.map_err(ServeError::AuditLog)?);
        let runtime = Builder::new_multi_thread()
            .thread_name("balsa-api")
            .worker_threads(options.threads.max(1))
            .enable_all()
            .build()
            .map_err(ServeError::Threads)?;
        let stop = CancellationToken::new();
        let routers = Routers::new(&client, authenticator, &metrics, options, &stop);
        let mut server = Server {
            runtime: OwnedRuntime::new(runtime),
            tasks: TaskTracker::new(),
            stop,
            health: routers.health,
            addresses: Vec::new(),
            drain_timeout: options.drain_timeout,
        };
        let for_clients = Arc::new(ConnectionLimit::new("client", options.max_connections()));
        // A separate limit, so that metrics can be scraped however many clients are connected.
        let for_metrics = Arc::new(ConnectionLimit::new("client", METRICS_CONNECTIONS));
        let router = if listeners.http.is_empty() { routers.all } else { routers.grpc };
        for (listeners, router, limit) in [
            (listeners.clients, router, &for_clients),
            (listeners.http, routers.http, &for_clients),
            (listeners.metrics, routers.metrics, &for_metrics),
        ] {
            for listener in listeners {
                let handler =
                    ConnectionHandler::new(router.clone(), options, &metrics, &server.stop);
                server.listen(listener, limit, handler).map_err(ServeError::Socket)?;
            }
        }
        if let Some((collector, interval)) = options.pushed_metrics.clone() {
            server.spawn(otlp::push_metrics(collector, interval, Arc::clone(&metrics), client));
        }
        server.spawn(keep_metrics_small(metrics));
        Ok(server)
    }

    /// The listen addresses: client, then HTTP, then metrics, each in the given order.
    pub fn addresses(&self) -> &[ListenAddress] {
        &self.addresses
    }

    /// Ends all watches, stops accepting connections, and waits up to [`Options::drain_timeout`]
    /// for open requests. Then closes the remaining connections.
    pub async fn shutdown(self) {
        self.health.set_service_status("", ServingStatus::NotServing).await;
        self.stop.cancel();
        self.tasks.close();
        if timeout(self.drain_timeout, self.tasks.wait()).await.is_err() {
            tracing::warn!(open = self.tasks.len(), "connections cut that did not end in time");
        }
        self.runtime.end().await;
    }

    fn listen(
        &mut self,
        listener: Listener,
        limit: &Arc<ConnectionLimit>,
        handler: ConnectionHandler,
    ) -> io::Result<()> {
        self.addresses.push(listener.address()?);
        let serve = |stream| handler.serve(stream);
        listener.serve(self.runtime.handle(), &self.tasks, &self.stop, limit, serve)
    }

    /// Runs a task until the server stops.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn_on(
            async move {
                tokio::select! {
                    () = work => {}
                    () = stop.cancelled() => {}
                }
            },
            self.runtime.handle(),
        );
    }
}

async fn keep_metrics_small(metrics: Arc<Metrics>) {
    loop {
        tokio::time::sleep(METRICS_UPKEEP_INTERVAL).await;
        metrics.upkeep();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_version_is_that_of_the_api() {
        assert_eq!(API_VERSION.rsplit_once('.').map(|(level, _)| level), Some(CLUSTER_VERSION));
    }
}
