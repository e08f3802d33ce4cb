//! The client, and its calls that read and write keys.

use std::sync::Arc;

use balsa_kv_types::{
    CompactResponse, Compare, Consistency, DeleteRangeRequest, DeleteRangeResponse, Error,
    KeyRange, KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, Revision,
    TxnRequest, TxnResponse,
};
use bytes::Bytes;

#[cfg(doc)]
use crate::kv::KvError;
use crate::store::Store;
use crate::telemetry::observed;

/// A client of the key-value store: of a cluster over the network, or of a node in this process.
///
/// [`Client::connect`] returns a remote client. The client of an embedded node dereferences and
/// converts to this type. Clones are cheap, and share their connection or their node.
///
/// A request that was certainly not executed, for example because there is no leader, is retried
/// until its timeout. A write that may have been executed is never retried, and its error reports
/// that the [outcome is unknown](Error::is_outcome_unknown).
///
/// The client's own methods cover keys, watches, leases and locks. For administration, see
/// [`Client::auth`], [`Client::cluster`] and [`Client::maintenance`].
///
/// # Errors
///
/// Each method names the errors that are typical for it. In addition, any call can fail with:
///
/// - [`Error::TimedOut`] or [`Error::NoLeader`], without a quorum;
/// - an [authorization error](Error::auth), if the client acts as a user;
/// - [`Error::TooManyRequests`], which is safe to retry after a backoff;
/// - [`Error::Stopped`], if the node stops, or [`Error::Storage`], if its disk fails;
/// - [`Error::Unreachable`] or [`Error::ConnectionLost`], if the client is remote;
/// - [`KvError::Corrupt`], if it writes while the alarm CORRUPT is raised.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) store: Arc<dyn Store>,
}

/// The outcome of [`Client::compare_and_swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the key may not have been written"]
pub enum Swap {
    /// The key had the expected value, and was changed. This is the store's revision afterwards.
    Done(Revision),
    /// Nothing was changed. This is what the key has instead; `None` if it does not exist.
    Mismatch(Option<KeyValue>),
}

#[doc(hidden)]
impl From<Arc<dyn Store>> for Client {
    fn from(store: Arc<dyn Store>) -> Client {
        Client { store }
    }
}

/// Reads.
impl Client {
    /// Reads a key, linearizably.
    ///
    /// # Errors
    ///
    /// [`KvError::EmptyKey`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let request = RangeRequest::new(KeyRange::single(key));
        Ok(observed!(self.store, "get", self.store.range(request, Consistency::Linearizable))?
            .kvs
            .pop())
    }

    /// Reads a range of keys in one response. For a large range, use [`Client::pages`].
    ///
    /// # Errors
    ///
    /// Those of [`Client::get`]. Also [`Error::Request`] if the revision is compacted or in the
    /// future, and [`Error::ReadTooLarge`] if the keys do not fit in the member's memory for
    /// responses.
    pub async fn range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<RangeResponse, Error> {
        observed!(self.store, "range", self.store.range(request, consistency))
    }

    /// Waits until the client's member has applied every write that was acknowledged, on any member,
    /// before this call. Serializable reads from that member then see those writes. Each call needs
    /// a leader with a quorum.
    ///
    /// This also waits until the watches that this client has created [have started](Client::watch).
    ///
    /// # Errors
    ///
    /// Only [those of any call](Client#errors).
    pub async fn read_barrier(&self) -> Result<(), Error> {
        observed!(self.store, "read_barrier", self.store.read_barrier())
    }

    /// Waits until the store can serve this client. This needs a quorum, and has no timeout.
    ///
    /// An embedded node is ready once it has caught up with a leader for the first time since it
    /// started, and has enabled authentication if it has a root password. It never serves keys or
    /// users that are older than those it had before a restart, even after a power failure. It stays
    /// ready if it loses the quorum later.
    ///
    /// # Errors
    ///
    /// [`Error::Stopped`] if an embedded node stops, or an authorization error if the login of a
    /// remote client is rejected.
    pub async fn wait_until_ready(&self) -> Result<(), Error> {
        self.store.wait_until_ready().await
    }
}

/// Writes.
///
/// If an error [has an unknown outcome](Error::is_outcome_unknown), the write may still take effect.
impl Client {
    /// Writes a key.
    ///
    /// # Errors
    ///
    /// [`KvError::EmptyKey`], or [`Error::TooLarge`] above the member's limit for requests.
    ///
    /// [`KvError::NoSpace`] if the quota is reached or no majority has free disk space. An embedded
    /// node whose state in memory reaches its default quota returns [`Error::MemoryFull`] instead.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Error> {
        self.put_with(PutRequest::new(key, value)).await
    }

    /// Writes a key, with all options.
    ///
    /// # Errors
    ///
    /// Those of [`Client::put`]. Also [`KvError::LeaseNotFound`], and [`KvError::KeyNotFound`] if
    /// `ignore_value` or `ignore_lease` is set and the key does not exist.
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse, Error> {
        observed!(self.store, "put", self.store.put(request))
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// [`KvError::EmptyKey`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        let request = DeleteRangeRequest { range: KeyRange::single(key), prev_kv: false };
        Ok(self.delete_range(request).await?.deleted > 0)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    ///
    /// Those of [`Client::delete`]. Also [`KvError::DeletionTooLarge`]: delete smaller ranges.
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        observed!(self.store, "delete", self.store.delete_range(request))
    }

    /// Executes a transaction. [`TxnRequest`] shows how to build one.
    ///
    /// A read-only transaction does not go through the log. `consistency` applies only to read-only
    /// transactions.
    ///
    /// # Errors
    ///
    /// [`KvError::TooManyOps`], [`KvError::DuplicateKey`] if a branch writes a key twice, or the
    /// error of a step, which rejects the whole transaction.
    pub async fn txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<TxnResponse, Error> {
        observed!(self.store, "txn", self.store.txn(request, consistency))
    }

    /// Sets a key to `new`, if its value is `expected`. For both, `None` means that the key does not
    /// exist. As with [`Client::put`], the new value has no lease.
    ///
    /// ```no_run
    /// # async fn run(client: balsa_client::Client) -> Result<(), balsa_client::Error> {
    /// use balsa_client::kv::Swap;
    ///
    /// match client.compare_and_swap("state", Some(b"idle"), Some(b"busy")).await? {
    ///     Swap::Done(_) => println!("it is our turn"),
    ///     Swap::Mismatch(current) => println!("the state is {current:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Those of [`Client::put`].
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Swap, Error> {
        let key = key.into();
        let condition = match expected {
            Some(value) => Compare::value_is(key.clone(), value.to_vec()),
            None => Compare::is_missing(key.clone()),
        };
        let change = match new {
            Some(value) => RequestOp::put(key.clone(), value.to_vec()),
            None => RequestOp::delete(key.clone()),
        };

        let request = TxnRequest::new().when(condition).then(change).otherwise(RequestOp::get(key));
        let response = self.txn(request, Consistency::Linearizable).await?;
        if response.succeeded {
            Ok(Swap::Done(response.revision))
        } else {
            Ok(Swap::Mismatch(response.into_kvs().pop()))
        }
    }

    /// Deletes the history below a revision. The members then remove it from their disks in the
    /// background.
    ///
    /// # Errors
    ///
    /// [`KvError::Compacted`] at or below the last compaction, or [`KvError::FutureRevision`].
    pub async fn compact(&self, revision: Revision) -> Result<CompactResponse, Error> {
        observed!(self.store, "compact", self.store.compact(revision, false))
    }

    /// Like [`Client::compact`], but also waits until the client's member has removed the history
    /// from its disk, however long that takes.
    ///
    /// # Errors
    ///
    /// Those of [`Client::compact`].
    pub async fn compact_physical(&self, revision: Revision) -> Result<CompactResponse, Error> {
        observed!(self.store, "compact", self.store.compact(revision, true))
    }
}
