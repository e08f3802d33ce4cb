//! Locks and elections. They use the same keys as etcd's Go package `concurrency`, so the two
//! interoperate.
//!
//! To acquire a lock, a client creates a key under the lock's name, attached to a lease. The oldest
//! key holds the lock; the others wait until all older keys are deleted. An election is a lock
//! whose keys have values.
//!
//! ```text
//!   jobs/7/694d8a1f22b3c801   created in revision 12   has the lock
//!   jobs/7/694d8a1f22b3c805   created in revision 15   waits for the first one
//! ```
//!
//! # Cancelled calls
//!
//! Calls with the same lock name and lease share one key, even on different members. That makes
//! cleanup dangerous: a call could time out, its retry could find the key and return the lock, and
//! the first call could then delete the key.
//!
//! Two rules prevent this:
//!
//! - A call that fails or is cancelled deletes the key only if the call itself created the key, and
//!   nobody has written the key since.
//! - A call that finds an existing key rewrites the key before it returns the lock, unless another
//!   call has already done so. By the first rule, the creator can then no longer delete the key.

use std::fmt;
use std::time::Duration;

use balsa_kv_statemachine::watch::{EventKind, WatchRequest};
use balsa_kv_statemachine::{
    Compare, CompareOperand, CompareResult, DeleteRangeRequest, KeyRange, KeyValue, KvError,
    LeaseId, Operation, PutRequest, RangeRequest, RequestOp, Response, ResponseOp, Revision,
    SortOrder, SortTarget, TxnRequest, TxnResponse, check_txn,
};
use balsa_raft_runtime::Trace;
use bytes::Bytes;

use super::{Backend, Client, Consistency, LeaseGuard, MeteredResponse, Watch};
use crate::error::Error;

/// A guard for a lock, or for the leadership won in an election.
///
/// The guard keeps its lease alive. Dropping it revokes the lease, and the longest waiting client
/// acquires the lock.
pub struct LockGuard {
    backend: Backend,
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

    /// Waits until the lock may be lost: the lease could not be renewed, or was revoked.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Changes the value of the lock's key, which observers of an election see. etcd calls this
    /// `Proclaim`.
    ///
    /// # Errors
    ///
    /// [`Error::NotElected`] if the lock is lost, and the errors of [`Client::put`].
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        self.backend.set_value(&self.lock_key, self.lease.id(), value.into()).await.map(drop)
    }

    /// Releases the lock, and waits until others can acquire it.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] or [`Error::Stopped`]. The lock ends in any case, at the latest when its
    /// lease expires.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.revoke().await
    }
}

/// A key that holds a lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockKey {
    /// The key, which consists of the lock's name, a `/`, and the lease id in hexadecimal.
    pub key: Bytes,
    /// The revision that created the key, which decides its place in the queue.
    pub create_revision: Revision,
    /// The store's revision at the time of the call that created the key, or that found it already
    /// there.
    pub revision: Revision,
}

/// A guard that deletes a lock key when it is dropped, so that a client that stops waiting for a
/// lock leaves no key behind.
///
/// It does nothing if `lock_key` is `None`, or if the key has been written again since it was
/// created.
struct DeleteOnDrop {
    backend: Backend,
    lock_key: Option<LockKey>,
}

impl Drop for DeleteOnDrop {
    fn drop(&mut self) {
        let Some(lock_key) = self.lock_key.take() else { return };
        let backend = self.backend.clone();

        self.backend.inner.runtime.spawn(async move {
            // If this fails, the key is deleted when its lease expires.
            let is_unchanged = CompareOperand::ModRevision(lock_key.create_revision);
            let request = only_if(equals(&lock_key.key, is_unchanged), delete(&lock_key.key));
            balsa_raft_core::planted!(FailedLockCallUnlocks, let request = TxnRequest { compare: vec![], ..request });
            if let Err(error) = backend.client().txn(request, Consistency::Linearizable).await {
                tracing::debug!(%error, "cannot delete the key of an abandoned lock call");
            }
        });
    }
}

/// Locks and elections.
impl Client {
    /// Acquires a lock, and waits if another client holds it. If this node fails while it holds the
    /// lock, the lock is released after `ttl`.
    ///
    /// ```no_run
    /// # async fn run(client: balsa_kv_service::Client) -> Result<(), balsa_kv_service::Error> {
    /// let lock = client.lock("jobs/7", std::time::Duration::from_secs(10)).await?;
    /// tokio::select! {
    ///     () = lock.lost() => { /* Somebody else may have the lock: stop the work. */ }
    ///     () = async { /* The work. */ } => {}
    /// }
    /// lock.release().await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lease ended while this waited, and the errors of [`Client::put`].
    /// After any error the lock is not held, and the call can be repeated.
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> Result<LockGuard, Error> {
        self.campaign(name, Bytes::new(), ttl).await
    }

    /// Joins the election `name`, and waits until this client is elected. Observers then see
    /// `value` until the guard is dropped.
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
        let name = name.into();
        let lease = self.hold_lease(ttl).await?;
        let (lock_key, _) = tokio::select! {
            biased;
            () = lease.lost() => return Err(Error::LockLost),
            acquired = self.backend.acquire_lock(&name, lease.id(), value.into()) => acquired?,
        };
        Ok(LockGuard { backend: self.backend.clone(), lock_key, lease })
    }

    /// Observes an election: yields the current leader's key, then each change of the leader or of
    /// its value.
    pub fn observe(&self, name: impl Into<Bytes>) -> ElectionObserver {
        ElectionObserver {
            backend: self.backend.clone(),
            keys: keys_below(&name.into()),
            watch: None,
        }
    }
}

impl Backend {
    /// Acquires a lock: creates a key under the lock's name, and waits until it is the oldest such
    /// key. Returns the key, and the store's revision at that time.
    ///
    /// Dropping the future deletes the key, unless the key existed before this call.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the key was deleted while this waited, [`KvError::LeaseNotFound`],
    /// and the errors of [`Client::put`].
    pub async fn acquire_lock(
        &self,
        name: &Bytes,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(LockKey, Revision), Error> {
        let put = PutRequest { lease, ..PutRequest::new(key_of(name, lease), value) };
        let mut is_retry = false;

        loop {
            let (lock_key, mut created) = match self.enqueue(put.clone()).await {
                Err(Error::Request(KvError::LeaseNotFound)) if is_retry => break,
                enqueued => enqueued?,
            };
            self.wait_for_older(name, lock_key.create_revision).await?;

            // Check that the key still exists, because the lease may have ended during the wait.
            let request = RangeRequest::new(KeyRange::single(lock_key.key.clone()));
            let mut response = self.client().range(request, Consistency::Linearizable).await?;
            let found =
                response.kvs.pop().filter(|kv| kv.create_revision == lock_key.create_revision);
            match found {
                None if created.lock_key.is_some() => break,
                // Another call created the key and deleted it when it was cancelled. Retry, and
                // create the key again.
                None => {}
                Some(kv)
                    if created.lock_key.is_some() || (kv.version > 1 && kv.value == put.value) =>
                {
                    created.lock_key = None;
                    return Ok((lock_key, response.revision));
                }
                Some(_) => match self.set_value(&lock_key, lease, put.value.clone()).await {
                    Err(Error::NotElected) => {}
                    revision => return Ok((lock_key, revision?)),
                },
            }

            is_retry = true;
        }
        Err(Error::LockLost)
    }

    /// Joins the queue for a lock by creating the lock key, unless that key already exists. The
    /// returned guard deletes the key on drop, but only if this call created the key.
    async fn enqueue(&self, put: PutRequest) -> Result<(LockKey, DeleteOnDrop), Error> {
        let key = put.key.clone();
        let read =
            RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::single(key.clone())) };
        let create = only_if(created_in(&key, Revision::NONE), RequestOp::Put(put));
        let request = TxnRequest { failure: vec![RequestOp::Range(read)], ..create };

        check_txn(&request, u64::MAX)?;
        let operation = Operation::Txn(request);
        let admitted = self.admit_write(&operation).await?;

        let backend = self.clone();
        // Write in a separate task, so that the write survives a cancelled caller. The task's
        // result is then dropped, and its `DeleteOnDrop` deletes the key.
        let enqueued = self.inner.runtime.spawn(Trace::continue_in(async move {
            let Response::Txn(response) = backend.replicate(&operation, admitted).await?.response
            else {
                unreachable!("the response to a transaction is a txn response")
            };
            let revision = response.revision;
            let existing = found(response).map(|kv| kv.create_revision);
            let lock_key = LockKey { key, create_revision: existing.unwrap_or(revision), revision };
            let created = existing.is_none().then(|| lock_key.clone());
            balsa_raft_core::planted!(FailedLockCallUnlocks, let created = Some(lock_key.clone()));
            Ok((lock_key, DeleteOnDrop { backend, lock_key: created }))
        }));
        enqueued.await.unwrap_or(Err(Error::Stopped))
    }

    /// Waits until the caller is first in line for the lock `name`: all keys of that lock that were
    /// created before `create_revision` are deleted.
    async fn wait_for_older(&self, name: &Bytes, create_revision: Revision) -> Result<(), Error> {
        loop {
            // Watch only the newest of the older keys, so that each deletion wakes only one client.
            let request = RangeRequest {
                limit: 1,
                keys_only: true,
                sort_order: SortOrder::Descend,
                sort_target: SortTarget::Create,
                max_create_revision: create_revision - 1,
                ..RangeRequest::new(keys_below(name))
            };
            let response = self.client().range(request, Consistency::Linearizable).await?;
            let Some(older) = response.kvs.into_iter().next() else { return Ok(()) };

            let mut watch = self.client().watch(WatchRequest {
                start_revision: response.revision + 1,
                no_put: true,
                ..KeyRange::single(older.key).into()
            })?;
            match watch.next().await {
                // The deletion may have been compacted, so look for older keys again.
                Some(Ok(_) | Err(Error::Request(KvError::Compacted))) => {}
                Some(Err(error)) => return Err(error),
                None => unreachable!("a watch returns an error before it ends"),
            }
        }
    }

    /// Sets the value of a lock key, provided that the key has not been deleted since it was
    /// created. Returns the revision of the write.
    ///
    /// # Errors
    ///
    /// [`Error::NotElected`] if the key was deleted, and the errors of [`Client::put_with`].
    pub async fn set_value(
        &self,
        lock_key: &LockKey,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Revision, Error> {
        let put = PutRequest { lease, ..PutRequest::new(lock_key.key.clone(), value) };
        let response = self.if_not_deleted(lock_key, RequestOp::Put(put)).await?;
        if response.succeeded { Ok(response.revision) } else { Err(Error::NotElected) }
    }

    /// Executes an operation in a transaction, provided that the lock key has not been deleted
    /// since it was created.
    async fn if_not_deleted(
        &self,
        lock_key: &LockKey,
        operation: RequestOp,
    ) -> Result<TxnResponse, Error> {
        let request = only_if(created_in(&lock_key.key, lock_key.create_revision), operation);
        self.client().txn(request, Consistency::Linearizable).await
    }

    /// Returns the store's revision and the key of the elected leader, which is the oldest of
    /// `keys`.
    ///
    /// # Errors
    ///
    /// Those of [`Client::range`].
    pub async fn elected(
        &self,
        keys: &KeyRange,
    ) -> Result<MeteredResponse<(Revision, Option<KeyValue>)>, Error> {
        let request = RangeRequest {
            limit: 1,
            sort_order: SortOrder::Ascend,
            sort_target: SortTarget::Create,
            ..RangeRequest::new(keys.clone())
        };
        let metered = self.serve_range(request, Consistency::Linearizable).await?;
        Ok(metered.map(|response| (response.revision, response.kvs.into_iter().next())))
    }
}

impl Backend {
    /// Gives up a lock or a leadership by deleting its key. Does nothing if the key has been
    /// deleted since `lock_key` was obtained. Returns the store's revision.
    ///
    /// # Errors
    ///
    /// Those of [`Client::delete`].
    pub async fn resign(&self, lock_key: &LockKey) -> Result<Revision, Error> {
        Ok(self.if_not_deleted(lock_key, delete(&lock_key.key)).await?.revision)
    }
}

/// Follows the leader of an election as it changes. [`Client::observe`] returns it.
pub struct ElectionObserver {
    backend: Backend,
    keys: KeyRange,
    /// A watch on the current leader's key.
    watch: Option<Watch>,
}

impl fmt::Debug for ElectionObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ElectionObserver").field("keys", &self.keys).finish_non_exhaustive()
    }
}

impl ElectionObserver {
    /// Waits for the next leader, or the next value of the current one. Skips a leader that is
    /// replaced before its key is read. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// [`Error::TimedOut`] without a quorum, or [`Error::Stopped`]. The next call then starts again
    /// with the current leader.
    pub async fn next(&mut self) -> Result<KeyValue, Error> {
        Ok(self.next_with_revision().await?.1)
    }

    /// Like [`ElectionObserver::next`], but also returns the revision at which the key was found.
    ///
    /// # Errors
    ///
    /// Those of [`ElectionObserver::next`].
    pub async fn next_with_revision(&mut self) -> Result<(Revision, KeyValue), Error> {
        loop {
            let Some(watch) = &mut self.watch else {
                let (revision, elected) = self.backend.elected(&self.keys).await?.response;
                let (revision, elected) = match elected {
                    Some(elected) => (revision, elected),
                    None => match self.first_created(revision + 1).await? {
                        Some(elected) => (elected.mod_revision, elected),
                        None => continue,
                    },
                };

                self.watch = Some(self.backend.client().watch(WatchRequest {
                    start_revision: revision + 1,
                    ..KeyRange::single(elected.key.clone()).into()
                })?);
                return Ok((revision, elected));
            };

            match watch.next().await {
                Some(Ok(event)) if event.kind == EventKind::Put => {
                    return Ok((event.kv.mod_revision, event.kv));
                }
                // The leader's key was deleted, or its deletion may have been compacted. Start over
                // to find out who is elected now.
                Some(Ok(_) | Err(Error::Request(KvError::Compacted))) | None => self.watch = None,
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// Waits for the first candidate to join the election at or after `start_revision`, and returns
    /// its key. Returns `None` if that revision has been compacted.
    async fn first_created(&self, start_revision: Revision) -> Result<Option<KeyValue>, Error> {
        let request = WatchRequest { start_revision, no_delete: true, ..self.keys.clone().into() };
        match self.backend.client().watch(request)?.next().await {
            Some(Ok(event)) => Ok(Some(event.kv)),
            Some(Err(Error::Request(KvError::Compacted))) | None => Ok(None),
            Some(Err(error)) => Err(error),
        }
    }
}

/// The range of all keys that hold or wait for the lock with this name.
pub fn keys_below(name: &Bytes) -> KeyRange {
    KeyRange::prefix([name.as_ref(), b"/"].concat())
}

/// Builds the lock key `name/LEASE_ID`. The lease id is in hexadecimal, with a minus sign if it is
/// negative, as in etcd's Go client.
fn key_of(name: &Bytes, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let id = format!("/{sign}{:x}", lease.0.unsigned_abs());
    [name.as_ref(), id.as_bytes()].concat().into()
}

fn created_in(key: &Bytes, revision: Revision) -> Compare {
    equals(key, CompareOperand::CreateRevision(revision))
}

fn equals(key: &Bytes, operand: CompareOperand) -> Compare {
    Compare { range: KeyRange::single(key.clone()), result: CompareResult::Equal, operand }
}

fn only_if(condition: Compare, operation: RequestOp) -> TxnRequest {
    TxnRequest { compare: vec![condition], success: vec![operation], failure: Vec::new() }
}

fn delete(key: &Bytes) -> RequestOp {
    RequestOp::DeleteRange(DeleteRangeRequest {
        range: KeyRange::single(key.clone()),
        prev_kv: false,
    })
}

/// Returns the key that the first step of a transaction has read. `None` if that step was not a
/// read, or found no key.
fn found(response: TxnResponse) -> Option<KeyValue> {
    match response.responses.into_iter().next() {
        Some(ResponseOp::Range(range)) => range.kvs.into_iter().next(),
        _ => None,
    }
}
