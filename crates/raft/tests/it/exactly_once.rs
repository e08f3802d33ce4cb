//! Tests of writes, waiting and leader tasks, in a [`TestCluster`].

use std::collections::HashSet;
use std::future::poll_fn;
use std::io::Read;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use balsa_raft::testing::TestCluster;
use balsa_raft::{
    Batch, BoxError, Builder, ReplicatedNode, ReplicationError, Row, SnapshotWriter, StateMachine,
};
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::support::hosts::Counter;
use crate::support::machines::machine;
use crate::support::metrics::Values;
use crate::support::{in_time, stable_cluster};

/// Lets the cluster apply a follower's write without the follower's knowledge, and then sends the
/// follower a snapshot, so that it must retry. Returns the result of that write.
async fn retry_after_a_snapshot(table_bytes: u64) -> Result<u64, ReplicationError> {
    let cluster = stable_cluster::<Counter>(move |node| node.reply_table_bytes(table_bytes)).await;
    let leader = cluster.node(0);
    let follower = cluster.node(1).clone();
    follower.read(|_| ()).await.expect("read");
    cluster.cut(0, 1);
    let write = tokio::spawn(async move { follower.write(1).await });
    let applied = leader.wait_for(|total| (total.0 == 1).then_some(()));
    in_time("the leader applies the write", applied).await.expect("the leader runs");
    assert_eq!(leader.write(10).await, Ok(11));
    cluster.snapshot().await;
    assert!(!write.is_finished());
    cluster.heal();
    let result = write.await.expect("join the task");
    assert_eq!(cluster.check_replicas(|total| total.0).await, Ok(11));
    result
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_the_first_reply_from_a_snapshot() {
    assert_eq!(retry_after_a_snapshot(1000).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_after_expiry_fails_instead_of_applying_twice() {
    assert_eq!(retry_after_a_snapshot(0).await, Err(ReplicationError::Expired));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_runtime_does_not_hold_up_the_writes_of_another() {
    let cluster = TestCluster::<Counter>::start(1).await;
    let node = cluster.node(cluster.leader().await);
    let blocked = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .expect("build a runtime");
    let (_unblock, blocker) = std::sync::mpsc::channel::<()>();
    blocked.spawn(async move { blocker.recv() });
    // The first write is alone, and the second opens a group on the blocked runtime.
    let mut stalled = [Box::pin(node.write(0)), Box::pin(node.write(0))];
    for write in &mut stalled {
        let _entered = blocked.enter();
        let _ = write.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    }
    assert_eq!(in_time("the write completes", node.write(1)).await, Ok(1));
    blocked.shutdown_background();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_remembered_across_nodes_and_restarts_until_it_is_evicted() {
    let configure =
        |node: Builder<Counter>| node.reply_table_bytes(1000).key_window(Duration::ZERO);
    let mut cluster = TestCluster::start_with(3, |_| Ok(Counter(0)), configure).await;
    assert_eq!(cluster.node(0).write_with_key("first", 1).await, Ok(1));
    cluster.check_replicas(|total| total.0).await.expect("equal replicas");
    cluster.snapshot().await;
    for node in 0..3 {
        cluster.crash(node).await;
        cluster.restart(node).await;
    }
    assert_eq!(cluster.node(1).write_with_key("first", 7).await, Ok(1));
    for key in 0..4 {
        cluster.node(2).write_with_key([key], 0).await.expect("write");
    }
    assert_eq!(cluster.node(1).write_with_key("first", 1).await, Ok(2));
    let empty = cluster.node(1).write_with_key("", 1).await;
    assert_eq!(empty, Err(ReplicationError::InvalidKey { bytes: 0 }));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_get_their_own_replies_through_crashes_and_partitions() {
    const WRITES_BETWEEN_FAULTS: u64 = 1000;
    let mut cluster = TestCluster::<Counter>::start(3).await;
    let mut clients = JoinSet::new();
    let stop = CancellationToken::new();
    for _ in 0..100 {
        let stop = stop.clone();
        let node = cluster.node(0).clone();
        clients.spawn(async move {
            let mut replies = Vec::new();
            while !stop.is_cancelled() {
                replies.push(node.write(1).await.expect("write"));
            }
            replies
        });
    }
    for fault in 1..=6 {
        let before = cluster.node(0).read_local(|total| total.0).await.expect("read");
        let progress = cluster
            .node(0)
            .wait_for(|total| (total.0 > before + WRITES_BETWEEN_FAULTS).then_some(()));
        progress.await.expect("wait");
        let leader = cluster.leader().await;
        if leader == 0 || fault % 2 == 0 {
            cluster.partition(&[leader]);
            cluster.leader().await;
            cluster.snapshot().await;
            cluster.heal();
        } else {
            cluster.crash(leader).await;
            cluster.restart(leader).await;
        }
    }

    stop.cancel();
    let mut replies = clients.join_all().await.concat();
    let writes = replies.len() as u64;
    replies.sort_unstable();
    assert!(replies.into_iter().eq(1..=writes), "each reply occurs once");
    assert_eq!(cluster.check_replicas(|total| total.0).await, Ok(writes));
    assert!(cluster.node(0).applied_index().0 < writes / 2, "writes share entries");
}

#[tokio::test]
async fn a_write_that_is_not_polled_or_is_dropped_holds_up_no_other() {
    let cluster = TestCluster::<Counter>::start(1).await;
    let node = cluster.node(cluster.leader().await);
    let mut stalled: Vec<_> = (0..3).map(|_| Box::pin(node.write(0))).collect();
    for write in &mut stalled {
        let _ = poll_fn(|context| Poll::Ready(write.as_mut().poll(context))).await;
    }
    drop(stalled.remove(1));
    assert_eq!(in_time("the write completes", node.write(1)).await, Ok(1));
    assert_eq!(node.write_batch([1, 2, 3]).await, Ok(vec![2, 4, 7]));
    assert_eq!(node.write_batch([]).await, Ok(Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_task_moves_with_the_leadership_and_waiting_ends_with_the_node() {
    let mut cluster = TestCluster::<Counter>::start(3).await;
    let (started, mut starts) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    for number in 0..3 {
        let node = cluster.node(number).clone();
        let started = started.clone();
        tasks.spawn(async move {
            let task = |term| {
                let (is_running, receiver) = mpsc::channel::<()>(1);
                started.send((number, term, receiver)).expect("the test is listening");
                async move {
                    std::future::pending::<()>().await;
                    drop(is_running)
                }
            };
            node.while_leader(task).await
        });
    }
    let (first, term, mut is_running) = starts.recv().await.expect("a task starts");
    cluster.partition(&[first]);
    assert_eq!(in_time("the task is dropped", is_running.recv()).await, None);
    let (_, later, _) = starts.recv().await.expect("another task starts");
    assert!(later > term);

    let node = cluster.node(first).clone();
    let waiting = pin!(node.wait_for(|_| None::<()>));
    let (waited, ()) = tokio::join!(waiting, cluster.crash(first));
    assert!(matches!(waited, Err(ReplicationError::Stopped)), "{waited:?}");
    let ended = tasks.join_next().await.expect("three tasks").expect("join the task");
    assert!(matches!(ended, Err(ReplicationError::Stopped)), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_apply_that_depends_on_hash_order_is_caught() {
    machine!(Shuffled { all: Vec<u32> }, |state, count: u32| -> () {
        state.all.extend((0..count).collect::<HashSet<_>>());
    });

    let cluster = TestCluster::<Shuffled>::start(3).await;
    cluster.node(0).write(100).await.expect("write");
    assert_eq!(cluster.check_replicas(|state| state.all.len()).await, Ok(100));
    let divergence = cluster.check_replicas(|state| state.all.clone()).await.expect_err("differ");
    assert!(divergence.to_string().contains("not deterministic"), "{divergence}");
}

#[tokio::test]
async fn a_machine_that_stores_no_rows_cannot_start() {
    struct Forgetful;

    impl StateMachine for Forgetful {
        type Command = ();
        type Reply = ();

        fn rows(&self) -> Result<Vec<Row>, BoxError> {
            Ok(Vec::new())
        }

        fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
            batch.apply(Ok).map(drop)
        }

        fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
            Err("not needed".into())
        }

        fn restore_snapshot(&mut self, _: &mut dyn Read) -> Result<(), BoxError> {
            Err("not needed".into())
        }
    }

    let directory = tempfile::tempdir().expect("create temp dir");
    let started =
        ReplicatedNode::builder().data_dir(directory.path()).start_with(|_| Ok(Forgetful));
    let error = started.await.expect_err("the start fails").to_string();
    assert!(error.contains("`StateMachine::rows` must return"), "{error}");
}

#[tokio::test]
async fn metrics_reach_the_recorder_and_are_documented() {
    let values = Values::default();
    let _installed = metrics::set_default_local_recorder(&values);
    let node = ReplicatedNode::<Counter>::builder()
        .in_memory()
        .raft(|raft| raft.election_timeout = LONG_TIMEOUT);
    let node = node.request_timeout(STEP_TIMEOUT).start().await.expect("start node");
    for _ in 0..2 {
        node.write_with_key("key", 1).await.expect("write");
    }
    node.take_snapshot().await.expect("take a snapshot");
    let value = |name| values.get(name).load(Ordering::Relaxed);
    assert_eq!(value("raft_commands_total"), 2);
    assert_eq!(value("raft_write_duplicates_total"), 1);
    until("the snapshot to be counted", async || value("raft_snapshots_taken_total") == 1).await;
    until("the node to be reported as the leader", async || value("raft_is_leader") != 0).await;
    until("the applied index to be sampled", async || value("raft_applied_index") != 0).await;
    assert_eq!(value("raft_leader_changes_total"), 1);
    node.stop().await.expect("stop the node");
    assert_eq!(value("raft_is_leader"), 0);
    let docs = [
        include_str!("../../src/lib.rs"),
        include_str!("../../../raft-runtime/src/telemetry/mod.rs"),
    ];
    for name in values.0.lock().expect("lock").keys() {
        assert!(docs.concat().contains(&format!("`{name}`")), "{name}");
    }
}
