//! A node: a [`Replica`](crate::replica::Replica) with its data directory, its peers and its
//! clients. A [`NodeBuilder`] starts it.
//!
//! [`Node`] replicates the key-value store and is used through a [`Client`]. [`ReplicatedNode`]
//! replicates a state that the caller defines.
//!
//! To follow one write, begin in `client.rs`. To follow a start, begin with `start` below.

#[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only a server uses tokens"))]
mod auth;
mod backup;
mod builder;
mod change_rules;
mod changes;
#[cfg_attr(not(feature = "server"), allow(dead_code, reason = "only a server limits reads"))]
mod client;
mod corruption;
mod directory;
mod error;
mod force_new_cluster;
mod handle;
mod join;
mod launch;
mod leases;
#[cfg_attr(
    not(feature = "server"),
    allow(dead_code, reason = "only a server uses single steps of a lock")
)]
mod locks;
mod member;
mod observer;
mod replicated;
mod space;
mod versions;
#[cfg_attr(
    not(feature = "server"),
    allow(dead_code, reason = "only a server has several watchers")
)]
mod watch;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_statemachine::background::Compactor;
use kv_statemachine::limits::MAX_REWRITTEN_BYTES;
use kv_statemachine::{
    CompactRequest, KvError, KvStateMachine, MemberAttributes, Operation, Reply,
};
use raft_core::{RoleName, Time};
use raft_net::grpc::PeerCounts;
use raft_storage::memory::{MemoryDisk, MemoryState};
use raft_storage::{StateMachine, StateStore, StorageError};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::replica::Ending;
use crate::runtime::NodeRuntime;

pub use auth::AuthSettings;
pub use backup::{Backup, RestoreError, RestoreSource, Restored};
pub use builder::{KvSettings, NodeBuilder, StartError, TransportFactory};
pub use change_rules::ChangePolicy;
pub use client::{Client, ClientLimits, Consistency, Header, NodeStatus};
pub use corruption::CorruptionChecks;
pub use error::Error;
pub use kv_statemachine::background::AutoCompaction;
pub use kv_statemachine::{Alarm, AlarmKind};
pub use leases::{HeldLease, LeaseCounts, LeaseTime};
pub use locks::{ElectionObserver, HeldLock};
pub use member::{InitialMember, cluster_id, member_id};
pub use raft_net::socket::ListenAddress;
pub use raft_net::{ChangeRejection, MemberChange, MemberStatus};
pub use replicated::{Replicated, ReplicatedNode, ReplicationError};
pub use space::{DiskReserve, DiskSpaceSource};
pub use versions::FormatVersions;
pub use watch::Watch;

#[cfg(feature = "server")]
pub(crate) use auth::{Auditor, Identity, network};
#[cfg(feature = "server")]
pub(crate) use client::ReadSize;
#[cfg(feature = "server")]
pub(crate) use locks::{LockKey, keys_below};
#[cfg(feature = "server")]
pub(crate) use watch::{NodeWatchStream, StreamItem};

use builder::{LogLocation, Settings};
use directory::Owner;
use launch::{RunningNode, StateFound};
use leases::Leases;
use space::{Ballast, Disk, SpaceLimiter, SpaceMonitor};

/// The pause between two attempts to publish this member's name and URLs.
const PUBLISH_RETRY: Duration = Duration::from_millis(200);

/// A running node.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let node = balsa::Node::builder().data_dir("./data").start().await?;
/// let client = node.client();
/// client.put("colour", "green").await?;
/// assert!(client.get("colour").await?.is_some());
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// A node that is dropped ends immediately, as in a crash; no acknowledged write is lost.
/// [`Node::stop`] first transfers the leadership and makes the state durable. The data directory is
/// free when the node has ended and its clients are dropped. A process should exit only after that.
pub struct Node {
    client: Client,
    running: RunningNode<Reply>,
}

impl Node {
    /// Settings to start a node with.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// A client of this node. It may do everything, also while authentication is enabled.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The traffic with each peer; empty without gRPC.
    pub fn peer_counts(&self) -> Vec<(raft_core::NodeId, PeerCounts)> {
        self.client.peer_counts().into_iter().collect()
    }

    /// Waits until the node has ended, for any reason.
    pub async fn wait(&self) -> Ending {
        self.running.replica.wait().await
    }

    /// Stops the node: ends all watches, transfers the leadership if this node is the leader,
    /// answers all callers that wait, makes the state durable and closes the connections. Takes a
    /// second or two, and up to seven if large reads are in progress.
    pub async fn stop(self) -> Ending {
        self.client.inner.stopping.cancel();
        let ending = self.running.stop().await;
        self.close().await;
        ending
    }

    /// Stops the node as [`Node::stop`] does, but without a transfer of the leadership. For a
    /// cluster that stops as a whole.
    pub async fn end(self) -> Ending {
        self.client.inner.stopping.cancel();
        let ending = self.running.end().await;
        self.close().await;
        ending
    }

    async fn close(self) {
        let Node { client, running } = self;
        drop(client);
        running.close().await;
    }
}

/// Starts a node of the key-value store, with its background tasks.
async fn start(builder: NodeBuilder) -> Result<Node, StartError> {
    let NodeBuilder { common, special: mut kv_settings } = builder;
    check_no_etcd_data(&common, &kv_settings)?;
    // Opening the log may need the space that is freed here, so this comes first.
    let disk = prepare_disk(&common, &kv_settings);
    let (limits, name) = (common.client_limits.clone(), common.name.clone());
    let (leases, lease_requests) = Leases::new(common.election_timeout);

    let mut opened = launch::open(common, NodeRuntime::new()?).await?;
    opened.limit_catch_up_log(disk.as_ref().and_then(Disk::total_bytes));
    let (data_dir, owner, seed) =
        (opened.settings.data_dir.clone(), opened.owner.clone(), opened.seed);
    let (custom_store, in_memory) = (kv_settings.store.take(), kv_settings.in_memory);
    let bootstrap = opened.bootstrap();
    let open = move || {
        let state = match custom_store {
            Some(state) => state,
            None => open_state(&data_dir, &owner, seed, in_memory)?,
        };
        let machine = KvStateMachine::open(Arc::clone(&state), bootstrap)?;
        Ok::<_, StorageError>((state, machine))
    };
    let (state, machine) = opened.runtime.blocking(open).await?;

    let reader = machine.reader();
    // An incomplete state is replaced by a snapshot.
    if kv_settings.corruption_checks.at_start && !machine.install_unfinished() {
        let (runtime, options) = (&opened.runtime, &opened.settings.peer_options);
        corruption::check_before_start(runtime, options, &opened.owner, reader.view()).await?;
    }
    let describe = || {
        let view = reader.view();
        let members = view.member_attributes()?.into_iter();
        Ok(StateFound {
            names: members.map(|(id, attributes)| (id, attributes.name)).collect(),
            client_urls: Some(kv_settings.client_urls.join(",")),
            revision: Some(view.revision()),
            keys: Some(view.key_count()),
        })
    };
    let running = opened.run(machine, Arc::new(reader.clone()), describe).await?;
    let runtime = running.runtime.handle();
    let stopping = CancellationToken::new();
    let ended = running.replica.wait();
    let ended = async move { drop(ended.await) };
    let read_threads = running.runtime.read_threads();
    watch::distribute_changes(reader.clone(), stopping.clone(), ended, &runtime, &read_threads);
    let client = Client::of_node(Arc::new(client::Inner {
        auth: auth::NodeAuth::new(kv_settings.auth, &reader),
        handle: Arc::clone(&running.handle),
        replica: running.replica.handle(),
        reader,
        store: state,
        member: running.handle.member,
        limits,
        quota: kv_settings.quota,
        space: SpaceLimiter::new(),
        defragmenting: Arc::default(),
        leases,
        runtime: runtime.clone(),
        read_threads,
        measure_permits: Arc::new(Semaphore::new(client::MEASURED_AT_A_TIME)),
        rewrite_permits: Arc::new(Semaphore::new(MAX_REWRITTEN_BYTES as usize)),
        history_permits: Arc::new(Semaphore::new(watch::HISTORY_READERS)),
        hash_permits: Arc::new(Semaphore::new(client::HASHED_AT_A_TIME)),
        backup_permits: Arc::new(Semaphore::new(backup::BACKUPS_AT_A_TIME)),
        stopping,
    }));
    let is_new = running.handle.client.set(Arc::downgrade(&client.inner)).is_ok();
    assert!(is_new, "a node starts once");
    leases::run(&client, lease_requests);
    kv_settings.corruption_checks.run(&client);
    let attributes = MemberAttributes { name, client_urls: kv_settings.client_urls };
    runtime.spawn(publish(client.clone(), attributes));
    if let Some(setting) = kv_settings.auto_compaction {
        runtime.spawn(compact_automatically(client.clone(), setting));
    }
    let observer = Arc::clone(&running.observer);
    runtime.spawn(SpaceMonitor::new(client.clone(), observer, disk, kv_settings.quota).run());
    Ok(Node { client, running })
}

/// Refuses to start with an empty store where etcd has the data of this member. If the members
/// of a cluster were replaced in this way, one by one, all data would be lost.
fn check_no_etcd_data(common: &Settings, kv_settings: &KvSettings) -> Result<(), StartError> {
    let is_new = matches!(common.log, LogLocation::Directory)
        && directory::identify(&common.data_dir)?.is_none();
    if !is_new {
        return Ok(());
    }
    // A member that joins a cluster gets its data from the other members.
    let etcd_data_dir = kv_settings.etcd_data_dir.as_ref().filter(|_| !common.joins);
    for data_dir in [&common.data_dir].into_iter().chain(etcd_data_dir) {
        if directory::has_etcd_data(data_dir)? {
            return Err(StartError::EtcdData { directory: data_dir.display().to_string() });
        }
    }
    Ok(())
}

/// Returns the disk that the data directory is on. If it is nearly full, frees space on it. `None` if
/// the log is not in the data directory.
fn prepare_disk(common: &Settings, kv_settings: &KvSettings) -> Option<Disk> {
    let (data_dir, reserve) = (&common.data_dir, common.disk_reserve);
    let source = match (&kv_settings.disk_space_source, &common.log) {
        (Some(source), _) => Arc::clone(source),
        (None, LogLocation::Directory) => Arc::new(directory::disk_space(data_dir, reserve)),
        (None, LogLocation::Memory | LogLocation::Custom(_)) => return None,
    };
    let mut disk = Disk::new(reserve, source, Ballast::new(data_dir));
    disk.free_space_for_opening();
    Some(disk)
}

/// Opens the state on disk, or an empty one in memory.
fn open_state(
    data_dir: &Path,
    owner: &Owner,
    seed: u64,
    in_memory: bool,
) -> Result<Arc<dyn StateStore>, StorageError> {
    let spaces = &KvStateMachine::SPACES;
    #[cfg(feature = "rocksdb")]
    if !in_memory {
        return directory::open_state(data_dir, owner, seed, spaces);
    }
    // Without RocksDB these are not used.
    let _ = (data_dir, owner, seed, in_memory);
    Ok(Arc::new(MemoryState::open(&MemoryDisk::new(), spaces)?))
}

/// Writes this member's name and client URLs to the store, with retries until it succeeds.
async fn publish(client: Client, attributes: MemberAttributes) {
    let member = client.header().member;
    loop {
        let attributes = attributes.clone();
        let operation = Operation::SetMemberAttributes { member, attributes };
        match client.write(operation).await {
            Ok(_) => break,
            Err(Error::Stopped) => return,
            Err(error) => {
                tracing::debug!(%error, "name and client URLs are not published yet");
                tokio::time::sleep(PUBLISH_RETRY).await;
            }
        }
    }
    // All entries from before the start are applied now.
    client.inner.auth.tokens.start();
    tracing::info!(name = attributes.name, "name and client URLs are published");
}

/// Runs the [`Compactor`] on a timer until the node has ended. It compacts while this node
/// leads.
async fn compact_automatically(client: Client, setting: AutoCompaction) {
    let began = Instant::now();
    let mut compactor = Compactor::new(setting);
    while !client.inner.replica.has_ended() {
        let now = Time(0).after(began.elapsed());
        let is_leader = client.inner.replica.leadership().borrow().role == RoleName::Leader;
        let request = compactor.run(now, &client.inner.reader.view(), is_leader);
        if let Some(CompactRequest { revision }) = request {
            match client.compact(revision, false).await {
                // A client may have compacted more in the meantime.
                Ok(_) | Err(Error::Request(KvError::Compacted)) => {
                    tracing::info!(revision, "history compacted automatically");
                }
                Err(error) => {
                    tracing::warn!(revision, %error, "history not compacted, tried again soon");
                }
            }
        }
        tokio::time::sleep(compactor.pause()).await;
    }
}
