//! Leases: the client's calls, and a guard that keeps a lease alive.
//!
//! The guard counts the TTL from the time at which it *sent* the last successful renewal. The leader
//! starts its own countdown later, when the renewal arrives. So the holder learns of the loss before
//! the cluster deletes the lease's keys.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_kv_types::{
    Error, GrantLeaseRequest, GrantLeaseResponse, KvError, LeaseId, LeaseTime, Revision,
};
use balsa_panics::lock;
use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::Client;
#[cfg(doc)]
use crate::kv::PutRequest;
use crate::store::{Store, is_transient, repeat_if_interrupted};
use crate::telemetry::observed;

/// A guard renews its lease this many times per TTL.
pub const RENEWALS_PER_TTL: u32 = 3;

/// The backoff after a failed call of a guard.
pub(crate) const BACKOFF: Duration = Duration::from_millis(100);

/// The backoff after a member has rejected a call of a guard. The cause may pass, for example when a
/// password file is updated, but each attempt may cost the member a login.
pub(crate) const REJECTED_BACKOFF: Duration = Duration::from_millis(500);

/// Leases.
impl Client {
    /// Grants a lease with a new id. Keys are attached with [`PutRequest::lease`], and deleted when
    /// the lease ends. The TTL is rounded up to seconds, and raised to a minimum of 1.5 election
    /// timeouts.
    ///
    /// To renew the lease automatically, use [`Client::hold_lease`].
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseTtlTooLarge`], or [`KvError::NoSpace`] if the quota is reached or no
    /// majority has free disk space. If the outcome is unknown, the lease may still have been
    /// granted, and then expires unused.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<GrantLeaseResponse, Error> {
        let seconds = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
        let ttl_seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        self.grant_lease_with(GrantLeaseRequest { lease: LeaseId::NONE, ttl_seconds }).await
    }

    /// Grants a lease with the given id. If that id is [`LeaseId::NONE`], the member chooses an id.
    ///
    /// # Errors
    ///
    /// Those of [`Client::grant_lease`], and [`KvError::LeaseExists`].
    pub async fn grant_lease_with(
        &self,
        request: GrantLeaseRequest,
    ) -> Result<GrantLeaseResponse, Error> {
        observed!(self.store, "grant_lease", self.store.grant_lease(request))
    }

    /// Revokes a lease and deletes its keys. Returns the revision after the deletion.
    ///
    /// # Errors
    ///
    /// [`KvError::LeaseNotFound`].
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<Revision, Error> {
        observed!(self.store, "revoke_lease", self.store.revoke_lease(lease))
    }

    /// Renews a lease for its full TTL, and returns the TTL; `None` if there is no such lease.
    ///
    /// If the renewal takes longer than an election timeout, Balsa subtracts the excess from the
    /// returned TTL.
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors). After an error, assume that the lease was not
    /// renewed.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>, Error> {
        observed!(self.store, "renew_lease", self.store.renew_lease(lease, Duration::MAX))
    }

    /// How long a lease has left. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors).
    pub async fn lease_time(&self, lease: LeaseId) -> Result<Option<LeaseTime>, Error> {
        observed!(self.store, "lease_time", self.store.lease_time(lease))
    }

    /// The keys of a lease, in order. `None` if there is no such lease.
    ///
    /// # Errors
    ///
    /// [`Error::ReadTooLarge`].
    pub async fn lease_keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        observed!(self.store, "lease_keys", self.store.lease_keys(lease))
    }

    /// The ids of all leases that the client's member knows of.
    ///
    /// # Errors
    ///
    /// [`Error::ReadTooLarge`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        observed!(self.store, "leases", self.store.leases())
    }

    /// Grants a lease and keeps it alive until the returned [`LeaseGuard`] is dropped.
    ///
    /// # Errors
    ///
    /// Those of [`Client::grant_lease`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<LeaseGuard, Error> {
        let guard = self.start_guard(ttl).await?;
        let lease = Arc::clone(&guard.lease);
        guard.lose_when(async move {
            lease.wait_until_revoked().await;
            None
        });
        Ok(guard)
    }

    /// Grants a lease, and renews it until the guard is lost or dropped.
    pub(crate) async fn start_guard(&self, ttl: Duration) -> Result<LeaseGuard, Error> {
        let store = &*self.store;
        let mut sent = store.now();
        // If a response is lost, its lease expires unused.
        let granted = repeat_if_interrupted(store, || Box::pin(self.grant_lease(ttl))).await?;
        let ttl = Duration::from_secs(granted.ttl_seconds.unsigned_abs());

        // The grant may have waited for an election. Do not return a guard that is nearly lost.
        if store.now() > sent + ttl / RENEWALS_PER_TTL {
            sent = store.now();
            self.renew_lease(granted.lease).await?.ok_or(KvError::LeaseNotFound)?;
        }

        let lease = Arc::new(HeldLease {
            store: Arc::clone(&self.store),
            id: granted.lease,
            ttl,
            expires: Mutex::new(sent + ttl),
            lost: CancellationToken::new(),
            cause: Mutex::default(),
        });
        let guard = LeaseGuard { lease: Arc::clone(&lease), is_revoked: false };
        guard.lose_when(async move {
            lease.renew_until_lost().await;
            None
        });
        Ok(guard)
    }
}

/// A guard that keeps a lease alive. Dropping it revokes the lease in the background.
///
/// ```no_run
/// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
/// use balsa_client::kv::PutRequest;
///
/// let lease = client.hold_lease(std::time::Duration::from_secs(10)).await?;
/// client.put_with(PutRequest { lease: lease.id(), ..PutRequest::new("workers/7", "busy") }).await?;
/// tokio::select! {
///     () = lease.lost() => { /* The key may be deleted: stop the work. */ }
///     () = async { /* The work. */ } => {}
/// }
/// # Ok(())
/// # }
/// ```
///
/// Stopping an embedded node first completes the revocations of the
/// guards that were dropped. A remote client has no such step, so call [`LeaseGuard::revoke`] before
/// the program exits.
#[must_use = "dropping the guard revokes the lease"]
pub struct LeaseGuard {
    lease: Arc<HeldLease>,
    is_revoked: bool,
}

/// What a guard shares with its tasks.
struct HeldLease {
    store: Arc<dyn Store>,
    id: LeaseId,
    ttl: Duration,
    /// The earliest time at which the lease can expire.
    expires: Mutex<Instant>,
    lost: CancellationToken,
    /// See [`LeaseGuard::cause`].
    cause: Mutex<Option<Error>>,
}

impl fmt::Debug for LeaseGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseGuard")
            .field("id", &self.id())
            .field("is_lost", &self.is_lost())
            .finish_non_exhaustive()
    }
}

impl LeaseGuard {
    /// The id of the lease. To attach a key to the lease, set [`PutRequest::lease`] to this id.
    pub fn id(&self) -> LeaseId {
        self.lease.id
    }

    /// Whether the lease may have ended; see [`LeaseGuard::lost`]. A lost guard stays lost.
    ///
    /// This reads the clock, so it is right even if the process has just been paused for longer than
    /// the TTL. The monotonic clock may not count the time for which the whole machine is suspended.
    pub fn is_lost(&self) -> bool {
        let HeldLease { store, expires, lost, .. } = &*self.lease;
        if store.has_stopped() || store.now() >= *lock(expires) {
            lost.cancel();
        }
        lost.is_cancelled()
    }

    /// Waits until the lease may have ended: it was revoked, it could not be renewed for its TTL, or
    /// the embedded node has stopped.
    ///
    /// An embedded guard notices a revocation within half an election timeout. A remote guard asks
    /// twice a second, and less often if its client holds more than a hundred leases.
    pub async fn lost(&self) {
        if !self.is_lost() {
            self.lease.lost.cancelled().await;
        }
    }

    /// Ends the lease, and waits until its keys are deleted.
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors). Renewals stop in any case, so the lease expires.
    pub async fn revoke(mut self) -> Result<(), Error> {
        self.lease.lost.cancel();
        let outcome = self.lease.revoke().await;
        // If this call is cancelled before here, dropping the guard revokes the lease.
        self.is_revoked = true;
        outcome
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.lease.ttl
    }

    /// The error with which a task has ended the guard, or else the rejection of the last renewal.
    pub(crate) fn cause(&self) -> Option<Error> {
        lock(&self.lease.cause).clone()
    }

    /// Runs `task` until the guard is lost. The guard is lost when the task ends, or is dropped.
    pub(crate) fn lose_when(&self, task: impl Future<Output = Option<Error>> + Send + 'static) {
        let lease = Arc::clone(&self.lease);
        let on_drop = lease.lost.clone().drop_guard();
        self.lease.store.spawn(Box::pin(async move {
            let _on_drop = on_drop;
            if let Some(Some(cause)) = lease.lost.run_until_cancelled(task).await {
                *lock(&lease.cause) = Some(cause);
            }
        }));
    }
}

impl Drop for LeaseGuard {
    /// Revokes the lease in the background. If that fails, the lease expires.
    fn drop(&mut self) {
        self.lease.lost.cancel();
        if self.is_revoked {
            return;
        }

        let lease = Arc::clone(&self.lease);
        self.lease.store.spawn_release(Box::pin(async move {
            if let Err(error) = lease.revoke().await {
                tracing::debug!(%error, lease = format!("{:x}", lease.id), "lease not revoked");
            }
        }));
    }
}

impl HeldLease {
    /// Returns once the lease may have ended, because it was revoked or could not be renewed in
    /// time.
    async fn renew_until_lost(&self) {
        let interval = self.ttl / RENEWALS_PER_TTL;
        loop {
            let expires = *lock(&self.expires);
            sleep_until(expires - (self.ttl - interval)).await;

            let sent = Instant::now();
            // Half of the interval leaves time to try all members of a usual cluster.
            match timeout_at(expires, self.store.renew_lease(self.id, interval / 2)).await {
                Ok(Ok(Some(_))) => {
                    *lock(&self.expires) = sent + self.ttl;
                    *lock(&self.cause) = None;
                }
                Ok(Ok(None)) | Err(_) => return,
                Ok(Err(error)) => {
                    let lease = format!("{:x}", self.id);
                    tracing::debug!(%error, lease, "lease not renewed yet");

                    let is_rejected = !is_transient(&error);
                    *lock(&self.cause) = is_rejected.then_some(error);
                    let backoff = if is_rejected { REJECTED_BACKOFF } else { BACKOFF };
                    if timeout_at(expires, sleep(backoff)).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Returns once the lease is known to have ended, without waiting for the next renewal.
    async fn wait_until_revoked(&self) {
        loop {
            self.store.wait_until_lease_is_missing(self.id).await;
            if self.store.renew_lease(self.id, Duration::MAX).await == Ok(None) {
                return;
            }
        }
    }

    async fn revoke(&self) -> Result<(), Error> {
        let store = &*self.store;
        match repeat_if_interrupted(store, || store.revoke_lease(self.id)).await {
            Ok(_) | Err(Error::Request(KvError::LeaseNotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
