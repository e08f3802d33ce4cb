//! A node starts again on its directory and its address right after the last one has ended.

use balsa_raft::{Builder, Replicated, ReplicatedNode, ReplicationError};
use balsa_testkit::ports;
use balsa_testkit::wait::STEP_TIMEOUT;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

/// A restart races with the end of the old node, so the tests repeat it.
const RESTARTS: u64 = 10;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl Replicated for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

fn node_in(directory: &TempDir) -> Builder<Counter> {
    ReplicatedNode::builder().data_dir(directory.path()).request_timeout(STEP_TIMEOUT)
}

#[tokio::test]
async fn a_dropped_node_starts_again_at_once() {
    let directory = TempDir::new().unwrap();
    let address = ports::address();
    for round in 1..=RESTARTS {
        let node = node_in(&directory).address(address).start().await.expect("start the node");
        assert_eq!(node.write(1).await, Ok(round));
    }
}

#[tokio::test]
async fn the_handles_of_a_stopped_node_do_not_keep_the_directory() {
    let directory = TempDir::new().unwrap();
    let address = ports::address();
    let mut stopped = Vec::new();
    for round in 1..=RESTARTS {
        let node = node_in(&directory).address(address).start().await.expect("start the node");
        assert_eq!(node.write(1).await, Ok(round));
        node.stop().await.expect("stop the node");
        stopped.push(node);
    }
    assert_eq!(stopped[0].write(1).await, Err(ReplicationError::Stopped));
}

#[tokio::test]
async fn a_clone_keeps_the_node_running_and_its_directory_locked() {
    let directory = TempDir::new().unwrap();
    let node = node_in(&directory).start().await.expect("start the node");
    let clone = node.clone();
    drop(node);

    let error = node_in(&directory).start().await.expect_err("the directory is in use");
    assert!(error.to_string().contains("uses it"), "{error}");
    assert_eq!(clone.write(1).await, Ok(1));
}
