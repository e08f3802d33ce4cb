//! Tests of leases on three nodes.

use std::time::{Duration, Instant};

use balsa::kv::{KvError, PutRequest};
use balsa::{Client, Error};

use super::cluster::Cluster;
use super::until;

/// The minimum TTL, given the election timeout of the test clusters.
const SHORTEST_TTL: Duration = Duration::from_secs(1);

async fn attach(client: &Client, key: &'static str, lease: i64) {
    let put = PutRequest { lease, ..PutRequest::of(key, "v") };
    client.put_with(put).await.expect("put with lease");
}

async fn has(client: &Client, key: &'static str) -> bool {
    client.get(key).await.expect("get").is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_grants_renews_and_revokes() {
    let cluster = Cluster::start(3).await;
    let ttl = Duration::from_secs(50);
    for granting in cluster.nodes.values() {
        let granted = granting.client().grant_lease(ttl).await.expect("grant lease");
        assert_eq!(granted.ttl_seconds, 50);
        attach(&granting.client(), "a", granted.lease).await;
        for node in cluster.nodes.values() {
            let client = node.client();
            assert_eq!(client.renew_lease(granted.lease).await, Ok(Some(ttl)));
            let time = client.lease_time(granted.lease).await.expect("get lease TTL");
            let time = time.expect("the lease exists");
            assert!(time.ttl == ttl && time.remaining < ttl, "{time:?}");
            assert!(time.remaining > ttl - Duration::from_secs(10), "{time:?}");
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
    let cluster = Cluster::start(3).await;
    let ttl = Duration::from_secs(3600);
    let lease = cluster.nodes["n1"].client().grant_lease(ttl).await.expect("grant lease").lease;
    for node in cluster.nodes.values() {
        assert_eq!(node.client().renew_lease(lease).await, Ok(Some(ttl)));
    }
    cluster.assert_equal().await;
}

/// Across a leader change, an abandoned lease expires and a renewed one does not.
#[tokio::test(flavor = "multi_thread")]
async fn leases_outlive_their_leader_if_they_are_renewed() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let other =
        cluster.nodes.keys().find(|name| **name != leader).expect("find a follower").clone();
    let client = cluster.nodes[&other].client();
    let held = client.hold_lease(SHORTEST_TTL * 2).await.expect("hold lease");
    attach(&client, "held", held.id()).await;
    let abandoned = client.grant_lease(SHORTEST_TTL).await.expect("grant lease");
    assert_eq!(abandoned.ttl_seconds, 1, "one and a half election timeouts, rounded up");
    attach(&client, "abandoned", abandoned.lease).await;
    cluster.stop(&leader).await;
    let began = Instant::now();
    until("the lease expires", async || !has(&client, "abandoned").await).await;
    assert!(began.elapsed() < Duration::from_secs(20), "expiry took {:?}", began.elapsed());
    assert_eq!(client.leases().await, Ok(vec![held.id()]));
    until("the other lease has outlived its TTL", async || {
        began.elapsed() > SHORTEST_TTL * 4 || held.is_lost()
    })
    .await;
    assert!(!held.is_lost());
    assert!(has(&client, "held").await);
    drop(held);
    until("the lease is revoked", async || !has(&client, "held").await).await;
    assert_eq!(client.leases().await, Ok(vec![]));
    cluster.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_of_a_lease_learns_that_it_is_lost() {
    let cluster = Cluster::start(1).await;
    let client = cluster.nodes["n1"].client();
    let held = client.hold_lease(SHORTEST_TTL).await.expect("hold lease");
    assert!(!held.is_lost());
    client.revoke_lease(held.id()).await.expect("revoke lease");
    held.lost().await;
    assert!(held.is_lost());
    held.revoke().await.expect("revoke a lost lease");

    let held = client.hold_lease(SHORTEST_TTL * 60).await.expect("hold lease");
    attach(&client, "a", held.id()).await;
    held.revoke().await.expect("revoke lease");
    assert!(!has(&client, "a").await);
}
