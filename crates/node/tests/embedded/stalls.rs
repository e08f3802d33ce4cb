//! Leases hold while state machines are stalled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use balsa::Bytes;
use kv_statemachine::KvStateMachine;
use raft_storage::memory::{MemoryDisk, MemoryState};
use raft_storage::{
    Checkpoint, Keyspace, Mutation, SnapshotSource, StateStore, StateView, StorageError,
};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::Cluster;
use super::until;

const TTL: Duration = Duration::from_secs(3);
/// A lease that is renewed through the log.
const LONG_TTL: Duration = Duration::from_secs(61);

#[derive(Clone, Copy, Debug)]
enum Stalled {
    Leader,
    MemberOfClient,
    All,
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_hold_through_a_stall_of_twice_their_ttl() {
    stall_each(2 * TTL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; run by `make test-long`"]
async fn leases_hold_through_a_stall_of_over_a_minute() {
    stall_each(LONG_TTL + 2 * TTL).await;
}

async fn stall_each(duration: Duration) {
    tokio::join!(
        stall(Stalled::Leader, duration),
        stall(Stalled::MemberOfClient, duration),
        stall(Stalled::All, duration)
    );
}

async fn stall(stalled: Stalled, duration: Duration) {
    let stores =
        BTreeMap::from(["n1", "n2", "n3"].map(|name| (name, Arc::new(StallingStore::new()))));
    let cluster =
        Cluster::start_with(3, |name, builder| builder.state_store(stores[name].clone())).await;
    let leader = cluster.leader().await;
    let member = if leader == "n1" { "n2" } else { "n1" };
    let client = cluster.nodes[member].client();
    let mut leases = Vec::new();
    for ttl in [TTL, LONG_TTL] {
        leases.push((client.grant_lease(ttl).await.expect("grant lease").lease, ttl));
    }
    let is_stalled = |name: &str| match stalled {
        Stalled::Leader => name == leader,
        Stalled::MemberOfClient => name == member,
        Stalled::All => true,
    };
    let stalls: Vec<_> = stores
        .iter()
        .filter(|(name, _)| is_stalled(name))
        .map(|(_, store)| store.stall())
        .collect();
    // These writes fill the queues.
    let mut writers = JoinSet::new();
    for _ in 0..50 {
        let client = client.clone();
        writers.spawn(async move { client.put("large", vec![0; 1 << 20]).await });
    }
    let renew_for = async |duration| {
        let began = Instant::now();
        while began.elapsed() < duration {
            for (lease, ttl) in &leases {
                assert_eq!(client.renew_lease(*lease).await, Ok(Some(*ttl)), "{stalled:?}");
            }
            sleep(TTL / 6).await;
        }
    };
    renew_for(duration).await;
    drop((stalls, writers));
    renew_for(TTL).await;
    until("the member has caught up", async || {
        client.leases().await.is_ok_and(|all| all.len() == 2)
    })
    .await;
}

/// A store in memory whose writes can be blocked.
pub struct StallingStore {
    inner: MemoryState,
    gate: Arc<tokio::sync::Mutex<()>>,
}

impl StallingStore {
    pub fn new() -> StallingStore {
        let inner = MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES);
        StallingStore { inner: inner.expect("open store"), gate: Arc::default() }
    }

    /// Blocks writes until the result is dropped.
    pub fn stall(&self) -> impl Drop + use<> {
        tokio::task::block_in_place(|| Arc::clone(&self.gate).blocking_lock_owned())
    }
}

impl StateStore for StallingStore {
    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        drop(self.gate.blocking_lock());
        self.inner.commit(batch)
    }

    fn view(&self) -> Arc<dyn StateView> {
        self.inner.view()
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.inner.flush()
    }

    fn durable_get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.inner.durable_get(keyspace, key)
    }

    fn checkpoint(&self) -> Result<Box<dyn Checkpoint>, StorageError> {
        self.inner.checkpoint()
    }

    fn install(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        self.inner.install(snapshot)
    }

    fn install_unfinished(&self) -> bool {
        self.inner.install_unfinished()
    }

    fn finish_install(&self) -> Result<(), StorageError> {
        self.inner.finish_install()
    }

    fn reclaim(&self, has_room: &mut dyn FnMut(u64) -> bool) -> Result<bool, StorageError> {
        self.inner.reclaim(has_room)
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }
}
