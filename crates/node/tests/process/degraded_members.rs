//! A member finds out that it is degraded, and why. The console's tests cover a throttled CPU.

use std::time::Duration;

use balsa_testkit::process::{Cluster, Link, Network};

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_slow_disk_says_so() {
    use balsa_testkit::process::syncs::SyncFault;
    use balsa_testkit::process::{Load, STEP_TIMEOUT};

    const DEGRADED: &str = r#"balsa_member_degraded{cause="disk"}"#;

    let mut cluster = Cluster::unstarted(3, &[], &[]);
    cluster.hook_syncs();
    cluster.process(2).spec_mut().env.push(("SYNC_DELAY_MS".into(), "100".into()));

    // A disk is slow only in comparison with the others, which must not depend on the host's disk.
    cluster.spawn().expect("start the nodes");
    for node in cluster.others(2) {
        cluster.inject(node, SyncFault::Drop);
    }
    cluster.start_all().await;
    let load = Load::start_with_timeout("slow", &cluster.endpoints(), 1, STEP_TIMEOUT).paced();

    cluster.wait_for_metric(2, DEGRADED, 1.0).await;
    assert!(cluster.metric(2, r#"balsa_member_delay_seconds{cause="disk"}"#).await >= 0.1);
    cluster.wait_for_metric(0, DEGRADED, 0.0).await;
    load.stop().await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_fails_the_readiness_probe_while_the_others_are_a_quorum() {
    use balsa_proto::etcdserverpb::PutRequest;
    use balsa_testkit::client::http_get;
    use balsa_testkit::process::syncs::SyncFault;
    use balsa_testkit::process::{STEP_TIMEOUT, cli};
    use balsa_testkit::wait;

    const HUNG: &str = r#"balsa_member_degraded{cause="hung_disk"}"#;

    let mut cluster = Cluster::unstarted(3, &[], &[]);
    cluster.hook_syncs();
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let hung = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let endpoint = cluster.endpoints().swap_remove(hung);
    let passes = async |path| http_get(&endpoint, path, STEP_TIMEOUT).await.is_ok();

    // One write is enough.
    let marker = cluster.inject(hung, SyncFault::Hang);
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    cluster.connection(leader).put(put, STEP_TIMEOUT).await.expect("put");
    cluster.wait_for_metric(hung, HUNG, 1.0).await;
    for path in ["/readyz", "/health"] {
        wait::until("a failed probe", async || !passes(path).await).await;
    }
    assert!(passes("/livez").await && passes("/health?serializable=true").await);
    let status = cli::run(&endpoint, "status");
    assert!(status.contains("hung disk"), "{status}");

    // Now the cluster needs this member for its reads.
    cluster.kill_node(other);
    wait::until("a passed probe", async || passes("/readyz").await).await;
    cluster.wait_for_metric(hung, HUNG, 1.0).await;

    std::fs::remove_file(marker).expect("release the disk");
    cluster.wait_for_metric(hung, HUNG, 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_slow_network_says_so_until_it_recovers() {
    const DEGRADED: &str = r#"balsa_member_degraded{cause="network"}"#;

    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all().await;

    for other in cluster.others(2) {
        network.set_both(2, other, Link { delay: Duration::from_millis(200), ..Link::default() });
    }
    cluster.wait_for_metric(2, DEGRADED, 1.0).await;
    cluster.wait_for_metric(0, DEGRADED, 0.0).await;

    network.heal();
    cluster.wait_for_metric(2, DEGRADED, 0.0).await;
}
