//! Tests of `Replicated`: user-defined state, replicated across several nodes.

use std::net::SocketAddr;
use std::time::Duration;

use balsa_raft::testing::TestCluster;
use balsa_raft::{Builder, NodeError, ReplicatedNode, ReplicationError};
use balsa_raft_core::StopReason;
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::support::machines::machine;
use crate::support::stable_cluster;

/// The snapshot threshold, in entries. It is so low that a node needs a snapshot after a brief
/// outage.
const SNAPSHOT_ENTRIES: u64 = 20;

#[derive(PartialEq, Serialize, Deserialize)]
enum Change {
    Add(u32),
    /// A command that cannot be decoded if the note is `None`. Nodes must reject such a command.
    Note(#[serde(skip_serializing_if = "Option::is_none")] Option<String>, u32),
}

machine!(Sums { total: u64 }, |state, change: Change| -> u64 {
    let (Change::Add(amount) | Change::Note(_, amount)) = change;
    state.total += u64::from(amount);
    state.total
});

type SumsNode = ReplicatedNode<Sums>;

fn with_short_log(builder: Builder<Sums>) -> Builder<Sums> {
    builder.raft(|raft| raft.limits.snapshot_entries = SNAPSHOT_ENTRIES).raft(|raft| {
        raft.limits.trailing_bytes = 0;
        raft.limits.catch_up_bytes = 0;
    })
}

/// A node that reaches its peers over gRPC.
fn member(directory: &TempDir, name: &str, members: &[(&str, SocketAddr)]) -> Builder<Sums> {
    with_short_log(SumsNode::builder())
        .name(name)
        .initial_members(members.iter().copied())
        .data_dir(directory.path().join(name))
        .raft(|raft| raft.election_timeout = Duration::from_millis(500))
        .request_timeout(STEP_TIMEOUT)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_node_catches_up_from_the_log_or_a_snapshot() {
    let mut cluster = TestCluster::start_with(3, |_| Ok(Sums::default()), with_short_log).await;
    let node = cluster.node(0).clone();
    let mut total = node.write(Change::Add(5)).await.expect("write");
    assert_eq!(node.members().len(), 3);

    for missed in [1, 3 * SNAPSHOT_ENTRIES] {
        cluster.crash(2).await;
        let last = node.status().last.index;
        for _ in 0..missed {
            total = node.write(Change::Add(1)).await.expect("write");
        }
        if missed > SNAPSHOT_ENTRIES {
            until("a purge of the log", async || node.status().base.index > last).await;
        }
        cluster.restart(2).await;
        assert_eq!(cluster.check_replicas(|sums| sums.total).await, Ok(total));
    }
    drop(node);

    // Restart all nodes at once, so that they recover from disk alone.
    for number in 0..3 {
        cluster.crash(number).await;
    }
    for number in 0..3 {
        cluster.restart(number).await;
    }
    assert_eq!(cluster.check_replicas(|sums| sums.total).await, Ok(total));
}

/// A new member publishes its name after an election timeout, so that must be short. An election
/// may therefore leave the outcome of a membership change unknown.
#[tokio::test(flavor = "multi_thread")]
async fn members_are_added_restarted_and_removed() {
    let directory = TempDir::new().expect("create temp dir");
    let members = ["a", "b"].map(|name| (name, ports::address()));
    let one = member(&directory, "a", &members[..1]).start().await.expect("start node");
    for _ in 0..5 * SNAPSHOT_ENTRIES {
        one.write(Change::Add(1)).await.expect("write");
    }

    let added = until("the new member", async || {
        match one.members().iter().find(|member| member.id != one.id()) {
            Some(member) => Ok(member.id),
            None => one.add_member(members[1].1).await,
        }
    })
    .await;
    let two = member(&directory, "b", &members)
        .cluster(|cluster| cluster.join_existing = true)
        .request_timeout(Duration::MAX)
        .start()
        .await
        .expect("join cluster");
    two.wait_until_voter().await.expect("the node runs");
    assert_eq!(two.id(), added);
    assert_eq!(two.read(|sums| sums.total).await, one.read(|sums| sums.total).await);
    until("the name of b", async || one.members().iter().any(|member| member.name == "b")).await;

    // A restart needs neither the name nor any address.
    drop(two);
    let two = until("the dropped node to release its directory and its port", async || {
        let builder = SumsNode::builder().data_dir(directory.path().join("b"));
        builder.request_timeout(STEP_TIMEOUT).start().await
    })
    .await;
    assert_eq!(two.write(Change::Add(1)).await, Ok(5 * SNAPSHOT_ENTRIES + 1));

    until("the removal", async || {
        two.members().len() == 1 || two.remove_member(one.id()).await.is_ok()
    })
    .await;
    let error = one.wait().await.expect_err("the node was removed");
    assert!(matches!(error, NodeError::Dismissed(StopReason::Removed)), "{error}");
    two.write(Change::Add(1)).await.expect("write on the remaining member");
    let rejected = two.remove_member(two.id()).await;
    assert!(matches!(rejected, Err(ReplicationError::ChangeRejected(_))), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_at_once() {
    // The network does not report a stop, so only a transfer gives the others a leader in time.
    let cluster = stable_cluster::<Sums>(|node| node.request_timeout(LONG_TIMEOUT * 2 / 3)).await;
    let leader = cluster.node(0);
    leader.write(Change::Add(1)).await.expect("write");
    cluster.check_replicas(|sums| sums.total).await.expect("equal replicas");

    leader.stop().await.expect("stop the node");
    assert_eq!(cluster.node(1).write(Change::Add(1)).await, Ok(2));
    assert!(leader.read_local(|_| ()).await.is_err(), "the stopped node has dropped its state");
    let stopped = leader.write(Change::Add(1)).await;
    assert!(matches!(stopped, Err(ReplicationError::Stopped)), "{stopped:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_say_why_a_command_was_rejected() {
    // A single in-memory node.
    let node = SumsNode::builder().in_memory().max_command_bytes(100).request_timeout(STEP_TIMEOUT);
    let node = node.start().await.expect("start node");
    let long = Change::Note(Some("x".repeat(100)), 1);
    for change in [Change::Note(None, 1), long] {
        let rejected = node.write(change).await;
        let error = rejected.expect_err("the command is invalid");
        assert!(!error.is_retryable() && !error.is_outcome_unknown(), "{error}");
    }
    assert_eq!(node.write(Change::Note(Some("x".to_owned()), 1)).await, Ok(1));
    let rejected = node.add_member(ports::address()).await;
    assert!(
        matches!(rejected, Err(ReplicationError::NoPeerAddress)),
        "no member can join a node in memory: {rejected:?}"
    );
    assert_eq!(node.write(Change::Add(1)).await, Ok(2));

    let directory = TempDir::new().expect("create temp dir");
    let members = ["a", "b"].map(|name| (name, ports::address()));
    let node = member(&directory, "a", &members).request_timeout(Duration::from_millis(300));
    let node = node.start().await.expect("start node");
    let error = node.write(Change::Add(1)).await.expect_err("there is no leader");
    assert_eq!(error.to_string(), "rejected: there is no leader; try again later");
}
