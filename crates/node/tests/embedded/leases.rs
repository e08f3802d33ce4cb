//! Tests of leases on three nodes.

use std::time::{Duration, Instant};

use balsa_node::kv::{KvError, PutRequest};
use balsa_node::lease::LeaseId;
use balsa_node::{Client, Error, Node};
use balsa_testkit::wait::until;
use tempfile::TempDir;

use super::support::{Cluster, node_in};

/// A TTL that outlasts a test, but is not so long that renewals go through the log.
const TTL: Duration = Duration::from_secs(50);
/// The minimum TTL of [`node_with_short_leases`].
const SHORTEST_TTL: Duration = Duration::from_secs(1);

/// A single node with a short election timeout. It steps down if a busy machine stalls its disk, so
/// any call may fail.
async fn node_with_short_leases(directory: &TempDir) -> Node {
    let builder = node_in(directory.path())
        .state_in_memory()
        .raft(|raft| raft.election_timeout = SHORTEST_TTL / 2);
    builder.start().await.expect("start node")
}

async fn attach(client: &Client, key: &'static str, lease: LeaseId) {
    let put = PutRequest { lease, ..PutRequest::new(key, "v") };
    client.put_with(put).await.expect("put with lease");
}

async fn has(client: &Client, key: &'static str) -> bool {
    client.get(key).await.expect("get").is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_grants_renews_and_revokes() {
    let cluster = Cluster::start().await;
    for granting in cluster.nodes.values() {
        let granted = granting.client().grant_lease(TTL).await.expect("grant lease");
        assert_eq!(granted.ttl_seconds, 50);
        attach(&granting.client(), "a", granted.lease).await;
        for node in cluster.nodes.values() {
            let client = node.client();
            let renewed = Instant::now();
            assert_eq!(client.renew_lease(granted.lease).await, Ok(Some(TTL)));
            let time = client.lease_time(granted.lease).await.expect("get lease TTL");
            let time = time.expect("the lease exists");
            assert!(time.ttl == TTL && time.remaining < TTL, "{time:?}");
            assert!(time.remaining + renewed.elapsed() + Duration::from_secs(1) > TTL, "{time:?}");
            let keys = client.lease_keys(granted.lease).await.expect("list lease keys");
            assert_eq!(keys, Some(vec!["a".into()]));
        }
        granting.client().revoke_lease(granted.lease).await.expect("revoke lease");
        for node in cluster.nodes.values() {
            let client = node.client();
            assert_eq!(client.renew_lease(granted.lease).await, Ok(None));
            assert_eq!(client.lease_time(granted.lease).await, Ok(None));
            assert_eq!(client.lease_keys(granted.lease).await, Ok(None));
            assert!(!has(&client, "a").await);
        }
        let again = granting.client().revoke_lease(granted.lease).await;
        assert_eq!(again, Err(Error::Request(KvError::LeaseNotFound)));
    }
    cluster.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_lease_is_renewed_too() {
    let cluster = Cluster::start().await;
    let ttl = Duration::from_secs(3600);
    let lease = cluster.nodes["n1"].client().grant_lease(ttl).await.expect("grant lease").lease;
    for node in cluster.nodes.values() {
        assert_eq!(node.client().renew_lease(lease).await, Ok(Some(ttl)));
    }
    cluster.assert_equal().await;
}

/// A lease's remaining TTL comes from the leader, but its keys come from the responding member.
#[cfg(feature = "server")]
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_shows_all_keys_of_a_lease() {
    use std::sync::Arc;

    use balsa_proto::etcdserverpb::LeaseTimeToLiveRequest;
    use balsa_proto::etcdserverpb::lease_client::LeaseClient;

    let store = Arc::new(super::stalls::StallingStore::new());
    let cluster = Cluster::start_with(|name, builder| match name {
        "n2" => builder.state_store(store.clone()),
        _ => builder,
    })
    .await;
    let address = balsa_testkit::ports::address();
    let _server = cluster.nodes["n2"].serve(address).expect("start server");
    let mut behind = LeaseClient::connect(format!("http://{address}")).await.expect("connect");

    let leader = cluster.nodes["n1"].client();
    let id = leader.grant_lease(TTL).await.expect("grant lease").lease;
    cluster.assert_equal().await;
    let stall = store.stall();
    attach(&leader, "a", id).await;

    let request = LeaseTimeToLiveRequest { id: id.0, keys: true };
    let call = tokio::spawn(async move { behind.lease_time_to_live(request).await });
    // A call that did not wait for the state would complete before these do.
    for _ in 0..20 {
        cluster.nodes["n2"].client().renew_lease(id).await.expect("renew lease");
    }
    drop(stall);
    let response = call.await.expect("join task").expect("get lease TTL");
    assert_eq!(response.into_inner().keys, ["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn held_leases_outlive_their_leader_until_they_are_revoked_or_dropped() {
    let mut cluster = Cluster::start().await;
    let client = cluster.nodes["n2"].client();
    let revoked = client.hold_lease(TTL).await.expect("hold lease");
    let dropped = client.hold_lease(10 * TTL).await.expect("hold lease");
    attach(&client, "revoked", revoked.id()).await;
    attach(&client, "dropped", dropped.id()).await;

    cluster.stop("n1").await;
    cluster.wait_for_leader().await;
    assert_eq!(client.renew_lease(revoked.id()).await, Ok(Some(TTL)));
    assert!(!revoked.is_lost());
    assert!(has(&client, "revoked").await && has(&client, "dropped").await);

    revoked.revoke().await.expect("revoke lease");
    assert!(!has(&client, "revoked").await);
    drop(dropped);
    until("the revocation", async || !has(&client, "dropped").await).await;
    assert_eq!(client.leases().await, Ok(vec![]));
    cluster.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_lease_is_renewed_until_its_holder_learns_that_it_is_lost() {
    let directory = TempDir::new().expect("create temp dir");
    let node = node_with_short_leases(&directory).await;
    let client = node.client();

    // A stall of one TTL rightly ends a held lease. Without renewals, however, no lease could
    // outlive one that was granted later.
    let held = until("a held lease to outlive an abandoned one", async || {
        let held = client.hold_lease(SHORTEST_TTL).await.ok()?;
        let abandoned = client.grant_lease(SHORTEST_TTL).await.ok()?.lease;
        let remaining = until("the abandoned lease to expire", async || {
            client.leases().await.ok().filter(|leases| !leases.contains(&abandoned))
        })
        .await;
        if held.is_lost() || !remaining.contains(&held.id()) {
            return None;
        }

        client.revoke_lease(held.id()).await.ok()?;
        Some(held)
    })
    .await;

    held.lost().await;
    assert!(held.is_lost());
    assert_ne!(held.revoke().await, Err(Error::Request(KvError::LeaseNotFound)));
}
