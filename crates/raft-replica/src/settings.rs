//! The settings of a node, and their validation. The [`Builder`](crate::Builder) sets them.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use balsa_raft_core::{Config, Incarnation, Limits, NodeId, SnapshotMeta};
use balsa_raft_driver::DriverLimits;
use balsa_raft_net::grpc::{GrpcTransport, Options};
use balsa_raft_net::{
    Application, Epoch, FORMAT_VERSION, PROTOCOL_VERSION, PeerAddress, PeerClient, Transport,
};
use balsa_raft_storage::{LogFactory, SnapshotStore};
use tokio_util::sync::CancellationToken;

use crate::directory::{DataDir, Owner};
use crate::environment::{Environment, Executor};
use crate::error::{ConfigError, ForceError, StartError};
use crate::membership::{self, ChangePolicy, InitialMember};
use crate::space::DiskReserve;
use crate::start::InitialState;
use crate::workers::{NoopObserver, Observer, Threads};

/// A node applies entries ahead of its log while a write to the log takes this long. Otherwise its
/// clients wait for two writes at most (docs/adr/0013-sick-members.md).
const SLOW_WRITE: Duration = Duration::from_millis(10);

/// The token of a cluster that was given none, as in etcd.
pub(crate) const DEFAULT_TOKEN: &str = "etcd-cluster";
/// The peer URL of a node that was given none, as in etcd.
pub(crate) const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The settings of a node. The methods of the [`Builder`](crate::Builder) describe them.
pub struct Settings {
    /// The member's name.
    pub name: String,
    /// The data directory.
    pub data_dir: DataDir,
    /// The store of the log; `None` for the one that the directory records, or else segments.
    pub log_store: Option<Arc<dyn LogFactory>>,
    /// Where the state machine keeps its files, if the data directory is simulated.
    pub(crate) state_dir: Option<PathBuf>,
    /// The backup with which a new cluster begins.
    pub(crate) backup: Option<PathBuf>,
    /// Writes the snapshot with which a new cluster begins. Without it, the log begins at index 0.
    pub(crate) initial_state: Option<Arc<dyn InitialState>>,
    pub(crate) start_mode: StartMode,
    /// The election timeout.
    pub election_timeout: Duration,
    /// How much disk space is kept free.
    pub disk_reserve: DiskReserve,
    /// The clocks, the random numbers and the threads.
    pub environment: Environment,
    /// The application's format versions: from the oldest that another member may have, to this
    /// node's own. By default they are the library's.
    pub known_versions: RangeInclusive<u32>,
    /// The operator's limit on the format version.
    pub max_format_version: u32,
    pub(crate) leader_priority: u32,
    pub(crate) transfers_slow_leader: bool,
    pub(crate) application: Application,
    pub(crate) former_application: Option<Application>,
    pub(crate) token: String,
    pub(crate) relocated: Vec<InitialMember>,
    pub(crate) cancelled: CancellationToken,
    pub(crate) initial_members: Vec<InitialMember>,
    pub(crate) stores_initial_member_names: bool,
    pub(crate) advertised: Vec<String>,
    /// Where the node listens if its transport has no listen addresses.
    pub(crate) default_listen: Vec<PeerAddress>,
    /// Whether a node without peers listens at its own peer URLs too.
    pub(crate) listens_at_own_urls: bool,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) pre_vote: bool,
    pub(crate) raft_limits: Limits,
    pub(crate) forces_new_cluster: bool,
    /// The only epoch in which to force a new cluster.
    pub(crate) force_from_epoch: Option<Epoch>,
    pub(crate) policy: ChangePolicy,
    pub(crate) driver_limits: DriverLimits,
    pub(crate) request_timeout: Duration,
    pub(crate) max_command_bytes: usize,
    pub(crate) reply_table_bytes: u64,
    pub(crate) key_window: Duration,
    pub(crate) threads: Threads,
    pub(crate) snapshot_store: Option<Arc<dyn SnapshotStore>>,
    pub(crate) transport: TransportSettings,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) names: &'static SettingNames,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("name", &self.name)
            .field("data_dir", &self.data_dir)
            .field("start_mode", &self.start_mode)
            .finish_non_exhaustive()
    }
}

/// How a node with an empty data directory finds its cluster. A node with data knows its cluster.
///
/// [Forcing a new cluster](crate::Builder::force_new_cluster) and
/// [relocating](crate::Builder::relocate) repair a cluster that has data, and work in every mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StartMode {
    /// The node bootstraps a cluster together with the other
    /// [initial members](crate::Builder::initial_member).
    #[default]
    Bootstrap,
    /// An operator has added the node to a running cluster, whose members are the initial members.
    /// See [`Builder::join_existing`](crate::Builder::join_existing).
    Existing,
    /// The node manages its own membership. See [`Builder::join`](crate::Builder::join).
    Join {
        /// Where members may be, such as `10.0.0.1:2380` or `https://10.0.0.1:2380`.
        addresses: Vec<String>,
        /// See [`Builder::bootstrap_member`](crate::Builder::bootstrap_member).
        bootstrap_member: Option<String>,
    },
}

impl StartMode {
    /// The addresses and the bootstrap member; none unless the mode is [`StartMode::Join`].
    pub(crate) fn join_settings(&self) -> (&[String], Option<&str>) {
        match self {
            StartMode::Join { addresses, bootstrap_member } => {
                (addresses, bootstrap_member.as_deref())
            }
            StartMode::Bootstrap | StartMode::Existing => (&[], None),
        }
    }
}

/// Which transport a node uses. Only this and the [`Builder`](crate::Builder) know about gRPC.
#[derive(Default)]
pub(crate) struct TransportSettings {
    pub grpc: Options,
    /// Takes the place of gRPC.
    pub custom: Option<Arc<dyn Transport>>,
    /// Set when the start first needs the network.
    in_use: OnceLock<Arc<dyn Transport>>,
}

/// How messages refer to settings. A message that tells an operator what to change must use the
/// names that the operator knows, such as the keys of the application's configuration file. Each
/// field stands for the builder's method of the same name.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after the methods that document them")]
pub struct SettingNames {
    pub name: &'static str,
    pub cluster_token: &'static str,
    pub initial_members: &'static str,
    pub advertise_peer: &'static str,
    pub join: &'static str,
    pub relocate: &'static str,
    pub join_existing: &'static str,
    pub force_new_cluster: &'static str,
    pub force_from_epoch: &'static str,
    pub peer_tls: &'static str,
    pub catch_up_log_bytes: &'static str,
    /// Describes how to add a member to a running cluster.
    pub add_member: fn(&InitialMember) -> String,
}

impl SettingNames {
    /// The default: the methods of the builder.
    pub const BUILDER_METHODS: SettingNames = SettingNames {
        name: "`Builder::name`",
        cluster_token: "`Builder::cluster_token`",
        initial_members: "`Builder::initial_members`",
        advertise_peer: "`Builder::address`",
        join: "`Builder::join`",
        relocate: "`Builder::relocate`",
        join_existing: "`Builder::join_existing`",
        force_new_cluster: "`Builder::force_new_cluster`",
        force_from_epoch: "`Builder::force_from_epoch`",
        peer_tls: "`Builder::peer_tls`",
        catch_up_log_bytes: "`Builder::catch_up_log_bytes`",
        add_member: |member| format!("`add_member` with {}", member.peer_urls.join(",")),
    };
}

impl Default for Settings {
    fn default() -> Settings {
        let config = Config::new(NodeId(1), Incarnation(0));
        Settings {
            name: "default".to_owned(),
            data_dir: DataDir::from("default.balsa"),
            application: Application::new("default"),
            former_application: None,
            token: DEFAULT_TOKEN.to_owned(),
            relocated: Vec::new(),
            cancelled: CancellationToken::new(),
            initial_members: Vec::new(),
            stores_initial_member_names: true,
            advertised: Vec::new(),
            default_listen: Vec::new(),
            listens_at_own_urls: false,
            known_versions: PROTOCOL_VERSION..=FORMAT_VERSION,
            max_format_version: u32::MAX,
            leader_priority: 0,
            transfers_slow_leader: true,
            election_timeout: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            pre_vote: true,
            raft_limits: Limits { snapshot_entries: 100_000, ..Limits::default() },
            start_mode: StartMode::default(),
            forces_new_cluster: false,
            force_from_epoch: None,
            policy: ChangePolicy::default(),
            driver_limits: DriverLimits::default(),
            request_timeout: Duration::from_secs(7),
            max_command_bytes: 1536 * 1024,
            reply_table_bytes: 32 << 20,
            key_window: Duration::from_secs(300),
            names: &SettingNames::BUILDER_METHODS,
            disk_reserve: DiskReserve::default(),
            environment: Environment::default(),
            threads: Threads::default(),
            log_store: None,
            state_dir: None,
            backup: None,
            initial_state: None,
            snapshot_store: None,
            transport: TransportSettings::default(),
            observer: Arc::new(NoopObserver),
        }
    }
}

impl Settings {
    /// The newest format version that the cluster may use with this node.
    pub fn allowed_format_version(&self) -> u32 {
        self.max_format_version.min(*self.known_versions.end())
    }

    /// Validates the initial members, and fills in their defaults. A node that `has_started` before
    /// knows its members from its log, so it discards an invalid list instead of failing.
    pub(crate) fn complete_members(&mut self, has_started: bool) -> Result<(), StartError> {
        self.check_joining()?;
        if !self.join_urls().is_empty() {
            // A node that joins by itself is its only initial member.
            let own = InitialMember { name: self.name.clone(), peer_urls: self.advertised.clone() };
            self.initial_members = vec![own];
        }

        if let Err(error) = self.bootstrap_owner().and_then(|_| self.check_peer_tls()) {
            if !has_started {
                return Err(error);
            }
            tracing::warn!(
                error = error.explain(self.names),
                "{} is ignored: the data directory lists the members",
                self.names.initial_members
            );
            self.initial_members.clear();
        }

        let has_own_urls = !self.initial_members.is_empty();
        self.initial_members = self.all_initial_members();
        let own = self.own_initial_member()?;
        if has_own_urls && self.listens_at_own_urls {
            self.listen_by_default(&own.peer_urls)?;
        }
        Ok(())
    }

    /// Checks the settings for joining and relocating.
    fn check_joining(&self) -> Result<(), ConfigError> {
        let has_address = !self.advertised.is_empty();
        match &self.start_mode {
            StartMode::Join { addresses, bootstrap_member } if addresses.is_empty() => {
                let has_bootstrap_member = bootstrap_member.is_some();
                Err(ConfigError::JoinWithoutAddresses { has_bootstrap_member })
            }
            StartMode::Join { .. } if !has_address => Err(ConfigError::JoinWithoutOwnAddress),
            _ if !self.relocated.is_empty() && !has_address => {
                Err(ConfigError::RelocateWithoutOwnAddress)
            }
            _ => Ok(()),
        }
    }

    /// Whether an empty node gets its data from a running cluster, instead of bootstrapping one.
    pub fn joins(&self) -> bool {
        self.start_mode != StartMode::Bootstrap
    }

    pub(crate) fn join_urls(&self) -> &[String] {
        self.start_mode.join_settings().0
    }

    /// Whether this node may bootstrap a cluster of the nodes that it finds.
    pub(crate) fn is_bootstrap_member(&self) -> bool {
        self.start_mode.join_settings().1 == Some(&self.name)
    }

    /// The URLs for joining, without those that this node advertises itself.
    pub(crate) fn other_join_urls(&self) -> Vec<String> {
        self.join_urls().iter().filter(|url| !self.advertised.contains(url)).cloned().collect()
    }

    /// The configuration of the protocol.
    pub(crate) fn raft_config(&self, node: NodeId, incarnation: Incarnation) -> Config {
        let mut config = Config::new(node, incarnation);
        config.election_timeout = self.election_timeout;
        config.heartbeat_interval = self.heartbeat_interval;
        config.apply_ahead_after = Some(SLOW_WRITE);
        config.pre_vote = self.pre_vote;
        config.limits = self.raft_limits.clone();
        config
    }

    /// Calls other nodes through the node's transport.
    pub fn peer_client(&self) -> PeerClient {
        let TransportSettings { grpc, custom, in_use } = &self.transport;
        let default = || Arc::new(GrpcTransport::new(grpc.clone())) as Arc<dyn Transport>;
        let transport = in_use.get_or_init(|| custom.clone().unwrap_or_else(default));
        PeerClient::new(Arc::clone(transport))
    }

    /// Makes the node listen at these URLs, unless it has other addresses.
    pub(crate) fn listen_by_default(&mut self, urls: &[String]) -> Result<(), StartError> {
        if self.default_listen.is_empty() && self.transport.grpc.listen.is_empty() {
            urls.iter().try_for_each(|url| self.check_tls_for(url))?;
            self.default_listen = urls.iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    /// Whether the node needs a peer port from the start.
    pub(crate) fn expects_peers(&self) -> bool {
        self.initial_members.len() > 1 || !self.join_urls().is_empty()
    }

    /// Sleeps, unless the start is cancelled.
    pub(crate) async fn wait(&self, runtime: &Executor, time: Duration) -> Result<(), StartError> {
        self.cancelled.run_until_cancelled(runtime.sleep(time)).await.ok_or(StartError::Cancelled)
    }

    /// A random number from the environment, such as the seed of a new data directory's id.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn random(&self) -> Result<u64, StartError> {
        let what = "cannot get random numbers from the system";
        self.environment.random().map_err(|error| StartError::System { what, error })
    }

    /// The initial members. By default the node itself is the only one.
    pub(crate) fn all_initial_members(&self) -> Vec<InitialMember> {
        if !self.initial_members.is_empty() {
            return self.initial_members.clone();
        }
        let peer_urls = vec![DEFAULT_PEER_URL.to_owned()];
        vec![InitialMember { name: self.name.clone(), peer_urls }]
    }

    /// The initial position and membership of a new cluster.
    pub(crate) fn bootstrap(&self) -> SnapshotMeta {
        let mut initial_members = self.all_initial_members();
        if !self.stores_initial_member_names {
            initial_members.iter_mut().for_each(|initial_member| initial_member.name.clear());
        }
        membership::bootstrap(&initial_members, &self.token)
    }

    /// The ids and the members of a new cluster with these settings.
    ///
    /// # Errors
    ///
    /// If the initial members are invalid, or this node is not among them.
    pub fn bootstrap_owner(&self) -> Result<Owner, StartError> {
        let own = self.own_initial_member()?;
        let bootstrap = self.bootstrap();
        let ids = bootstrap.membership.members.keys().copied();
        if ids.len() != self.all_initial_members().len() {
            return Err(ConfigError::DuplicatePeerUrls.into());
        }
        let cluster = membership::cluster_id(ids);
        let node = membership::member_id(&own.peer_urls, &self.token);
        Ok(Owner { node, cluster, bootstrap })
    }

    /// Whether the node has no log yet, so that starting it requires the initial members.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be read, or is empty although
    /// [`Builder::force_new_cluster`](crate::Builder::force_new_cluster) is set.
    pub fn needs_initial_members(&self) -> Result<bool, StartError> {
        let is_new = self.data_dir.identify()?.is_none();
        if is_new && self.forces_new_cluster {
            let directory = self.data_dir.display().to_string();
            return Err(ForceError::NoData { directory }.into());
        }
        Ok(is_new)
    }

    /// Checks that this node has certificates, if it needs them to reach an initial member.
    fn check_peer_tls(&self) -> Result<(), StartError> {
        let members = self.initial_members.iter().chain(&self.relocated);
        let mut urls = members.flat_map(|member| &member.peer_urls).chain(self.join_urls());
        urls.try_for_each(|url| self.check_tls_for(url))
    }

    /// Checks that this node has certificates, if a peer URL needs them.
    fn check_tls_for(&self, url: &str) -> Result<(), StartError> {
        let has_tls = self.transport.grpc.tls.is_some() || self.transport.custom.is_some();
        if url.parse::<PeerAddress>()?.is_tls() && !has_tls {
            return Err(ConfigError::NeedsPeerTls { url: url.to_owned() }.into());
        }
        Ok(())
    }

    /// Validates the initial members, and returns this node's entry.
    pub(crate) fn own_initial_member(&self) -> Result<InitialMember, StartError> {
        let initial_members = self.all_initial_members();
        for initial_member in &initial_members {
            let name = initial_member.name.clone();
            let mut texts = initial_member.peer_urls.iter().chain([&initial_member.name]);
            if texts.any(|text| text.contains(char::is_control)) {
                return Err(ConfigError::ControlCharacter { name }.into());
            }
            if initial_member.peer_urls.is_empty() {
                return Err(ConfigError::NoPeerUrl { name }.into());
            }
            for url in &initial_member.peer_urls {
                url.parse::<PeerAddress>()?;
            }
        }
        let is_own = |initial_member: &&InitialMember| initial_member.name == self.name;
        let mut own = initial_members.iter().filter(is_own);
        match (own.next(), own.next()) {
            (Some(initial_member), None) => Ok(initial_member.clone()),
            (None, _) => Err(ConfigError::NotAnInitialMember { name: self.name.clone() }.into()),
            (Some(_), Some(_)) => {
                Err(ConfigError::DuplicateName { name: self.name.clone() }.into())
            }
        }
    }
}
