//! The settings of a node, and their validation.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use balsa_raft_core::{Config, Incarnation, NodeId, SnapshotMeta};
use balsa_raft_net::{Application, PeerAddress, PeerClient, Transport};

use crate::config::{
    ClusterConfig, DEFAULT_PEER_URL, NetworkConfig, RaftConfig, RuntimeConfig, StorageConfig,
};
use crate::directory::{APPROVAL, DataDir, MEMBER, Owner};
use crate::environment::BoxFuture;
use crate::environment::Executor;
use crate::error::{ConfigError, ForceError, StartError};
use crate::joining::credential::JoinCredential;
use crate::membership::{self, InitialMember};
use crate::runtime::NodeRuntime;
use crate::start::{self, InitialState, OpenedNode};

/// When a log write takes at least this long, the node applies committed entries without waiting
/// for its own log (docs/adr/0008-degraded-members.md).
///
/// While its writes are faster than this, the node applies only entries that are durable in its own
/// log. That delays its clients by at most two log writes.
const SLOW_WRITE: Duration = Duration::from_millis(10);

/// The settings of a node: the user's [configuration](crate::config), and the values that the
/// application supplies.
///
/// The defaults are etcd's: a single node named `default`, with the cluster token `etcd-cluster`.
pub struct Settings {
    /// The member's name, unique in its cluster.
    pub name: String,
    /// The directory for all data.
    pub data_dir: DataDir,
    /// How the node finds its cluster. Change it with [`ClusterConfig::change`].
    pub cluster: ClusterConfig,
    /// The timing and the limits of the protocol.
    pub raft: RaftConfig,
    /// The stores of the log and the snapshots.
    pub storage: StorageConfig,
    /// The transport.
    pub network: NetworkConfig,
    /// The environment and the observer.
    pub runtime: RuntimeConfig,

    /// The application whose state is replicated. A node rejects the peers and the data directories
    /// of other applications, because it could not apply their commands.
    pub application: Application,
    /// Another application whose data directories this one can read. Such a directory is relabelled
    /// with the current application when the node starts.
    pub former_application: Option<Application>,
    /// The format versions that this node can work with. The range starts at the oldest version
    /// that another member may run, and ends at this node's own version. By default there is only
    /// version 1.
    pub known_versions: RangeInclusive<u32>,
    /// The source of the snapshot with which a new cluster begins. If this is `None`, a new
    /// cluster's log begins at index 0.
    pub initial_state: Option<Arc<dyn InitialState>>,
    /// The secret with which the node joins a cluster that demands one.
    pub credential: Option<Arc<dyn JoinCredential>>,
    /// Whether the node listens at its own address even if it has no peers yet, so that others can
    /// join it; true by default. A server with etcd's flags turns this off.
    pub listens_at_own_urls: bool,
    /// How long a write, a read or a membership change may take, including retries.
    pub request_timeout: Duration,
    /// The names by which log messages refer to settings. Pass the same names to
    /// [`StartError::explain`].
    pub names: &'static SettingNames,

    /// Where the node listens if its transport has no listen addresses.
    pub(crate) default_listen: Vec<PeerAddress>,
    /// The node's transport, which is created when the start first needs the network.
    transport: OnceLock<Arc<dyn Transport>>,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("name", &self.name)
            .field("data_dir", &self.data_dir)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

/// The names by which error and log messages refer to settings.
///
/// A message that tells an operator what to change must use the names that the operator knows, such
/// as the keys of the application's configuration file. Each field holds the name to print for the
/// [setting](crate::config) that it is named after.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after the settings that document them")]
pub struct SettingNames {
    pub name: &'static str,
    pub cluster_token: &'static str,
    pub initial_members: &'static str,
    pub advertise_peer: &'static str,
    pub listen_peer: &'static str,
    pub join: &'static str,
    pub read_replica: &'static str,
    pub relocate: &'static str,
    pub join_existing: &'static str,
    pub force_new_cluster: &'static str,
    pub force_from_epoch: &'static str,
    pub peer_tls: &'static str,
    pub catch_up_log_bytes: &'static str,
    /// `None` if the application's name cannot be set.
    pub application: Option<&'static str>,
    /// Takes the path of a data directory, and returns the instructions for
    /// [approving a restore](DataDir::approve_restore) into it.
    pub approve_restore: fn(&str) -> String,
    /// Returns the instructions for adding the given member to a running cluster, for use in an
    /// error message.
    pub add_member: fn(&InitialMember) -> String,
    /// How to give a node its [credential](Settings::credential).
    pub credential: &'static str,
    /// Like [`SettingNames::add_member`], for a learner.
    pub add_learner: fn(&InitialMember) -> String,
}

impl SettingNames {
    /// The default names, which are those of the builders' methods and of the configuration fields.
    pub const BUILDER_METHODS: SettingNames = SettingNames {
        name: "`Builder::name`",
        cluster_token: "`ClusterConfig::token`",
        initial_members: "`Builder::initial_members`",
        advertise_peer: "`Builder::address`",
        listen_peer: "`Builder::address` or `NetworkConfig::listen`",
        join: "`Builder::join`",
        read_replica: "`Builder::read_replica`",
        relocate: "`ClusterConfig::relocate`",
        join_existing: "`ClusterConfig::join_existing`",
        force_new_cluster: "`ClusterConfig::force_new_cluster`",
        force_from_epoch: "`ClusterConfig::force_from_epoch`",
        peer_tls: "`NetworkConfig::grpc.tls`",
        catch_up_log_bytes: "`RaftConfig::limits.catch_up_bytes`",
        application: Some("`Builder::application`"),
        approve_restore: |directory| {
            format!(
                "create the file {directory}/{MEMBER}/{APPROVAL}, or call `DataDir::approve_restore`"
            )
        },
        add_member: |member| format!("`add_member` with {}", member.peer_urls.join(",")),
        credential: "a credential",
        add_learner: |member| format!("a learner at {}", member.peer_urls.join(",")),
    };
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            name: "default".to_owned(),
            data_dir: DataDir::from("default.balsa"),
            cluster: ClusterConfig::default(),
            raft: RaftConfig::default(),
            storage: StorageConfig::default(),
            network: NetworkConfig::default(),
            runtime: RuntimeConfig::default(),
            application: Application::new("default"),
            former_application: None,
            known_versions: 1..=1,
            initial_state: None,
            credential: None,
            listens_at_own_urls: true,
            request_timeout: Settings::default_request_timeout(&RaftConfig::default()),
            names: &SettingNames::BUILDER_METHODS,
            default_listen: Vec::new(),
            transport: OnceLock::new(),
        }
    }
}

impl Settings {
    /// The default request timeout: five seconds plus two election timeouts, so that a write can
    /// survive an election.
    pub fn default_request_timeout(raft: &RaftConfig) -> Duration {
        const REQUEST_TIME: Duration = Duration::from_secs(5);
        REQUEST_TIME + 2 * raft.election_timeout
    }

    /// The default settings, with this data directory.
    pub fn new(data_dir: impl Into<DataDir>) -> Settings {
        Settings { data_dir: data_dir.into(), ..Settings::default() }
    }

    /// Identifies the data directory, checks this node's identity with its peers, and opens the log
    /// and the snapshots. The caller then opens its state machine and passes it to
    /// [`OpenedNode::recover`].
    ///
    /// # Errors
    ///
    /// [`StartError::Config`] for invalid settings, [`StartError::Storage`] if the data directory
    /// cannot be used, and an error that [needs an operator](StartError::needs_operator) if a peer
    /// objects.
    pub fn open(mut self) -> BoxFuture<Result<OpenedNode, StartError>> {
        if self.listens_at_own_urls {
            self.complete_own_address();
        }
        Box::pin(async {
            let runtime = NodeRuntime::new(&self.runtime.environment, &self.data_dir)?;
            runtime.wait_for_dropped_nodes().await;
            start::open(self, runtime).await
        })
    }

    /// For a cluster of one, fills in `addresses` from `initial_members` or the other way round, if
    /// only one of the two is set.
    fn complete_own_address(&mut self) {
        let ClusterConfig { addresses, initial_members, .. } = &mut self.cluster;
        match &initial_members[..] {
            [] if !addresses.is_empty() => {
                initial_members.push(InitialMember::new(&self.name, &*addresses));
            }
            [own] if addresses.is_empty() && own.name == self.name => {
                *addresses = own.peer_urls.clone();
            }
            _ => {}
        }
    }

    /// The newest format version that this node allows its cluster to use.
    pub fn allowed_format_version(&self) -> u32 {
        self.cluster.max_format_version.min(*self.known_versions.end())
    }

    /// Validates the initial members, and fills in their defaults.
    ///
    /// If `has_started` is true, the node already knows its members from its log. An invalid list
    /// is then discarded, and is not an error.
    pub(crate) fn complete_members(&mut self, has_started: bool) -> Result<(), StartError> {
        self.check_joining()?;
        if !self.cluster.join.is_empty() {
            // With `join`, the configured initial members are ignored and the list holds only this
            // node.
            let own = InitialMember {
                name: self.name.clone(),
                peer_urls: self.cluster.addresses.clone(),
            };
            self.cluster.initial_members = vec![own];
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
            self.cluster.initial_members.clear();
        }

        let has_own_urls = !self.cluster.initial_members.is_empty();
        self.cluster.initial_members = self.all_initial_members();
        let own = self.own_initial_member()?;
        if has_own_urls && self.listens_at_own_urls {
            self.listen_by_default(&own.peer_urls)?;
        }
        Ok(())
    }

    /// Checks the settings for joining and relocating.
    fn check_joining(&self) -> Result<(), ConfigError> {
        let has_address = !self.cluster.addresses.is_empty();
        let cluster = &self.cluster;
        if cluster.bootstrap_member.is_some() && cluster.join.is_empty() {
            Err(ConfigError::JoinWithoutAddresses)
        } else if cluster.read_replica && self.other_join_urls().is_empty() {
            Err(ConfigError::ReadReplicaWithoutJoin)
        } else if cluster.read_replica && (cluster.force_new_cluster || self.is_bootstrap_member())
        {
            Err(ConfigError::ReadReplicaBeginsCluster)
        } else if !cluster.join.is_empty() && !has_address {
            Err(ConfigError::JoinWithoutOwnAddress)
        } else if !cluster.relocate.is_empty() && !has_address {
            Err(ConfigError::RelocateWithoutOwnAddress)
        } else {
            Ok(())
        }
    }

    /// Whether an empty node gets its data from a running cluster, instead of bootstrapping one.
    pub fn joins(&self) -> bool {
        self.cluster.join_existing || self.cluster.joins_by_itself()
    }

    /// Whether this node may bootstrap a cluster of the nodes that it finds.
    pub(crate) fn is_bootstrap_member(&self) -> bool {
        self.cluster.bootstrap_member.as_ref() == Some(&self.name)
    }

    /// The URLs in `join`, except those that this node advertises as its own.
    pub(crate) fn other_join_urls(&self) -> Vec<String> {
        self.cluster
            .join
            .iter()
            .filter(|url| !self.cluster.addresses.contains(url))
            .cloned()
            .collect()
    }

    /// What the operator can do if a cluster refuses this node for lack of a credential.
    pub(crate) fn credential_remedy(&self) -> String {
        let remedy = format!("give this node {}", self.names.credential);
        if self.cluster.read_replica {
            return remedy;
        }
        let own = InitialMember::new(&self.name, &self.cluster.addresses);
        format!(
            "{remedy}. Or, as root, remove the member that this node replaces, if any, and then \
             add this node: {}",
            (self.names.add_learner)(&own)
        )
    }

    /// Builds the configuration of the Raft core from these settings.
    pub fn raft_config(&self, node: NodeId, incarnation: Incarnation) -> Config {
        let mut config = Config::new(node, incarnation);
        config.election_timeout = self.raft.election_timeout;
        config.heartbeat_interval = self.raft.heartbeat_interval;
        config.apply_ahead_after = Some(SLOW_WRITE);
        config.pre_vote = self.raft.pre_vote;
        config.transfer_slow_leader = self.raft.transfer_slow_leader;
        config.limits = self.raft.limits.clone();
        config
    }

    /// Returns a client for calls to other nodes. The first call creates the node's transport.
    pub fn peer_client(&self) -> PeerClient {
        let transport = self.transport.get_or_init(|| {
            self.network.transport.clone().unwrap_or_else(|| self.network.default_transport())
        });
        PeerClient::new(Arc::clone(transport))
    }

    /// Makes the node listen at `urls`, unless it already has listen addresses.
    pub(crate) fn listen_by_default(&mut self, urls: &[String]) -> Result<(), StartError> {
        if self.default_listen.is_empty() && !self.network.has_listen_addresses() {
            urls.iter().try_for_each(|url| self.check_tls_for(url))?;
            self.default_listen = urls.iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    /// Whether the settings name other nodes, so that this node needs a peer port as soon as it
    /// starts.
    pub(crate) fn expects_peers(&self) -> bool {
        self.cluster.initial_members.len() > 1 || !self.cluster.join.is_empty()
    }

    /// Sleeps for `time`, or returns an error as soon as the node's start is cancelled.
    pub(crate) async fn wait(&self, runtime: &Executor, time: Duration) -> Result<(), StartError> {
        self.runtime
            .cancel_start
            .run_until_cancelled(runtime.sleep(time))
            .await
            .ok_or(StartError::Cancelled)
    }

    /// A random number from the environment, such as the seed of a new data directory's id.
    ///
    /// # Errors
    ///
    /// If the system's random number generator fails.
    pub fn random(&self) -> Result<u64, StartError> {
        let what = "cannot get random numbers from the system";
        self.runtime.environment.random().map_err(|error| StartError::System { what, error })
    }

    /// The configured initial members, or a list with only this node if none are configured.
    pub(crate) fn all_initial_members(&self) -> Vec<InitialMember> {
        if !self.cluster.initial_members.is_empty() {
            return self.cluster.initial_members.clone();
        }
        let peer_urls = vec![DEFAULT_PEER_URL.to_owned()];
        vec![InitialMember { name: self.name.clone(), peer_urls }]
    }

    /// The initial position and membership of a new cluster.
    pub(crate) fn bootstrap(&self) -> SnapshotMeta {
        let mut initial_members = self.all_initial_members();
        if self.cluster.omit_initial_names {
            initial_members.iter_mut().for_each(|initial_member| initial_member.name.clear());
        }
        membership::bootstrap(&initial_members, &self.cluster.token)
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
        let node = membership::member_id(&own.peer_urls, &self.cluster.token);
        Ok(Owner { node, cluster, bootstrap })
    }

    /// Whether the node has no log yet, so that starting it requires the initial members.
    ///
    /// # Errors
    ///
    /// If the data directory cannot be read, or is empty although
    /// [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster) is set.
    pub fn needs_initial_members(&self) -> Result<bool, StartError> {
        let is_new = self.data_dir.identify()?.is_none();
        if is_new && self.cluster.force_new_cluster {
            let directory = self.data_dir.display().to_string();
            return Err(ForceError::NoData { directory }.into());
        }
        Ok(is_new)
    }

    /// Checks that this node has certificates, if it needs them to reach an initial member.
    fn check_peer_tls(&self) -> Result<(), StartError> {
        let members = self.cluster.initial_members.iter().chain(&self.cluster.relocate);
        let mut urls = members.flat_map(|member| &member.peer_urls).chain(&self.cluster.join);
        urls.try_for_each(|url| self.check_tls_for(url))
    }

    /// Checks that this node has certificates, if a peer URL needs them.
    fn check_tls_for(&self, url: &str) -> Result<(), StartError> {
        if url.parse::<PeerAddress>()?.is_tls() && !self.network.can_dial_tls() {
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
