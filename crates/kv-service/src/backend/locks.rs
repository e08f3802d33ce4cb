//! The calls of the server's Lock and Election services, where the caller supplies the lease.
//! [`queue`] has the steps that they share with the guards of a client.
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

use balsa_client::store::Store as _;
use balsa_client::store::queue::{self, LockKey};
use balsa_kv_statemachine::{
    Compare, KeyRange, KeyValue, KvError, LeaseId, Operation, PutRequest, RequestOp, Response,
    Revision, TxnRequest, check_txn,
};
use balsa_raft_runtime::Trace;
use bytes::Bytes;

use super::{Backend, Consistency, MeteredResponse};
use crate::error::Error;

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
            let is_unchanged = Compare::mod_revision_is(lock_key.key.clone(), lock_key.create_revision);
            let request = TxnRequest::new().when(is_unchanged).then(RequestOp::delete(lock_key.key));
            balsa_raft_core::planted!(FailedLockCallUnlocks, let request = TxnRequest { compare: vec![], ..request });
            if let Err(error) = backend.txn(request, Consistency::Linearizable).await {
                tracing::debug!(%error, "cannot delete the key of an abandoned lock call");
            }
        });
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
    /// and the errors of [`balsa_client::Client::put`].
    pub async fn acquire_lock(
        &self,
        name: &Bytes,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(LockKey, Revision), Error> {
        let put = PutRequest { lease, ..PutRequest::new(queue::key_of(name, lease), value) };
        let mut is_retry = false;

        loop {
            let (lock_key, mut created) = match self.enqueue(put.clone()).await {
                Err(Error::Request(KvError::LeaseNotFound)) if is_retry => break,
                enqueued => enqueued?,
            };
            let (revision, found) = queue::wait_for_turn(self, name, &lock_key).await?;
            match found {
                None if created.lock_key.is_some() => break,
                // Another call created the key and deleted it when it was cancelled. Retry, and
                // create the key again.
                None => {}
                Some(kv)
                    if created.lock_key.is_some() || (kv.version > 1 && kv.value == put.value) =>
                {
                    created.lock_key = None;
                    return Ok((lock_key, revision));
                }
                Some(_) => {
                    match queue::set_value(self, &lock_key, lease, put.value.clone()).await {
                        Err(Error::NotElected) => {}
                        revision => return Ok((lock_key, revision?)),
                    }
                }
            }

            is_retry = true;
        }
        Err(Error::LockLost)
    }

    /// Joins the queue for a lock by creating the lock key, unless that key already exists. The
    /// returned guard deletes the key on drop, but only if this call created the key.
    async fn enqueue(&self, put: PutRequest) -> Result<(LockKey, DeleteOnDrop), Error> {
        let key = put.key.clone();
        let request = queue::enqueue(put);
        check_txn(&request, u64::MAX)?;
        let operation = Operation::Txn(request);
        let mut audit = self.authorize_write(&operation).await?;
        let admitted = self.admit_write(&operation).await;
        if let (Some(audit), Err(error)) = (&mut audit, &admitted) {
            audit.reject(error);
        }
        let admitted = admitted?;

        let backend = self.clone();
        // Write in a separate task, so that the write survives a cancelled caller. The task's
        // result is then dropped, and its `DeleteOnDrop` deletes the key.
        let enqueued = self.inner.runtime.spawn(Trace::continue_in(async move {
            let written = backend.replicate(&operation, admitted, audit).await?;
            let Response::Txn(response) = written.response else {
                unreachable!("the response to a transaction is a txn response")
            };
            let is_created = response.succeeded;
            let lock_key = queue::enqueued(key, response);
            let created = is_created.then(|| lock_key.clone());
            balsa_raft_core::planted!(FailedLockCallUnlocks, let created = Some(lock_key.clone()));
            Ok((lock_key, DeleteOnDrop { backend, lock_key: created }))
        }));
        enqueued.await.unwrap_or(Err(Error::Stopped))
    }

    /// Returns the store's revision and the key of the elected leader, which is the oldest of
    /// `keys`.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::range`].
    pub async fn elected(
        &self,
        keys: &KeyRange,
    ) -> Result<MeteredResponse<(Revision, Option<KeyValue>)>, Error> {
        let request = queue::oldest(keys.clone());
        let metered = self.serve_range(request, Consistency::Linearizable).await?;
        Ok(metered.map(|response| (response.revision, response.kvs.into_iter().next())))
    }
}
