//! Whole nodes on simulated disks, and what an operator can do to those disks.

use std::sync::Arc;

use balsa_node::backup::{RestoreSource, StoppedMember};
use balsa_node::config::{DataDir, SegmentLogFactory};
use balsa_node::{Bytes, Client, Node, NodeBuilder};
use balsa_raft_storage::testing::{Outage, SimFiles};

use crate::support::node_in;

#[tokio::test]
async fn a_disk_survives_a_power_loss_and_a_copy_stays_as_it_was() {
    let disk = SimFiles::new(1);
    let crashed = start(&disk).await;
    crashed.client().put("colour", "green").await.expect("put");
    let copy = disk.fork().restart(Outage::Kill);
    crashed.client().put("colour", "red").await.expect("put");

    let disk = disk.restart(Outage::PowerLoss);
    crashed.client().put("colour", "blue").await.expect_err("the old process has no disk");
    crashed.stop().await.expect_err("the node has failed");

    let storage_id = |disk: &SimFiles| {
        let member = StoppedMember::open(DataDir::new(disk.clone()));
        member.expect("read the directory").id().storage_id
    };
    assert_eq!(storage_id(&disk), storage_id(&copy));
    assert_eq!(colour(&disk).await, Some("red".into()));
    assert_eq!(colour(&copy).await, Some("green".into()));
}

/// No node may start on a part of the backup, or take the directory for a new one once the restore
/// has reported success.
#[tokio::test]
async fn a_restore_can_be_repeated_wherever_the_power_fails() {
    let source = backup_of_green().await;
    for operation in 1.. {
        let disk = SimFiles::new(operation);
        disk.crash_at(Some(operation));
        let is_complete = builder(&disk).restore(&source, 0, &mut |_| {}).is_ok();

        let disk = disk.restart(Outage::PowerLoss);
        let identity = DataDir::new(disk.clone()).identify();
        if !is_complete && !matches!(identity, Ok(Some(_))) {
            let repeated = builder(&disk).restore(&source, 0, &mut |_| {});
            repeated.unwrap_or_else(|error| panic!("operation {operation}: {error}"));
        }
        assert_eq!(colour(&disk).await, Some("green".into()), "operation {operation}");
        if is_complete {
            break;
        }
    }
}

async fn backup_of_green() -> RestoreSource {
    let node = node_in(DataDir::in_memory()).start().await.expect("start the node");
    node.client().put("colour", "green").await.expect("put");
    let backup = backup_of(&node.client()).await;
    node.stop().await.expect("stop the node");
    backup
}

pub(crate) async fn backup_of(client: &Client) -> RestoreSource {
    let mut backup = client.maintenance().backup().await.expect("start the backup");
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.expect("read the backup") {
        bytes.extend(chunk);
    }
    RestoreSource::Bytes(bytes.into())
}

fn builder(disk: &SimFiles) -> NodeBuilder {
    let segments = SegmentLogFactory { segment_bytes: 8 * 1024 };
    node_in(DataDir::new(disk.clone()))
        .storage(|storage| storage.log_store = Some(Arc::new(segments)))
}

async fn start(disk: &SimFiles) -> Node {
    builder(disk).start().await.expect("start the node")
}

/// Starts a node on the disk, and reads the key `colour`.
async fn colour(disk: &SimFiles) -> Option<Bytes> {
    let node = start(disk).await;
    let found = node.client().get("colour").await.expect("get");
    node.stop().await.expect("stop the node");
    found.map(|found| found.value)
}
