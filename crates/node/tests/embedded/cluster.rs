//! Tests of three nodes in one process, connected by gRPC.

use std::time::Duration;

use balsa_kv_statemachine::{KeyRange, RangeRequest};
use balsa_node::config::ClientLimits;
use balsa_node::{Consistency, NodeStartError};
use balsa_testkit::wait::until;

use super::support::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_writes_and_serves_reads() {
    let cluster = Cluster::start().await;
    for (number, node) in cluster.nodes.values().enumerate() {
        let client = node.client();
        let key = format!("from-{number}");
        client.put(key.clone(), "v").await.expect("put");
        for reader in cluster.nodes.values() {
            let found = reader.client().get(key.clone()).await.expect("get");
            assert!(found.is_some(), "a linearizable read sees acknowledged writes");
        }
        // A serializable read on the same node also returns the write.
        let request = RangeRequest::new(KeyRange::single(key));
        let own = client.range(request, Consistency::Serializable).await.unwrap();
        assert_eq!(own.kvs.len(), 1);
    }
    cluster.assert_equal().await;
    for node in cluster.nodes.values() {
        assert_eq!(
            node.client().cluster().members(Consistency::Linearizable).await.unwrap().len(),
            3
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_and_catches_up_after_a_restart() {
    let mut cluster = Cluster::start().await;
    let client = cluster.nodes["n2"].client();
    client.put("before", "v").await.unwrap();
    cluster.stop("n1").await;
    cluster.wait_for_leader().await;
    client.put("meanwhile", "v").await.expect("put with a quorum");

    cluster.restart("n1").await;
    let back = cluster.nodes["n1"].client();
    assert!(back.get("meanwhile").await.unwrap().is_some());
    cluster.assert_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_directory_is_rejected() {
    // A new leader records the storage ids after one election timeout.
    let timeout = Duration::from_millis(500);
    let mut cluster =
        Cluster::without_leader(|_, builder| builder.raft(|raft| raft.election_timeout = timeout))
            .await;
    for node in cluster.nodes.values() {
        until("all storage ids to be recorded", async || {
            let status = node.client().cluster().replica().status();
            status.applied >= status.membership_index
                && status.membership.members.values().all(|member| member.storage_id.is_some())
        })
        .await;
    }

    cluster.stop("n3").await;
    std::fs::remove_dir_all(cluster.directory.path().join("n3")).unwrap();
    match cluster.builder("n3").start().await {
        Err(NodeStartError::Replica(balsa_node::replica::StartError::DataDirectoryLost {
            ..
        })) => {}
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("a wiped member must not start"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_only_serializable_reads_work() {
    let mut cluster = Cluster::start().await;
    cluster.nodes["n1"].client().put("a", "1").await.unwrap();
    cluster.assert_equal().await;
    cluster.stop("n2").await;
    cluster.stop("n3").await;
    cluster.nodes.remove("n1").unwrap().stop_without_transfer().await.expect("stop the node");
    let limits = ClientLimits { timeout: Duration::from_millis(300), ..ClientLimits::default() };
    let node = cluster.builder("n1").client_limits(limits).start().await.unwrap();
    let client = node.client();
    let error = client.put("a", "2").await.unwrap_err();
    assert_eq!(error.to_string(), "request timed out");
    let error = client.get("a").await.unwrap_err();
    assert_eq!(error.to_string(), "request timed out");
    let request = RangeRequest::new(KeyRange::single("a"));
    let read = client.range(request, Consistency::Serializable).await;
    assert!(read.expect("serializable read without a leader").revision <= 2);
}
