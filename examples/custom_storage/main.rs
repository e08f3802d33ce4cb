//! A service with a custom state machine and a custom log store. It counts, restarts, and carries
//! on counting.
//!
//! `cargo run -p balsa-examples --bin custom_storage`

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use balsa_raft_runtime::{Replica, Settings, StateAccess};
use custom_storage::counters::{FORMAT, Reply, add};
use custom_storage::{Counters, CountersReader, FileLogFactory};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    for run in 1..=2 {
        let (replica, reader) = start(directory.path()).await?;
        replica.handle.read_index().await?;
        println!("run {run} begins with {} visits", reader.get("visits"));
        for _ in 0..3 {
            let reply = replica.handle.write(FORMAT, add("visits", 1), None).await?;
            println!("  visit {}", reply?);
        }

        replica.stop().await?;
        replica.close().await;
        println!("run {run} ended: stopped");
    }
    Ok(())
}

/// Starts a cluster of one node. With the builder's other settings, it could have peers.
async fn start(directory: &Path) -> Result<(Replica<Reply>, CountersReader), Box<dyn Error>> {
    let mut settings = Settings::new(directory);
    settings.storage.log_store = Some(Arc::new(FileLogFactory));
    let opened = settings.open().await?;

    let machine = Counters::open(opened.settings.data_dir.state_files()?, opened.bootstrap())?;
    let reader = machine.reader();
    let recovered = opened.recover(Box::new(machine)).await?;
    let started = recovered.run(StateAccess::new(Arc::new(reader.clone()))).await?;
    Ok((started.listen(None).await?, reader))
}
