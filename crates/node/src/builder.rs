//! Configures a node, and wires its parts together.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

use std::fmt::{self, Display};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use balsa_kv_service::{
    AuthConfig, ClientLimits, CorruptionChecks, InconsistencyError, KvConfig, KvService,
    KvStartError, MemoryLimit, Quota, RootPassword, StartUntil, StateCondition, StateFactory,
};
use balsa_kv_statemachine::KvStateMachine;
use balsa_kv_statemachine::background::AutoCompaction;
use balsa_raft_net::Application;
use balsa_raft_runtime::config::{
    ClusterConfig, InitialMember, NetworkConfig, RaftConfig, RuntimeConfig, StorageConfig,
};
use balsa_raft_runtime::directory::{DataDir, Owner, PendingOperation};
use balsa_raft_runtime::environment::BoxFuture;
use balsa_raft_runtime::{ConfigError, ReplacementOutcome, Settings, StartError};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::{StateStore, StorageError};

use crate::backups::encryption::BackupKeys;
use crate::backups::restore::{ClusterRole, InitialBackup};
use crate::etcd_files;
use crate::node::Node;

/// The application name of the key-value store. Data directories record it and peers exchange it,
/// so that different applications are never mixed.
pub(crate) const APPLICATION: &str = "balsa-kv";

/// The application name in a build without RocksDB, which cannot read the snapshots of a build with
/// RocksDB.
///
/// If both builds had the same name, a mixed cluster would start, and fail only when a member needs
/// a snapshot.
pub(crate) const APPLICATION_WITHOUT_ROCKSDB: &str = "balsa-kv-without-rocksdb";

/// Configures a [`Node`]. Every setting has etcd's default: a single node `default` of the cluster
/// `etcd-cluster`. The stores, the transport and the observer can be replaced.
///
/// Each flag of the `balsa` binary that configures the node has a method here, or a field in one of
/// the structs of [`config`](crate::config).
pub struct NodeBuilder {
    pub(crate) settings: Settings,
    pub(crate) kv: KvConfig,
    /// `None` selects the default quota, which depends on the state store.
    quota: Option<Quota>,
    etcd_data_dir: Option<DataDir>,
    pub(crate) in_memory: bool,
    store: Option<Arc<dyn StateStore>>,
    pub(crate) backup: Option<BackupSource>,
    pub(crate) backup_keys: BackupKeys,
    pub(crate) names: &'static NodeSettingNames,
}

/// Where a new cluster gets its data.
pub(crate) enum BackupSource {
    File {
        path: PathBuf,
        is_awaited: bool,
    },
    #[cfg(feature = "server")]
    Archive(balsa_backup::Archive, balsa_backup::RebuildConfig),
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("name", &self.settings.name)
            .field("data_dir", &self.settings.data_dir.display().to_string())
            .field("kv", &self.kv)
            .finish_non_exhaustive()
    }
}

/// Why a node failed to start. The message refers to settings by the names of this library's
/// methods. To use the names of your own flags instead, call [`NodeStartError::explain`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeStartError {
    /// A setting, the data directory, the peer port or the cluster prevents startup.
    #[error("{}", self.explain(&NodeSettingNames::LIBRARY))]
    Replica(StartError),
    /// The directory holds etcd's data. Starting would replace that data with a new, empty store.
    #[error("{}", self.explain(&NodeSettingNames::LIBRARY))]
    EtcdData {
        /// The directory with etcd's data.
        directory: String,
    },
    /// The directory was used by a build with the feature `rocksdb`, and this build lacks that
    /// feature.
    #[error("{}", self.explain(&NodeSettingNames::LIBRARY))]
    NeedsRocksDb {
        /// The data directory.
        directory: String,
    },
    /// The initial corruption check failed.
    #[error(transparent)]
    Inconsistent(#[from] InconsistencyError),
}

impl NodeStartError {
    /// Formats the error, and uses `names` to refer to the settings that the operator must change.
    pub fn explain(&self, names: &NodeSettingNames) -> String {
        match self {
            NodeStartError::Replica(error @ StartError::LostTail { .. }) => format!(
                "{}. Add {}, or the member uses revisions again that clients have seen",
                error.explain(&names.replica),
                names.bump_revision
            ),
            NodeStartError::Replica(error) => error.explain(&names.replica),
            NodeStartError::EtcdData { directory } => format!(
                "{directory} holds the data of etcd, and the node would begin with an empty store. \
                 To keep the data, convert it with {} \
                 (https://github.com/balsa-kv/balsa/blob/main/docs/migration.md). \
                 To begin without it, \
                 name an empty directory with {}",
                (names.convert_etcd_data)(directory),
                names.data_dir
            ),
            NodeStartError::NeedsRocksDb { directory } => format!(
                "{directory} belongs to a build with RocksDB, and this program was built without \
                 it: use a build with RocksDB, or name another directory with {}. To move the \
                 data between the builds, restore a backup \
                 (https://github.com/balsa-kv/balsa/blob/main/docs/install.md)",
                names.data_dir
            ),
            NodeStartError::Inconsistent(error) => error.to_string(),
        }
    }
}

impl From<StartError> for NodeStartError {
    fn from(error: StartError) -> NodeStartError {
        match error {
            // The Raft runtime sees only a different application name. Report the actual cause,
            // which is that the directory needs a build with RocksDB.
            StartError::Config(ConfigError::OtherApplication { directory, found, .. })
                if found == Application::new(APPLICATION) =>
            {
                NodeStartError::NeedsRocksDb { directory }
            }
            error => NodeStartError::Replica(error),
        }
    }
}

impl From<KvStartError> for NodeStartError {
    fn from(error: KvStartError) -> NodeStartError {
        match error {
            KvStartError::Replica(error) => error.into(),
            KvStartError::Inconsistent(error) => error.into(),
        }
    }
}

impl From<StorageError> for NodeStartError {
    fn from(error: StorageError) -> NodeStartError {
        NodeStartError::Replica(error.into())
    }
}

/// How errors and log messages refer to settings. A message that tells an operator what to change
/// must use the names that the operator knows, such as the application's command-line flags.
#[derive(Debug)]
pub struct NodeSettingNames {
    /// The settings that do not depend on the state machine.
    pub replica: balsa_raft_runtime::SettingNames,
    /// The name for [`NodeBuilder::data_dir`].
    pub data_dir: &'static str,
    /// The name for [`NodeBuilder::bump_revision`], with a suitable amount.
    pub bump_revision: &'static str,
    /// The name for [`RestoreSource::UncheckedFile`](crate::backup::RestoreSource::UncheckedFile).
    pub unchecked_file: &'static str,
    /// The name for [`RestoreSource::EtcdDataDir`](crate::backup::RestoreSource::EtcdDataDir).
    pub from_etcd_data_dir: &'static str,
    /// The name for the location of etcd's WAL, which is needed to convert etcd's data directory.
    pub etcd_wal_dir: &'static str,
    /// A function that takes the path of an etcd data directory, and returns instructions for the
    /// operator on how to restore from that directory.
    pub convert_etcd_data: fn(&str) -> String,
}

impl NodeSettingNames {
    /// The default: the methods and types of this library.
    pub const LIBRARY: NodeSettingNames = NodeSettingNames {
        replica: balsa_raft_runtime::SettingNames {
            name: "`NodeBuilder::name`",
            initial_members: "`NodeBuilder::initial_members`",
            advertise_peer: "`NodeBuilder::address`",
            listen_peer: "`NodeBuilder::address` or `NetworkConfig::listen`",
            join: "`NodeBuilder::join`",
            read_replica: "`NodeBuilder::read_replica`",
            application: None,
            add_member: |member| {
                format!("`Cluster::member_add` with {}", member.peer_urls.join(","))
            },
            credential: "root's current password with `NodeBuilder::root_password`",
            add_learner: |member| {
                format!("`Cluster::member_add` as a learner with {}", member.peer_urls.join(","))
            },
            ..balsa_raft_runtime::SettingNames::BUILDER_METHODS
        },
        data_dir: "`NodeBuilder::data_dir`",
        bump_revision: "`NodeBuilder::bump_revision(1_000_000_000)`",
        unchecked_file: "`RestoreSource::UncheckedFile`",
        from_etcd_data_dir: "`RestoreSource::EtcdDataDir`",
        etcd_wal_dir: "`wal_dir`",
        convert_etcd_data: |_| "`NodeBuilder::restore` and `RestoreSource::EtcdDataDir`".to_owned(),
    };
}

impl Node {
    /// A builder with the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }
}

impl Default for NodeBuilder {
    fn default() -> NodeBuilder {
        let names = &NodeSettingNames::LIBRARY;
        let mut settings = Settings::default();
        settings.names = &names.replica;
        if cfg!(feature = "rocksdb") {
            settings.application = Application::new(APPLICATION);
            settings.former_application = Some(Application::new(APPLICATION_WITHOUT_ROCKSDB));
        } else {
            settings.application = Application::new(APPLICATION_WITHOUT_ROCKSDB);
        }

        NodeBuilder {
            settings,
            kv: KvConfig::default(),
            quota: None,
            etcd_data_dir: None,
            in_memory: false,
            store: None,
            backup: None,
            backup_keys: BackupKeys::default(),
            names,
        }
    }
}

/// The settings that do not depend on the state machine. `balsa-raft` has the same methods.
impl NodeBuilder {
    balsa_raft_runtime::builder_methods!();

    /// Treats addresses as etcd's server does, for the `balsa` binary: the node listens only where
    /// [`NetworkConfig`] says, and keeps its recorded address if it advertises another one.
    #[doc(hidden)]
    pub fn with_etcd_addressing(mut self) -> NodeBuilder {
        self.settings.listens_at_own_urls = false;
        self
    }
}

/// The settings of the key-value store.
impl NodeBuilder {
    /// The timeout and the size limits of requests.
    pub fn client_limits(mut self, limits: ClientLimits) -> NodeBuilder {
        self.settings.request_timeout = limits.timeout;
        self.kv.limits = limits;
        self
    }

    /// The directory where etcd would keep this member's data. The node refuses to bootstrap an
    /// empty cluster if it finds etcd's data there, or in its own data directory.
    pub fn etcd_data_dir(mut self, directory: impl Into<PathBuf>) -> NodeBuilder {
        self.etcd_data_dir = Some(DataDir::from(directory));
        self
    }

    /// Sets a backup or an etcd snapshot as the initial data of a new cluster.
    ///
    /// The file is restored only if this node bootstraps a cluster. A node that has data or joins a
    /// cluster ignores it, so the setting can stay in place. After a crash during the restore, the
    /// next start repeats the restore.
    ///
    /// The member leaves a marker beside the file. If it finds its marker from an earlier restore of
    /// the same contents, or cannot write one, the start waits for [`DataDir::approve_restore`].
    ///
    /// With [`ClusterConfig::bootstrap_member`], only that node needs the file. With
    /// [`NodeBuilder::initial_members`], every member needs the same file and the same [revision
    /// bump](NodeBuilder::bump_revision).
    pub fn restore_from(mut self, backup: impl Into<PathBuf>) -> NodeBuilder {
        self.backup = Some(BackupSource::File { path: backup.into(), is_awaited: false });
        self
    }

    /// Like [`NodeBuilder::restore_from`], but the [bootstrap
    /// member](ClusterConfig::bootstrap_member) waits until the file exists.
    ///
    /// The file must be complete when it appears, so write it under another name and rename it.
    pub fn wait_for_backup(mut self, backup: impl Into<PathBuf>) -> NodeBuilder {
        self.backup = Some(BackupSource::File { path: backup.into(), is_awaited: true });
        self
    }

    /// Sets the keys for encrypted backups: the file of [`NodeBuilder::restore`] or
    /// [`NodeBuilder::restore_from`], or the archive of [`NodeBuilder::rebuild_from`].
    ///
    /// Plain backups are still accepted. A node needs the keys only while it restores, so with
    /// [`KeyFile::lazy`](balsa_backup::KeyFile::lazy) it restarts even if the file is missing.
    #[cfg(feature = "server")]
    pub fn backup_keys(mut self, keys: Option<balsa_backup::KeyFile>) -> NodeBuilder {
        self.backup_keys = BackupKeys(keys);
        self
    }

    /// The amount to add to the revision when [`ClusterConfig::force_new_cluster`] or
    /// [`NodeBuilder::restore_from`] takes effect. The default is 0, for no bump.
    ///
    /// Use this if clients may have seen later revisions than this member has. A bump also compacts
    /// all history before any client is served, so that such clients reload their data.
    pub fn bump_revision(mut self, amount: u64) -> NodeBuilder {
        self.kv.revision_bump = amount;
        self
    }

    /// The URLs at which clients reach this node, such as `http://10.0.0.1:2379`, as advertised in
    /// the member list.
    pub fn client_urls(mut self, urls: impl IntoIterator<Item = impl Display>) -> NodeBuilder {
        self.kv.client_urls = urls.into_iter().map(|url| url.to_string()).collect();
        self
    }

    /// The maximum uncompressed size of the keys, values and history, in bytes. At this size, puts
    /// are rejected and the alarm NOSPACE is raised. `None` means no limit.
    ///
    /// By default, a state in memory may take an eighth of the [memory
    /// limit](NodeBuilder::memory_limit), and further puts fail with
    /// [`Error::MemoryFull`](crate::Error::MemoryFull). Other stores have no limit by default.
    pub fn quota_bytes(mut self, quota: Option<u64>) -> NodeBuilder {
        self.quota = Some(quota.map_or(Quota::Unlimited, Quota::Bytes));
        self
    }

    /// How much memory the node may use.
    ///
    /// The default is the limit of the process's cgroup, or else the machine's memory. A program
    /// that embeds a node should set a lower limit, to leave memory for itself. The limit also
    /// determines the default [quota](NodeBuilder::quota_bytes) of a state in memory.
    pub fn memory_limit(mut self, limit: MemoryLimit) -> NodeBuilder {
        self.kv.memory_limit = limit;
        self
    }

    /// Sets how much history automatic compaction keeps. With `None`, the default, all history is
    /// kept until a client compacts it. Only the leader's setting takes effect, so use the same
    /// setting on all members.
    pub fn auto_compaction(mut self, setting: Option<AutoCompaction>) -> NodeBuilder {
        self.kv.auto_compaction = setting;
        self
    }

    /// The settings for passwords and tokens. [`Auth`](crate::auth::Auth) manages users and roles.
    pub fn auth(mut self, settings: AuthConfig) -> NodeBuilder {
        self.kv.auth = settings;
        self
    }

    /// Sets the password of the user `root`. Use the same password on all members.
    ///
    /// A cluster that is created or restored with a root password has authentication enabled before
    /// any node is [ready](balsa_client::Client::wait_until_ready), and so has a standby after its
    /// promotion. An existing `root` keeps its password.
    ///
    /// In a cluster that was created without one, the node is not ready until somebody has
    /// [enabled](balsa_client::auth::Auth::enable) authentication.
    ///
    /// With authentication enabled, the password also lets this node [join](NodeBuilder::join).
    pub fn root_password(mut self, password: Option<RootPassword>) -> NodeBuilder {
        self.settings.credential = password.clone().map(|password| Arc::new(password) as _);
        self.kv.root_password = password;
        self
    }

    /// When to compare the members' data to detect corruption.
    pub fn corruption_checks(mut self, checks: CorruptionChecks) -> NodeBuilder {
        self.kv.corruption_checks = checks;
        self
    }

    /// Keeps the state in memory.
    ///
    /// The log and the snapshots stay on disk, so no write is lost, but each start must rebuild the
    /// state from them. This is implied if the [`DataDir`] is in memory or simulated.
    pub fn state_in_memory(mut self) -> NodeBuilder {
        self.in_memory = true;
        self
    }

    /// Uses a custom state store. It must be open with the keyspaces
    /// [`KvStateMachine::KEYSPACES`](balsa_kv_statemachine::KvStateMachine::KEYSPACES).
    pub fn state_store(mut self, store: Arc<dyn StateStore>) -> NodeBuilder {
        self.store = Some(store);
        self
    }

    /// Sets the names that are used for settings in log messages, and in errors about a backup.
    ///
    /// The default is the names of this library's methods. Pass the same names to
    /// [`NodeStartError::explain`].
    pub fn setting_names(mut self, names: &'static NodeSettingNames) -> NodeBuilder {
        self.settings.names = &names.replica;
        self.names = names;
        self
    }

    /// Whether the data directory is empty, so that startup needs the list of initial members.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read, or with [`NodeStartError::EtcdData`] if etcd has left
    /// data for this member. Also fails if the directory is empty although
    /// [`ClusterConfig::force_new_cluster`] is set.
    pub fn needs_initial_members(&self) -> Result<bool, NodeStartError> {
        self.check_no_etcd_data()?;
        Ok(self.repeats_restore()? || self.settings.needs_initial_members()?)
    }

    /// Starts the node, and returns once it has replayed its log.
    ///
    /// The replay needs no quorum, so the cluster may have no leader yet. Linearizable reads and
    /// writes wait for a leader. If the node's state is too damaged to replay the log, the call
    /// returns only after the state has been repaired from the other members.
    ///
    /// After a crash, the replayed state may lack the last writes that the node had applied. So
    /// call [`Client::wait_until_ready`](balsa_client::Client::wait_until_ready) before a watch or a
    /// serializable read. The server for etcd's API does that by itself.
    ///
    /// # Errors
    ///
    /// - [`NodeStartError::EtcdData`] if the directory holds etcd's data.
    /// - [`NodeStartError::NeedsRocksDb`] if the directory needs the feature `rocksdb`.
    /// - [`NodeStartError::Inconsistent`] if the initial corruption check fails.
    /// - [`NodeStartError::Replica`] for all other causes, such as an invalid setting, a locked or
    ///   corrupt data directory, a peer port that is in use, or a cluster that rejects this node.
    pub async fn start(self) -> Result<Node, NodeStartError> {
        self.start_until(StartUntil::Replayed).await
    }

    /// Like [`NodeBuilder::start`], but returns while the node is still replaying its log, so that
    /// a server can respond to probes meanwhile.
    ///
    /// Until the node is ready, its state may be arbitrarily stale.
    ///
    /// # Errors
    ///
    /// The same as for [`NodeBuilder::start`], except that a failure of the replay is reported by
    /// [`Node::wait`].
    pub fn launch(self) -> BoxFuture<Result<Node, NodeStartError>> {
        self.start_until(StartUntil::Listening)
    }

    /// Asks the cluster to replace this member because its data is damaged.
    ///
    /// Call it after the node has stopped or has failed to start. See [`Settings::replace_member`]
    /// and [`ClusterConfig::replace_if_damaged`].
    ///
    /// # Errors
    ///
    /// If the data directory cannot be read or changed, or the start is cancelled.
    pub async fn replace_member(
        self,
        damage: Option<String>,
    ) -> Result<ReplacementOutcome, NodeStartError> {
        Ok(self.settings.replace_member(damage).await?)
    }

    fn start_until(self, until: StartUntil) -> BoxFuture<Result<Node, NodeStartError>> {
        Box::pin(async move {
            self.check_no_etcd_data()?;
            let (settings, state, config) = self.into_parts()?;
            Ok(Node(KvService::start(settings, state, config, until).await?))
        })
    }

    /// Completes the settings, and returns them as the arguments of [`KvService::start`].
    fn into_parts(mut self) -> Result<(Settings, NodeState, KvConfig), NodeStartError> {
        #[cfg(feature = "server")]
        if !matches!(self.backup, Some(BackupSource::Archive(..))) {
            crate::backups::supersession::forget(&self.settings.data_dir)?;
        }
        match self.backup.take() {
            None => {}
            Some(BackupSource::File { path, is_awaited }) => {
                let revision_bump = self.kv.revision_bump;
                let importer = self.importer(ClusterRole::Primary { revision_bump })?;
                let backup = InitialBackup {
                    path,
                    is_awaited,
                    revision_bump,
                    importer,
                    keys: self.backup_keys.clone(),
                    names: self.names,
                    verified: Mutex::new(None),
                };
                self.settings.initial_state = Some(Arc::new(backup));
            }
            #[cfg(feature = "server")]
            Some(BackupSource::Archive(archive, config)) => {
                self.settings.initial_state = Some(self.initial_archive(archive, config)?);
            }
        }
        self.kv.quota = self.quota.unwrap_or_else(|| self.default_quota());
        let NodeBuilder { settings, kv, in_memory, store, .. } = self;
        Ok((settings, NodeState { custom: store, in_memory, memory: kv.memory_limit }, kv))
    }

    /// The quota if none is configured.
    ///
    /// A state on disk needs none, because the disk reserve limits its growth. A state in memory
    /// would grow until the process is killed, and the same would happen at each restart.
    fn default_quota(&self) -> Quota {
        let has_directory = self.settings.data_dir.path().is_some();
        let is_in_rocksdb = cfg!(feature = "rocksdb") && !self.in_memory && has_directory;
        if self.store.is_some() || is_in_rocksdb { Quota::Unlimited } else { Quota::Memory }
    }

    /// Whether the data directory holds an interrupted restore that this start will repeat. The
    /// restore can only be repeated if a backup is configured. Without a backup, the start fails.
    fn repeats_restore(&self) -> Result<bool, StorageError> {
        let operation = self.settings.data_dir.pending_operation()?;
        Ok(self.backup.is_some() && operation == Some(PendingOperation::Restore))
    }

    /// Fails if the node would start with an empty store although etcd has left data for this
    /// member.
    ///
    /// If an operator replaced all members of an etcd cluster that way, all data would be lost.
    fn check_no_etcd_data(&self) -> Result<(), NodeStartError> {
        let settings = &self.settings;
        let has_own_data = !self.repeats_restore()? && settings.data_dir.identify()?.is_some();
        etcd_files::check_one_history(&settings.data_dir, has_own_data)?;

        if has_own_data {
            return Ok(());
        }

        // A member that joins a cluster gets its data from the other members.
        let etcd_data_dir = self.etcd_data_dir.as_ref().filter(|_| !settings.joins());
        for data_dir in [&settings.data_dir].into_iter().chain(etcd_data_dir) {
            if etcd_files::has_etcd_data(data_dir)? {
                let directory = data_dir.display().to_string();
                return Err(NodeStartError::EtcdData { directory });
            }
        }
        Ok(())
    }
}

/// Where a node keeps its state.
struct NodeState {
    custom: Option<Arc<dyn StateStore>>,
    in_memory: bool,
    memory: MemoryLimit,
}

impl StateFactory for NodeState {
    fn open(
        &self,
        data_dir: &DataDir,
        owner: &Owner,
        seed: u64,
        condition: StateCondition,
    ) -> Result<Arc<dyn StateStore>, StorageError> {
        etcd_files::create_guard(data_dir)?;
        let purpose = match condition {
            StateCondition::Intact => StorePurpose::Node,
            StateCondition::Damaged => StorePurpose::Repair,
        };
        match &self.custom {
            Some(store) => Ok(Arc::clone(store)),
            None => open_store(data_dir, owner, seed, self.memory, self.in_memory, purpose),
        }
    }
}

/// What a store is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StorePurpose {
    /// A running node. RocksDB compactions run only when the node has found enough free disk space.
    Node,
    /// A node whose state is too damaged to open. The store is empty until a snapshot is installed.
    Repair,
    /// A restore or an export. RocksDB compactions are always allowed.
    Temporary,
    /// An export of a damaged state. RocksDB compactions never run, because one that hits a damaged
    /// block could fail the export.
    Salvage,
}

/// Opens the store on RocksDB, or an empty one in memory. RocksDB needs a real directory.
#[cfg_attr(not(feature = "rocksdb"), expect(unused_variables, reason = "only RocksDB needs them"))]
pub(crate) fn open_store(
    data_dir: &DataDir,
    owner: &Owner,
    seed: u64,
    memory: MemoryLimit,
    in_memory: bool,
    used_by: StorePurpose,
) -> Result<Arc<dyn StateStore>, StorageError> {
    #[cfg(feature = "rocksdb")]
    if !in_memory && let Some(path) = data_dir.path() {
        return open_rocksdb(&path, owner, seed, memory, used_by);
    }
    Ok(Arc::new(MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES)?))
}

#[cfg(feature = "rocksdb")]
fn open_rocksdb(
    data_dir: &std::path::Path,
    owner: &Owner,
    seed: u64,
    memory: MemoryLimit,
    used_by: StorePurpose,
) -> Result<Arc<dyn StateStore>, StorageError> {
    use balsa_raft_runtime::directory::state_dir;
    use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};

    let mut config = RocksConfig::new(owner.node, owner.cluster, seed);

    let files = DataDir::from(data_dir).state_files()?;
    let cache = memory.cache_bytes().min(config.options.block_cache_bytes as u64);
    config.options.block_cache_bytes = cache as usize;
    let buffer = memory.write_buffer_bytes().min(config.options.write_buffer_bytes as u64);
    config.options.write_buffer_bytes = buffer as usize;
    config.options.fit_to_disk(&*files);
    // Only a running node resizes them.
    config.options.sizes_memory_by_data =
        matches!(used_by, StorePurpose::Node | StorePurpose::Repair);
    // RocksDB gets at most an eighth of the open file limit, to leave the rest for client
    // connections.
    let open_files = u32::try_from(balsa_raft_net::listener::open_files_limit() / 8);
    config.options.max_open_files =
        config.options.max_open_files.min(open_files.unwrap_or(u32::MAX));

    // These keyspaces get point lookups, which Bloom filters speed up. Every read and write looks
    // up the key's current version in `latest`, and large values are looked up in `values`.
    config.options.bloom_filter_keyspaces = vec!["latest".to_owned(), "values".to_owned()];
    config.options.scanned_keyspaces = KvStateMachine::SCANNED_KEYSPACES.map(str::to_owned).into();
    config.options.appended_keyspaces = vec!["values".to_owned()];
    config.options.compactions_wait_for_space = used_by != StorePurpose::Temporary;

    let open = if used_by == StorePurpose::Repair {
        RocksState::open_for_repair
    } else {
        RocksState::open
    };
    Ok(Arc::new(open(&state_dir(data_dir), &KvStateMachine::KEYSPACES, config)?))
}
