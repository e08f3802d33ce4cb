//! Takes the job queue through three releases, as in docs/tutorials/upgrade.md.

#[path = "../../../job_queue/queue.rs"]
mod queue;
#[expect(dead_code, reason = "the test cluster starts the nodes")]
#[path = "../../../job_queue/replication.rs"]
mod replication;
mod version_1;
mod version_3;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_raft::testing::{Samples, TestCluster};
use balsa_raft::{Builder, ReplicatedNode, ReplicationError, StateMachine};
use balsa_raft_core::Index;
use balsa_testkit::wait::until;
use tokio::task::JoinHandle;

use queue::{Command, Job, Queue};

#[tokio::test(flavor = "multi_thread")]
async fn the_job_queue_goes_through_three_releases_under_load() {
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

    // Version 3 changes types. Half upgraded, nodes 0 and 2 get each other's kind of snapshot.
    service.deploy::<version_3::Queue>(0).await;
    service.deploy::<version_3::Queue>(1).await;
    service.deploy::<Queue>(2).await;
    let take = || version_3::Command::Take { ticks: 60, worker: Some("Ada".to_owned()) };
    let taken = service.cluster.node_as::<version_3::Queue>(0).write(take()).await;
    assert_eq!(taken, Err(ReplicationError::NeedsUpgrade { needed: 3, cluster: 2 }));

    // One node is rolled back, and then all are upgraded.
    service.deploy::<Queue>(1).await;
    service.deploy::<version_3::Queue>(1).await;
    service.deploy::<version_3::Queue>(2).await;
    let node = service.cluster.node_as::<version_3::Queue>(0).clone();
    until("cluster version 3", async || node.format_versions().cluster == 3).await;
    node.write(version_3::Command::Push("for Ada".to_owned())).await.expect("push");
    node.write(take()).await.expect("take").expect("a job is waiting");
    // The worker's name reaches this node in a snapshot.
    service.deploy::<version_3::Queue>(1).await;

    for number in 0..3 {
        service.drain(number).await;
    }
    let contents = |queue: &version_3::Queue| {
        (queue.waiting.clone(), queue.taken.clone(), queue.done, queue.cancelled)
    };
    let replicas = service.cluster.check_versions(|_| unreachable!("all are upgraded"), contents);
    let (waiting, taken, done, cancelled) = replicas.await.expect("equal replicas");
    let workers: Vec<_> = taken.values().map(|lease| lease.worker.as_deref()).collect();
    assert_eq!((workers, done, cancelled), (vec![Some("Ada")], service.rounds, 1));
    assert_eq!(waiting.len() as u64, service.rounds + extra_jobs - 1);

    // Now there is no way back.
    service.cluster.crash(1).await;
    let refused = service.cluster.restart_as::<Queue>(1, Builder::start).await;
    let error = refused.expect_err("version 2 is too old").to_string();
    assert!(error.contains("the data has version 3, and this program only version 2"), "{error}");
}

#[test]
fn each_release_reads_the_samples_of_the_previous_one() -> Result<(), balsa_raft::BoxError> {
    use version_1::Command::{Finish, Push, Take, Tick};

    let commands = [Push("a".into()), Push("b".into()), Take(2), Tick, Finish(2)];
    let released = Samples::record(version_1::Queue::default(), commands, 1)?;
    released.replay::<Queue>()?.replay::<version_1::Queue>()?;

    let push = || Command::Push("a".into());
    let commands = || [push(), push(), Command::Take(2), Command::Cancel(2)];
    Samples::record(Queue::default(), commands(), 1)?.replay::<version_1::Queue>()?;

    let released = Samples::record(Queue::default(), commands(), 2)?;
    released.replay::<version_3::Queue>()?.replay::<Queue>()?;
    Ok(())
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
        let keep_no_log = |node: Builder<_>| node.raft(|raft| raft.limits.catch_up_bytes = 0);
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
            let status = node.status();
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

/// The commands that all versions have.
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

impl Release for version_3::Queue {
    const PUSH: fn(String) -> version_3::Command = version_3::Command::Push;
    const TAKE: fn(u32) -> version_3::Command =
        |ticks| version_3::Command::Take { ticks, worker: None };
    const FINISH: fn(u64) -> version_3::Command = version_3::Command::Finish;
}
