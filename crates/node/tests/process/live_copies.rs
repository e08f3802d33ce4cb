//! Tests of copies of a running member, as `kubeadm upgrade` and file backups take them, and of
//! rescuing a damaged directory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use balsa_testkit::process::{Cluster, FAST_ELECTIONS};

use super::identity::{get, put, roll_back};
use super::joining::{NEEDS_OPERATOR, assert_exits, joining_nodes, start, wait_for_voters, wipe};
use super::offline::succeed;

const SHORT_LOG: &str = "the log ends earlier than it once did";
const NO_BALLAST: &str = "--disk-reserve-bytes=0";

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_starts_from_a_live_copy() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    copy_during_write(&mut cluster).await;

    // First over the original, as kubeadm does, and then alone.
    cluster.kill_node(0);
    succeed(cluster.directory(), "cp -r copy/member n1");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "before");
    roll_back(&mut cluster, 0, "copy");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "before");

    put(&mut cluster, 0, "after").await;
    cluster.kill_node(0);
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "after");
    assert_eq!(cluster.log(0).matches(SHORT_LOG).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_peer_does_not_start_from_a_live_copy_but_is_exported() {
    let mut cluster = Cluster::start(2, &[FAST_ELECTIONS, NO_BALLAST]).await;
    copy_during_write(&mut cluster).await;
    roll_back(&mut cluster, 0, "copy");
    assert_exits(&mut cluster, 0, 1, &["were synced", "balsa export"]);
    let exported = succeed(cluster.directory(), "balsa export db --data-dir n1");
    assert!(exported.contains(SHORT_LOG) && exported.contains("keys: 1,"), "{exported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_copy_from_before_the_cluster_grew_is_stopped() {
    let mut cluster = joining_nodes(3, 1);
    cluster.start_node(0).await;
    copy_during_write(&mut cluster).await;
    cluster.start_all().await;
    wait_for_voters(&mut cluster, 3).await;
    put(&mut cluster, 0, "grown").await;
    for node in [1, 2] {
        assert_eq!(get(&mut cluster, node).await, "grown");
    }

    cluster.kill().expect("kill all nodes");
    roll_back(&mut cluster, 0, "copy");
    cluster.start_node(0).await;
    start(&mut cluster, &[1, 2]);
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &[SHORT_LOG, "was rolled back"]);
    assert_eq!(get(&mut cluster, 1).await, "grown");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_is_damaged_in_the_middle_is_exported_up_to_there() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    let home = cluster.directory().to_owned();
    for value in ["intact", "to be damaged", "behind the damage"] {
        put(&mut cluster, 0, value).await;
    }
    cluster.kill_node(0);
    let segment = home.join(succeed(&home, "ls n1/member/log/*.log").trim());
    let bytes = fs::read(&segment).expect("read the segment");
    let offset = bytes.windows(13).position(|window| window == b"to be damaged");
    let offset = offset.expect("the log has the value") as u64;
    let segment = File::options().write(true).open(segment).expect("open the segment");
    segment.write_all_at(b"x", offset).expect("damage the segment");

    assert_exits(&mut cluster, 0, 1, &["is corrupt", "balsa export"]);
    let exported = succeed(&home, "balsa export db --data-dir n1");
    assert!(exported.contains("Warning: the history ends at index"), "{exported}");

    wipe(&mut cluster, 0);
    let member = format!("--name n1 --initial-cluster n1={}", cluster.peer_url(0));
    succeed(&home, &format!("balsa restore db --data-dir n1 {member}"));
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "intact");

    // With nothing left of the log, there is still the snapshot that the restore has written.
    put(&mut cluster, 0, "only in the log").await;
    cluster.kill_node(0);
    let exported = succeed(&home, "rm n1/member/log/*.log; balsa export db --data-dir n1");
    assert!(exported.contains("no segments") && exported.contains("keys: 1,"), "{exported}");
}

/// Copies the first node's directory to `copy`, with a write between its segments and `progress`.
async fn copy_during_write(cluster: &mut Cluster) {
    put(cluster, 0, "before").await;
    cluster.kill_node(0);
    succeed(cluster.directory(), "cp -r n1 copy");
    cluster.start_node(0).await;
    put(cluster, 0, "during").await;
    succeed(cluster.directory(), "cp n1/member/log/progress copy/member/log");
}
