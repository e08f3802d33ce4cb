//! A write that times out is resolved or repeated, and never applied twice.

use std::time::Duration;

use balsa_raft::{ReplicatedNode, ReplicationError, Resolution};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::task::JoinSet;

use crate::support::machines::machine;
use crate::support::stable_cluster;

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

// Replies with the number of commands so far, and the command.
machine!(Echo { count: u64 }, |state, text: String| -> (u64, String) {
    state.count += 1;
    (state.count, text)
});

/// The writes are concurrent, so that some share an entry.
#[tokio::test(flavor = "multi_thread")]
async fn writes_that_commit_after_their_timeout_are_resolved_through_another_node() {
    let cluster = stable_cluster::<Echo>(|node| node.request_timeout(SHORT_TIMEOUT)).await;

    // The leader appends the entries, but cannot commit them.
    cluster.partition(&[0]);
    let mut writes = JoinSet::new();
    for text in (0..20).map(|number| number.to_string()) {
        let leader = cluster.node(0).clone();
        writes.spawn(async move { (leader.write(text.clone()).await, text) });
    }
    let results = writes.join_all().await;
    cluster.heal();

    let mut applied = 0;
    for (result, text) in results {
        let write = match result {
            Err(ReplicationError::OutcomeUnknown(Some(write))) => write,
            // The machine has stalled before the write reached the log.
            Err(ReplicationError::TimedOut) => continue,
            other => panic!("{other:?}"),
        };
        let resolution =
            until("a resolution", async || cluster.node(1).resolve(&write).await).await;
        if let Resolution::Applied(replies) = resolution {
            assert_eq!(replies.into_iter().map(|reply| reply.1).collect::<Vec<_>>(), [text]);
            applied += 1;
        }
    }
    assert!(applied > 0);
    assert_eq!(count(cluster.node(2)).await, applied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_write_is_resolved_as_not_applied_once_there_is_a_quorum() {
    let cluster = stable_cluster::<Echo>(|node| node.request_timeout(SHORT_TIMEOUT)).await;
    let follower = cluster.node(1);
    assert_eq!(count(follower).await, 0);

    cluster.cut(1, 0);
    let write = until("a write in doubt", async || match follower.write("lost".into()).await {
        Err(ReplicationError::OutcomeUnknown(write)) => write,
        _ => None,
    })
    .await;
    let still_unknown = ReplicationError::OutcomeUnknown(Some(write.clone()));
    assert_eq!(follower.resolve(&write).await, Err(still_unknown));
    let stranger = ReplicatedNode::<Echo>::builder().in_memory().start().await.expect("start");
    assert_eq!(stranger.resolve(&write).await, Err(ReplicationError::OtherCluster));

    let resolution = until("the resolution", async || cluster.node(2).resolve(&write).await).await;
    assert_eq!(resolution, Resolution::NotApplied);
    cluster.heal();
    assert_eq!(count(follower).await, 0);
}

#[tokio::test]
async fn a_key_outlasts_large_replies_and_newer_keys() {
    let builder = ReplicatedNode::<Echo>::builder().in_memory().request_timeout(STEP_TIMEOUT);
    let node = builder.reply_table_bytes(4000).start().await.expect("start the node");
    let batch = || ["pay".to_owned(), "ship".to_owned()];
    let first = node.write_batch_with_key("order", batch()).await.expect("write");

    let mut keys = 0_u8;
    let error = loop {
        match node.write_with_key([keys], "x".repeat(3000)).await {
            Ok(_) => keys += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(error, ReplicationError::TooManyKeys);
    assert!(keys > 10, "only {keys} keys fit");

    assert_eq!(node.write_batch_with_key("order", batch()).await, Ok(first));
    let repeated = node.write_with_key([0], String::new()).await;
    assert_eq!(repeated, Err(ReplicationError::ReplyUnavailable));
    assert_eq!(node.write(String::new()).await, Ok((u64::from(keys) + 3, String::new())));
}

/// The number of commands that the cluster has applied.
async fn count(node: &ReplicatedNode<Echo>) -> u64 {
    until("a read", async || node.read(|echo| echo.count).await).await
}
