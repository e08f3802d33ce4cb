//! Locks and elections, as guards. [`queue`] describes their keys.

mod observer;
pub mod queue;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_types::{Consistency, Error, KvError, LeaseId, PutRequest, Revision};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::sleep;

pub use observer::ElectionObserver;
use queue::LockKey;

use crate::Client;
use crate::leases::{BACKOFF, LeaseGuard, REJECTED_BACKOFF};
use crate::store::{Store, is_transient, repeat_if_interrupted};
use crate::telemetry::observed;

/// A guard for a lock, or for the leadership won in an election.
///
/// The guard keeps its lease alive, and watches its key. Dropping it revokes the lease, as a
/// [`LeaseGuard`] does, and the longest waiting client acquires the lock.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    store: Arc<dyn Store>,
    lock_key: LockKey,
    lease: LeaseGuard,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("key", &self.lock_key.key)
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}

/// Locks and elections.
impl Client {
    /// Acquires a lock, and waits if another client holds it. If this process fails while it holds
    /// the lock, the lock is released after `ttl`. Cancelling the call leaves the queue.
    ///
    /// ```no_run
    /// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
    /// let lock = client.lock("locks/report", std::time::Duration::from_secs(10)).await?;
    /// tokio::select! {
    ///     () = lock.lost() => { /* Somebody else may have the lock: stop the work. */ }
    ///     () = async { /* The work. */ } => {}
    /// }
    /// lock.release().await
    /// # }
    /// ```
    ///
    /// **The lock owns all keys that begin with its name and a `/`,** as in etcd. Any such key counts
    /// as a holder. So the lock `jobs` waits until a key like `jobs/7` is deleted, and also waits for
    /// the lock `jobs/nightly`. Give locks a prefix of their own, and do not nest their names.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lease ended or the key was deleted while this waited, and the
    /// errors of [`Client::put`]. After any error the lock is not held, and the call can be repeated.
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> Result<LockGuard, Error> {
        observed!(self.store, "lock", Box::pin(self.acquire(name.into(), Bytes::new(), ttl)))
    }

    /// Joins the election `name`, and waits until this client is elected. Observers then see
    /// `value` until the guard is dropped. An election is a [lock](Client::lock) with a value.
    ///
    /// # Errors
    ///
    /// Those of [`Client::lock`].
    pub async fn campaign(
        &self,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<LockGuard, Error> {
        observed!(self.store, "campaign", Box::pin(self.acquire(name.into(), value.into(), ttl)))
    }

    async fn acquire(&self, name: Bytes, value: Bytes, ttl: Duration) -> Result<LockGuard, Error> {
        let mut guard = self.join_queue(name.clone(), value, ttl).await?;
        match guard.wait_for_turn(name).await {
            Ok(()) => Ok(guard),
            Err(_) if self.store.has_stopped() => Err(Error::Stopped),
            Err(error) => Err(error),
        }
    }

    /// The first half of [`Client::campaign`]. The guard holds no lock until
    /// [`LockGuard::wait_for_turn`] has succeeded.
    // This lets `kvctl` wait until it has left the queue, and is not part of the API.
    #[doc(hidden)]
    pub async fn join_queue(
        &self,
        name: Bytes,
        value: Bytes,
        ttl: Duration,
    ) -> Result<LockGuard, Error> {
        // The lease belongs to this call alone, so revoking it undoes whatever the call has written.
        let lease = self.start_guard(ttl).await?;
        let lock_key = enqueue(&*self.store, &name, lease.id(), value).await?;

        let store = Arc::clone(&self.store);
        let watched = lock_key.clone();
        let ttl = lease.ttl();
        lease.lose_when(async move { Some(wait_until_gone(&*store, &watched, ttl).await) });
        Ok(LockGuard { store: Arc::clone(&self.store), lock_key, lease })
    }
}

impl LockGuard {
    /// The key that holds the lock. A transaction can compare its create revision with
    /// [`LockGuard::create_revision`] to write only while the lock is held (fencing).
    pub fn key(&self) -> &Bytes {
        &self.lock_key.key
    }

    /// The revision in which the key was created.
    pub fn create_revision(&self) -> Revision {
        self.lock_key.create_revision
    }

    /// Whether the lock may be lost; see [`LockGuard::lost`] and [`LeaseGuard::is_lost`].
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Waits until the lock may be lost: its key was deleted, its lease was revoked or could not be
    /// renewed in time, or the embedded node has stopped. A guard is also lost if its cluster was
    /// restored, or if its user has not been allowed to read the key for the TTL.
    ///
    /// The news of a deleted key takes a moment to arrive, and another client may hold the lock by
    /// then. Only [fencing](LockGuard::key) rules out two writers.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Changes the value of the lock's key, which observers of an election see. etcd calls this
    /// `Proclaim`.
    ///
    /// # Errors
    ///
    /// [`Error::NotElected`] if the key is gone, and the errors of [`Client::put`].
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let write = queue::set_value(&*self.store, &self.lock_key, self.lease.id(), value.into());
        observed!(self.store, "set_value", write).map(drop)
    }

    /// Releases the lock, and waits until others can acquire it.
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors). The lock ends in any case, at the latest when its
    /// lease expires.
    pub async fn release(self) -> Result<(), Error> {
        observed!(self.store, "release", self.lease.revoke())
    }

    /// Why the guard is lost, if that is known: [`Error::NotElected`] if its key was deleted, or the
    /// error with which a member has rejected its calls.
    // For the messages of `kvctl`, and not part of the API.
    #[doc(hidden)]
    pub fn cause_of_loss(&self) -> Option<Error> {
        self.lease.cause()
    }

    /// The second half of [`Client::campaign`]. It waits through outages, for as long as the lease
    /// lasts.
    #[doc(hidden)]
    pub async fn wait_for_turn(&mut self, name: Bytes) -> Result<(), Error> {
        let store = Arc::clone(&self.store);
        let lock_key = self.lock_key.clone();
        let (mut outcome, turn) = oneshot::channel();

        // The wait needs timers, and the caller of an embedded node need not run on tokio.
        self.store.spawn(Box::pin(async move {
            let wait = until_done(&*store, || queue::wait_for_turn(&*store, &name, &lock_key));
            tokio::select! {
                biased;
                () = outcome.closed() => {}
                turn = wait => drop(outcome.send(turn)),
            }
        }));

        let (_, own) = tokio::select! {
            biased;
            () = self.lost() => return Err(Error::LockLost),
            turn = turn => turn.unwrap_or(Err(Error::Stopped))?,
        };
        if own.is_none() || self.is_lost() { Err(Error::LockLost) } else { Ok(()) }
    }
}

/// Creates the key of a lock. If a response is lost, the next attempt finds the existing key.
async fn enqueue(
    store: &dyn Store,
    name: &Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<LockKey, Error> {
    let key = queue::key_of(name, lease);
    let request = queue::enqueue(PutRequest { lease, ..PutRequest::new(key.clone(), value) });
    let write = || store.txn(request.clone(), Consistency::Linearizable);
    match repeat_if_interrupted(store, write).await {
        Ok(response) => Ok(queue::enqueued(key, response)),
        Err(Error::Request(KvError::LeaseNotFound)) => Err(Error::LockLost),
        Err(error) => Err(error),
    }
}

/// Returns [`Error::NotElected`] once a lock key has been deleted, or the error because of which it
/// can no longer be watched.
///
/// If the user may not read the key, for example while its password is being changed, the guard
/// waits for up to `ttl`, as it does during an outage.
async fn wait_until_gone(store: &dyn Store, lock_key: &LockKey, ttl: Duration) -> Error {
    let mut revision = lock_key.revision;
    let mut denied_since = None;
    loop {
        let deletion = || queue::wait_for_deletion(store, lock_key.key.clone(), revision + 1);
        match until_done(store, deletion).await {
            Ok(true) => return Error::NotElected,
            Ok(false) => {}
            Err(error) if error.auth().is_some() => sleep(REJECTED_BACKOFF).await,
            Err(error) => return error,
        }

        match until_done(store, || queue::read(store, lock_key)).await {
            Ok((now, Some(_))) => {
                revision = now;
                denied_since = None;
            }
            Ok((_, None)) => return Error::NotElected,
            Err(error) => {
                let since = *denied_since.get_or_insert_with(|| store.now());
                if error.auth().is_none() || store.now() >= since + ttl {
                    return error;
                }
            }
        }
    }
}

/// Repeats a call that changes nothing, until it has succeeded or failed for good.
async fn until_done<T, F: Future<Output = Result<T, Error>>>(
    store: &dyn Store,
    call: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match call().await {
            Err(error) if is_transient(&error) && !store.has_stopped() => {}
            outcome => return outcome,
        }
        sleep(BACKOFF).await;
    }
}
