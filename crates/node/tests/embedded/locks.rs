//! Locks and elections whose calls are cancelled, or whose node stops.

use std::time::Duration;

use balsa_kv_service::server::Backend;
use balsa_node::kv::{KeyRange, RangeRequest};
use balsa_node::lease::LeaseId;
use balsa_node::{Bytes, Client, Consistency, Error, Node};
use balsa_testkit::wait::until;
use tokio::time::timeout;

use super::support::Cluster;

async fn lock(client: Client, lease: LeaseId) -> Result<Bytes, Error> {
    Ok(Backend::from(client.clone()).acquire_lock(&"job".into(), lease, Bytes::new()).await?.0.key)
}

async fn claims(client: &Client) -> i64 {
    let request = RangeRequest::new(KeyRange::prefix("job/"));
    client.range(request, Consistency::Linearizable).await.expect("list claims").count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_call_that_is_cancelled_keeps_the_lock_and_the_place_in_the_queue() {
    let cluster = Cluster::start().await;
    let client = cluster.nodes["n1"].client();
    let grant =
        async || client.grant_lease(Duration::from_secs(600)).await.expect("grant lease").lease;
    let holder = grant().await;
    let waiter = grant().await;
    let impatient = grant().await;
    let key = lock(client.clone(), holder).await.expect("lock");
    let waiting = tokio::spawn(lock(client.clone(), waiter));
    until("the second client to wait", async || claims(&client).await == 2).await;
    for micros in (0..20_000).step_by(500) {
        for lease in [holder, waiter] {
            let _ = timeout(Duration::from_micros(micros), lock(client.clone(), lease)).await;
        }
    }
    let giving_up = tokio::spawn(lock(client.clone(), impatient));
    until("the third claim", async || claims(&client).await == 3).await;
    giving_up.abort();
    until("the new claim to be undone", async || claims(&client).await == 2).await;
    assert!(!waiting.is_finished());
    client.delete(key).await.expect("unlock");
    waiting.await.expect("join task").expect("the second client gets the lock");
}

#[tokio::test]
async fn an_observer_of_a_stopped_node_fails_on_every_call() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let node = Node::builder().data_dir(directory.path()).start().await.expect("start node");
    node.client().put("job/1", "leader").await.expect("put");
    let mut observer = node.client().observe("job");
    observer.next().await.expect("there is a leader");

    node.stop().await.expect("stop node");
    for _ in 0..3 {
        assert_eq!(
            timeout(Duration::from_secs(60), observer.next()).await,
            Ok(Err(Error::Stopped))
        );
    }
}
