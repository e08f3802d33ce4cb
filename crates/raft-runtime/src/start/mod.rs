//! Starts a node in three steps, between which the application does its part.
//!
//! ```text
//!   Settings::open        identify the data directory, ask the peers, open log and snapshots
//!                           the application opens its state machine
//!   OpenedNode::run       start the replica and dial the peers
//!                           the application builds what serves the calls of other members
//!   StartedNode::listen   open the peer port
//! ```
//!
//! The module [`decision`] decides what the first step does with a given directory and settings.

mod address;
mod checks;
mod decision;
mod force_new_cluster;
mod initial_members;
mod initial_state;
mod join;
mod live_copy;
mod open;
mod port;
mod rejoin;
mod set_aside;
mod sole_voter;
mod state;
mod survey;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use balsa_raft_core::{Index, LogId, NodeId, Random, SnapshotMeta, StopReason};
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::{DriverConfig, RecoveryReport};
use balsa_raft_net::{ApplicationService, HandshakeResponse, Identity, Lineage, PeerService};
use balsa_raft_storage::files::ChecksummedFile;
use balsa_raft_storage::{LogStore, RawStateMachine, SnapshotStore, SpaceNeeds, StorageError};

use crate::damage::{DamageMonitor, FileLister, Part, Repairer, Replacement, Scrub};
use crate::directory::Owner;
use crate::error::{NodeError, StartError};
use crate::health::HealthMonitor;
use crate::identity::{ClusterRecord, record_dismissal};
use crate::membership;
use crate::replica::{
    Admission, Links, MemberRecords, NodeMemberService, NodeObserver, Readiness, Replica,
    ReplicaHandle, evict_silent_read_replicas, track_lag,
};
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::space::{self, Disk, SpaceMonitor, StateMeter};
use crate::telemetry::sample_regularly;
use crate::workers::WorkerSet;
use checks::stop_if_directory_is_lost;
use decision::ForceAction;
pub use initial_state::{Availability, InitialState};
use join::JoinTask;
pub use live_copy::LostTail;
pub(crate) use open::open;
use port::PeerPort;
use sole_voter::SoleVoterCheck;
pub(crate) use survey::{Survey, poll_interval};

/// A node whose log and snapshots are open. Its state is not open yet.
pub struct OpenedNode {
    /// The settings.
    pub settings: Settings,
    /// The node's threads for tasks and for blocking work.
    pub runtime: NodeRuntime,
    /// The ids of the node and its cluster.
    pub owner: Owner,
    /// A random number from which a new data directory derives its storage id.
    pub seed: u64,
    identity: Identity,
    record: ClusterRecord,
    force: ForceAction,
    lost_tail: Option<LostTail>,
    port: PeerPort,
    join_task: Option<JoinTask>,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
    state_meter: StateMeter,
    state_files: FileLister,
    damage: Arc<DamageMonitor>,
    replacement: Option<Replacement>,
}

/// A node whose replica runs, and whose peer port is not open yet.
pub struct StartedNode<R> {
    /// The node.
    pub node: Replica<R>,
    /// What the node found when it started.
    pub report: StartReport,
    settings: Settings,
    port: PeerPort,
    owner: Owner,
    join_task: Option<JoinTask>,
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
    /// The range of entries that the log held, and what recovery did.
    pub found: RecoveryReport,
}

impl StartReport {
    fn new<R: Send + 'static>(
        node: &ReplicaHandle<R>,
        port: &PeerPort,
        applied: Index,
        found: RecoveryReport,
    ) -> StartReport {
        let members = membership::members(&node.status().membership);
        let peer_urls = members.get(&node.member).map(|own| own.peer_urls.join(","));
        let listens_for_peers =
            if node.has_peer_port { port.addresses.join(",") } else { "nowhere".to_owned() };
        StartReport { peer_urls, listens_for_peers, applied, found }
    }
}

impl OpenedNode {
    /// The application, cluster id and epoch of the node's log. If this start forces a new cluster,
    /// this is still the old epoch.
    pub fn lineage(&self) -> Lineage {
        self.identity.lineage
    }

    /// Whether this start forces a new cluster.
    ///
    /// This is the case if [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster)
    /// is set and has not taken effect yet, or if a crash has interrupted an earlier attempt to
    /// force one.
    pub fn will_force_new_cluster(&self) -> bool {
        self.force.takes_effect()
    }

    /// Aborts the start of a read replica whose state differs from the voters' state, and returns
    /// the error to report. At its next start, the replica moves its data aside and joins again.
    pub fn yield_to_voters(&self) -> StartError {
        match record_dismissal(&self.settings.data_dir, &StopReason::Diverged) {
            Ok(()) => StartError::Ended(NodeError::Dismissed(StopReason::Diverged)),
            Err(error) => error.into(),
        }
    }

    /// Reports an error from opening or reading the state. Returns `Ok` if the error is damage that
    /// the node can repair.
    ///
    /// After `Ok`, continue the start with the damaged state, if that state can still apply
    /// entries. If it cannot, continue with an empty state, which must not touch the damaged files
    /// until a snapshot is installed.
    ///
    /// # Errors
    ///
    /// Returns `error` itself if it is not damage, or if there is no other voter to send a
    /// snapshot.
    pub fn tolerate_damage(&self, error: StorageError) -> Result<(), StorageError> {
        let Some(what) = error.damage().filter(|_| self.has_other_voters()) else {
            return Err(error);
        };
        tracing::error!(
            error = what,
            "the state is damaged: starting anyway, to repair it with a snapshot from the leader"
        );
        self.damage.report(Part::State, &what);
        Ok(())
    }

    fn has_other_voters(&self) -> bool {
        let voters = self.log.recovered().log.membership().all_voters();
        !voters.eq([self.owner.node]) && !self.force.takes_effect()
    }

    /// Returns the snapshot store. The reference is weak, so that it does not keep the store open
    /// after the node has ended.
    pub fn snapshots(&self) -> Weak<dyn SnapshotStore> {
        Arc::downgrade(&self.snapshots)
    }

    /// The last log entry that the newest snapshot covers; `None` if there is no snapshot.
    pub fn newest_snapshot(&self) -> Option<LogId> {
        self.snapshots.newest().map(|newest| newest.position)
    }

    /// The log position and the membership with which to create an empty state machine.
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

    /// Sets the function that estimates how much [disk space](crate::space) the state needs.
    ///
    /// It is called for each check of the disk, and may block briefly. The default estimate suits a
    /// state whose snapshots are full copies of its data.
    pub fn measure_state_with(&mut self, measure: impl Fn() -> SpaceNeeds + Send + 'static) {
        self.state_meter = StateMeter::Application(Box::new(measure));
    }

    /// Sets the function that lists the state's files for the scrub, as
    /// [`StateStore::checksummed_files`](balsa_raft_storage::StateStore::checksummed_files) does.
    pub fn scrub_state_with(
        &mut self,
        list: impl Fn() -> Result<Vec<ChecksummedFile>, StorageError> + Send + 'static,
    ) {
        self.state_files = Box::new(list);
    }

    /// Starts the replica with its state machine, and dials the peers.
    ///
    /// `member_names` returns the member names stored in the state, for log messages. It is called
    /// after the state is recovered and before any entry is applied.
    ///
    /// # Errors
    ///
    /// [`StartError::Storage`] or [`StartError::Open`] if the replica cannot start from its data.
    /// [`StartError::NotForced`] if a new cluster was to be forced, but the quorum has come back.
    pub async fn run<R: Send + 'static>(
        self,
        machine: Box<dyn RawStateMachine<Reply = R>>,
        records: Arc<dyn MemberRecords>,
        member_names: &mut (dyn FnMut() -> Result<BTreeMap<NodeId, String>, StorageError> + Send),
    ) -> Result<StartedNode<R>, StartError> {
        let has_other_voters = self.has_other_voters();
        let OpenedNode { settings, runtime, owner, mut identity, mut record, force, port, .. } =
            self;
        let mut stores = Stores { log: self.log, machine, snapshots: self.snapshots };
        let damage = Arc::clone(&self.damage);
        let recover = move || {
            state::recover(&mut stores, &damage, has_other_voters).map(|loss| (stores, loss))
        };
        let (stores, loss) = runtime.blocking(recover).await?;
        let applied = stores.machine.applied().position.index;

        let last = force_new_cluster::last_known(stores.log.recovered(), stores.snapshots.newest());
        let executor = runtime.handle();
        force_new_cluster::begin(&executor, force, &settings, &identity, &last, &mut record)
            .await?;
        identity.lineage = record.lineage(owner.cluster);

        let mut names = match member_names() {
            Err(error) if error.is_damage() => {
                self.damage.report(Part::State, &error.without_advice());
                BTreeMap::new()
            }
            names => names?,
        };
        names.insert(identity.node, settings.name.clone());
        let observer =
            open_observer(&runtime, &settings, identity.node, names, self.state_meter, self.damage)
                .await?;
        let damage = Arc::clone(&observer.damage);
        let snapshots = Arc::clone(&stores.snapshots);
        let base = stores.log.recovered().log.base().index;
        let scrub =
            Scrub::new(&settings, damage, stores.log.reader(), snapshots, self.state_files, base);
        let scrub = Arc::new(Mutex::new(Some(scrub)));
        observer.scrub.get_or_init(|| Arc::downgrade(&scrub));

        let config = DriverConfig { loss, ..driver_config(&settings, &identity, force) };
        let environment = settings.runtime.environment.clone();
        let workers_observer = Arc::clone(&observer);
        let start = move || WorkerSet::start(&config, stores, &environment, workers_observer);
        let (workers, found) = runtime.blocking(start).await?;

        let links = links(&settings, &identity);
        let health =
            HealthMonitor::new(workers.handle(), Arc::clone(&observer), links.clone(), &settings);
        let commit = workers.handle().status().commit;
        let handle = Arc::new(ReplicaHandle {
            workers: workers.handle(),
            runtime: executor,
            timeout: settings.request_timeout,
            election_timeout: settings.raft.election_timeout,
            member: identity.node,
            lineage: identity.lineage,
            lost_tail: self.lost_tail,
            peers: settings.peer_client(),
            has_peer_port: !port.addresses.is_empty(),
            links,
            admission: Admission {
                token: record.token.clone(),
                is_restored: record.is_restored,
                policy: settings.cluster.change_policy,
                records,
                lock: tokio::sync::Mutex::new(()),
            },
            readiness: Readiness::new(commit, settings.runtime.cancel_start.clone()),
            observer,
            health: Arc::new(health),
        });
        let report = StartReport::new(&handle, &port, applied, found);
        let node = Replica { workers, handle, runtime };
        if let Err(error) = dial_peers(&node, &port, identity).await {
            return Err(node.abandon(error).await);
        }

        spawn_identity_checks(&node.handle, &settings, &record, force);
        spawn_monitors(&node, &settings, scrub, self.replacement);
        Ok(StartedNode { node, report, settings, port, owner, join_task: self.join_task, record })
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

    /// Opens the peer port. This is the last step of a start, because incoming calls are checked
    /// against the membership.
    ///
    /// `application` handles the application-specific calls that other members make to this node.
    ///
    /// # Errors
    ///
    /// [`StartError::Listen`] if the port cannot be opened, or [`StartError::Storage`] if the node
    /// has forced a new cluster but cannot record that on disk. The node is then shut down.
    pub async fn listen(
        self,
        application: Option<Arc<dyn ApplicationService>>,
    ) -> Result<Replica<R>, StartError> {
        let StartedNode { node, settings, port, owner, join_task, record, .. } = self;
        let listening = async {
            force_new_cluster::finish(&settings, &record)?;
            let runtime = node.runtime.handle();
            if node.handle.has_peer_port {
                let members = Arc::new(NodeMemberService(Arc::downgrade(&node.handle)));
                port.listen(PeerService::running(node.handle.links.own, members, application))
                    .await?;

                let listed =
                    settings.cluster.initial_members.iter().flat_map(|member| &member.peer_urls);
                let urls = listed.chain(&settings.cluster.join).cloned().collect();
                runtime.spawn(survey::contact_members(Arc::clone(&node.handle), urls));

                let membership = node.handle.workers.status().membership;
                if membership.members.is_empty() && settings.cluster.joins_by_itself() {
                    runtime.spawn(survey::stop_if_cluster_is_lost(
                        Arc::clone(&node.handle),
                        settings.cluster.join.clone(),
                        settings.data_dir.clone(),
                        record.clone(),
                    ));
                }
                if let Some(check) =
                    SoleVoterCheck::new(&settings, &record, &membership, owner.node)
                {
                    runtime.spawn(check.while_running(Arc::clone(&node.handle)));
                }

                let bootstrap = initial_members::Bootstrap::new(&settings, owner)?;
                match join_task {
                    Some(join_task) => runtime.spawn(join_task.finish(Arc::clone(&node.handle))),
                    None => runtime.spawn(
                        bootstrap.watch_for_other_cluster(runtime.clone(), node.workers.handle()),
                    ),
                };
            }
            runtime.spawn(Arc::clone(&node.handle.health).run(Random::new(settings.random()?)));
            Ok(())
        };

        match listening.await {
            Ok(()) => {
                if settings.listens_at_own_urls {
                    let addresses = &settings.cluster.addresses;
                    address::wait_until_address_is_recorded(&node.handle, addresses).await;
                }
                Ok(node)
            }
            Err(error) => Err(node.abandon(error).await),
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

/// Creates the node's observer, and checks the free disk space for the first time.
async fn open_observer(
    runtime: &NodeRuntime,
    settings: &Settings,
    member: NodeId,
    names: BTreeMap<NodeId, String>,
    state_meter: StateMeter,
    damage: Arc<DamageMonitor>,
) -> Result<Arc<NodeObserver>, StartError> {
    let disk = Disk::new(settings.data_dir.clone(), settings.storage.disk_reserve, state_meter);
    let space = runtime.blocking::<_, StartError>(|| Ok(SpaceMonitor::open(disk))).await?;
    Ok(Arc::new(NodeObserver::new(member, names, settings, Arc::new(space), damage)))
}

fn links(settings: &Settings, identity: &Identity) -> Links {
    Links {
        own: HandshakeResponse {
            format_version: settings.allowed_format_version(),
            leader_priority: settings.raft.leader_priority,
            ..identity.handshake()
        },
        known_versions: settings.known_versions.clone(),
        transport: Arc::clone(settings.peer_client().transport()),
    }
}

fn driver_config(settings: &Settings, identity: &Identity, force: ForceAction) -> DriverConfig {
    let mut raft = settings.raft_config(identity.node, identity.incarnation);
    space::fit_log_to_disk(&settings.data_dir, &mut raft.limits);
    DriverConfig {
        storage_id: Some(identity.storage_id),
        limits: settings.raft.driver_limits.clone(),
        force_new_cluster: force.takes_effect(),
        ..DriverConfig::new(raft)
    }
}

/// Connects the workers with the transport, if the node can have peers.
async fn dial_peers<R: Send + 'static>(
    Replica { workers, handle, .. }: &Replica<R>,
    port: &PeerPort,
    identity: Identity,
) -> Result<(), StartError> {
    if handle.has_peer_port {
        port.connect(identity, handle.health.events(workers.events())).await?;
        let transport = Arc::clone(handle.peers.transport());
        workers.connect(Arc::clone(&transport));
        handle.observer.connect(transport, &handle.status().membership);
    }
    Ok(())
}

/// Spawns the tasks that stop a node whose cluster or data directory has been replaced.
fn spawn_identity_checks<R: Send + 'static>(
    handle: &Arc<ReplicaHandle<R>>,
    settings: &Settings,
    record: &ClusterRecord,
    force: ForceAction,
) {
    if force == ForceAction::Ignore {
        let warning = force_new_cluster::ignored_warning(settings, record.epoch);
        let node = Arc::clone(handle);
        handle.runtime.spawn(force_new_cluster::warn_while_waiting(node, warning));
    }
    handle.runtime.spawn(force_new_cluster::stop_if_left_behind(
        Arc::clone(handle),
        handle.observer.later_epoch.subscribe(),
        record.outlived,
        settings.data_dir.clone(),
    ));
    handle.runtime.spawn(stop_if_directory_is_lost(
        Arc::clone(handle),
        handle.observer.other_directory.subscribe(),
        settings.data_dir.clone(),
    ));
}

/// Spawns the tasks that monitor the node's data, disk, metrics and readiness.
///
/// The health monitor is started later, once the peer port is open, because its reports tell the
/// other members that this node is running.
fn spawn_monitors<R: Send + 'static>(
    node: &Replica<R>,
    settings: &Settings,
    scrub: Arc<Mutex<Option<Scrub>>>,
    replacement: Option<Replacement>,
) {
    let handle = &node.handle;
    let ReplicaHandle { workers, runtime, observer, health, .. } = &**handle;
    let repairer = Repairer {
        damage: Arc::clone(&observer.damage),
        space: Arc::clone(&observer.space),
        health: Arc::clone(health),
        workers: workers.clone(),
        runtime: runtime.clone(),
        election_timeout: handle.election_timeout,
        replacement: replacement.map(Arc::new),
    };
    handle.spawn_until_ended(repairer.run());
    runtime.spawn(Scrub::run(scrub, workers.clone(), runtime.clone(), Arc::clone(observer)));
    runtime.spawn(Arc::clone(&observer.space).run(workers.clone(), runtime.clone()));

    health.update();
    if !settings.runtime.environment.is_simulated() {
        // Take the first sample on the calling thread, so that the metrics are also registered with
        // a recorder that is installed only for this thread.
        handle.sample_metrics();
        handle.spawn_until_ended(sample_regularly(Arc::clone(handle)));
    }
    set_aside::report(settings);
    if handle.is_read_replica() {
        runtime.spawn(track_lag(Arc::clone(handle)));
    } else if handle.has_peer_port {
        runtime.spawn(evict_silent_read_replicas(Arc::clone(handle)));
    }
    node.track_readiness();
}
