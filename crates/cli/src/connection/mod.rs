//! Connections to servers.
//!
//! A command has one deadline for everything. Until then it looks for a server among the endpoints
//! ([`Servers`]) and sends its request. If the connection breaks or the server is not available, a
//! read is retried on the next server. A write is retried only if it was certainly not executed
//! ([`ConnectionError`](crate::failure::ConnectionError)), since it must not be executed twice.
//!
//! Some commands run until they are stopped. They continue on another server when one fails: a
//! [`watch`] after the last revision that it has returned, the renewal of a [`lease`] while that
//! may still exist.

pub mod lease;
mod target;
pub mod watch;

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use prost::Message;
use proto::etcdserverpb::AuthenticateRequest;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use target::Target;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::channel::{Channel, ResponseFuture};
use tower_service::Service;

use crate::failure::{Exit, Failure, Retry};
use crate::settings::Settings;
use crate::terminal;

/// The pause before a request is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// The pause before a command that runs until it is stopped tries again.
const LONG_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The error of a server without users when a client logs in.
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

/// The errors of a server for a token that has ended, or for a missing one.
const LOGIN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// How often a request is repeated with a new token. Each change of users outdates a JWT.
const MAX_LOGINS: usize = 10;

/// The capacity of a stream's queue of unsent requests.
const STREAM_CAPACITY: usize = 100;

/// A type-erased future of a command or a request.
pub type BoxFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

/// The kind of a request, which decides whether it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// It changes nothing, so it can always be retried.
    Read,
    /// It changes something, and must not be executed twice.
    Write,
    /// It changes something, but repeating it does no harm.
    Repeatable,
    /// It takes long, and the server continues it without the client. Repeating it does no harm.
    Maintenance,
}

/// A connection to one server, and the transport of all generated gRPC clients.
#[derive(Clone)]
pub struct Connection {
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
    /// The login failed. The request was not sent yet.
    async fn new(
        settings: &Settings,
        channel: Channel,
        require_leader: bool,
    ) -> Result<Connection, Failure> {
        let mut connection = Connection {
            channel,
            metadata: HeaderMap::new(),
            max_request_bytes: settings.max_request_bytes,
            max_response_bytes: settings.max_recv_bytes,
        };
        let token = log_in(settings, connection.clone()).await.map_err(|failure| {
            let retry = match failure.retry {
                Retry::Never => Retry::Never,
                Retry::Reads | Retry::All => Retry::All,
            };
            Failure { exit: Exit::BadConnection, retry, ..failure }
        })?;
        if let Some(token) = token {
            let token = HeaderValue::try_from(token)
                .map_err(|_| Failure::new(Exit::BadArguments, "the token is malformed"))?;
            connection.metadata.insert("token", token);
        }
        if require_leader {
            connection.metadata.insert("hasleader", HeaderValue::from_static("true"));
        }
        Ok(connection)
    }

    /// A client of the KV service, with the configured limit on response size.
    pub fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.clone()).max_decoding_message_size(self.max_response_bytes)
    }

    /// A client of the Lease service.
    pub fn lease(&self) -> LeaseClient<Connection> {
        LeaseClient::new(self.clone())
    }

    /// A client of the Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Connection> {
        MaintenanceClient::new(self.clone())
    }

    /// Rejects a request that is too long, before it is sent.
    ///
    /// # Errors
    /// It is too long.
    pub fn check_length(&self, request: &impl Message) -> Result<(), Failure> {
        let size = request.encoded_len();
        if size > self.max_request_bytes {
            return Err(Failure::too_long(size, self.max_request_bytes));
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

/// The token for a new connection, if one is needed.
async fn log_in(settings: &Settings, connection: Connection) -> Result<Option<String>, Failure> {
    let user = settings.user.clone().filter(|(_, password)| !password.is_empty());
    let (Some((name, password)), None) = (user, &settings.token) else {
        return Ok(settings.token.clone());
    };
    match AuthClient::new(connection).authenticate(AuthenticateRequest { name, password }).await {
        Ok(answer) => Ok(Some(answer.into_inner().token)),
        // If the server has no users, the command continues without a login, as in etcdctl.
        Err(status) if status.message() == NO_AUTH => Ok(None),
        Err(status) => Err(status.into()),
    }
}

/// Runs one request. See [`Servers::request`].
///
/// # Errors
/// Errors of the connection and of the request, and the deadline.
pub async fn run_request<T>(
    settings: &Settings,
    endpoints: &[String],
    kind: RequestKind,
    ask: impl AsyncFn(Connection) -> Result<T, Failure>,
) -> Result<T, Failure> {
    Servers::new(settings, endpoints)?.request(kind, ask).await
}

/// Reads a page of an endpoint's HTTP interface, within the command timeout.
///
/// # Errors
/// Why it cannot be read, as text.
pub async fn fetch_page(settings: &Settings, endpoint: &str, path: &str) -> Result<String, String> {
    let target = Target::new(endpoint, settings).map_err(|failure| failure.message().to_owned())?;
    let page = timeout(settings.command_timeout, target.fetch_page(path)).await;
    page.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
}

/// Adds the previous failure as a hint.
fn with_last_error(failure: Failure, last: &Option<String>) -> Failure {
    match last {
        Some(last) => failure.with_hint(format_args!("the last attempt failed: {last}")),
        None => failure,
    }
}

/// The failure for a request without a response before the deadline.
fn timed_out(server: &str, kind: RequestKind) -> Failure {
    let outcome = match kind {
        RequestKind::Read | RequestKind::Repeatable => "",
        RequestKind::Write => {
            "; whether the write was done is not known, read before you repeat it"
        }
        RequestKind::Maintenance => {
            return Failure::deadline().with_hint(format_args!(
                "{server} continues the operation, and still accepts reads and writes; set a \
                 longer --command-timeout to wait until it is finished"
            ));
        }
    };
    Failure::deadline().with_hint(format_args!(
        "{server} took the request and did not answer in time{outcome}. `kvctl endpoint status` \
         shows whether there is a leader, --command-timeout gives more time"
    ))
}

/// Adds a hint if a write may have been executed.
fn with_outcome_hint(failure: Failure, kind: RequestKind) -> Failure {
    if failure.hint.is_none() && failure.retry == Retry::Reads && kind == RequestKind::Write {
        return failure
            .with_hint("whether the write was done is not known: read before you repeat it");
    }
    failure
}

/// The delay before the next endpoint is tried in parallel.
const ATTEMPT_DELAY: Duration = Duration::from_millis(50);

/// The pause before a failed endpoint is tried again.
const DIAL_PAUSE: Duration = Duration::from_millis(100);

/// The servers of a command.
///
/// The endpoints are tried in their order. If one fails, the next one is tried immediately. If one
/// is slow, the next one is tried in parallel after a short delay (as in RFC 8305 for the addresses
/// of one host), so a hanging server costs only a fraction of a second. A failed endpoint is tried
/// again after a pause, so that a server that is just starting is found.
///
/// An open connection is used for all requests until one fails.
pub struct Servers {
    settings: Settings,
    /// Whether requests fail at a server that has lost its leader.
    require_leader: bool,
    targets: Vec<Target>,
    /// The last error of each target.
    problems: Vec<Option<String>>,
    /// The index of the target that is tried first.
    first: usize,
    /// The index of the target that was connected last.
    current: usize,
    /// The connection to the current target, while it is open.
    open: Option<Connection>,
    /// Whether the user was told that no server responds.
    is_reported: bool,
}

impl Servers {
    /// Parses the endpoints.
    ///
    /// # Errors
    /// There are none, or one is malformed.
    pub fn new(settings: &Settings, endpoints: &[String]) -> Result<Servers, Failure> {
        let targets = endpoints.iter().map(|endpoint| Target::new(endpoint, settings));
        let targets = targets.collect::<Result<Vec<_>, _>>()?;
        if targets.is_empty() {
            return Err(Failure::new(Exit::BadConnection, "etcdclient: no available endpoints")
                .with_hint("name the servers with --endpoints"));
        }
        Ok(Servers {
            settings: settings.clone(),
            require_leader: false,
            problems: vec![None; targets.len()],
            targets,
            first: 0,
            current: 0,
            open: None,
            is_reported: false,
        })
    }

    /// As [`Servers::new`], for streams that stay open. A server that loses its leader ends them,
    /// so that they can continue on another one.
    ///
    /// # Errors
    /// As for [`Servers::new`].
    pub fn with_leader(settings: &Settings) -> Result<Servers, Failure> {
        let servers = Servers::new(settings, &settings.endpoints)?;
        Ok(Servers { require_leader: true, ..servers })
    }

    /// Runs a request within the command timeout. Retries it on other servers if its kind allows
    /// that.
    ///
    /// # Errors
    /// Errors of the connection and of the request, and the deadline.
    pub async fn request<T>(
        &mut self,
        kind: RequestKind,
        ask: impl AsyncFn(Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // The closure's type is erased, so that the retry loop is compiled once, not per request.
        let response = Cell::new(None);
        let attempt = |connection| -> BoxFuture<'_> {
            let (response, sent) = (&response, ask(connection));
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
                    (logins, self.open) = (logins + 1, None);
                    continue;
                }
                Err(failure) if failure.retry != Retry::Never => failure,
                outcome => return outcome,
            };
            self.leave();
            let can_repeat = failure.retry == Retry::All || kind != RequestKind::Write;
            if !can_repeat || Instant::now() >= deadline {
                return Err(with_outcome_hint(failure, kind));
            }
            last = Some(format!("{}: {}", self.name(), failure.message()));
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Runs a request, and repeats it until a server responds, however long that takes. The request
    /// must be harmless if it is executed twice.
    ///
    /// # Errors
    /// Errors that another server would return too.
    pub async fn request_until_answered<T>(
        &mut self,
        kind: RequestKind,
        ask: impl AsyncFn(Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            match self.request(kind, &ask).await {
                Err(failure) if failure.retry != Retry::Never => self.wait(&failure).await,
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
    /// None responds before the deadline, or the login has failed.
    pub async fn connect(&mut self, deadline: Instant) -> Result<Connection, Failure> {
        if let Some(connection) = &self.open {
            return Ok(connection.clone());
        }
        let (number, channel) = self.dial(deadline).await?;
        self.current = number;
        let login = Connection::new(&self.settings, channel, self.require_leader);
        let login = timeout_at(deadline, login).await;
        let connection = login.map_err(|_| {
            Failure::deadline().with_hint(format_args!(
                "{} did not answer the login in time. A login needs a leader; its page /readyz \
                 and its log show whether there is one",
                self.name()
            ))
        })??;
        Ok(self.open.insert(connection).clone())
    }

    /// Whether a new connection, with a new login, may help.
    fn needs_login(&self, error: &str) -> bool {
        self.settings.user.is_some() && LOGIN_ERRORS.iter().any(|known| error.ends_with(known))
    }

    /// Closes the connection. The next one is to another server if possible.
    fn leave(&mut self) {
        self.open = None;
        self.first = (self.current + 1) % self.targets.len();
    }

    /// Leaves the server after a failure, tells the user once, and pauses.
    async fn wait(&mut self, failure: &Failure) {
        self.leave();
        if !self.is_reported {
            self.is_reported = true;
            // The hint says why there is no answer in time.
            let is_timeout = failure.message == Failure::deadline().message;
            let hint = failure.hint.as_deref().filter(|_| is_timeout);
            let reason = hint.unwrap_or(failure.message());
            terminal::print_note(format_args!("waiting for a server: {reason}"));
        }
        sleep(LONG_RETRY_BACKOFF).await;
    }

    /// Opens a channel to the first server that responds. Returns its number.
    ///
    /// # Errors
    /// None responds before the deadline.
    async fn dial(&mut self, deadline: Instant) -> Result<(usize, Channel), Failure> {
        let mut attempts = JoinSet::new();
        let all = self.targets.len();
        let mut waiting: VecDeque<usize> =
            (0..all).map(|number| (self.first + number) % all).collect();
        loop {
            if let Some(number) = waiting.pop_front() {
                let target = self.targets[number].clone();
                attempts.spawn(async move { (number, target.connect().await) });
            }
            tokio::select! {
                biased;
                Some(attempt) = attempts.join_next() => match attempt {
                    Ok((number, Ok(channel))) => return Ok((number, channel)),
                    Ok((number, Err(problem))) => {
                        self.problems[number] = Some(problem);
                        let target = self.targets[number].clone();
                        attempts.spawn(async move {
                            sleep(DIAL_PAUSE).await;
                            (number, target.connect().await)
                        });
                    }
                    Err(error) => {
                        return Err(Failure::new(Exit::Error, format!("dialling failed: {error}")));
                    }
                },
                () = sleep_until(deadline) => return Err(self.unreachable()),
                () = sleep(ATTEMPT_DELAY), if !waiting.is_empty() => {}
            }
        }
    }

    /// The name of the server that was connected last.
    fn name(&self) -> &str {
        &self.targets[self.current].name
    }

    fn unreachable(&self) -> Failure {
        let problems = self.targets.iter().zip(&self.problems).map(|(target, problem)| {
            format!("{} ({})", target.name, problem.as_deref().unwrap_or("it does not answer"))
        });
        let problems: Vec<String> = problems.collect();
        let problems = problems.join(", ");
        let advice = match problems.contains("TLS") {
            true => "see --cacert, --cert and --key (for the destination of a mirror: --dest-…)",
            false => "is a server running there? --endpoints names others",
        };
        Failure::deadline().with_hint(format_args!("no connection to {problems}; {advice}"))
    }
}
