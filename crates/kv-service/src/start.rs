//! The start of the key-value store, from its settings to a running node. [`KvService::start`] lists
//! the steps in their order.

use std::sync::Arc;

use balsa_kv_statemachine::{
    FIRST_FORMAT, FORMAT_VERSION, FinishedCompaction, KvReader, KvStateMachine, MemberAttributes,
    Reply,
};
use balsa_memory_budget::ClientIdentity;
use balsa_panics::lock;
use balsa_raft_runtime::directory::{DataDir, Owner};
use balsa_raft_runtime::telemetry::MemberSpan;
use balsa_raft_runtime::{OpenedNode, Settings, StartError, StartReport, StartedNode, StateAccess};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::{RawStateMachine, StateStore, StorageError};

use crate::backend::{Backend, BackendConfig, Inner, PublishedMembers};
use crate::background::corruption::{InconsistencyError, find_inconsistency};
use crate::background::{compact_automatically, publish};
use crate::bump::PendingBump;
use crate::peer_service::PeerService;
use crate::service::{KvConfig, KvService};
use crate::space::jobs::{keep_limits, reclaim_space};
use crate::space::space_needs;

/// Opens the store that holds a node's state.
pub trait StateFactory: Send + Sync + 'static {
    /// Opens or creates the state of `owner`, with the keyspaces [`KvStateMachine::KEYSPACES`]. A new
    /// store derives its id from the random `seed`. This may block.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the state is damaged, and any other error of the store.
    fn open(
        &self,
        data_dir: &DataDir,
        owner: &Owner,
        seed: u64,
        condition: StateCondition,
    ) -> Result<Arc<dyn StateStore>, StorageError>;
}

/// What a node expects of the state that it opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateCondition {
    /// The state is new, or is as the last run has left it.
    Intact,
    /// The state is too damaged to open. The store must be empty, and must leave the damaged files
    /// alone until a snapshot is installed.
    Damaged,
}

/// Keeps the state in memory, so that each start rebuilds it from the snapshot and the log.
#[derive(Clone, Copy, Debug)]
pub struct StateInMemory;

impl StateFactory for StateInMemory {
    fn open(
        &self,
        _: &DataDir,
        _: &Owner,
        _: u64,
        _: StateCondition,
    ) -> Result<Arc<dyn StateStore>, StorageError> {
        Ok(Arc::new(MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES)?))
    }
}

/// When [`KvService::start`] returns. Neither point needs a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartUntil {
    /// The node listens for its peers, and may still be replaying its log.
    Listening,
    /// The node has replayed its log, and has checked its disk space after the replay.
    Replayed,
}

/// Why the key-value store failed to start.
#[derive(Debug, thiserror::Error)]
pub enum KvStartError {
    /// A setting, the data directory, the peer port or the cluster prevents the start.
    #[error(transparent)]
    Replica(#[from] StartError),
    /// The initial corruption check failed.
    #[error(transparent)]
    Inconsistent(#[from] InconsistencyError),
}

impl KvService {
    /// Starts a node of the key-value store.
    ///
    /// # Errors
    ///
    /// A [`KvStartError`] says which step has failed. The node is then shut down.
    pub async fn start(
        settings: Settings,
        factory: impl StateFactory,
        config: KvConfig,
        until: StartUntil,
    ) -> Result<KvService, KvStartError> {
        let member = MemberSpan::new(&settings.name);
        member.run(Box::pin(KvService::take_steps(settings, factory, config, until))).await
    }

    async fn take_steps(
        mut settings: Settings,
        factory: impl StateFactory,
        config: KvConfig,
        until: StartUntil,
    ) -> Result<KvService, KvStartError> {
        // Identify the data directory, ask the peers, and open the log and the snapshots.
        settings.known_versions = FIRST_FORMAT..=FORMAT_VERSION;
        let mut opened = settings.open().await?;

        // Open the state, and make it fit the log.
        let (store, machine) = open_state(&mut opened, Arc::new(factory)).await?;
        let reader = machine.reader();
        // An incomplete state is about to be replaced by a snapshot, so it is not compared.
        if config.corruption_checks.at_start && !machine.install_unfinished() {
            compare_with_peers(&mut opened, &reader).await?;
        }
        let bump = PendingBump::prepare(&opened, config.revision_bump)?;
        let recovered = opened.recover(Box::new(machine)).await?;

        // Run Raft. The node dials its peers, but accepts no calls yet.
        let (revision, keys) = (reader.view().revision(), reader.view().key_count());
        let started = recovered.run(state_access(&store, &reader, &config)).await?;
        store.observe_damage(started.node.handle.damage_observer());
        log_start(&started, &config, revision, keys);
        if let Some(bump) = &bump
            && let Err(error) = bump.apply(&started.node.handle, &reader).await
        {
            return Err(started.node.abandon(error).await.into());
        }

        // Accept the calls of peers.
        let name = started.settings().name.clone();
        let backend_config = backend_config(started.settings(), &config);
        let (backend, lease_queue) =
            Backend::new(&started.node, reader.clone(), store, backend_config);
        started.node.runtime.at_end(close_state(Arc::clone(&backend.inner)));
        let node = started.listen(Some(Arc::new(PeerService::new(&backend)))).await?;
        if let Some(Err(error)) = bump.map(PendingBump::finish) {
            drop(backend);
            return Err(node.abandon(error).await.into());
        }

        // Run the background jobs. The embedding program gets its own accounts, so that its
        // requests cannot delay them.
        backend.start_tasks(&node, lease_queue);
        spawn_jobs(&backend, reader, name, config);
        let accounts = backend.pools().accounts_of(&ClientIdentity::Embedded);
        let backend = backend.with_accounts(Arc::new(accounts), 1);
        let service = KvService { backend, node };

        if until == StartUntil::Replayed
            && let Err(error) = service.node.wait_until_recovered().await
        {
            let _ = service.stop_without_transfer().await;
            return Err(error.into());
        }
        Ok(service)
    }
}

/// Opens the store and its state machine. If the state is damaged and the node can repair it, the
/// result is an empty state.
///
/// `opened` is borrowed mutably because it is not `Sync`, and the future must be `Send`.
async fn open_state(
    opened: &mut OpenedNode,
    factory: Arc<dyn StateFactory>,
) -> Result<(Arc<dyn StateStore>, KvStateMachine), StartError> {
    let [open, open_damaged] = [StateCondition::Intact, StateCondition::Damaged].map(|condition| {
        let factory = Arc::clone(&factory);
        let data_dir = opened.settings.data_dir.clone();
        let owner = opened.owner.clone();
        let seed = opened.seed;
        let bootstrap = opened.bootstrap();
        move || {
            let store = factory.open(&data_dir, &owner, seed, condition)?;
            let machine = KvStateMachine::open(Arc::clone(&store), bootstrap)?;
            Ok::<_, StorageError>((store, machine))
        }
    });
    let (store, mut machine) = match opened.runtime.blocking(open).await {
        Err(StartError::Storage(error)) => {
            opened.tolerate_damage(error)?;
            opened.runtime.blocking(open_damaged).await?
        }
        result => result?,
    };

    let environment = opened.settings.runtime.environment.clone();
    let start = environment.now();
    machine.set_clock(move || environment.now() - start);
    // Keep the wording of this message: it is etcd's, and tools search logs for it.
    machine.reader().observe_compactions(|FinishedCompaction { revision, took }| {
        tracing::info!(?took, "compact-revision" = revision, "finished scheduled compaction");
    });
    Ok((store, machine))
}

/// The initial corruption check.
async fn compare_with_peers(
    opened: &mut OpenedNode,
    reader: &KvReader,
) -> Result<(), KvStartError> {
    match find_inconsistency(opened, reader.view()).await {
        Ok(None) => Ok(()),
        Ok(Some(_)) if opened.settings.cluster.read_replica => Err(opened.yield_to_voters().into()),
        Ok(Some(inconsistent)) => Err(inconsistent.into()),
        Err(StartError::Storage(error)) => {
            Ok(opened.tolerate_damage(error).map_err(StartError::from)?)
        }
        Err(error) => Err(error.into()),
    }
}

fn state_access(store: &Arc<dyn StateStore>, reader: &KvReader, config: &KvConfig) -> StateAccess {
    // Clients that outlive the node keep the disk monitor, which must not keep the store open.
    let measured = Arc::downgrade(store);
    let scrubbed = Arc::clone(store);
    let reader = reader.clone();
    StateAccess {
        records: Arc::new(PublishedMembers {
            reader: reader.clone(),
            has_root_password: config.root_password.is_some(),
        }),
        space_needs: Some(Box::new(move || {
            measured.upgrade().map(|store| space_needs(&*store, &reader)).unwrap_or_default()
        })),
        files: Box::new(move || scrubbed.checksummed_files()),
    }
}

/// Takes the store away from the clients that outlive their node, so that another node can open it.
async fn close_state(node: Arc<Inner>) {
    node.reader.close();
    let empty = MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES);
    *lock(&node.store) = Arc::new(empty.expect("a new store in memory opens"));
}

fn backend_config(settings: &Settings, config: &KvConfig) -> BackendConfig {
    BackendConfig {
        limits: config.limits.clone(),
        quota: config.quota,
        auth: config.auth,
        has_root_password: config.root_password.is_some(),
        election_timeout: settings.raft.election_timeout,
        memory_limit: config.memory_limit,
    }
}

fn spawn_jobs(backend: &Backend, reader: KvReader, name: String, config: KvConfig) {
    let KvConfig { client_urls, auto_compaction, root_password, corruption_checks, .. } = config;
    corruption_checks.run(&backend.inner);

    let runtime = &backend.inner.runtime;
    let publication = publish(backend.clone(), MemberAttributes { name, client_urls });
    let executor = runtime.clone();
    let start_publishing = move || drop(executor.spawn(publication));
    match root_password {
        Some(password) => {
            runtime.spawn(backend.clone().apply_root_password(password, start_publishing));
        }
        None => start_publishing(),
    }
    if let Some(setting) = auto_compaction {
        runtime.spawn(compact_automatically(backend.clone(), reader, setting));
    }
    runtime.spawn(keep_limits(backend.clone()));
    runtime.spawn(reclaim_space(backend.clone()));
    if !runtime.environment().is_simulated() {
        runtime.spawn(backend.clone().sample_metrics_regularly());
    }
}

fn log_start(started: &StartedNode<Reply>, config: &KvConfig, revision: i64, keys: u64) {
    let settings = started.settings();
    let node = &started.node.handle;
    let StartReport { peer_urls, listens_for_peers, applied, found } = &started.report;

    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        format_version = FORMAT_VERSION,
        max_format_version = settings.allowed_format_version(),
        memory_limit_bytes = config.memory_limit.bytes(),
        name = settings.name,
        member = format!("{:x}", node.member),
        cluster = format!("{:x}", node.lineage.cluster),
        epoch = %node.lineage.epoch,
        peer_urls,
        %listens_for_peers,
        client_urls = config.client_urls.join(","),
        data_dir = %settings.data_dir.display(),
        log_first = found.base.index.0 + 1,
        log_last = found.last.index.0,
        log_last_term = found.last.term.0,
        term = found.term.0,
        applied = applied.0,
        revision,
        keys,
        cut_off_bytes = found.cut_off_bytes,
        finished_install = found.finished_install,
        "node opened"
    );
}
