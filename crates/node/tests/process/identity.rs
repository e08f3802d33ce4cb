//! Operators' mistakes that could fork a cluster. Each must end in an error that names it, and harm
//! no running member (docs/adr/0010-identity.md).
//!
//! These tests check flags, exit codes and real files. More cases of the same logic are in
//! tests/sim/tests/it/nodes/scenarios/mod.rs.

use std::fs;
use std::process::Command;

use balsa_node::replica::Settings;
use balsa_node::replica::directory::Restore;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::{PutRequest, RangeRequest, SnapshotRequest};
use balsa_raft::{Replicated, ReplicatedNode};
use balsa_raft_runtime::offline::StoppedMember;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{CALL_TIMEOUT, Cluster, FAST_ELECTIONS, STEP_TIMEOUT, connect};

use super::joining::{
    NEEDS_OPERATOR, assert_exits, copy_directory, joining_nodes, set, start, three_voters, unset,
    wait_for_voters, wipe,
};
use super::offline::succeed;

const FORCED_ELSEWHERE: &str = "a new cluster was forced from another member";

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_another_token_is_not_admitted() {
    let mut cluster = joining_nodes(2, 1);
    set(&mut cluster, 0, "--initial-cluster-token", "open-sesame");
    cluster.start_node(0).await;
    // As in etcd, only the first start needs the flag.
    cluster.kill_node(0);
    unset(&mut cluster, 0, "--initial-cluster-token");
    force(&mut cluster, 0);
    cluster.start_node(0).await;

    set(&mut cluster, 1, "--initial-cluster-token", "staging");
    assert_exits(&mut cluster, 1, 1, &["another cluster token", "--initial-cluster-token"]);
    assert!(!cluster.log(1).contains("open-sesame"), "the error reveals the token");
    wait_for_voters(&mut cluster, 1).await;

    set(&mut cluster, 1, "--initial-cluster-token", "open-sesame");
    start(&mut cluster, &[1]);
    wait_for_voters(&mut cluster, 2).await;
}

#[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl Replicated for Counter {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.0 += amount;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_application_is_kept_out_of_the_cluster_and_its_directories() {
    let mut cluster = joining_nodes(1, 1);
    cluster.start_node(0).await;
    let joining = ReplicatedNode::<Counter>::builder()
        .name("counter")
        .data_dir(cluster.directory().join("counter"))
        .address(cluster.peer_url(1))
        .join([cluster.peer_url(0)]);
    let error = joining.start().await.map(drop).expect_err("the counter must not join");
    assert!(error.to_string().contains(r#"runs the application "balsa-kv"#), "{error}");
    wait_for_voters(&mut cluster, 1).await;

    cluster.kill_node(0);
    let opening = ReplicatedNode::<Counter>::builder().data_dir(cluster.directory().join("n1"));
    let error = opening.start().await.map(drop).expect_err("the counter must not start");
    assert!(error.to_string().contains(r#"data of the application "balsa-kv"#), "{error}");
    cluster.start_node(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_member_cannot_be_forced() {
    let mut cluster = Cluster::start(4, &[FAST_ELECTIONS]).await;
    for node in [0, 2, 3] {
        cluster.kill_node(node);
    }
    force(&mut cluster, 0);
    cluster.start_node(0).await;
    assert_exits(&mut cluster, 1, 0, &[FORCED_ELSEWHERE]);
    force(&mut cluster, 2);
    assert_exits(&mut cluster, 2, NEEDS_OPERATOR, &["a second cluster", FORCED_ELSEWHERE]);
    put(&mut cluster, 0, "new").await;

    // Both remember what they have learned.
    cluster.kill_node(0);
    for node in [1, 2] {
        force(&mut cluster, node);
        assert_exits(&mut cluster, node, NEEDS_OPERATOR, &["a second cluster", "delete"]);
    }
}

/// Its settings name no other node, as in clusters that kubeadm has grown.
#[tokio::test(flavor = "multi_thread")]
async fn a_first_member_on_a_copy_from_before_its_cluster_grew_stops() {
    let mut cluster = joining_nodes(3, 1);
    cluster.start_node(0).await;
    save_copy(&mut cluster, 0, "copy").await;
    cluster.start_all().await;
    put(&mut cluster, 0, "grown").await;
    for node in [1, 2] {
        assert_eq!(get(&mut cluster, node).await, "grown");
    }

    cluster.kill().expect("kill all nodes");
    roll_back(&mut cluster, 0, "copy");
    cluster.start_node(0).await;
    put(&mut cluster, 0, "alone").await;
    start(&mut cluster, &[1, 2]);
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &["was rolled back"]);
    assert_eq!(get(&mut cluster, 1).await, "grown");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_restored_without_their_list_do_not_serve() {
    let mut cluster = three_voters(3).await;
    put(&mut cluster, 0, "saved").await;
    let backup = cluster.directory().join("backup");
    fs::write(&backup, download_backup(&cluster).await).expect("write the backup");
    for node in 0..3 {
        wipe(&mut cluster, node);
        let name = format!("n{}", node + 1);
        // The third gets the same ids as the first, as when all are restored with the defaults.
        let url = cluster.peer_url(if node == 1 { 1 } else { 9 });
        let restored = Command::new(balsa())
            .args(["restore", "backup", "--name", &name, "--data-dir", &name])
            .args(["--initial-advertise-peer-urls", &url])
            .current_dir(cluster.directory())
            .output()
            .expect("run balsa restore");
        assert!(restored.status.success(), "{restored:?}");
    }

    for (other, why) in [(1, "another cluster"), (2, "the same member")] {
        fs::write(&cluster.process(0).spec().log, "").expect("empty the log");
        start(&mut cluster, &[0]);
        cluster.wait_for_log(0, &["restored as the only member"]).await;
        // The first node may not look while the other is there, so only the other is sure to exit.
        assert_exits(&mut cluster, other, NEEDS_OPERATOR, &[why, "without --initial-cluster"]);
        let _ = cluster.process(0).kill();
    }

    // The remedy that the error gives.
    wipe(&mut cluster, 1);
    wipe(&mut cluster, 2);
    let first = cluster.peer_url(0);
    set(&mut cluster, 2, "--join", &first);
    cluster.start_all().await;
    wait_for_voters(&mut cluster, 3).await;
    assert_eq!(get(&mut cluster, 2).await, "saved");
}

/// A DNS name for all members may resolve to the node itself, like this alias of its address.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_bootstrap_on_its_own_word() {
    let mut cluster = joining_nodes(1, 1);
    let alias = cluster.peer_url(1);
    let both = format!("{},{alias}", cluster.peer_url(0));
    set(&mut cluster, 0, "--listen-peer-urls", &both);
    for urls in [alias, both] {
        set(&mut cluster, 0, "--join", &urls);
        assert_exits(&mut cluster, 0, 1, &["--join needs one URL for each node"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_on_a_rolled_back_volume_stops_for_good() {
    // One node leads throughout. Another leader would not know what was acknowledged.
    let mut cluster = Cluster::start_stable(3, &["--disk-reserve-bytes=0"]).await;
    let leader = cluster.wait_leader().await;
    let [node, third] = cluster.others(leader)[..] else { panic!("three members have two others") };
    save_copy(&mut cluster, node, "copy").await;

    // Without the third member, the leader needs this one's acknowledgement.
    cluster.process(third).pause().expect("pause the member");
    put(&mut cluster, leader, "acknowledged").await;
    cluster.process(third).resume().expect("resume the member");

    roll_back(&mut cluster, node, "copy");
    assert_exits(&mut cluster, node, NEEDS_OPERATOR, &["was rolled back", "replace the member"]);
    put(&mut cluster, leader, "later").await;

    cluster.kill().expect("kill all nodes");
    assert_exits(&mut cluster, node, NEEDS_OPERATOR, &["was rolled back"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_committed_entries_the_leader_contradicts_stops_for_good() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS, "--disk-reserve-bytes=0"]).await;
    put(&mut cluster, 0, "early").await;
    for node in [0, 1] {
        save_copy(&mut cluster, node, &format!("copy{node}")).await;
    }
    // More entries than the next leader will have, so that its read index is applied here.
    for _ in 0..20 {
        put(&mut cluster, 2, "late").await;
    }

    cluster.kill().expect("kill all nodes");
    for node in [0, 1] {
        roll_back(&mut cluster, node, &format!("copy{node}"));
    }
    // The fork shows only if the new leader has a later term than the third member. So the other two
    // hold elections until it does.
    let stopped = StoppedMember::open(cluster.directory().join("n3")).expect("read the directory");
    let term = stopped.term().0;
    drop(stopped);
    loop {
        start(&mut cluster, &[0, 1]);
        put(&mut cluster, 0, "forked").await;
        if cluster.term().await > term {
            break;
        }
        cluster.kill().expect("kill all nodes");
    }

    for _ in 0..2 {
        assert_exits(&mut cluster, 2, NEEDS_OPERATOR, &["history has forked", "balsa export"]);
    }
    assert_eq!(get(&mut cluster, 1).await, "forked");
}

/// kubeadm gives each member a list of those that have joined before it.
#[tokio::test(flavor = "multi_thread")]
async fn restored_members_start_with_shorter_lists() {
    let mut cluster = Cluster::unstarted(3, &[FAST_ELECTIONS], &[]);
    fs::write(cluster.directory().join("db"), backup_with("saved").await).expect("write a backup");
    let members = [0, 1, 2].map(|node| format!("n{}={}", node + 1, cluster.peer_url(node)));
    for node in 0..3 {
        let flags = format!("--name n{0} --data-dir n{0}", node + 1);
        let restore = format!("balsa restore db {flags} --initial-cluster {}", members.join(","));
        succeed(cluster.directory(), &restore);
        set(&mut cluster, node, "--initial-cluster", &members[..=node].join(","));
    }
    cluster.start_all().await;
    assert_eq!(get(&mut cluster, 1).await, "saved");
}

fn force(cluster: &mut Cluster, node: usize) {
    cluster.process(node).spec_mut().env.push(("ETCD_FORCE_NEW_CLUSTER".into(), "true".into()));
}

/// Copies a node's directory as a crash leaves it, and starts the node again.
async fn save_copy(cluster: &mut Cluster, node: usize, to: &str) {
    cluster.kill_node(node);
    copy_directory(cluster, &format!("n{}", node + 1), to);
    cluster.start_node(node).await;
}

pub(crate) fn roll_back(cluster: &mut Cluster, node: usize, copy: &str) {
    wipe(cluster, node);
    copy_directory(cluster, copy, &format!("n{}", node + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_stops_a_rolled_back_sole_voter_and_can_be_forced() {
    let mut cluster = joining_nodes(2, 1);
    unset(&mut cluster, 0, "--join");
    unset(&mut cluster, 0, "--bootstrap-member");
    let [first, second] = [0, 1].map(|node| cluster.peer_url(node));
    set(&mut cluster, 0, "--initial-cluster", &format!("n1={first}"));
    cluster.start_node(0).await;
    cluster.connection(0).add_member(&second, true, STEP_TIMEOUT).await.expect("add a learner");
    unset(&mut cluster, 1, "--join");
    unset(&mut cluster, 1, "--bootstrap-member");
    set(&mut cluster, 1, "--initial-cluster", &format!("n1={first},n2={second}"));
    set(&mut cluster, 1, "--initial-cluster-state", "existing");
    start(&mut cluster, &[1]);
    cluster.wait_for_log(1, &["ready to serve client requests"]).await;

    cluster.kill_node(0);
    copy_directory(&cluster, "n1", "copy");
    cluster.start_node(0).await;
    put(&mut cluster, 0, "after the copy").await;
    let revision = cluster.revision(0).await;
    let has_caught_up = async |cluster: &Cluster| {
        let header = cluster.status(1).await?.header;
        Ok(header.filter(|header| header.revision >= revision))
    };
    cluster.until("the learner", STEP_TIMEOUT, has_caught_up).await.expect("catch up");

    cluster.kill_node(0);
    roll_back(&mut cluster, 0, "copy");
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &["was rolled back", "may be a learner"]);
    cluster.kill_node(1);
    force(&mut cluster, 1);
    cluster.start_node(1).await;
    assert_eq!(get(&mut cluster, 1).await, "after the copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_does_not_start_without_its_record() {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.kill_node(0);
    fs::remove_file(cluster.directory().join("n1/member/record")).expect("remove the record");
    assert_exits(&mut cluster, 0, 1, &["member/record", "it is missing", "balsa export"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_in_the_flags_is_restored_only_if_no_member_has_data() {
    let mut cluster = joining_nodes(3, 3);
    let backup = backup_with("saved").await;
    let path = cluster.directory().join("backup");
    fs::write(&path, backup).expect("write the backup");
    for node in 0..3 {
        cluster.add_flags(node, "--restore-from=@/backup --bump-revision=1000 --mark-compacted");
    }
    // This is what a crash during the restore leaves behind.
    let settings = Settings::new(cluster.directory().join("n1"));
    let restore = Restore::begin(&settings).expect("begin a restore");
    restore.write_snapshot(|snapshots, _| snapshots.create().map(drop)).expect("write");
    drop(restore);

    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    assert_eq!(get(&mut cluster, 2).await, "saved");
    let header = cluster.status(2).await.expect("get the status").header.expect("has a header");
    assert!(header.revision > 1000, "{header:?}");

    // The bootstrap member is the only one that would restore.
    put(&mut cluster, 2, "later").await;
    cluster.kill().expect("kill all nodes");
    wipe(&mut cluster, 0);
    start(&mut cluster, &[0, 1, 2]);
    wait_for_voters(&mut cluster, 3).await;
    assert_eq!(get(&mut cluster, 0).await, "later");
    assert_eq!(cluster.cluster_id(0).await, header.cluster_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_members_restore_the_same_backup_and_reject_a_damaged_one() {
    let mut cluster = Cluster::unstarted(2, &[FAST_ELECTIONS], &[]);
    (0..2).for_each(|node| cluster.add_flags(node, "--restore-from=@/backup"));
    let path = cluster.directory().join("backup");
    let mut backup = backup_with("saved").await;

    backup[0] ^= 1;
    fs::write(&path, &backup).expect("write the backup");
    assert_exits(&mut cluster, 0, 1, &["SHA-256 does not match"]);

    backup[0] ^= 1;
    fs::write(&path, &backup).expect("write the backup");
    cluster.start_all().await;
    assert_eq!(get(&mut cluster, 1).await, "saved");
}

/// A backup of another cluster, in which the key has this value.
pub(crate) async fn backup_with(value: &'static str) -> Vec<u8> {
    let mut cluster = Cluster::start(1, &[]).await;
    put(&mut cluster, 0, value).await;
    download_backup(&cluster).await
}

pub(crate) async fn put(cluster: &mut Cluster, node: usize, value: &'static str) {
    let put = PutRequest { key: "key".into(), value: value.into(), ..PutRequest::default() };
    let done = cluster.until("a put", STEP_TIMEOUT, async |cluster| {
        cluster.connection(node).put(put.clone(), CALL_TIMEOUT).await.map(Some)
    });
    done.await.expect("the put is acknowledged");
}

pub(crate) async fn get(cluster: &mut Cluster, node: usize) -> bytes::Bytes {
    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    let found = cluster.until("a get", STEP_TIMEOUT, async |cluster| {
        cluster.connection(node).range(get.clone(), CALL_TIMEOUT).await.map(Some)
    });
    found.await.expect("the get succeeds").kvs.pop().expect("the key exists").value
}

pub(crate) async fn download_backup(cluster: &Cluster) -> Vec<u8> {
    let mut client = MaintenanceClient::new(connect(&cluster.endpoints()[0]).await);
    let mut chunks =
        client.snapshot(SnapshotRequest {}).await.expect("begin a backup").into_inner();
    let mut backup = Vec::new();
    while let Some(chunk) = chunks.message().await.expect("receive the backup") {
        backup.extend_from_slice(&chunk.blob);
    }
    backup
}
