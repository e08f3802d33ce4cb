//! Starts a node in three steps, between which the application does its part.
//!
//! ```text
//!   Builder::open         identify the data directory, ask the peers, open log and snapshots
//!                           the application opens its state machine
//!   OpenedNode::run       start the replica and dial the peers
//!                           the application builds what serves the calls of other members
//!   StartedNode::listen   open the peer port
//! ```

mod address;
mod checks;
mod force_new_cluster;
mod initial_members;
mod initial_state;
mod join;
mod live_copy;
mod port;
mod sole_voter;
mod survey;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};

use balsa_raft_core::{Incarnation, Index, NodeId, Position, SnapshotMeta};
use balsa_raft_driver::recovery::{Stores, install_newest_snapshot};
use balsa_raft_driver::{DriverConfig, RecoveryReport};
use balsa_raft_net::{ApplicationService, Identity, Lineage, Peer, PeerService, Welcome};
use balsa_raft_storage::{LogStore, RawStateMachine, SnapshotStore, SpaceNeeds, StorageError};

use crate::directory::{Origin, Owner};
use crate::environment::Executor;
use crate::error::StartError;
use crate::identity::{self, ClusterRecord};
use crate::membership::{self, InitialMember, peers, peers_of};
use crate::replica::{
    MemberRecords, NodeMemberService, NodeObserver, Readiness, Replica, ReplicaHandle,
};
use crate::runtime::NodeRuntime;
use crate::settings::{DEFAULT_PEER_URL, Settings, StartMode};
use crate::space::{self, Disk, SpaceMonitor, StateMeter};
use crate::workers::WorkerSet;
pub(crate) use address::wait_until_address_is_recorded;
use checks::{check_directory, check_not_dismissed, dismiss, stop_if_directory_is_lost};
pub use initial_state::InitialState;
use initial_state::PreparedState;
use join::{Admission, JoinTask};
use port::PeerPort;
use sole_voter::SoleVoterCheck;

/// A node whose log and snapshots are open. Its state is not open yet.
pub struct OpenedNode {
    /// The settings.
    pub settings: Settings,
    /// The node's threads for tasks and for blocking work.
    pub runtime: NodeRuntime,
    /// The ids of the node and its cluster.
    pub owner: Owner,
    /// A random number from which a new directory derives its id.
    pub seed: u64,
    /// This node's name and URLs in the list of initial members.
    own: InitialMember,
    identity: Identity,
    record: ClusterRecord,
    port: PeerPort,
    applicant: Option<JoinTask>,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
    state_meter: StateMeter,
}

/// A node whose replica runs, and whose peer port is not open yet.
pub struct StartedNode<R> {
    /// The node.
    pub node: Replica<R>,
    /// What the node found when it started.
    pub report: StartReport,
    settings: Settings,
    port: PeerPort,
    own: InitialMember,
    owner: Owner,
    applicant: Option<JoinTask>,
    record: ClusterRecord,
}

/// What a node found when it started, for the application's log.
#[derive(Debug)]
pub struct StartReport {
    /// The peer URLs of this node, separated by commas; `None` until it has a membership.
    pub peer_urls: Option<String>,
    /// The addresses of the peer port, separated by commas.
    pub listens_for_peers: String,
    /// The last entry that the state machine had applied.
    pub applied: Index,
    /// The extent of the log, and what recovery did.
    pub found: RecoveryReport,
}

/// Identifies the data directory, checks this node with its peers, and opens the log and snapshots.
pub(crate) async fn open(
    mut settings: Settings,
    mut runtime: NodeRuntime,
) -> Result<OpenedNode, StartError> {
    space::free_space_for_start(&settings.data_dir, settings.disk_reserve);
    settings.data_dir.sync_notes()?;
    if let Some(state) = &settings.initial_state {
        let data_dir = settings.data_dir.clone();
        // Without its backup, an unfinished restore stays, and fails the start.
        let origins = [Origin::StateMachine, state.origin()];
        let discard =
            move || origins.into_iter().try_for_each(|it| data_dir.discard_initial_state(it));
        runtime.blocking(discard).await?;
    }

    loop {
        (settings, runtime) = match Box::pin(try_open(settings, runtime)).await? {
            ControlFlow::Break(opened) => return Ok(opened),
            ControlFlow::Continue(again) => again,
        };
    }
}

/// Returns its arguments if it has cleared an abandoned directory.
async fn try_open(
    mut settings: Settings,
    runtime: NodeRuntime,
) -> Result<ControlFlow<OpenedNode, (Settings, NodeRuntime)>, StartError> {
    settings.prepare_joining()?;
    settings.check_initial_members()?;
    let has_own_urls = !settings.initial_members.is_empty();
    settings.initial_members = settings.all_initial_members();
    let mut own = settings.own_initial_member()?;
    if has_own_urls && settings.listens_at_own_urls {
        settings.listen_by_default(&own.peer_urls)?;
    }

    // The incarnation identifies this run of the process.
    let incarnation = Incarnation(settings.random()?);
    let seed = settings.random()?;
    let is_new = settings.needs_initial_members()?;
    let (mut owner, record, others) =
        find_owner(&runtime.handle(), &settings, &own, is_new).await?;
    let initial_state = if is_new {
        PreparedState::new(&runtime, &settings, &mut owner, &record).await?
    } else {
        if settings.initial_state.as_ref().is_some_and(|state| state.origin() == Origin::Backup) {
            tracing::warn!("ignoring the backup: this node already has data");
        }
        None
    };
    let lineage = record.lineage(owner.cluster);
    let mut identity = Identity { lineage, node: owner.node, incarnation, storage_id: 0 };

    // Fail on an address that is in use before the directory is created.
    PeerPort::bind(&runtime.handle(), &settings).await?.close().await?;
    if is_new {
        let handle = runtime.handle();
        let (bootstrap_check, peer_check) = tokio::join!(
            initial_members::check_bootstrap(&handle, &settings, &own, &owner),
            initial_members::check_unknown_to_peers(&runtime, &settings, &identity, others)
        );
        bootstrap_check.and(peer_check)?;
    }

    if let Some(state) = initial_state {
        let owner = owner.clone();
        let record = record.clone();
        runtime.blocking(move || state.write(&owner, &record, seed)).await?;
    } else if is_new {
        identity::begin_member(&settings.data_dir, &record)?;
    }
    let (log, storage_id) = {
        let data_dir = settings.data_dir.clone();
        let store = settings.log_store.clone();
        let snapshots = settings.snapshot_store.clone();
        let owner = owner.clone();
        let open = move || live_copy::open_log(&data_dir, store, snapshots, &owner, seed);
        runtime.blocking(open).await?
    };
    identity::forget_newcomer_id(&settings.data_dir)?;

    let recovered = &log.recovered().clone();
    let is_unused = recovered.log.last().index == Index::ZERO;
    let first_membership = recovered.log.membership();
    // A member that restarts without its settings must still be reachable.
    if !settings.forces_new_cluster
        && let Some(recorded) = membership::members(first_membership).remove(&owner.node)
        && (first_membership.members.len() > 1
            || settings.listens_at_own_urls && recorded.peer_urls != [DEFAULT_PEER_URL])
    {
        settings.listen_by_default(&recorded.peer_urls)?;
    }
    if is_unused
        && !settings.stores_initial_member_names
        && first_membership.members.contains_key(&owner.node)
    {
        // Discovery runs only for an empty directory, but its result is needed until the cluster
        // forms.
        let named = |(id, InitialMember { peer_urls, .. }): (NodeId, InitialMember)| {
            let name = if id == owner.node { own.name.clone() } else { peer_urls.join(",") };
            InitialMember { name, peer_urls }
        };
        settings.initial_members =
            membership::members(first_membership).into_iter().map(named).collect();
        own = settings.own_initial_member()?;
    }

    identity.storage_id = storage_id;
    let will_force = record.will_force(&settings);
    if !is_new {
        check_directory(&runtime.handle(), &settings, identity, &record, recovered).await?;
        // Before this node writes anything that the former application could not read.
        if settings.former_application.is_some() {
            record.save(&settings.data_dir)?;
        }
    }

    let port = PeerPort::bind(&runtime.handle(), &settings).await?;
    let applies = !settings.join_urls().is_empty()
        || !settings.relocated.is_empty()
        || address::must_move(&settings, first_membership, owner.node, will_force)?;
    let mut applicant =
        applies.then(|| JoinTask::new(&settings, &identity, &record, &recovered.log));
    let starts_over = match &mut applicant {
        // There is nobody to ask. The node changes its address once it leads.
        Some(_) if will_force => false,
        Some(applicant) => match applicant.admit(&runtime.handle(), &settings).await? {
            Admission::Granted => false,
            Admission::Dismissed(reason) if !is_unused => return Err(dismiss(&settings, reason)),
            Admission::Dismissed(_) | Admission::StartOver => true,
        },
        None if is_new || !is_unused => false,
        None => initial_members::is_dir_abandoned(&runtime, &settings, &own, &identity).await,
    };

    if starts_over {
        // The directory has no entries, and belongs to a removed member or to a cluster that never
        // formed. Clear it, and start over as a new member.
        drop(log);
        port.close().await?;
        settings.data_dir.clear()?;
        return Ok(ControlFlow::Continue((settings, runtime)));
    }
    if is_unused {
        check_not_dismissed(&settings)?;
    }

    let snapshots = match settings.snapshot_store.take() {
        Some(snapshots) => snapshots,
        None => {
            let data_dir = settings.data_dir.clone();
            let reserve = settings.disk_reserve;
            runtime.blocking(move || data_dir.open_snapshots(reserve)).await?
        }
    };
    Ok(ControlFlow::Break(OpenedNode {
        settings,
        runtime,
        owner,
        seed,
        own,
        identity,
        record,
        port,
        applicant,
        log,
        state_meter: StateMeter::Snapshots { store: Arc::clone(&snapshots), measured: None },
        snapshots,
    }))
}

impl OpenedNode {
    /// The history that the node's log belongs to, before any force.
    pub fn lineage(&self) -> Lineage {
        self.identity.lineage
    }

    /// Whether this start forces a new cluster: [`Builder::force_new_cluster`](crate::Builder::force_new_cluster)
    /// is set and has not taken effect yet, or a crash has interrupted it.
    pub fn will_force_new_cluster(&self) -> bool {
        self.record.will_force(&self.settings)
    }

    /// The snapshots. The reference is weak, so that a node that has ended releases them.
    pub(crate) fn snapshots(&self) -> Weak<dyn SnapshotStore> {
        Arc::downgrade(&self.snapshots)
    }

    /// Where the newest snapshot ends.
    pub(crate) fn newest_snapshot(&self) -> Option<Position> {
        self.snapshots.newest().map(|newest| newest.position)
    }

    /// The initial position and membership of a new state.
    pub fn bootstrap(&self) -> SnapshotMeta {
        // If the log still begins at index 0, it has the membership that the node began with. That
        // membership is empty for a node that joined a cluster.
        let recovered = &self.log.recovered().log;
        let bootstrap = match recovered.base().index {
            Index::ZERO => recovered.meta_at(Index::ZERO),
            _ => None,
        };
        bootstrap.unwrap_or_else(|| self.owner.bootstrap.clone())
    }

    /// Sets the function that tells how much [disk space](crate::space) the state needs. It is
    /// called for each check of the disk, and may block briefly. The default suits a state whose
    /// snapshots are copies.
    pub fn measure_state_with(&mut self, measure: impl Fn() -> SpaceNeeds + Send + 'static) {
        self.state_meter = StateMeter::Application(Box::new(measure));
    }

    /// Starts the replica with its state machine, and dials the peers.
    ///
    /// `member_names` returns the member names stored in the state, for log messages. It is called
    /// after the state is recovered and before any entry is applied.
    ///
    /// # Errors
    ///
    /// [`StartError::Storage`] or [`StartError::Open`] if the replica cannot start from its data,
    /// and [`StartError::NotForced`] if a force is rejected.
    pub async fn run<S: RawStateMachine>(
        self,
        machine: S,
        records: Arc<dyn MemberRecords>,
        member_names: impl FnOnce() -> Result<BTreeMap<NodeId, String>, StorageError>,
    ) -> Result<StartedNode<S::Reply>, StartError> {
        let OpenedNode { settings, runtime, owner, own, mut identity, mut record, port, .. } = self;
        let mut stores = Stores { log: self.log, machine, snapshots: self.snapshots };
        let install =
            move || install_newest_snapshot(&mut stores).map(|installed| (stores, installed));
        let (stores, installed) = runtime.blocking(install).await?;
        if let Some(SnapshotMeta { position, .. }) = installed {
            tracing::info!(%position, "the state was read from the newest snapshot");
        }

        let last = members_found(&stores);
        force_new_cluster::begin(&runtime.handle(), &settings, &identity, &last, &mut record)
            .await?;
        identity.lineage = record.lineage(owner.cluster);

        let mut config = driver_config(&settings, &identity);
        config.force_new_cluster = record.will_force(&settings);
        space::fit_log_to_disk(&settings.data_dir, &mut config.raft.limits);

        let applied = stores.machine.applied().position.index;
        let mut names = member_names()?;
        names.insert(identity.node, settings.name.clone());
        let disk = Disk::new(settings.data_dir.clone(), settings.disk_reserve, self.state_meter);
        let space =
            Arc::new(runtime.blocking::<_, StartError>(|| Ok(SpaceMonitor::open(disk))).await?);
        let observer = Arc::new(NodeObserver::new(names, &settings, Arc::clone(&space)));

        let threads = settings.threads.clone();
        let replica_observer = Arc::clone(&observer);
        let environment = settings.environment.clone();
        let start =
            move || WorkerSet::start(&config, stores, &threads, &environment, replica_observer);
        let (replica, found) = runtime.blocking(start).await?;
        let readiness =
            Readiness::new(replica.handle().status().commit, settings.cancelled.clone());

        let membership = replica.handle().status().membership;
        let members = membership::members(&membership);
        let peer_urls = members.get(&identity.node).map(|own| own.peer_urls.join(","));
        let has_peer_port = !port.addresses.is_empty();
        let listens_for_peers =
            if has_peer_port { port.addresses.join(",") } else { "nowhere".to_owned() };
        let report = StartReport { peer_urls, listens_for_peers, applied, found };

        if has_peer_port && let Err(error) = port.connect(identity, replica.events()).await {
            // The threads have the files open until they end.
            let _ = replica.stop().await;
            drop(replica);
            runtime.end().await;
            return Err(error);
        }

        let handle = Arc::new(ReplicaHandle {
            workers: replica.handle(),
            runtime: runtime.handle(),
            timeout: settings.request_timeout,
            member: identity.node,
            welcome: Welcome {
                format_version: settings.allowed_format_version(),
                leader_priority: settings.leader_priority,
                ..identity.welcome()
            },
            known_versions: settings.known_versions.clone(),
            lineage: identity.lineage,
            token: record.token.clone(),
            policy: settings.policy,
            change_lock: tokio::sync::Mutex::new(()),
            peers: settings.peer_client(),
            has_peer_port,
            records,
            readiness,
            space,
            election_timeout: settings.election_timeout,
        });
        if has_peer_port {
            let transport = Arc::clone(handle.peers.transport());
            replica.connect(Arc::clone(&transport));
            observer.connect(transport, &replica.handle().status().membership);
        }

        if let Some(warning) = record.ignored_force(&settings) {
            let node = Arc::clone(&handle);
            handle.runtime.spawn(force_new_cluster::warn_while_waiting(node, warning));
        }
        handle.runtime.spawn(force_new_cluster::stop_if_left_behind(
            Arc::clone(&handle),
            observer.later_epoch.subscribe(),
            record.outlived,
            settings.data_dir.clone(),
        ));
        handle.runtime.spawn(stop_if_directory_is_lost(
            Arc::clone(&handle),
            observer.other_directory.subscribe(),
            settings.data_dir.clone(),
        ));
        handle.runtime.spawn(Arc::clone(&handle).monitor_space());

        let node = Replica { workers: replica, handle, observer, runtime };
        node.track_readiness();
        Ok(StartedNode {
            node,
            report,
            settings,
            port,
            own,
            owner,
            applicant: self.applicant,
            record,
        })
    }
}

impl fmt::Debug for OpenedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedNode").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl<R: Send + 'static> StartedNode<R> {
    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Opens the peer port. This comes last, since incoming calls are checked against the
    /// membership. `application` serves the application calls of other members.
    ///
    /// # Errors
    ///
    /// [`StartError::Listen`], or [`StartError::Storage`] if a force cannot be recorded. The node
    /// is then shut down.
    pub async fn listen(
        self,
        application: Option<Arc<dyn ApplicationService>>,
    ) -> Result<Replica<R>, StartError> {
        let StartedNode { node, settings, port, own, owner, applicant, record, .. } = self;
        let listening = async {
            force_new_cluster::finish(&settings, &record)?;
            if node.handle.has_peer_port {
                let members = Arc::new(NodeMemberService(Arc::downgrade(&node.handle)));
                port.listen(PeerService::running(node.handle.welcome, members, application))
                    .await?;

                let runtime = node.runtime.handle();
                runtime.spawn(Arc::clone(&node.handle).follow_leader_priorities());
                let membership = node.handle.workers.status().membership;
                if let Some(check) =
                    SoleVoterCheck::new(&settings, &record, &membership, owner.node)
                {
                    runtime.spawn(check.while_running(Arc::clone(&node.handle)));
                }

                let bootstrap = initial_members::Bootstrap::new(&settings, own, owner);
                match applicant {
                    Some(applicant) => runtime.spawn(applicant.finish(Arc::clone(&node.handle))),
                    None => runtime.spawn(
                        bootstrap.watch_for_other_cluster(runtime.clone(), node.workers.handle()),
                    ),
                };
            }
            Ok(())
        };

        match listening.await {
            Ok(()) => Ok(node),
            Err(error) => {
                // The threads have the files open until they end.
                let _ = node.stop_without_transfer().await;
                node.close().await;
                Err(error)
            }
        }
    }
}

impl<R> fmt::Debug for StartedNode<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartedNode")
            .field("node", &self.node)
            .field("report", &self.report)
            .finish_non_exhaustive()
    }
}

/// What the data directory belongs to, or will belong to. Also returns the members that may know a
/// new directory's member id from an earlier one.
async fn find_owner(
    runtime: &Executor,
    settings: &Settings,
    own: &InitialMember,
    is_new: bool,
) -> Result<(Owner, ClusterRecord, Vec<Peer>), StartError> {
    if !is_new {
        return Ok((identify_owner(settings)?, ClusterRecord::load(settings)?, Vec::new()));
    }

    match settings.start_mode {
        StartMode::Join { .. } => {
            let (owner, record) = join::find_owner(runtime, settings).await?;
            Ok((owner, record, Vec::new()))
        }
        _ if !settings.relocated.is_empty() => Err(StartError::Config(format!(
            "{} needs a member's data, but {} is empty",
            settings.names.relocate,
            settings.data_dir.display()
        ))),
        StartMode::Existing => {
            let (owner, cluster) = initial_members::wait_for_own_id(runtime, settings, own).await?;
            Ok((owner, ClusterRecord::joining(&cluster), peers_of(&cluster.members)))
        }
        StartMode::Bootstrap => {
            let owner = settings.bootstrap_owner()?;
            let others = peers(&owner.bootstrap.membership);
            Ok((owner, ClusterRecord::new(settings), others))
        }
    }
}

/// The node and cluster that own the data directory.
fn identify_owner(settings: &Settings) -> Result<Owner, StartError> {
    let initial = settings.bootstrap_owner()?;
    Ok(match settings.data_dir.identify()? {
        Some(found) => Owner { node: found.node, cluster: found.cluster, ..initial },
        None => initial,
    })
}

/// This node's last position and membership: the log's, or the state's if a crash interrupted a
/// snapshot installation, since the state will then replace the log.
fn members_found<S: RawStateMachine>(stores: &Stores<S>) -> SnapshotMeta {
    if stores.machine.install_unfinished() {
        return stores.machine.applied();
    }
    let log = &stores.log.recovered().log;
    SnapshotMeta { position: log.last(), membership: log.membership().clone() }
}

fn driver_config(settings: &Settings, identity: &Identity) -> DriverConfig {
    let raft = settings.raft_config(identity.node, identity.incarnation);
    let limits = settings.driver_limits.clone();
    DriverConfig { storage_id: Some(identity.storage_id), limits, ..DriverConfig::new(raft) }
}
