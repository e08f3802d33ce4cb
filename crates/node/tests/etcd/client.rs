//! Runs the tests that all clients share with the remote client and etcd.

#[path = "../process/client/suite.rs"]
mod suite;

use balsa_client::Client;
use balsa_testkit::etcd::tools;
use balsa_testkit::process::Cluster;
use balsa_testkit::wait::STEP_TIMEOUT;

async fn start() -> (Client, Cluster) {
    let cluster = Cluster::start_on(&tools().join("etcd"), 1, &["--bcrypt-cost=4"]).await;
    let client = Client::builder(cluster.endpoints()).request_timeout(STEP_TIMEOUT).connect().await;
    (client.expect("connect"), cluster)
}

suite::tests!(start);
