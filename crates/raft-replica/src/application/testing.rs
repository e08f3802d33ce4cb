//! A cluster in one process, for testing your own state machine. Needs the feature `testing`.
//!
//! ```
//! use balsa_raft_replica::testing::TestCluster;
//! # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl balsa_raft_replica::Replicated for Counter {
//! #     type Command = u64;
//! #     type Reply = ();
//! #     fn apply(&mut self, amount: u64) { self.0 += amount }
//! # }
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = TestCluster::<Counter>::start(3).await;
//! cluster.node(0).write(5).await?;
//!
//! // Node 2 misses a write, and catches up from a snapshot.
//! cluster.crash(2).await;
//! cluster.node(1).write(1).await?;
//! cluster.snapshot().await;
//! cluster.restart(2).await;
//!
//! assert_eq!(cluster.check_replicas(|counter| counter.0).await?, 6);
//! # Ok(())
//! # }
//! ```

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::Index;
use balsa_raft_machine::{BoxError, StateMachine};
use balsa_raft_net::local::LocalNetwork;
use tempfile::TempDir;
use tokio::time::Instant;

use super::ReplicatedNode;
use crate::builder::Builder;
use crate::space::DiskReserve;

/// How long a call or a method of the cluster may take. It is only reached if a test fails.
const TIMEOUT: Duration = Duration::from_secs(30);

type Open<S> = Arc<dyn Fn(&Path) -> Result<S, BoxError> + Send + Sync>;
type Configure<S> = Box<dyn Fn(Builder<S>) -> Builder<S> + Send + Sync>;

/// A fixed number of real nodes, numbered from 0. They have temporary data directories and an
/// election timeout of 300 ms, and exchange messages by function calls.
///
/// The methods panic if a node does not exist, is not in the state that they need, or fails.
pub struct TestCluster<S: StateMachine> {
    /// `None` for a node that has crashed.
    nodes: Vec<Option<ReplicatedNode<S>>>,
    network: LocalNetwork,
    open: Open<S>,
    configure: Configure<S>,
    directory: TempDir,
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
    /// The last entry that both have applied.
    pub index: Index,
    /// Their numbers.
    pub nodes: [usize; 2],
    /// Their values, formatted with `Debug`.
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
            nodes: vec![None; nodes],
            network: LocalNetwork::default(),
            open: Arc::new(open),
            configure: Box::new(configure),
            directory: TempDir::new().expect("create a temporary directory"),
        };
        for number in 0..nodes {
            cluster.restart(number).await;
        }
        cluster
    }

    /// A running node. After a crash, the calls of its clones fail.
    pub fn node(&self, number: usize) -> &ReplicatedNode<S> {
        self.nodes[number].as_ref().unwrap_or_else(|| panic!("node {number} has crashed"))
    }

    /// Waits until a node leads with the support of a majority, and returns its number.
    pub async fn leader(&self) -> usize {
        let start = Instant::now();
        loop {
            for (number, node) in self.running() {
                let handle = &node.0.running.handle;
                let leads = || node.leader() == Some(node.id());
                if leads()
                    && handle.workers.read_index(handle.election_timeout).await.is_ok()
                    && leads()
                {
                    return number;
                }
                handle.wait_for_leader_change().await;
            }
            assert!(start.elapsed() < TIMEOUT, "no leader was elected within {TIMEOUT:?}");
        }
    }

    /// Disconnects a node and stops it without a leader transfer. Its state machine is dropped, and
    /// its files stay. Unlike a power failure, this does not discard unsynced data.
    pub async fn crash(&mut self, number: usize) {
        self.network.kill(&url(number));
        let _ = self.node(number).0.running.workers.stop().await;
        self.nodes[number] = None;
    }

    /// Starts a crashed node from its files.
    pub async fn restart(&mut self, number: usize) {
        assert!(self.nodes[number].is_none(), "node {number} is running");
        let members = (0..self.nodes.len()).map(|it| (format!("n{it}"), url(it)));
        let open = Arc::clone(&self.open);
        let mut builder = ReplicatedNode::builder()
            .name(format!("n{number}"))
            .initial_members(members)
            .data_dir(self.directory.path().join(number.to_string()))
            .heartbeat_interval(Duration::from_millis(30))
            .election_timeout(Duration::from_millis(300))
            .request_timeout(TIMEOUT)
            .transport(self.network.transport(&url(number)));
        builder.settings.raft_limits.trailing_bytes = 0;
        // A test needs no ballast.
        builder.settings.disk_reserve = DiskReserve::Bytes(0);
        let started = (self.configure)(builder).start_with(move |path| open(path)).await;
        let node = started.unwrap_or_else(|error| panic!("node {number} cannot start: {error}"));
        self.nodes[number] = Some(node);
    }

    /// Separates these nodes from the others, until [`TestCluster::heal`].
    pub fn partition(&self, group: &[usize]) {
        for outside in (0..self.nodes.len()).filter(|number| !group.contains(number)) {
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
            let taken = tokio::select! {
                biased;
                taken = node.take_snapshot() => taken,
                () = node.0.running.handle.sleep(TIMEOUT) => panic!("node {number} needs a leader"),
            };
            taken.unwrap_or_else(|error| panic!("node {number}: {error}"));
        }
    }

    /// Waits until all running nodes have applied the same entries, and compares what `value`
    /// returns for each. Returns the common value. Call it while no write is in flight and the
    /// network is whole, and before a snapshot or a restart hides a difference.
    ///
    /// # Errors
    ///
    /// If two nodes differ.
    pub async fn check_replicas<T: PartialEq + Debug>(
        &self,
        value: impl Fn(&S) -> T,
    ) -> Result<T, Divergence> {
        let start = Instant::now();
        loop {
            let mut replicas = Vec::new();
            for (number, node) in self.running() {
                node.read(|_| ()).await.unwrap_or_else(|error| panic!("node {number}: {error}"));
                let read = node.0.state.read(|it| (number, it.applied_index(), value(it.state())));
                replicas.push(read.await.unwrap_or_else(|| panic!("node {number} has stopped")));
            }
            let (last, index, expected) = replicas.pop().expect("a node is running");
            if replicas.iter().all(|replica| replica.1 == index) {
                let Some((other, _, found)) = replicas.iter().find(|it| it.2 != expected) else {
                    return Ok(expected);
                };
                let values = [found, &expected].map(|value| format!("{value:?}"));
                return Err(Divergence { index, nodes: [*other, last], values });
            }
            assert!(start.elapsed() < TIMEOUT, "writes were still in flight after {TIMEOUT:?}");
        }
    }

    fn running(&self) -> impl Iterator<Item = (usize, &ReplicatedNode<S>)> {
        self.nodes.iter().enumerate().filter_map(|(number, node)| Some((number, node.as_ref()?)))
    }
}

/// The peer URL of a node.
fn url(number: usize) -> String {
    format!("http://n{number}.test:1")
}
