//! An embedded node: start it, watch, write, list keys, and stop it.
//!
//! `cargo run -p balsa-examples --bin embed`

use balsa_node::kv::{KeyRange, RangeRequest};
use balsa_node::{Consistency, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().data_dir("colours-data").start().await?;
    let client = node.client();
    // After a crash, the node must catch up first, or the watch may report old changes.
    client.wait_until_ready().await?;
    let mut changes = client.watch(KeyRange::prefix("colour/"))?;

    client.put("colour/leaf", "green").await?;
    client.put("colour/sky", "blue").await?;
    let event = changes.next().await.ok_or("the watch has ended")??;
    println!("revision {} changed {}", event.kv.mod_revision, event.kv.key.escape_ascii());

    let colours = RangeRequest::new(KeyRange::prefix("colour/"));
    for found in client.range(colours, Consistency::Linearizable).await?.kvs {
        println!("{} = {}", found.key.escape_ascii(), found.value.escape_ascii());
    }
    node.stop().await?;
    Ok(())
}
