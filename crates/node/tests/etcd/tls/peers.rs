//! Tests of the connections between members, with mutual TLS.

use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, cli};
use balsa_testkit::wait::until;

const FAILING: &str = "balsa_peer_dials_failing";

#[tokio::test(flavor = "multi_thread")]
async fn only_withdrawn_trust_closes_the_connections_between_members() {
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    let ca = cluster.use_mutual_tls();
    ca.revoke(&[]);
    cluster.add_flags(0, "--peer-crl-file=@/crl.pem");
    cluster.start_all().await;
    let endpoint = cluster.endpoints().swap_remove(0);
    for node in 0..2 {
        cluster.wait_for_log_lines(node, &["lane opened", "Tls"], 2).await;
    }

    // The right CA, but the address of another machine.
    for node in 0..2 {
        ca.issue(&format!("node{node}"), &["192.0.2.1"]);
        cluster.wait_for_metric(node, FAILING, 1.0).await;
    }
    cli::run(&endpoint, "put a 1");

    // The renewed CA was not valid yet when the connections were opened.
    ca.renew("ca");
    for node in 0..2 {
        cluster.wait_for_log(node, &["reloaded TLS files", "peer", "ca.pem"]).await;
    }
    cli::run(&endpoint, "put a 2");

    // Only the first member has the list, so it must also close what it has opened itself.
    ca.revoke(&["node1"]);
    let peers = async || cluster.metric(0, "etcd_network_active_peers").await;
    until("the end of the connections", async || peers().await == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_listens_at_another_port_is_reached_through_its_own_connections() {
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    cluster.use_mutual_tls();
    cluster.add_flags(1, &format!("--listen-peer-urls=https://{}", ports::address()));
    cluster.start_all().await;

    cluster.write_large_values(0, 3).await;
    cluster.wait_for_metric(0, FAILING, 1.0).await;
}
