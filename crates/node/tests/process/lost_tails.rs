//! A log that has lost its end stops the start, until the operator has decided what to do.

use std::fs;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use super::identity::{get, put};
use super::joining::{NEEDS_OPERATOR, assert_exits};
use super::offline::succeed;

const SHORT_LOG: &str = "ends earlier than it once did";
const FORCE: &str = "--force-new-cluster";

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_goes_on_without_the_end_of_its_log_only_when_it_is_forced() {
    let mut cluster = Cluster::start(1, &["--disk-reserve-bytes=0"]).await;
    put(&mut cluster, 0, "kept").await;
    put(&mut cluster, 0, "lost").await;
    let revision = cluster.revision(0).await;
    cluster.kill_node(0);
    zero_log_from(&cluster, "lost");

    // A copy that the operator makes after the refusal is no copy of a running member.
    for script in ["true", "cp -r n1 copy; rm -r n1; mv copy n1"] {
        succeed(cluster.directory(), script);
        let words = [SHORT_LOG, "the entries from", FORCE, "--bump-revision"];
        assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &words);
        cluster.kill_node(0);
    }

    cluster.add_flags(0, "--force-new-cluster --bump-revision=1000 --mark-compacted");
    cluster.start_node(0).await;
    assert!(cluster.revision(0).await > revision, "a revision is used again");
    cluster.wait_for_log(0, &[SHORT_LOG, "the node goes on"]).await;

    // A flag that was left in place accepts no further loss.
    put(&mut cluster, 0, "second loss").await;
    cluster.kill_node(0);
    zero_log_from(&cluster, "second loss");
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &[SHORT_LOG, "--force-from-epoch 1-"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_wal_directory_is_noticed_after_a_crash() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let home = cluster.directory().to_owned();
    cluster.add_flags(0, "--wal-dir=@/wal");
    cluster.start_all().await;
    put(&mut cluster, 0, "before").await;
    cluster.kill_node(0);
    succeed(&home, "cp -a wal old");

    cluster.start_node(0).await;
    put(&mut cluster, 0, "after").await;
    let committed = format!("\"committed\":{},", cluster.status(0).await.unwrap().raft_index);
    let watermark = || fs::read_to_string(home.join("n1/member/watermark")).unwrap();
    until("the watermark", async || watermark().contains(&committed)).await;
    cluster.kill_node(0);

    succeed(&home, "mv wal current; mv old wal");
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &[SHORT_LOG, FORCE]);
    cluster.kill_node(0);

    succeed(&home, "rm -r wal; mv current wal");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_peers_does_not_start_with_an_older_log() {
    let mut cluster = Cluster::start(2, &[FAST_ELECTIONS]).await;
    let home = cluster.directory().to_owned();
    put(&mut cluster, 0, "before").await;
    cluster.kill_node(0);
    succeed(&home, "cp -a n1/member/log old");

    cluster.start_node(0).await;
    put(&mut cluster, 0, "after").await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    // The other member would notice it too.
    cluster.kill_node(1);
    succeed(&home, "rm -r n1/member/log; mv old n1/member/log");
    assert_exits(&mut cluster, 0, 1, &[SHORT_LOG, "balsa export"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_was_moved_starts_and_is_no_copy_afterwards() {
    let mut cluster = Cluster::start(1, &["--disk-reserve-bytes=0"]).await;
    put(&mut cluster, 0, "kept").await;
    cluster.kill_node(0);

    // This is what `mv` does between file systems.
    succeed(cluster.directory(), "cp -a n1 moved; rm -r n1; mv moved n1");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "kept");
    assert!(!cluster.log(0).contains(SHORT_LOG), "{}", cluster.log(0));

    put(&mut cluster, 0, "lost").await;
    cluster.kill_node(0);
    zero_log_from(&cluster, "lost");
    assert_exits(&mut cluster, 0, NEEDS_OPERATOR, &[SHORT_LOG]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_does_not_start_afresh_without_its_log() {
    let mut cluster = Cluster::start(1, &["--state-in-memory"]).await;
    put(&mut cluster, 0, "lost").await;
    cluster.kill_node(0);
    succeed(cluster.directory(), "rm -r n1/member/log");
    assert_exits(&mut cluster, 0, 1, &["the log or its identity is missing"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_needs_a_new_segment_while_the_log_is_away_does_not_hang_the_member() {
    let mut cluster = Cluster::start(1, &[]).await;
    let home = cluster.directory().to_owned();
    put(&mut cluster, 0, "kept").await;
    cluster.write_large_values(0, 3).await;

    succeed(&home, "mv n1/member/log away");
    let mut connection = cluster.connection(0);
    let large =
        PutRequest { key: "large".into(), value: vec![1; 1 << 20].into(), ..PutRequest::default() };
    let write = tokio::spawn(async move { connection.put(large, STEP_TIMEOUT).await });
    cluster.wait_for_log(0, &["this member is damaged"]).await;
    succeed(&home, "mv away n1/member/log");

    // The write succeeds if the member has noticed the loss before it tried that write.
    if write.await.expect("no panic").is_err() {
        assert_exits(&mut cluster, 0, 74, &[]);
        cluster.kill_node(0);
        cluster.start_node(0).await;
    }
    assert_eq!(get(&mut cluster, 0).await, "kept");
}

/// Zeroes the first node's log from the sector that has this text.
fn zero_log_from(cluster: &Cluster, text: &str) {
    let home = cluster.directory();
    let segment = home.join(succeed(home, "ls n1/member/log/*.seg | tail -n 1").trim());
    let mut bytes = fs::read(&segment).expect("read the segment");
    let found = bytes.windows(text.len()).position(|window| window == text.as_bytes());
    bytes[found.expect("the log has the text") / 512 * 512..].fill(0);
    fs::write(segment, bytes).expect("write the segment");
}
