//! Follows docs/operations/tls.md under load: from plain connections to TLS, then to a new
//! CA. No write may fail.

use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::{Cluster, Load, STEP_TIMEOUT};

use super::gets_response;
use crate::programs::succeed;

/// The number of writes after each step.
const WRITES: usize = 50;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_moves_to_tls_and_to_a_new_ca_while_no_write_fails() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let load = Load::start_with_timeout("tls", &cluster.endpoints(), 3, STEP_TIMEOUT);
    let old = Ca::new(cluster.directory(), "ca");
    old.issue("old-client", &[]);

    for (node, client) in cluster.endpoints().iter().enumerate() {
        cluster.add_certificates(&old, node);
        let plain = cluster.peer_url(node);
        let tls = cluster.tls_peer_url(node);
        let flags = format!(
            "--listen-peer-urls={plain},{tls} --listen-client-urls=http://{client},https://{client}"
        );
        restart(&mut cluster, &load, node, &flags).await;
    }
    let url = format!("https://{}", cluster.endpoints()[0]);
    for node in 0..3 {
        let id = cluster.id(node).await;
        let tls = cluster.tls_peer_url(node);
        let update = format!(
            "etcdctl --endpoints={url} --cacert=ca.pem --cert=old-client.pem --key=old-client.key \
             member update {id:x} --peer-urls={tls}"
        );
        succeed(cluster.directory(), &update);
        load.wait_for_more_writes(WRITES).await;
    }
    // The load's clients use plaintext, so the client port keeps accepting both.
    for node in 0..3 {
        let flags = format!("--listen-peer-urls={}", cluster.tls_peer_url(node));
        restart(&mut cluster, &load, node, &flags).await;
    }
    assert_eq!(load.failures(), [""; 0], "writes failed while enabling TLS");

    let new = Ca::new(cluster.directory(), "new-ca");
    let term = cluster.term().await;
    new.issue("new-client", &[]);
    new.write("ca.pem", old.pem() + &new.pem());
    wait_for_reloads(&mut cluster, &load, 1).await;
    assert!(gets_response(&cluster, &url, "old-client", ""));
    assert!(gets_response(&cluster, &url, "new-client", ""));
    (0..3).for_each(|node| cluster.issue_for(&new, node));
    wait_for_reloads(&mut cluster, &load, 2).await;
    new.write("ca.pem", new.pem());
    wait_for_reloads(&mut cluster, &load, 3).await;
    assert!(!gets_response(&cluster, &url, "old-client", ""));
    assert!(gets_response(&cluster, &url, "new-client", ""));

    assert_eq!(load.failures(), [""; 0], "writes failed during CA rotation");
    assert_eq!(cluster.term().await, term, "there was an election");
    let record = load.stop().await;
    println!("{} writes, none failed", record.acknowledged());
    cluster.verify(&record).await;
}

/// Restarts a node with more flags. Meanwhile the clients use the other nodes.
async fn restart(cluster: &mut Cluster, load: &Load, node: usize, flags: &str) {
    let mut others = cluster.endpoints();
    others.remove(node);
    load.move_to(&others).await;
    cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
    cluster.add_flags(node, flags);
    cluster.start_node(node).await;
    load.move_to(&cluster.endpoints()).await;
    load.wait_for_more_writes(WRITES).await;
}

/// Waits until both ports of each node have reloaded their files this many times.
async fn wait_for_reloads(cluster: &mut Cluster, load: &Load, times: usize) {
    for node in 0..3 {
        cluster.wait_for_log_lines(node, &["reloaded TLS files"], 2 * times).await;
    }
    load.wait_for_more_writes(WRITES).await;
}
