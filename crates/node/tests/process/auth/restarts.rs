//! What a member has denied stays denied after a crash, although it starts from an older state.

use std::pin::pin;

use balsa_node::config::{Tls, TlsConfig};
use balsa_raft_net::socket::Socket;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::{Caller, HS256, USERS, start_with_users, unstarted};
use balsa_testkit::process::{Cluster, Crash, FAST_ELECTIONS, connect};
use futures_util::future::join_all;
use tokio::net::{TcpListener, TcpStream};

const READ: &str = "Range {key: app/k, serializable: true}";

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_does_not_disable_authentication() {
    let mut cluster = unstarted(&balsa(), 3, "");
    start(&mut cluster).await;
    let power_loss = cluster.power_loss_from_now(0);
    Caller::at(&cluster, 0).await.run(USERS).await;

    for crash in [power_loss, Crash::Kill] {
        cluster.restart_alone(0, crash).await;
        let anonymous = Caller::at(&cluster, 0).await;
        let calls = ["Snapshot {}", READ].map(|call| anonymous.is_rejected(call, "name is empty"));
        assert_served_with_quorum(&mut cluster, calls).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_restores_no_access_by_simple_token_or_certificate() {
    revoke_and_crash("", "invalid auth token").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_restores_no_access_by_jwt_or_certificate() {
    revoke_and_crash(HS256, "revision of auth store is old").await;
}

/// Deletes `bob`, and revokes a permission of `ann`. After each crash, their tokens must get this
/// error.
async fn revoke_and_crash(flags: &str, token_error: &str) {
    let names = ["bob", "ann"];
    let mut cluster = unstarted(&balsa(), 3, &format!("--client-cert-auth {flags}"));
    let ca = cluster.use_mutual_tls();
    start(&mut cluster).await;
    let anonymous = start_with_users(&mut cluster).await;
    ca.issue("root", &[]);
    let root = with_certificate(&cluster, "root").await;
    root.run("UserAdd {name: bob, password: pw}\nUserGrantRole {user: bob, role: root}").await;

    let mut users = Vec::new();
    for name in names {
        ca.issue(name, &[]);
        with_certificate(&cluster, name).await.run(READ).await;
        let user = anonymous.login(name).await;
        user.run(READ).await;
        users.push(user);
    }

    // A write records the commit index of the entries before it.
    root.run("Put {key: app/k}").await;
    let power_loss = cluster.power_loss_from_now(0);
    root.run("UserDelete {name: bob}").await;
    root.run("RoleRevokePermission {role: app, key: app/, range_end: app0}").await;
    for user in &users {
        user.is_rejected(READ, "etcdserver").await;
    }

    for crash in [power_loss, Crash::Kill] {
        cluster.restart_alone(0, crash).await;
        let mut callers = Vec::new();
        for (name, user) in names.iter().zip(&users) {
            let token = user.token.clone();
            callers.push((Caller { token, ..Caller::at(&cluster, 0).await }, token_error));
            callers.push((with_certificate(&cluster, name).await, "permission denied"));
        }
        let calls = callers.iter().map(|(caller, error)| caller.is_rejected(READ, error));
        assert_served_with_quorum(&mut cluster, calls).await;
    }
}

/// Starts a cluster that is stable until it crashes, and then elects a leader soon.
async fn start(cluster: &mut Cluster) {
    cluster.start_all_stable().await;
    for node in 0..cluster.size() {
        cluster.add_flags(node, FAST_ELECTIONS);
    }
}

/// Begins the calls while the first node is alone, and completes them once it has a quorum.
async fn assert_served_with_quorum(
    cluster: &mut Cluster,
    calls: impl IntoIterator<Item: Future<Output = ()>>,
) {
    let mut calls = pin!(join_all(calls));
    cluster.assert_withheld(0, &mut calls).await;
    cluster.process(1).start().expect("start a second node");
    calls.await;
}

/// A caller at the first node, through a tunnel that presents this user's certificate.
async fn with_certificate(cluster: &Cluster, user: &str) -> Caller {
    let file = cluster.directory().join(user);
    let ca = cluster.directory().join("ca.pem");
    let config = TlsConfig::mutual(file.with_extension("pem"), file.with_extension("key"), ca);
    let tls = Tls::load(config).expect("load the certificate");
    let socket = TcpStream::connect(cluster.tls_endpoint(0)).await.expect("connect to node");
    let mut node = tls.connect(Socket::Left(socket), &cluster.ip(), "h2").await.expect("handshake");

    let listener = TcpListener::bind((cluster.ip(), 0)).await.expect("bind the tunnel");
    let address = listener.local_addr().expect("get the tunnel's address").to_string();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        tokio::io::copy_bidirectional(&mut client, &mut node).await
    });
    Caller { channel: connect(&address).await, token: None }
}
