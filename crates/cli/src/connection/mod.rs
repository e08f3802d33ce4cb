//! Connections to servers.
//!
//! A single deadline covers a whole command: finding a server among the endpoints ([`Servers`]) and
//! sending the request. If the connection breaks or the server is unavailable, a read is retried on
//! the next server. A write must not execute twice, so it is retried only if it certainly did not
//! execute ([`ConnectionError`](crate::failure::ConnectionError)).
//!
//! Long-running commands fail over to another server: a [`watch`] resumes after the last revision
//! it delivered, and a [`lease`] keep-alive continues for as long as the lease may be alive.

mod connector;
pub(crate) mod lease;
mod target;
pub(crate) mod watch;

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use balsa_proto::STANDBY_METADATA;
use balsa_proto::balsa::monitor::v1::monitor_client::MonitorClient;
use balsa_proto::etcdserverpb::AuthenticateRequest;
use balsa_proto::etcdserverpb::auth_client::AuthClient;
use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::{Channel, ResponseFuture};
use prost::Message;
use target::Target;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tower_service::Service;

use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::Settings;
use crate::terminal;

pub(crate) use connector::ClusterConnector;

/// The backoff before a request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// The backoff before a long-running command reconnects.
const LONG_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The gRPC metadata that makes a request fail at once on a server that knows no leader.
const REQUIRE_LEADER: &str = "hasleader";

/// The response to a login when authentication is disabled.
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

/// The errors for an expired or missing token.
const LOGIN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// How many times a request is retried with a new token. One retry may not be enough, because every
/// change to the users invalidates all JWTs.
const MAX_LOGINS: usize = 10;

/// The services that kvctl may call on a standby. Calls to them carry `STANDBY_METADATA`, which
/// tells a standby to serve the call. The KV and Lease services are left out, because a standby's
/// data is stale.
const ADMINISTRATION: [&str; 3] =
    ["/etcdserverpb.Auth/", "/etcdserverpb.Cluster/", "/etcdserverpb.Maintenance/"];

/// The capacity of a stream's queue of unsent requests.
const STREAM_CAPACITY: usize = 100;

/// A type-erased future of a command or a request.
pub(crate) type BoxFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

/// The kind of a request, which decides whether it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Changes nothing, so it can always be retried.
    Read,
    /// Changes state, and must not execute twice.
    Write,
    /// Changes state, but is safe to repeat.
    Idempotent,
    /// Slow, safe to repeat, and continues on the server after the client disconnects.
    Maintenance,
}

/// A connection to one server, and the transport of all generated gRPC clients.
#[derive(Clone)]
pub(crate) struct Connection {
    channel: Channel,
    /// The gRPC metadata that is added to every request.
    metadata: HeaderMap,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

impl Connection {
    /// Wraps an open channel, and logs in.
    ///
    /// # Errors
    /// The login failed. The command's request has not been sent.
    async fn new(
        settings: &Settings,
        channel: Channel,
        require_leader: bool,
    ) -> Result<Connection, Failure> {
        let mut connection = Connection::anonymous(settings, channel);
        connection.log_in(settings).await.map_err(|failure| {
            let retry = match failure.retry {
                RetryPolicy::Never => RetryPolicy::Never,
                RetryPolicy::Reads | RetryPolicy::All => RetryPolicy::All,
            };
            Failure { exit: ExitKind::BadConnection, retry, ..failure }
        })?;

        if require_leader {
            connection.metadata.insert(REQUIRE_LEADER, HeaderValue::from_static("true"));
        }

        Ok(connection)
    }

    /// Makes one attempt to connect to an endpoint, without logging in. The endpoint may come from
    /// the user or from the member list.
    ///
    /// # Errors
    /// The endpoint is malformed or unreachable, or it would expose the credentials.
    pub(crate) async fn open(settings: &Settings, endpoint: &str) -> Result<Connection, Failure> {
        // A member may advertise a URL without TLS. If the user's endpoints all use TLS, do not
        // send credentials to such a URL.
        let Settings { endpoints, tls, user, token, .. } = settings;
        let is_insecure = |endpoint: &str| endpoint.starts_with("http://");
        let uses_tls = |endpoint: &String| {
            endpoint.starts_with("https://") || (tls.is_some() && !is_insecure(endpoint))
        };
        if is_insecure(endpoint)
            && (user.is_some() || token.is_some())
            && endpoints.iter().all(uses_tls)
        {
            return Err(Failure::new(
                ExitKind::BadConnection,
                "credentials are not sent to a URL without TLS",
            ));
        }

        let failed =
            |why| Failure { retry: RetryPolicy::All, ..Failure::new(ExitKind::Error, why) };
        let channel = Target::new(endpoint, settings)?.connect().await.map_err(failed)?;
        Ok(Connection::anonymous(settings, channel))
    }

    fn anonymous(settings: &Settings, channel: Channel) -> Connection {
        Connection {
            channel,
            metadata: HeaderMap::new(),
            max_request_bytes: settings.max_request_bytes,
            max_response_bytes: settings.max_recv_bytes,
        }
    }

    async fn log_in(&mut self, settings: &Settings) -> Result<(), Failure> {
        if let Some(token) = obtain_token(settings, self.clone()).await? {
            let token = HeaderValue::try_from(token)
                .map_err(|_| Failure::new(ExitKind::BadArguments, "the token is malformed"))?;
            self.metadata.insert("token", token);
        }
        Ok(())
    }

    /// Logs in. If the server knows no leader, this fails at once instead of waiting for an
    /// election.
    ///
    /// # Errors
    /// The server knows no leader, or rejects the login.
    pub(crate) async fn log_in_if_leader_is_known(
        &mut self,
        settings: &Settings,
    ) -> Result<(), Failure> {
        self.metadata.insert(REQUIRE_LEADER, HeaderValue::from_static("true"));
        let login = match timeout(settings.dial_timeout, self.log_in(settings)).await {
            Ok(login) => login,
            // The leader may have failed just before the first attempt. By now the server has
            // noticed, and fails the second attempt at once.
            Err(_) => self.log_in(settings).await,
        };
        self.metadata.remove(REQUIRE_LEADER);
        login
    }

    /// Reuses the login of a connection to another member.
    pub(crate) fn with_token_of(self, other: &Connection) -> Connection {
        Connection { metadata: other.metadata.clone(), ..self }
    }

    /// A client of the KV service, with the configured limit on response size.
    pub(crate) fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.clone()).max_decoding_message_size(self.max_response_bytes)
    }

    /// A client of the Lease service.
    pub(crate) fn lease(&self) -> LeaseClient<Connection> {
        LeaseClient::new(self.clone())
    }

    /// A client of the Maintenance service.
    pub(crate) fn maintenance(&self) -> MaintenanceClient<Connection> {
        MaintenanceClient::new(self.clone())
    }

    /// A client of Balsa's Monitor service, with the configured limit on response size.
    pub(crate) fn monitor(&self) -> MonitorClient<Connection> {
        MonitorClient::new(self.clone()).max_decoding_message_size(self.max_response_bytes)
    }

    /// Rejects an oversized request before it is sent.
    ///
    /// # Errors
    /// The request exceeds `--max-request-bytes`.
    pub(crate) fn check_size(&self, request: &impl Message) -> Result<(), Failure> {
        let size = request.encoded_len();
        if size > self.max_request_bytes {
            return Err(Failure::too_large(size, self.max_request_bytes));
        }
        Ok(())
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        if ADMINISTRATION.iter().any(|service| request.uri().path().starts_with(service)) {
            request.headers_mut().insert(STANDBY_METADATA, HeaderValue::from_static("true"));
        }
        request.headers_mut().extend(self.metadata.clone());
        self.channel.call(request)
    }
}

/// Creates the request side of a bidirectional stream, with `first` already queued.
///
/// etcd sends its response headers only with the first response, and tonic's call does not return
/// before the headers arrive. A call with an empty queue would therefore hang.
fn request_stream<T>(first: T) -> (mpsc::Sender<T>, ReceiverStream<T>) {
    let (sender, receiver) = mpsc::channel(STREAM_CAPACITY);
    sender.try_send(first).expect("a new queue has capacity");
    (sender, ReceiverStream::new(receiver))
}

/// Obtains the token for a new connection, if one is needed.
async fn obtain_token(
    settings: &Settings,
    connection: Connection,
) -> Result<Option<String>, Failure> {
    let (Some((name, password)), None) = (settings.user.clone(), &settings.token) else {
        return Ok(settings.token.clone());
    };
    let password = password.read()?;
    if password.is_empty() {
        return Ok(None);
    }

    match AuthClient::new(connection).authenticate(AuthenticateRequest { name, password }).await {
        Ok(response) => Ok(Some(response.into_inner().token)),
        // As in etcdctl, continue unauthenticated if authentication is disabled.
        Err(status) if status.message() == NO_AUTH => Ok(None),
        Err(status) => Err(status.into()),
    }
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

/// Fetches a page from an endpoint over HTTP, within the command timeout.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn fetch_page(
    settings: &Settings,
    endpoint: &str,
    path: &str,
) -> Result<String, String> {
    let target = Target::new(endpoint, settings).map_err(|failure| failure.message().to_owned())?;
    let page = timeout(settings.command_timeout, target.fetch_page(path)).await;
    page.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
}

/// Whether an error message means that the token has expired or is missing.
pub(crate) fn is_login_error(message: &str) -> bool {
    LOGIN_ERRORS.iter().any(|known| message.ends_with(known))
}

/// Adds `last`, the error of the previous attempt, to `failure` as a hint.
fn with_last_error(failure: Failure, last: &Option<String>) -> Failure {
    match last {
        Some(last) => failure.with_hint(format_args!("the last attempt failed: {last}")),
        None => failure,
    }
}

/// The hint for a write that got no response. It deliberately does not advise reading the key to
/// find out the outcome, because the write could still commit after that read.
const UNKNOWN_OUTCOME: &str = "the write may have been applied, or may still be applied later: \
     retry only a write that is safe to repeat, such as a `kvctl txn` that compares the key's \
     revision";

/// The failure for a request that got no response before the deadline.
fn timed_out(server: &str, kind: RequestKind) -> Failure {
    let outcome = match kind {
        RequestKind::Read | RequestKind::Idempotent => String::new(),
        RequestKind::Write => format!("; {UNKNOWN_OUTCOME}"),
        RequestKind::Maintenance => {
            return Failure::deadline().with_hint(format_args!(
                "{server} continues the operation, and still accepts reads and writes; set a \
                 longer --command-timeout to wait for it to finish"
            ));
        }
    };

    Failure::deadline().with_hint(format_args!(
        "{server} accepted the request but did not respond in time{outcome}. `kvctl status` \
         shows whether there is a leader; --command-timeout allows more time"
    ))
}

/// If a failed write may have been executed nevertheless, adds a hint that warns the user of this.
/// An existing hint is kept instead.
fn with_outcome_hint(failure: Failure, kind: RequestKind) -> Failure {
    if failure.hint.is_none() && failure.retry == RetryPolicy::Reads && kind == RequestKind::Write {
        return failure.with_hint(UNKNOWN_OUTCOME);
    }
    failure
}

/// The delay before the next endpoint is tried in parallel.
const ATTEMPT_DELAY: Duration = Duration::from_millis(50);

/// The backoff before a failed endpoint is dialed again.
const DIAL_BACKOFF: Duration = Duration::from_millis(100);

/// The servers that a command can use.
///
/// Endpoints are tried in order. If one fails, the next is tried immediately. If one is slow, the
/// next is tried in parallel after a short delay (like Happy Eyeballs, RFC 8305), so a hung server
/// costs only a fraction of a second. A failed endpoint is retried after a backoff, in case its
/// server is still starting.
///
/// An open connection is reused until a request fails.
pub(crate) struct Servers {
    settings: Settings,
    /// Whether a server that has lost its leader should fail requests.
    require_leader: bool,
    targets: Vec<Target>,
    /// The last error of each target.
    errors: Vec<Option<String>>,
    /// The index of the target that is tried first.
    first: usize,
    /// The index of the most recently connected target.
    current: usize,
    /// The connection to the current target, while it is open.
    open: Option<Connection>,
    /// Whether the current outage has been reported to the user.
    is_reported: bool,
}

impl Servers {
    /// Parses the endpoints.
    ///
    /// # Errors
    /// There are none, or one is malformed.
    pub(crate) fn new(settings: &Settings, endpoints: &[String]) -> Result<Servers, Failure> {
        let targets = endpoints.iter().map(|endpoint| Target::new(endpoint, settings));
        let targets = targets.collect::<Result<Vec<_>, _>>()?;
        if targets.is_empty() {
            return Err(Failure::new(
                ExitKind::BadConnection,
                "etcdclient: no available endpoints",
            )
            .with_hint("list the servers with --endpoints"));
        }

        Ok(Servers {
            settings: settings.clone(),
            require_leader: false,
            errors: vec![None; targets.len()],
            targets,
            first: 0,
            current: 0,
            open: None,
            is_reported: false,
        })
    }

    /// Like [`Servers::new`], but for long-lived streams. A server that loses its leader is asked
    /// to close the streams, so that the caller can reopen them on another server.
    ///
    /// # Errors
    /// As for [`Servers::new`].
    pub(crate) fn with_leader(settings: &Settings) -> Result<Servers, Failure> {
        let servers = Servers::new(settings, &settings.endpoints)?;
        Ok(Servers { require_leader: true, ..servers })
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

    /// The retry loop of [`Servers::request`].
    async fn retry<'a>(
        &mut self,
        kind: RequestKind,
        attempt: &dyn Fn(Connection) -> BoxFuture<'a>,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + self.settings.command_timeout;
        let mut last: Option<String> = None;
        let mut logins = 0;
        loop {
            let outcome = match self.connect(deadline).await {
                Ok(connection) => timeout_at(deadline, attempt(connection))
                    .await
                    .unwrap_or_else(|_| Err(timed_out(self.name(), kind))),
                Err(failure) => Err(with_last_error(failure, &last)),
            };

            let failure = match outcome {
                Err(failure) if logins < MAX_LOGINS && self.needs_login(failure.message()) => {
                    logins += 1;
                    self.open = None;
                    continue;
                }
                Err(failure) if failure.retry != RetryPolicy::Never => failure,
                outcome => return outcome,
            };

            self.disconnect();

            let can_retry = failure.retry == RetryPolicy::All || kind != RequestKind::Write;
            if !can_retry || Instant::now() >= deadline {
                return Err(with_outcome_hint(failure, kind));
            }

            last = Some(format!("{}: {}", self.name(), failure.message()));
            sleep(RETRY_BACKOFF).await;
        }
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
                    self.back_off(&failure).await
                }
                outcome => {
                    self.is_reported = false;
                    return outcome;
                }
            }
        }
    }

    /// Returns the open connection, or connects to the first server that responds and logs in.
    ///
    /// # Errors
    /// No server responded before the deadline, or the login failed.
    pub(crate) async fn connect(&mut self, deadline: Instant) -> Result<Connection, Failure> {
        if let Some(connection) = &self.open {
            return Ok(connection.clone());
        }

        let (index, channel) = self.dial(deadline).await?;
        self.current = index;

        let login = Connection::new(&self.settings, channel, self.require_leader);
        let login = timeout_at(deadline, login).await;
        let connection = login.map_err(|_| {
            Failure::deadline().with_hint(format_args!(
                "{} did not respond to the login in time. A login needs a leader; the server's /readyz \
                 and log show whether there is one",
                self.name()
            ))
        })??;

        Ok(self.open.insert(connection).clone())
    }

    /// Whether reconnecting and logging in again may fix the error.
    fn needs_login(&self, error: &str) -> bool {
        self.settings.user.is_some() && is_login_error(error)
    }

    /// Drops the connection. The next connection goes to another server if possible.
    fn disconnect(&mut self) {
        self.open = None;
        self.first = (self.current + 1) % self.targets.len();
    }

    /// Disconnects after a failure, reports the outage once, and backs off.
    async fn back_off(&mut self, failure: &Failure) {
        self.disconnect();
        if !self.is_reported {
            self.is_reported = true;
            // For a timeout, only the hint gives the cause.
            let is_timeout = failure.message == Failure::deadline().message;
            let hint = failure.hint.as_deref().filter(|_| is_timeout);
            let reason = hint.unwrap_or(failure.message());
            terminal::print_note(format_args!("waiting for a server: {reason}"));
        }
        sleep(LONG_RETRY_BACKOFF).await;
    }

    /// Opens a channel to the first server that responds, and returns it with that server's index.
    ///
    /// # Errors
    /// No server responded before the deadline.
    async fn dial(&mut self, deadline: Instant) -> Result<(usize, Channel), Failure> {
        let mut attempts = JoinSet::new();
        let all = self.targets.len();
        let mut waiting: VecDeque<usize> =
            (0..all).map(|index| (self.first + index) % all).collect();

        loop {
            if let Some(index) = waiting.pop_front() {
                let target = self.targets[index].clone();
                attempts.spawn(async move { (index, target.connect().await) });
            }

            tokio::select! {
                biased;
                Some(attempt) = attempts.join_next() => match attempt {
                    Ok((index, Ok(channel))) => return Ok((index, channel)),
                    Ok((index, Err(error))) => {
                        self.errors[index] = Some(error);
                        let target = self.targets[index].clone();
                        attempts.spawn(async move {
                            sleep(DIAL_BACKOFF).await;
                            (index, target.connect().await)
                        });
                    }
                    Err(error) => {
                        return Err(Failure::new(ExitKind::Error, format!("dialing failed: {error}")));
                    }
                },
                () = sleep_until(deadline) => return Err(self.unreachable()),
                () = sleep(ATTEMPT_DELAY), if !waiting.is_empty() => {}
            }
        }
    }

    /// The name of the most recently connected server.
    fn name(&self) -> &str {
        &self.targets[self.current].name
    }

    fn unreachable(&self) -> Failure {
        let errors = self.targets.iter().zip(&self.errors).map(|(target, error)| {
            format!("{} ({})", target.name, error.as_deref().unwrap_or("no response"))
        });
        let errors: Vec<String> = errors.collect();
        let errors = errors.join(", ");
        let hint = if errors.contains("TLS") {
            "see --cacert, --cert and --key (--dest-… for a mirror's destination)"
        } else {
            "check that a server is running, or set --endpoints"
        };
        Failure::deadline().with_hint(format_args!("no connection to {errors}; {hint}"))
    }
}
