//! The third step of a start: starts the workers and the monitors, and dials the peers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use balsa_raft_core::{Index, NodeId};
use balsa_raft_driver::recovery::{Loss, Stores};
use balsa_raft_driver::{DriverConfig, RecoveryReport};
use balsa_raft_net::{HandshakeResponse, Identity};
use balsa_raft_storage::{RawStateMachine, SpaceNeeds};

use super::checks::stop_if_directory_is_lost;
use super::decision::ForceAction;
use super::join::JoinTask;
use super::port::PeerPort;
use super::{LostTail, StartedNode, force_new_cluster};
use crate::damage::{DamageMonitor, FileLister, Part, Repairer, Replacement, Scrub};
use crate::directory::Owner;
use crate::error::StartError;
use crate::health::HealthMonitor;
use crate::identity::ClusterRecord;
use crate::replica::{
    Admission, Links, MemberRecords, NodeObserver, Readiness, Replica, ReplicaHandle,
    evict_silent_read_replicas, track_lag,
};
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::space::{self, Disk, SpaceMonitor, StateMeter};
use crate::telemetry::sample_regularly;
use crate::watermark::WatermarkWriter;
use crate::workers::WorkerSet;
use crate::{membership, set_aside, term_leaders};

/// A node whose state machine fits its log. It has applied no entry in this run yet.
pub struct RecoveredNode<R> {
    pub(super) settings: Settings,
    pub(super) runtime: NodeRuntime,
    pub(super) owner: Owner,
    pub(super) identity: Identity,
    pub(super) record: ClusterRecord,
    pub(super) force: ForceAction,
    pub(super) lost_tail: Option<LostTail>,
    /// The entries up to here were committed before this run.
    pub(super) committed: Index,
    pub(super) port: PeerPort,
    pub(super) join_task: Option<JoinTask>,
    pub(super) stores: Stores<dyn RawStateMachine<Reply = R>>,
    /// The damaged part without which the node starts, if any.
    pub(super) loss: Option<Loss>,
    pub(super) damage: Arc<DamageMonitor>,
    pub(super) replacement: Option<Replacement>,
}

/// How a running node looks at the state, whose machine belongs to the apply worker.
pub struct StateAccess {
    /// Reads what the members have published about themselves.
    pub records: Arc<dyn MemberRecords>,
    /// Estimates how much [disk space](crate::space) the state needs. It is called for each check
    /// of the disk, and may block briefly. `None` suits a state whose snapshots are full copies of
    /// its data.
    pub space_needs: Option<Box<dyn Fn() -> SpaceNeeds + Send>>,
    /// Lists the state's files for the scrub, as
    /// [`StateStore::checksummed_files`](balsa_raft_storage::StateStore::checksummed_files) does.
    pub files: FileLister,
}

impl StateAccess {
    /// The access to a state that has no estimate of its space, and no files to scrub.
    pub fn new(records: Arc<dyn MemberRecords>) -> StateAccess {
        StateAccess { records, space_needs: None, files: Box::new(|| Ok(Vec::new())) }
    }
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

impl<R: Send + 'static> RecoveredNode<R> {
    /// Starts the workers and the monitors, and dials the peers.
    ///
    /// # Errors
    ///
    /// [`StartError::Storage`] or [`StartError::Open`] if the replica cannot start from its data.
    pub async fn run(self, state: StateAccess) -> Result<StartedNode<R>, StartError> {
        let RecoveredNode {
            settings, runtime, owner, identity, record, force, port, stores, ..
        } = self;
        let StateAccess { records, space_needs, files } = state;
        let applied = stores.machine.applied().position.index;

        let mut names = match records.names() {
            Err(error) if error.is_damage() => {
                self.damage.report(Part::State, &error.without_advice());
                BTreeMap::new()
            }
            names => names?,
        };
        names.insert(identity.node, settings.name.clone());
        let meter = match space_needs {
            Some(measure) => StateMeter::Application(measure),
            None => StateMeter::Snapshots { store: Arc::clone(&stores.snapshots), measured: None },
        };
        let observer =
            open_observer(&runtime, &settings, identity.node, names, meter, self.damage).await?;
        let damage = Arc::clone(&observer.damage);
        let snapshots = Arc::clone(&stores.snapshots);
        let base = stores.log.recovered().log.base().index;
        let scrub = Scrub::new(&settings, damage, stores.log.reader(), snapshots, files, base);
        let scrub = Arc::new(Mutex::new(Some(scrub)));
        observer.scrub.get_or_init(|| Arc::downgrade(&scrub));

        // A read replica promises nothing, and its leader checks its history.
        let (term_leaders, watermark) = if settings.cluster.read_replica {
            (None, None)
        } else {
            let data_dir = settings.data_dir.clone();
            let writer = WatermarkWriter::new(
                observer.damage.directory.clone(),
                identity.storage_id,
                self.committed,
            );
            let read = move || term_leaders::read(&data_dir, identity.storage_id);
            (Some(runtime.blocking(read).await?), Some(Arc::new(writer)))
        };

        let config = DriverConfig {
            loss: self.loss,
            term_leaders,
            ..driver_config(&settings, &identity, force)
        };
        let environment = settings.runtime.environment.clone();
        let workers_observer = Arc::clone(&observer);
        let start = move || WorkerSet::start(&config, stores, &environment, workers_observer);
        let (workers, found) = runtime.blocking(start).await?;
        let ended = workers.wait();
        runtime.at_end(async move { drop(ended.await) });

        let links = links(&settings, &identity);
        let health =
            HealthMonitor::new(workers.handle(), Arc::clone(&observer), links.clone(), &settings);
        let commit = workers.handle().status().commit;
        let handle = Arc::new(ReplicaHandle {
            workers: workers.handle(),
            runtime: runtime.handle(),
            timeout: settings.request_timeout,
            election_timeout: settings.raft.election_timeout,
            member: identity.node,
            lineage: identity.lineage,
            lost_tail: self.lost_tail,
            watermark,
            peers: settings.peer_client(),
            has_peer_port: !port.addresses.is_empty(),
            links,
            admission: Arc::new(Admission {
                token: record.token.clone(),
                is_restored: record.is_restored,
                policy: settings.cluster.change_policy,
                records,
                lock: tokio::sync::Mutex::new(()),
                trusts_callers: settings.network.verifies_peers() || settings.cluster.open_join,
                barred: std::sync::Mutex::default(),
            }),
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
    super::initial_state::spawn_backup_checks(handle, settings, record);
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
        admission: Arc::clone(&handle.admission),
    };
    handle.spawn_until_ended(repairer.run());
    runtime.spawn(Scrub::run(scrub, workers.clone(), runtime.clone(), Arc::clone(observer)));
    runtime.spawn(Arc::clone(&observer.space).run(workers.clone(), runtime.clone()));
    handle.spawn_until_ended(term_leaders::save_changes(
        observer.term_leaders.subscribe(),
        observer.damage.directory.clone(),
        handle.links.own.sender.storage_id,
        runtime.clone(),
    ));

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
