//! openraft with function calls as its network, and the settings of its own benchmark
//! (`benchmarks/minimal` in its repository).
//!
//! openraft leaves the log, the network and the state machine to its user. [`logs`] has the logs.
//!
//! A peer gets one append at a time, which is the default. Pipelining with `stream_append` is no
//! faster in memory, and much slower with the log on disk. The nodes share the clients' runtime,
//! because on two cores a separate one is no faster.

mod logs;

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use balsa_bench::engine::{BoxError, Cluster, Command, Mode, measure};
use futures_util::{Stream, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{
    LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{Config, EntryPayload};
use serde::{Deserialize, Serialize};

use logs::{DiskLog, MemoryLog};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

openraft::declare_raft_types!(pub(crate) Types: D = Request, R = u64, Node = ());

type Raft = openraft::Raft<Types, Count>;
type Snapshot = SnapshotOf<Types, u64>;

/// A command. openraft needs to be able to display it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Request(Command);

impl std::fmt::Display for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// Starts a cluster, and measures it.
pub(crate) async fn run(mode: Mode, clients: u32, duration: Duration) -> Result<f64, BoxError> {
    let directory = tempfile::tempdir()?;
    let config = Config {
        election_timeout_min: 200,
        election_timeout_max: 2000,
        max_payload_entries: 1024,
        purge_batch_size: 1024,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);

    let network = Network::default();
    let mut nodes = Vec::new();
    let mut counts = Vec::new();
    for id in 0..3 {
        let count = Count::default();
        counts.push(Arc::clone(&count.commands));
        let config = Arc::clone(&config);
        let network = network.clone();
        nodes.push(if mode == Mode::Memory {
            Raft::new(id, config, network, MemoryLog::default(), count).await?
        } else {
            let log = DiskLog::create(&directory.path().join(id.to_string()))?;
            Raft::new(id, config, network, log, count).await?
        });
    }
    network.0.get_or_init(|| nodes.clone());

    nodes[0].initialize(BTreeSet::from([0, 1, 2])).await?;
    for node in &nodes {
        node.wait(Some(ELECTION_TIMEOUT)).applied_index_at_least(Some(1), "the election").await?;
    }
    measure(Nodes { nodes, counts }, clients, duration).await
}

/// The first node is the leader.
struct Nodes {
    nodes: Vec<Raft>,
    counts: Vec<Arc<AtomicU64>>,
}

impl Cluster for Nodes {
    async fn write(&self, command: Command) -> Result<(), BoxError> {
        self.nodes[0].client_write(Request(command)).await?;
        Ok(())
    }

    async fn counts(&self) -> Result<Vec<u64>, BoxError> {
        Ok(self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        for node in &self.nodes {
            node.shutdown().await?;
        }
        Ok(())
    }
}

/// All nodes, by their ids.
#[derive(Clone, Default)]
struct Network(Arc<OnceLock<Vec<Raft>>>);

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, (): &()) -> Peer {
        Peer(self.0.get().expect("no node sends before all have started")[id as usize].clone())
    }
}

struct Peer(Raft);

type Sent<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = u64;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Sent<AppendResult<Types>> {
        Ok(self.0.append_entries(request).await.map_err(unreachable)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Sent<VoteResponse<Types>> {
        Ok(self.0.vote(request).await.map_err(unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.0.install_full_snapshot(vote, snapshot).await.map_err(unreachable)?)
    }
}

fn unreachable(error: impl std::error::Error + 'static) -> Unreachable<Types> {
    Unreachable::new(&error)
}

/// Counts the applied commands. A snapshot is that number, and stays in memory.
#[derive(Default)]
struct Count {
    commands: Arc<AtomicU64>,
    applied: SnapshotMetaOf<Types>,
    snapshot: Arc<Mutex<Option<Snapshot>>>,
}

impl RaftStateMachine<Types> for Count {
    type SnapshotData = u64;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut count = self.commands.load(Ordering::Relaxed);
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(_) => count += 1,
                EntryPayload::Membership(members) => {
                    self.applied.last_membership =
                        StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(count);
            }
        }
        self.commands.store(count, Ordering::Relaxed);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let snapshot = self.commands.load(Ordering::Relaxed);
        SnapshotBuilder {
            snapshot: Snapshot { meta: self.applied.clone(), snapshot },
            current: Arc::clone(&self.snapshot),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        count: u64,
    ) -> io::Result<()> {
        self.commands.store(count, Ordering::Relaxed);
        self.applied = meta.clone();
        self.get_snapshot_builder().await.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshot.lock().expect("no holder panics").clone())
    }
}

struct SnapshotBuilder {
    snapshot: Snapshot,
    current: Arc<Mutex<Option<Snapshot>>>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = u64;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        *self.current.lock().expect("no holder panics") = Some(self.snapshot.clone());
        Ok(self.snapshot.clone())
    }
}
