//! Nodes whose timeouts outlast any stall of a busy machine, and a cluster of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use balsa_node::config::{ClientLimits, DataDir};
use balsa_node::{Node, NodeBuilder};
use balsa_testkit::election::{LONG_TIMEOUT, campaign};
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tempfile::TempDir;

/// Two connected nodes have an urgent and a bulk lane in each direction.
const STREAMS: u64 = 4;

/// A single node, with the default state store.
pub(crate) fn node_in(data_dir: impl Into<DataDir>) -> NodeBuilder {
    let limits = ClientLimits { timeout: STEP_TIMEOUT, ..ClientLimits::default() };
    Node::builder()
        .data_dir(data_dir)
        .raft(|raft| raft.election_timeout = LONG_TIMEOUT)
        .client_limits(limits)
}

/// A node that listens for peers. So far it is the only initial member.
pub(crate) fn member(directory: &TempDir, name: &str, address: SocketAddr) -> NodeBuilder {
    node_in(directory.path().join(name))
        .name(name)
        .state_in_memory()
        .initial_members([(name, url(address))])
        .network(|network| network.listen(address))
}

pub(crate) fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

/// Waits until the nodes have the same state hash.
pub(crate) async fn until_equal(nodes: &[&Node]) {
    until("equal state hashes", async || {
        let mut hashes = Vec::new();
        for node in nodes {
            // This fails while a node is not ready, or during an election.
            hashes.push(node.client().maintenance().state_hash().await);
        }

        let are_equal = hashes.iter().all(|hash| hash.is_ok() && *hash == hashes[0]);
        if are_equal { Ok(()) } else { Err(hashes) }
    })
    .await;
}

/// The nodes n1, n2 and n3, connected by gRPC. n1 leads until it stops.
pub(crate) struct Cluster {
    pub nodes: BTreeMap<&'static str, Node>,
    addresses: BTreeMap<&'static str, SocketAddr>,
    pub directory: TempDir,
}

impl Cluster {
    pub(crate) async fn start() -> Cluster {
        Cluster::start_with(|_, builder| builder).await
    }

    /// Starts the nodes, and elects n1. `configure` gets the name of each node, and may change its
    /// settings.
    pub(crate) async fn start_with(
        configure: impl Fn(&str, NodeBuilder) -> NodeBuilder,
    ) -> Cluster {
        let cluster = Cluster::without_leader(configure).await;

        until("connections between all nodes", async || {
            let peers =
                cluster.nodes.values().flat_map(|node| node.client().cluster().peer_counts());
            peers.filter(|(_, counts)| counts.streams_open == STREAMS).count()
                == 2 * cluster.nodes.len()
        })
        .await;
        let first = cluster.nodes["n1"].client();
        campaign(&first.cluster().replica().status(), |event| {
            first.cluster().replica().workers.deliver(event)
        });
        cluster.wait_for_leader().await;
        cluster
    }

    /// Starts the nodes, and leaves the first election to their timeouts.
    pub(crate) async fn without_leader(
        configure: impl Fn(&str, NodeBuilder) -> NodeBuilder,
    ) -> Cluster {
        let names = ["n1", "n2", "n3"];
        let addresses = names.map(|name| (name, ports::address())).into();
        let directory = TempDir::new().expect("create temp dir");
        let mut cluster = Cluster { nodes: BTreeMap::new(), addresses, directory };
        for name in names {
            let node = configure(name, cluster.builder(name)).start().await.expect("start node");
            cluster.nodes.insert(name, node);
        }
        cluster
    }

    pub(crate) fn builder(&self, name: &str) -> NodeBuilder {
        let mut builder = member(&self.directory, name, self.addresses[name]);
        for (other, address) in self.addresses.iter().filter(|(other, _)| **other != name) {
            builder = builder.initial_members([(*other, url(*address))]);
        }
        builder
    }

    pub(crate) async fn restart(&mut self, name: &'static str) {
        let node = self.builder(name).start().await.expect("start node");
        self.nodes.insert(name, node);
    }

    pub(crate) async fn stop(&mut self, name: &str) {
        self.nodes.remove(name).expect("the node is running").stop().await.expect("stop the node");
    }

    /// Waits until all running nodes serve linearizable reads.
    pub(crate) async fn wait_for_leader(&self) {
        for node in self.nodes.values() {
            until("a leader", async || node.client().read_barrier().await).await;
        }
    }

    /// Waits until all running nodes have the same state hash.
    pub(crate) async fn assert_equal(&self) {
        until_equal(&Vec::from_iter(self.nodes.values())).await;
    }
}
