//! A service with a custom state machine and a custom log store. It counts, restarts, and carries
//! on counting.
//!
//! `cargo run -p balsa-examples --bin own_parts`

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use own_parts::counters::{FORMAT, Reply, add};
use own_parts::{Counters, CountersReader, FileLogFactory};
use raft_core::{Config, Incarnation, Membership, NodeId, RoleName, SnapshotMeta};
use raft_driver::DriverConfig;
use raft_driver::recovery::Stores;
use raft_replica::directory::{DiskReserve, Owner};
use raft_replica::environment::Environment;
use raft_replica::{DataDir, Replica, ReplicaHandle, Threads, Unobserved};

const NODE: NodeId = NodeId(1);
const CLUSTER: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    for run in 1..=2 {
        let (replica, reader) = start(directory.path())?;
        let handle = replica.handle();
        wait_until_leader(&handle).await?;

        handle.read_index(TIMEOUT).await?;
        println!("run {run} begins with {} visits", reader.get("visits"));
        for _ in 0..3 {
            let (position, reply) = handle.write(FORMAT, add("visits", 1), TIMEOUT).await?;
            println!("  visit {} is entry {position}", reply?);
        }
        let ending = replica.stop().await;
        println!("run {run} ended: {ending}");
    }
    Ok(())
}

/// Opens the stores and starts the replica. It has no peers, so it needs no transport.
fn start(directory: &Path) -> Result<(Replica<Reply>, CountersReader), Box<dyn Error>> {
    let bootstrap = SnapshotMeta::bootstrap(Membership::of_voters([NODE]));
    let owner = Owner { node: NODE, cluster: CLUSTER, bootstrap };
    let data_dir = DataDir::from(directory);
    let (log, _storage_id) =
        data_dir.open_log(Some(Arc::new(FileLogFactory)), &owner, getrandom::u64()?)?;
    let machine = Counters::open(data_dir.state_files()?, owner.bootstrap)?;
    let snapshots = data_dir.open_snapshots(DiskReserve::Auto)?;

    let reader = machine.reader();
    // A random number identifies this run of the process.
    let config = DriverConfig::new(Config::new(NODE, Incarnation(getrandom::u64()?)));
    let stores = Stores { log, machine, snapshots };
    let (replica, _found) = Replica::start(
        &config,
        stores,
        &Threads::default(),
        &Environment::default(),
        Arc::new(Unobserved),
    )?;
    Ok((replica, reader))
}

async fn wait_until_leader(handle: &ReplicaHandle<Reply>) -> Result<(), Box<dyn Error>> {
    let mut leadership = handle.leadership();
    tokio::time::timeout(TIMEOUT, leadership.wait_for(|now| now.role == RoleName::Leader))
        .await??;
    Ok(())
}
