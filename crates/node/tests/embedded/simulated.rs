//! Whole nodes on one thread, in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use balsa_node::cluster::{NodeError, RoleName};
use balsa_node::config::{
    AuthConfig, DataDir, MemoryLimit, Observer, SegmentLogFactory, SimulatedProcess,
};
use balsa_node::kv::{KeyRange, PutRequest};
use balsa_node::service::server::Backend;
use balsa_node::{Client, Error, Node, NodeBuilder};
use balsa_raft::{Replicated, ReplicatedNode};
use balsa_raft_core::Random;
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_storage::testing::{Outage, SimFiles};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub(crate) const URLS: [&str; 3] =
    ["http://10.0.0.1:2380", "http://10.0.0.2:2380", "http://10.0.0.3:2380"];

const TTL: Duration = Duration::from_secs(5);

#[test]
fn a_seed_decides_the_run_of_a_single_node() {
    assert_is_deterministic(async |seed, history| {
        let directory = TempDir::new().unwrap();
        let (_process, node) = start(seed, &history, single(&directory)).await;
        use_every_feature(&history, &[node.client()]).await;
        history.record(node.stop().await);
    });
}

#[test]
fn a_seed_decides_the_run_of_a_cluster_whose_leader_crashes() {
    assert_is_deterministic(async |seed, history| {
        let mut cluster = SimulatedCluster::new(Random::new(seed), &history);
        for member in 0..URLS.len() {
            cluster.restart(member).await;
        }
        let is_leader = |client: &Client| client.maintenance().status().role == RoleName::Leader;
        let leader = cluster.heal().await.iter().position(is_leader).unwrap();
        cluster.crash(leader);
        sleep(TTL).await;
        cluster.restart(leader).await;

        let clients = cluster.heal().await;
        use_every_feature(&history, &clients).await;
        // The new member's id depends on the time of day.
        let added = clients[0].cluster().member_add_as_learner(["http://10.0.0.4:2380"]).await;
        history.record(added.unwrap());
    });
}

#[test]
fn a_seed_decides_the_run_of_replicated_nodes_that_join() {
    assert_is_deterministic(async |seed, history| {
        let network = LocalNetwork::default();
        network.set_latency(|_, _| Duration::from_millis(1));
        let mut seeds = Random::new(seed);
        let mut nodes = Vec::new();
        for url in URLS {
            let process = process(seeds.bits(), &history);
            let builder = ReplicatedNode::<Counter>::builder()
                .name(url)
                .address(url)
                .join(URLS.into_iter().take(nodes.len().min(1)))
                .in_memory()
                .runtime(|runtime| runtime.environment = process.environment())
                .network(|config| config.transport = Some(network.transport(url)))
                .runtime(|runtime| runtime.observer = Arc::clone(&history) as _);
            let node = process.spawn(builder.start()).await.unwrap().expect("start node");
            node.wait_until_voter().await.unwrap();
            nodes.push(node);
        }

        // Concurrent writes through one node share an entry.
        let mut writes = JoinSet::new();
        for (node, amount) in nodes.iter().cloned().cycle().zip(1..=12) {
            writes.spawn(async move { node.write(amount).await.unwrap() });
        }
        history.record(writes.join_all().await);
        for node in &nodes {
            assert_eq!(node.read(|counter| counter.0).await, Ok(78));
        }
    });
}

#[test]
fn a_crash_ends_all_tasks_and_calls_and_writes_nothing() {
    simulate(async {
        let directory = TempDir::new().unwrap();
        let history = EventLog::new();
        let (process, node) = start(1, &history, single(&directory)).await;
        let client = node.client();
        client.put("synced", "").await.unwrap();
        let lock = client.lock("job", TTL).await.unwrap();
        let mut watch = client.watch(KeyRange::single("unsynced")).unwrap();

        // The put waits for the log worker, which a graceful stop would let finish.
        process.delay_workers(|_| Duration::from_millis(100));
        let put = tokio::spawn({
            let client = client.clone();
            async move { client.put("unsynced", "").await }
        });
        sleep(Duration::from_millis(50)).await;
        assert!(!put.is_finished());

        let events = history.lines().len();
        let crashed = Instant::now();
        process.crash();
        assert!(client.get("synced").await.is_err());
        assert!(put.await.unwrap().is_err());
        assert_eq!(watch.next().await, Some(Err(Error::Stopped)));
        assert!(matches!(node.wait().await, Err(NodeError::Crashed)));
        lock.lost().await;
        assert_eq!(crashed.elapsed(), Duration::ZERO, "nothing waits for a timeout");

        // This would revoke the lease in a new task.
        drop(lock);
        sleep(TTL).await;
        assert_eq!(history.lines()[events..], [""; 0], "a worker has run after the crash");
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);

        let (_process, node) = start(2, &history, single(&directory)).await;
        assert!(node.client().get("synced").await.unwrap().is_some());
        assert!(node.client().get("unsynced").await.unwrap().is_none());
    });
}

/// Leases, a contended lock, a watch, a login, a backup and a defragmentation, spread over clients.
async fn use_every_feature(history: &Arc<EventLog>, clients: &[Client]) {
    let first = &clients[0];
    let last = &clients[clients.len() - 1];
    last.wait_until_ready().await.unwrap();
    let mut watch = last.watch(KeyRange::from_key("")).unwrap();

    let held = last.hold_lease(TTL).await.unwrap();
    let abandoned = first.grant_lease(TTL).await.unwrap().lease;
    for (key, lease) in [("held", held.id()), ("abandoned", abandoned)] {
        first.put_with(PutRequest { lease, ..PutRequest::new(key, "") }).await.unwrap();
    }

    let mut holders = JoinSet::new();
    for (number, client) in clients.iter().cloned().cycle().take(4).enumerate() {
        let history = Arc::clone(history);
        holders.spawn(async move {
            let lock = client.lock("job", TTL).await.unwrap();
            history.record((number, lock.key()));
            sleep(2 * TTL).await;
            assert!(client.get(lock.key().clone()).await.unwrap().is_some(), "the lock is lost");
            lock.release().await.unwrap();
        });
    }
    holders.join_all().await;
    assert!(first.get("held").await.unwrap().is_some());
    assert!(first.get("abandoned").await.unwrap().is_none());

    // Two puts and an expiry, and a put and a deletion for each lock.
    for _ in 0..3 + 4 * 2 {
        history.record(watch.next().await.unwrap().unwrap());
    }

    first.auth().add_user("root", Some("secret")).await.unwrap();
    first.auth().grant_role("root", "root").await.unwrap();
    first.auth().enable().await.unwrap();
    let backend = Backend::from(last.clone());
    let caller = backend.check_password("root", "secret", None).await.unwrap();
    history.record(backend.issue_simple_token(caller).await.unwrap());

    // More than a backup queues outside a simulation.
    for number in 0..3 {
        first.put(format!("large/{number}"), vec![0; 1 << 20]).await.unwrap();
    }
    let mut backup = last.maintenance().backup().await.unwrap();
    while let Some(chunk) = backup.next().await.unwrap() {
        if backup.remaining_bytes() == 0 {
            history.record(chunk);
        }
    }
    last.maintenance().defragment().await.unwrap();
    history.record(last.maintenance().state_hash().await.unwrap());
}

/// Three store nodes, with simulated disks and links.
pub(crate) struct SimulatedCluster {
    pub random: Random,
    pub network: LocalNetwork,
    history: Arc<EventLog>,
    disks: Vec<SimFiles>,
    running: BTreeMap<usize, (SimulatedProcess, Node)>,
}

impl SimulatedCluster {
    /// Creates a cluster without starting its members.
    pub(crate) fn new(mut random: Random, history: &Arc<EventLog>) -> SimulatedCluster {
        let network = LocalNetwork::default();
        let latencies = Mutex::new(random.fork("latencies"));
        network.set_latency(move |_, _| Duration::from_millis(latencies.lock().unwrap().below(5)));
        let disks = URLS.iter().map(|_| SimFiles::new(random.bits())).collect();
        let history = Arc::clone(history);
        SimulatedCluster { random, network, history, disks, running: BTreeMap::new() }
    }

    pub(crate) fn builder(&self, member: usize) -> NodeBuilder {
        Node::builder()
            .name(URLS[member])
            .data_dir(DataDir::new(self.disks[member].clone()))
            .storage(|storage| {
                storage.log_store = Some(Arc::new(SegmentLogFactory { segment_bytes: 8 * 1024 }))
            })
            .initial_members(URLS.map(|url| (url, url)))
            .raft(|raft| raft.limits.snapshot_entries = 10)
            .state_in_memory()
    }

    pub(crate) fn client(&self, member: usize) -> Client {
        self.running[&member].1.client()
    }

    /// Cuts a member's power if it is running.
    fn crash(&mut self, member: usize) {
        if let Some((process, _)) = self.running.remove(&member) {
            process.crash();
            self.network.kill(URLS[member]);
            self.disks[member] = self.disks[member].restart(Outage::PowerLoss);
        }
    }

    /// Cuts a member's power if it is running, and starts it.
    pub(crate) async fn restart(&mut self, member: usize) {
        self.crash(member);
        let builder = self
            .builder(member)
            .network(|config| config.transport = Some(self.network.transport(URLS[member])));
        self.running.insert(member, start(self.random.bits(), &self.history, builder).await);
    }

    /// Ends the partitions, and returns clients of all members once they have caught up.
    pub(crate) async fn heal(&self) -> Vec<Client> {
        self.network.heal();
        let clients: Vec<Client> = self.running.values().map(|(_, node)| node.client()).collect();
        for client in &clients {
            while client.read_barrier().await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        }
        clients
    }
}

fn single(directory: &TempDir) -> NodeBuilder {
    Node::builder().data_dir(directory.path())
}

/// A process whose workers take up to 3 ms for a run.
fn process(seed: u64, history: &EventLog) -> SimulatedProcess {
    let process = SimulatedProcess::new(seed, UNIX_EPOCH + history.start.elapsed());
    let mut random = Random::new(seed).fork("delays");
    process.delay_workers(move |_| Duration::from_millis(random.below(4)));
    process
}

/// Starts a store node in a new process.
pub(crate) async fn start(
    seed: u64,
    history: &Arc<EventLog>,
    builder: NodeBuilder,
) -> (SimulatedProcess, Node) {
    let process = process(seed, history);
    let builder = builder
        .runtime(|runtime| runtime.environment = process.environment())
        .state_in_memory()
        .memory_limit(MemoryLimit::from_bytes(1 << 30))
        .auth(AuthConfig { bcrypt_cost: 4, ..Default::default() })
        .runtime(|runtime| runtime.observer = Arc::clone(history) as _);
    let node = process.spawn(builder.start()).await.unwrap().expect("start node");
    (process, node)
}

fn assert_is_deterministic(scenario: impl AsyncFn(u64, Arc<EventLog>)) {
    let run = |seed| {
        simulate(async {
            let history = EventLog::new();
            scenario(seed, Arc::clone(&history)).await;
            history.lines()
        })
    };

    let mut runs = BTreeSet::new();
    for seed in [1, 2] {
        let first = run(seed);
        let second = run(seed);
        let difference = first.iter().zip(&second).find(|(one, other)| one != other);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(runs.insert(first), "seed {seed} repeats the run of another");
    }
}

/// Runs a simulation, and fails if it has used a second thread or does not end in a virtual hour.
pub(crate) fn simulate<T>(simulation: impl Future<Output = T>) -> T {
    let threads = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&threads);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .on_thread_start(move || *counter.lock().unwrap() += 1)
        .build()
        .unwrap();

    let bounded = async { tokio::time::timeout(Duration::from_secs(3600), simulation).await };
    let output = runtime.block_on(bounded).expect("the simulation ends");
    assert_eq!(*threads.lock().unwrap(), 0, "blocking work has left the simulation's thread");
    output
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl Replicated for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

/// Everything that nodes and clients have done, in order and with its time.
pub(crate) struct EventLog {
    start: Instant,
    lines: Mutex<Vec<String>>,
}

impl EventLog {
    pub(crate) fn new() -> Arc<EventLog> {
        Arc::new(EventLog { start: Instant::now(), lines: Mutex::default() })
    }

    fn record(&self, event: impl Debug) {
        self.lines.lock().unwrap().push(format!("{:?} {event:?}", self.start.elapsed()));
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }
}

impl Observer for EventLog {
    fn notice(&self, notice: &Notice) {
        self.record(notice);
    }

    fn worker_ran(&self, worker: Worker, took: Duration) {
        self.record((worker, took));
    }
}
