//! The builder for a node that runs any state machine.

use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::Limits;
use balsa_raft_driver::DriverLimits;
use balsa_raft_net::listener::Encryption;
use balsa_raft_net::socket::{ListenAddress, PortSharing};
use balsa_raft_net::tls::Tls;
use balsa_raft_net::{Application, Epoch, Transport};
use balsa_raft_storage::{LogFactory, SnapshotStore};
use tokio_util::sync::CancellationToken;

use crate::directory::DataDir;
use crate::environment::Environment;
use crate::error::StartError;
use crate::membership::{self, ChangePolicy, InitialMember};
use crate::runtime::NodeRuntime;
use crate::settings::{SettingNames, Settings, StartMode};
use crate::space::DiskReserve;
use crate::start::{self, OpenedNode};
use crate::workers::{Observer, Threads};

/// Configures a node. Every setting has a default, which is etcd's where etcd has one: a single
/// node `default` of the cluster `etcd-cluster`. The stores, the transport and the observer can be
/// replaced.
///
/// For a [`StateMachine`](crate::StateMachine) `S`, begin with
/// [`ReplicatedNode::builder`](crate::ReplicatedNode::builder). For a
/// [`RawStateMachine`](balsa_raft_storage::RawStateMachine), begin with [`Builder::new`] and continue with
/// [`Builder::open`].
///
/// Most programs need only [`name`](Builder::name), [`data_dir`](Builder::data_dir),
/// [`address`](Builder::address), [`join`](Builder::join), and [`start`](Builder::start) or
/// [`start_with`](Builder::start_with).
pub struct Builder<S = ()> {
    pub(crate) settings: Settings,
    machine: PhantomData<fn() -> S>,
}

impl<S> fmt::Debug for Builder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<S> Default for Builder<S> {
    fn default() -> Builder<S> {
        Builder { settings: Settings::default(), machine: PhantomData }
    }
}

impl Builder {
    /// A builder with the default settings.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Identifies the data directory, checks this node's identity with its peers, and opens the log
    /// and the snapshots. The caller then opens its state machine and passes it to
    /// [`OpenedNode::run`].
    ///
    /// # Errors
    ///
    /// [`StartError::Config`] for invalid settings, [`StartError::Storage`] if the data directory
    /// cannot be used, and an error that [needs an operator](StartError::needs_operator) if a peer objects.
    pub async fn open(self) -> Result<OpenedNode, StartError> {
        let runtime = NodeRuntime::new(&self.settings.environment)?;
        start::open(self.settings, runtime).await
    }

    /// The state with which the cluster begins, if this node bootstraps it. A node that has data or
    /// joins a cluster ignores it.
    pub fn begin_with(mut self, state: Arc<dyn start::InitialState>) -> Self {
        self.settings.initial_state = Some(state);
        self
    }
}

impl<S> Builder<S> {
    /// The current settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The member's name, unique in its cluster.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = name.into();
        self
    }

    /// The directory for all data; `default.balsa` by default. It is created if it does not exist.
    /// Give a path, or a [`DataDir`] on other files, such as a simulated disk.
    pub fn data_dir(mut self, data_dir: impl Into<DataDir>) -> Self {
        self.settings.data_dir = data_dir.into();
        self
    }

    /// The name of what is replicated, of which the first 32 bytes are significant. A node rejects
    /// the peers and the data directories of other applications, whose commands it could not apply.
    ///
    /// For a [`ReplicatedNode`](crate::ReplicatedNode), the default is the name of the crate that
    /// defines the state machine. Set it if that crate has several, or when the crate is renamed.
    pub fn application(mut self, name: &str) -> Self {
        self.settings.application = Application::new(name);
        self
    }

    /// Takes over a data directory of the application with this name, whose commands and snapshots
    /// this one must be able to read. From then on the directory belongs to this application.
    ///
    /// Members of the two applications still reject each other. So while a cluster is restarted
    /// one member at a time, only the side with a majority serves.
    pub fn former_application(mut self, name: &str) -> Self {
        self.settings.former_application = Some(Application::new(name));
        self
    }

    /// The token that distinguishes clusters of the same application, such as staging and
    /// production. A node can [join](Builder::join) or move only with its cluster's token. It guards
    /// against mistakes, and is no secret.
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.settings.token = token.into();
        self
    }

    /// Adds an initial member of the cluster. This node must be one of them, and all initial
    /// members must be given the same list. A node that already has data ignores the list. Without
    /// initial members, the node bootstraps a single-node cluster at `http://localhost:2380`.
    pub fn initial_member<U: Into<String>>(
        mut self,
        name: impl Into<String>,
        peer_urls: impl IntoIterator<Item = U>,
    ) -> Self {
        let peer_urls = peer_urls.into_iter().map(Into::into).collect();
        self.settings.initial_members.push(InitialMember { name: name.into(), peer_urls });
        self
    }

    /// Adds all initial members, each with its name and an address such as `10.0.0.1:2380` or
    /// `https://10.0.0.1:2380`. See [`Builder::initial_member`].
    pub fn initial_members<N: Into<String>, A: fmt::Display>(
        self,
        members: impl IntoIterator<Item = (N, A)>,
    ) -> Self {
        let add_initial_member = |builder: Self, (name, address): (N, A)| {
            builder.initial_member(name, [membership::peer_url(address)])
        };
        members.into_iter().fold(self, add_initial_member)
    }

    /// Omits the names from the initial membership, for members that know only each other's URLs.
    /// All initial members must start with the same membership, so all must call this. The names in
    /// the list then only identify this node's entry. The application can publish the names once
    /// the cluster is running.
    pub fn unnamed_initial_members(mut self) -> Self {
        self.settings.stores_initial_member_names = false;
        self
    }

    /// This node's peer URLs, if they are configured separately from the initial members. The node
    /// bootstraps a cluster only if both settings resolve to the same addresses.
    pub fn advertise_peer<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.settings.advertised =
            urls.into_iter().map(|url| membership::peer_url(url.into())).collect();
        self
    }

    /// How the node finds its cluster while its data directory is empty; by default it bootstraps
    /// one. [`Builder::join`], [`Builder::bootstrap_member`] and [`Builder::join_existing`] are
    /// shorter ways to set this.
    pub fn start_mode(mut self, mut mode: StartMode) -> Self {
        if let StartMode::Join { addresses, .. } = &mut mode {
            *addresses = addresses.iter().map(membership::peer_url).collect();
        }
        self.settings.start_mode = mode;
        self
    }

    /// Makes the node manage its own membership, in the cluster that has a member at one of these
    /// addresses, such as `10.0.0.1:2380`. It needs a unique [name](Builder::name) and
    /// [its own address](Builder::address), and ignores the initial members.
    ///
    /// - With an empty directory, the node is added as a learner, catches up and is promoted.
    /// - If a member has its name, or else its address, but has been silent for five election timeouts,
    ///   the node replaces that member. If the member is running, the start fails.
    /// - With data and a new address, the node changes its member's address on the same conditions.
    ///
    /// The start waits for as long as there is no such cluster, or it has no quorum.
    pub fn join<A: fmt::Display>(self, addresses: impl IntoIterator<Item = A>) -> Self {
        let (known, bootstrap_member) = self.settings.start_mode.join_settings();
        let bootstrap_member = bootstrap_member.map(str::to_owned);
        let new = addresses.into_iter().map(|address| address.to_string());
        let addresses: Vec<String> = known.iter().cloned().chain(new).collect();
        if addresses.is_empty() {
            return self;
        }
        self.start_mode(StartMode::Join { addresses, bootstrap_member })
    }

    /// Lets the node with this name bootstrap the cluster if the nodes at all addresses of
    /// [`Builder::join`] report an empty directory. All of them are voters from the start, so the
    /// list needs one address for each node, including this one. Give all nodes the same name and
    /// addresses, so that they can share one configuration. The addresses must cover a node with
    /// data for as long as the cluster exists.
    pub fn bootstrap_member(self, name: impl Into<String>) -> Self {
        let addresses = self.settings.join_urls().to_vec();
        self.start_mode(StartMode::Join { addresses, bootstrap_member: Some(name.into()) })
    }

    /// Sets the new address of a member, after so many members have moved that the rest have no
    /// quorum. Give every member all new addresses. This asserts that no copy of a member's
    /// directory runs at an old address; otherwise two leaders could be elected.
    pub fn relocate<A: fmt::Display>(
        mut self,
        name: impl Into<String>,
        addresses: impl IntoIterator<Item = A>,
    ) -> Self {
        let peer_urls = addresses.into_iter().map(membership::peer_url).collect();
        self.settings.relocated.push(InitialMember { name: name.into(), peer_urls });
        self
    }

    /// The leader hands over to the member with the highest priority, once that member has been
    /// healthy and caught up for five seconds. The default is 0.
    pub fn leader_priority(mut self, priority: u32) -> Self {
        self.settings.leader_priority = priority;
        self
    }

    /// Whether this node, as the leader, hands over to a member of the same priority that hears from
    /// a majority several times sooner, as when its own CPU or network is slow; on by default.
    pub fn transfer_slow_leader(mut self, transfers: bool) -> Self {
        self.settings.transfers_slow_leader = transfers;
        self
    }

    /// Once this token is cancelled, a start that is waiting for the cluster or replaying the log
    /// fails with [`StartError::Cancelled`].
    pub fn cancel_start_with(mut self, token: CancellationToken) -> Self {
        self.settings.cancelled = token;
        self
    }

    /// Joins a running cluster that this node was added to. With an empty data directory, the node
    /// fetches its id and the data from the other members. The members given with
    /// [`Builder::initial_member`] must be the cluster's current members. A node that already has
    /// data ignores this setting, and so does one that [joins by itself](Builder::join).
    pub fn join_existing(self) -> Self {
        if self.settings.joins() { self } else { self.start_mode(StartMode::Existing) }
    }

    /// Forces a new cluster with only this member and its data, after a permanent loss of quorum.
    /// The other members are removed and must have been stopped. Acknowledged writes that this
    /// member lacks are lost. This happens once: the setting has no effect on later starts, unless
    /// the node was started without it in between.
    pub fn force_new_cluster(mut self) -> Self {
        self.settings.forces_new_cluster = true;
        self
    }

    /// Like [`Builder::force_new_cluster`], but takes effect if the member is in this epoch, even
    /// if its last start was forced too. A force begins a new epoch, so this happens once.
    pub fn force_from_epoch(mut self, epoch: Epoch) -> Self {
        self.settings.force_from_epoch = Some(epoch);
        self.force_new_cluster()
    }

    /// Which membership changes this node accepts as the leader.
    pub fn change_policy(mut self, policy: ChangePolicy) -> Self {
        self.settings.policy = policy;
        self
    }

    /// Adds an address on which the node listens for peers. A node without peers needs none.
    pub fn listen_peer(mut self, address: impl Into<ListenAddress>) -> Self {
        self.settings.transport.grpc.listen.push((address.into(), None));
        self
    }

    /// Like [`Builder::listen_peer`], but also sets whether connections to this address use TLS.
    pub fn listen_peer_with(
        mut self,
        address: impl Into<ListenAddress>,
        encryption: Encryption,
    ) -> Self {
        self.settings.transport.grpc.listen.push((address.into(), Some(encryption)));
        self
    }

    /// Whether other sockets may listen on the peer ports, so that the listen addresses can overlap.
    /// By default they may not, which catches two nodes that were given the same port.
    pub fn peer_port_sharing(mut self, sharing: PortSharing) -> Self {
        self.settings.transport.grpc.port_sharing = sharing;
        self
    }

    /// Requires TLS on incoming peer connections, and uses it to dial peers with `https` URLs.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use balsa_raft_net::tls::{Tls, TlsConfig};
    ///
    /// let opened = balsa_raft_replica::Builder::new()
    ///     .name("a")
    ///     .initial_members([("a", "https://10.0.0.1:2380"), ("b", "https://10.0.0.2:2380")])
    ///     .listen_peer("10.0.0.1:2380".parse::<std::net::SocketAddr>()?)
    ///     .peer_tls(Tls::load(TlsConfig::mutual("a.pem", "a.key", "ca.pem"))?)
    ///     .open()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn peer_tls(mut self, tls: Tls) -> Self {
        self.settings.transport.grpc.tls = Some(tls);
        self
    }

    /// The source address of connections to peers. By default the system chooses it, and on a host
    /// with several addresses it may choose one that the node's certificate or a firewall does not
    /// allow. Peers must be reachable in the same address family.
    pub fn peer_local_address(mut self, address: IpAddr) -> Self {
        self.settings.transport.grpc.local_address = Some(address);
        self
    }

    /// Keeps the cluster from using commands above this [version](crate::StateMachine#versions), so
    /// that its members can be rolled back. By default there is no limit. One member with the limit
    /// is enough, and it has no effect on a version that is already in use. A new cluster begins with
    /// the version that its first nodes allow, so they need the same limit.
    pub fn max_format_version(mut self, version: u32) -> Self {
        self.settings.max_format_version = version.max(1);
        self
    }

    /// The election timeout. A follower campaigns when it has not heard from the leader for a
    /// random time between one and one and a half election timeouts. The default is 1 second.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.settings.election_timeout = timeout;
        self
    }

    /// The interval of the leader's heartbeats; 100 ms by default.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.settings.heartbeat_interval = interval;
        self
    }

    /// Whether the node runs a pre-vote before it campaigns; on by default.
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

    /// The maximum size of the log, in bytes, while it is retained for a member that is receiving a
    /// snapshot and needs the entries after it. The default is 8 GiB. The limit is always capped at
    /// a quarter of the disk.
    pub fn catch_up_log_bytes(mut self, bytes: u64) -> Self {
        self.settings.raft_limits.catch_up_bytes = bytes;
        self
    }

    /// Changes limits of the Raft protocol. The limits that `change` does not assign keep their
    /// current values.
    ///
    /// ```
    /// let builder = balsa_raft_replica::Builder::new().raft_limits(|limits| limits.message_entries = 64);
    /// ```
    pub fn raft_limits(mut self, change: impl FnOnce(&mut Limits)) -> Self {
        change(&mut self.settings.raft_limits);
        self
    }

    /// Changes limits of the driver, in the same way as [`Builder::raft_limits`].
    pub fn driver_limits(mut self, change: impl FnOnce(&mut DriverLimits)) -> Self {
        change(&mut self.settings.driver_limits);
        self
    }

    /// How long a write, a read or a membership change may take, including retries; 7 seconds by
    /// default. With [`Duration::MAX`] a write is retried until its outcome is known.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.settings.request_timeout = timeout;
        self
    }

    /// The maximum size of an encoded command, in bytes; 1.5 MiB by default.
    pub fn max_command_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_command_bytes = bytes;
        self
    }

    /// How much space is kept free on the file systems of the data directory, on top of what the
    /// state needs. With less on a majority, writes are rejected; see [`space`](crate::space).
    pub fn disk_reserve(mut self, reserve: DiskReserve) -> Self {
        self.settings.disk_reserve = reserve;
        self
    }

    /// How log messages refer to settings. By default they name this builder's methods. Pass the
    /// same names to [`StartError::explain`].
    pub fn setting_names(mut self, names: &'static SettingNames) -> Self {
        self.settings.names = names;
        self
    }

    /// Which workers share a thread.
    pub fn threads(mut self, threads: Threads) -> Self {
        self.settings.threads = threads;
        self
    }

    /// Chooses the store of the log: [segments](balsa_raft_storage::segments::SegmentLogFactory),
    /// `balsa_raft_storage::rocksdb::RocksLogFactory` or your own. The members of a cluster may differ.
    ///
    /// The data directory records the store, and a start with another one fails. Without this
    /// setting, an existing directory keeps its built-in store, and a new one gets segments.
    pub fn log_store(mut self, factory: Arc<dyn LogFactory>) -> Self {
        self.settings.log_store = Some(factory);
        self
    }

    /// Uses a custom snapshot store.
    pub fn snapshot_store(mut self, store: Arc<dyn SnapshotStore>) -> Self {
        self.settings.snapshot_store = Some(store);
        self
    }

    /// Uses a custom transport instead of gRPC, such as one of a
    /// [`LocalNetwork`](balsa_raft_net::local::LocalNetwork). All features work on any transport. The
    /// listen addresses, the source address and the certificates for peers apply only to gRPC.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Self {
        self.settings.transport.custom = Some(transport);
        self
    }

    /// Where the node gets its time, its random numbers and its threads; by default, from the
    /// operating system. See [`SimulatedProcess`](crate::environment::SimulatedProcess).
    pub fn environment(mut self, environment: Environment) -> Self {
        self.settings.environment = environment;
        self
    }

    /// The observer that receives all notices.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.settings.observer = observer;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_one_limit_keeps_the_others() {
        let limits = |builder: Builder| {
            builder.raft_limits(|limits| limits.message_entries = 7).settings.raft_limits
        };
        let defaults = Builder::new().settings.raft_limits;
        assert_eq!(limits(Builder::new()), Limits { message_entries: 7, ..defaults });
        assert_eq!(limits(Builder::new().snapshot_entries(50)).snapshot_entries, 50);
    }
}
