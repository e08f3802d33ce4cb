//! What the audit log says about writes, and which calls it counts as denied.

use std::time::Duration;

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::watch_client::WatchClient;
use balsa_proto::etcdserverpb::{PutRequest, WatchRequest};
use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::process::auth::{Caller, start_with_users, unstarted};
use balsa_testkit::process::cli::Running;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use futures_util::stream;
use serde_json::{Value, json};
use tonic::Request;

const AUDIT: &str = "--audit-log-path=@/audit";

/// The complete lines of the audit log. Every value in these tests contains `hidden`.
fn lines(cluster: &Cluster) -> Vec<Value> {
    let log = std::fs::read_to_string(cluster.directory().join("audit")).expect("read the log");
    assert!(!log.contains("hidden"), "{log}");
    let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).expect("parse a line")).collect()
}

/// Stops the first member, and returns the revision and the operations of each executed write that
/// has any.
fn executed(cluster: &mut Cluster) -> Value {
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    let mut lines = lines(cluster);
    lines.retain(|line| line["outcome"] == "executed" && line["operations"].is_array());
    lines.iter().map(|line| json!([line["revision"], line["operations"]])).collect()
}

async fn start() -> (Cluster, Caller) {
    let mut cluster = unstarted(&balsa(), 1, AUDIT);
    cluster.start_all().await;
    let caller = Caller::at(&cluster, 0).await;
    (cluster, caller)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_has_the_operations_that_ran_and_the_revision_that_they_created() {
    let (mut cluster, caller) = start().await;
    let never = "compare: [{key: a, target: VALUE, value: hidden-too}], \
                 success: [{request_put: {key: never}}]";
    let delete = "{request_delete_range: {key: a, prev_kv: true}}";
    let nested = format!("{{request_txn: {{{never}, failure: [{delete}]}}}}");
    // A response with this value is read only after its write has been applied.
    let large = format!("{{request_put: {{key: a, value: {}}}}}", "hidden".repeat(100_000));
    let script = format!(
        r#"Put {{key: "a\n\"", value: hidden}}
        Txn {{success: [{large}], failure: [{{request_put: {{key: never}}}}]}}
        Txn {{{never}, failure: [{{request_range: {{key: a}}}}]}}
        Txn {{success: [{{request_put: {{key: b}}}}, {nested}]}}
        DeleteRange {{key: a, range_end: c}}
        DeleteRange {{key: a}}"#
    );
    caller.run(&script).await;

    let expected = json!([
        [2, [{ "type": "put", "key": "a\\n\\\"" }]],
        [3, [{ "type": "put", "key": "a" }]],
        [null, [{ "type": "range", "key": "a" }]],
        [4, [{ "type": "put", "key": "b" }, { "type": "delete", "key": "a", "deleted": 1 }]],
        [5, [{ "type": "delete", "key": "a", "range_end": "c", "deleted": 2 }]],
        [null, [{ "type": "delete", "key": "a", "deleted": 0 }]],
    ]);
    assert_eq!(executed(&mut cluster), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_has_the_keys_that_it_deleted_and_no_others() {
    let (mut cluster, caller) = start().await;
    let script = "
        LeaseGrant {ID: 26, TTL: 900}
        LeaseGrant {ID: 27, TTL: 900}
        Put {key: a, value: hidden, lease: 26}
        Put {key: b, value: hidden, lease: 26}
        LeaseRevoke {ID: 26}
        LeaseRevoke {ID: 27}";
    caller.run(script).await;

    let delete = |key| json!({ "type": "delete", "key": key, "deleted": 1 });
    let expected = json!([
        [2, [{ "type": "put", "key": "a", "lease": "1a" }]],
        [3, [{ "type": "put", "key": "b", "lease": "1a" }]],
        [4, [{ "type": "revoke", "lease": "1a" }, delete("a"), delete("b")]],
        [null, [{ "type": "revoke", "lease": "1b" }]],
    ]);
    assert_eq!(executed(&mut cluster), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_elections_have_their_keys() {
    let (mut cluster, caller) = start().await;
    let script = "
        LeaseGrant {ID: 1, TTL: 900}
        Lock {name: lock, lease: 1}
        Unlock {key: lock/1}
        Campaign {name: vote, lease: 1, value: hidden}
        Proclaim {leader: {key: vote/1, rev: 4, lease: 1}, value: hidden}
        Resign {leader: {key: vote/1, rev: 4, lease: 1}}";
    caller.run(script).await;

    let executed = executed(&mut cluster);
    let writes = executed.as_array().expect("a list").iter();
    let changes: Value =
        writes.map(|write| json!([write[0], write[1][0]["type"], write[1][0]["key"]])).collect();
    let expected = json!([
        [2, "put", "lock/1"],
        [3, "delete", "lock/1"],
        [4, "put", "vote/1"],
        [5, "put", "vote/1"],
        [6, "delete", "vote/1"],
    ]);
    assert_eq!(changes, expected);
}

/// Kubernetes deletes an object with a transaction that compares its revision.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_by_kubernetes_has_the_key_and_the_user_of_the_certificate() {
    let key = "app/namespaces/shop";
    let mut cluster = unstarted(&balsa(), 1, &format!("{AUDIT} --client-cert-auth"));
    cluster.use_mutual_tls().issue("ann", &[]);
    let root = start_with_users(&mut cluster).await.login("root").await;
    root.run(&format!("Put {{key: {key}, value: hidden}}")).await;

    let line = "--cacert @/ca.pem --cert @/ann.pem --key @/ann.key txn";
    let line = line.replace('@', &cluster.directory().to_string_lossy());
    let mut client = Running::start(&kvctl(), &cluster.tls_endpoint(0), &line);
    client.write(&format!("mod(\"{key}\") = \"2\"\n\ndel {key}\n\nget {key}\n"));
    assert!(client.finish().contains("SUCCESS"));

    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    let line = lines(&cluster).into_iter().find(|line| line["revision"] == 3).expect("a line");
    assert_eq!([&line["user"], &line["method"]], ["ann", "etcdserverpb.KV/Txn"]);
    assert_eq!(line["operations"], json!([{ "type": "delete", "key": key, "deleted": 1 }]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_fails_is_not_a_denial() {
    let (mut cluster, caller) = start().await;
    caller.is_rejected("Put {key: a, lease: 7}", "lease not found").await;
    caller.is_rejected(&format!("Put {{key: a, value: {}}}", "x".repeat(1_600_000)), "large").await;
    caller.is_rejected("UserAdd {name: '', password: hidden}", "user name is empty").await;
    caller.is_rejected("Authenticate {name: ann, password: hidden}", "not enabled").await;
    caller.is_rejected("Put {}", "key is not provided").await;

    assert_eq!(executed(&mut cluster), json!([]));
    let mut lines = lines(&cluster);
    assert!(lines.iter().all(|line| line["allowed"] == true), "{lines:?}");
    lines.retain(|line| line["outcome"] == "failed");
    let reasons: Vec<_> = lines.iter().map(|line| &line["reason"]).collect();
    let expected = [
        "etcdserver: requested lease not found",
        "etcdserver: request is too large",
        "etcdserver: user name is empty",
    ];
    assert_eq!(reasons, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_writes_are_unknown_and_nothing_is_denied() {
    let mut cluster = unstarted(&balsa(), 2, "");
    cluster.add_flags(0, AUDIT);
    let anonymous = start_with_users(&mut cluster).await;
    let ann = anonymous.login("ann").await;
    cluster.kill_node(1);
    until("no leader", async || ann.call("Status {}").await.is_ok_and(|s| s["leader"].is_null()))
        .await;

    let token = ann.token.as_deref().expect("ann has a token");
    let mut watch = Request::new(stream::iter([WatchRequest::default()]));
    watch.metadata_mut().insert("token", token.parse().expect("a metadata value"));
    watch.metadata_mut().insert("hasleader", "true".parse().expect("a metadata value"));
    let rejection = WatchClient::new(ann.channel.clone()).watch(watch).await.expect_err("no watch");
    assert_eq!(rejection.message(), "etcdserver: no leader");

    let unknown = |method: &str| {
        let mut lines = lines(&cluster).into_iter();
        lines.find(|line| line["method"] == method && line["outcome"] == "unknown")
    };
    let cancelled = until("the line of a cancelled put", async || {
        let mut put = Request::new(PutRequest { key: "app/c".into(), ..PutRequest::default() });
        put.metadata_mut().insert("token", token.parse().expect("a metadata value"));
        put.set_timeout(Duration::from_millis(200));
        KvClient::new(ann.channel.clone()).put(put).await.expect_err("there is no quorum");
        unknown("etcdserverpb.KV/Put")
    })
    .await;
    assert_eq!(cancelled["operations"], json!([{ "type": "put", "key": "app/c" }]));

    let txn = "Txn {success: [{request_put: {key: app/a, value: hidden}}], \
               failure: [{request_delete_range: {key: app/b}}]}";
    let login = "Authenticate {name: ann, password: pw}";
    tokio::join!(ann.is_rejected(txn, "timed out"), anonymous.is_rejected(login, "timed out"));
    let timed_out = until("the line of the txn", async || unknown("etcdserverpb.KV/Txn")).await;
    let both = json!([{ "type": "put", "key": "app/a" }, { "type": "delete", "key": "app/b" }]);
    assert_eq!([&timed_out["operations"], &timed_out["revision"]], [&both, &Value::Null]);

    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    let mut lines = lines(&cluster);
    lines.retain(|line| line["user"] == "ann");
    assert!(lines.iter().all(|line| line["allowed"] == true), "{lines:?}");
}
