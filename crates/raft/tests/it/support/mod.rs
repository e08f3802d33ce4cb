//! Shared code of the tests.

pub(crate) mod file_counter;
pub(crate) mod hosts;
pub(crate) mod machines;
pub(crate) mod metrics;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, StateMachine};
use balsa_testkit::election::{LONG_TIMEOUT, campaign};
use balsa_testkit::wait::STEP_TIMEOUT;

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

/// Waits for something, for at most [`STEP_TIMEOUT`].
pub(crate) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(STEP_TIMEOUT, future).await;
    done.unwrap_or_else(|_| panic!("not within {STEP_TIMEOUT:?}: {what}"))
}
