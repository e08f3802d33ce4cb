//! Renews a lease until it is lost.
//!
//! A renewal is sent after a third of the TTL. If a server does not respond, the others are tried.
//!
//! The lease is considered lost once a whole TTL has passed since the last successful renewal was
//! sent. The server starts its own countdown later, when the renewal arrives. This process
//! therefore learns of the loss before the cluster deletes the lease's keys.

use std::time::Duration;

use balsa_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Streaming;

use super::{Servers, request_stream};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::settings::Settings;

/// The interval between renewals of a lease is its TTL divided by this number.
const RENEWAL_DIVISOR: u32 = 3;

/// Keeps one lease alive.
pub(crate) struct KeepAlive {
    servers: Servers,
    id: i64,
    /// When the lease may expire. `None` before the first renewal.
    expires: Option<Instant>,
    /// When to renew the lease.
    due: Instant,
    /// The timeout of one renewal attempt.
    attempt_timeout: Duration,
    stream: Option<(mpsc::Sender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>)>,
}

impl KeepAlive {
    /// Prepares to renew a lease whose remaining TTL is unknown.
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub(crate) fn new(settings: &Settings, id: i64) -> Result<KeepAlive, Failure> {
        Ok(KeepAlive {
            servers: Servers::with_leader(settings)?,
            id,
            expires: None,
            due: Instant::now(),
            attempt_timeout: settings.command_timeout,
            stream: None,
        })
    }

    /// Prepares to renew a lease that was requested at `requested` with a TTL of `ttl` seconds.
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub(crate) fn for_new_lease(
        settings: &Settings,
        id: i64,
        requested: Instant,
        ttl: i64,
    ) -> Result<KeepAlive, Failure> {
        let mut renewal = KeepAlive::new(settings, id)?;
        renewal.schedule(requested, ttl);
        Ok(renewal)
    }

    /// Waits until a renewal is due, and renews the lease. Returns `None` if the lease no longer
    /// exists, or may have expired because no server responded.
    ///
    /// # Errors
    /// The renewal was rejected, or the first one got no response within the command timeout.
    pub(crate) async fn renew(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        sleep_until(self.due).await;
        match self.expires {
            Some(expires) => {
                timeout_at(expires, self.renew_with_failover(None)).await.unwrap_or(Ok(None))
            }
            None => self.renew_with_failover(Some(Instant::now() + self.attempt_timeout)).await,
        }
    }

    /// Renews the lease, and tries the next server after each retryable failure. No further attempt
    /// is made after the deadline `give_up`.
    async fn renew_with_failover(
        &mut self,
        give_up: Option<Instant>,
    ) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        loop {
            match self.renew_once().await {
                outcome if give_up.is_some_and(|time| Instant::now() >= time) => return outcome,
                Err(failure)
                    if failure.retry != RetryPolicy::Never
                        || self.servers.needs_login(failure.message()) =>
                {
                    self.servers.back_off(&failure).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Renews the lease on one server. Returns `None` if the lease does not exist.
    async fn renew_once(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        let sent = Instant::now();
        let deadline = sent + self.attempt_timeout;
        let request = LeaseKeepAliveRequest { id: self.id };

        // Cancel safety: the stream is put back only after the response arrives, so a late response
        // cannot be mistaken for that of a later renewal.
        let (requests, mut responses) = match self.stream.take() {
            Some((requests, responses)) => {
                requests.send(request).await.map_err(|_| ended())?;
                (requests, responses)
            }
            None => {
                let mut client = self.servers.connect(deadline).await?.lease();
                let (requests, queued) = request_stream(request);
                let opened = timeout_at(deadline, client.lease_keep_alive(queued)).await;
                (requests, opened.map_err(|_| Failure::deadline())??.into_inner())
            }
        };

        let response = timeout_at(deadline, responses.message()).await;
        let response = response.map_err(|_| Failure::deadline())??.ok_or_else(ended)?;
        self.stream = Some((requests, responses));

        if response.ttl <= 0 {
            return Ok(None);
        }

        self.servers.is_reported = false;
        self.schedule(sent, response.ttl);
        Ok(Some(response))
    }

    /// Schedules the next renewal and the expiry. Both are counted from `sent`, the time of the
    /// request, which is earlier than the start of the server's own countdown.
    fn schedule(&mut self, sent: Instant, ttl: i64) {
        let ttl = Duration::from_secs(ttl.max(0).unsigned_abs());
        self.expires = Some(sent + ttl);
        self.due = sent + ttl / RENEWAL_DIVISOR;
        self.attempt_timeout = self.attempt_timeout.min(ttl / RENEWAL_DIVISOR);
    }
}

/// The failure for a stream that the server closed.
fn ended() -> Failure {
    let failure = Failure::new(ExitKind::Error, "the server closed the keep-alive stream");
    Failure { retry: RetryPolicy::All, ..failure }
}
