//! Tests of `Replicated`: user-defined state, replicated across several nodes.

use std::net::SocketAddr;
use std::time::Duration;

use raft_core::{Limits, StopReason};
use raft_replica::{Builder, Ending, Replicated, ReplicatedNode, ReplicationError, StartError};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::support::until;

/// The snapshot threshold, in entries. It is so low that a node needs a snapshot after a brief
/// outage.
const SNAPSHOT_ENTRIES: u64 = 20;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sums {
    total: u64,
    /// How many commands were applied.
    commands: u64,
}

#[derive(Serialize, Deserialize)]
enum Change {
    Add(u32),
    /// A command that cannot be decoded if the note is `None`. Nodes must reject such a command.
    Note(#[serde(skip_serializing_if = "Option::is_none")] Option<String>, u32),
}

impl Replicated for Sums {
    type Command = Change;
    type Reply = u64;

    fn apply(&mut self, change: Change) -> u64 {
        let (Change::Add(amount) | Change::Note(_, amount)) = change;
        self.total += u64::from(amount);
        self.commands += 1;
        self.total
    }
}

type SumsNode = ReplicatedNode<Sums>;

fn free_address() -> SocketAddr {
    (bench::process::loopback(), 2380).into()
}

struct Cluster {
    directory: TempDir,
    members: Vec<(String, SocketAddr)>,
}

impl Cluster {
    fn of(names: &[&str]) -> Cluster {
        let members = names.iter().map(|name| ((*name).to_owned(), free_address())).collect();
        Cluster { directory: TempDir::new().expect("create temp dir"), members }
    }

    fn builder(&self, name: &str) -> Builder<Sums> {
        let limits = Limits {
            snapshot_entries: SNAPSHOT_ENTRIES,
            trailing_bytes: 0,
            catch_up_bytes: 0,
            ..Limits::default()
        };
        SumsNode::builder()
            .name(name)
            .initial_members(self.members.clone())
            .data_dir(self.directory.path().join(name))
            .raft_limits(|current| *current = limits)
            .heartbeat_interval(Duration::from_millis(50))
            .election_timeout(Duration::from_millis(500))
    }

    async fn start(&self) -> Vec<SumsNode> {
        let mut nodes = Vec::new();
        for (name, _) in &self.members {
            nodes.push(self.builder(name).start().await.expect("start node"));
        }
        nodes
    }

    /// Restarts a member that was just dropped, with no setting but its directory.
    async fn start_again(&self, name: &str) -> SumsNode {
        loop {
            match SumsNode::builder().data_dir(self.directory.path().join(name)).start().await {
                Ok(node) => return node,
                // The dropped node's threads are still running.
                Err(StartError::Storage(_) | StartError::Listen { .. }) => {
                    tokio::task::yield_now().await;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_node_catches_up_from_the_log_or_a_snapshot() {
    let cluster = Cluster::of(&["a", "b", "c"]);
    let mut nodes = cluster.start().await;
    assert_eq!(nodes[0].write(Change::Add(5)).await, Ok(5));
    for node in &nodes {
        assert_eq!(node.read(|sums| sums.total).await, Ok(5));
        assert_eq!(node.members().len(), 3);
        assert!(node.leader().is_some());
    }
    for missed in [1, 5 * SNAPSHOT_ENTRIES] {
        drop(nodes.remove(2));
        let last = nodes[0].replica().status().last.index;
        for _ in 0..missed {
            nodes[0].write(Change::Add(1)).await.expect("write");
        }
        let needs_snapshot = || nodes[0].replica().status().base.index > last;
        until("the log is purged only after many writes", || needs_snapshot() == (missed > 1))
            .await;
        let total = nodes[0].read(|sums| sums.total).await.expect("read");
        let back = cluster.start_again("c").await;
        assert_eq!(back.read(|sums| sums.total).await, Ok(total));
        nodes.push(back);
    }

    // Restart all nodes at once, so that they recover from disk alone.
    let total = nodes[0].read(|sums| sums.total).await;
    drop(nodes);
    let mut nodes = Vec::new();
    for (name, _) in &cluster.members {
        nodes.push(cluster.start_again(name).await);
    }
    for node in &nodes {
        assert_eq!(node.read(|sums| sums.total).await, total);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_added_and_removed() {
    let mut cluster = Cluster::of(&["a"]);
    let one = cluster.builder("a").start().await.expect("start node");
    for _ in 0..5 * SNAPSHOT_ENTRIES {
        one.write(Change::Add(1)).await.expect("write");
    }
    cluster.members.push(("b".to_owned(), free_address()));
    let added = one.add_member(cluster.members[1].1).await.expect("add member");
    let two = cluster
        .builder("b")
        .join_existing()
        .request_timeout(Duration::MAX)
        .start()
        .await
        .expect("join cluster");
    two.wait_until_voter().await.expect("the node runs");
    assert_eq!(two.id(), added);
    assert_eq!(two.read(|sums| sums.total).await, one.read(|sums| sums.total).await);
    until("b has published its name", || one.members().iter().any(|it| it.name == "b")).await;

    two.remove_member(one.id()).await.expect("remove member");
    let ending = one.wait().await;
    assert!(matches!(ending, Ending::Dismissed(StopReason::Removed)), "{ending}");
    two.write(Change::Add(1)).await.expect("write on the remaining member");
    let rejected = two.remove_member(two.id()).await;
    assert!(matches!(rejected, Err(ReplicationError::Rejected(_))), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_at_once() {
    let cluster = Cluster::of(&["a", "b", "c"]);
    let mut nodes = cluster.start().await;
    nodes[0].write(Change::Add(1)).await.expect("write");
    let leads = |node: &SumsNode| node.leader() == Some(node.id());
    let leader = nodes.iter().position(leads).expect("there is a leader");
    let leader = nodes.remove(leader);
    assert!(matches!(leader.stop().await, Ending::Stopped));
    assert_eq!(nodes[0].write(Change::Add(1)).await, Ok(2));
    assert!(leader.read_local(|_| ()).is_err(), "the stopped node has dropped its state");
    let stopped = leader.write(Change::Add(1)).await;
    assert!(matches!(stopped, Err(ReplicationError::NotDone(_))), "{stopped:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_say_whether_a_command_was_rejected_or_not_done() {
    // A single in-memory node.
    let node = SumsNode::builder().in_memory().max_command_bytes(100);
    let node = node.start().await.expect("start node");
    let long = Change::Note(Some("x".repeat(100)), 1);
    for change in [Change::Note(None, 1), long] {
        let rejected = node.write(change).await;
        assert!(matches!(rejected, Err(ReplicationError::Rejected(_))), "{rejected:?}");
    }
    assert_eq!(node.write(Change::Note(Some("x".to_owned()), 1)).await, Ok(1));
    let rejected = node.add_member(free_address()).await;
    assert!(
        matches!(rejected, Err(ReplicationError::Rejected(_))),
        "no member can join a node in memory: {rejected:?}"
    );
    assert_eq!(node.write(Change::Add(1)).await, Ok(2));

    let (cluster, timeout) = (Cluster::of(&["a", "b"]), Duration::from_millis(300));
    let node = cluster.builder("a").request_timeout(timeout).start().await.expect("start node");
    let error = node.write(Change::Add(1)).await.expect_err("there is no leader");
    assert_eq!(error.to_string(), "not done: there is no leader; try again later");
}
