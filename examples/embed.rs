//! An embedded node: start it, write, read, watch, list keys, and stop it.
//!
//! `cargo run -p balsa-examples --bin embed`

use balsa::kv::{KeyRange, RangeRequest};
use balsa::{Consistency, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let node = Node::builder().data_dir(directory.path().join("data")).start().await?;
    let client = node.client();

    let mut changes = client.watch(KeyRange::prefix("colour/"))?;
    let written = client.put("colour/leaf", "green").await?;
    client.put("colour/sky", "blue").await?;
    let found =
        client.get("colour/leaf").await?.ok_or("the key that was just written is missing")?;
    println!("revision {}: {}", written.revision, String::from_utf8_lossy(&found.value));
    let event = changes.next().await.ok_or("the watch has ended")??;
    assert_eq!(event.kv, found);

    let colours = RangeRequest::of(KeyRange::prefix("colour/"));
    for found in client.range(colours, Consistency::Linearizable).await?.kvs {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        println!("{} = {}", text(&found.key), text(&found.value));
    }

    let ending = node.stop().await;
    println!("the node ended: {ending}");
    Ok(())
}
