//! The server's logic. Each submodule implements one feature, both for the API and for the client of
//! an embedded node.
//!
//! | Type | Calls |
//! |---|---|
//! | [`Client`] | keys, watches, leases and locks; `store.rs` connects it with `balsa_client` |
//! | [`Auth`], [`Cluster`], [`Maintenance`] | administration, through methods of the client |
//! | [`Backend`] | the logic below those, which a server calls directly |
//!
//! Every client has [accounts](crate::memory) that track its use of memory and threads. A client
//! that has used up its share must wait.

mod alarms;
mod audit;
mod auth;
mod backup;
mod browse;
mod changes;
mod kv;
mod leases;
mod lists;
mod locks;
mod members;
mod passwords;
mod reads;
mod renewals;
mod root;
mod root_password;
mod server;
mod standby;
mod status;
mod store;
mod telemetry;
mod tokens;
mod versions;
mod waits;
mod watch;
mod writes;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use balsa_client::Consistency;
use balsa_client::store::Store;
use balsa_kv_statemachine::auth::Caller;
use balsa_kv_statemachine::limits::{DEFAULT_REQUEST_BYTES, DEFAULT_TXN_OPS};
use balsa_kv_statemachine::{Alarm, KvReader, Reply, Revision};
use balsa_memory_budget::{Accounts, Pools};
use balsa_raft_core::{NodeId, Term};
use balsa_raft_runtime::config::RaftConfig;
use balsa_raft_runtime::environment::{Environment, Executor};
use balsa_raft_runtime::{NotReady, Replica, ReplicaHandle, Settings};
use balsa_raft_storage::StateStore;
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::calls::PeerCaller;
use crate::error::Error;
use crate::memory::MemoryLimit;
use crate::pacer::Pacer;
use crate::space::WriteLimits;
use crate::space::quota::Quota;

pub use audit::{Auditor, WriteOutcome, WriteRecord, WriteStep, is_denial};
pub use auth::{AuthConfig, Identity};
pub use backup::Backup;
pub use browse::BrowsePage;
pub use leases::LeaseCounts;
pub use lists::ListReader;
pub(crate) use members::PublishedMembers;
pub use passwords::network;
pub use reads::MeteredResponse;
pub use renewals::RenewalBatch;
pub use root_password::{RootPassword, UnusableRoot};
pub use server::PeerHandler;
pub use status::{NodeActivity, NodeStatus};
pub use versions::FormatVersions;
pub use waits::Waits;
pub use watch::{NodeWatchStream, StreamItem};

use auth::NodeAuth;
use renewals::{LeaseQueue, LeaseTracker};
use waits::WaitTotals;

/// The number of read threads that are used without a permit from a pool. They serve backups, one
/// hash computation, and the two loops that deliver watch events.
pub(crate) const UNPOOLED_READS: usize =
    backup::MAX_CONCURRENT_BACKUPS + reads::MAX_HASH_THREADS + 2;

/// The timeout and the size limits that apply to a client's requests.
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
        ClientLimits {
            timeout: Settings::default_request_timeout(&RaftConfig::default()),
            request_bytes: DEFAULT_REQUEST_BYTES,
            txn_ops: DEFAULT_TXN_OPS,
        }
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

/// A client of a node in the same process.
///
/// It dereferences and converts to a [`balsa_client::Client`], which has the calls for keys, watches,
/// leases and locks. Code that takes that type also works with a remote cluster. This type adds what
/// only a node in the same process can offer.
///
/// Clones share the same node, and calls work in any async task. Writes go through the leader;
/// reads are served by this node. Under overload, requests wait for their turn.
#[derive(Clone, Debug)]
pub struct Client {
    backend: Arc<Backend>,
    /// The same backend, behind the calls that all clients have.
    shared: balsa_client::Client,
}

impl Deref for Client {
    type Target = balsa_client::Client;

    fn deref(&self) -> &balsa_client::Client {
        &self.shared
    }
}

impl From<Client> for balsa_client::Client {
    fn from(client: Client) -> balsa_client::Client {
        client.shared
    }
}

/// The interface through which a server, such as the gRPC API, serves remote callers. It implements
/// all requests, and [`Client`] is a wrapper around it.
///
/// For each call, a server sets the caller's [identity](Backend::with_identity) and the
/// connection's [accounts](Backend::with_accounts) for memory and threads.
///
/// The methods named `serve_…` return a memory permit along with the response. The server must keep
/// the permit until the response is sent. For calls whose responses are always small, it can use
/// the methods of [`Store`] instead.
#[derive(Clone)]
pub struct Backend {
    pub(crate) inner: Arc<Inner>,
    identity: Arc<Identity>,
    accounts: Arc<Accounts>,
    /// How many copies of a response exist while it is being sent.
    copies: u64,
    /// Whether a server reports [`MeteredResponse::took`]. An embedded client times its whole call
    /// instead.
    is_timed: bool,
    waits: WaitTotals,
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend")
            .field("member", &self.inner.replica.member)
            .field("caller", &self.identity.caller)
            .finish_non_exhaustive()
    }
}

impl From<Client> for Backend {
    fn from(client: Client) -> Backend {
        Backend::clone(&client.backend)
    }
}

/// Manages users, roles and permissions. [`Client::auth`] returns it. It dereferences to the calls
/// that all clients have, and those show an example.
#[derive(Clone, Copy, Debug)]
pub struct Auth<'a> {
    backend: &'a Backend,
    shared: balsa_client::auth::Auth<'a>,
}

impl<'a> Deref for Auth<'a> {
    type Target = balsa_client::auth::Auth<'a>;

    fn deref(&self) -> &Self::Target {
        &self.shared
    }
}

/// Lists and changes the members, and moves the leader. [`Client::cluster`] returns it.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    backend: &'a Backend,
}

/// A node's status, alarms, hashes, backups and defragmentation; see [`Client::maintenance`].
#[derive(Clone, Copy, Debug)]
pub struct Maintenance<'a> {
    pub(crate) backend: &'a Backend,
}

impl Client {
    /// The calls for users, roles and permissions.
    pub fn auth(&self) -> Auth<'_> {
        self.backend.auth()
    }

    /// The calls for members and the leader.
    pub fn cluster(&self) -> Cluster<'_> {
        self.backend.cluster()
    }

    /// The calls for status, alarms, hashes, backups and defragmentation.
    pub fn maintenance(&self) -> Maintenance<'_> {
        self.backend.maintenance()
    }
}

impl Backend {
    /// See [`Client::auth`].
    pub fn auth(&self) -> Auth<'_> {
        Auth { backend: self, shared: (self as &dyn Store).into() }
    }

    /// See [`Client::cluster`].
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster { backend: self }
    }

    /// See [`Client::maintenance`].
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance { backend: self }
    }

    /// Returns a [`Client`] with the same identity and the same memory and thread accounts as this
    /// backend.
    pub fn client(&self) -> Client {
        let backend = Arc::new(self.clone());
        Client { shared: (Arc::clone(&backend) as Arc<dyn Store>).into(), backend }
    }

    /// Builds the backend of a node that has just started. Call [`Backend::start_tasks`] next.
    pub(crate) fn new(
        node: &Replica<Reply>,
        reader: KvReader,
        store: Arc<dyn StateStore>,
        settings: BackendConfig,
    ) -> (Backend, LeaseQueue) {
        let environment = node.handle.runtime.environment();
        let (leases, lease_queue) = LeaseTracker::new(settings.election_timeout, environment);
        let pools = settings.memory_limit.pools_for_cores(environment.cores());

        let backend = Backend::for_node(Arc::new(Inner {
            replica: Arc::clone(&node.handle),
            auth: NodeAuth::new(settings.auth, settings.has_root_password, &reader, environment),
            reader,
            store: store.into(),
            limits: settings.limits,
            space: WriteLimits::new(settings.quota, settings.memory_limit),
            leases,
            memory_limit: settings.memory_limit,
            own_accounts: Arc::new(pools.accounts()),
            pools,
            pacer: Pacer::new(tokio::time::Instant::now()).into(),
            hashing: Arc::default(),
            defragmenting: Arc::default(),
            backups: Arc::new(Semaphore::new(backup::MAX_CONCURRENT_BACKUPS)),
            peer_handler: OnceLock::new(),
            read_indexes: reads::ReadIndexCounters::default(),
            known_alarms: std::sync::Mutex::default(),
            runtime: node.runtime.handle(),
            read_threads: node.runtime.read_threads(),
            stopping: CancellationToken::new(),
            releases: TaskTracker::new(),
        }));
        (backend, lease_queue)
    }

    /// Starts the tasks that deliver events to watchers and expire leases.
    pub(crate) fn start_tasks(&self, node: &Replica<Reply>, lease_queue: LeaseQueue) {
        let Inner { reader, stopping, runtime, read_threads, .. } = &*self.inner;
        let ended = node.wait();
        let ended = async move { drop(ended.await) };
        watch::distribute_changes(reader.clone(), stopping.clone(), ended, runtime, read_threads);
        renewals::run(self, lease_queue);
        runtime.spawn(tokens::track_lag(self.clone()));
    }

    /// Returns a backend that acts as the node itself, and is exempt from permission checks.
    pub(crate) fn for_node(inner: Arc<Inner>) -> Backend {
        let identity = Identity::from(Caller::Node);
        let accounts = Arc::clone(&inner.own_accounts);
        let waits = WaitTotals::default();
        Backend { inner, identity: Arc::new(identity), accounts, copies: 1, is_timed: false, waits }
    }

    /// Returns a backend that charges its use of memory and threads to `accounts`.
    ///
    /// `copies` is how many copies of a response the server holds in memory while sending it.
    pub fn with_accounts(&self, accounts: Arc<Accounts>, copies: u64) -> Backend {
        let inner = Arc::clone(&self.inner);
        let identity = Arc::clone(&self.identity);
        Backend { inner, identity, accounts, copies, is_timed: true, waits: WaitTotals::default() }
    }

    /// The resources that the clients of this node share.
    pub fn pools(&self) -> &Pools {
        &self.inner.pools
    }
}

/// The settings that the client itself needs.
pub(crate) struct BackendConfig {
    pub limits: ClientLimits,
    pub quota: Quota,
    pub auth: AuthConfig,
    pub has_root_password: bool,
    pub election_timeout: Duration,
    pub memory_limit: MemoryLimit,
}

/// What all clients of a node share.
pub(crate) struct Inner {
    pub replica: Arc<ReplicaHandle<Reply>>,
    pub reader: KvReader,
    /// Replaced by an empty store when the node has ended.
    pub store: std::sync::Mutex<Arc<dyn StateStore>>,
    pub limits: ClientLimits,
    /// Tracks how much clients may still write, given the free disk space and the quota.
    pub space: WriteLimits,
    /// Tracks the deadlines of leases.
    leases: LeaseTracker,
    /// Passwords and tokens.
    auth: NodeAuth,
    memory_limit: MemoryLimit,
    pools: Pools,
    /// Sets the ceiling of the pool for proposals.
    pub pacer: std::sync::Mutex<Pacer>,
    /// The accounts of the node's background jobs.
    own_accounts: Arc<Accounts>,
    /// Held while the history is hashed.
    hashing: Arc<Mutex<()>>,
    /// Held while the state is defragmented.
    pub defragmenting: Arc<Mutex<()>>,
    backups: Arc<Semaphore>,
    /// The server's handler for requests on the peer port, set by [`Backend::serve_peers`].
    pub peer_handler: OnceLock<Box<dyn PeerHandler>>,
    read_indexes: reads::ReadIndexCounters,
    /// All alarms that the metrics have ever reported.
    known_alarms: std::sync::Mutex<BTreeSet<Alarm>>,
    /// The runtime for background tasks.
    pub runtime: Executor,
    /// The threads for blocking reads: ranges, hashes, backups and the delivery of watch events.
    read_threads: Executor,
    /// Cancelled when the node stops. Then all watches end.
    pub stopping: CancellationToken,
    /// The revocations of the leases whose guards were dropped.
    releases: TaskTracker,
}

impl Inner {
    pub(crate) fn store(&self) -> Arc<dyn StateStore> {
        Arc::clone(&balsa_panics::lock(&self.store))
    }

    pub(crate) fn environment(&self) -> &Environment {
        self.runtime.environment()
    }

    /// Random bytes that are suitable for secrets.
    fn random_bytes<const N: usize>(&self) -> Result<[u8; N], Error> {
        self.environment().random_bytes().map_err(Error::internal)
    }

    /// Returns a handle for making calls to the other members.
    pub(crate) fn peers(&self) -> PeerCaller {
        PeerCaller {
            client: self.replica.peers.clone(),
            lineage: self.replica.lineage,
            member: self.replica.member,
        }
    }
}

/// What this node knows, without asking the leader.
impl Client {
    /// Checks whether the node is [ready](balsa_client::Client::wait_until_ready), without waiting.
    /// A server must not serve any data until this succeeds.
    ///
    /// # Errors
    ///
    /// A [`NotReady`] that says what the node is waiting for.
    pub fn check_ready(&self) -> Result<(), NotReady> {
        self.backend.check_ready()
    }

    /// The header for a response.
    pub fn header(&self) -> Header {
        self.backend.header()
    }

    /// The latest revision that this node has applied.
    pub fn revision(&self) -> Revision {
        self.backend.revision()
    }

    /// Whether the leader is known.
    pub fn has_leader(&self) -> bool {
        self.backend.has_leader()
    }
}

impl Backend {
    /// See [`balsa_client::Client::wait_until_ready`].
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::wait_until_ready`].
    pub async fn wait_until_ready(&self) -> Result<(), Error> {
        self.inner.replica.wait_until_ready().await.map_err(|_| Error::Stopped)?;
        let mut gate = self.inner.auth.root_gate.subscribe();
        tokio::select! {
            biased;
            _ = gate.wait_for(|gate| self.check_root_gate(*gate).is_ok()) => Ok(()),
            () = self.wait_until_ended() => Err(Error::Stopped),
        }
    }

    /// See [`Client::check_ready`].
    ///
    /// # Errors
    ///
    /// Those of [`Client::check_ready`].
    pub fn check_ready(&self) -> Result<(), NotReady> {
        self.inner.replica.check_ready()?;
        self.check_root_gate(*self.inner.auth.root_gate.borrow())
    }

    /// See [`Client::header`].
    pub fn header(&self) -> Header {
        let term = self.inner.replica.leadership().borrow().term;
        self.header_in(term)
    }

    fn header_in(&self, term: Term) -> Header {
        Header {
            cluster: self.inner.replica.lineage.cluster,
            member: self.inner.replica.member,
            term,
        }
    }

    /// See [`Client::revision`].
    pub fn revision(&self) -> Revision {
        Revision(self.inner.reader.view().revision())
    }

    /// See [`Client::has_leader`].
    pub fn has_leader(&self) -> bool {
        self.inner.replica.leadership().borrow().leader.is_some()
    }
}
