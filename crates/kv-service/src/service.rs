//! Starts the key-value store on a node whose log and state are open, and stops it.

use std::fmt;
use std::sync::Arc;

use balsa_kv_statemachine::background::AutoCompaction;
use balsa_kv_statemachine::{
    FIRST_FORMAT, FORMAT_VERSION, FinishedCompaction, KvStateMachine, MemberAttributes, Reply,
};
use balsa_raft_runtime::{NodeError, OpenedNode, Replica, StartError, StartReport, StartedNode};
use balsa_raft_storage::StateStore;

use crate::background::corruption::CorruptionChecks;
use crate::background::space::{defragment_when_low_on_disk, keep_limits};
use crate::background::{compact_automatically, publish};
use crate::bump::PendingBump;
use crate::client::{
    AuthConfig, Backend, BackendConfig, Client, ClientLimits, PublishedMembers, RootPassword,
};
use crate::memory::MemoryLimit;
use crate::peer_service::PeerService;
use crate::quota::Quota;
use crate::space::space_needs;

/// The settings of the key-value store.
#[derive(Clone, Debug, Default)]
pub struct KvConfig {
    /// The URLs at which clients reach this node, for the list of members.
    pub client_urls: Vec<String>,
    /// The limits of requests.
    pub limits: ClientLimits,
    /// The maximum size of the state.
    pub quota: Quota,
    /// How much history is kept; `None` for all of it.
    pub auto_compaction: Option<AutoCompaction>,
    /// Passwords and tokens.
    pub auth: AuthConfig,
    /// The initial password of the user `root`. If that user does not exist, the node creates it
    /// and enables authentication.
    pub root_password: Option<RootPassword>,
    /// When the members compare their data.
    pub corruption_checks: CorruptionChecks,
    /// How much memory the process may use.
    pub memory_limit: MemoryLimit,
    /// How much to add to the revision if this start forces a new cluster; 0 for no bump.
    pub revision_bump: u64,
}

/// A running key-value store with its background jobs. Dropping it ends it immediately, as in a
/// crash.
pub struct KvService {
    backend: Backend,
    node: Replica<Reply>,
}

impl fmt::Debug for KvService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvService").field("backend", &self.backend).finish_non_exhaustive()
    }
}

impl KvService {
    /// Starts the store. `machine` must have been opened on `store`.
    ///
    /// On return the node may still be replaying its log; see [`KvService::recovered`].
    ///
    /// # Errors
    ///
    /// If the log is inconsistent with the state, the peer port cannot be bound, the cluster
    /// rejects this node, or a revision bump fails. The [`StartError`] says which, and the node is
    /// shut down.
    pub async fn start(
        mut opened: OpenedNode,
        mut machine: KvStateMachine,
        store: Arc<dyn StateStore>,
        settings: KvConfig,
    ) -> Result<KvService, StartError> {
        let KvConfig {
            client_urls,
            limits,
            quota,
            auto_compaction,
            auth,
            root_password,
            corruption_checks,
            memory_limit,
            revision_bump,
        } = settings;
        opened.settings.known_versions = FIRST_FORMAT..=FORMAT_VERSION;
        let bump = PendingBump::prepare(&opened, revision_bump)?;

        let environment = opened.settings.runtime.environment.clone();
        let start = environment.now();
        machine.set_clock(move || environment.now() - start);

        let name = opened.settings.name.clone();
        let election_timeout = opened.settings.raft.election_timeout;
        let reader = machine.reader();

        opened.measure_state_with({
            let store = Arc::clone(&store);
            let reader = reader.clone();
            move || space_needs(&*store, &reader)
        });

        opened.scrub_state_with({
            let store = Arc::clone(&store);
            move || store.checksummed_files()
        });

        // Keep the wording of this message: it is etcd's, and tools search logs for it.
        reader.observe_compactions(|FinishedCompaction { revision, took }| {
            tracing::info!(?took, "compact-revision" = revision, "finished scheduled compaction");
        });

        let mut revision = 0;
        let mut keys = 0;
        let mut member_names = || {
            let view = reader.view();
            revision = view.revision();
            keys = view.key_count();
            Ok(view
                .member_attributes()?
                .into_iter()
                .map(|(id, member)| (id, member.name))
                .collect())
        };
        let records = Arc::new(PublishedMembers(reader.clone()));
        let started = opened.run(Box::new(machine), records, &mut member_names).await?;
        store.observe_damage(started.node.handle.damage_observer());

        log_start(&started, &client_urls, revision, keys, memory_limit);

        if let Some(bump) = &bump
            && let Err(error) = bump.apply(&started.node.handle, &reader).await
        {
            return Err(started.node.abandon(error).await);
        }

        let has_root_password = root_password.is_some();
        let settings = BackendConfig {
            limits,
            quota,
            auth,
            has_root_password,
            election_timeout,
            memory_limit,
        };
        let (backend, lease_queue) = Backend::new(&started.node, reader.clone(), store, settings);
        let node = started.listen(Some(Arc::new(PeerService::new(&backend)))).await?;

        if let Some(Err(error)) = bump.map(PendingBump::finish) {
            drop(backend);
            return Err(node.abandon(error).await);
        }

        backend.start_tasks(&node, lease_queue);
        corruption_checks.run(&backend.inner);

        let runtime = node.runtime.handle();
        runtime.spawn(publish(backend.clone(), MemberAttributes { name, client_urls }));
        if let Some(password) = root_password {
            runtime.spawn(backend.clone().ensure_root(password));
        }
        if let Some(setting) = auto_compaction {
            runtime.spawn(compact_automatically(backend.clone(), reader, setting));
        }
        runtime.spawn(keep_limits(backend.clone()));
        runtime.spawn(defragment_when_low_on_disk(backend.clone()));
        if !runtime.environment().is_simulated() {
            runtime.spawn(backend.clone().sample_metrics_regularly());
        }

        // Give the embedding program its own accounts, so that its requests cannot delay the
        // background jobs.
        let backend = backend.with_accounts(Arc::new(backend.pools().accounts()), 1);
        Ok(KvService { backend, node })
    }

    /// Waits until the node has replayed its log, and has checked its space usage after the replay.
    /// This needs no quorum.
    ///
    /// # Errors
    ///
    /// Those of [`Replica::wait_until_recovered`]. The node is shut down on error.
    pub async fn recovered(self) -> Result<KvService, StartError> {
        if let Err(error) = self.node.wait_until_recovered().await {
            let _ = self.stop_without_transfer().await;
            return Err(error);
        }
        Ok(self)
    }

    /// A client that may do everything, even while authentication is enabled.
    pub fn client(&self) -> Client {
        self.backend.client()
    }

    /// Waits until the node has ended, for any reason.
    ///
    /// # Errors
    ///
    /// A [`NodeError`] if the node has ended without being stopped, or cannot make its state
    /// durable.
    pub async fn wait(&self) -> Result<(), NodeError> {
        self.node.wait().await
    }

    /// Ends all watches, then stops as [`Replica::stop`] does, and waits for the threads.
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop(self) -> Result<(), NodeError> {
        self.backend.inner.stopping.cancel();
        let outcome = self.node.stop().await;
        self.close().await;
        outcome
    }

    /// Like [`KvService::stop`], but without a leader transfer.
    ///
    /// # Errors
    ///
    /// Those of [`Self::wait`].
    pub async fn stop_without_transfer(self) -> Result<(), NodeError> {
        self.backend.inner.stopping.cancel();
        let outcome = self.node.stop_without_transfer().await;
        self.close().await;
        outcome
    }

    async fn close(self) {
        let KvService { backend, node } = self;
        drop(backend);
        node.close().await;
    }
}

fn log_start(
    started: &StartedNode<Reply>,
    client_urls: &[String],
    revision: i64,
    keys: u64,
    memory_limit: MemoryLimit,
) {
    let settings = started.settings();
    let node = &started.node.handle;
    let StartReport { peer_urls, listens_for_peers, applied, found } = &started.report;

    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        format_version = FORMAT_VERSION,
        max_format_version = settings.allowed_format_version(),
        memory_limit_bytes = memory_limit.bytes(),
        name = settings.name,
        member = format!("{:x}", node.member),
        cluster = format!("{:x}", node.lineage.cluster),
        epoch = %node.lineage.epoch,
        peer_urls,
        %listens_for_peers,
        client_urls = client_urls.join(","),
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

#[cfg(test)]
pub(crate) mod tests {
    use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
    use tempfile::TempDir;

    use super::*;

    /// Starts a cluster of one node, with its state in memory.
    pub(crate) async fn single_node() -> (KvService, TempDir) {
        let directory = tempfile::tempdir().expect("create a temp dir");
        // A busy machine must neither make the leader step down nor make a request time out.
        let timeout = std::time::Duration::from_secs(50);
        let mut settings = balsa_raft_runtime::Settings::new(directory.path());
        settings.raft.election_timeout = timeout;
        settings.request_timeout = timeout;
        let opened = settings.open().await.expect("open the log");

        let store = MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES);
        let store: Arc<dyn StateStore> = Arc::new(store.expect("open the store"));
        let machine = KvStateMachine::open(Arc::clone(&store), opened.bootstrap());
        let machine = machine.expect("open the state machine");

        let limits = ClientLimits { timeout, ..ClientLimits::default() };
        let settings = KvConfig { limits, ..KvConfig::default() };
        let service = KvService::start(opened, machine, store, settings).await;
        (service.expect("start the service"), directory)
    }
}
