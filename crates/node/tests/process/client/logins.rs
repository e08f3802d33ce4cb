//! The remote client with passwords and certificates that change.

use std::fs;
use std::time::Duration;

use balsa_client::auth::{Access, AuthError};
use balsa_client::kv::KeyRange;
use balsa_client::tls::TlsConfig;
use balsa_client::{Client, ConnectError};
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::auth::{HS256, start_with_users, unstarted};
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::wait::{STEP_TIMEOUT, until};

use super::suite::{LONG_TTL, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_client_logs_in_again_with_its_new_password() {
    for tokens in ["", HS256] {
        let mut cluster = unstarted(&balsa(), 1, tokens);
        start_with_users(&mut cluster).await;
        let builder = Client::builder(cluster.endpoints()).request_timeout(STEP_TIMEOUT);

        let wrong = builder.clone().user("ann", "not her password");
        assert!(!format!("{wrong:?}").contains("not her password"));
        let error = wrong.connect().await.expect_err("a wrong password");
        assert!(
            matches!(&error, ConnectError::Call(error) if error.auth() == Some(AuthError::LoginFailed))
        );

        let file = cluster.directory().join("password");
        fs::write(&file, "pw\r\n").expect("write file");
        let ann =
            builder.clone().user_with_password_file("ann", &file).connect().await.expect("log in");
        let mut watch = ann.watch(KeyRange::prefix("app/")).expect("watch");
        ann.put("app/1", "").await.expect("put");

        fs::write(&file, "new\n").expect("write file");
        let root = builder.user("root", "pw").connect().await.expect("log in");
        root.auth().change_password("ann", "new").await.expect("change the password");
        ann.put("app/2", "").await.expect("put with a new token");

        cluster.kill_node(0);
        cluster.spawn().expect("start node");
        ann.read_barrier().await.expect("reconnect");
        ann.put("app/3", "").await.expect("put after a restart");
        for key in ["app/1", "app/2", "app/3"] {
            assert_eq!(soon(watch.next()).await.expect("an event").expect("resume").kv.key, key);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_outlasts_a_password_file_that_is_updated_late() {
    let mut cluster = unstarted(&balsa(), 1, "");
    start_with_users(&mut cluster).await;
    let builder = Client::builder(cluster.endpoints()).request_timeout(STEP_TIMEOUT);
    let file = cluster.directory().join("password");
    fs::write(&file, "pw").expect("write file");
    let ann =
        builder.clone().user_with_password_file("ann", &file).connect().await.expect("log in");
    let lock = ann.lock("app/lock", LONG_TTL).await.expect("lock");

    let root = builder.user("root", "pw").connect().await.expect("log in");
    root.auth().change_password("ann", "new").await.expect("change the password");
    until("a rejected login", async || {
        lock.is_lost() || cluster.log(0).contains("invalid authentication")
    })
    .await;
    fs::write(&file, "new").expect("write file");
    until("a login", async || ann.read_barrier().await).await;
    assert!(!lock.is_lost());

    root.delete(lock.key().clone()).await.expect("delete");
    soon(lock.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guard_that_may_renew_but_not_read_is_lost() {
    let mut cluster = unstarted(&balsa(), 1, "");
    start_with_users(&mut cluster).await;
    let builder = Client::builder(cluster.endpoints()).request_timeout(STEP_TIMEOUT);
    let ann = builder.clone().user("ann", "pw").connect().await.expect("log in");
    let lock = until("the lock", async || ann.lock("app/lock", Duration::from_secs(2)).await).await;

    let root = builder.user("root", "pw").connect().await.expect("log in");
    let keys = KeyRange::prefix("app/");
    root.auth().grant_permission("app", Access::Write, keys).await.expect("replace a permission");
    soon(lock.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_follows_a_rotation_of_its_ca() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    cluster.use_mutual_tls();
    cluster.start_all().await;
    let directory = cluster.directory().to_owned();
    let file = |name| directory.join(name);

    let builder = Client::builder([cluster.tls_endpoint(0)]).request_timeout(STEP_TIMEOUT);
    let missing = TlsConfig::mutual(file("absent.pem"), file("client.key"), file("ca.pem"));
    let error = builder.clone().tls(missing).connect().await.expect_err("a missing file");
    assert!(error.to_string().contains("absent.pem"), "{error}");

    let tls = TlsConfig::mutual(file("client.pem"), file("client.key"), file("ca.pem"));
    let client = builder.tls(tls).connect().await.expect("connect");
    client.put("k", "v").await.expect("put");

    cluster.kill_node(0);
    let ca = Ca::new(&directory, "ca");
    ca.issue("client", &[]);
    cluster.issue_for(&ca, 0);
    cluster.start_all().await;
    assert!(until("a read", async || client.get("k").await).await.is_some());
}
