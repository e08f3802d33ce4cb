//! One suite for every combination of a transport and a log store: replacing a part must not cost a
//! feature.
//!
//! The nodes have short timeouts, so that a member is soon considered gone. On a busy machine any
//! call may therefore fail, and each step is repeated until it succeeds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::KvStateMachine;
use balsa_node::cluster::{Alarm, AlarmKind, NodeId};
#[cfg(feature = "rocksdb")]
use balsa_node::config::RocksLogFactory;
use balsa_node::config::{CorruptionChecks, LocalNetwork, SegmentLogFactory};
use balsa_node::{Client, Consistency, Node, NodeStartError};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::{Keyspace, LogFactory, Mutation, Order, StateStore};
use balsa_testkit::ports;
use balsa_testkit::wait::until;
use tempfile::TempDir;
use tokio::time::timeout;

use super::support::{until_equal, url};

const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);
/// The minimum TTL for that election timeout.
const TTL: Duration = Duration::from_secs(1);
/// The node with the highest priority for the leadership.
const PREFERRED: usize = 2;
/// A value that occurs nowhere else in the state.
const VALUE: &str = "an unmistakable value";

#[tokio::test(flavor = "multi_thread")]
async fn all_features_work_with_grpc_and_segments() {
    run_suite(None, Arc::new(SegmentLogFactory::default())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_features_work_in_one_process_with_segments() {
    run_suite(Some(LocalNetwork::default()), Arc::new(SegmentLogFactory::default())).await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn all_features_work_with_grpc_and_rocksdb() {
    run_suite(None, Arc::new(RocksLogFactory::default())).await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn all_features_work_in_one_process_with_rocksdb() {
    run_suite(Some(LocalNetwork::default()), Arc::new(RocksLogFactory::default())).await;
}

async fn run_suite(network: Option<LocalNetwork>, log: Arc<dyn LogFactory>) {
    let parts = Parts {
        network,
        log,
        addresses: [(); 3].map(|()| ports::address()),
        directory: TempDir::new().expect("create temp dir"),
    };

    // The nodes find each other, and each accepts writes.
    let (first, second, third) = tokio::join!(parts.start(0), parts.start(1), parts.start(2));
    for member in [&first, &second, &third] {
        until("a write", async || member.client().put("key", VALUE).await).await;
    }
    until_equal(&[&first.node, &second.node, &third.node]).await;

    until("the preferred node to lead", async || first.leader() == Some(third.id())).await;
    until("a follower to hold a lock", async || holds_lock(&first).await).await;
    change_members_through(&first.client()).await;

    // A node that has lost its directory replaces its member.
    let lost = second.id();
    second.node.stop().await.expect("stop the node");
    std::fs::remove_dir_all(parts.directory.path().join("n1")).expect("wipe the directory");
    let second = parts.start(1).await;
    assert_ne!(second.id(), lost);
    until("the new member to be one of three voters", async || {
        let members = first.client().cluster().members(Consistency::Linearizable).await;
        members.is_ok_and(|members| {
            members.len() == 3
                && members.iter().all(|member| !member.is_learner && member.id != lost)
        })
    })
    .await;
    until_equal(&[&first.node, &second.node, &third.node]).await;

    // The leader compares the members' hashes.
    let alarms = async || first.client().maintenance().alarms(Consistency::Linearizable).await;
    assert_eq!(until("the alarms", alarms).await, []);
    second.corrupt();
    let expected = Alarm { kind: AlarmKind::CORRUPT, member: second.id() };
    let raised = until("an alarm for the corrupt member", async || {
        // A member reads a view from its last write. Writes fail once the alarm is raised.
        let _ = first.client().put("other", "").await;
        alarms().await.ok().filter(|raised| raised.contains(&expected))
    })
    .await;

    // A check that has reached only two members may also have raised one that names neither.
    let names_healthy = |alarm: &Alarm| [first.id(), third.id()].contains(&alarm.member);
    assert!(!raised.iter().any(names_healthy), "{raised:?}");
}

/// Whether a member that is a follower keeps a lock for three times its TTL. Only the leader can
/// renew the lock's lease.
async fn holds_lock(member: &Member) -> bool {
    let client = member.client();
    let Ok(lock) = client.lock("job", TTL).await else { return false };
    let term = client.header().term;
    let is_lost = timeout(3 * TTL, lock.lost()).await.is_ok();

    let key = client.get(lock.key().clone()).await.ok().flatten();
    let exists = key.is_some_and(|key| key.create_revision == lock.create_revision());
    let has_followed = client.header().term == term && member.leader() != Some(member.id());
    !is_lost && exists && has_followed
}

/// Adds a learner and removes it again. A follower forwards both changes to the leader.
async fn change_members_through(client: &Client) {
    let peer_urls = [url(ports::address())];
    let find = async || {
        let members = client.cluster().members(Consistency::Linearizable).await?;
        Ok::<_, balsa_node::Error>(members.into_iter().find(|member| member.peer_urls == peer_urls))
    };

    // The member list shows the outcome, which the call itself may not know.
    let added = until("a learner to be added", async || {
        let _ = client.cluster().member_add_as_learner(peer_urls.clone()).await;
        find().await.ok()?
    })
    .await;
    until("the learner to be removed", async || {
        let _ = client.cluster().member_remove(added.id).await;
        find().await == Ok(None)
    })
    .await;
}

/// What the nodes of a cluster are built from.
struct Parts {
    /// `None` for gRPC.
    network: Option<LocalNetwork>,
    log: Arc<dyn LogFactory>,
    addresses: [SocketAddr; 3],
    directory: TempDir,
}

impl Parts {
    /// Starts a node with an empty directory. After a stall of all nodes, the leader may not have
    /// noticed that the member to replace is gone, and the first attempt fails.
    async fn start(&self, number: usize) -> Member {
        until("the node to start", async || self.try_start(number).await).await
    }

    /// All nodes are given the same addresses to join.
    async fn try_start(&self, number: usize) -> Result<Member, NodeStartError> {
        let name = format!("n{number}");
        let address = self.addresses[number];
        let state = MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES);
        let state = Arc::new(state.expect("open the state"));
        let checks = CorruptionChecks { interval: Some(ELECTION_TIMEOUT), ..Default::default() };

        let builder = Node::builder()
            .data_dir(self.directory.path().join(&name))
            .name(name)
            .cluster(|cluster| cluster.addresses = vec![url(address).to_string()])
            .join(self.addresses)
            .cluster(|cluster| cluster.bootstrap_member = Some("n0".into()))
            .raft(|raft| raft.leader_priority = u32::from(number == PREFERRED))
            .raft(|raft| raft.election_timeout = ELECTION_TIMEOUT)
            .raft(|raft| raft.heartbeat_interval = ELECTION_TIMEOUT / 10)
            .corruption_checks(checks)
            .state_store(state.clone())
            .storage(|storage| storage.log_store = Some(Arc::clone(&self.log)));
        let builder = match &self.network {
            Some(network) => {
                builder.network(|config| config.transport = Some(network.transport(&url(address))))
            }
            None => builder.network(|network| network.listen(address)),
        };
        Ok(Member { node: builder.start().await?, state })
    }
}

struct Member {
    node: Node,
    state: Arc<MemoryState>,
}

impl Member {
    fn client(&self) -> Client {
        self.node.client()
    }

    fn id(&self) -> NodeId {
        self.client().header().member
    }

    fn leader(&self) -> Option<NodeId> {
        self.client().maintenance().status().leader
    }

    /// Changes one bit of each copy of [`VALUE`], behind the state machine's back.
    fn corrupt(&self) {
        let view = self.state.view();
        let mut changes = Vec::new();
        for keyspace in (0..KvStateMachine::KEYSPACES.len() as u8).map(Keyspace) {
            for row in view.scan(keyspace, &[], None, Order::Ascending) {
                let (key, value) = row.expect("read a row");
                let found = value.windows(VALUE.len()).position(|part| part == VALUE.as_bytes());
                if let Some(offset) = found {
                    let mut value = value.to_vec();
                    value[offset] ^= 1;
                    changes.push(Mutation::Put(keyspace, key, value.into()));
                }
            }
        }
        assert!(!changes.is_empty(), "the state has the value");
        self.state.commit(changes).expect("write the state");
    }
}
