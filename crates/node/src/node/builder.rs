//! The settings of a node.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kv_statemachine::background::AutoCompaction;
use raft_core::{Config, Limits, NodeId, SnapshotMeta};
use raft_net::grpc::Options;
use raft_net::listener::Encryption;
use raft_net::socket::ListenAddress;
use raft_net::tls::Tls;
use raft_net::{Identity, InvalidAddress, PeerAddress, Transport};
use raft_storage::{LogStore, SnapshotStore, StateStore, StorageError};
use tokio::runtime::Handle;

use super::auth::AuthSettings;
use super::change_rules::ChangePolicy;
use super::client::ClientLimits;
use super::corruption::CorruptionChecks;
use super::member::InitialMember;
use super::space::{DiskReserve, DiskSpaceSource};
use super::{Node, directory, force_new_cluster, member};
use crate::replica::{EventSink, Observer, Threads, Unobserved};
use raft_driver::{DriverLimits, OpenError};

/// Creates a transport from the identity of the node, the receiver of its events, and the runtime
/// for its tasks.
pub type TransportFactory =
    Box<dyn FnOnce(Identity, EventSink, &Handle) -> io::Result<Arc<dyn Transport>> + Send>;

/// The settings of a node. Each has a default; the defaults are those of etcd: a single node
/// `default` of the cluster `etcd-cluster`.
///
/// `S` is what the node replicates: the key-value store ([`Node::builder`]) or a state that the
/// caller defines ([`ReplicatedNode::builder`](crate::ReplicatedNode::builder)). The stores, the
/// transport and the observer can be replaced.
///
/// Error messages name the flags of the program `balsa`. Each flag has a method here.
pub struct NodeBuilder<S = KvSettings> {
    pub(super) common: Settings,
    /// The settings of the key-value store, or the initial state of a new cluster.
    pub(super) special: S,
}

/// The settings that all nodes have, with the key-value store or another state. Each setting is
/// described at the method of [`NodeBuilder`] that sets it.
pub struct Settings {
    pub name: String,
    pub data_dir: PathBuf,
    pub token: String,
    pub initial_members: Vec<InitialMember>,
    pub stores_initial_member_names: bool,
    pub advertised: Vec<String>,
    /// With `None`, TLS is required if the node has certificates for peers.
    pub listen_peer: Vec<(ListenAddress, Option<Encryption>)>,
    /// The settings of all connections to peers.
    pub peer_options: Options,
    pub election_timeout: Duration,
    pub heartbeat_interval: Duration,
    pub pre_vote: bool,
    pub raft_limits: Limits,
    pub joins: bool,
    pub forces_new_cluster: bool,
    pub policy: ChangePolicy,
    pub driver_limits: DriverLimits,
    pub client_limits: ClientLimits,
    pub disk_reserve: DiskReserve,
    pub threads: Threads,
    pub log: LogLocation,
    pub snapshot_store: Option<Arc<dyn SnapshotStore>>,
    pub transport: Option<TransportFactory>,
    pub observer: Arc<dyn Observer>,
}

/// Where a node keeps its log.
#[derive(Default)]
pub enum LogLocation {
    /// In the data directory.
    #[default]
    Directory,
    /// In memory, like the snapshots.
    Memory,
    /// In a store that the embedding program supplies.
    Custom(Box<dyn LogStore>),
}

/// The settings that only the key-value store has; the methods of [`NodeBuilder`] set them.
#[derive(Default)]
pub struct KvSettings {
    pub(super) etcd_data_dir: Option<PathBuf>,
    pub(super) client_urls: Vec<String>,
    pub(super) quota: Option<u64>,
    pub(super) auto_compaction: Option<AutoCompaction>,
    pub(super) auth: AuthSettings,
    pub(super) corruption_checks: CorruptionChecks,
    pub(super) disk_space_source: Option<Arc<dyn DiskSpaceSource>>,
    pub(super) in_memory: bool,
    pub(super) store: Option<Arc<dyn StateStore>>,
}

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is invalid.
    #[error("{0}")]
    Config(String),
    /// The address of a peer is invalid.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    /// A directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The replica cannot start from the data on the disk.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node cannot listen for peers at an address.
    #[error("cannot listen for peers on {address}: {error}")]
    Listen {
        /// The address.
        address: ListenAddress,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The directory holds data of etcd, which a new, empty store would replace.
    #[error(
        "{directory} holds the data of etcd, and balsa would begin with an empty store. To keep the \
         data, convert them (docs/migration.md): balsa restore --from-data-dir {directory} --data-dir \
         NEW --name NAME --initial-cluster MEMBERS. To begin without them, name an empty directory \
         with --data-dir"
    )]
    EtcdData {
        /// The directory with the data of etcd.
        directory: String,
    },
    /// This member was in the cluster before, with another data directory. Its votes and acknowledged
    /// entries are in that directory, not in this one (docs/rules.md, rule 13).
    #[error(
        "member {member:x} was in the cluster before with the data directory {recorded:016x}, and \
         {directory} is empty: bring the old directory back, or remove the member and add it anew \
         (reported by member {responder:x})"
    )]
    WasThereBefore {
        /// This member.
        member: NodeId,
        /// The id of its old data directory.
        recorded: u64,
        /// The empty directory.
        directory: String,
        /// The member that reported this.
        responder: NodeId,
    },
    /// The cluster that the node should join does not know it or cannot be reached.
    #[error("{0}")]
    Join(String),
    /// [`NodeBuilder::force_new_cluster`] was rejected.
    #[error("{0}")]
    NotForced(String),
    /// This member was removed from the cluster.
    #[error(
        "member {member:x} was removed from the cluster for good (reported by member \
         {responder:x}): to come back it must be added anew, and join with \
         --initial-cluster-state existing"
    )]
    Removed {
        /// This member's id.
        member: u64,
        /// The member that reported this.
        responder: u64,
    },
    /// The data of this member differ from those of the other members. The text begins as in etcd.
    #[error(
        "{member:x} found data inconsistency with peers at revision {revision}: replace this \
         member (see docs/operations/disk-failures.md#inconsistent-members)"
    )]
    Inconsistent {
        /// This member.
        member: NodeId,
        /// The revision at which they were compared.
        revision: i64,
    },
    /// The operating system rejected threads or random numbers.
    #[error("{what}: {error}")]
    System {
        /// What failed.
        what: &'static str,
        /// The error of the operating system.
        error: io::Error,
    },
}

impl Default for NodeBuilder {
    fn default() -> NodeBuilder {
        NodeBuilder::new(KvSettings::default())
    }
}

impl<S> NodeBuilder<S> {
    pub(super) fn new(special: S) -> NodeBuilder<S> {
        let config = Config::new(NodeId(1), raft_core::Incarnation(0));
        let common = Settings {
            name: "default".to_owned(),
            data_dir: PathBuf::from("default.balsa"),
            token: "etcd-cluster".to_owned(),
            initial_members: Vec::new(),
            stores_initial_member_names: true,
            advertised: Vec::new(),
            listen_peer: Vec::new(),
            peer_options: Options::default(),
            election_timeout: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            pre_vote: true,
            raft_limits: Limits { snapshot_entries: 100_000, ..Limits::default() },
            joins: false,
            forces_new_cluster: false,
            policy: ChangePolicy::default(),
            driver_limits: DriverLimits::default(),
            client_limits: ClientLimits::default(),
            disk_reserve: DiskReserve::default(),
            threads: Threads::default(),
            log: LogLocation::Directory,
            snapshot_store: None,
            transport: None,
            observer: Arc::new(Unobserved),
        };
        NodeBuilder { common, special }
    }

    /// The member's name, unique in its cluster.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.common.name = name.into();
        self
    }

    /// The directory for all data. It is created if it does not exist.
    pub fn data_dir(mut self, data_dir: impl Into<PathBuf>) -> Self {
        self.common.data_dir = data_dir.into();
        self
    }

    /// The token that distinguishes clusters with the same addresses.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.common.token = token.into();
        self
    }

    /// Adds a member that the cluster is founded with. This node must be among them, and all
    /// initial members must get the same list. A node that has data ignores the list. Without any initial member,
    /// the node is a cluster of its own at `http://localhost:2380`.
    pub fn initial_member<U: Into<String>>(
        mut self,
        name: impl Into<String>,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Self {
        let peer_urls = peer_urls.into_iter().map(Into::into).collect();
        self.common.initial_members.push(InitialMember { name: name.into(), peer_urls });
        self
    }

    /// Adds all members that the cluster is founded with, each by its name and its address, such as
    /// `10.0.0.1:2380` or `https://10.0.0.1:2380`. See [`NodeBuilder::initial_member`].
    pub fn initial_members<N: Into<String>, A: fmt::Display>(
        self,
        members: impl IntoIterator<Item = (N, A)>,
    ) -> Self {
        let add_initial_member = |builder: Self, (name, address): (N, A)| {
            builder.initial_member(name, [member::peer_url(address)])
        };
        members.into_iter().fold(self, add_initial_member)
    }

    /// Leaves the names of the initial members out of the first membership, for initial members that know only
    /// each other's URLs. All of them must begin with the same membership, so all must call this.
    /// The names in the list then only say which initial member this node is. Members of the key-value
    /// store publish their names when the cluster runs.
    pub fn unnamed_initial_members(mut self) -> Self {
        self.common.stores_initial_member_names = false;
        self
    }

    /// The peer URLs of this node, if they are configured apart from the list of initial members. The node
    /// founds a cluster only if both lead to the same addresses.
    pub fn advertise_peer<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.common.advertised = urls.into_iter().map(Into::into).collect();
        self
    }

    /// Joins a running cluster that this node was added to. With an empty data directory, the node
    /// asks the other members for its id and gets the data from them. The members given with
    /// [`NodeBuilder::initial_member`] must be the current members of the cluster. A node that has data
    /// ignores this.
    pub fn join_existing(mut self) -> Self {
        self.common.joins = true;
        self
    }

    /// Makes a new cluster of this member alone, with its data, after the majority of the members
    /// is lost permanently. The other members are removed; they must have been stopped. Writes that
    /// they acknowledged and this member does not have are lost. This is done once: at later starts
    /// this setting has no effect, unless there was a start without it in between.
    pub fn force_new_cluster(mut self) -> Self {
        self.common.forces_new_cluster = true;
        self
    }

    /// Which membership changes this node accepts as the leader.
    pub fn change_policy(mut self, policy: ChangePolicy) -> Self {
        self.common.policy = policy;
        self
    }

    /// Adds an address at which the node listens for its peers. A node without peers needs none.
    pub fn listen_peer(mut self, address: impl Into<ListenAddress>) -> Self {
        self.common.listen_peer.push((address.into(), None));
        self
    }

    /// As [`NodeBuilder::listen_peer`], and says whether connections to this address use TLS.
    pub fn listen_peer_with(
        mut self,
        address: impl Into<ListenAddress>,
        encryption: Encryption,
    ) -> Self {
        self.common.listen_peer.push((address.into(), Some(encryption)));
        self
    }

    /// Requires TLS of peers that connect, and uses it for peers with `https` URLs.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use balsa::{Node, Tls, TlsConfig};
    ///
    /// let node = Node::builder()
    ///     .name("a")
    ///     .initial members([("a", "https://10.0.0.1:2380"), ("b", "https://10.0.0.2:2380")])
    ///     .listen_peer("10.0.0.1:2380".parse::<std::net::SocketAddr>()?)
    ///     .peer_tls(Tls::load(TlsConfig::mutual("a.pem", "a.key", "ca.pem"))?)
    ///     .start()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn peer_tls(mut self, tls: Tls) -> Self {
        self.common.peer_options.tls = Some(tls);
        self
    }

    /// Keeps the cluster from using anything newer than this format version, so that its members can
    /// go back to an older release. The default and the maximum is
    /// [`FORMAT_VERSION`](crate::FORMAT_VERSION). It has no effect on a version that is in use
    /// already.
    pub fn max_format_version(mut self, version: u32) -> Self {
        self.common.peer_options.format_version = version.clamp(1, raft_net::FORMAT_VERSION);
        self
    }

    /// The election timeout. A follower campaigns when it has not heard from the leader for a
    /// random time between one and one and a half election timeouts.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.common.election_timeout = timeout;
        self
    }

    /// The interval of the leader's heartbeats.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.common.heartbeat_interval = interval;
        self
    }

    /// Whether a node asks for pre-votes before it campaigns; on by default.
    pub fn pre_vote(mut self, pre_vote: bool) -> Self {
        self.common.pre_vote = pre_vote;
        self
    }

    /// The number of log entries between two snapshots; 100,000 by default. A smaller number keeps
    /// the log short, but writes more.
    pub fn snapshot_entries(mut self, entries: u64) -> Self {
        self.common.raft_limits.snapshot_entries = entries;
        self
    }

    /// The maximum size of the log, in bytes, while it is kept for a member that receives a
    /// snapshot and needs the entries after it. The default is 8 GiB. Whatever is set, the limit is
    /// at most a quarter of the disk.
    pub fn catch_up_log_bytes(mut self, bytes: u64) -> Self {
        self.common.raft_limits.catch_up_bytes = bytes;
        self
    }

    /// The limits of the Raft protocol.
    pub fn raft_limits(mut self, limits: Limits) -> Self {
        self.common.raft_limits = limits;
        self
    }

    /// The limits of the driver.
    pub fn driver_limits(mut self, limits: DriverLimits) -> Self {
        self.common.driver_limits = limits;
        self
    }

    /// The limits of clients.
    pub fn client_limits(mut self, limits: ClientLimits) -> Self {
        self.common.client_limits = limits;
        self
    }

    /// Which workers share a thread.
    pub fn threads(mut self, threads: Threads) -> Self {
        self.common.threads = threads;
        self
    }

    /// Uses a log store of the caller. A new one must begin with [`NodeBuilder::bootstrap`].
    ///
    /// A member must not restart with an empty log store, since its votes would be lost. If the log
    /// is in the data directory, the other members detect that and reject the member; here they
    /// cannot.
    pub fn log_store(mut self, store: impl LogStore + 'static) -> Self {
        self.common.log = LogLocation::Custom(Box::new(store));
        self
    }

    /// Uses a snapshot store of the caller.
    pub fn snapshot_store(mut self, store: Arc<dyn SnapshotStore>) -> Self {
        self.common.snapshot_store = Some(store);
        self
    }

    /// Uses a transport of the caller instead of gRPC.
    pub fn transport(mut self, factory: TransportFactory) -> Self {
        self.common.transport = Some(factory);
        self
    }

    /// The observer that gets all notices.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.common.observer = observer;
        self
    }

    /// The initial position and membership for the log and the state of a new cluster. Call it
    /// after the initial members and the cluster token are set.
    pub fn bootstrap(&self) -> SnapshotMeta {
        self.common.bootstrap()
    }
}

/// The settings of the key-value store.
impl NodeBuilder {
    /// The directory where etcd would have the data of this member. If it holds any, no new cluster
    /// with an empty store is founded. The same is true for the data directory.
    pub fn etcd_data_dir(mut self, directory: impl Into<PathBuf>) -> NodeBuilder {
        self.special.etcd_data_dir = Some(directory.into());
        self
    }

    /// The URLs at which clients reach this node. Clients get them with the list of members.
    pub fn client_urls<U: Into<String>>(
        mut self,
        urls: impl IntoIterator<Item = U>,
    ) -> NodeBuilder {
        self.special.client_urls = urls.into_iter().map(Into::into).collect();
        self
    }

    /// The maximum size of the state, in bytes, before puts are rejected and the alarm NOSPACE is
    /// raised. `None`, the default, means no limit.
    pub fn quota_bytes(mut self, quota: Option<u64>) -> NodeBuilder {
        self.special.quota = quota;
        self
    }

    /// How much history is kept. `None`, the default, keeps all of it until a client compacts it.
    /// The setting of the leader applies, so give all members the same.
    pub fn auto_compaction(mut self, setting: Option<AutoCompaction>) -> NodeBuilder {
        self.special.auto_compaction = setting;
        self
    }

    /// The settings of passwords and tokens. [`Client`](super::Client) manages users and roles.
    pub fn auth(mut self, settings: AuthSettings) -> NodeBuilder {
        self.special.auth = settings;
        self
    }

    /// When the data of the members are compared, to find damaged data.
    pub fn corruption_checks(mut self, checks: CorruptionChecks) -> NodeBuilder {
        self.special.corruption_checks = checks;
        self
    }

    /// How much space is kept free on the file systems of the data directory. With less, puts are
    /// rejected and the alarm NOSPACE is raised, until twice as much is free.
    pub fn disk_reserve(mut self, reserve: DiskReserve) -> NodeBuilder {
        self.common.disk_reserve = reserve;
        self
    }

    /// Uses another source for the free disk space than the file systems.
    pub fn disk_space_source(mut self, source: Arc<dyn DiskSpaceSource>) -> NodeBuilder {
        self.special.disk_space_source = Some(source);
        self
    }

    /// Keeps the state in memory. Log and snapshots stay on disk, so no write is lost, but each
    /// start reads them all.
    pub fn state_in_memory(mut self) -> NodeBuilder {
        self.special.in_memory = true;
        self
    }

    /// Uses a state store of the caller. It must be open with the spaces
    /// [`KvStateMachine::SPACES`](kv_statemachine::KvStateMachine::SPACES).
    pub fn state_store(mut self, store: Arc<dyn StateStore>) -> NodeBuilder {
        self.special.store = Some(store);
        self
    }

    /// Whether the data directory is empty, so that a start needs the list of initial members.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read, or the node may not start with an empty one.
    pub fn needs_initial_members(&self) -> Result<bool, StartError> {
        super::check_no_etcd_data(&self.common, &self.special)?;
        let is_new = self.common.is_new()?;
        force_new_cluster::check_dir(&self.common, is_new)?;
        Ok(is_new)
    }

    /// Starts the node. On return it runs, but there may be no leader yet;
    /// [`Client::ready`](crate::Client::ready) waits for that.
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    pub async fn start(self) -> Result<Node, StartError> {
        super::start(self).await
    }
}

impl Settings {
    /// The initial members. By default the node itself is the only one.
    fn all_initial_members(&self) -> Vec<InitialMember> {
        if !self.initial_members.is_empty() {
            return self.initial_members.clone();
        }
        let peer_urls = vec!["http://localhost:2380".to_owned()];
        vec![InitialMember { name: self.name.clone(), peer_urls }]
    }

    /// The initial position and membership of a new cluster.
    pub fn bootstrap(&self) -> SnapshotMeta {
        let mut initial_members = self.all_initial_members();
        if !self.stores_initial_member_names {
            initial_members.iter_mut().for_each(|initial_member| initial_member.name.clear());
        }
        member::bootstrap(&initial_members, &self.token)
    }

    /// Whether the node has no log yet.
    pub fn is_new(&self) -> Result<bool, StorageError> {
        Ok(match self.log {
            LogLocation::Directory => directory::identify(&self.data_dir)?.is_none(),
            LogLocation::Memory => true,
            LogLocation::Custom(_) => false,
        })
    }

    /// Checks that this node has certificates, if it needs them to reach an initial member.
    pub fn check_peer_tls(&self) -> Result<(), StartError> {
        let has_tls = self.peer_options.tls.is_some() || self.transport.is_some();
        for url in self.initial_members.iter().flat_map(|initial_member| &initial_member.peer_urls)
        {
            if url.parse::<PeerAddress>()?.is_tls() && !has_tls {
                return Err(StartError::Config(format!(
                    "{url} needs TLS between peers: set --peer-cert-file and --peer-key-file"
                )));
            }
        }
        Ok(())
    }

    /// Checks the initial members, and returns this member among them. Without any initial member, this member
    /// becomes the only one.
    pub fn find_own_initial_member(&mut self) -> Result<InitialMember, StartError> {
        self.initial_members = self.all_initial_members();
        for initial_member in &self.initial_members {
            let texts = initial_member.peer_urls.iter().chain([&initial_member.name]);
            if texts.clone().any(|text| text.contains(char::is_control)) {
                let name = &initial_member.name;
                return Err(StartError::Config(format!(
                    "member {name:?}: name and URLs must not hold control characters"
                )));
            }
            if initial_member.peer_urls.is_empty() {
                let name = &initial_member.name;
                return Err(StartError::Config(format!("member {name:?} has no peer URL")));
            }
            for url in &initial_member.peer_urls {
                url.parse::<PeerAddress>()?;
            }
        }
        let is_own = |initial_member: &&InitialMember| initial_member.name == self.name;
        let mut own = self.initial_members.iter().filter(is_own);
        match (own.next(), own.next()) {
            (Some(initial_member), None) => Ok(initial_member.clone()),
            (None, _) => Err(StartError::Config(format!(
                "{:?} is not among the members of the initial cluster",
                self.name
            ))),
            (Some(_), Some(_)) => Err(StartError::Config(format!(
                "{:?} is twice among the members of the initial cluster",
                self.name
            ))),
        }
    }
}
