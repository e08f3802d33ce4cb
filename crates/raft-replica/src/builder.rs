//! The builder of a node with any state machine.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Limits, SnapshotMeta};
use raft_driver::DriverLimits;
use raft_net::listener::Encryption;
use raft_net::socket::ListenAddress;
use raft_net::tls::Tls;
use raft_storage::{LogStore, SnapshotStore};

use crate::directory::DiskReserve;
use crate::error::StartError;
use crate::membership::{self, ChangePolicy, InitialMember};
use crate::replica::{Observer, Threads};
use crate::runtime::NodeRuntime;
use crate::settings::{LogLocation, SettingNames, Settings, TransportFactory};
use crate::start::{self, Opened};

/// Configures a node. Every setting has a default, which is etcd's where etcd has one: a single
/// node `default` of the cluster `etcd-cluster`. The stores, the transport and the observer can be
/// replaced.
///
/// For a [`Replicated`](crate::Replicated) state `S`, begin with
/// [`ReplicatedNode::builder`](crate::ReplicatedNode::builder). For any other state machine, begin
/// with [`Builder::new`] and continue with [`Builder::open`].
#[derive(Default)]
pub struct Builder<S = ()> {
    pub(crate) settings: Settings,
    /// The state of a new cluster.
    pub(crate) initial_state: S,
}

impl Builder {
    /// A builder with the default settings.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Identifies the data directory, asks the peers about this node, and opens the log and the
    /// snapshots. The caller then opens its state machine, and passes it to [`Opened::run`].
    ///
    /// # Errors
    ///
    /// See [`StartError`].
    pub async fn open(self) -> Result<Opened, StartError> {
        start::open(self.settings, NodeRuntime::new()?).await
    }
}

impl<S> Builder<S> {
    /// The settings so far.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The member's name, unique in its cluster.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// The directory for all data. It is created if it does not exist.
    pub fn data_dir(mut self, data_dir: impl Into<PathBuf>) -> Self {
        self.settings.data_dir = data_dir.into();
        self
    }

    /// The token that distinguishes clusters with the same addresses.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.settings.token = token.into();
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
        self.settings.initial_members.push(InitialMember { name: name.into(), peer_urls });
        self
    }

    /// Adds all members that the cluster is founded with, each by its name and its address, such as
    /// `10.0.0.1:2380` or `https://10.0.0.1:2380`. See [`Builder::initial_member`].
    pub fn initial_members<N: Into<String>, A: fmt::Display>(
        self,
        members: impl IntoIterator<Item = (N, A)>,
    ) -> Self {
        let add_initial_member = |builder: Self, (name, address): (N, A)| {
            builder.initial_member(name, [membership::peer_url(address)])
        };
        members.into_iter().fold(self, add_initial_member)
    }

    /// Leaves the names of the initial members out of the first membership, for initial members that know only
    /// each other's URLs. All of them must begin with the same membership, so all must call this.
    /// The names in the list then only say which initial member this node is. The application can publish
    /// the names once the cluster runs.
    pub fn unnamed_initial_members(mut self) -> Self {
        self.settings.stores_initial_member_names = false;
        self
    }

    /// The peer URLs of this node, if they are configured apart from the list of initial members. The node
    /// founds a cluster only if both lead to the same addresses.
    pub fn advertise_peer<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.settings.advertised = urls.into_iter().map(Into::into).collect();
        self
    }

    /// Joins a running cluster that this node was added to. With an empty data directory, the node
    /// asks the other members for its id and gets the data from them. The members given with
    /// [`Builder::initial_member`] must be the current members of the cluster. A node that has data
    /// ignores this.
    pub fn join_existing(mut self) -> Self {
        self.settings.joins = true;
        self
    }

    /// Makes a new cluster of this member alone, with its data, after the majority of the members
    /// is lost permanently. The other members are removed; they must have been stopped. Writes that
    /// they acknowledged and this member does not have are lost. This is done once: at later starts
    /// this setting has no effect, unless there was a start without it in between.
    pub fn force_new_cluster(mut self) -> Self {
        self.settings.forces_new_cluster = true;
        self
    }

    /// Which membership changes this node accepts as the leader.
    pub fn change_policy(mut self, policy: ChangePolicy) -> Self {
        self.settings.policy = policy;
        self
    }

    /// Adds an address at which the node listens for its peers. A node without peers needs none.
    pub fn listen_peer(mut self, address: impl Into<ListenAddress>) -> Self {
        self.settings.listen_peer.push((address.into(), None));
        self
    }

    /// As [`Builder::listen_peer`], and says whether connections to this address use TLS.
    pub fn listen_peer_with(
        mut self,
        address: impl Into<ListenAddress>,
        encryption: Encryption,
    ) -> Self {
        self.settings.listen_peer.push((address.into(), Some(encryption)));
        self
    }

    /// Requires TLS of peers that connect, and uses it for peers with `https` URLs.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use raft_net::tls::{Tls, TlsConfig};
    ///
    /// let opened = raft_replica::Builder::new()
    ///     .name("a")
    ///     .initial members([("a", "https://10.0.0.1:2380"), ("b", "https://10.0.0.2:2380")])
    ///     .listen_peer("10.0.0.1:2380".parse::<std::net::SocketAddr>()?)
    ///     .peer_tls(Tls::load(TlsConfig::mutual("a.pem", "a.key", "ca.pem"))?)
    ///     .open()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn peer_tls(mut self, tls: Tls) -> Self {
        self.settings.peer_options.tls = Some(tls);
        self
    }

    /// Keeps the cluster from using anything newer than this format version, so that its members can
    /// go back to an older release. The default and the maximum is
    /// [`FORMAT_VERSION`](raft_net::FORMAT_VERSION). It has no effect on a version that is in use
    /// already.
    pub fn max_format_version(mut self, version: u32) -> Self {
        self.settings.peer_options.format_version = version.clamp(1, raft_net::FORMAT_VERSION);
        self
    }

    /// The election timeout. A follower campaigns when it has not heard from the leader for a
    /// random time between one and one and a half election timeouts.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.settings.election_timeout = timeout;
        self
    }

    /// The interval of the leader's heartbeats.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.settings.heartbeat_interval = interval;
        self
    }

    /// Whether a node asks for pre-votes before it campaigns; on by default.
    pub fn pre_vote(mut self, pre_vote: bool) -> Self {
        self.settings.pre_vote = pre_vote;
        self
    }

    /// The number of log entries between two snapshots; 100,000 by default. A smaller number keeps
    /// the log short, but writes more.
    pub fn snapshot_entries(mut self, entries: u64) -> Self {
        self.settings.raft_limits.snapshot_entries = entries;
        self
    }

    /// The maximum size of the log, in bytes, while it is kept for a member that receives a
    /// snapshot and needs the entries after it. The default is 8 GiB. Whatever is set, the limit is
    /// at most a quarter of the disk.
    pub fn catch_up_log_bytes(mut self, bytes: u64) -> Self {
        self.settings.raft_limits.catch_up_bytes = bytes;
        self
    }

    /// The limits of the Raft protocol.
    pub fn raft_limits(mut self, limits: Limits) -> Self {
        self.settings.raft_limits = limits;
        self
    }

    /// The limits of the driver.
    pub fn driver_limits(mut self, limits: DriverLimits) -> Self {
        self.settings.driver_limits = limits;
        self
    }

    /// How long a write, a read or a membership change may take, including retries while there is
    /// no leader; 7 seconds by default.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.settings.request_timeout = timeout;
        self
    }

    /// The maximum size of an encoded command, in bytes; 1.5 MiB by default.
    pub fn max_command_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_command_bytes = bytes;
        self
    }

    /// How much space is kept free on the file systems of the data directory. A received snapshot
    /// must leave half of it.
    pub fn disk_reserve(mut self, reserve: DiskReserve) -> Self {
        self.settings.disk_reserve = reserve;
        self
    }

    /// How errors and log messages refer to settings. By default they name this builder's methods.
    pub fn setting_names(mut self, names: &'static SettingNames) -> Self {
        self.settings.names = names;
        self
    }

    /// Which workers share a thread.
    pub fn threads(mut self, threads: Threads) -> Self {
        self.settings.threads = threads;
        self
    }

    /// Uses a log store of the caller. A new one must begin with [`Builder::bootstrap`].
    ///
    /// A member must not restart with an empty log store, since its votes would be lost. If the log
    /// is in the data directory, the other members detect that and reject the member; here they
    /// cannot.
    pub fn log_store(mut self, store: impl LogStore + 'static) -> Self {
        self.settings.log = LogLocation::Custom(Box::new(store));
        self
    }

    /// Uses a snapshot store of the caller.
    pub fn snapshot_store(mut self, store: Arc<dyn SnapshotStore>) -> Self {
        self.settings.snapshot_store = Some(store);
        self
    }

    /// Uses a transport of the caller instead of gRPC.
    pub fn transport(mut self, factory: TransportFactory) -> Self {
        self.settings.transport = Some(factory);
        self
    }

    /// The observer that gets all notices.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.settings.observer = observer;
        self
    }

    /// The initial position and membership for the log and the state of a new cluster. Call it
    /// after the initial members and the cluster token are set.
    pub fn bootstrap(&self) -> SnapshotMeta {
        self.settings.bootstrap()
    }
}
