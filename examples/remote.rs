//! The program of `docs/tutorials/client.md`. It needs the cluster of `balsa dev`.

use std::time::Duration;

use balsa_client::kv::{Compare, KeyRange, RequestOp, TxnRequest};
use balsa_client::{Client, Consistency};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399"]).await?;
    let (colours, mut changes) = client.list_and_watch(KeyRange::prefix("colour/")).await?;
    println!("{} colours so far", colours.kvs.len());

    let lock = client.lock("locks/painter", Duration::from_secs(10)).await?;
    let paint = TxnRequest::new()
        .when(Compare::create_revision_is(lock.key().clone(), lock.create_revision()))
        .then(RequestOp::put("colour/leaf", "green"))
        .then(RequestOp::put("colour/sky", "blue"));
    if !client.txn(paint, Consistency::Linearizable).await?.succeeded {
        return Err("the lock was lost".into());
    }
    lock.release().await?;

    let update = changes.next_update().await.ok_or("the watch has ended")??;
    for event in update.events {
        println!("{} = {}", event.kv.key.escape_ascii(), event.kv.value.escape_ascii());
    }
    Ok(())
}
