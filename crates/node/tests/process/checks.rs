//! The checks on which operators act: the health pages, `endpoint health` and `status`.

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::certificates::{Ca, expire_in};
use balsa_testkit::process::cli::{self, Running};

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_fails_its_member_and_a_second_one_fails_the_cluster() {
    use balsa_testkit::client::http_get;
    use balsa_testkit::process::STEP_TIMEOUT;
    use balsa_testkit::process::syncs::SyncFault;
    use balsa_testkit::wait::{until, until_blocking};

    let mut cluster = Cluster::unstarted(3, &[], &[]);
    cluster.hook_syncs();
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let others = cluster.others(leader);
    let endpoints = cluster.endpoints();
    let passes =
        async |node: usize, path| http_get(&endpoints[node], path, STEP_TIMEOUT).await.is_ok();
    let command = |line| Running::start(&kvctl(), &endpoints[leader], line);
    command("endpoint health --cluster").finish();

    // Nothing is written, so only the check's own write can find this.
    let first = cluster.inject(others[0], SyncFault::Hang);
    let mut health = command("endpoint health --cluster");
    assert!(!health.wait().success());
    assert_eq!(health.output().matches("is healthy").count(), 2, "{}", health.errors());
    command("endpoint health").finish();
    assert!(passes(leader, "/health").await);

    let second = cluster.inject(others[1], SyncFault::Hang);
    let _put = command("put key value");
    for node in 0..3 {
        until("a failed check", async || !passes(node, "/health").await).await;
        assert!(passes(node, "/livez").await && passes(node, "/health?serializable=true").await);
    }
    let mut status = command("status");
    assert!(!status.wait().success());
    assert!(status.output().starts_with("Stalled"), "{}", status.output());
    assert!(!command("endpoint health").wait().success());
    command("endpoint health --probe livez").finish();

    for marker in [first, second] {
        std::fs::remove_file(marker).expect("release the disk");
    }
    for line in ["endpoint health --cluster", "status"] {
        until_blocking(line, || command(line).wait().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_liveness_probe_passes_without_a_quorum() {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    cluster.process(0).start().expect("start the node");
    let probe = |name| {
        let line = format!("endpoint health --probe {name}");
        Running::start(&kvctl(), &cluster.endpoints()[0], &line)
    };

    balsa_testkit::wait::until_blocking("the process", || probe("livez").wait().success());
    let mut readiness = probe("readyz");
    assert!(!readiness.wait().success());
    assert!(readiness.errors().contains("failed: "), "{}", readiness.errors());
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_version_and_a_ca_that_expires_soon() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let ca = Ca::new_with(cluster.directory(), "ca", expire_in::<3600>);
    cluster.add_certificates(&ca, 0);
    cluster.use_https();
    cluster.start_all().await;

    let expiry = async |name| {
        cluster.metric(0, &format!(r#"balsa_tls_{name}_expiry_seconds{{port="peer"}}"#)).await
    };
    assert!(expiry("ca").await < expiry("certificate").await);

    let status = cli::run(&cluster.endpoints()[0], "status -w json");
    assert!(
        status.contains("n1 trusts a CA on its peer port that expires within a day"),
        "{status}"
    );
    assert!(status.contains(&format!(r#""version":"{}""#, env!("CARGO_PKG_VERSION"))), "{status}");
}
