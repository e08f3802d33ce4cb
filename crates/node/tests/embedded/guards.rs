//! Guards and watches whose embedded node stops, or loses its leader.

use std::time::Duration;

use balsa_node::kv::KeyRange;
use balsa_node::{Error, Node};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use tokio::time::timeout;

use super::support::{Cluster, node_in};

const LONG_TTL: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn guards_are_lost_once_their_node_has_stopped() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let node = node_in(directory.path()).start().await.expect("start node");
    let client = node.client();
    let lease = client.hold_lease(LONG_TTL).await.expect("hold a lease");
    let lock = client.lock("job", LONG_TTL).await.expect("lock");
    let own = client.clone();
    let waiter = tokio::spawn(async move { own.lock("job", LONG_TTL).await.map(drop) });
    until("the waiter", async || client.get_prefix("job/").await.is_ok_and(|keys| keys.len() == 2))
        .await;
    assert!(!lease.is_lost() && !lock.is_lost());

    node.stop().await.expect("stop node");
    assert!(lease.is_lost() && lock.is_lost());
    assert_eq!(waiter.await.expect("join the task"), Err(Error::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_holder_is_woken_when_its_node_is_dropped() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let node = node_in(directory.path()).start().await.expect("start node");
    let lock = node.client().lock("job", LONG_TTL).await.expect("lock");

    let lost = timeout(STEP_TIMEOUT, lock.lost());
    let (lost, ()) = tokio::join!(biased; lost, async { drop(node) });
    lost.expect("the holder is told");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_first_releases_the_guards_that_were_dropped() {
    // n1 is the leader.
    for name in ["n3", "n1"] {
        let mut cluster = Cluster::start().await;
        drop(
            cluster.nodes[name]
                .client()
                .campaign("leader", "old", LONG_TTL)
                .await
                .expect("campaign"),
        );
        cluster.stop(name).await;

        let other = cluster.nodes["n2"].client();
        assert_eq!(other.get_prefix("leader/").await, Ok(Vec::new()), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_watch_that_requires_a_leader_fails_without_one() {
    let quick = |_: &str, builder: balsa_node::NodeBuilder| {
        builder.raft(|raft| raft.election_timeout = Duration::from_millis(500))
    };
    let mut cluster = Cluster::without_leader(quick).await;
    cluster.wait_for_leader().await;
    let client = cluster.nodes["n1"].client();
    let mut impatient = client.watch(KeyRange::single("k")).expect("watch").require_leader();
    let mut patient = client.watch(KeyRange::single("k")).expect("watch");

    cluster.stop("n2").await;
    cluster.stop("n3").await;
    assert_eq!(timeout(STEP_TIMEOUT, impatient.next()).await, Ok(Some(Err(Error::NoLeader))));

    cluster.restart("n2").await;
    until("a put", async || client.put("k", "v").await).await;
    assert!(matches!(patient.next().await, Some(Ok(_))));
}

/// The node has threads of its own, so the caller's runtime needs no timers.
#[test]
fn guards_need_no_runtime_of_the_caller() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
    let node: Node = runtime.block_on(node_in(directory.path()).start()).expect("start node");

    let bare = tokio::runtime::Builder::new_current_thread().build().expect("start a runtime");
    bare.block_on(async {
        let lock = node.client().lock("job", LONG_TTL).await.expect("lock");
        node.client().delete(lock.key().clone()).await.expect("delete");
        lock.lost().await;
        assert!(lock.is_lost());
    });
}
