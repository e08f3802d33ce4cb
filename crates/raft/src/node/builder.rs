//! Configures and starts a [`ReplicatedNode`].

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_raft_core::NodeId;
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{Application, ApplicationService, PeerError};
use balsa_raft_runtime::config::{
    ClusterConfig, DataDir, InitialMember, NetworkConfig, RaftConfig, RuntimeConfig, StorageConfig,
};
use balsa_raft_runtime::environment::{BoxFuture, Executor};
use balsa_raft_runtime::telemetry::MemberSpan;
use balsa_raft_runtime::{Settings, StartError};
use bytes::Bytes;

use super::checkpoint_file::CheckpointFile;
use super::compare::{self, Comparer, Digests};
use super::initial_state::{LazyState, Open};
use super::older_members::{CHECK_COMMANDS, OlderMembers, Verdict};
use super::shared_state::Machine;
use super::telemetry::Metrics;
use super::waiters::Waiters;
use super::writes::Groups;
use super::{Inner, ReplicatedNode, checks, encode_message, snapshots};
use crate::machine::{
    AnyProgram, BoxError, FIRST_VERSION, Program, Release, Session, StateMachine, TypedState,
};

/// Configures a [`ReplicatedNode`]. By default it is a cluster of one, without a peer port.
///
/// Most programs need only [`name`](Builder::name), [`data_dir`](Builder::data_dir),
/// [`address`](Builder::address), [`join`](Builder::join) and [`start`](Builder::start). The rarer
/// settings are fields of the structs in [`config`](crate::config):
///
/// ```
/// # use std::time::Duration;
/// # fn configure<S: balsa_raft::StateMachine>(builder: balsa_raft::Builder<S>) {
/// let builder = builder
///     .cluster(|cluster| cluster.token = "staging".to_owned())
///     .raft(|raft| raft.election_timeout = Duration::from_secs(2));
/// # }
/// ```
pub struct Builder<S> {
    settings: Settings,
    config: MachineConfig,
    machine: PhantomData<fn() -> S>,
}

/// The settings that only a [`ReplicatedNode`] has. The methods of the [`Builder`] describe them.
#[derive(Debug)]
pub(crate) struct MachineConfig {
    pub max_command_bytes: usize,
    pub reply_table_bytes: u64,
    pub key_window: Duration,
    pub state_dir: Option<PathBuf>,
    pub backup: Option<PathBuf>,
    pub verify_replay: bool,
    pub compare_at_start: bool,
    pub is_strict: bool,
}

impl<S> fmt::Debug for Builder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("settings", &self.settings)
            .field("config", &self.config)
            .finish()
    }
}

impl<S: StateMachine> Default for Builder<S> {
    fn default() -> Builder<S> {
        let settings = Settings::default();
        let config = MachineConfig {
            max_command_bytes: 1536 * 1024,
            reply_table_bytes: 32 << 20,
            key_window: Duration::from_secs(300),
            state_dir: None,
            backup: None,
            verify_replay: true,
            compare_at_start: true,
            is_strict: false,
        };

        let type_name = S::application_type_name();
        let crate_name = type_name.split("::").next().unwrap_or(type_name);
        Builder { settings, config, machine: PhantomData }.application(crate_name)
    }
}

/// The settings that do not depend on the state machine. The builder of the crate `balsa-node` has
/// the same methods.
impl<S: StateMachine> Builder<S> {
    balsa_raft_runtime::builder_methods!();
}

/// The settings of the state machine and its writes, and the methods that start the node.
impl<S: StateMachine> Builder<S> {
    /// The name of the application. Only the first 32 bytes are significant.
    ///
    /// A node rejects peers and data directories of other applications, because it could not apply
    /// their commands.
    ///
    /// The default is the name of the crate that defines the state machine. Set the name explicitly
    /// if that crate defines several state machines, or if you rename the crate.
    pub fn application(mut self, name: &str) -> Self {
        self.settings.application = Application::new(name);
        self
    }

    /// How long a write, a read or a membership change may take, including retries; 7 seconds by
    /// default. With [`Duration::MAX`] a write is retried until its outcome is known. During an
    /// upgrade, a write may first wait this long for the older members to check its commands.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.settings.request_timeout = timeout;
        self
    }

    /// The maximum size of an encoded command, in bytes; 1.5 MiB by default.
    pub fn max_command_bytes(mut self, bytes: usize) -> Self {
        self.config.max_command_bytes = bytes;
        self
    }

    /// If this node bootstraps a cluster, that cluster begins with the state in this
    /// [backup](ReplicatedNode::backup). It has a new identity, so members of the old cluster cannot
    /// reach it. A node that has data, or that joins a cluster, ignores the setting.
    ///
    /// A node with an [address](Builder::address) must be told who else belongs to the new cluster.
    /// Otherwise three nodes that restore the same backup would form three separate clusters. There
    /// are three ways to do so:
    ///
    /// - [`ClusterConfig::bootstrap_member`](crate::config::ClusterConfig::bootstrap_member): only that node needs the file, and sends the state to the
    ///   others.
    /// - [`Builder::initial_members`] with this node alone. The others then [join](Builder::join).
    /// - [`Builder::initial_members`] with all nodes, each of which restores the same backup. They
    ///   derive the identity from the backup, the addresses and the
    ///   [token](crate::config::ClusterConfig::token), so change the token to restore that backup once more.
    ///
    /// The start fails with [`StartError::Backup`], before it writes any data, if the file is
    /// damaged, incomplete, of another application, or of a [version](StateMachine#versions) that
    /// this program cannot use.
    ///
    /// If the node crashes during the restore, the next start repeats the restore. That start must
    /// have this setting too, or it fails.
    ///
    /// The member leaves a marker beside the file, so that missing volumes do not bring the backup
    /// back unasked. If it finds its marker from an earlier restore with the same contents and token,
    /// or cannot write one, the start waits for [`DataDir::approve_restore`].
    pub fn restore_from(mut self, backup: impl Into<PathBuf>) -> Self {
        self.config.backup = Some(backup.into());
        self
    }

    /// The size limit of the reply table, in bytes; 32 MiB by default.
    ///
    /// Every node keeps the ids and replies of recent writes in this table, to recognize retries.
    /// Each write counts as 200 bytes plus the length of its [idempotency
    /// key](Builder::key_window), if it has one. The limit applies separately to the writes with a
    /// key and to those without. A write without a key leaves the table once it and all earlier
    /// writes through the same node have finished.
    ///
    /// The replies themselves have a second limit of the same size, again for each of the two kinds
    /// of writes. When they exceed it, old and large replies are dropped.
    ///
    /// Each write carries the limit of the node that received it, so set the same limit on all
    /// nodes.
    pub fn reply_table_bytes(mut self, bytes: u64) -> Self {
        self.config.reply_table_bytes = bytes;
        self
    }

    /// The minimum time for which an [idempotency key](ReplicatedNode::write_with_key) is
    /// remembered; 5 minutes by default.
    ///
    /// A key is kept longer while the [reply table](Builder::reply_table_bytes) has room. If the
    /// table is full of keys that are younger than the window, writes with new keys are rejected.
    ///
    /// The reply table must therefore be large enough for all keys of one window. With the
    /// defaults, it holds 140,000 keys of 36 bytes, which allows 470 new keys per second. Use the
    /// same window on all nodes, since the shortest one applies.
    pub fn key_window(mut self, window: Duration) -> Self {
        self.config.key_window = window;
        self
    }

    /// Whether a new release must build the same state from the log as the previous release did;
    /// true by default.
    ///
    /// A release that builds a different state makes the replicas diverge, and may prevent a
    /// rollback. The node then fails to start, or stops before it becomes ready, and leaves its
    /// data unchanged. If `VERSION` was not raised, the difference is only logged.
    ///
    /// The check matters only for a [`Replicated`](crate::Replicated) state after a crash. After a
    /// clean stop the node starts from a snapshot instead, and snapshots are always verified.
    ///
    /// The check is partial. The previous release records a hash of its state after its 1st, 2nd,
    /// 4th, 8th, ... write, until the state reaches 1 MiB. Entries after the last recorded hash are
    /// not verified.
    pub fn verify_replay(mut self, verify: bool) -> Self {
        self.config.verify_replay = verify;
        self
    }

    /// Whether the node [compares the replicas](ReplicatedNode::compare_replicas) in the background
    /// after each start; true by default. That reveals a release whose `apply` has changed, but makes
    /// every member read its whole state. A read replica never does this.
    pub fn compare_at_start(mut self, compare: bool) -> Self {
        self.config.compare_at_start = compare;
        self
    }

    /// Makes the node check after each batch that a snapshot would restore the state. Used in
    /// tests.
    #[cfg(feature = "testing")]
    pub(super) fn strict(mut self, is_strict: bool) -> Self {
        self.config.is_strict = is_strict;
        self
    }

    /// Keeps the data directory in memory, for tests of a state machine that is in memory too.
    ///
    /// Do not restart such a member. It forgets its votes, so the other members reject it.
    pub fn in_memory(self) -> Self {
        self.data_dir(DataDir::in_memory())
    }

    /// The directory that [`Builder::start_with`] gives to the state machine, for simulations whose
    /// data directory has no real path.
    #[doc(hidden)]
    pub fn state_dir(mut self, path: &Path) -> Self {
        self.config.state_dir = Some(path.to_owned());
        self
    }

    /// Converts this builder into one for the state machine `T`, with the same settings. Tests use
    /// this to restart a node as another version of the program.
    #[cfg(feature = "testing")]
    pub(super) fn cast<T>(self) -> Builder<T> {
        Builder { settings: self.settings, config: self.config, machine: PhantomData }
    }

    /// Starts the node. A new cluster begins with the default state.
    ///
    /// When this returns, the node has replayed its log. Starting needs no quorum, so there may be
    /// no leader yet; writes and reads wait until one is elected. See also
    /// [`ReplicatedNode::wait_until_ready`].
    ///
    /// A node that has run before finds its own and its peers' addresses in its data directory.
    ///
    /// # Errors
    ///
    /// [`StartError::Config`] for settings that cannot work, [`StartError::Listen`] if the address is
    /// taken, and [`StartError::Storage`] or [`StartError::Open`] if the data directory cannot be
    /// used. [`StartError::needs_operator`] tells whether it is safe to try again.
    pub async fn start(self) -> Result<ReplicatedNode<S>, StartError>
    where
        S: Default,
    {
        self.start_with(|_| Ok(S::default())).await
    }

    /// Like [`Builder::start`], but uses the state machine that `open` returns.
    ///
    /// `open` may block. Its argument is a directory for the state machine's files. That directory
    /// is inside the data directory, which is already locked against other processes.
    ///
    /// If this node bootstraps a cluster, the state that `open` returns becomes the cluster's
    /// initial state, and may hold existing data. It is stored as the first snapshot, which
    /// replaces the state of every node that joins.
    ///
    /// If there are several [initial members](Builder::initial_members), they must begin with
    /// [equal](StateMachine::prepare_digest) states and the same [version](StateMachine#versions).
    /// A node that finds a difference fails with [`StartError::NotAdmitted`], or stops if it has
    /// already started.
    ///
    /// A [`Replicated`](crate::Replicated) state is replaced by its snapshot at every start. To give
    /// it a channel or another handle, use a [`Transient`](crate::Transient).
    ///
    /// # Errors
    ///
    /// Those of [`Builder::start`], and [`StartError::StateMachine`] if `open` fails.
    pub async fn start_with(
        self,
        open: impl FnOnce(&Path) -> Result<S, BoxError> + Send + 'static,
    ) -> Result<ReplicatedNode<S>, StartError> {
        let program = Arc::new(Program::<S>::new().map_err(StartError::StateMachine)?);

        let decoder = Arc::clone(&program);
        let open: Open = Box::new(|path| {
            let state = open(path)?;
            state.check_initial_state()?;
            Ok(Box::new(TypedState { state, program: decoder }))
        });
        let inner = start(self.settings, self.config, Arc::clone(&program) as _, open).await?;
        let groups = Arc::new(Groups::new(Arc::clone(&inner)));
        Ok(ReplicatedNode { inner, program, groups })
    }
}

fn start(
    settings: Settings,
    config: MachineConfig,
    program: Arc<dyn AnyProgram>,
    open: Open,
) -> BoxFuture<Result<Arc<Inner>, StartError>> {
    let member = MemberSpan::new(&settings.name);
    Box::pin(member.run(Box::pin(open_and_run(settings, config, program, open))))
}

async fn open_and_run(
    mut settings: Settings,
    config: MachineConfig,
    program: Arc<dyn AnyProgram>,
    open: Open,
) -> Result<Arc<Inner>, StartError> {
    let Release { version, is_in_memory, .. } = program.release();
    settings.known_versions = FIRST_VERSION..=version;
    checks::check_settings(&settings, &config)?;
    let metrics = Arc::new(Metrics::register(&settings.name));
    let session = Session::new(settings.random()?, config.reply_table_bytes);
    let lazy_state = Arc::new(LazyState::new(&settings, &config, Arc::clone(&program), open));
    settings.initial_state = Some(Arc::clone(&lazy_state) as _);
    let opened = settings.open().await?;

    let bootstrap = opened.bootstrap();
    let snapshot = opened.newest_snapshot();
    let snapshots = opened.snapshots();
    let data_dir = opened.settings.data_dir.clone();
    let open = move || {
        Ok::<_, StartError>((lazy_state.take(bootstrap, snapshot)?, CheckpointFile::open(data_dir)))
    };
    let (mut applier, checkpoint_file) = opened.runtime.blocking(open).await?;
    applier.checks.is_strict = config.is_strict;
    if config.verify_replay && is_in_memory {
        applier.checks.expected =
            checkpoint_file.stored.clone().filter(|stored| stored.version <= version);
    }

    let digests = Arc::new(Digests::new(&opened.runtime));
    let environment = opened.settings.runtime.environment.clone();
    let (machine, state) = Machine::new(
        applier,
        checkpoint_file,
        config.key_window,
        environment,
        Arc::clone(&digests),
        Arc::clone(&metrics),
    );
    let recovered = opened.recover(Box::new(machine)).await?;
    let started = recovered.run(state.access(snapshots.clone())).await?;

    let settings = started.settings();
    let node = &started.node.handle;
    let report = &started.report;
    let name = settings.name.clone();
    let requires_tls = settings.network.requires_tls();
    tracing::info!(
        name,
        member = format!("{:x}", node.member),
        cluster = format!("{:x}", node.lineage.cluster),
        data_dir = %settings.data_dir.display(),
        ?report,
        "node opened"
    );

    let calls = MemberCalls {
        digests: Arc::clone(&digests),
        program,
        read_threads: started.node.runtime.read_threads(),
    };
    let running = started.listen(Some(Arc::new(calls))).await?;
    if let Err(error) = running.wait_until_recovered().await {
        return Err(running.abandon(error).await);
    }

    let node = || Arc::clone(&running.handle);
    let runtime = &running.handle.runtime;
    runtime.spawn(node().publish_name(name));
    let health = Arc::clone(&state.snapshot_health);
    runtime.spawn(snapshots::retry_invalid(node(), health, metrics.snapshot_invalid.clone()));

    let alarm = metrics.replicas_diverged.clone();
    let comparer = Arc::new(Comparer { node: node(), digests, version, alarm });
    if config.compare_at_start {
        runtime.spawn(Arc::clone(&comparer).compare_after_start(Arc::clone(&state)));
    }

    let older_members = OlderMembers::spawn(node(), version);
    let waiters = Waiters::spawn(runtime, state.applied.clone());
    Ok(Arc::new(Inner {
        running,
        state,
        version,
        is_in_memory,
        is_stopping: AtomicBool::new(false),
        older_members,
        session: Mutex::new(session),
        waiters,
        metrics,
        comparer,
        snapshots,
        max_command_bytes: config.max_command_bytes,
        requires_tls,
    }))
}

/// Handles the requests of other members to hash the state or to check commands.
struct MemberCalls {
    digests: Arc<Digests>,
    program: Arc<dyn AnyProgram>,
    read_threads: Executor,
}

#[async_trait]
impl ApplicationService for MemberCalls {
    async fn call(&self, _: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        if compare::METHODS.contains(&method) {
            self.digests.call(method, &request)
        } else if method == CHECK_COMMANDS {
            // Decoding runs the user's code, which could delay heartbeats if it ran on this thread.
            let program = Arc::clone(&self.program);
            let check = move || encode_message(&Verdict::new(&*program, &request));
            let verdict = self.read_threads.spawn_blocking(check).await;
            verdict.map_err(|error| PeerError::Failed(error.to_string()))
        } else {
            Err(PeerError::UnknownMethod)
        }
    }
}
