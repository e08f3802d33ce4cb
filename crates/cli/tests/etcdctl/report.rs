//! Tests `kvctl report` against etcd.

use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::run;
use balsa_testkit::wait::until_blocking;

use crate::server;
use crate::unpacked::Report;

/// etcd shows its command line in `/debug/vars`, and accepts credentials in a member's URLs.
#[tokio::test]
async fn a_report_has_what_etcd_offers_without_its_secrets() {
    let mut cluster = Cluster::unstarted_on(&server(), 2, &["--discovery-password=PLANTED"], &[]);
    let endpoints = cluster.endpoints();
    let url = format!("--advertise-client-urls=http://ann:PLANTED@{}?PLANTED", endpoints[1]);
    cluster.process(1).spec_mut().args.push(url.into());
    cluster.start_all().await;
    until_blocking("the URL in the list", || run(&endpoints[1], "member list").contains("PLANTED"));
    run(&endpoints[0], "put name PLANTED");

    let report = until_blocking("both members in a report", || {
        Report::take(&endpoints[0], "").ok().filter(|report| report.has("members/n2/status.json"))
    });
    report.assert_lacks("PLANTED");
    for name in ["n1", "n2"] {
        assert!(report.text(&format!("members/{name}/metrics.txt")).contains("etcd_server_id"));
        assert!(report.json(&format!("members/{name}/raft.json"))["term"].is_number());
        let missing = format!(
            "{name}: cluster.json, settings.json, slow-requests.json, timeline.json: the server \
             does not offer this"
        );
        assert!(report.text("README.txt").contains(&missing), "{}", report.text("README.txt"));
    }
}
