//! Leases hold while state machines are stalled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use balsa_kv_statemachine::KvStateMachine;
use balsa_node::Bytes;
use balsa_raft_storage::files::ChecksummedFile;
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::{
    Checkpoint, Keyspace, Mutation, SnapshotSource, StateStore, StateView, StorageError,
};
use balsa_testkit::wait::until;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::support::Cluster;

/// A lease that only the leader's memory renews.
const TTL: Duration = Duration::from_secs(45);
/// A lease that is renewed through the log.
const LONG_TTL: Duration = Duration::from_secs(61);

#[derive(Clone, Copy, Debug)]
enum Stalled {
    Leader,
    MemberOfClient,
    All,
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_while_state_machines_are_stalled() {
    stall_each(Duration::ZERO, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over 2 minutes; run by `make test-long`"]
async fn leases_hold_through_a_stall_that_exceeds_their_ttl() {
    stall_each(2 * TTL, 50).await;
}

async fn stall_each(duration: Duration, writes: usize) {
    tokio::join!(
        stall(Stalled::Leader, duration, writes),
        stall(Stalled::MemberOfClient, duration, writes),
        stall(Stalled::All, duration, writes)
    );
}

/// Stalls state machines under `writes` puts of 1 MiB, and renews two leases at least once.
async fn stall(stalled: Stalled, duration: Duration, writes: usize) {
    let stores =
        BTreeMap::from(["n1", "n2", "n3"].map(|name| (name, Arc::new(StallingStore::new()))));
    let cluster = Cluster::start_with(|name, builder| {
        builder.state_store(stores[name].clone()).raft(|raft| raft.limits.applying_bytes = 1 << 20)
    })
    .await;
    let client = cluster.nodes["n2"].client();
    let mut leases = Vec::new();
    for ttl in [TTL, LONG_TTL] {
        leases.push((client.grant_lease(ttl).await.expect("grant lease").lease, ttl));
    }
    cluster.assert_equal().await;

    let is_stalled = |name: &str| match stalled {
        Stalled::Leader => name == "n1",
        Stalled::MemberOfClient => name == "n2",
        Stalled::All => true,
    };
    let stalls: Vec<_> = stores
        .iter()
        .filter(|(name, _)| is_stalled(name))
        .map(|(_, store)| store.stall())
        .collect();
    let applied = client.cluster().replica().status().applied;

    // These writes fill the queues.
    let mut writers = JoinSet::new();
    for _ in 0..writes {
        let client = client.clone();
        writers.spawn(async move { client.put("large", vec![0; 1 << 20]).await });
    }
    until("committed writes", async || {
        client.cluster().replica().status().commit.0 >= applied.0 + 2
    })
    .await;

    let renew_for = async |duration| {
        let start = Instant::now();
        loop {
            for (lease, ttl) in &leases {
                assert_eq!(client.renew_lease(*lease).await, Ok(Some(*ttl)), "{stalled:?}");
            }
            if start.elapsed() >= duration {
                break;
            }
            sleep(TTL / 6).await;
        }
    };
    renew_for(duration).await;
    drop((stalls, writers));
    renew_for(duration / 2).await;
    until("the member to have caught up", async || {
        client.leases().await.is_ok_and(|all| all.len() == 2)
    })
    .await;
}

/// A store in memory whose writes can be blocked.
pub(crate) struct StallingStore {
    inner: MemoryState,
    gate: Arc<tokio::sync::Mutex<()>>,
    /// What it adds to its size, like files whose garbage is never reclaimed.
    pub garbage_bytes: u64,
    /// Whether its commits meet damage.
    pub is_damaged: AtomicBool,
    /// Whether the scrub finds damage.
    pub has_damaged_file: AtomicBool,
}

impl StallingStore {
    pub(crate) fn new() -> StallingStore {
        let inner = MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES);
        StallingStore {
            inner: inner.expect("open store"),
            gate: Arc::default(),
            garbage_bytes: 0,
            is_damaged: false.into(),
            has_damaged_file: false.into(),
        }
    }

    /// Blocks writes until the result is dropped.
    pub(crate) fn stall(&self) -> impl Drop + use<> {
        tokio::task::block_in_place(|| Arc::clone(&self.gate).blocking_lock_owned())
    }
}

impl StateStore for StallingStore {
    fn commit(&self, batch: Vec<Mutation>) -> Result<(), StorageError> {
        drop(self.gate.blocking_lock());
        if self.is_damaged.load(Ordering::Relaxed) {
            return Err(StorageError::corrupt("the state", "a checksum does not match"));
        }
        self.inner.commit(batch)
    }

    fn checksummed_files(&self) -> Result<Vec<ChecksummedFile>, StorageError> {
        if self.has_damaged_file.load(Ordering::Relaxed) {
            return Err(StorageError::corrupt("the state", "a checksum does not match"));
        }
        Ok(Vec::new())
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

    fn preview(
        &self,
        snapshot: &mut dyn SnapshotSource,
        keyspace: Keyspace,
    ) -> Result<Arc<dyn StateView>, StorageError> {
        self.inner.preview(snapshot, keyspace)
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
        self.inner.size_bytes() + self.garbage_bytes
    }
}
