//! A counter on three nodes. Every node serves reads and writes, and any one of them can fail.
//!
//! `cargo run -p balsa-examples --bin counter`

use balsa_raft::{Replicated, ReplicatedNode};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter {
    total: u64,
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Command {
    Add(u32),
}

impl Replicated for Counter {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, Command::Add(amount): Command) -> u64 {
        self.total += u64::from(amount);
        self.total
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let members = [("a", "127.0.0.1:7101"), ("b", "127.0.0.1:7102"), ("c", "127.0.0.1:7103")];
    let mut nodes = Vec::new();
    for (name, _) in members {
        let node = ReplicatedNode::<Counter>::builder().name(name).initial_members(members);
        nodes.push(node.data_dir(format!("counter-data/{name}")).start().await?);
    }
    println!("written on a: {}", nodes[0].write(Command::Add(5)).await?);
    println!("read on b: {}", nodes[1].read(|counter| counter.total).await?);
    nodes.remove(0).stop().await?;
    println!("written without a: {}", nodes[0].write(Command::Add(1)).await?);
    Ok(())
}
