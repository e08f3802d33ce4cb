//! Remote guards while their members fail. `tests/embedded/guards.rs` has the embedded ones.

use std::time::{Duration, Instant};

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS};
use balsa_testkit::wait::until;

use super::connect;
use super::suite::{LONG_TTL, soon};

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_and_its_queue_outlive_the_kill_of_each_member() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let client = connect(&cluster, &[0, 1, 2]).await;
    let holder = until("the lock", async || client.lock("job", LONG_TTL).await).await;
    let own = client.clone();
    let waiter = tokio::spawn(async move { own.lock("job", LONG_TTL).await });
    until("the waiter", async || client.get_prefix("job/").await.is_ok_and(|keys| keys.len() == 2))
        .await;

    for node in 0..3 {
        cluster.kill_node(node);
        until("a read", async || client.read_barrier().await).await;
        cluster.start_all().await;
    }
    assert!(!holder.is_lost() && !waiter.is_finished());

    until("a deletion", async || client.delete(holder.key().clone()).await).await;
    soon(holder.lost()).await;
    assert!(!soon(waiter).await.expect("join the task").expect("lock").is_lost());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guard_is_lost_before_its_hung_cluster_can_expire_the_lease() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let ttl = Duration::from_secs(2);
    let lease = until("a lease", async || client.hold_lease(ttl).await).await;

    cluster.process(0).pause().expect("pause node");
    let paused = Instant::now();
    until("the TTL to pass", async || paused.elapsed() > ttl + ttl / 2).await;
    assert!(lease.is_lost());

    cluster.process(0).resume().expect("resume node");
    until("the expiry", async || client.lease_time(lease.id()).await == Ok(None)).await;
}

/// The test's only thread is blocked, so the guard's tasks cannot run. That is what a guard finds
/// after a pause of its process.
#[tokio::test]
async fn the_first_question_after_a_pause_finds_the_loss() {
    let cluster = Cluster::start(1, &[]).await;
    let client = connect(&cluster, &[0]).await;
    let ttl = Duration::from_secs(2);
    let lock = until("the lock", async || client.lock("job", ttl).await).await;

    std::thread::sleep(ttl);
    assert!(lock.is_lost());
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_and_the_client_exclude_each_other_and_kvctl_notices_a_deleted_key() {
    let cluster = Cluster::start(1, &[]).await;
    let endpoint = cluster.endpoints().remove(0);
    let client = connect(&cluster, &[0]).await;
    let holder = client.lock("job", LONG_TTL).await.expect("lock");

    let mut waiter = Running::start(&kvctl(), &endpoint, "lock job --ttl=3600");
    until("the waiter", async || client.get_prefix("job/").await.is_ok_and(|keys| keys.len() == 2))
        .await;
    assert_eq!(waiter.output(), "");
    holder.release().await.expect("release");
    waiter.wait_for("job/");

    run(&endpoint, "del job/ --prefix");
    assert_eq!(waiter.wait().code(), Some(1));
    let errors = waiter.errors();
    assert!(errors.contains("Error: session expired\nkvctl: the key was deleted"), "{errors}");
}
