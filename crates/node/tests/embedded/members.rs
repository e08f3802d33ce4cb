//! Tests that add, move and remove members through the Rust API.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use balsa::replica::Ending;
use balsa::{ChangeRejection, Consistency, Error, Node, NodeBuilder, StartError};
use raft_core::{NodeId, RoleName, SnapshotMeta, StopReason};
use raft_storage::files::OsFiles;
use raft_storage::segments::{SegmentLog, SegmentsConfig};
use tempfile::TempDir;

use super::{free_address, until};

/// The members take a snapshot after this many entries. They are so few that the log is already
/// purged when a new member joins.
const SNAPSHOT_ENTRIES: u64 = 50;

fn builder(directory: &TempDir, name: &str, address: SocketAddr) -> NodeBuilder {
    Node::builder()
        .name(name)
        .data_dir(directory.path().join(name))
        .state_in_memory()
        .snapshot_entries(SNAPSHOT_ENTRIES)
        .heartbeat_interval(Duration::from_millis(50))
        .election_timeout(Duration::from_millis(500))
        .initial_member(name, [url(address)])
        .listen_peer(address)
}

fn url(address: SocketAddr) -> String {
    format!("http://{address}")
}

fn own_id(node: &Node) -> NodeId {
    node.client().header().member
}

async fn until_equal(one: &Node, two: &Node) {
    until("both have applied the same", async || {
        let [one, two] = [one.client(), two.client()];
        one.state_hash().await.expect("it is read") == two.state_hash().await.expect("it is read")
    })
    .await;
}

/// An operator adds a member, but starts it without `join_existing`. If another member answers,
/// the start fails and says what to do. If none answers, the member starts; it can still join
/// with `join_existing` later.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_started_as_an_initial_member_reports_the_running_cluster() {
    let directory = TempDir::new().expect("a temporary directory");
    let (first, second) = (free_address(), free_address());
    let initial_member = || builder(&directory, "n1", first);
    let new_member = || builder(&directory, "n2", second).initial_member("n1", [url(first)]);
    let one = initial_member().start().await.expect("the first one starts");
    one.client().put("colour", "green").await.expect("the write is done");

    let message = |rejected: Option<StartError>| rejected.expect("the cluster runs").to_string();
    let why = message(new_member().start().await.err());
    assert!(why.contains("is already running") && why.contains("kvctl member add n2"), "{why}");
    let added = one.client().member_add([url(second)], true).await.expect("it is added").0;
    let why = message(new_member().start().await.err());
    assert!(why.ends_with(": start this member with --initial-cluster-state existing"), "{why}");

    one.stop().await;
    let two = new_member().start().await.expect("no member answers");
    assert_ne!(own_id(&two), added.id);
    two.stop().await;
    let one = initial_member().start().await.expect("it starts again");
    one.client().ready().await.expect("it is the only voter");
    let two = new_member().join_existing().start().await.expect("it joins");
    assert_eq!(own_id(&two), added.id);
    until_equal(&one, &two).await;

    // The next start uses the data of the member.
    two.stop().await;
    let two = new_member().join_existing().start().await.expect("it starts again");
    assert_eq!(own_id(&two), added.id);
    until_equal(&one, &two).await;
}

/// A member with an empty log may still have voted, so its directory must not be cleared. Only the
/// directory of a removed member is cleared, even if another member now has its URL.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_directory_of_a_removed_member_is_cleared() {
    let home = TempDir::new().expect("a temporary directory");
    let (first, second) = (free_address(), free_address());
    let one = builder(&home, "n1", first).start().await.expect("the first one starts");
    let client = one.client();
    let (removed, _) = client.member_add([url(free_address())], true).await.expect("it is added");
    client.member_remove(removed.id).await.expect("it is removed");
    let (added, _) = client.member_add([url(second)], true).await.expect("it is added");

    // Member 7 is not known to the running member; it may have been added meanwhile.
    for (owner, expected) in [(NodeId(7), NodeId(7)), (removed.id, added.id)] {
        let directory = TempDir::new().expect("a temporary directory");
        let files = OsFiles::new(directory.path().join("n2/log")).expect("a directory");
        let cluster = client.header().cluster;
        let config = SegmentsConfig::new(owner, cluster, 1, SnapshotMeta::default());
        drop(SegmentLog::open(Arc::new(files), config).expect("a log"));
        let two =
            builder(&directory, "n2", second).initial_member("n1", [url(first)]).join_existing();
        let two = two.start().await.expect("it starts");
        assert_eq!(own_id(&two), expected);
        two.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_gets_a_snapshot_and_replaces_the_first_one() {
    let directory = TempDir::new().expect("a temporary directory");
    let (first, second) = (free_address(), free_address());
    let one = builder(&directory, "n1", first).start().await.expect("the first one starts");
    let client = one.client();
    for number in 0..5 * SNAPSHOT_ENTRIES {
        client.put(format!("key {number}"), "value").await.expect("the write is done");
    }
    let new_member =
        || builder(&directory, "n2", second).initial_member("n1", [url(first)]).join_existing();

    let early = new_member().start().await.err().expect("it was not added");
    assert!(matches!(early, StartError::Replica(balsa::replica::StartError::Join(_))), "{early}");
    assert!(early.to_string().contains("member count is unequal"), "{early}");

    let (added, members) = client.member_add([url(second)], false).await.expect("it is added");
    assert_eq!((added.name.as_str(), added.peer_urls.as_slice()), ("", &[url(second)][..]));
    assert_eq!(members.len(), 2);
    let two = new_member().start().await.expect("it joins");
    assert_eq!(own_id(&two), added.id);
    two.client().ready().await.expect("it catches up");
    until_equal(&one, &two).await;
    until("its name is known", async || {
        let members = two.client().members(Consistency::Linearizable).await;
        members.expect("the members are listed").iter().any(|member| member.name == "n2")
    })
    .await;

    // A follower rejects requests that only the leader can serve.
    assert_eq!(two.client().move_leader(added.id).await, Err(Error::NotLeader));
    assert_eq!(client.move_leader(NodeId(7)).await, Err(Error::BadTransferee));
    client.move_leader(added.id).await.expect("the leadership is transferred");
    assert_eq!(two.client().status().role, RoleName::Leader);

    let remaining = client.member_remove(own_id(&one)).await.expect("the leader can remove itself");
    assert_eq!(remaining.iter().map(|member| member.id).collect::<Vec<_>>(), [added.id]);
    let ending = one.wait().await;
    assert!(matches!(ending, Ending::Dismissed(StopReason::Removed)), "{ending}");
    two.client().put("alone", "value").await.expect("the other member works alone");
    let rejected = two.client().member_remove(added.id).await;
    assert_eq!(rejected, Err(Error::Members(ChangeRejection::LastVoter)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_to_another_address() {
    let directory = TempDir::new().expect("a temporary directory");
    let (first, second, elsewhere) = (free_address(), free_address(), free_address());
    let one = builder(&directory, "n1", first).start().await.expect("the first one starts");
    let client = one.client();
    let (added, _) = client.member_add([url(second)], true).await.expect("it is added");
    assert!(added.is_learner);
    let new_member =
        |at| builder(&directory, "n2", at).initial_member("n1", [url(first)]).join_existing();
    let two = new_member(second).start().await.expect("it joins");
    until_equal(&one, &two).await;
    two.stop().await;

    let members = client.member_update(added.id, [url(elsewhere)]).await.expect("it is updated");
    let moved = members.iter().find(|member| member.id == added.id).expect("it is a member");
    assert_eq!(moved.peer_urls, [url(elsewhere)]);
    client.put("meanwhile", "value").await.expect("a learner is not needed");
    let two = new_member(elsewhere).start().await.expect("it starts where it is now");
    assert_eq!(own_id(&two), added.id);
    until_equal(&one, &two).await;
    until("it is promoted", async || match client.member_promote(added.id).await {
        Ok(members) => members.iter().all(|member| !member.is_learner),
        Err(error) => {
            assert_eq!(error, Error::Members(ChangeRejection::LearnerNotReady));
            false
        }
    })
    .await;
    let again = client.member_promote(added.id).await;
    assert_eq!(again, Err(Error::Members(ChangeRejection::NotLearner)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_join_if_no_other_member_answers() {
    let directory = TempDir::new().expect("a temporary directory");
    let new_member =
        builder(&directory, "n2", free_address()).initial_member("n1", [url(free_address())]);
    let error = new_member.join_existing().start().await.err().expect("no member answers");
    let text = error.to_string();
    assert!(text.contains("could not retrieve cluster information"), "{text}");
    assert!(text.contains("connection refused"), "{text}");
    assert!(!directory.path().join("n2/log").exists(), "no log was created");
}
