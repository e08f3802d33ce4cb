//! Tests that add, move and remove members through the Rust API.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use balsa_node::cluster::ChangeRejection;
use balsa_node::replica::NodeError;
use balsa_node::{Consistency, Error, Node, NodeBuilder, NodeStartError};
use balsa_raft_core::{NodeId, RoleName, SnapshotMeta, StopReason};
use balsa_raft_storage::files::OsFiles;
use balsa_raft_storage::segments::{SegmentLog, SegmentsConfig};
use balsa_testkit::ports;
use balsa_testkit::wait::until;
use tempfile::TempDir;

use super::support::{member, until_equal, url};

/// The snapshot threshold, in entries. It is so low that the log is already purged when a new
/// member joins.
const SNAPSHOT_ENTRIES: u64 = 20;

fn builder(directory: &TempDir, name: &str, address: SocketAddr) -> NodeBuilder {
    member(directory, name, address).raft(|raft| raft.limits.snapshot_entries = SNAPSHOT_ENTRIES)
}

fn own_id(node: &Node) -> NodeId {
    node.client().header().member
}

/// An operator adds a member but starts it without `join_existing`. If another member responds,
/// startup fails with instructions. If none responds, the member starts, and can still join with
/// `join_existing` later.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_started_as_an_initial_member_reports_the_running_cluster() {
    let directory = TempDir::new().expect("create temp dir");
    let first = ports::address();
    let second = ports::address();
    let initial_member = || builder(&directory, "n1", first);
    let new_member = || builder(&directory, "n2", second).initial_members([("n1", url(first))]);
    let one = initial_member().start().await.expect("start first node");
    one.client().put("colour", "green").await.expect("put");

    let message = |rejected: Option<NodeStartError>| {
        rejected.expect("start fails while the cluster is running").to_string()
    };
    let why = message(new_member().start().await.err());
    assert!(why.contains("is already running") && why.contains("`Cluster::member_add`"), "{why}");
    let added =
        one.client().cluster().member_add_as_learner([url(second)]).await.expect("add member").0;
    let why = message(new_member().start().await.err());
    assert!(why.ends_with(": start this member with `ClusterConfig::join_existing`"), "{why}");

    one.stop().await.expect("stop the node");
    let two = new_member().start().await.expect("start while no member responds");
    assert_ne!(own_id(&two), added.id);
    two.stop().await.expect("stop the node");
    let one = initial_member().start().await.expect("restart node");
    one.client().read_barrier().await.expect("node becomes ready");
    let two = new_member()
        .cluster(|cluster| cluster.join_existing = true)
        .start()
        .await
        .expect("join cluster");
    assert_eq!(own_id(&two), added.id);
    until_equal(&[&one, &two]).await;

    // The next start uses the member's existing data.
    two.stop().await.expect("stop the node");
    let two = new_member()
        .cluster(|cluster| cluster.join_existing = true)
        .start()
        .await
        .expect("restart node");
    assert_eq!(own_id(&two), added.id);
    until_equal(&[&one, &two]).await;
}

/// A member with an empty log may still have voted, so its directory must not be cleared. Only the
/// directory of a removed member is cleared, even if another member now has its URL.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_directory_of_a_removed_member_is_cleared() {
    let home = TempDir::new().expect("create temp dir");
    let first = ports::address();
    let second = ports::address();
    let one = builder(&home, "n1", first).start().await.expect("start first node");
    let client = one.client();
    let (removed, _) =
        client.cluster().member_add_as_learner([url(ports::address())]).await.expect("add member");
    client.cluster().member_remove(removed.id).await.expect("remove member");
    let (added, _) =
        client.cluster().member_add_as_learner([url(second)]).await.expect("add member");

    // The running member does not know member 7, which may have been added in the meantime.
    for (owner, expected) in [(NodeId(7), NodeId(7)), (removed.id, added.id)] {
        let directory = TempDir::new().expect("create temp dir");
        let files =
            OsFiles::new(directory.path().join("n2/member/log")).expect("open log directory");
        let cluster = client.header().cluster;
        let config = SegmentsConfig::new(owner, cluster, 1, SnapshotMeta::default());
        drop(SegmentLog::open(Arc::new(files), config).expect("open log"));
        let [from, to] = [home.path().join("n1"), directory.path().join("n2")];
        fs::copy(from.join("member/record"), to.join("member/record")).expect("copy the record");
        let two = builder(&directory, "n2", second)
            .initial_members([("n1", url(first))])
            .cluster(|cluster| cluster.join_existing = true);
        let two = two.start().await.expect("start node");
        assert_eq!(own_id(&two), expected);
        // The cluster may have rejected the unknown member by now.
        let _ = two.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_gets_a_snapshot_and_replaces_the_first_one() {
    let directory = TempDir::new().expect("create temp dir");
    let first = ports::address();
    let second = ports::address();
    let one = builder(&directory, "n1", first).start().await.expect("start first node");
    let client = one.client();
    for number in 0..5 * SNAPSHOT_ENTRIES {
        client.put(format!("key {number}"), "value").await.expect("put");
    }
    let new_member = || {
        builder(&directory, "n2", second)
            .initial_members([("n1", url(first))])
            .cluster(|cluster| cluster.join_existing = true)
    };

    let early = new_member().start().await.expect_err("join fails before the member is added");
    assert!(
        matches!(early, NodeStartError::Replica(balsa_node::replica::StartError::Join(_))),
        "{early}"
    );
    assert!(early.to_string().contains("member count is unequal"), "{early}");

    let (added, members) = client.cluster().member_add([url(second)]).await.expect("add member");
    assert_eq!((added.name.as_str(), added.peer_urls.as_slice()), ("", &[url(second)][..]));
    assert_eq!(members.len(), 2);
    let two = new_member().start().await.expect("join cluster");
    assert_eq!(own_id(&two), added.id);
    two.client().read_barrier().await.expect("new member catches up");
    until_equal(&[&one, &two]).await;
    until("the new member's name to be published", async || {
        let members = two.client().cluster().members(Consistency::Linearizable).await;
        members.expect("list members").iter().any(|member| member.name == "n2")
    })
    .await;

    // A follower rejects requests that only the leader can serve.
    assert_eq!(two.client().cluster().move_leader(added.id).await, Err(Error::NotLeader));
    assert_eq!(client.cluster().move_leader(NodeId(7)).await, Err(Error::BadTransferee));
    client.cluster().move_leader(added.id).await.expect("transfer leadership");
    assert_eq!(two.client().maintenance().status().role, RoleName::Leader);

    let remaining =
        client.cluster().member_remove(own_id(&one)).await.expect("leader removes itself");
    assert_eq!(remaining.iter().map(|member| member.id).collect::<Vec<_>>(), [added.id]);
    let error = one.wait().await.expect_err("the node was removed");
    assert!(matches!(error, NodeError::Dismissed(StopReason::Removed)), "{error}");
    two.client().put("alone", "value").await.expect("write on the remaining member");
    let rejected = two.client().cluster().member_remove(added.id).await;
    assert_eq!(rejected, Err(Error::Members(ChangeRejection::LastVoter)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_to_another_address() {
    let directory = TempDir::new().expect("create temp dir");
    let first = ports::address();
    let second = ports::address();
    let elsewhere = ports::address();
    let one = builder(&directory, "n1", first).start().await.expect("start first node");
    let client = one.client();
    let (added, _) =
        client.cluster().member_add_as_learner([url(second)]).await.expect("add member");
    assert!(added.is_learner);
    let new_member = |at| {
        builder(&directory, "n2", at)
            .initial_members([("n1", url(first))])
            .cluster(|cluster| cluster.join_existing = true)
    };
    let two = new_member(second).start().await.expect("join cluster");
    until_equal(&[&one, &two]).await;
    two.stop().await.expect("stop the node");

    let members =
        client.cluster().member_update(added.id, [url(elsewhere)]).await.expect("update member");
    let moved = members.iter().find(|member| member.id == added.id).expect("member is listed");
    assert_eq!(moved.peer_urls, [url(elsewhere)]);
    client.put("meanwhile", "value").await.expect("put while the learner is down");
    let two = new_member(elsewhere).start().await.expect("start node at its new address");
    assert_eq!(own_id(&two), added.id);
    until_equal(&[&one, &two]).await;
    until("the learner to be promoted", async || {
        match client.cluster().member_promote(added.id).await {
            Ok(members) => members.iter().all(|member| !member.is_learner),
            Err(error) => {
                assert_eq!(error, Error::Members(ChangeRejection::LearnerNotReady));
                false
            }
        }
    })
    .await;
    let again = client.cluster().member_promote(added.id).await;
    assert_eq!(again, Err(Error::Members(ChangeRejection::NotLearner)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_join_if_no_other_member_responds() {
    let directory = TempDir::new().expect("create temp dir");
    let new_member = builder(&directory, "n2", ports::address())
        .initial_members([("n1", url(ports::address()))]);
    let error = new_member
        .cluster(|cluster| cluster.join_existing = true)
        .start()
        .await
        .expect_err("join fails if no member responds");
    let text = error.to_string();
    assert!(text.contains("could not retrieve cluster information"), "{text}");
    assert!(text.contains("connection refused"), "{text}");
    assert!(!directory.path().join("n2/member/log").exists(), "no log was created");
}
