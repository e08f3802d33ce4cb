//! A cluster in one process, for the tests of a state machine.

use std::any::{Any, type_name};
use std::fmt::{self, Debug};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::machine::{BoxError, SnapshotHealth, StateMachine};
use balsa_raft_core::Index;
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_storage::testing::{Outage, SimFiles};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Builder, Inner, ReplicatedNode};
use balsa_raft_runtime::directory::DataDir;
use balsa_raft_runtime::space::DiskReserve;
use balsa_raft_runtime::{NodeError, StartError};

/// The timeout for requests to a node, and for the methods of [`TestCluster`]. Only a failing test
/// should reach it.
const TIMEOUT: Duration = Duration::from_secs(30);

type Open<S> = Arc<dyn Fn(&Path) -> Result<S, BoxError> + Send + Sync>;
type Configure<S> = Box<dyn Fn(Builder<S>) -> Builder<S> + Send + Sync>;

/// A cluster of real nodes in one process, numbered from 0.
///
/// The nodes keep their logs and snapshots on simulated disks, and exchange messages by function
/// calls. The election timeout is 300 ms, and the request timeout is 30 s. A state machine with
/// files gets a real, temporary directory.
///
/// The methods panic if a node does not exist or fails. They also panic if they need a running node
/// and it is down, or the other way round.
///
/// Tests are stricter than production. After each batch of writes, a
/// [`Replicated`](crate::Replicated) state is encoded to a snapshot, decoded and compared with the
/// original. If the two differ, the test panics when it next accesses a node or drops the cluster.
/// A state larger than 16 KiB is checked less often: a 160 KiB state, for example, after about
/// every tenth batch.
pub struct TestCluster<S: StateMachine> {
    hosts: Vec<Host>,
    /// How many nodes have bootstrapped the cluster. The others have joined it.
    initial_members: usize,
    network: LocalNetwork,
    open: Open<S>,
    configure: Configure<S>,
    /// Holds the files of the state machines.
    directory: TempDir,
    /// The snapshot health of every node that has ever run, with the node's number.
    snapshot_health: Vec<(usize, Arc<SnapshotHealth>)>,
    is_strict: bool,
}

struct Host {
    disk: SimFiles,
    /// `None` while the node is down.
    node: Option<AnyNode>,
}

/// Two replicas differ after applying the same log entries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "nodes {} and {} differ at log index {index}: {} and {}; a command is not deterministic, or a \
     snapshot or a restart loses part of the state",
    nodes[0], nodes[1], values[0], values[1]
)]
#[non_exhaustive]
pub struct Divergence {
    /// The last entry that both nodes have applied.
    pub index: Index,
    /// The numbers of the two nodes.
    pub nodes: [usize; 2],
    /// The values that the two nodes returned, formatted with `Debug`.
    pub values: [String; 2],
}

impl<S: StateMachine> TestCluster<S> {
    /// Starts nodes with the default state.
    pub async fn start(nodes: usize) -> TestCluster<S>
    where
        S: Default,
    {
        TestCluster::start_with(nodes, |_| Ok(S::default()), |builder| builder).await
    }

    /// Starts nodes with the state machines that `open` returns, as in [`Builder::start_with`].
    /// `configure` may change their settings.
    pub async fn start_with(
        nodes: usize,
        open: impl Fn(&Path) -> Result<S, BoxError> + Send + Sync + 'static,
        configure: impl Fn(Builder<S>) -> Builder<S> + Send + Sync + 'static,
    ) -> TestCluster<S> {
        let mut cluster = TestCluster {
            hosts: (0..nodes).map(Host::new).collect(),
            initial_members: nodes,
            network: LocalNetwork::default(),
            open: Arc::new(open),
            configure: Box::new(configure),
            directory: TempDir::new().expect("create a temporary directory"),
            snapshot_health: Vec::new(),
            is_strict: true,
        };
        for number in 0..nodes {
            cluster.restart(number).await;
        }
        cluster
    }

    /// Keeps the test from panicking if a snapshot does not restore the state. The nodes then keep
    /// running, as they do in production.
    pub fn allow_invalid_snapshots(&mut self) {
        self.is_strict = false;
    }

    /// Returns a running node. If you clone the handle, its calls fail once the node has crashed.
    pub fn node(&self, number: usize) -> &ReplicatedNode<S> {
        self.node_as(number)
    }

    /// A running node that was [restarted as](TestCluster::restart_as) a `T`.
    pub fn node_as<T: StateMachine>(&self, number: usize) -> &ReplicatedNode<T> {
        self.assert_states_are_valid();
        let node = self.hosts[number].node.as_ref();
        let node = node.unwrap_or_else(|| panic!("node {number} is down"));
        node.typed
            .downcast_ref()
            .unwrap_or_else(|| panic!("node {number} is not a {}", type_name::<T>()))
    }

    /// Waits until a node leads with the support of a majority, and returns its number.
    pub async fn leader(&self) -> usize {
        let start = Instant::now();
        loop {
            for (number, node) in self.running() {
                if node.confirm_leadership().await {
                    return number;
                }
            }
            assert!(start.elapsed() < TIMEOUT, "no leader was elected within {TIMEOUT:?}");
        }
    }

    /// Simulates a power failure on a node. Unsynced writes to its log and its snapshots may be
    /// lost or torn, and its state machine is not [flushed](StateMachine::flush).
    ///
    /// The state machine's own files are real, so they lose nothing. The state machine completes
    /// the batch that it is applying, and is then dropped. So this does not test how your database
    /// survives a power failure.
    pub async fn crash(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        let node = host.node.take().unwrap_or_else(|| panic!("node {number} is down"));

        self.network.kill(&url(number));
        node.crash(&host.disk).await;
        host.disk = host.disk.restart(Outage::PowerLoss);
    }

    /// Stops a node [gracefully](ReplicatedNode::stop), as for an upgrade. It loses nothing.
    pub async fn stop(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        let node = host.node.take().unwrap_or_else(|| panic!("node {number} is down"));

        node.inner.stop().await.unwrap_or_else(|error| panic!("node {number}: {error}"));
        self.network.kill(&url(number));
        host.disk = host.disk.restart(Outage::Kill);
    }

    /// Restarts a stopped or crashed node from its files. The node runs the state machine `S`, even
    /// if it last ran [another version](TestCluster::restart_as).
    pub async fn restart(&mut self, number: usize) {
        let open = Arc::clone(&self.open);
        let start = |builder: Builder<S>| builder.start_with(move |path| open(path));
        if let Err(error) = self.restart_as(number, start).await {
            panic!("node {number} cannot start: {error}");
        }
    }

    /// Restarts a stopped or crashed node as another version of the program, with the state machine
    /// `T`.
    ///
    /// `start` receives the node's builder, and is usually [`Builder::start`].
    ///
    /// # Errors
    ///
    /// Returns the error of `start`, for example if the program is older than its data. The node
    /// stays down.
    pub async fn restart_as<T: StateMachine>(
        &mut self,
        number: usize,
        start: impl AsyncFnOnce(Builder<T>) -> Result<ReplicatedNode<T>, StartError>,
    ) -> Result<(), StartError> {
        assert!(self.hosts[number].node.is_none(), "node {number} is running");
        let builder = (self.configure)(self.builder(number)).cast();

        let started = start(builder).await;
        let host = &mut self.hosts[number];
        match started {
            Ok(node) => {
                self.snapshot_health.push((number, Arc::clone(&node.inner.state.snapshot_health)));
                host.node = Some(AnyNode::new(node));
            }
            Err(error) => {
                // Simulate the exit of the process, which releases its port and its locks.
                self.network.kill(&url(number));
                host.disk = host.disk.restart(Outage::Kill);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Starts a new node that [joins](Builder::join) the cluster, waits until it is a voter, and
    /// returns its number.
    pub async fn join(&mut self) -> usize {
        let open = Arc::clone(&self.open);
        let start = |builder: Builder<S>| builder.start_with(move |path| open(path));
        self.join_as(start).await
    }

    /// Like [`TestCluster::join`], for [another version](TestCluster::restart_as) of the program.
    pub async fn join_as<T: StateMachine>(
        &mut self,
        start: impl AsyncFnOnce(Builder<T>) -> Result<ReplicatedNode<T>, StartError>,
    ) -> usize {
        let number = self.hosts.len();
        self.hosts.push(Host::new(number));
        if let Err(error) = self.restart_as(number, start).await {
            panic!("node {number} cannot start: {error}");
        }

        let node = self.node_as::<T>(number);
        tokio::select! {
            biased;
            voter = node.wait_until_voter() => {
                if voter.is_err() {
                    panic!("node {number} has ended: {:?}", node.wait().await);
                }
            }
            () = node.replica().sleep(TIMEOUT) => panic!("node {number} was not promoted"),
        }
        number
    }

    /// Separates these nodes from the others, until [`TestCluster::heal`].
    pub fn partition(&self, group: &[usize]) {
        for outside in (0..self.hosts.len()).filter(|number| !group.contains(number)) {
            for &inside in group {
                self.cut(inside, outside);
                self.cut(outside, inside);
            }
        }
    }

    /// Drops the messages from one node to another, until [`TestCluster::heal`].
    pub fn cut(&self, from: usize, to: usize) {
        self.network.cut(&url(from), &url(to));
    }

    /// Restores the whole network.
    pub fn heal(&self) {
        self.network.heal();
    }

    /// Makes every running node take a snapshot and purge its log. A node that is behind then needs
    /// a snapshot to catch up.
    pub async fn snapshot(&self) {
        for (number, node) in self.running() {
            node.snapshot().await.unwrap_or_else(|error| panic!("node {number}: {error}"));
        }
    }

    /// Waits until all running nodes have applied the same entries, and compares what `value`
    /// returns for each node. Returns the common value.
    ///
    /// Call this while no write is in flight and the network is not partitioned. Call it before you
    /// take a snapshot or restart a node, because either can hide a difference.
    ///
    /// # Errors
    ///
    /// If two nodes differ.
    pub async fn check_replicas<V: PartialEq + Debug>(
        &self,
        value: impl Fn(&S) -> V,
    ) -> Result<V, Divergence> {
        self.check_versions(&value, &value).await
    }

    /// Like [`TestCluster::check_replicas`], for a cluster in which some nodes were
    /// [restarted](TestCluster::restart_as) with the state machine `T`.
    ///
    /// `other_value` is called for the nodes that run `T`. Every node must run either `S` or `T`,
    /// so start a new cluster for each pair of releases.
    ///
    /// # Errors
    ///
    /// If two nodes differ.
    pub async fn check_versions<T: StateMachine, V: PartialEq + Debug>(
        &self,
        value: impl Fn(&S) -> V,
        other_value: impl Fn(&T) -> V,
    ) -> Result<V, Divergence> {
        let start = Instant::now();
        loop {
            let mut replicas = Vec::new();
            for (number, node) in self.running() {
                replicas.push(match node.typed.downcast_ref() {
                    Some(node) => read(number, node, &value).await,
                    None => read(number, self.node_as(number), &other_value).await,
                });
            }

            self.assert_states_are_valid();
            let (last, index, expected) = replicas.pop().expect("a node is running");
            if replicas.iter().all(|replica| replica.1 == index) {
                let Some((other, _, found)) = replicas.iter().find(|replica| replica.2 != expected)
                else {
                    return Ok(expected);
                };
                let values = [found, &expected].map(|value| format!("{value:?}"));
                return Err(Divergence { index, nodes: [*other, last], values });
            }
            assert!(start.elapsed() < TIMEOUT, "writes were still in flight after {TIMEOUT:?}");
        }
    }

    fn assert_states_are_valid(&self) {
        for (number, health) in &self.snapshot_health {
            if self.is_strict
                && let Some(error) = health.first_failure.get()
            {
                panic!("node {number}: {error}");
            }
        }
    }

    fn builder(&self, number: usize) -> Builder<S> {
        let state_dir = self.directory.path().join(number.to_string());
        fs::create_dir_all(&state_dir).expect("create a temporary directory");

        let builder = ReplicatedNode::builder()
            .strict(self.is_strict)
            .state_dir(&state_dir)
            .name(format!("n{number}"))
            .data_dir(DataDir::transient(self.hosts[number].disk.clone()))
            .raft(|raft| raft.heartbeat_interval = Duration::from_millis(30))
            .raft(|raft| raft.election_timeout = Duration::from_millis(300))
            .request_timeout(TIMEOUT)
            .raft(|raft| raft.limits.trailing_bytes = 0)
            .storage(|storage| storage.disk_reserve = DiskReserve::Bytes(0))
            .network(|config| config.transport = Some(self.network.transport(&url(number))));

        if number < self.initial_members {
            builder.initial_members(
                (0..self.initial_members).map(|number| (format!("n{number}"), url(number))),
            )
        } else {
            builder.address(url(number)).join((0..number).map(url))
        }
    }

    fn running(&self) -> impl Iterator<Item = (usize, &AnyNode)> {
        let hosts = self.hosts.iter().enumerate();
        hosts.filter_map(|(number, host)| Some((number, host.node.as_ref()?)))
    }
}

impl<S: StateMachine> Debug for TestCluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running: Vec<usize> = self.running().map(|(number, _)| number).collect();
        f.debug_struct("TestCluster").field("running", &running).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Drop for TestCluster<S> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.assert_states_are_valid();
        }
    }
}

impl Host {
    fn new(number: usize) -> Host {
        Host { disk: SimFiles::new(number as u64), node: None }
    }
}

/// A node of any version of the program.
struct AnyNode {
    typed: Box<dyn Any + Send + Sync>,
    inner: Arc<Inner>,
}

impl AnyNode {
    fn new<S: StateMachine>(node: ReplicatedNode<S>) -> AnyNode {
        AnyNode { inner: Arc::clone(&node.inner), typed: Box::new(node) }
    }

    /// Whether the node is the leader and a quorum confirms it. Waits briefly before returning
    /// false.
    async fn confirm_leadership(&self) -> bool {
        let handle = &self.inner.running.handle;
        let leads = || handle.leadership().borrow().leader == Some(handle.member);
        if leads() && handle.workers.read_index(handle.election_timeout).await.is_ok() && leads() {
            return true;
        }

        handle.wait_for_leader_change().await;
        false
    }

    async fn snapshot(&self) -> Result<(), BoxError> {
        tokio::select! {
            biased;
            taken = self.inner.wait_for_snapshot(true) => Ok(taken.map(drop)?),
            () = self.inner.running.handle.sleep(TIMEOUT) => Err("a snapshot needs a leader".into()),
        }
    }

    async fn crash(&self, disk: &SimFiles) {
        // Record the reason for stopping before the disk crashes, so that the resulting I/O errors
        // are not reported as the node's failure.
        self.inner.running.handle.workers.stop_because(NodeError::Crashed);
        disk.crash();
        let _crashed = self.inner.running.wait().await;
    }
}

async fn read<S: StateMachine, V>(
    number: usize,
    node: &ReplicatedNode<S>,
    value: impl Fn(&S) -> V,
) -> (usize, Index, V) {
    node.inner.catch_up().await.unwrap_or_else(|error| panic!("node {number}: {error}"));
    let read = node
        .inner
        .state
        .read(|applier| (number, applier.applied_index(), value(applier.state().downcast())));
    read.await.unwrap_or_else(|| panic!("node {number} has stopped"))
}

/// The peer URL of a node.
fn url(number: usize) -> String {
    format!("http://n{number}.test:1")
}
