//! Tests of copies of a running member, as `kubeadm upgrade` and file backups take them, and of
//! rescuing a damaged directory.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use balsa_proto::balsa::monitor::v1::event::Kind;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, STEP_TIMEOUT};
use balsa_testkit::wait::until;

use super::identity::{get, put, roll_back};
use super::joining::{NEEDS_OPERATOR, assert_exits, joining_nodes, start, wait_for_voters};
use super::monitor::timeline;
use super::offline::{commands, fingerprint, put_keys, run, succeed};

const SHORT_LOG: &str = "the log ends earlier than it once did";
const FIRST_SEGMENT: &str = "member/log/0000000000000001-*.seg";
const NO_BALLAST: &str = "--disk-reserve-bytes=0";
const WARNING: &str = "Warning: the history ends at index";

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_member_starts_from_a_live_copy() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    copy_during_write(&mut cluster).await;

    // First over the original, as kubeadm does, and then alone.
    cluster.kill_node(0);
    succeed(cluster.directory(), "cp -r copy/member n1");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "before");
    cluster.wait_for_log(0, &[SHORT_LOG]).await;
    roll_back(&mut cluster, 0, "copy");
    cluster.start_node(0).await;
    cluster.wait_for_log_lines(0, &[SHORT_LOG], 2).await;
    assert_eq!(get(&mut cluster, 0).await, "before");
    let events = timeline(&cluster.endpoints()[0]).await.events;
    let lost = events.iter().find(|event| event.kind() == Kind::EntriesLost);
    assert!(lost.is_some_and(|event| event.detail.starts_with("the entries from")), "{events:?}");

    put(&mut cluster, 0, "after").await;
    cluster.kill_node(0);
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "after");
    assert_eq!(cluster.log(0).matches(SHORT_LOG).count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_starts_over_an_original_whose_log_has_grown_by_a_segment() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    let home = cluster.directory().to_owned();
    copy_during_write(&mut cluster).await;
    until("the end of the first segment", async || {
        cluster.write_large_values(0, 1).await;
        succeed(&home, "ls n1/member/log/*.seg").lines().count() > 1
    })
    .await;

    cluster.kill_node(0);
    succeed(&home, "cp -r copy/member n1");
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "before");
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
async fn the_only_voter_does_not_start_from_a_live_copy_if_it_has_a_learner() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    let url = "http://127.0.0.1:1";
    cluster.connection(0).add_member(url, true, STEP_TIMEOUT).await.expect("add a learner");
    copy_during_write(&mut cluster).await;
    roll_back(&mut cluster, 0, "copy");
    assert_exits(&mut cluster, 0, 1, &["were synced", "balsa export"]);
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
    damage_log(&home, "to be damaged");

    assert_start_points_to_export(&mut cluster, "is corrupt");
    let [export, restore] = commands(&cluster, "Rescue a damaged member", 0);
    let exported = succeed(&home, &export);
    assert!(exported.contains(WARNING) && exported.contains("is corrupt"), "{exported}");
    assert!(!exported.contains("remove this member"), "{exported}");

    succeed(&home, &restore);
    cluster.start_node(0).await;
    assert_eq!(get(&mut cluster, 0).await, "intact");

    // With nothing left of the log, there is still the snapshot that the restore has written.
    put(&mut cluster, 0, "only in the log").await;
    cluster.kill_node(0);
    let exported = succeed(&home, "rm n1/member/log/*.seg; balsa export db --data-dir n1");
    assert!(exported.contains("no segments") && exported.contains("keys: 1,"), "{exported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_that_the_rest_of_the_directory_makes_up_for_loses_nothing() {
    let cluster = member_with_snapshots(&[]).await;
    let home = cluster.directory();

    damage_log(home, "key 0");
    assert_exports_everything(home, "");
    let exported = export_after(home, "").expect("export");
    assert!(exported.contains("is damaged:") && exported.contains("is corrupt"), "{exported}");
    let exported = succeed(home, "balsa export db --data-dir intact");
    assert_eq!(exported.lines().count(), 2, "{exported}");
    succeed(home, "rm -r n1; cp -r intact n1");

    // The first kind of damage shows only while the snapshot is installed.
    let largest = "$(ls -S snapshots/own-*/* | grep -v 'OPTIONS\\|MANIFEST' | head -n 1)";
    let flip = format!("printf damage | dd of={largest} bs=1 seek=100 conv=notrunc");
    assert_exports_everything(home, &format!("rm -rf state; {flip}"));
    assert_exports_everything(home, &format!("rm -rf state {largest}"));
    assert_exports_everything(home, "rm -rf state snapshots/own-*/balsa-manifest");
    assert_exports_everything(home, "echo damage >record");
    let exported = export_after(home, "echo damage >record").expect("export");
    assert!(exported.contains("record is corrupt"), "{exported}");
    assert_exports_everything(home, "printf '\\377' >record");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_raced_with_a_snapshot_is_exported() {
    let mut cluster = member_with_snapshots(&["--catch-up-log-bytes=1"]).await;
    let home = cluster.directory().to_owned();

    // The log has purged entries that the copied snapshot lacks.
    let older = "rm -rf state snapshots; cp -r ../../earlier/member/snapshots .";
    assert_exports_everything(&home, older);
    assert_exports_everything(&home, "rm -rf state snapshots");

    // Without a log, a snapshot is left. A lost `--wal-dir` leaves a dangling link.
    for script in ["rm -rf state log", "rm -rf state log; ln -s ../../lost-disk log"] {
        let exported = export_after(&home, script).expect("export");
        assert!(
            exported.contains(WARNING) && exported.contains("the log is missing"),
            "{exported}"
        );
    }
    let error = export_after(&home, "rm -rf state log/*.seg snapshots").expect_err("export");
    assert!(error.contains("nothing can be rescued"), "{error}");

    succeed(&home, &format!("cd n1/member; {older}"));
    assert_start_points_to_export(&mut cluster, "the snapshot of the entries");
    succeed(&home, "rm n1/member/snapshots/own-*/balsa-manifest");
    assert_start_points_to_export(&mut cluster, "it is missing");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RocksDB; run by `.ci/run`"]
async fn the_state_is_exported_if_it_is_ahead_of_the_log_or_the_only_starting_point() {
    let cluster = member_with_snapshots(&[]).await;
    let home = cluster.directory();

    let older =
        "rm -r log snapshots; cp -r ../../earlier/member/log ../../earlier/member/snapshots .";
    let exported = export_after(home, older).expect("export");
    assert!(exported.contains(WARNING) && exported.contains(SHORT_LOG), "{exported}");
    succeed(home, "cmp db intact.db");

    damage_log(home, "key 0");
    assert_exports_everything(home, "rm -r snapshots");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_another_cluster_are_not_exported() {
    let cluster = member_with_snapshots(&[]).await;
    let home = cluster.directory();
    let other = member_with_snapshots(&[]).await;
    let theirs = other.directory().join("n1/member");
    let theirs = theirs.display();

    for script in [
        format!("cp -r {theirs}/. ."),
        format!("cp {theirs}/log/*.seg log"),
        format!("rm -r snapshots; cp -r {theirs}/snapshots ."),
    ] {
        let error = export_after(home, &script).expect_err(&script);
        assert!(error.contains("mixes the files of two members"), "{script}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RocksDB; run by `.ci/run`"]
async fn the_state_of_another_cluster_is_not_exported() {
    let cluster = member_with_snapshots(&[]).await;
    let home = cluster.directory();
    let other = member_with_snapshots(&[]).await;
    let theirs = other.directory().join("n1/member/state");

    let state = format!("rm -r state; cp -r {} .", theirs.display());
    let exported = export_after(home, &state).expect("export");
    assert!(exported.contains("belongs to another member"), "{exported}");
    assert_exports_everything(home, &state);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_a_damaged_record_points_to_export() {
    let mut cluster = Cluster::start(1, &[NO_BALLAST]).await;
    cluster.kill_node(0);
    succeed(cluster.directory(), "echo damage >>n1/member/record");
    assert_start_points_to_export(&mut cluster, "record is corrupt");
    succeed(cluster.directory(), "printf '\\377' >>n1/member/record");
    assert_start_points_to_export(&mut cluster, "member/record");
}

/// A stopped sole member that has taken snapshots and purged its log. Its directory is copied to
/// `intact` and exported to `intact.db`, and was copied to `earlier` halfway through the writes.
///
/// The purged entries are still in the log's files, as they are until their segment is deleted.
async fn member_with_snapshots(flags: &[&str]) -> Cluster {
    let flags = [&[NO_BALLAST, "--snapshot-count=15"], flags].concat();
    let mut cluster = Cluster::start(1, &flags).await;
    let home = cluster.directory().to_owned();

    put_keys(&cluster, 0..40).await;
    until("a snapshot", async || run(&home, "ls n1/member/snapshots/own-*")).await;
    until("the end of the first segment", async || {
        cluster.write_large_values(0, 1).await;
        succeed(&home, "ls n1/member/log/*.seg").lines().count() > 1
    })
    .await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    succeed(&home, "cp -r n1 earlier");

    cluster.start_node(0).await;
    put_keys(&cluster, 40..80).await;
    cluster.write_past_snapshots(&[0]).await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    succeed(&home, &format!("cp earlier/{FIRST_SEGMENT} n1/member/log; cp -r n1 intact"));
    succeed(&home, "balsa export intact.db --data-dir intact");
    cluster
}

/// Exports a copy of the first node's directory, after `script` has run in its `member`.
fn export_after(home: &Path, script: &str) -> Result<String, String> {
    succeed(home, &format!("rm -rf copy db; cp -r n1 copy; cd copy/member; {script}"));
    let before = fingerprint(&home.join("copy"));
    let exported = run(home, "balsa export db --data-dir copy");
    assert_eq!(fingerprint(&home.join("copy")), before, "{script}");
    exported
}

#[track_caller]
fn assert_exports_everything(home: &Path, script: &str) {
    let exported = export_after(home, script).expect(script);
    assert!(!exported.contains(WARNING), "{script}: {exported}");
    succeed(home, "cmp db intact.db");
}

/// The last line of the failed start has the reason and the remedy.
fn assert_start_points_to_export(cluster: &mut Cluster, reason: &str) {
    assert_exits(cluster, 0, 1, &[]);
    let log = cluster.log(0);
    let last = log.lines().last().expect("the node logs an error");
    let guide = "lost-quorum.md#rescue-a-damaged-member";
    for words in [reason, "--force-new-cluster", "balsa export", guide] {
        assert!(last.contains(words), "{words:?} is not in {last}");
    }
}

/// Damages the first frame that has this text, in the first node's first segment.
fn damage_log(home: &Path, text: &str) {
    let segment = home.join(succeed(home, &format!("ls n1/{FIRST_SEGMENT}")).trim());
    let bytes = fs::read(&segment).expect("read the segment");
    let offset = bytes.windows(text.len()).position(|window| window == text.as_bytes());
    let offset = offset.expect("the log has the text") as u64;
    let segment = File::options().write(true).open(segment).expect("open the segment");
    segment.write_all_at(b"x", offset).expect("damage the segment");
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
