//! Tests of `balsa-client`. `tests/etcd/client.rs` runs [`suite`] against etcd too.

mod failover;
mod guards;
mod logins;
mod suite;
mod watches;

use balsa_client::Client;
use balsa_testkit::process::Cluster;
use balsa_testkit::wait::STEP_TIMEOUT;

/// A client of these nodes, in this order, whose timeout outlasts any stall of a busy machine.
async fn connect(cluster: &Cluster, nodes: &[usize]) -> Client {
    let endpoints = nodes.iter().map(|node| cluster.endpoints().swap_remove(*node));
    Client::builder(endpoints).request_timeout(STEP_TIMEOUT).connect().await.expect("connect")
}

mod embedded {
    use balsa_node::Node;
    use balsa_node::config::ClientLimits;
    use tempfile::TempDir;

    use super::{STEP_TIMEOUT, suite};

    async fn start() -> (balsa_client::Client, (Node, TempDir)) {
        let directory = TempDir::new().expect("create temp dir");
        let limits = ClientLimits { timeout: STEP_TIMEOUT, ..ClientLimits::default() };
        let builder = Node::builder().data_dir(directory.path()).client_limits(limits);
        let node = builder.start().await.expect("start node");
        node.client().wait_until_ready().await.expect("the node becomes ready");
        (node.client().into(), (node, directory))
    }

    suite::tests!(start);
}

mod remote {
    use super::{Client, Cluster, connect, suite};

    async fn start() -> (Client, Cluster) {
        let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await;
        (connect(&cluster, &[0]).await, cluster)
    }

    suite::tests!(start);
}
