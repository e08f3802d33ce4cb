//! A member finds out that it is sick, and why. The console's tests cover a throttled CPU.

use std::time::Duration;

use balsa_testkit::process::{Cluster, Link, Network};

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_slow_disk_says_so() {
    use balsa_testkit::process::{Load, STEP_TIMEOUT, syncs};

    const SICK: &str = r#"balsa_member_degraded{cause="disk"}"#;

    let hooks = syncs::preload_sync_hooks();
    let mut cluster = Cluster::unstarted(3, &[], &[hooks]);
    cluster.process(2).spec_mut().env.push(("SYNC_DELAY_MS".into(), "100".into()));
    cluster.start_all().await;
    let load = Load::start_with_timeout("slow", &cluster.endpoints(), 1, STEP_TIMEOUT).paced();

    cluster.wait_for_metric(2, SICK, 1.0).await;
    assert!(cluster.metric(2, r#"balsa_member_delay_seconds{cause="disk"}"#).await >= 0.1);
    cluster.wait_for_metric(0, SICK, 0.0).await;
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_slow_network_says_so_until_it_recovers() {
    const SICK: &str = r#"balsa_member_degraded{cause="network"}"#;

    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let network = Network::new(&mut cluster).await;
    cluster.start_all().await;

    for other in cluster.others(2) {
        network.set_both(2, other, Link { delay: Duration::from_millis(200), ..Link::default() });
    }
    cluster.wait_for_metric(2, SICK, 1.0).await;
    cluster.wait_for_metric(0, SICK, 0.0).await;

    network.heal();
    cluster.wait_for_metric(2, SICK, 0.0).await;
}
