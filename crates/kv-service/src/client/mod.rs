//! A node's in-process client. The gRPC services use it too.
//!
//! ```text
//!   put ─▶ prepare_write ─▶ execute_write ─▶ NodeHandle::write ─▶ ReplicaHandle::write
//!          authorizes and   checks alarms,   retries while there
//!          measures it      size and space   is no leader
//! ```
//!
//! Reads, transactions and deletions have two steps, so that a server can limit how many large
//! ones run at a time. The first step (`prepare_…`) waits for a leader, the second one reads.
//! The server acquires a permit in between. So a read that waits for a leader holds no permit,
//! and serializable reads continue without a leader.

mod auth;
mod backup;
mod defragment;
mod leases;
mod locks;
mod members;
mod passwords;
mod tokens;
mod versions;
mod watch;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_statemachine::auth::{Access, Caller, Need, needs_of_txn};
use kv_statemachine::limits::{MAX_ALARMS, MAX_REWRITTEN_BYTES};
use kv_statemachine::watch::WatchCounts;
use kv_statemachine::{
    Alarm, AlarmAction, AlarmRequest, AlarmSource, CompactRequest, CompactResponse,
    DeleteRangeRequest, DeleteRangeResponse, HashKv, KeyRange, KeyValue, KvReader, KvView,
    Operation, PutRequest, PutResponse, RangeRequest, RangeResponse, Reply, Response, StateHash,
    TxnRequest, TxnResponse, check_delete_range, check_put, check_range, check_txn, codec,
    cost_bytes,
};
use raft_core::{Index, NodeId, RoleName, Term};
use raft_net::grpc::{DialError, PeerCounts};
use raft_replica::{NodeHandle, ReplicaHandle, RunningNode, Trace};
use raft_storage::StateStore;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::calls;
use crate::error::Error;
use crate::space::SpaceLimiter;

pub use auth::{Auditor, AuthSettings, Identity};
pub use backup::Backup;
pub use leases::{HeldLease, LeaseCounts, LeaseTime};
pub use locks::{ElectionObserver, HeldLock, LockKey, keys_below};
pub(crate) use members::PublishedMembers;
pub use passwords::network;
pub use versions::FormatVersions;
pub use watch::{NodeWatchStream, StreamItem, Watch};

use auth::NodeAuth;
use leases::{LeaseQueue, Leases};

/// How many writes are measured concurrently, on the slow-read pool. Measuring determines how many
/// bytes a write would read and write.
const MAX_CONCURRENT_MEASUREMENTS: usize = 4;
/// How many hashes are computed concurrently, on the same pool.
const MAX_CONCURRENT_HASHES: usize = 4;
/// How often [`Client::compact`] checks whether a physical compaction is finished.
const COMPACTION_POLL: Duration = Duration::from_millis(10);

/// How fresh the result of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// It includes every write that was acknowledged, on any node, before the read began.
    #[default]
    Linearizable,
    /// It is this node's local state, which may be stale.
    Serializable,
}

/// The limits of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// How long a request may take.
    pub timeout: Duration,
    /// The maximum size of an encoded write, in bytes.
    pub request_bytes: usize,
    /// The maximum number of operations in each branch of a transaction.
    pub txn_ops: u64,
}

impl Default for ClientLimits {
    /// The defaults of etcd.
    fn default() -> ClientLimits {
        ClientLimits { timeout: Duration::from_secs(7), request_bytes: 1536 * 1024, txn_ops: 128 }
    }
}

/// The header of each response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The id of the cluster.
    pub cluster: u64,
    /// The responding node.
    pub member: NodeId,
    /// The current term of that node.
    pub term: Term,
}

/// The status of a node, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node and its term.
    pub header: Header,
    /// The role of the node.
    pub role: RoleName,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The commit index, as far as this node knows it.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The latest revision of the store.
    pub revision: i64,
    /// The size of the state on disk, in bytes.
    pub db_bytes: u64,
    /// How much of that is in use, in bytes (an estimate).
    /// [`Client::defragment`] frees the rest.
    pub db_bytes_in_use: u64,
    /// Whether this node needs a snapshot that does not fit on its disk. Until there is space,
    /// its state does not change.
    pub lacks_space_for_snapshot: bool,
    /// The number of keys.
    pub keys: u64,
    /// The maximum size of the state, in bytes; `None` if there is no quota.
    pub quota_bytes: Option<u64>,
    /// The free space on the disk at the last check, in bytes; `None` if unknown.
    pub free_bytes: Option<u64>,
    /// The raised alarms that this node knows of.
    pub alarms: Vec<Alarm>,
    /// The number of requests in flight.
    pub waiting: u64,
    /// Lease statistics.
    pub leases: LeaseCounts,
    /// The watches of this node.
    pub watches: WatchCounts,
}

impl NodeStatus {
    /// Whether the node is a learner, a non-voting member.
    pub fn is_learner(&self) -> bool {
        self.role == RoleName::Learner
    }
}

/// A client of a node in the same process. Clones share the same node. Calls work in any async
/// task. Writes go through the leader; reads are served by this node.
///
/// A request that was certainly not executed, because there was no leader, is retried until its
/// timeout. A request that may have been executed is never retried; the error says so.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    identity: Arc<Identity>,
}

impl Client {
    /// Builds the client of a node that has just started. [`Client::start_tasks`] must follow.
    pub(crate) fn new(
        node: &RunningNode<Reply>,
        reader: KvReader,
        store: Arc<dyn StateStore>,
        settings: ClientSettings,
    ) -> (Client, LeaseQueue) {
        let (leases, lease_queue) = Leases::new(settings.election_timeout);
        let client = Client::of_node(Arc::new(Inner {
            handle: Arc::clone(&node.handle),
            replica: node.replica.handle(),
            auth: NodeAuth::new(settings.auth, &reader),
            reader,
            store,
            limits: settings.limits,
            space: SpaceLimiter::new(),
            quota: settings.quota,
            leases,
            permits: Permits::new(),
            encode_status: OnceLock::new(),
            runtime: node.runtime.handle(),
            read_threads: node.runtime.read_threads(),
            stopping: CancellationToken::new(),
        }));
        (client, lease_queue)
    }

    /// Starts the tasks that deliver events to watchers and expire leases.
    pub(crate) fn start_tasks(&self, node: &RunningNode<Reply>, lease_queue: LeaseQueue) {
        let Inner { reader, stopping, runtime, read_threads, .. } = &*self.inner;
        let ended = node.replica.wait();
        let ended = async move { drop(ended.await) };
        watch::distribute_changes(reader.clone(), stopping.clone(), ended, runtime, read_threads);
        leases::run(self, lease_queue);
    }

    /// The client of the node itself, which may do everything.
    pub(crate) fn of_node(inner: Arc<Inner>) -> Client {
        Client { inner, identity: Arc::new(Identity::of(Caller::Node)) }
    }
}

/// The settings that the client itself needs.
pub(crate) struct ClientSettings {
    pub limits: ClientLimits,
    pub quota: Option<u64>,
    pub auth: AuthSettings,
    pub election_timeout: Duration,
}

/// What all clients of a node share.
pub(crate) struct Inner {
    pub handle: Arc<NodeHandle<Reply>>,
    pub replica: ReplicaHandle<Reply>,
    pub reader: KvReader,
    pub store: Arc<dyn StateStore>,
    pub limits: ClientLimits,
    /// The maximum size of the state, in bytes.
    pub quota: Option<u64>,
    /// Rejects writes while this node is short of disk space.
    pub space: SpaceLimiter,
    /// Tracks the deadlines of leases.
    leases: Leases,
    /// Passwords and tokens.
    auth: NodeAuth,
    permits: Permits,
    /// Encodes the status of this node for other members. Set by [`Client::report_status`].
    pub encode_status: OnceLock<EncodeStatus>,
    /// The runtime for background tasks.
    pub runtime: Handle,
    /// The threads for slow reads.
    read_threads: Handle,
    /// Cancelled when the node stops. Then all watches end.
    pub stopping: CancellationToken,
}

type EncodeStatus = Box<dyn Fn(&Client) -> Bytes + Send + Sync>;

/// Limits on how much expensive work runs concurrently.
struct Permits {
    /// Writes that are being measured.
    measure: Arc<Semaphore>,
    /// A put with `ignore_value` writes the existing value again. It holds one permit for each byte
    /// of that value until it is done.
    rewrite: Arc<Semaphore>,
    /// Watches that read the history.
    history: Arc<Semaphore>,
    hash: Arc<Semaphore>,
    backup: Arc<Semaphore>,
    /// Held while the state is defragmented.
    defragment: Arc<tokio::sync::Mutex<()>>,
}

impl Permits {
    fn new() -> Permits {
        let permits = |count| Arc::new(Semaphore::new(count));
        Permits {
            measure: permits(MAX_CONCURRENT_MEASUREMENTS),
            rewrite: permits(MAX_REWRITTEN_BYTES as usize),
            history: permits(watch::HISTORY_READERS),
            hash: permits(MAX_CONCURRENT_HASHES),
            backup: permits(backup::MAX_CONCURRENT_BACKUPS),
            defragment: Arc::default(),
        }
    }
}

/// A permit for a large read, if the server requires one.
pub type Permit = Option<OwnedSemaphorePermit>;

/// A range that can be read without waiting for a leader.
pub struct PreparedRange {
    request: RangeRequest,
    /// The response, if it was cheap to read.
    response: Option<RangeResponse>,
}

impl PreparedRange {
    /// Whether a large part is still to be read.
    pub fn is_large(&self) -> bool {
        self.response.is_none()
    }
}

/// A write that was checked and measured, or a read-only transaction that can be read without
/// waiting for a leader.
pub struct PreparedOperation {
    operation: Operation,
    /// The size of the existing values that it rewrites (`ignore_value`), in bytes.
    rewritten_bytes: u64,
    /// How much it reads for its response.
    pub read_size: ReadSize,
}

/// How much a write or a transaction reads for its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSize {
    /// A small amount.
    Small,
    /// Possibly a lot. It also writes, so it still has to wait for the leader.
    LargeWithWrites,
    /// Possibly a lot. It writes nothing, so it waits for no other node.
    LargeReadOnly,
}

/// Writes.
impl Client {
    /// Writes a key.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Error> {
        self.put_with(PutRequest::of(key, value)).await
    }

    /// Writes a key, with all options.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse, Error> {
        check_put(&request)?;
        match self.write(Operation::Put(request)).await? {
            Response::Put(response) => Ok(response),
            _ => unreachable!("the response to a put is a put response"),
        }
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        let request = DeleteRangeRequest { range: KeyRange::single(key), prev_kv: false };
        Ok(self.delete_range(request).await?.deleted > 0)
    }

    /// Deletes a range of keys.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        self.execute_deletion(self.prepare_deletion(request).await?).await
    }

    /// Executes a transaction. A transaction that only reads does not go through the log, and
    /// `consistency` applies to it alone.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<TxnResponse, Error> {
        let txn = self.prepare_txn(request, consistency).await?;
        Ok(self.execute_txn(txn, None).await?.0)
    }

    /// Deletes the history below a revision. With `physical` it waits until this node has
    /// removed it from the disk.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<CompactResponse, Error> {
        let began = Instant::now();
        let operation = Operation::Compact(CompactRequest { revision });
        let Response::Compact(response) = self.write(operation).await? else {
            unreachable!("the response to a compaction is a compact response")
        };
        while physical && !self.inner.reader.view().is_compaction_finished() {
            if began.elapsed() > self.inner.limits.timeout {
                return Err(Error::TimedOut);
            }
            self.inner.handle.sleep(COMPACTION_POLL).await;
        }
        Ok(response)
    }

    /// Checks and measures a deletion.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn prepare_deletion(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<PreparedOperation, Error> {
        check_delete_range(&request)?;
        self.prepare_write(Operation::DeleteRange(request)).await
    }

    /// Executes a prepared deletion.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn execute_deletion(
        &self,
        deletion: PreparedOperation,
    ) -> Result<DeleteRangeResponse, Error> {
        match self.execute_write(deletion).await? {
            Response::DeleteRange(response) => Ok(response),
            _ => unreachable!("the response to a deletion is a delete range response"),
        }
    }

    /// Checks a transaction. Measures it if it writes, and otherwise waits until this node can
    /// serve the read.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn prepare_txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<PreparedOperation, Error> {
        check_txn(&request, self.inner.limits.txn_ops)?;
        let is_read_only = request.is_read_only();
        let operation = Operation::Txn(request);
        if !is_read_only {
            return self.prepare_write(operation).await;
        }
        self.view(consistency).await?;
        let read_size = ReadSize::LargeReadOnly;
        Ok(PreparedOperation { operation, rewritten_bytes: 0, read_size })
    }

    /// Executes a prepared transaction.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn execute_txn(
        &self,
        txn: PreparedOperation,
        permit: Permit,
    ) -> Result<(TxnResponse, Permit), Error> {
        if txn.read_size == ReadSize::LargeReadOnly
            && let Operation::Txn(request) = txn.operation
        {
            let needs = needs_of_txn(&request);
            return self.read_authorized(needs, permit, move |view| Ok(view.txn(&request)?)).await;
        }
        match self.execute_write(txn).await? {
            Response::Txn(response) => Ok((response, permit)),
            _ => unreachable!("the response to a transaction is a txn response"),
        }
    }

    pub(crate) async fn write(&self, operation: Operation) -> Result<Response, Error> {
        self.execute_write(self.prepare_write(operation).await?).await
    }

    /// Measures how much a potentially large write would read and write, and rejects it if it costs
    /// too much or its response is too large. Once it is in the log, every replica would do that
    /// much reading just to reject it.
    async fn prepare_write(&self, operation: Operation) -> Result<PreparedOperation, Error> {
        self.authorize_write(&operation).await?;
        if !self.inner.reader.must_measure(&operation) {
            let read_size = ReadSize::Small;
            return Ok(PreparedOperation { operation, rewritten_bytes: 0, read_size });
        }
        let permit = Arc::clone(&self.inner.permits.measure).acquire_owned().await;
        let permit = permit.map_err(|_closed| Error::Stopped)?;
        let measure = move |view: &KvView| {
            let measured = view.measure(&operation)?;
            let read_size = match measured.is_response_large {
                true => ReadSize::LargeWithWrites,
                false => ReadSize::Small,
            };
            let rewritten_bytes = measured.rewritten_bytes;
            Ok(PreparedOperation { operation, rewritten_bytes, read_size })
        };
        Ok(self.read_latest(Some(permit), measure).await?.0)
    }

    async fn execute_write(&self, write: PreparedOperation) -> Result<Response, Error> {
        if write.rewritten_bytes == 0 {
            return self.propose(write).await;
        }
        // A small log entry can write a lot. The free disk space reflects that only after the entry
        // is applied, so the total bytes of such writes in flight are limited.
        let bytes = write.rewritten_bytes as u32;
        let permits = Arc::clone(&self.inner.permits.rewrite).acquire_many_owned(bytes).await;
        let permits = permits.map_err(|_closed| Error::Stopped)?;
        let client = self.clone();
        // The task holds the permits until the write is done, even if the caller is gone.
        let task = self.inner.runtime.spawn(Trace::continue_in(async move {
            let response = client.propose(write).await;
            drop(permits);
            response
        }));
        task.await.unwrap_or(Err(Error::Stopped))
    }

    /// Checks the write against versions, alarms, size and disk space, and replicates it.
    async fn propose(&self, write: PreparedOperation) -> Result<Response, Error> {
        let PreparedOperation { operation, rewritten_bytes, .. } = write;
        self.check_format_version(&operation)?;
        // The state machine checks the alarms too, but only after the write is in the log.
        self.inner.reader.alarms().permit(&operation)?;
        let cost = cost_bytes(&operation) + rewritten_bytes;
        if self.inner.space.limits_deletions() {
            // The old copy of a rewritten value is kept as history, like a deleted value.
            let deleted = self.inner.reader.view().deletion_bytes(&operation);
            self.inner.space.admit_deletion(deleted + rewritten_bytes)?;
        }
        let payload = codec::encode_as(&self.identity.caller, &operation);
        if payload.len() > self.inner.limits.request_bytes {
            return Err(Error::TooLarge);
        }
        self.inner.space.admit_put(cost)?;
        let outcome = self.inner.handle.write(codec::FORMAT, payload).await?.outcome;
        match outcome
            .map_err(Error::from)
            .inspect_err(|error| self.record_rejection(&operation, error))?
        {
            Response::TooLarge { revision } => Err(Error::ResponseTooLarge { revision }),
            response => Ok(response),
        }
    }
}

/// Reads.
impl Client {
    /// Reads a key, linearizably.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let request = RangeRequest::of(KeyRange::single(key));
        Ok(self.range(request, Consistency::Linearizable).await?.kvs.pop())
    }

    /// Reads a range of keys.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<RangeResponse, Error> {
        let range = self.prepare_range(request, consistency).await?;
        Ok(self.read_range(range, None).await?.0)
    }

    /// The etcd hash of all versions up to a revision; 0 means the latest revision.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        self.authorize_root("").await?;
        self.hash_view(self.inner.reader.view(), revision).await
    }

    /// Hashes a view. This may take minutes, so it is cancelled if the caller is gone or the node
    /// stops.
    pub(crate) async fn hash_view(&self, view: KvView, revision: i64) -> Result<HashKv, Error> {
        let permit = Arc::clone(&self.inner.permits.hash).acquire_owned().await;
        let permit = permit.map_err(|_closed| Error::Stopped)?;
        let cancelled = self.inner.stopping.child_token();
        let _cancels = cancelled.clone().drop_guard();
        let hash = move |view: &KvView| {
            let hash = view.hash_kv(revision, &|| cancelled.is_cancelled());
            drop(permit);
            Ok(hash?)
        };
        self.read(view, hash).await
    }

    /// A hash of the whole store, with the index of the last entry that it includes.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn state_hash(&self) -> Result<(Index, StateHash), Error> {
        self.authorize_root("").await?;
        let view = self.inner.reader.view();
        self.read(view, |view| {
            let hash = view.state_hash().map_err(|error| Error::Storage(error.to_string()))?;
            Ok((view.applied().index, hash))
        })
        .await
    }

    /// Waits until a range can be read, and reads it if that is cheap.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn prepare_range(
        &self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> Result<PreparedRange, Error> {
        check_range(&request)?;
        let view = self.view(consistency).await?;
        self.authorize_on(&view, &[Need::Keys(Access::Read, request.range.clone())])?;
        let response = if request.range.is_single() && request.revision <= 0 {
            Some(view.range(&request)?)
        } else {
            // Even a scan that finds few keys may skip many tombstones, so it must not run on a
            // thread that serves connections.
            let request = request.clone();
            self.read(view, move |view| Ok(view.range_if_small(&request)?)).await?
        };
        Ok(PreparedRange { request, response })
    }

    /// Reads a prepared range.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn read_range(
        &self,
        range: PreparedRange,
        permit: Permit,
    ) -> Result<(RangeResponse, Permit), Error> {
        let PreparedRange { request, response } = range;
        match response {
            Some(response) => Ok((response, permit)),
            None => {
                let needs = vec![Need::Keys(Access::Read, request.range.clone())];
                self.read_authorized(needs, permit, move |view| Ok(view.range(&request)?)).await
            }
        }
    }

    /// Returns the state for a read. A linearizable read waits for the read index first.
    pub(crate) async fn view(&self, consistency: Consistency) -> Result<KvView, Error> {
        if consistency == Consistency::Linearizable {
            self.inner.handle.read_index().await?;
        }
        Ok(self.inner.reader.view())
    }

    /// Like [`Client::read_latest`], but first authorizes the read against that state.
    pub(crate) async fn read_authorized<T: Send + 'static>(
        &self,
        needs: Vec<Need>,
        permit: Permit,
        read: impl FnOnce(&KvView) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Permit), Error> {
        let client = self.clone();
        let read = move |view: &KvView| client.authorize_on(view, &needs).and_then(|()| read(view));
        self.read_latest(permit, read).await
    }

    /// Reads the latest state on the slow-read pool. The thread holds the permit until the read
    /// finishes, even if the caller is gone.
    ///
    /// # Errors
    ///
    /// The error of `read`, or [`Error::Stopped`].
    pub async fn read_latest<T: Send + 'static>(
        &self,
        permit: Permit,
        read: impl FnOnce(&KvView) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Permit), Error> {
        let view = self.inner.reader.view();
        self.read(view, move |view| {
            let response = read(view);
            Ok((response?, permit))
        })
        .await
    }

    /// Reads on the slow-read pool.
    async fn read<T: Send + 'static>(
        &self,
        view: KvView,
        read: impl FnOnce(&KvView) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let task = self.inner.read_threads.spawn_blocking(move || read(&view));
        // If the caller is gone before the read has begun, it is cancelled.
        AbortOnDropHandle::new(task).await.unwrap_or(Err(Error::Stopped))
    }
}

/// Status, members and alarms.
impl Client {
    /// Waits until this node can serve linearizable reads, which needs a leader.
    ///
    /// # Errors
    ///
    /// If that takes longer than the timeout of a request.
    pub async fn ready(&self) -> Result<(), Error> {
        self.view(Consistency::Linearizable).await.map(|_| ())
    }

    /// The header for a response.
    pub fn header(&self) -> Header {
        let term = self.inner.replica.leadership().borrow().term;
        self.header_in(term)
    }

    fn header_in(&self, term: Term) -> Header {
        Header { cluster: self.inner.handle.cluster, member: self.inner.handle.member, term }
    }

    /// The latest revision that this node has applied.
    pub fn revision(&self) -> i64 {
        self.inner.reader.view().revision()
    }

    /// Whether the leader is known.
    pub fn has_leader(&self) -> bool {
        self.inner.replica.leadership().borrow().leader.is_some()
    }

    /// The status of the node.
    pub fn status(&self) -> NodeStatus {
        let status = self.inner.replica.status();
        let view = self.inner.reader.view();
        let db_bytes = self.inner.store.size_bytes();
        // A disk error is reported by the next write. Here the whole size is returned instead.
        let in_use = self.inner.store.bytes_in_use(&view.row_counts()).unwrap_or(db_bytes);
        NodeStatus {
            header: self.header_in(status.hard_state.term),
            role: status.role,
            leader: status.leader,
            commit: status.commit,
            applied: status.applied,
            revision: view.revision(),
            db_bytes,
            db_bytes_in_use: in_use.min(db_bytes),
            lacks_space_for_snapshot: self.inner.space.lacks_space_for_snapshot(),
            keys: view.key_count(),
            quota_bytes: self.inner.quota,
            free_bytes: self.inner.space.free_bytes(),
            alarms: view.alarms().iter().map(|(alarm, _)| alarm).collect(),
            waiting: self.inner.replica.pending_calls(),
            leases: self.lease_counts(),
            watches: self.inner.reader.watch_hub().counts(),
        }
    }

    /// The traffic with each peer; empty without gRPC.
    pub fn peer_counts(&self) -> BTreeMap<NodeId, PeerCounts> {
        let transport = self.inner.handle.transport.upgrade();
        transport.map(|transport| transport.counts()).unwrap_or_default()
    }

    /// How many connections to the peer port broke or made no valid call; 0 without gRPC.
    pub fn peer_connections_broken(&self) -> u64 {
        let transport = self.inner.handle.transport.upgrade();
        transport.map(|transport| transport.connections_broken()).unwrap_or_default()
    }

    /// Sets how this node encodes its status for other members. Only the first call has an effect.
    pub fn report_status(&self, encode: impl Fn(&Client) -> Bytes + Send + Sync + 'static) {
        // An error means that it is set already.
        let _ = self.inner.encode_status.set(Box::new(encode));
    }

    /// Fetches another member's status, as encoded by its [`Client::report_status`].
    ///
    /// # Errors
    ///
    /// If there is no connection to the member, or no response within the timeout.
    pub async fn fetch_status(
        &self,
        member: NodeId,
        timeout: Duration,
    ) -> Result<Bytes, DialError> {
        match self.inner.handle.transport.upgrade() {
            Some(transport) => calls::fetch_status(&transport, member, timeout).await,
            None => Err(DialError::Unreachable("this member has no gRPC transport".to_owned())),
        }
    }

    /// The Raft replica of this node.
    pub fn replica(&self) -> &ReplicaHandle<Reply> {
        &self.inner.replica
    }

    /// The raised alarms of all members.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn alarms(&self, consistency: Consistency) -> Result<Vec<Alarm>, Error> {
        let view = self.view(consistency).await?;
        Ok(view.alarms().iter().map(|(alarm, _)| alarm).collect())
    }

    /// Raises an alarm, which stays until [`Client::clear_alarm`] clears it. As in etcd, it may
    /// name any member. The number of alarms is limited to a thousand.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn raise_alarm(&self, alarm: Alarm) -> Result<(), Error> {
        let raised = self.inner.reader.alarms();
        if raised.iter().count() >= MAX_ALARMS && raised.source(alarm).is_none() {
            return Err(Error::TooManyRequests);
        }
        self.change_alarm(AlarmAction::Raise, alarm).await.map(|_| ())
    }

    /// Clears an alarm that any member has raised. Returns whether it was raised. A member that is
    /// still short of space raises its alarm again.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn clear_alarm(&self, alarm: Alarm) -> Result<bool, Error> {
        Ok(self.change_alarm(AlarmAction::Clear, alarm).await?.is_some())
    }

    async fn change_alarm(
        &self,
        action: AlarmAction,
        alarm: Alarm,
    ) -> Result<Option<Alarm>, Error> {
        let request = AlarmRequest { action, alarm, source: AlarmSource::Operator };
        match self.write(Operation::Alarm(request)).await? {
            Response::Alarm(alarm) => Ok(alarm),
            _ => unreachable!("the response to an alarm request is an alarm response"),
        }
    }
}
