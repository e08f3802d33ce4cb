//! Tests of [`TestCluster`] itself.

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, NodeError, Replicated, StartError};
use serde::{Deserialize, Serialize};

use crate::support::file_counter::FileCounter;
use crate::support::hosts::Counter;
use crate::support::machines::machine;

/// A later version of [`Counter`], with a bug: it ignores large amounts.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct PickyCounter(u64);

impl Replicated for PickyCounter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        if amount < 100 {
            self.0 += amount;
        }
        self.0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_does_not_flush_the_state_machine_and_loses_no_write() {
    let mut cluster = TestCluster::start_with(1, FileCounter::open, |builder| builder).await;
    let node = cluster.node(0).clone();
    node.write(5).await.expect("write");
    cluster.snapshot().await;
    node.write(1).await.expect("write");

    cluster.crash(0).await;
    assert!(matches!(node.wait().await, Err(NodeError::Crashed)));

    cluster.restart(0).await;
    let totals = cluster.node(0).read(|counter| (counter.opened_with, counter.total())).await;
    assert_eq!(totals.expect("read"), (5, 6), "only the snapshot has flushed the file");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_have_joined_keep_the_cluster_running() {
    let mut cluster = TestCluster::<Counter>::start(1).await;
    cluster.node(0).write(5).await.expect("write");
    assert_eq!(cluster.join().await, 1);
    assert_eq!(cluster.join().await, 2);

    cluster.crash(2).await;
    cluster.restart(2).await;
    cluster.crash(0).await;
    cluster.node(2).write(1).await.expect("write");
    assert_eq!(cluster.check_replicas(|counter| counter.0).await, Ok(6));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_versions_run_side_by_side_and_are_compared() {
    let mut cluster = TestCluster::<Counter>::start(3).await;
    cluster.node(0).write(5).await.expect("write");

    cluster.crash(0).await;
    let failed = cluster.restart_as::<PickyCounter>(0, |builder: Builder<_>| {
        builder.start_with(|_| Err("no".into()))
    });
    assert!(matches!(failed.await, Err(StartError::StateMachine(_))));
    cluster.restart_as::<PickyCounter>(0, Builder::start).await.expect("upgrade");
    cluster.node_as::<PickyCounter>(0).write(1).await.expect("write");
    assert_eq!(cluster.check_versions(|old| old.0, |new: &PickyCounter| new.0).await, Ok(6));

    cluster.node(1).write(100).await.expect("write");
    let compared = cluster.check_versions(|old| old.0, |new: &PickyCounter| new.0).await;
    assert_eq!(compared.expect_err("the versions differ").values, ["6", "106"]);

    cluster.crash(0).await;
    cluster.restart(0).await;
    assert_eq!(cluster.check_replicas(|counter| counter.0).await, Ok(106));
}

#[tokio::test(flavor = "multi_thread")]
#[should_panic = "does not survive a snapshot (it decodes to another value at `lossy`"]
async fn a_test_fails_for_a_lossy_state_that_lasts_for_one_write() {
    machine!(Flag { lossy: Option<()> }, |state, is_set: bool| -> () {
        state.lossy = is_set.then_some(());
    });

    let cluster = TestCluster::<Flag>::start(1).await;
    let node = cluster.node(0);
    for write in 1..20 {
        node.write(write == 13).await.expect("write");
    }
}
