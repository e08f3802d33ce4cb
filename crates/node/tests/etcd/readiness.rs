//! Tests of how etcdctl and curl treat a member that is not ready.

use std::process::Command;

use balsa_testkit::process::Cluster;

use crate::programs::succeed;

/// Go's balancer picks any endpoint that has completed its handshake.
#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_avoids_a_member_that_is_not_ready() {
    let ready = Cluster::start(1, &[]).await;
    let mut without_quorum = Cluster::unstarted(2, &[], &[]);
    without_quorum.start_until_live(0).await;

    let endpoints = format!("{},{}", without_quorum.endpoints()[0], ready.endpoints()[0]);
    for _ in 0..20 {
        succeed(ready.directory(), &format!("etcdctl --endpoints {endpoints} put a b"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_over_tls_gets_http_1_until_the_member_is_ready() {
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    cluster.use_mutual_tls();
    let mut curl = Command::new("curl");
    curl.current_dir(cluster.directory())
        .args(["-s", "--http2", "--noproxy", "*", "--max-time", "60", "-w", "%{http_version}"])
        .args(["--cacert", "ca.pem", "--cert", "client.pem", "--key", "client.key"])
        .arg(format!("https://{}/livez", cluster.tls_endpoint(0)));
    let mut probe = || String::from_utf8(curl.output().expect("run curl").stdout).expect("UTF-8");

    cluster.start_until_live(0).await;
    assert_eq!(probe(), "ok\n1.1");

    cluster.start_all().await;
    assert_eq!(probe(), "ok\n2");
}
