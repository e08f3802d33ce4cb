//! d-engine in its embedded mode, with its default log in RocksDB and its gRPC transport.
//!
//! It does not sync before it acknowledges a write: `RocksDBLogStore::is_write_durable` treats the
//! page cache as durable, and no setting changes that. Its default state machine would store each
//! command in a second RocksDB, which the other engines need not do, so it gets a counter too.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_bench::engine::{BoxError, Cluster, Command, measure};
use balsa_testkit::ports;
use bytes::Bytes;
use d_engine::common::LogId;
use d_engine::server_storage::SnapshotMetadata;
use d_engine::{
    ApplyEntry, ApplyResult, EmbeddedClient, EmbeddedEngine, Error, RocksDBStorageEngine,
    StateMachine,
};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a cluster, and measures it.
pub(crate) async fn run(clients: u32, duration: Duration) -> Result<f64, BoxError> {
    let directory = tempfile::tempdir()?;
    let addresses = [(); 3].map(|()| ports::address().to_string());

    let mut nodes = Vec::new();
    for id in 1..=addresses.len() {
        let root = directory.path().join(id.to_string());
        std::fs::create_dir(&root)?;
        let file = root.join("config.toml");
        std::fs::write(&file, config(id, &addresses, &root, clients))?;

        let log = Arc::new(RocksDBStorageEngine::new(root.join("storage"))?);
        let count = Arc::new(Count::default());
        let engine = EmbeddedEngine::start_custom(log, Arc::clone(&count), file.to_str()).await?;
        nodes.push((engine, count));
    }

    let leader = nodes[0].0.wait_ready(ELECTION_TIMEOUT).await?.leader_id;
    let leader = &nodes[usize::try_from(leader)? - 1].0;
    leader.wait_ready(ELECTION_TIMEOUT).await?;
    measure(Nodes { leader: leader.client(), nodes }, clients, duration).await
}

/// The batch size follows d-engine's guide to throughput, and its own benchmark also runs without
/// snapshots and metrics. The default timeout of 50 ms would fail writes that wait in a queue.
fn config(id: usize, addresses: &[String], root: &Path, clients: u32) -> String {
    let member =
        |(address, id)| format!("{{ id = {id}, address = '{address}', role = 1, status = 3 }}");
    let members: Vec<String> = addresses.iter().zip(1..).map(member).collect();
    let members = members.join(", ");
    let address = &addresses[id - 1];
    let root = root.display();
    let batch = clients.clamp(200, 500);
    format!(
        "[cluster]
        node_id = {id}
        listen_address = '{address}'
        initial_cluster = [{members}]
        db_root_dir = '{root}'
        log_dir = '{root}/logs'

        [raft]
        general_raft_timeout_duration_in_ms = 10000
        batching.max_batch_size = {batch}
        replication.append_entries_max_entries_per_replication = {batch}
        metrics = {{ enable_backpressure = false, enable_batch = false }}
        snapshot = {{ enable = false, snapshots_dir = '{root}/snapshots' }}"
    )
}

struct Nodes {
    leader: Arc<EmbeddedClient>,
    nodes: Vec<(EmbeddedEngine, Arc<Count>)>,
}

impl Cluster for Nodes {
    async fn write(&self, command: Command) -> Result<(), BoxError> {
        let (key, value) = command.split_at(8);
        Ok(self.leader.put(key, value).await?)
    }

    async fn counts(&self) -> Result<Vec<u64>, BoxError> {
        Ok(self.nodes.iter().map(|(_, count)| count.commands.load(Ordering::Relaxed)).collect())
    }

    async fn stop(&self) -> Result<(), BoxError> {
        for (engine, _) in &self.nodes {
            engine.stop().await?;
        }
        Ok(())
    }
}

/// Counts the applied commands, in memory. It holds no keys, and takes no snapshots.
#[derive(Debug, Default)]
struct Count {
    commands: AtomicU64,
    applied: Mutex<LogId>,
    is_stopped: AtomicBool,
}

#[async_trait::async_trait]
impl StateMachine for Count {
    async fn apply_chunk(&self, chunk: &[ApplyEntry]) -> Result<Vec<ApplyResult>, Error> {
        // d-engine hands over an entry again if more commit while the entry waits to be applied.
        let applied = self.last_applied().index;
        let new = &chunk[chunk.partition_point(|entry| entry.index <= applied)..];

        let puts = new.iter().filter(|entry| !matches!(entry.command, d_engine::Command::Noop));
        self.commands.fetch_add(puts.count() as u64, Ordering::Relaxed);
        if let Some(last) = new.last() {
            self.update_last_applied(LogId { term: last.term, index: last.index });
        }
        Ok(chunk.iter().map(|entry| ApplyResult::success(entry.index)).collect())
    }

    fn last_applied(&self) -> LogId {
        *self.applied.lock().expect("no holder panics")
    }

    fn update_last_applied(&self, applied: LogId) {
        *self.applied.lock().expect("no holder panics") = applied;
    }

    fn persist_last_applied(&self, applied: LogId) -> Result<(), Error> {
        self.update_last_applied(applied);
        Ok(())
    }

    async fn start(&self) -> Result<(), Error> {
        Ok(())
    }

    fn stop(&self) -> Result<(), Error> {
        self.is_stopped.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    async fn reset(&self) -> Result<(), Error> {
        self.commands.store(0, Ordering::Relaxed);
        self.persist_last_applied(LogId::default())
    }

    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(None)
    }

    fn len(&self) -> usize {
        0
    }

    fn entry_term(&self, _: u64) -> Option<u64> {
        None
    }

    fn save_hard_state(&self) -> Result<(), Error> {
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn flush_async(&self) -> Result<(), Error> {
        Ok(())
    }

    fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        None
    }

    fn update_last_snapshot_metadata(&self, _: &SnapshotMetadata) -> Result<(), Error> {
        Err(no_snapshots())
    }

    fn persist_last_snapshot_metadata(&self, _: &SnapshotMetadata) -> Result<(), Error> {
        Err(no_snapshots())
    }

    async fn apply_snapshot_from_file(
        &self,
        _: &SnapshotMetadata,
        _: PathBuf,
    ) -> Result<(), Error> {
        Err(no_snapshots())
    }

    async fn generate_snapshot_data(&self, _: PathBuf, _: LogId) -> Result<Bytes, Error> {
        Err(no_snapshots())
    }
}

fn no_snapshots() -> Error {
    Error::Fatal("snapshots are turned off".to_owned())
}
