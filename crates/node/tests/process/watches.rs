//! Tests that watches have no gaps when members are killed.

use balsa_proto::etcdserverpb::RangeRequest;
use balsa_testkit::process::{Cluster, FIRST_REVISION, Load, STEP_TIMEOUT, WatchingClient};

/// Members are killed while one client watches all keys and another pages through them. Both fail
/// over to another member.
#[tokio::test(flavor = "multi_thread")]
async fn reads_and_watches_continue_at_another_member_without_a_gap() {
    kill_members(3, 10).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 9 minutes on a busy machine; run by `make test-long`"]
async fn reads_and_watches_continue_without_a_gap_after_100_kills() {
    kill_members(100, 100).await;
}

/// The watcher reads at least `events` events before and after each kill.
async fn kill_members(kills: usize, events: usize) {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let load = Load::start("watched", &cluster.endpoints(), 8).paced();
    let mut client = WatchingClient::new(cluster.endpoints(), FIRST_REVISION);
    for _ in 0..kills {
        load.wait_for_more_writes(2 * events).await;
        client.wait_for_events(events as i64).await;
        let member = client.member();
        // Each revision has one new key.
        let (revision, count) = read_all_and_kill(&mut cluster, member).await;
        assert_eq!(count, revision - 1, "the keys at revision {revision}");
        // These events can only come from another member.
        load.wait_for_more_writes(events).await;
        client.read_through(load.acknowledged() as i64).await;
        cluster.start_node(member).await;
    }
    let record = load.stop().await;
    let leader = cluster.wait_leader().await;
    let revision = cluster.revision(leader).await;
    client.read_through(revision).await;
    println!("{kills} members killed, {revision} revisions");
    cluster.verify(&record).await;
}

/// Reads the first keys from a member, kills it, and reads the rest from another member at the same
/// revision. Returns that revision and the number of keys.
async fn read_all_and_kill(cluster: &mut Cluster, member: usize) -> (i64, i64) {
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), limit: 10, ..Default::default() };
    let first = cluster.connection(member).range(all.clone(), STEP_TIMEOUT).await;
    cluster.kill_node(member);
    let mut page = first.expect("read first page");
    let revision = page.header.expect("response header").revision;
    let mut connection = cluster.connection((member + 1) % cluster.size());
    let mut count = page.kvs.len();
    while page.more {
        let last = &page.kvs.last().expect("non-final page has keys").key;
        let key = [last.as_ref(), b"\0"].concat().into();
        let rest = RangeRequest { key, revision, limit: 10_000, ..all.clone() };
        let read = async |_: &_| connection.range(rest.clone(), STEP_TIMEOUT).await.map(Some);
        page = cluster.until("the next page", STEP_TIMEOUT, read).await.expect("read next page");
        count += page.kvs.len();
    }
    (revision, count as i64)
}
