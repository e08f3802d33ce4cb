//! A start returns when the node has recovered, and the node is ready once it has a quorum.

use std::pin::pin;
use std::task::{Context, Waker};

use balsa_raft::testing::TestCluster;
use balsa_raft::{NodeError, NotReady, ReplicatedNode, StartError};
use balsa_testkit::wait::STEP_TIMEOUT;

use crate::support::hosts::on_trial;
use crate::support::machines::machine;

machine!(Counter { total: u64 }, |state, amount: u64| -> () { state.total += amount }
    const VERSION: u32 = 2;
);

#[tokio::test]
async fn a_node_recovers_alone_and_is_ready_with_a_quorum() {
    let mut cluster = TestCluster::start_with(2, |_| Ok(Counter::default()), on_trial).await;
    for _ in 0..20 {
        cluster.node(0).write_batch([1; 1000]).await.expect("write");
    }
    // A power failure could lose the record of what is committed.
    cluster.stop(0).await;
    cluster.stop(1).await;

    cluster.restart(0).await;
    let node = cluster.node(0).clone();
    assert_eq!(node.read_local(|counter| counter.total).await, Ok(20_000));
    assert_eq!(node.check_ready(), Err(NotReady::NoLeader));
    let mut first_seen = pin!(node.wait_for(|counter| Some(counter.total)));
    assert!(first_seen.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    cluster.restart(1).await;
    assert_eq!(first_seen.await, Ok(20_000));

    cluster.crash(1).await;
    let mut leadership = node.replica().leadership();
    leadership.wait_for(|now| now.leader.is_none()).await.expect("the node is running");
    assert_eq!(node.check_ready(), Ok(()), "a node stays ready");
}

#[tokio::test]
async fn a_stop_ends_the_wait_for_readiness() {
    let mut cluster = TestCluster::<Counter>::start(2).await;
    cluster.crash(0).await;
    cluster.crash(1).await;
    cluster.restart(0).await;

    let node = cluster.node(0);
    let (ready, _) = tokio::join!(node.wait_until_ready(), node.stop());
    assert!(ready.is_err());
    assert_eq!(node.check_ready(), Err(NotReady::Stopped));
}

#[tokio::test]
async fn a_failed_replay_fails_the_start_and_releases_the_directory() {
    machine!(Broken { total: u64 }, |_state, _: u64| -> () { panic!("this release has a bug") });

    let directory = tempfile::tempdir().expect("create temp dir");
    let builder = || {
        on_trial(ReplicatedNode::<Counter>::builder())
            .data_dir(directory.path())
            .request_timeout(STEP_TIMEOUT)
    };
    let node = builder().start().await.expect("start node");
    node.write(1).await.expect("write");
    node.stop().await.expect("stop the node");

    let error = ReplicatedNode::<Broken>::builder().data_dir(directory.path()).start().await.err();
    assert!(matches!(error, Some(StartError::Ended(NodeError::Panicked(_)))), "{error:?}");

    let node = builder().start().await.expect("start node again");
    assert_eq!(node.wait_for(|counter| Some(counter.total)).await, Ok(1));
    node.stop().await.expect("stop the node");
}
