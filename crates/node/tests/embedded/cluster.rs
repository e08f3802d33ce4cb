//! Tests of three nodes in one process, connected by gRPC.

use std::time::Duration;

use balsa_kv_statemachine::{KeyRange, RangeRequest};
use balsa_node::cluster::FORMAT_VERSION;
use balsa_node::config::ClientLimits;
use balsa_node::{Consistency, Error, NodeBuilder, NodeStartError};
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

/// Roles were introduced in format version 4. One member pretends to support only version 3.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_command_is_used_once_all_members_know_it() {
    let older = |name: &str, builder: NodeBuilder| match name {
        "n3" => builder.cluster(|cluster| cluster.max_format_version = 3),
        _ => builder,
    };
    let mut cluster = Cluster::start_with(older).await;
    let client = cluster.nodes["n1"].client();
    let versions = || client.cluster().format_versions().expect("read format versions");
    until("the older member to be connected", async || versions().cluster == 3).await;
    client.put("old", "command").await.expect("put in the old format");
    assert_eq!(
        client.auth().add_role("first").await,
        Err(Error::NeedsUpgrade { format_version: 4 })
    );

    cluster.stop("n3").await;
    cluster.restart("n3").await;
    until("all to be upgraded", async || versions().cluster == FORMAT_VERSION).await;
    assert_eq!(versions().data, 3, "an upgrade writes nothing");
    client.auth().add_role("first").await.expect("add role after the upgrade");
    assert_eq!(versions().data, 4);

    cluster.stop("n2").await;
    until("a stopped member counts as older", async || versions().cluster < FORMAT_VERSION).await;
    let limited = cluster
        .builder("n2")
        .cluster(|cluster| cluster.max_format_version = 3)
        .start()
        .await
        .expect("start node");
    limited.client().ready().await.expect("node becomes ready");
    let limited_versions =
        limited.client().cluster().format_versions().expect("read format versions");
    assert_eq!(limited_versions.cluster, 4, "4 is in use");
    limited
        .client()
        .auth()
        .add_role("second")
        .await
        .expect("add role in the format already in use");
}
