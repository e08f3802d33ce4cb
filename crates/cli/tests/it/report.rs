//! Tests `kvctl report` against Balsa. The test target `etcdctl` runs it against etcd.

use std::ffi::OsString;

use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::process::auth::{self, Caller, HS256, SECRET};
use balsa_testkit::process::cli::Running;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS};
use balsa_testkit::wait::{until, until_blocking};

use crate::unpacked::Report;

/// Short enough to give up on a hung member. A test repeats a report that lacks too much.
const TIMEOUTS: &str = "--dial-timeout=2s --command-timeout=3s";

#[tokio::test(flavor = "multi_thread")]
async fn one_endpoint_yields_all_members_and_no_secret() {
    let flags = format!(
        "{HS256} --warning-unary-request-duration=1ns --max-txn-ops=77 \
         --initial-cluster-token=PLANTED-token --discovery-password=PLANTED-flag \
         --max-wals=PLANTED-number --client-key-file=PLANTED-key --root-password-file=@/password"
    );
    let mut cluster = auth::unstarted(&balsa(), 3, &flags);
    std::fs::write(cluster.directory().join("password"), "PLANTED-file").expect("write the file");
    let variables = [
        ("ETCD_DISCOVERY_USER", "ann:PLANTED-variable"),
        ("ETCD_DISTRIBUTED_TRACING_ADDRESS", "http://ann:PLANTED-url@127.0.0.1:1"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=PLANTED-header"),
    ];
    for node in 0..3 {
        let variables = variables.map(|(name, value)| (OsString::from(name), value.into()));
        cluster.process(node).spec_mut().env.extend(variables);
    }
    for node in 0..3 {
        cluster.start_until_live(node).await;
    }

    let endpoint = format!("http://ann:PLANTED-endpoint@{}/?PLANTED-query", cluster.endpoints()[0]);
    let login = "--user root:PLANTED-file";
    let root = Caller::at(&cluster, 0).await;
    let log_in = async || root.call("Authenticate {name: root, password: PLANTED-file}").await;
    let token = until("a login", log_in).await["token"].as_str().expect("a token").to_owned();
    // A connection gets only one slow request per second, which must not be a login.
    let put = format!("put app/name PLANTED-value --auth-jwt-token {token}");
    let report = until_blocking("a complete report with the put", || {
        Running::start(&kvctl(), &endpoint, &put).wait();
        let report = Report::take(&endpoint, login)?;
        let is_complete = report.text("README.txt").contains("Nothing is missing")
            && report.text("members/n1/slow-requests.json").contains("app/name");
        if is_complete { Ok(report) } else { Err(report.text("README.txt").to_owned()) }
    });

    report.assert_lacks("PLANTED");
    report.assert_lacks(str::from_utf8(SECRET).expect("the secret is text"));
    // Every JWT begins with this.
    report.assert_lacks("eyJ");
    assert!(report.text("status.txt").contains("voters respond"));
    for name in ["n1", "n2", "n3"] {
        let file = |file: &str| format!("members/{name}/{file}");
        let settings = report.json(&file("settings.json"));
        assert_eq!([&settings["name"], &settings["max-txn-ops"]], [name, "77"]);
        assert!(settings["initial-cluster"].to_string().contains("n3=http://"), "{settings}");
        assert_eq!([&settings["discovery-user"], &settings["max-wals"]], ["(redacted)"; 2]);

        assert!(report.text(&file("metrics.txt")).contains("balsa_build_info"));
        assert!(report.json(&file("version.json"))["etcdserver"].is_string());
        assert!(report.json(&file("status.json"))["raftIndex"].is_string());
        assert!(report.json(&file("members.json"))["members"][2].is_object());
        assert!(report.text(&file("timeline.json")).contains("KIND_STARTED"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_and_a_hung_member_cost_only_their_own_files() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let endpoints = cluster.endpoints();
    until_blocking("all members have published their URLs", || {
        Report::take(&endpoints[0], "").is_ok_and(|report| {
            report.has("members/n2/status.json") && report.has("members/n3/status.json")
        })
    });
    cluster.kill_node(1);
    cluster.process(2).pause().expect("pause a member");

    let given = format!("{},{}", endpoints[2], endpoints[0]);
    let report = until_blocking("the files of the remaining member", || {
        let report = Report::take(&given, TIMEOUTS).ok()?;
        let has_all = ["settings.json", "timeline.json", "metrics.txt", "members.json"]
            .iter()
            .all(|file| report.has(&format!("members/n1/{file}")));
        (has_all && report.text("status.txt").contains("No quorum")).then_some(report)
    });
    for text in [report.text("README.txt"), &report.errors] {
        assert!(text.contains("n2: everything: ") && text.contains("refused"), "{text}");
        assert!(text.contains("n3: everything: "), "{text}");
    }

    let error = Report::take(&endpoints[1], TIMEOUTS).err().expect("there is no report");
    assert!(error.contains("no endpoint responds"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_need_root_and_without_a_quorum_a_certificate() {
    let mut cluster = auth::unstarted(&balsa(), 2, "--client-cert-auth");
    cluster.use_mutual_tls().issue("root", &[]);
    auth::start_with_users(&mut cluster).await;
    let plain = &cluster.endpoints()[0];

    let report = until_blocking("a report by a user who is not root", || {
        Report::take(plain, "--user ann:pw").ok().filter(|ann| ann.has("members/n1/timeline.json"))
    });
    for reason in ["n1: settings.json: etcdserver: permission denied", "only the role root"] {
        assert!(report.text("README.txt").contains(reason), "{}", report.text("README.txt"));
    }

    let ann = Caller::at(&cluster, 0).await.login("ann").await;
    cluster.kill_node(1);
    until("no leader", async || ann.call("Status {}").await.is_ok_and(|s| s["leader"].is_null()))
        .await;

    let report = Report::take(plain, "--user root:pw").expect("the pages need no login");
    let directory = format!("members/{}", plain.replace(':', "_"));
    assert!(report.has(&format!("{directory}/metrics.txt")));
    assert!(!report.has(&format!("{directory}/settings.json")));
    for reason in ["the login failed: etcdserver: no leader", "only the given endpoints"] {
        assert!(report.text("README.txt").contains(reason), "{}", report.text("README.txt"));
    }

    let flags = "--cacert @/ca.pem --cert @/root.pem --key @/root.key";
    let flags = flags.replace('@', &cluster.directory().to_string_lossy());
    let report = Report::take(&cluster.tls_endpoint(0), &flags).expect("write the report");
    assert_eq!(report.json("members/n1/settings.json")["key-file"], "(redacted)");
    assert!(report.has("members/n1/slow-requests.json"));
    for key in ["root.key", "node0.key"] {
        let pem = std::fs::read_to_string(cluster.directory().join(key)).expect("read the key");
        report.assert_lacks(pem.lines().nth(2).expect("the key has several lines"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_not_ready_says_what_it_waits_for() {
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    cluster.start_until_live(0).await;
    let endpoint = &cluster.endpoints()[0];
    let readiness = format!("members/{}/readyz.txt", endpoint.replace(':', "_"));

    until_blocking("the readiness probe in a report", || {
        let report = Report::take(endpoint, TIMEOUTS);
        report.is_ok_and(|report| report.text(&readiness).contains("the member is not ready"))
    });
}

#[test]
fn an_existing_file_is_kept() {
    let file = tempfile::NamedTempFile::new().expect("create a file");
    let line = format!("report {}", file.path().display());
    let mut client = Running::start(&kvctl(), "127.0.0.1:1", &line);
    assert_eq!(client.wait().code(), Some(128));
    assert!(client.errors().contains("already exists"), "{}", client.errors());
}
