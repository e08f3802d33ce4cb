//! Finds a member among the endpoints, and retries requests.
//!
//! A single deadline covers a whole request: finding a server, logging in and sending. If the
//! connection breaks or the server is unavailable, a read is retried on the next server. A write
//! must not execute twice, so it is retried only if it certainly did not execute.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use balsa_panics::lock;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::HeaderValue;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{AttemptError, CallError, Config, Connection, RequestKind, RetryPolicy, Target};

/// The backoff before the first retry of a request. It doubles, up to [`RECONNECT_BACKOFF`].
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// The backoff before a long-lived stream is opened again.
pub const RECONNECT_BACKOFF: Duration = Duration::from_millis(200);

/// A request is not retried with less time left than this. Such an attempt would probably time out,
/// which would turn a write that certainly failed into one with an unknown outcome.
const MIN_ATTEMPT: Duration = Duration::from_millis(100);

/// How many times a request is retried with a new token. One retry may not be enough, because every
/// change to the users invalidates all JWTs.
const MAX_LOGINS: usize = 10;

/// The delay before the next endpoint is tried in parallel.
const ATTEMPT_DELAY: Duration = Duration::from_millis(50);

/// The backoff before a failed endpoint is dialed again.
const DIAL_BACKOFF: Duration = Duration::from_millis(100);

/// The servers of one cluster. Concurrent requests share one connection, which is reused until a
/// request fails.
///
/// Endpoints are tried in order. If one fails, the next is tried immediately. If one is slow, the
/// next is tried in parallel after a short delay (like Happy Eyeballs, RFC 8305), so a hung server
/// costs only a fraction of a second. A failed endpoint is retried after a backoff, in case its
/// server is still starting.
#[derive(Debug)]
pub struct Servers {
    config: Config,
    requires_leader: bool,
    targets: Vec<Target>,
    state: Mutex<State>,
    /// Whether the current outage has been reported.
    is_reported: AtomicBool,
    /// Held by the one caller that connects and logs in for all of them.
    connecting: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The connection to the current target, while it is in use.
    open: Option<Connection>,
    /// The index of the most recently connected target.
    current: usize,
    /// The index of the target that is tried first.
    first: usize,
    /// The last error of each target.
    errors: Vec<Option<String>>,
    /// The outcome of the last login, until a server rejects it. All members accept the same token.
    login: Option<Login>,
}

#[derive(Clone, Debug)]
struct Login {
    /// `None` if no token is needed.
    token: Option<HeaderValue>,
}

impl Servers {
    /// Parses the endpoints. Nothing is connected yet.
    ///
    /// # Errors
    ///
    /// There is no endpoint, or one is malformed.
    pub fn new(config: Config) -> Result<Servers, CallError> {
        let targets = config.endpoints.iter().map(|endpoint| Target::new(endpoint, &config));
        let targets = targets.collect::<Result<Vec<_>, _>>()?;
        if targets.is_empty() {
            return Err(CallError::NoEndpoints);
        }

        let state = State { errors: vec![None; targets.len()], ..State::default() };
        Ok(Servers {
            config,
            requires_leader: false,
            targets,
            state: Mutex::new(state),
            is_reported: AtomicBool::new(false),
            connecting: tokio::sync::Mutex::default(),
        })
    }

    /// Asks a server that has lost its leader to fail calls and to close streams, so that they move
    /// to another server.
    #[must_use]
    pub fn requiring_leader(self) -> Servers {
        Servers { requires_leader: true, ..self }
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Runs a request within [`Config::request_timeout`], retrying on other servers if `kind` allows
    /// it.
    ///
    /// # Errors
    ///
    /// The connection or the request failed, or the deadline passed.
    pub async fn request<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        kind: RequestKind,
        send: impl Fn(Connection) -> F,
    ) -> Result<T, E> {
        self.request_within(self.config.request_timeout, kind, send).await
    }

    /// Like [`Servers::request`], but within `limit`.
    ///
    /// # Errors
    ///
    /// Those of [`Servers::request`].
    pub async fn request_within<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        limit: Duration,
        kind: RequestKind,
        send: impl Fn(Connection) -> F,
    ) -> Result<T, E> {
        let deadline = deadline_in(limit);
        let mut last: Option<(&str, E)> = None;
        let mut backoff = RETRY_BACKOFF;
        let mut logins = 0;

        loop {
            let error = match self.connect(deadline).await {
                Ok(connection) => {
                    let responses = connection.responses();
                    let response = send(connection.clone());
                    let error = match timeout_at(deadline, response).await {
                        Ok(Ok(response)) => return Ok(response),
                        Ok(Err(error)) => error,
                        Err(_) => {
                            connection.give_up_if_silent(responses);
                            connection.timed_out(kind).into()
                        }
                    };

                    if logins < MAX_LOGINS && error.is_login_error() && self.log_out(&connection) {
                        logins += 1;
                        continue;
                    }
                    if error.retry_policy() != RetryPolicy::Never {
                        self.abandon(&connection);
                    }
                    error
                }
                Err(error) => match last {
                    Some((endpoint, last)) if Instant::now() >= deadline => {
                        return Err(last.followed_by(endpoint, error));
                    }
                    _ => error.into(),
                },
            };

            let can_retry = match error.retry_policy() {
                RetryPolicy::Never => false,
                RetryPolicy::Reads => kind != RequestKind::Write,
                RetryPolicy::All => true,
            };
            if !can_retry || Instant::now() >= deadline {
                return Err(error);
            }

            let endpoint = &self.targets[lock(&self.state).current].name;
            if Instant::now() + backoff + MIN_ATTEMPT >= deadline {
                return Err(error.followed_by(endpoint, self.unreachable()));
            }
            last = Some((endpoint, error));
            sleep(backoff).await;
            backoff = RECONNECT_BACKOFF.min(2 * backoff);
        }
    }

    /// Runs a small request that is safe to repeat. Whenever a server has not responded to any
    /// call for `patience`, the request is also sent to the next server. The first outcome counts, so
    /// a hung server costs only that time, and a slow one can still succeed.
    pub(crate) async fn hedged_request<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        patience: Duration,
        send: impl Fn(Connection) -> F,
    ) -> Result<T, E> {
        let latest = Mutex::new(None);
        let send = |connection: Connection| {
            *lock(&latest) = Some((connection.clone(), connection.responses()));
            send(connection)
        };

        let mut first = pin!(self.request(RequestKind::Read, &send));
        let mut others = FuturesUnordered::new();
        loop {
            // A single endpoint may be a load balancer.
            let can_hedge = others.len() + 1 < self.targets.len().max(2);
            tokio::select! {
                biased;
                outcome = &mut first => return outcome,
                Some(outcome) = others.next() => return outcome,
                () = sleep(patience), if can_hedge => {}
            }

            let Some((connection, responses)) = lock(&latest).take() else { continue };
            if connection.give_up_if_silent(responses) {
                self.abandon(&connection);
                others.push(Box::pin(self.request(RequestKind::Read, &send)));
            } else {
                *lock(&latest) = Some((connection.clone(), connection.responses()));
            }
        }
    }

    /// Returns the open connection, or connects to the first server that responds and logs in.
    ///
    /// # Errors
    ///
    /// No server responded before the deadline, or the login failed.
    pub async fn connect(&self, deadline: Instant) -> Result<Connection, CallError> {
        match self.open() {
            Some(connection) => Ok(connection),
            // Box this large future, so that it does not enlarge the future of every request.
            None => Box::pin(self.reconnect(deadline)).await,
        }
    }

    fn open(&self) -> Option<Connection> {
        lock(&self.state).open.clone().filter(|connection| !connection.is_closed())
    }

    async fn reconnect(&self, deadline: Instant) -> Result<Connection, CallError> {
        let turn = timeout_at(deadline, self.connecting.lock()).await;
        let _turn = turn.map_err(|_| self.unreachable())?;
        if let Some(connection) = self.open() {
            return Ok(connection);
        }

        let (index, connection) = self.dial(deadline).await?;
        let mut connection = connection.requiring_leader(self.requires_leader);
        let login = {
            let mut state = lock(&self.state);
            state.current = index;
            // If the login fails or is cancelled, the next one goes to another server.
            state.first = (index + 1) % self.targets.len();
            state.login.clone()
        };

        match login {
            Some(login) => connection.token = login.token,
            None => timeout_at(deadline, connection.log_in(&self.config))
                .await
                .map_err(|_| CallError::LoginTimedOut(self.targets[index].name.clone()))?
                .map_err(|error| CallError::Login(Box::new(error)))?,
        }

        let mut state = lock(&self.state);
        state.login = Some(Login { token: connection.token.clone() });
        state.open = Some(connection.clone());
        Ok(connection)
    }

    /// Passes the first error of an outage to [`Config::report_outage`]. `None` ends the outage.
    pub(super) fn report(&self, outage: Option<&CallError>) {
        let was_reported = self.is_reported.swap(outage.is_some(), Ordering::Relaxed);
        if let (Some(error), false) = (outage, was_reported) {
            (self.config.report_outage)(error);
        }
    }

    /// Stops using a connection, unless a concurrent request has already replaced it. The next
    /// connection goes to another server if possible.
    pub(super) fn abandon(&self, connection: &Connection) {
        lock(&self.state).open.take_if(|open| open.is_same(connection));
    }

    /// Forgets the token of a connection after a server has rejected it. Returns whether logging in
    /// again can help.
    pub(super) fn log_out(&self, connection: &Connection) -> bool {
        if self.config.user.is_none() {
            return false;
        }

        let mut state = lock(&self.state);
        if state.login.take_if(|login| login.token == connection.token).is_some() {
            state.open = None;
            state.first = state.current;
        }
        true
    }

    /// Connects to the first server that responds, and also returns that server's index.
    async fn dial(&self, deadline: Instant) -> Result<(usize, Connection), CallError> {
        let mut attempts = JoinSet::new();
        let all = self.targets.len();
        let first = lock(&self.state).first;
        let mut waiting: VecDeque<usize> = (0..all).map(|index| (first + index) % all).collect();

        let attempt = |index: usize, delay: Duration| {
            let target = self.targets[index].clone();
            async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                (index, target.connect().await)
            }
        };

        loop {
            if let Some(index) = waiting.pop_front() {
                attempts.spawn(attempt(index, Duration::ZERO));
            }

            tokio::select! {
                biased;
                Some(outcome) = attempts.join_next() => match outcome {
                    Ok((index, Ok(connection))) => return Ok((index, connection)),
                    Ok((index, Err(error))) => {
                        lock(&self.state).errors[index] = Some(error);
                        attempts.spawn(attempt(index, DIAL_BACKOFF));
                    }
                    Err(error) => return Err(CallError::Dial(format!("dialing failed: {error}"))),
                },
                () = sleep_until(deadline) => return Err(self.unreachable()),
                () = sleep(ATTEMPT_DELAY), if !waiting.is_empty() => {}
            }
        }
    }

    fn unreachable(&self) -> CallError {
        let state = lock(&self.state);
        let errors = self.targets.iter().zip(&state.errors).map(|(target, error)| {
            format!("{} ({})", target.name, error.as_deref().unwrap_or("no response"))
        });
        CallError::Unreachable(errors.collect::<Vec<_>>().join(", "))
    }
}

/// The time at which `limit` will have passed. A limit of more than a year counts as a year, so that
/// the sum cannot overflow.
pub(super) fn deadline_in(limit: Duration) -> Instant {
    Instant::now() + limit.min(Duration::from_secs(365 * 24 * 60 * 60))
}
