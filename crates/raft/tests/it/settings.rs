//! Settings that take effect at a later start, and settings that cannot work.

use std::time::Duration;

use balsa_raft::{Builder, DataDir, StartError};
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_net::tls::{Tls, TlsConfig};
use balsa_testkit::ports;

use crate::support::hosts::{Counter, NAMES, host, members, single, total, url};
use crate::support::in_time;

async fn assert_rejected(builder: Builder<Counter>, why: &str) {
    let error = builder.start().await.expect_err(why);
    assert!(matches!(error, StartError::Config(_)), "{error}");
    assert!(error.to_string().contains(why), "{error}");
}

/// The data directory of a stopped node that had no address, and has counted to 1,000.
async fn single_node_data() -> DataDir {
    let data_dir = DataDir::in_memory();
    let node = single::<Counter>().name("a").data_dir(data_dir.clone());
    let node = node.start().await.expect("start");
    for _ in 0..10 {
        node.write(100).await.expect("write");
    }
    node.stop().await.expect("stop");
    data_dir
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_never_shows_an_older_state() {
    let node = single::<Counter>().data_dir(single_node_data().await);
    let node = node.start().await.expect("restart");
    assert_eq!(node.wait_for(|counter| Some(counter.0)).await.expect("read"), 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_gets_an_address_and_grows() {
    let address = ports::address();
    let first = single::<Counter>().name("a").data_dir(single_node_data().await).address(address);
    let first = first.start().await.expect("restart");
    assert_eq!(first.members()[0].peer_urls, [format!("http://{address}")]);

    let second = single::<Counter>().name("b").address(ports::address()).join([address]);
    let second = second.start().await.expect("join");
    in_time("the promotion", second.wait_until_voter()).await.expect("the node runs");
    assert_eq!(total(&second).await, 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_would_be_ignored_is_an_error() {
    let network = LocalNetwork::default();
    let grown = host(&network, "a").data_dir(single_node_data().await);
    assert_rejected(grown.initial_members(members(&NAMES)), "cannot grow").await;
    assert_rejected(
        single().network(|network| network.listen(ports::address())),
        "needs `Builder::address`",
    )
    .await;

    let network = LocalNetwork::default();
    let data_dir = DataDir::in_memory();
    let member = host::<Counter>(&network, "a").initial_members(members(&NAMES));
    member.data_dir(data_dir.clone()).start().await.expect("start").stop().await.expect("stop");
    assert_rejected(host(&network, "moved").name("a").data_dir(data_dir), "to move it").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_an_address_needs_the_scheme_https() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name));
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("issue");
    std::fs::write(&cert, issued.cert.pem()).expect("write the certificate");
    std::fs::write(&key, issued.signing_key.serialize_pem()).expect("write the key");
    let tls = Tls::load(TlsConfig::mutual(&cert, &key, &cert)).expect("load the certificate");
    let node = |name| {
        single::<Counter>().name(name).network(|network| network.grpc.tls = Some(tls.clone()))
    };

    let [a, b] = [(); 2].map(|()| ports::address());
    let https = |address| format!("https://{address}");
    assert_rejected(node("a").address(a), &https(a)).await;
    assert_rejected(node("b").address(https(b)).join([a]), &https(a)).await;

    let first = node("a").address(https(a)).start().await.expect("start");
    let error = first.add_member(b).await.expect_err("the new voter would be unreachable");
    assert!(error.to_string().contains(&https(b)), "{error}");

    let second = node("b").address(https(b)).join([https(a)]).start().await.expect("join");
    assert_eq!(second.write(1).await.expect("write"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_cannot_work_leave_the_directory_untouched() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let data_dir = directory.path().join("data");
    let node = || single().data_dir(&data_dir);
    for (builder, why) in [
        (node().address("0.0.0.0:2380"), "cannot connect"),
        (node().address("127.0.0.1:0"), "cannot connect"),
        (node().address(url("a")).name(""), "must not be empty"),
        (
            node().raft(|raft| raft.heartbeat_interval = Duration::from_secs(1)),
            "two heartbeat intervals",
        ),
        (node().raft(|raft| raft.limits.snapshot_entries = 0), "snapshot_entries"),
        (node().request_timeout(Duration::ZERO), "request_timeout"),
        (node().max_command_bytes(0), "max_command_bytes"),
        (node().max_command_bytes(usize::MAX), "max_command_bytes"),
    ] {
        assert_rejected(builder, why).await;
        assert!(!data_dir.exists(), "{why}");
    }
}
