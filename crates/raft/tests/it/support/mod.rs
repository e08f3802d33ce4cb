//! Shared code of the tests.

pub(crate) mod file_counter;
pub(crate) mod hosts;
pub(crate) mod machines;
pub(crate) mod metrics;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, Replicated, ReplicatedNode, StateMachine};
use balsa_testkit::election::{LONG_TIMEOUT, campaign};
use balsa_testkit::wait::{STEP_TIMEOUT, until};

/// Starts three nodes. Node 0 leads until it stops.
pub(crate) async fn stable_cluster<S: StateMachine + Default>(
    configure: impl Fn(Builder<S>) -> Builder<S> + Send + Sync + 'static,
) -> TestCluster<S> {
    let configure =
        move |node: Builder<S>| configure(node.raft(|raft| raft.election_timeout = LONG_TIMEOUT));
    let cluster = TestCluster::start_with(3, |_| Ok(S::default()), configure).await;
    let first = cluster.node(0).replica();
    campaign(&first.status(), |event| first.workers.deliver(event));
    assert_eq!(cluster.leader().await, 0);
    cluster
}

/// Stops a node gracefully, and restarts it with another release.
pub(crate) async fn deploy<S: Replicated + Default>(
    cluster: &mut TestCluster<impl StateMachine>,
    number: usize,
) -> ReplicatedNode<S> {
    cluster.stop(number).await;
    cluster.restart_as::<S>(number, Builder::start).await.expect("start the release");
    cluster.node_as(number).clone()
}

/// Waits until a node is connected to all members, and so knows their versions.
pub(crate) async fn until_connected(node: &ReplicatedNode<impl StateMachine>) {
    until("all members to be connected", async || {
        node.members().iter().all(|member| node.replica().handshake(member.id).is_some())
    })
    .await;
}

/// Waits until these nodes, which run `S`, have purged all writes so far from their logs.
pub(crate) async fn purge_logs<S: StateMachine>(
    cluster: &TestCluster<impl StateMachine>,
    numbers: &[usize],
) {
    for &number in numbers {
        let node = cluster.node_as::<S>(number);
        node.read(|_| ()).await.expect("read");
        let index = node.take_snapshot().await.expect("take a snapshot");
        until("a purge", async || node.status().base.index >= index).await;
    }
}

/// Waits for something, for at most [`STEP_TIMEOUT`].
pub(crate) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(STEP_TIMEOUT, future).await;
    done.unwrap_or_else(|_| panic!("not within {STEP_TIMEOUT:?}: {what}"))
}
