//! The queue of a lock or an election. Its keys are those of etcd's Go package `concurrency`, so the
//! two interoperate. The guards use these steps, and so does the server's Lock service.
//!
//! To acquire a lock, a client creates a key under the lock's name, attached to a lease. The oldest
//! key holds the lock; the others wait until all older keys are deleted. An election is a lock
//! whose keys have values.
//!
//! ```text
//!   jobs/7/694d8a1f22b3c801   created in revision 12   has the lock
//!   jobs/7/694d8a1f22b3c805   created in revision 15   waits for the first one
//! ```

use balsa_kv_types::{
    Compare, Consistency, Error, KeyRange, KeyValue, KvError, LeaseId, PutRequest, RangeRequest,
    RequestOp, Revision, SortOrder, SortTarget, TxnRequest, TxnResponse, WatchRequest,
};
use bytes::Bytes;

use crate::store::Store;
use crate::watch::Watch;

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

/// The range of all keys that hold or wait for the lock with this name.
pub fn keys_below(name: &Bytes) -> KeyRange {
    KeyRange::prefix([name.as_ref(), b"/"].concat())
}

/// Builds the lock key `name/LEASE_ID`. The lease id is in hexadecimal, with a minus sign if it is
/// negative, as in etcd's Go client.
pub fn key_of(name: &Bytes, lease: LeaseId) -> Bytes {
    let sign = if lease.0 < 0 { "-" } else { "" };
    let id = format!("/{sign}{:x}", lease.0.unsigned_abs());
    [name.as_ref(), id.as_bytes()].concat().into()
}

/// The transaction that joins the queue by executing `put`, unless its key already exists.
pub fn enqueue(put: PutRequest) -> TxnRequest {
    let key = put.key.clone();
    let read = RangeRequest { keys_only: true, ..KeyRange::single(key.clone()).into() };
    TxnRequest::new().when(Compare::is_missing(key)).then(put).otherwise(read)
}

/// The key that the transaction of [`enqueue`] has created or found.
pub fn enqueued(key: Bytes, response: TxnResponse) -> LockKey {
    let revision = response.revision;
    let create_revision = response.into_kvs().first().map_or(revision, |kv| kv.create_revision);
    LockKey { key, create_revision, revision }
}

/// The request for the key of the holder, which is the oldest of `keys`.
pub fn oldest(keys: KeyRange) -> RangeRequest {
    RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::new(keys)
    }
}

/// Waits until all keys of the lock `name` that are older than `lock_key` are deleted. Then returns
/// what `read` returns, because the key itself may have been deleted during the wait.
///
/// # Errors
///
/// Those of a read and of a watch.
pub async fn wait_for_turn(
    store: &dyn Store,
    name: &Bytes,
    lock_key: &LockKey,
) -> Result<(Revision, Option<KeyValue>), Error> {
    loop {
        // Watch only the newest of the older keys, so that each deletion wakes only one client.
        let request = RangeRequest {
            limit: 1,
            keys_only: true,
            sort_order: SortOrder::Descend,
            sort_target: SortTarget::Create,
            max_create_revision: lock_key.create_revision - 1,
            ..RangeRequest::new(keys_below(name))
        };
        let mut response = store.range(request, Consistency::Linearizable).await?;
        let Some(older) = response.kvs.pop() else { return read(store, lock_key).await };

        // Look for older keys again, even if the deletion may only have been compacted.
        wait_for_deletion(store, older.key, response.revision + 1).await?;
    }
}

/// Returns the store's revision, and the lock key unless it has been deleted since it was created.
pub(super) async fn read(
    store: &dyn Store,
    lock_key: &LockKey,
) -> Result<(Revision, Option<KeyValue>), Error> {
    let request = RangeRequest::new(KeyRange::single(lock_key.key.clone()));
    let mut response = store.range(request, Consistency::Linearizable).await?;
    let found = response.kvs.pop().filter(|kv| kv.create_revision == lock_key.create_revision);
    Ok((response.revision, found))
}

/// Waits until a key is deleted at or after `start_revision`, and returns true. Returns false if
/// that revision has been compacted, so that only a read can tell.
pub(super) async fn wait_for_deletion(
    store: &dyn Store,
    key: Bytes,
    start_revision: Revision,
) -> Result<bool, Error> {
    let request = WatchRequest { start_revision, no_put: true, ..KeyRange::single(key).into() };
    match Watch::new(store.watch(request)?).next().await {
        Some(Ok(_)) => Ok(true),
        Some(Err(Error::Request(KvError::Compacted))) => Ok(false),
        Some(Err(error)) => Err(error),
        None => unreachable!("a watch returns an error before it ends"),
    }
}

/// Sets the value of a lock key, provided that the key has not been deleted since it was created.
/// Returns the revision of the write.
///
/// # Errors
///
/// [`Error::NotElected`] if the key was deleted, and the errors of a put.
pub async fn set_value(
    store: &dyn Store,
    lock_key: &LockKey,
    lease: LeaseId,
    value: Bytes,
) -> Result<Revision, Error> {
    let put = PutRequest { lease, ..PutRequest::new(lock_key.key.clone(), value) };
    let response = if_not_deleted(store, lock_key, put.into()).await?;
    if response.succeeded { Ok(response.revision) } else { Err(Error::NotElected) }
}

/// Gives up a lock or a leadership by deleting its key. Does nothing if the key has been deleted
/// since `lock_key` was obtained. Returns the store's revision.
///
/// # Errors
///
/// Those of a deletion.
pub async fn resign(store: &dyn Store, lock_key: &LockKey) -> Result<Revision, Error> {
    Ok(if_not_deleted(store, lock_key, RequestOp::delete(lock_key.key.clone())).await?.revision)
}

async fn if_not_deleted(
    store: &dyn Store,
    lock_key: &LockKey,
    step: RequestOp,
) -> Result<TxnResponse, Error> {
    let is_same = Compare::create_revision_is(lock_key.key.clone(), lock_key.create_revision);
    store.txn(TxnRequest::new().when(is_same).then(step), Consistency::Linearizable).await
}
