//! Starts the parts that all nodes have: those with the key-value store and those with a state
//! that the caller defines.
//!
//! ```text
//!   open   identify the data directory, ask the peers, open log and snapshots
//!          (the caller opens the state)
//!   run    start the replica, connect it to its peers, serve them
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use raft_core::{Config, Incarnation, Index, Membership, NodeId, RoleName, SnapshotMeta};
use raft_net::grpc::GrpcTransport;
use raft_net::listener::Encryption;
use raft_net::socket::{BoundSocket, ListenAddress};
use raft_net::tls::Tls;
use raft_net::{Identity, MemberService, Transport};
use raft_storage::memory::{MemoryFiles, MemoryLog, MemoryLogDisk};
use raft_storage::snapshots::FileSnapshots;
use raft_storage::{LogStore, SnapshotStore, StateMachine, StorageError};
use tokio::runtime::Handle;

use super::builder::{LogLocation, Settings, StartError};
use super::changes::NodeMemberService;
use super::directory::Owner;
use super::handle::{MemberRecords, NodeHandle};
use super::member::InitialMember;
use super::observer::{NodeObserver, peers, peers_of};
use super::{backup, directory, force_new_cluster, join, member};
use crate::replica::{Ending, Replica};
use crate::runtime::NodeRuntime;
use raft_driver::recovery::{Stores, install_newest_snapshot};
use raft_driver::{DriverConfig, Found};

/// How long a stop waits for another leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The log that is kept for members that are catching up has at most the size of the disk divided
/// by this number.
const CATCH_UP_DIVISOR: u64 = 4;

/// A node whose log and snapshots are open. Its state is not open yet.
pub struct Opened {
    pub settings: Settings,
    pub runtime: NodeRuntime,
    pub owner: Owner,
    /// A random number, from which a new directory gets its id.
    pub seed: u64,
    /// This node's name and URLs in the list of initial members.
    own: InitialMember,
    identity: Identity,
    /// The id of the log's directory; `None` for a log store that the embedding program supplied.
    storage_id: Option<u64>,
    sockets: PeerSockets,
    log: Box<dyn LogStore>,
    snapshots: Arc<dyn SnapshotStore>,
}

/// Information from the opened state.
#[derive(Default)]
pub struct StateFound {
    /// The names of the members.
    pub names: BTreeMap<NodeId, String>,
    /// This field and those below are only logged.
    pub client_urls: Option<String>,
    pub revision: Option<i64>,
    pub keys: Option<u64>,
}

/// Identifies the data directory, asks the peers about this node, and opens log and snapshots.
pub async fn open(mut settings: Settings, runtime: NodeRuntime) -> Result<Opened, StartError> {
    let mut own = settings.find_own_initial_member()?;
    settings.check_peer_tls()?;
    // The incarnation identifies this run of the process.
    let (incarnation, seed) = (Incarnation(random()?), random()?);
    let is_new = settings.is_new()?;
    force_new_cluster::check_dir(&settings, is_new)?;
    let (owner, others) = match is_new && settings.joins {
        true => {
            let (owner, reported) = join::find_own_id(&runtime.handle(), &settings, &own).await?;
            (owner, peers_of(&reported.members))
        }
        false => {
            let owner = identify_owner(&settings, &own)?;
            let others = peers(&owner.bootstrap.membership);
            (owner, others)
        }
    };
    let mut identity =
        Identity { cluster: owner.cluster, node: owner.node, incarnation, storage_id: 0 };
    let sockets = PeerSockets::bind(&settings)?;
    if is_new {
        let handle = runtime.handle();
        let (bootstrap_check, peer_check) = tokio::join!(
            join::check_bootstrap(&handle, &settings, &own, &owner),
            join::check_unknown_to_peers(&runtime, &settings, &identity, others)
        );
        bootstrap_check.and(peer_check)?;
    }

    let location = std::mem::take(&mut settings.log);
    let is_in_memory = matches!(location, LogLocation::Memory);
    let (log, storage_id) = match location {
        LogLocation::Directory => {
            let (data_dir, owner) = (settings.data_dir.clone(), owner.clone());
            let open = move || directory::open_log(&data_dir, &owner, seed);
            let (log, storage_id) = runtime.blocking(open).await?;
            (log, Some(storage_id))
        }
        LogLocation::Memory => {
            let log = MemoryLog::open(&MemoryLogDisk::new(), owner.bootstrap.clone());
            (Box::new(log) as Box<dyn LogStore>, Some(seed))
        }
        LogLocation::Custom(log) => (log, None),
    };
    if storage_id.is_some() && directory::is_just_restored(&settings.data_dir)? {
        backup::check_members(&settings, log.recovered().log.membership(), identity.node)?;
        directory::use_restored(&settings.data_dir)?;
    }
    let is_unused = storage_id.is_some() && log.recovered().log.last().index == Index::ZERO;
    let first_membership = log.recovered().log.membership();
    if is_unused
        && !settings.stores_initial_member_names
        && first_membership.members.contains_key(&owner.node)
    {
        // Discovery runs only for an empty directory. Its result is needed until there is a cluster.
        let named = |(id, InitialMember { peer_urls, .. }): (NodeId, InitialMember)| {
            let name = if id == owner.node { own.name.clone() } else { peer_urls.join(",") };
            InitialMember { name, peer_urls }
        };
        settings.initial_members =
            member::members(first_membership).into_iter().map(named).collect();
        own = settings.find_own_initial_member()?;
    }
    if is_unused && !is_new && join::is_dir_abandoned(&runtime, &settings, &own, &identity).await {
        // The directory has no entries, and belongs to a cluster that was never founded or to a
        // removed member. Clear it, and begin again as a new member.
        drop((log, sockets));
        directory::clear(&settings.data_dir)?;
        return Box::pin(open(settings, runtime)).await;
    }
    // A log store that the embedding program supplied has no id, so the id of the member takes its
    // place.
    identity.storage_id = storage_id.unwrap_or(identity.node.0);
    let snapshots = match settings.snapshot_store.take() {
        Some(snapshots) => snapshots,
        None if is_in_memory => Arc::new(FileSnapshots::open(Arc::new(MemoryFiles::new()))?),
        None => {
            let (data_dir, reserve) = (settings.data_dir.clone(), settings.disk_reserve);
            runtime.blocking(move || directory::open_snapshots(&data_dir, reserve)).await?
        }
    };
    Ok(Opened {
        settings,
        runtime,
        owner,
        seed,
        own,
        identity,
        storage_id,
        sockets,
        log,
        snapshots,
    })
}

impl Opened {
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

    /// Limits the log kept for members that are catching up to a fraction of the disk.
    pub fn limit_catch_up_log(&mut self, disk_bytes: Option<u64>) {
        if let Some(disk_bytes) = disk_bytes {
            let catch_up_bytes = &mut self.settings.raft_limits.catch_up_bytes;
            *catch_up_bytes = (*catch_up_bytes).min(disk_bytes / CATCH_UP_DIVISOR);
        }
    }

    /// Starts the replica with its state and connects it to the peers. `describe` is called when
    /// the state is complete, before any entry is applied to it.
    pub async fn run<S: StateMachine>(
        self,
        machine: S,
        records: Arc<dyn MemberRecords>,
        describe: impl FnOnce() -> Result<StateFound, StorageError>,
    ) -> Result<RunningNode<S::Reply>, StartError> {
        let Opened { mut settings, runtime, owner, own, identity, storage_id, sockets, .. } = self;
        let mut stores = Stores { log: self.log, machine, snapshots: self.snapshots };
        let install =
            move || install_newest_snapshot(&mut stores).map(|installed| (stores, installed));
        let (stores, installed) = runtime.blocking(install).await?;
        if let Some(SnapshotMeta { position, .. }) = installed {
            tracing::info!(%position, "the state was read from the newest snapshot");
        }
        let mut config = driver_config(&settings, &identity, storage_id);
        let is_forced =
            force_new_cluster::begin(&runtime, &settings, &identity, &members_found(&stores))
                .await?;
        config.force_new_cluster = is_forced;
        let (applied, mut state_found) = (stores.machine.applied().position.index, describe()?);
        state_found.names.insert(identity.node, settings.name.clone());
        let names = std::mem::take(&mut state_found.names);
        let observer = Arc::new(NodeObserver::new(names, Arc::clone(&settings.observer)));
        let (threads, replica_observer) = (settings.threads.clone(), Arc::clone(&observer));
        let start = move || Replica::start(&config, stores, &threads, replica_observer);
        let (replica, found) = runtime.blocking(start).await?;
        let membership = replica.handle().status().membership;
        log_what_was_found(
            &settings,
            &identity,
            &sockets,
            &membership,
            &found,
            applied,
            state_found,
        );

        let connecting = async {
            let has_address = !sockets.is_empty();
            let net = create_transport(&mut settings, identity, has_address, &replica, &runtime)?;
            let handle = Arc::new(NodeHandle {
                replica: replica.handle(),
                runtime: runtime.handle(),
                timeout: settings.client_limits.timeout,
                member: identity.node,
                cluster: identity.cluster,
                policy: settings.policy,
                change_lock: tokio::sync::Mutex::new(()),
                transport: net.grpc(),
                peer_options: settings.peer_options.clone(),
                records,
                client: OnceLock::new(),
                status: OnceLock::new(),
            });
            if let Some(transport) = net.transport() {
                replica.connect(Arc::clone(&transport));
                observer.connect(transport, &replica.handle().status().membership);
            }
            if is_forced {
                force_new_cluster::finish(&settings.data_dir, &handle).await?;
            }
            // The peer port opens last, since calls on it are checked against the members.
            if let Net::Grpc(transport) = &net {
                sockets.serve(
                    transport,
                    settings.peer_options.tls.as_ref(),
                    NodeMemberService(Arc::downgrade(&handle)),
                    &runtime.handle(),
                )?;
                let (options, initial_members) = (settings.peer_options, settings.initial_members);
                let watching = join::watch_for_other_cluster(
                    replica.handle(),
                    options,
                    initial_members,
                    own,
                    owner,
                );
                runtime.handle().spawn(watching);
            }
            Ok((handle, net))
        };
        match connecting.await {
            Ok((handle, net)) => Ok(RunningNode { replica, handle, observer, net, runtime }),
            Err(error) => {
                // The threads have the files open until they end.
                replica.stop().await;
                drop(replica);
                runtime.end().await;
                Err(error)
            }
        }
    }
}

/// A running node. If it is dropped, it ends immediately, as in a crash.
pub struct RunningNode<R> {
    pub replica: Replica<R>,
    pub handle: Arc<NodeHandle<R>>,
    pub observer: Arc<NodeObserver>,
    net: Net,
    pub runtime: NodeRuntime,
}

impl<R: Send + 'static> RunningNode<R> {
    /// Whether this node can have peers.
    pub fn has_transport(&self) -> bool {
        self.net.transport().is_some()
    }

    /// Transfers the leadership, if this node has it and there is another voter. Then stops as
    /// [`RunningNode::end`] does.
    pub async fn stop(&self) -> Ending {
        if !self.replica.has_ended() {
            self.transfer_leadership().await;
        }
        self.end().await
    }

    /// Answers all callers that wait, makes the state durable and closes the connections.
    pub async fn end(&self) -> Ending {
        let ending = self.replica.stop().await;
        if let Net::Grpc(transport) = &self.net {
            let transport = Arc::clone(transport);
            let closed = self.runtime.handle().spawn(async move { transport.shutdown().await });
            // The shutdown has its own time limits. An error means that the runtime has ended.
            let _ = closed.await;
        }
        ending
    }

    /// Waits until the threads of an ended node have stopped and have freed what their tasks held.
    pub async fn close(self) {
        let RunningNode { replica, handle, observer, net, runtime } = self;
        drop((replica, handle, observer, net));
        runtime.end().await;
    }

    async fn transfer_leadership(&self) {
        let replica = self.replica.handle();
        let status = replica.status();
        if status.role != RoleName::Leader || status.membership.voters.len() < 2 {
            return;
        }
        match replica.transfer_leadership(None, TRANSFER_TIMEOUT).await {
            Ok(leader) => {
                tracing::info!(leader = format!("{leader:x}"), "leadership handed over")
            }
            Err(error) => tracing::warn!(%error, "leadership not handed over"),
        }
    }
}

/// The transport of a node.
enum Net {
    /// The node has no peers.
    Alone,
    /// The default transport.
    Grpc(Arc<GrpcTransport>),
    /// A transport that the embedding program supplied.
    Other(Arc<dyn Transport>),
}

impl Net {
    /// The default transport; empty if the node does not use it.
    fn grpc(&self) -> Weak<GrpcTransport> {
        match self {
            Net::Grpc(transport) => Arc::downgrade(transport),
            Net::Alone | Net::Other(_) => Weak::new(),
        }
    }

    fn transport(&self) -> Option<Arc<dyn Transport>> {
        match self {
            Net::Alone => None,
            Net::Grpc(transport) => Some(Arc::clone(transport) as Arc<dyn Transport>),
            Net::Other(transport) => Some(Arc::clone(transport)),
        }
    }
}

/// The node and cluster that the data directory belongs to. For a new directory they are computed from
/// the settings.
fn identify_owner(settings: &Settings, own: &InitialMember) -> Result<Owner, StartError> {
    let founding = bootstrap_owner(settings, own)?;
    let found = match settings.log {
        LogLocation::Directory => directory::identify(&settings.data_dir)?,
        LogLocation::Memory | LogLocation::Custom(_) => None,
    };
    Ok(match found {
        Some(found) => Owner { node: found.node, cluster: found.cluster, ..founding },
        None => founding,
    })
}

/// The ids and the members of a new cluster with these settings.
pub fn bootstrap_owner(settings: &Settings, own: &InitialMember) -> Result<Owner, StartError> {
    let bootstrap = settings.bootstrap();
    let ids = bootstrap.membership.members.keys().copied();
    if bootstrap.membership.members.len() != settings.initial_members.len() {
        let text = "two members of the initial cluster have the same peer URLs";
        return Err(StartError::Config(text.to_owned()));
    }
    let cluster = member::cluster_id(ids);
    let node = member::member_id(&own.peer_urls, &settings.token);
    Ok(Owner { node, cluster, bootstrap })
}

/// The last position and membership of this node. They are those of the log, or those of the state
/// if a crash interrupted the installation of a snapshot: then the state will replace the log.
fn members_found<S: StateMachine>(stores: &Stores<S>) -> SnapshotMeta {
    if stores.machine.install_unfinished() {
        return stores.machine.applied();
    }
    let log = &stores.log.recovered().log;
    SnapshotMeta { position: log.last(), membership: log.membership().clone() }
}

fn driver_config(
    settings: &Settings,
    identity: &Identity,
    storage_id: Option<u64>,
) -> DriverConfig {
    let mut raft = Config::new(identity.node, identity.incarnation);
    raft.election_timeout = settings.election_timeout;
    raft.heartbeat_interval = settings.heartbeat_interval;
    raft.pre_vote = settings.pre_vote;
    raft.limits = settings.raft_limits.clone();
    let limits = settings.driver_limits.clone();
    DriverConfig { storage_id, limits, ..DriverConfig::new(raft) }
}

fn log_what_was_found(
    settings: &Settings,
    identity: &Identity,
    sockets: &PeerSockets,
    membership: &Membership,
    found: &Found,
    applied: Index,
    state: StateFound,
) {
    let members = member::members(membership);
    let peer_urls = members.get(&identity.node).map(|own| own.peer_urls.join(","));
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        format_version = raft_net::FORMAT_VERSION,
        max_format_version = settings.peer_options.format_version,
        name = settings.name,
        member = format!("{:x}", identity.node),
        cluster = format!("{:x}", identity.cluster),
        peer_urls,
        listens_for_peers = %sockets,
        client_urls = state.client_urls,
        data_dir = %settings.data_dir.display(),
        log_first = found.base.index.0 + 1,
        log_last = found.last.index.0,
        log_last_term = found.last.term.0,
        term = found.term.0,
        applied = applied.0,
        revision = state.revision,
        keys = state.keys,
        cut_off_bytes = found.cut_off_bytes,
        finished_install = found.finished_install,
        "node opened"
    );
}

/// Creates the transport. `has_address` says whether the node listens for peers.
fn create_transport<R: Send + 'static>(
    settings: &mut Settings,
    identity: Identity,
    has_address: bool,
    replica: &Replica<R>,
    runtime: &NodeRuntime,
) -> Result<Net, StartError> {
    let failed = |error| StartError::System { what: "the transport cannot be started", error };
    if let Some(factory) = settings.transport.take() {
        let transport = factory(identity, replica.events(), &runtime.handle());
        return Ok(Net::Other(transport.map_err(failed)?));
    }
    if !has_address {
        return Ok(Net::Alone);
    }
    let (options, events) = (settings.peer_options.clone(), replica.events());
    let transport = GrpcTransport::new(&runtime.handle(), identity, options, events);
    Ok(Net::Grpc(Arc::new(transport)))
}

pub fn random() -> Result<u64, StartError> {
    let failed = |error| StartError::System {
        what: "the system gives no random numbers",
        error: io::Error::other(error),
    };
    getrandom::u64().map_err(failed)
}

/// How many connections of peers may wait to be accepted.
const BACKLOG: u32 = 128;

/// Sockets that are bound to the addresses for peers. They do not listen until the node can answer,
/// so peers that connect are rejected and know that the node is down. Otherwise they would wait for
/// a restarting leader before they elect another one.
pub struct PeerSockets(Vec<(ListenAddress, BoundSocket, Encryption)>);

impl PeerSockets {
    /// Binds the sockets. There are none if the embedding program supplied the transport.
    pub fn bind(settings: &Settings) -> Result<PeerSockets, StartError> {
        if settings.transport.is_some() {
            return Ok(PeerSockets(Vec::new()));
        }
        if settings.listen_peer.is_empty() && settings.initial_members.len() > 1 {
            let text = "a node with peers needs an address to listen for them";
            return Err(StartError::Config(text.to_owned()));
        }
        let has_tls = settings.peer_options.tls.is_some();
        let default = if has_tls { Encryption::Required } else { Encryption::Off };
        let bind = |(address, encryption): &(ListenAddress, Option<Encryption>)| {
            let encryption = encryption.unwrap_or(default);
            let bound =
                address.bind().and_then(|socket| Ok((socket.address()?, socket, encryption)));
            bound.map_err(|error| StartError::Listen { address: address.clone(), error })
        };
        let bound: Result<Vec<_>, StartError> = settings.listen_peer.iter().map(bind).collect();
        bound.map(PeerSockets)
    }

    /// Whether there are no sockets.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Listens and serves the connections of peers.
    pub fn serve<R: Send + 'static>(
        self,
        transport: &GrpcTransport,
        tls: Option<&Tls>,
        service: NodeMemberService<R>,
        runtime: &Handle,
    ) -> Result<(), StartError> {
        let service: Arc<dyn MemberService> = Arc::new(service);
        let _entered = runtime.enter();
        for (address, socket, encryption) in self.0 {
            let listener = socket.listen(BACKLOG).and_then(|plain| plain.with_tls(tls, encryption));
            let served =
                listener.and_then(|listener| transport.serve(listener, Arc::clone(&service)));
            served.map_err(|error| StartError::Listen { address, error })?;
        }
        Ok(())
    }
}

impl fmt::Display for PeerSockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nowhere");
        }
        let addresses: Vec<String> =
            self.0.iter().map(|(address, ..)| address.to_string()).collect();
        f.write_str(&addresses.join(","))
    }
}
