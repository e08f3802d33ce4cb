//! Nodes in one process whose settings and starts a test controls itself.

use std::time::Duration;

use balsa_raft::{Builder, Replicated, ReplicatedNode, StartError, StateMachine};
use balsa_raft_net::local::LocalNetwork;
use balsa_testkit::wait::STEP_TIMEOUT;
use serde::{Deserialize, Serialize};

use super::in_time;

pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Counter(pub u64);

impl Replicated for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

pub(crate) fn url(name: &str) -> String {
    format!("http://{name}.test:1")
}

/// The initial members with these names.
pub(crate) fn members<'a>(names: &[&'a str]) -> Vec<(&'a str, String)> {
    names.iter().map(|name| (*name, url(name))).collect()
}

/// A node without an address, whose data directory is in memory.
pub(crate) fn single<S: StateMachine>() -> Builder<S> {
    ReplicatedNode::builder()
        .in_memory()
        .raft(|raft| raft.heartbeat_interval = Duration::from_millis(30))
        .raft(|raft| raft.election_timeout = Duration::from_millis(300))
        .request_timeout(STEP_TIMEOUT)
}

/// Like [`single`], on the host with this name.
pub(crate) fn host<S: StateMachine>(network: &LocalNetwork, name: &str) -> Builder<S> {
    single()
        .name(name)
        .address(url(name))
        .network(|config| config.transport = Some(network.transport(&url(name))))
}

/// Keeps the data at version 1. A later release then takes no snapshot when it stops.
pub(crate) fn on_trial<S: StateMachine>(node: Builder<S>) -> Builder<S> {
    node.cluster(|cluster| cluster.max_format_version = 1)
}

/// Reads a counter linearizably.
pub(crate) async fn total(node: &ReplicatedNode<Counter>) -> u64 {
    node.read(|counter| counter.0).await.expect("read")
}

/// Asserts that a node finds an initial member with another state. If that member responds late,
/// the node has started by then.
pub(crate) async fn assert_other_state_is_found(
    started: Result<ReplicatedNode<Counter>, StartError>,
) {
    let error = match started {
        Ok(node) => in_time("it ends", node.wait()).await.expect_err("a conflict").to_string(),
        Err(error) => error.to_string(),
    };
    assert!(error.contains("has begun with another state"), "{error}");
}
