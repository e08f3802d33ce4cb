//! Tests that deletes and revocations stay within the memory limit, even after a crash.

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_proto::etcdserverpb::lease_client::LeaseClient;
use balsa_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, WatchCreateRequest,
};
use balsa_testkit::process::syncs::SyncFault;
use balsa_testkit::process::{
    Cluster, NO_ELECTIONS, STEP_TIMEOUT, Watches, anonymous_memory, connect, memory, peak_memory,
};
use balsa_testkit::wait::until;

use crate::clusters;

/// A deleted key is written about four times, so the rows of each command would exceed the limit.
#[tokio::test(flavor = "multi_thread")]
async fn large_deletes_stay_within_the_memory_limit() {
    delete_long_keys(256, 64).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; run by `make test-long`"]
async fn the_largest_deletes_stay_within_the_memory_limit() {
    delete_long_keys(512, 400).await;
}

/// Revokes a lease with `keys` keys of 1 MB, deletes as many, and crashes while that is applied.
async fn delete_long_keys(limit_mib: u64, keys: u32) {
    const LEASE: i64 = 7;
    let limit = format!("--memory-limit={limit_mib}MiB");
    let mut cluster = clusters::unstarted(1, &[&limit, NO_ELECTIONS]);
    cluster.hook_syncs();
    cluster.start_all().await;
    let assert_within_limit = |cluster: &Cluster, when: &str| {
        let pid = cluster.pids()[0];
        let of_files = memory(pid).saturating_sub(anonymous_memory(pid));
        let peak_mib = (peak_memory(pid) - of_files) >> 20;
        println!("{when}: {peak_mib} MiB");
        assert!(peak_mib < limit_mib, "{peak_mib} MiB {when}");
    };

    let channel = connect(&cluster.endpoints()[0]).await;
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_grant(LeaseGrantRequest { id: LEASE, ttl: 3600 }).await.expect("grant lease");
    let mut connection = cluster.connection(0);
    for number in 0..keys {
        // Zeros take twice their size in the history. Some keys differ only at their ends.
        let zeros = &vec![0; 1_000_000][..];
        let number = &number.to_be_bytes()[..];
        for (parts, lease) in [([b"a", number, zeros], LEASE), ([b"b", zeros, number], 0)] {
            let put = PutRequest { key: parts.concat().into(), lease, ..Default::default() };
            connection.put(put, STEP_TIMEOUT).await.expect("put");
        }
    }
    assert_within_limit(&cluster, "after the puts");

    let all = WatchCreateRequest { key: "a".into(), range_end: "c".into(), ..Default::default() };
    let mut watches = Watches::open(channel, all).await.expect("open stream");
    assert!(watches.next().await.expect("next response").created);

    // A call may time out while its entry is being applied.
    tokio::spawn(async move { leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await });
    wait_for_keys(&cluster, keys).await;
    assert_within_limit(&cluster, "after the revocation");

    // After a defragmentation, nothing is left to flush or to compact. The next syncs are those of
    // the delete's entry, and of the flushes that make its first parts durable.
    connection.defragment(STEP_TIMEOUT).await.expect("defragment");
    cluster.inject(0, SyncFault::Kill);
    let range = DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: false };
    let deleted = connection.delete_range(range, STEP_TIMEOUT).await;
    deleted.expect_err("the kill interrupts the delete");
    let status = cluster.process(0).wait(STEP_TIMEOUT).expect("the node is killed");
    assert_eq!(status.code(), None, "{status}");

    cluster.start_all().await;
    let revision = wait_for_keys(&cluster, 0).await;
    assert_eq!(revision, 1 + 2 * i64::from(keys) + 2, "each command is one revision");
    assert_within_limit(&cluster, "after the replay");

    // Without a rollback, the replay would overwrite the history of the keys that were already gone.
    let before =
        RangeRequest { revision: revision - 1, count_only: false, limit: 1, ..count_all() };
    let before = connection.range(before, STEP_TIMEOUT).await.expect("read the old revision");
    assert_eq!(before.count, i64::from(keys), "the keys before the delete");
    assert_eq!(before.kvs[0].mod_revision, 3, "the first of them was the second put");

    let mut kv = KvClient::new(connect(&cluster.endpoints()[0]).await);
    kv.compact(CompactionRequest { revision, physical: true }).await.expect("compact");
    assert_within_limit(&cluster, "after the compaction");
}

/// Waits until the store has this many keys, and returns its revision.
async fn wait_for_keys(cluster: &Cluster, keys: u32) -> i64 {
    let mut connection = cluster.connection(0);
    until("the keys to be deleted", async || {
        let response = connection.range(count_all(), STEP_TIMEOUT).await.ok()?;
        response.header.filter(|_| response.count == i64::from(keys)).map(|header| header.revision)
    })
    .await
}

fn count_all() -> RangeRequest {
    RangeRequest { key: "a".into(), range_end: "c".into(), count_only: true, ..Default::default() }
}
