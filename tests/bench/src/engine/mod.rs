//! Measures a Raft engine without a key-value store: three nodes in this process replicate commands
//! of 16 bytes, and count them. Each client is a task on the leader with one write in flight.
//!
//! [`measure`] is the load, and runs on any [`Cluster`]. The module [`balsa`] has Balsa's cluster,
//! and the package `balsa-engines` has those of other engines.

pub mod balsa;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use balsa_raft::BoxError;
use tokio::task::JoinSet;

/// How long the replicas may take to apply the last writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two checks of the replicas. It must cover a heartbeat of each engine.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(300);

/// What the clients write.
pub type Command = [u8; 16];

/// How the nodes store and exchange their entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// The log in memory, and function calls as the network
    Memory,
    /// The log on disk, and function calls as the network
    Disk,
    /// The log on disk, and gRPC over loopback
    Durable,
}

/// Three running nodes that have elected a leader.
pub trait Cluster: Send + Sync + 'static {
    /// Sends a command to the leader, and waits until the leader has applied it.
    fn write(&self, command: Command) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Returns how many commands each node has applied so far.
    fn counts(&self) -> impl Future<Output = Result<Vec<u64>, BoxError>>;

    /// Stops the nodes.
    fn stop(&self) -> impl Future<Output = Result<(), BoxError>>;
}

/// Lets `clients` write for `duration`, stops the cluster, and returns the writes per second.
///
/// # Errors
///
/// If a node or a write fails, or a replica has not applied exactly the acknowledged writes.
pub async fn measure(
    cluster: impl Cluster,
    clients: u32,
    duration: Duration,
) -> Result<f64, BoxError> {
    let cluster = Arc::new(cluster);
    // An engine may connect to its peers only for the first write.
    cluster.write([7; 16]).await?;

    let is_over = Arc::new(AtomicBool::new(false));
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let cluster = Arc::clone(&cluster);
        let is_over = Arc::clone(&is_over);
        tasks.spawn(async move {
            let mut writes = 0_u64;
            while !is_over.load(Ordering::Relaxed) {
                cluster.write([7; 16]).await?;
                writes += 1;
            }
            Ok::<_, BoxError>(writes)
        });
    }

    tokio::time::sleep(duration).await;
    is_over.store(true, Ordering::Relaxed);
    let writes = tasks.join_all().await.into_iter().sum::<Result<u64, _>>()?;
    let rate = writes as f64 / start.elapsed().as_secs_f64();

    check_applied(&*cluster, writes + 1).await?;
    cluster.stop().await?;
    Ok(rate)
}

async fn check_applied(cluster: &impl Cluster, mut writes: u64) -> Result<(), BoxError> {
    let start = Instant::now();
    loop {
        let counts = cluster.counts().await?;
        if counts == [writes; 3] {
            return Ok(());
        }
        if counts.iter().any(|&count| count > writes) || start.elapsed() > CATCH_UP_TIMEOUT {
            return Err(format!("{writes} writes were acknowledged, but {counts:?} applied").into());
        }

        // In some engines, a follower that has fallen behind catches up only with the next write.
        cluster.write([7; 16]).await?;
        writes += 1;
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
}
