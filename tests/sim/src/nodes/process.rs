//! Starts and crashes a real node, and restores its directory. Both go through `balsa-node`'s builder,
//! with the environment, the files and the transport of the simulation.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use balsa_kv_service::server::Backend;
use balsa_kv_service::{AuthConfig, Client, Error, RootPassword};
use balsa_kv_statemachine::{KvReader, LeaseId};
use balsa_node::backup::RestoreSource;
use balsa_node::{NodeBuilder, NodeStartError};
use balsa_raft_core::{NodeId, Random, Status};
use balsa_raft_driver::Worker;
use balsa_raft_net::{Epoch, Lineage, MemberStatus};
use balsa_raft_runtime::ReplacementOutcome;
use balsa_raft_runtime::config::{DataDir, InitialMember};
use balsa_raft_runtime::environment::SimulatedProcess;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::history::{HistoryId, Origin};
use super::machine::{Machine, Settings};
use super::state::DamageableState;
use super::world::{MAX_DRIFT_PER_MILLE, World};

/// Half as many heartbeats as by default. They are most of the cost of a run.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Short enough that partitions and crashes lead to evictions.
const READ_REPLICA_TIMEOUT: Duration = Duration::from_secs(5);

/// One run of a node's program.
pub struct Process {
    pub simulated: SimulatedProcess,
    pub url: String,
    pub node: OnceCell<Rc<Node>>,
    pub state: Arc<DamageableState>,
    /// Cancel this to stop the node gracefully.
    pub stopping: CancellationToken,
    pub ended: CancellationToken,
}

/// A node that has started.
pub struct Node {
    pub machine: NodeId,
    pub member: NodeId,
    pub history: HistoryId,
    pub client: Client,
    /// For the checks, which look at the state without a request.
    pub reader: KvReader,
    pub is_ready: Cell<bool>,
    pub has_written: Cell<bool>,
    /// Notified when a pause begins.
    pub pauses: Notify,
    simulated: SimulatedProcess,
    ended: CancellationToken,
}

/// A backup, and the point in a history that it holds.
pub struct Backup {
    pub file: Bytes,
    pub origin: Origin,
    /// It may have more than its origin says, but no later revision than this.
    pub max_revision: i64,
}

impl Process {
    pub fn new(world: &World, machine: &Machine) -> Process {
        let simulated = SimulatedProcess::new(world.bits(), UNIX_EPOCH + world.now());
        let mut random = Random::new(world.bits());
        let max_delay_ms = Arc::clone(&machine.max_delay_ms);
        let sync_ms = Arc::clone(&machine.sync_ms);
        simulated.delay_workers(move |worker| {
            let delay_ms = random.between(0, 1 + max_delay_ms.load(Ordering::Relaxed));
            let sync_ms = if worker == Worker::Log { sync_ms.load(Ordering::Relaxed) } else { 0 };
            Duration::from_millis(delay_ms + sync_ms)
        });
        if world.has_drift.get() {
            world.count("processes with a drifting clock");
            let per_mille = 1000 - MAX_DRIFT_PER_MILLE + world.below(2 * MAX_DRIFT_PER_MILLE + 1);
            simulated.set_clock_rate(per_mille as f64 / 1000.0);
        }

        Process {
            simulated,
            url: machine.url(),
            node: OnceCell::new(),
            state: Arc::default(),
            stopping: CancellationToken::new(),
            ended: CancellationToken::new(),
        }
    }

    /// Starts the node. Like the server, this does not wait until it has replayed its log.
    pub async fn start(
        &self,
        world: &World,
        machine: &Machine,
    ) -> Result<(balsa_node::Node, Rc<Node>), NodeStartError> {
        let builder = self.builder(world, machine);
        let running =
            self.simulated.spawn(builder.launch()).await.expect("the start has panicked")?;

        let client = running.client();
        let header = client.header();
        let Lineage { epoch: Epoch(epoch), .. } = client.cluster().replica().lineage;
        if client.cluster().replica().lost_tail.is_some() {
            world.count("starts from a log without its tail");
        }
        let has_rejoined = machine.is_read_replica() && machine.member.get() != Some(header.member);
        let restore = match machine.history.get().filter(|_| !has_rejoined) {
            Some(known) if known.cluster == header.cluster => known.restore,
            _ => world.restores.borrow().get(&header.cluster).copied().unwrap_or_default(),
        };
        let node = Node {
            machine: machine.id,
            member: header.member,
            history: HistoryId { cluster: header.cluster, epoch, restore },
            reader: client.cluster().state().clone(),
            client,
            is_ready: Cell::new(false),
            has_written: Cell::new(false),
            pauses: Notify::new(),
            simulated: self.simulated.clone(),
            ended: self.ended.clone(),
        };
        Ok((running, Rc::clone(self.node.get_or_init(|| Rc::new(node)))))
    }

    /// Has a damaged member replaced, as the server does after its node has ended.
    pub async fn repair(
        &self,
        world: &World,
        machine: &Machine,
        damage: Option<String>,
    ) -> Result<ReplacementOutcome, NodeStartError> {
        let repair = self.builder(world, machine).replace_member(damage);
        self.simulated.spawn(repair).await.expect("the repair has panicked")
    }

    fn builder(&self, world: &World, machine: &Machine) -> NodeBuilder {
        builder(machine, &machine.settings.borrow())
            .state_store(self.state.clone())
            .runtime(|runtime| runtime.environment = self.simulated.environment())
            .network(|config| config.transport = Some(world.network.transport(&self.url)))
            .runtime(|runtime| runtime.cancel_start = self.stopping.clone())
    }

    /// Stops the process for a while. Its connections stay open.
    pub fn pause(&self, world: &World, duration: Duration) {
        let until = self.simulated.environment().now() + duration;
        self.simulated.pause(until);
        world.network.pause(&self.url, until);
        if let Some(node) = self.node.get() {
            node.pauses.notify_waiters();
        }
    }

    /// Ends the process at once. The caller decides what its disk keeps.
    pub fn crash(&self, world: &World) {
        self.ended.cancel();
        self.simulated.crash();
        world.network.kill(&self.url);
    }
}

impl Node {
    /// Makes a call that waits while the process is paused and fails when it ends, as one over a
    /// connection would.
    pub async fn call<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::select! {
            biased;
            () = self.ended.cancelled() => Err(Error::Stopped),
            result = self.simulated.run(call) => result,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    pub fn status(&self) -> Status {
        self.client.cluster().replica().status()
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.client.cluster().replica().leadership().borrow().leader
    }

    /// The voters and learners.
    pub fn members(&self) -> Vec<MemberStatus> {
        let members = self.client.cluster().known_members().expect("the state is in memory");
        members.into_iter().filter(|member| !member.is_read_replica).collect()
    }

    /// The call behind the API's `Lock`.
    pub async fn acquire_lock(&self, name: &Bytes, lease: LeaseId) -> Result<(), Error> {
        Backend::from(self.client.clone()).acquire_lock(name, lease, Bytes::new()).await.map(drop)
    }

    pub async fn backup(&self) -> Result<Backup, Error> {
        let origin = Origin { parent: self.history, revision: self.reader.view().revision() };
        let mut chunks = self.call(self.client.maintenance().backup()).await?;
        let mut file = Vec::new();
        while let Some(chunk) = self.call(chunks.next()).await? {
            file.extend_from_slice(&chunk);
        }
        Ok(Backup { file: file.into(), origin, max_revision: self.reader.view().revision() })
    }

    pub fn describe(&self) -> String {
        let Status { role, membership, .. } = self.status();
        let readiness =
            self.client.check_ready().map_or_else(|why| why.to_string(), |()| "ready".into());
        format!("is {role} {:x} of {} with {membership} ({readiness})", self.member, self.history)
    }
}

/// Restores a backup into the empty directory of a machine, for a cluster with these members.
/// Returns the id of that cluster.
pub fn restore(
    world: &World,
    machine: &Machine,
    members: &[(String, String)],
    backup: &Backup,
) -> u64 {
    let settings = Settings {
        name: machine.name(),
        url: machine.url(),
        initial_members: members.to_vec(),
        ..Settings::default()
    };
    let process = SimulatedProcess::new(world.bits(), UNIX_EPOCH + world.now());
    let builder =
        builder(machine, &settings).runtime(|runtime| runtime.environment = process.environment());
    let source = RestoreSource::Bytes(backup.file.clone());
    builder.restore(&source, 0, &mut |_| {}).expect("restore a backup").cluster
}

fn builder(machine: &Machine, settings: &Settings) -> NodeBuilder {
    let mut builder = balsa_node::Node::builder().with_etcd_addressing();
    if let Some(backup) = &settings.restore_from {
        builder = builder.restore_from(backup);
    }
    builder
        .auth(AuthConfig { bcrypt_cost: 4, ..AuthConfig::default() })
        .root_password(RootPassword::new("secret").filter(|_| settings.has_root_password))
        .name(&settings.name)
        .data_dir(DataDir::new(machine.disk.borrow().clone()))
        .initial_members(settings.initial_members.iter().cloned())
        .raft(|raft| {
            raft.leader_priority = settings.priority;
            raft.heartbeat_interval = HEARTBEAT_INTERVAL;
            raft.limits.snapshot_entries = settings.snapshot_entries;
            // With frequent snapshots the log is short too, so that members depend on them.
            raft.limits.trailing_bytes =
                raft.limits.trailing_bytes.min(settings.snapshot_entries << 10);
        })
        // As in the `balsa` binary. The default would depend on the host's memory.
        .quota_bytes(None)
        .cluster(|cluster| {
            let relocated = settings.relocated.iter();
            cluster.addresses =
                vec![settings.advertised_url.as_ref().unwrap_or(&settings.url).clone()];
            cluster.token = if settings.is_second_cluster { "second" } else { "first" }.to_owned();
            cluster.join = settings.join.clone();
            cluster.instance_id = settings.instance_id.clone();
            cluster.read_replica = settings.is_read_replica;
            cluster.change_policy.read_replica_timeout = READ_REPLICA_TIMEOUT;
            cluster.replace_if_damaged = true;
            // The simulated clients enable authentication with a root that has no password.
            cluster.open_join = !settings.has_root_password;
            cluster.bootstrap_member = settings.bootstrap_member.clone();
            cluster.join_existing = settings.join_existing;
            cluster.force_new_cluster = settings.force;
            cluster.force_from_epoch =
                settings.force_from_epoch.filter(|_| settings.force).map(Epoch);
            cluster.relocate =
                relocated.map(|(name, url)| InitialMember::new(name, [url])).collect();
        })
}
