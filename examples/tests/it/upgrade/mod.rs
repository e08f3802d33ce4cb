//! Takes the job queue from version 1 to version 2, as in docs/tutorials/upgrade.md.

#[path = "../../../job_queue/queue.rs"]
mod queue;
#[expect(dead_code, reason = "the test cluster starts the nodes")]
#[path = "../../../job_queue/replication.rs"]
mod replication;
mod version_1;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_raft_core::Index;
use balsa_raft_replica::testing::TestCluster;
use balsa_raft_replica::{Builder, ReplicatedNode, ReplicationError, StateMachine};
use balsa_testkit::wait::until;
use tokio::task::JoinHandle;

use queue::{Command, Job, Queue};

#[tokio::test(flavor = "multi_thread")]
async fn the_job_queue_is_upgraded_rolled_back_and_upgraded_again_under_load() {
    let mut service = Service::start().await;

    // Half upgraded. Node 0 gets a snapshot of version 1, and node 2 one of version 2.
    service.deploy::<Queue>(0).await;
    service.deploy::<Queue>(1).await;
    service.deploy::<version_1::Queue>(2).await;
    let cancelled = service.cluster.node_as::<Queue>(0).write(Command::Cancel(1)).await;
    assert_eq!(cancelled, Err(ReplicationError::NeedsUpgrade { needed: 2, cluster: 1 }));

    // Rolled back.
    service.deploy::<version_1::Queue>(1).await;
    service.deploy::<version_1::Queue>(0).await;

    // Fully upgraded.
    for number in 0..3 {
        service.deploy::<Queue>(number).await;
    }
    let node = service.cluster.node_as::<Queue>(0).clone();
    until("cluster version 2", async || node.format_versions().cluster == 2).await;
    // A worker may take the job first.
    let mut extra_jobs = 0;
    until("a job to be cancelled", async || {
        extra_jobs += 1;
        let pushed = node.write(Command::Push("unwanted".to_owned())).await.expect("push");
        let (id, _) = pushed.expect("a pushed job has an id");
        node.write(Command::Cancel(id)).await.expect("cancel")
    })
    .await;
    // The new field reaches this node in a snapshot.
    service.deploy::<Queue>(1).await;

    for number in 0..3 {
        service.drain(number).await;
    }
    let contents = |it: &Queue| (it.waiting.clone(), it.taken.clone(), it.done, it.cancelled);
    let replicas = service.cluster.check_versions(|_| unreachable!("all are upgraded"), contents);
    let (waiting, taken, done, cancelled) = replicas.await.expect("equal replicas");
    assert_eq!((taken.len(), done, cancelled), (0, service.rounds, 1));
    assert_eq!(waiting.len() as u64, service.rounds + extra_jobs - 1);

    // Now there is no way back.
    service.cluster.crash(1).await;
    let refused = service.cluster.restart_as::<version_1::Queue>(1, Builder::start).await;
    let error = refused.expect_err("version 1 is too old").to_string();
    assert!(error.contains("the data has version 2, and this program only version 1"), "{error}");
}

/// Three nodes, each with a client that keeps writing.
struct Service {
    cluster: TestCluster<version_1::Queue>,
    clients: BTreeMap<usize, Client>,
    /// The rounds of the clients that have ended.
    rounds: u64,
}

impl Service {
    async fn start() -> Service {
        let keep_no_log = |node: Builder<_>| node.catch_up_log_bytes(0);
        let cluster = TestCluster::start_with(3, |_| Ok(Default::default()), keep_no_log).await;
        let clients = (0..3).map(|number| (number, Client::start(cluster.node(number)))).collect();
        Service { cluster, clients, rounds: 0 }
    }

    /// Replaces the program of a node. It stays down until it needs a snapshot to catch up.
    async fn deploy<S: Release>(&mut self, number: usize) {
        self.drain(number).await;
        self.cluster.crash(number).await;

        let logs = || self.clients.values().map(|client| (client.log)());
        let missed = logs().map(|log| log.last).max().expect("two nodes are running");
        until("the others to purge their logs", async || {
            self.cluster.snapshot().await;
            logs().all(|log| log.purged > missed)
        })
        .await;

        self.cluster.restart_as::<S>(number, Builder::start).await.expect("start the node");
        let node = self.cluster.node_as::<S>(number);
        node.read(|_| ()).await.expect("the node catches up");
        self.clients.insert(number, Client::start(node));
    }

    /// Ends the writes through a node, as a load balancer would.
    async fn drain(&mut self, number: usize) {
        let client = self.clients.remove(&number).expect("the node has a client");
        client.should_stop.store(true, Ordering::Relaxed);
        self.rounds += client.rounds.await.expect("no write fails");
    }
}

/// In each round, pushes two jobs and finishes one.
struct Client {
    should_stop: Arc<AtomicBool>,
    rounds: JoinHandle<u64>,
    /// Looks at the log of its node.
    log: Box<dyn Fn() -> LogRange>,
}

struct LogRange {
    purged: Index,
    last: Index,
}

impl Client {
    fn start<S: Release>(node: &ReplicatedNode<S>) -> Client {
        let should_stop = Arc::new(AtomicBool::new(false));
        let rounds = tokio::spawn(Client::run(node.clone(), Arc::clone(&should_stop)));

        let node = node.clone();
        let log = Box::new(move || {
            let status = node.replica().status();
            LogRange { purged: status.base.index, last: status.last.index }
        });
        Client { should_stop, rounds, log }
    }

    async fn run<S: Release>(node: ReplicatedNode<S>, should_stop: Arc<AtomicBool>) -> u64 {
        let mut rounds = 0;
        while !should_stop.load(Ordering::Relaxed) {
            for _ in 0..2 {
                node.write(S::PUSH(format!("job {rounds}"))).await.expect("push");
            }
            let job = node.write(S::TAKE(60)).await.expect("take");
            let (id, _) = job.clone().expect("a job is waiting");
            assert_eq!(node.write(S::FINISH(id)).await, Ok(job));
            rounds += 1;
        }
        rounds
    }
}

/// The commands that both versions have.
trait Release: StateMachine<Reply = Job> + Default {
    const PUSH: fn(String) -> Self::Command;
    const TAKE: fn(u32) -> Self::Command;
    const FINISH: fn(u64) -> Self::Command;
}

impl Release for version_1::Queue {
    const PUSH: fn(String) -> version_1::Command = version_1::Command::Push;
    const TAKE: fn(u32) -> version_1::Command = version_1::Command::Take;
    const FINISH: fn(u64) -> version_1::Command = version_1::Command::Finish;
}

impl Release for Queue {
    const PUSH: fn(String) -> Command = Command::Push;
    const TAKE: fn(u32) -> Command = Command::Take;
    const FINISH: fn(u64) -> Command = Command::Finish;
}
