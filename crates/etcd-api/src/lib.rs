//! Serves etcd's v3 API for a Balsa node: gRPC, the JSON gateway, health checks and metrics.
//!
//! [`Server::start`] takes listening sockets and the node's [`Client`]. The server runs on its own
//! threads, so that client load does not delay Raft messages. It converts requests to the store's
//! types and validates them as etcd does. Its responses have etcd's headers, codes and messages,
//! because clients depend on them. Methods that are not implemented yet return `Unimplemented`.
//!
//! [`Server::bind`] is a shortcut for one address and the default settings. In this example it
//! serves a running `node` from the crate `balsa-node`, and a gRPC client writes a key:
//!
//! ```
//! use balsa_etcd_api::Server;
//! use balsa_proto::etcdserverpb::PutRequest;
//! use balsa_proto::etcdserverpb::kv_client::KvClient;
//! # use balsa_kv_service::{KvConfig, KvService, StartUntil, StateInMemory};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let settings = balsa_raft_runtime::Settings::new(directory.path());
//! # let config = KvConfig::default();
//! # let node = KvService::start(settings, StateInMemory, config, StartUntil::Replayed).await?;
//! let server = Server::bind("127.0.0.1:0", node.client())?;
//!
//! let mut remote = KvClient::connect(format!("http://{}", server.addresses()[0])).await?;
//! let put = PutRequest { key: "colour".into(), value: "green".into(), ..PutRequest::default() };
//! remote.put(put).await?;
//! assert!(node.client().get("colour").await?.is_some());
//!
//! drop(remote);
//! server.shutdown().await;
//! # node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # The path of a request
//!
//! ```text
//!   client ─▶ connection ─▶ router ─┬▶ admission ─▶ service ─▶ Backend
//!             (HTTP/1, HTTP/2)      └▶ access ─┬▶ gateway: /v3/…, calls the services
//!                                              └▶ pages: /health, /metrics, /console
//! ```
//!
//! A module imports only modules below it in this table.
//!
//! | Module | Contents |
//! |---|---|
//! | `startup_probes` | liveness probes while the node is starting |
//! | `peers` | requests on the peer port: status queries, timeline reports and HTTP pages |
//! | `recorder` | sampling the load, noticing events, and sharing both with the other members |
//! | `router` | the service or handler for each path |
//! | `admission` | the checks that run before a gRPC message is read |
//! | `service` | the gRPC services |
//! | `access` | host and origin checks for HTTP requests |
//! | `gateway` | the gRPC services as JSON over HTTP and WebSockets |
//! | `pages` | health checks, version, metrics, settings and the console's files |
//! | `debug_vars` | the page `/debug/vars` |
//! | `redirect` | redirects from paths such as `//health` to their canonical form |
//! | `readiness` | holding calls back until the node is ready |
//! | `messages` | reading requests within the memory budget; encoding streams |
//! | `config` | the server's listeners and settings |
//! | `open_files` | dividing the file descriptors between the node and its clients |
//! | `auth` | authentication, per-method rules, JWTs, the audit log |
//! | `metrics` | Prometheus metrics, also pushed over OTLP; the spans of calls |
//! | `otlp` | the OpenTelemetry collector, and the export of spans |
//! | `slow` | the log of slow requests |
//! | `timeline` | the recent load, events and slow requests of all members |
//! | `go_grpc` | grpc-go's header checks and error messages |
//! | `convert` | from the store's responses to etcd's messages |
//! | `status` | from errors to gRPC statuses |
//! | `version` | the versions reported to clients |
//! | `discovery` | a client for etcd's discovery protocol, to bootstrap through another cluster |

mod access;
mod admission;
mod auth;
mod chunks;
mod condition;
mod config;
mod convert;
mod debug_vars;
mod discovery;
mod gateway;
mod go_grpc;
mod messages;
mod metrics;
mod open_files;
mod otlp;
mod pages;
mod peers;
mod readiness;
mod recorder;
mod redirect;
mod router;
mod service;
mod slow;
mod startup_probes;
mod status;
mod timeline;
mod version;

use std::fmt;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use balsa_http_server::{
    ClientRegistry, ConnectionConfig, ConnectionHandler, ConnectionTable, Port,
};
use balsa_kv_service::server::{Backend, Pools};
use balsa_kv_service::{Client, ClientLimits, Condition};
use balsa_memory_budget::{Limits, Pool};
use balsa_raft_runtime::OwnedRuntime;
use balsa_sockets::listener::Backlog;
use balsa_sockets::socket::ListenAddress;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use auth::Authenticator;
use open_files::FileLimit;
use router::{ApiRouter, Routers};
use slow::SlowCalls;

pub use auth::{Jwt, JwtError};
pub use balsa_console::Mode as ConsoleMode;
pub use balsa_sockets::listener::Listener;
pub use config::{Listeners, ServerConfig};
pub use discovery::{DiscoveryError, DiscoveryService};
pub use metrics::{Metrics, MetricsLevel};
// For the fuzzer, and not part of the API.
#[doc(hidden)]
pub use metrics::push_metrics;
pub use otlp::{Collector, CollectorAddress, ExportHeaders, Traces};
pub use slow::SlowThresholds;
pub use startup_probes::StartupProbes;
pub use version::{API_VERSION, BALSA_VERSION};

// The crates whose types appear in this crate's signatures.
pub use {balsa_kv_service as kv_service, balsa_raft_net as raft_net};

/// How often to call [`Metrics::sample`].
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The limits of the memory pool for the metrics port, in bytes. Each connection has a guaranteed
/// quota in this pool, so other clients cannot crowd out a health probe.
const METRICS_CALLS: Limits =
    Limits { common: 8 << 20, reserve: 8 << 20, share: u64::MAX, minimum: 96 << 10 };

/// Serves etcd's API for one node, on its own threads.
///
/// Dropping the server stops it immediately, while [`Server::shutdown`] first waits for open
/// requests. The node keeps running in both cases.
#[must_use = "dropping the server stops it"]
pub struct Server {
    runtime: Handle,
    /// The runtime that the server created, or `None` if it runs on the caller's runtime.
    own_runtime: Option<OwnedRuntime>,
    tasks: TaskTracker,
    stop: CancellationToken,
    health: HealthReporter,
    addresses: Vec<ListenAddress>,
    drain_timeout: Duration,
    clients: Arc<ClientRegistry>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// Why a server failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The runtime's threads could not be spawned.
    #[error("cannot start the API threads: {0}; raise the thread limit")]
    Threads(io::Error),
    /// The address is invalid or in use.
    #[error("cannot listen for clients on {address}: {error}")]
    Listen {
        /// The address.
        address: String,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A bound socket cannot be used.
    #[error("cannot use the client socket: {0}")]
    Socket(io::Error),
    /// The audit log cannot be opened.
    #[error("the audit log cannot be written: {0}")]
    AuditLog(io::Error),
}

impl Server {
    /// Starts serving at one TCP address, such as `127.0.0.1:2379` or `http://localhost:2379`,
    /// without TLS.
    ///
    /// The limits on the size of requests are taken from the node. All other settings in
    /// [`ServerConfig`] have their defaults.
    ///
    /// # Errors
    ///
    /// [`ServeError::Listen`] if the address is invalid or in use, or [`ServeError::Threads`].
    pub fn bind(address: impl fmt::Display, client: Client) -> Result<Server, ServeError> {
        let address = address.to_string();
        let address = address.strip_prefix("http://").unwrap_or(&address);
        let socket = TcpListener::bind(address)
            .map_err(|error| ServeError::Listen { address: address.to_owned(), error })?;
        let listeners = Listeners { clients: vec![socket.into()], ..Listeners::default() };
        let &ClientLimits { request_bytes, txn_ops, .. } = Backend::from(client.clone()).limits();
        let options = ServerConfig { request_bytes, txn_ops, ..ServerConfig::default() };
        let member = client.cluster().replica().metrics().member().unwrap_or_default();
        let metrics = Arc::new(Metrics::new(member, MetricsLevel::Basic));
        Server::start(listeners, client, metrics, &options)
    }

    /// Starts serving on the listeners.
    ///
    /// Pass the same `metrics` to the node builder's `observer`. The console can then show the
    /// node's elections and log syncs.
    ///
    /// Until the node is [ready](Backend::wait_until_ready), only probes, metrics and the console's
    /// files are served.
    ///
    /// # Errors
    ///
    /// [`ServeError::Threads`], and the errors of [`Server::start_on`].
    pub fn start(
        listeners: Listeners,
        client: Client,
        metrics: Arc<Metrics>,
        options: &ServerConfig,
    ) -> Result<Server, ServeError> {
        let max_threads = Backend::from(client.clone()).memory_limit().max_api_threads();
        let mut runtime = Builder::new_multi_thread();
        Backend::from(client.clone()).cluster().replica().span().cover(&mut runtime);
        let runtime = runtime
            .thread_name("balsa-api")
            .worker_threads(options.threads.clamp(1, max_threads))
            .enable_all()
            .build()
            .map_err(ServeError::Threads)?;
        let runtime = OwnedRuntime::new(runtime);

        let server = Server::start_on(runtime.handle(), listeners, client, metrics, options)?;
        Ok(Server { own_runtime: Some(runtime), ..server })
    }

    /// Like [`Server::start`], but serves on the caller's runtime and ignores
    /// [`ServerConfig::threads`].
    ///
    /// The runtime must have I/O and timers enabled. Dropping such a server does not stop it: call
    /// [`Server::shutdown`], or shut down the runtime.
    ///
    /// # Errors
    ///
    /// [`ServeError::AuditLog`] if the audit log cannot be opened, or [`ServeError::Socket`] if a
    /// listener cannot be registered with the runtime.
    pub fn start_on(
        runtime: &Handle,
        listeners: Listeners,
        client: Client,
        metrics: Arc<Metrics>,
        options: &ServerConfig,
    ) -> Result<Server, ServeError> {
        let backend = Backend::from(client);
        let jwt = options.jwt.clone();
        let audit_log = options.audit_log.as_deref();

        let authenticator = Authenticator::new(backend.clone(), jwt, audit_log, &metrics);
        let authenticator = Arc::new(authenticator.map_err(ServeError::AuditLog)?);

        backend.serve_peers(peers::PeerResponder(Arc::clone(&metrics)));
        metrics.operations().observe_compactions(&backend);

        let stop = CancellationToken::new();
        let routers = Routers::new(&backend, authenticator, &metrics, options, &stop);

        let mut server = Server {
            runtime: runtime.clone(),
            own_runtime: None,
            tasks: TaskTracker::new(),
            stop,
            health: routers.health,
            addresses: Vec::new(),
            drain_timeout: options.drain_timeout,
            clients: Arc::clone(metrics.clients()),
        };

        let auth = backend.clone();
        let is_auth_enabled = move || auth.auth().status().is_enabled;
        let pools = backend.pools().clone();
        let files = FileLimit::of_process();
        let connections = options.connections.unwrap_or(files.connections());
        let for_clients = server.add_port(connections, files.backlog(), pools, is_auth_enabled);
        if options.connections.is_none() {
            server.spawn(files.follow_node(backend.clone(), Arc::clone(&for_clients.table)));
        }

        // The metrics port has its own limits, so that probes and scrapes succeed even if clients
        // have used up theirs. Nobody is authenticated on this port, so any of its connections may
        // be evicted, even during a request.
        let pools = Pools { calls: Pool::new(METRICS_CALLS), ..backend.pools().clone() };
        let connections = files.metrics_connections();
        let for_metrics = server.add_port(connections, connections, pools, || true);

        // Serve gRPC only over HTTP/2. Otherwise any HTTP/1 request that a reverse proxy forwards
        // could act as the user in the proxy's client certificate.
        let (http1, http2) = if listeners.http.is_empty() {
            (routers.http.clone(), routers.all)
        } else {
            (routers.nothing, routers.grpc)
        };

        // HTTP/2 handshakes are delayed until the node is ready. Until then, TLS negotiation must
        // prefer HTTP/1, so that probes and browsers still get a response.
        let (set_ready, ready) = watch::channel(false);
        let prefer_http1 = |listener: Listener| listener.prefer_http1_unless(ready.clone());
        let with_grpc = listeners.clients.into_iter().map(prefer_http1).collect();
        server.spawn(follow_node(backend.clone(), set_ready, server.health.clone()));

        let slow =
            SlowCalls { log: Arc::clone(&metrics.slow_log), thresholds: options.slow_requests };
        let settings =
            ConnectionConfig { observer: Some(Arc::new(slow)), ..options.connection_config() };
        let settings = Arc::new(settings);

        for (listeners, http1, http2, port, serves_http2) in [
            (with_grpc, http1, http2, &for_clients, Some(ready)),
            (listeners.http, routers.http.clone(), routers.http, &for_clients, None),
            (listeners.metrics, routers.metrics.clone(), routers.metrics, &for_metrics, None),
        ] {
            let handler = ConnectionHandler {
                http1,
                http2,
                settings: Arc::clone(&settings),
                port: Arc::clone(port),
                serves_http2,
                stop: server.stop.clone(),
            };

            for listener in listeners {
                server.listen(listener, handler.clone()).map_err(ServeError::Socket)?;
            }
        }

        server.spawn(recorder::start(backend.clone(), Arc::clone(&metrics)));

        if let Some((collector, interval)) = options.pushed_metrics.clone() {
            let backend = backend.clone();
            server.spawn(metrics::push_metrics(collector, interval, Arc::clone(&metrics), backend));
        }

        server.spawn(run_metrics_upkeep(metrics, backend));
        Ok(server)
    }

    /// The addresses of the client, HTTP and metrics listeners, in that order. Each of the three
    /// groups keeps the order that it had in [`Listeners`].
    pub fn addresses(&self) -> &[ListenAddress] {
        &self.addresses
    }

    /// Ends all watches, stops accepting connections, and waits up to
    /// [`ServerConfig::drain_timeout`] for open requests. Then closes the remaining connections.
    pub async fn shutdown(self) {
        self.health.set_service_status("", ServingStatus::NotServing).await;
        self.stop.cancel();
        self.tasks.close();

        if timeout(self.drain_timeout, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                open = self.tasks.len(),
                "closing connections that did not drain in time"
            );
        }

        if let Some(runtime) = self.own_runtime {
            runtime.end().await;
        }
    }

    /// Creates the connection table and the backlog for a port. The port's connections take their
    /// memory from `pools`.
    fn add_port(
        &self,
        max_connections: usize,
        max_backlog: usize,
        pools: Pools,
        requires_user: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Arc<Port> {
        let memory = pools.calls.account().empty_permit();
        let table = ConnectionTable::new(max_connections, memory, requires_user);
        self.spawn(Arc::clone(&table).keep_headroom());
        Arc::new(Port {
            backlog: Backlog::new("client", max_backlog),
            table,
            pools,
            clients: Arc::clone(&self.clients),
        })
    }

    fn listen(
        &mut self,
        listener: Listener,
        handler: ConnectionHandler<ApiRouter>,
    ) -> io::Result<()> {
        self.addresses.push(listener.address()?);
        handler.listen(listener, &self.runtime, &self.tasks)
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
            &self.runtime,
        );
    }
}

/// Updates `ready` to show whether the node can serve clients. When the node stops, this also
/// updates the gRPC health service.
///
/// The health service needs no update at startup: like every other service, it does not respond
/// until the node is ready.
async fn follow_node(backend: Backend, ready: watch::Sender<bool>, health: HealthReporter) {
    let mut cluster = backend.cluster().replica().health();
    let mut is_running = backend.wait_until_ready().await.is_ok();
    while is_running {
        let condition = cluster.borrow_and_update().diagnosis.condition;
        ready.send_replace(condition != Condition::OutOfService);
        is_running = tokio::select! {
            changed = cluster.changed() => changed.is_ok(),
            () = backend.wait_until_ended() => false,
        };
    }

    health.set_service_status("", ServingStatus::NotServing).await;
}

async fn run_metrics_upkeep(metrics: Arc<Metrics>, backend: Backend) {
    loop {
        tokio::time::sleep(METRICS_UPKEEP_INTERVAL).await;
        // Use a blocking thread, so that sampling never delays a request.
        let metrics = Arc::clone(&metrics);
        let backend = backend.clone();
        let _ = tokio::task::spawn_blocking(move || metrics.sample(&backend)).await;
    }
}
