//! Tests `kvctl status`. The test target `etcdctl` runs the same tests against etcd.

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, auth};
use balsa_testkit::wait::{until, until_blocking};
use serde_json::{Value, json};

use crate::server;

/// Waits for an exit code and for a text in the output, and returns the output with single spaces.
fn wait_for_status(endpoints: &str, flags: &str, code: i32, text: &str) -> String {
    until_blocking(text, || {
        let line = format!("status --dial-timeout=2s {flags}");
        let mut status = Running::start(&kvctl(), endpoints, line.trim());
        let has_code = status.wait().code() == Some(code);
        let output = status.output() + &status.errors();
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        if has_code && output.contains(text) { Ok(output) } else { Err(output) }
    })
}

#[tokio::test]
async fn one_endpoint_shows_a_dead_member_and_a_lost_quorum() {
    let mut cluster = Cluster::start_on(&server(), 3, &[FAST_ELECTIONS]).await;
    let endpoints = cluster.endpoints();
    let all = endpoints.join(",");
    until("the leader's row", async || {
        let leader = cluster.wait_leader().await;
        let output = wait_for_status(&endpoints[2], "", 0, "3 of 3 voters respond");
        output.contains(&format!("n{} leader {}", leader + 1, endpoints[leader]))
    })
    .await;

    cluster.kill_node(0);
    let output = wait_for_status(&all, "", 0, "Degraded: 2 of 3 voters respond");
    assert!(output.contains(&format!("n1 - {} - - - no response", endpoints[0])), "{output}");

    cluster.process(1).pause().expect("pause a member");
    let output = wait_for_status(&all, "-w json", 1, "No quorum");
    let report: Value = serde_json::from_str(&output).expect("parse the output");
    assert_eq!(report["members"][1]["problems"], json!(["no response"]));
    assert_eq!(report["members"][2]["problems"], json!([]));
    wait_for_status(&endpoints[0], "", 1, "Unreachable");
}

#[tokio::test]
async fn any_user_sees_the_status() {
    let mut cluster = auth::unstarted(&server(), 3, "");
    let anonymous = auth::start_with_users(&mut cluster).await;
    let endpoint = &cluster.endpoints()[0];
    wait_for_status(endpoint, "--user nobody:pw", 0, "3 of 3");
    wait_for_status(endpoint, "--user ann:wrong", 2, "authentication failed");
    wait_for_status(endpoint, "", 1, "pass --user");

    let token = anonymous.login("nobody").await.token.expect("a login returns a token");
    cluster.kill_node(1);
    cluster.kill_node(2);
    wait_for_status(endpoint, "--user nobody:pw", 1, "No leader");
    wait_for_status(endpoint, &format!("--auth-jwt-token {token}"), 1, "No quorum: 1 of 3");
}

#[tokio::test]
async fn tls_works_without_the_advertised_urls() {
    let mut cluster = auth::unstarted(&server(), 3, "--advertise-client-urls=https://127.0.0.1:1");
    cluster.use_mutual_tls();
    cluster.start_all().await;

    let flags = "--cacert @/ca.pem --cert @/client.pem --key @/client.key";
    let flags = flags.replace('@', &cluster.directory().to_string_lossy());
    wait_for_status(&cluster.tls_endpoint(0), &flags, 0, "leader 127.0.0.1:1");
}

#[tokio::test]
async fn a_cluster_with_an_alarm_cannot_serve() {
    let cluster = Cluster::start_on(&server(), 1, &[]).await;
    let endpoint = &cluster.endpoints()[0];
    run(endpoint, "fence");
    wait_for_status(endpoint, "", 1, "Fenced");

    let alarm = format!("action: ACTIVATE, alarm: CORRUPT, memberID: {}", cluster.id(0).await);
    auth::Caller::at(&cluster, 0).await.run(&format!("Alarm {{{alarm}}}")).await;
    wait_for_status(endpoint, "", 1, "n1 has an active CORRUPT alarm");
}
