//! Starts a [`ReplicatedNode`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::NodeId;
use balsa_raft_machine::{BoxError, Program, Session, StateMachine};
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{ApplicationService, PeerError};
use bytes::Bytes;

use super::compare::{self, Digests};
use super::initial_state::LazyState;
use super::machine::Machine;
use super::telemetry::Metrics;
use super::versions::FIRST_VERSION;
use super::waiters::Waiters;
use super::writes::Writes;
use super::{Inner, ReplicatedNode, checks};
use crate::builder::Builder;
use crate::directory::DataDir;
use crate::error::StartError;
use crate::membership::InitialMember;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::start;

/// Settings for a [`ReplicatedNode`], and starting it.
impl<S: StateMachine> Builder<S> {
    /// The address at which the other members reach this node, such as `10.0.0.1:2380`. The node
    /// listens there, unless [`Builder::listen_peer`] sets another address. With an empty data
    /// directory, and neither [`Builder::join`] nor [`Builder::initial_members`], it bootstraps a
    /// cluster that others can join.
    ///
    /// A node that is the only voter may get an address, or a new one, at any start. With
    /// [`Builder::peer_tls`], all addresses begin with `https://`.
    pub fn address(self, address: impl Display) -> Self {
        self.advertise_peer([address.to_string()])
    }

    /// The size limit of the table in which every node keeps the replies to recent writes, to
    /// recognize retries; 32 MiB by default. A write counts with its key, its replies and 200 bytes.
    /// The limit applies separately to writes with an [idempotency key](Builder::key_window), and to
    /// other writes, which leave the table once they and all earlier ones have finished.
    ///
    /// The limit of the node that receives a write applies, so use the same on all nodes.
    pub fn reply_table_bytes(mut self, bytes: u64) -> Self {
        self.settings.reply_table_bytes = bytes;
        self
    }

    /// For how long an [idempotency key](ReplicatedNode::write_with_key) is remembered at least; 5
    /// minutes by default. It stays longer while the [reply table](Builder::reply_table_bytes) has
    /// room. When the table is full, it drops its largest replies, and at last rejects new keys.
    ///
    /// So the table must hold the keys of one window. By default that is 140,000 keys of 36 bytes,
    /// or 470 a second. Use the same window on all nodes, since the shortest one applies.
    pub fn key_window(mut self, window: Duration) -> Self {
        self.settings.key_window = window;
        self
    }

    /// Keeps the data directory in memory, for tests of a state machine that is in memory too. Such
    /// a member must not be restarted, since its votes are lost; the other members reject it.
    pub fn in_memory(self) -> Self {
        self.data_dir(DataDir::in_memory())
    }

    /// The directory that [`Builder::start_with`] gives to the state machine, for simulations whose
    /// data directory has no real path.
    #[doc(hidden)]
    pub fn state_dir(mut self, path: &Path) -> Self {
        self.settings.state_dir = Some(path.to_owned());
        self
    }

    /// Starts the node; a new cluster begins with the default state. On return the node has
    /// replayed its log. That needs no quorum, so there may be no leader yet; writes and reads wait
    /// for one. See also [`ReplicatedNode::wait_until_ready`].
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

    /// Like [`Builder::start`], with the state machine that `open` returns. `open` may block. It
    /// gets a directory for the machine's files, inside the data directory, which is locked against
    /// other processes by then.
    ///
    /// If this node bootstraps a cluster, that state is the cluster's initial state, and may hold
    /// existing data. It is stored as the first snapshot, which replaces the state of every node that
    /// joins. Several [initial members](Builder::initial_members) must begin with
    /// [equal](StateMachine::prepare_digest) states and the same [version](StateMachine#versions): a
    /// node that finds a difference fails with [`StartError::NotAdmitted`], or ends if it has started
    /// already.
    ///
    /// # Errors
    ///
    /// Those of [`Builder::start`], and [`StartError::StateMachine`] if `open` fails.
    pub async fn start_with(
        self,
        open: impl FnOnce(&Path) -> Result<S, BoxError> + Send + 'static,
    ) -> Result<ReplicatedNode<S>, StartError> {
        let program = Program::new::<S>().map_err(StartError::StateMachine)?;

        let mut settings = self.settings;
        settings.known_versions = FIRST_VERSION..=S::VERSION;
        checks::check_settings(&settings)?;
        complete_own_address(&mut settings);
        settings.listens_at_own_urls = true;
        let metrics = Arc::new(Metrics::register(&settings.name));
        let session = Session::new(settings.random()?, settings.reply_table_bytes);
        let lazy_state = Arc::new(LazyState::new(&settings, program.clone(), Box::new(open)));
        settings.initial_state = Some(Arc::clone(&lazy_state) as _);
        let runtime = NodeRuntime::new(&settings.environment)?;
        let opened = start::open(settings, runtime).await?;

        let bootstrap = opened.bootstrap();
        let snapshot = opened.newest_snapshot();
        let snapshots = opened.snapshots();
        let applier = opened.runtime.blocking(move || lazy_state.take(bootstrap, snapshot)).await?;
        let digests = Arc::new(Digests::new(&opened.runtime));
        let environment = opened.settings.environment.clone();
        let (machine, state) = Machine::new(
            applier,
            opened.settings.key_window,
            environment,
            Arc::clone(&digests),
            Arc::clone(&metrics),
        );
        let started = opened.run(machine, Arc::clone(&state) as _, || Ok(BTreeMap::new())).await?;
        let settings = started.settings();
        let node = &started.node.handle;
        let report = &started.report;
        let name = settings.name.clone();
        let max_command_bytes = settings.max_command_bytes;
        let requires_tls = checks::requires_tls(settings);
        let advertised = settings.advertised.clone();
        tracing::info!(
            name,
            member = format!("{:x}", node.member),
            cluster = format!("{:x}", node.lineage.cluster),
            data_dir = %settings.data_dir.display(),
            ?report,
            "node opened"
        );
        let running = started.listen(Some(Arc::new(MemberCalls(Arc::clone(&digests))))).await?;
        start::wait_until_address_is_recorded(&running.handle, &advertised).await;
        if let Err(error) = running.wait_until_recovered().await {
            // The threads have the files open until they end.
            let _ = running.stop_without_transfer().await;
            running.close().await;
            return Err(error);
        }

        running.handle.runtime.spawn(Arc::clone(&running.handle).publish_name(name));
        let writes = Writes::new(session);
        let waiters = Waiters::spawn(&running.handle.runtime, state.applied.clone());
        Ok(ReplicatedNode(Arc::new(Inner {
            running,
            state,
            program,
            writes,
            waiters,
            metrics,
            digests,
            snapshots,
            max_command_bytes,
            requires_tls,
        })))
    }
}

/// A node's address and a list of members with only that node say the same.
fn complete_own_address(settings: &mut Settings) {
    match &settings.initial_members[..] {
        [] if !settings.advertised.is_empty() => {
            let name = settings.name.clone();
            let peer_urls = settings.advertised.clone();
            settings.initial_members.push(InitialMember { name, peer_urls });
        }
        [own] if settings.advertised.is_empty() && own.name == settings.name => {
            settings.advertised = own.peer_urls.clone();
        }
        _ => {}
    }
}

/// Serves the calls of other members.
struct MemberCalls(Arc<Digests>);

#[async_trait]
impl ApplicationService for MemberCalls {
    async fn call(&self, _: NodeId, method: &str, request: Bytes) -> Result<Bytes, PeerError> {
        if !compare::METHODS.contains(&method) {
            return Err(PeerError::UnknownMethod);
        }
        self.0.call(method, &request)
    }
}
