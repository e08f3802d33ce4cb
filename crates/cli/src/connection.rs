//! Runs kvctl's requests on the connections of [`balsa_client::grpc`], which finds a server and
//! retries. This module adds the settings, and what kvctl prints about a failure.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;

use balsa_client::grpc::{self, RECONNECT_BACKOFF, Target, Watcher};
pub(crate) use balsa_client::grpc::{Connection, RequestKind, is_login_error};
use balsa_proto::etcdserverpb::WatchCreateRequest;
use balsa_sockets::endpoint::EndpointParts;
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::failure::{Failure, RetryPolicy};
use crate::settings::Settings;

/// A type-erased future of a command or a request.
pub(crate) type BoxFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

/// The servers that a command can use. Clones share the connection and the login.
#[derive(Clone)]
pub(crate) struct Servers {
    servers: Arc<grpc::Servers>,
    /// How long a request may take.
    timeout: Duration,
    /// Whether the current outage has been reported to the user.
    is_reported: bool,
}

impl Servers {
    /// Parses the endpoints.
    ///
    /// # Errors
    /// There are none, or one is malformed.
    pub(crate) fn new(settings: &Settings, endpoints: &[String]) -> Result<Servers, Failure> {
        let config = grpc::Config { endpoints: endpoints.to_vec(), ..settings.connection() };
        Ok(Servers {
            servers: Arc::new(grpc::Servers::new(config)?),
            timeout: settings.command_timeout,
            is_reported: false,
        })
    }

    /// Like [`Servers::new`], but for long-lived streams. A server that loses its leader is asked
    /// to close the streams, so that they move to another server.
    ///
    /// # Errors
    /// As for [`Servers::new`].
    pub(crate) fn with_leader(settings: &Settings) -> Result<Servers, Failure> {
        let servers = grpc::Servers::new(settings.connection())?.requiring_leader();
        Ok(Servers {
            servers: Arc::new(servers),
            timeout: settings.command_timeout,
            is_reported: false,
        })
    }

    /// Gives up on a server sooner than the command timeout would.
    pub(crate) fn limit_requests_to(&mut self, limit: Duration) {
        self.timeout = self.timeout.min(limit);
    }

    /// A client that shares the connection.
    pub(crate) fn client(&self) -> balsa_client::Client {
        Arc::clone(&self.servers).into()
    }

    /// Returns the open connection, or connects to the first server that responds and logs in.
    ///
    /// # Errors
    /// No server responded before the deadline, or the login failed.
    pub(crate) async fn connect(&self, deadline: Instant) -> Result<Connection, Failure> {
        Ok(self.servers.connect(deadline).await?)
    }

    /// Connects and logs in within the command timeout.
    ///
    /// # Errors
    /// Those of [`Servers::connect`], for a caller that must tell them apart.
    pub(crate) async fn log_in(&self) -> Result<(), grpc::CallError> {
        self.servers.connect(Instant::now() + self.timeout).await.map(drop)
    }

    /// Runs a request within the command timeout, retrying on other servers if `kind` allows it.
    ///
    /// # Errors
    /// The connection or the request failed, or the deadline passed.
    pub(crate) async fn request<T>(
        &mut self,
        kind: RequestKind,
        send: impl AsyncFn(Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // The closure's type is erased, so that the retry loop is compiled once, not per request.
        let response = Cell::new(None);
        let attempt = |connection| -> BoxFuture<'_> {
            let response = &response;
            let sent = send(connection);
            Box::pin(async move { sent.await.map(|value| response.set(Some(value))) })
        };
        let retried: BoxFuture<'_> = Box::pin(self.retry(kind, &attempt));
        retried.await?;
        Ok(response.take().expect("a successful attempt stores its response"))
    }

    async fn retry<'a>(
        &self,
        kind: RequestKind,
        attempt: &dyn Fn(Connection) -> BoxFuture<'a>,
    ) -> Result<(), Failure> {
        let outcome = self.servers.request_within(self.timeout, kind, attempt).await;
        outcome.map_err(|failure| failure.with_outcome_hint(kind))
    }

    /// Retries a request indefinitely, until a server responds. The request must be idempotent.
    ///
    /// # Errors
    /// The request failed with an error that is not retryable.
    pub(crate) async fn request_with_failover<T>(
        &mut self,
        kind: RequestKind,
        send: impl AsyncFn(Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            match self.request(kind, &send).await {
                Err(failure) if failure.retry != RetryPolicy::Never => {
                    if !std::mem::replace(&mut self.is_reported, true) {
                        failure.print_as_outage();
                    }
                    sleep(RECONNECT_BACKOFF).await;
                }
                outcome => {
                    self.is_reported = false;
                    return outcome;
                }
            }
        }
    }
}

/// Prepares a watch that moves to another server when its own fails.
///
/// # Errors
/// An endpoint is malformed.
pub(crate) fn watch(settings: &Settings, request: WatchCreateRequest) -> Result<Watcher, Failure> {
    Ok(Watcher::new(Servers::with_leader(settings)?.servers, request))
}

/// The settings with which [`balsa_backup`] connects to a cluster.
///
/// # Errors
/// There are no endpoints, or one is malformed.
pub(crate) fn connector(settings: &Settings) -> Result<grpc::Config, Failure> {
    grpc::Servers::new(settings.connection())?;
    Ok(settings.connection())
}

/// Runs one request. See [`Servers::request`].
///
/// # Errors
/// The connection or the request failed, or the deadline passed.
pub(crate) async fn run_request<T>(
    settings: &Settings,
    endpoints: &[String],
    kind: RequestKind,
    send: impl AsyncFn(Connection) -> Result<T, Failure>,
) -> Result<T, Failure> {
    Servers::new(settings, endpoints)?.request(kind, send).await
}

/// Removes the user, the password and the path from an endpoint. Connections ignore these parts,
/// but messages would repeat them.
pub(crate) fn only_address(endpoint: &str) -> String {
    match EndpointParts::split(endpoint) {
        Ok(parts) if parts.socket.is_none() => {
            let scheme = parts.uses_tls.map_or("", |tls| if tls { "https://" } else { "http://" });
            let port = parts.port.map(|port| format!(":{port}")).unwrap_or_default();
            format!("{scheme}{}{port}", parts.host)
        }
        _ => endpoint.to_owned(),
    }
}

/// Fetches a page from an endpoint over HTTP, within the command timeout.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn fetch_page(
    settings: &Settings,
    endpoint: &str,
    path: &str,
) -> Result<String, String> {
    let target =
        Target::new(endpoint, &settings.connection()).map_err(|error| error.to_string())?;
    let page = timeout(settings.command_timeout, target.fetch_page(path)).await;
    page.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
}
