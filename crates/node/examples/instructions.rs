//! Runs sequential puts and gets against an in-process node. `scripts/instructions` counts the CPU
//! instructions that they take:
//!
//! ```text
//! instructions PUTS GETS
//! ```

use std::time::Duration;

use balsa_node::Node;
use mimalloc::MiMalloc;

/// The same allocator as the `balsa` binary.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The size of a value, in bytes.
const VALUE_BYTES: usize = 256;
/// The number of distinct keys.
const KEYS: usize = 100;
/// Heartbeats are rare because their number depends on wall-clock time and would skew the
/// instruction count.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut counts = std::env::args().skip(1).map(|count| count.parse::<usize>());
    let puts = counts.next().ok_or("PUTS?")??;
    let gets = counts.next().ok_or("GETS?")??;
    let directory = tempfile::tempdir()?;
    let node = Node::builder()
        .data_dir(directory.path())
        .state_in_memory()
        .raft(|raft| raft.heartbeat_interval = HEARTBEAT_INTERVAL)
        .raft(|raft| raft.election_timeout = 2 * HEARTBEAT_INTERVAL)
        .start()
        .await?;
    let client = node.client();
    for number in 0..puts {
        client.put(key(number), vec![b'v'; VALUE_BYTES]).await?;
    }
    for number in 0..gets {
        client.get(key(number)).await?.ok_or("a key is missing")?;
    }
    node.stop().await?;
    Ok(())
}

fn key(number: usize) -> String {
    format!("key/{:08}", number % KEYS)
}
