//! Test of automatic compaction.

use balsa_proto::etcdserverpb::{PutRequest, RangeRequest};
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT};
use tonic::Code;

/// Only the leader compacts. After its crash, the next leader does.
#[tokio::test(flavor = "multi_thread")]
async fn each_leader_compacts_automatically() {
    let mut cluster = Cluster::start_stable(3, &["--auto-compaction-retention", "200ms"]).await;
    let first = cluster.wait_leader().await;
    let compactions = |cluster: &Cluster| -> usize {
        let logs = cluster.others(first).into_iter().map(|node| cluster.log(node));
        logs.map(|log| log.matches("compacted automatically").count()).sum()
    };
    let before = compactions(&cluster);
    assert_compacts(&mut cluster, first).await;
    assert_eq!(compactions(&cluster), before, "a follower has compacted");

    cluster.kill_node(first);
    let next = cluster.wait_other_leader(first).await;
    assert_compacts(&mut cluster, next).await;
}

/// Writes a key twice, and waits until its first version is gone on all nodes.
async fn assert_compacts(cluster: &mut Cluster, leader: usize) {
    let mut revisions = Vec::new();
    for _ in 0..2 {
        let put = PutRequest { key: "key".into(), ..PutRequest::default() };
        let response = cluster.connection(leader).put(put, STEP_TIMEOUT).await.expect("put");
        revisions.push(response.header.expect("response header").revision);
    }
    let old = RangeRequest { key: "key".into(), revision: revisions[0], ..RangeRequest::default() };
    for node in cluster.running() {
        cluster
            .until("the old version is gone", STEP_TIMEOUT, async |cluster| {
                match cluster.connection(node).range(old.clone(), CALL_TIMEOUT).await {
                    Err(status) if status.code() == Code::OutOfRange => Ok(Some(())),
                    response => response.map(|_| None),
                }
            })
            .await
            .expect("compact");
        cluster.wait_for_log(node, &["finished scheduled compaction", "compact-revision"]).await;
    }
}
