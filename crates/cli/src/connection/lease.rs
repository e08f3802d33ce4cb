//! Renews a lease until it is lost.
//!
//! A renewal is sent when a third of the time to live has passed. If a server does not answer, the
//! others are asked. The lease counts as lost when none has answered within the time to live, which
//! is measured from before the last successful renewal was sent. So this process knows about the
//! loss before the cluster gives the lease's keys to others.

use std::time::Duration;

use proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Streaming;

use super::{Servers, request_stream};
use crate::failure::{Exit, Failure, Retry};
use crate::settings::Settings;

/// A lease is renewed after its time to live divided by this number.
const RENEWAL_DIVISOR: u32 = 3;

/// The renewal of one lease.
pub struct KeepAlive {
    servers: Servers,
    id: i64,
    /// When the lease may expire. `None` before the first renewal.
    expires: Option<Instant>,
    /// When to renew the lease.
    due: Instant,
    /// The time for one attempt to renew it.
    attempt_timeout: Duration,
    stream: Option<(mpsc::Sender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>)>,
}

impl KeepAlive {
    /// Prepares the renewal of a lease whose remaining time is not known.
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub fn new(settings: &Settings, id: i64) -> Result<KeepAlive, Failure> {
        Ok(KeepAlive {
            servers: Servers::with_leader(settings)?,
            id,
            expires: None,
            due: Instant::now(),
            attempt_timeout: settings.command_timeout,
            stream: None,
        })
    }

    /// Prepares the renewal of a lease that was requested at `requested` and has `ttl` seconds.
    ///
    /// # Errors
    /// An endpoint is malformed.
    pub fn of_new_lease(
        settings: &Settings,
        id: i64,
        requested: Instant,
        ttl: i64,
    ) -> Result<KeepAlive, Failure> {
        let mut renewal = KeepAlive::new(settings, id)?;
        renewal.schedule(requested, ttl);
        Ok(renewal)
    }

    /// Waits until a renewal is due, and renews the lease. `None` if the lease does not exist any
    /// more, or may have expired because no server has answered.
    ///
    /// # Errors
    /// The servers reject the renewal, or none answers the first one within the command timeout.
    pub async fn renew(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        sleep_until(self.due).await;
        match self.expires {
            Some(expires) => {
                timeout_at(expires, self.renew_somewhere(None)).await.unwrap_or(Ok(None))
            }
            None => self.renew_somewhere(Some(Instant::now() + self.attempt_timeout)).await,
        }
    }

    /// Asks one server after the other. After `give_up`, a failure is returned.
    async fn renew_somewhere(
        &mut self,
        give_up: Option<Instant>,
    ) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        loop {
            match self.ask().await {
                outcome if give_up.is_some_and(|time| Instant::now() >= time) => return outcome,
                Err(failure)
                    if failure.retry != Retry::Never
                        || self.servers.needs_login(failure.message()) =>
                {
                    self.servers.wait(&failure).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Renews the lease at one server. `None` if the lease does not exist.
    async fn ask(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Failure> {
        let sent = Instant::now();
        let deadline = sent + self.attempt_timeout;
        let request = LeaseKeepAliveRequest { id: self.id };
        // The stream is put back after the response. So if this future is dropped before, the
        // response is not taken for that of a later renewal.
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

    /// Sets when to renew the lease, and when it expires. The server counts the `ttl` seconds from
    /// a moment after `sent`.
    fn schedule(&mut self, sent: Instant, ttl: i64) {
        let ttl = Duration::from_secs(ttl.max(0).unsigned_abs());
        self.expires = Some(sent + ttl);
        self.due = sent + ttl / RENEWAL_DIVISOR;
        self.attempt_timeout = self.attempt_timeout.min(ttl / RENEWAL_DIVISOR);
    }
}

/// The failure if a server closes the stream.
fn ended() -> Failure {
    let failure = Failure::new(Exit::Error, "the server has ended the renewal of leases");
    Failure { retry: Retry::All, ..failure }
}
