//! Backups, and restoring them into new clusters.

use std::fs;
use std::path::{Path, PathBuf};

use balsa_raft::testing::TestCluster;
use balsa_raft::{BackupError, Builder, DataDir, ReplicatedNode, StartError};
use balsa_raft_net::local::LocalNetwork;
use balsa_raft_storage::testing::{Outage, SimFiles};
use balsa_testkit::election::LONG_TIMEOUT;
use balsa_testkit::wait::until;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

use crate::support::file_counter::FileCounter;
use crate::support::hosts::{
    Counter, NAMES, assert_other_state_is_found, host, members, single, total, url,
};
use crate::support::machines::machine;
use crate::support::{in_time, stable_cluster};
use crate::upgrades::{First, FirstCommand, Second, SecondCommand};

machine!(Text { all: String }, |state, text: String| -> () { state.all += &text });

/// A backup of a counter, to which a write with the key `first` has added `amount`.
async fn backup_of(amount: u64) -> (TempDir, PathBuf) {
    let node = single::<Counter>().start().await.expect("start");
    node.write_with_key("first", amount).await.expect("write");

    let directory = TempDir::new().expect("create temp dir");
    let path = directory.path().join("backup");
    node.backup_to_file(&path).await.expect("back up");
    (directory, path)
}

async fn assert_is_restored(node: &ReplicatedNode<Counter>) {
    assert_eq!(node.write_with_key("first", 5).await.expect("write"), 5, "the key is known");
    assert_eq!(total(node).await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_is_behind_backs_up_all_acknowledged_writes() {
    let cluster = stable_cluster::<Counter>(|builder| builder).await;
    cluster.check_replicas(|counter| counter.0).await.expect("equal replicas");
    cluster.cut(0, 2);
    cluster.node(0).write_with_key("first", 5).await.expect("write");

    let mut bytes = Vec::new();
    let (backup, ()) = tokio::join!(biased; cluster.node(2).backup(&mut bytes), async {
        cluster.heal();
    });
    backup.expect("back up");

    let file = tempfile::NamedTempFile::new().expect("create a file");
    fs::write(&file, bytes).expect("write the file");
    assert_is_restored(&single().restore_from(file.path()).start().await.expect("restore")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_backup_blocks_neither_writes_nor_a_stop() {
    let directory = DataDir::in_memory();
    let start = || single::<Text>().data_dir(directory.clone()).start();
    let node = start().await.expect("start");
    node.write("before".repeat(1000)).await.expect("write");

    let (out, mut destination) = tokio::io::duplex(64);
    let stall = async {
        destination.read_u8().await.expect("the backup begins");
        node.write("after".to_owned()).await.expect("write");
        node.take_snapshot().await.expect("take a snapshot");
        node.stop().await.expect("stop");
    };
    let (backup, ()) = in_time("the stop", async { tokio::join!(node.backup(out), stall) }).await;
    assert!(matches!(backup, Err(BackupError::Node(_))), "{backup:?}");
    start().await.expect("the directory is released");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_with_files_is_restored_with_later_terms() {
    let directory = TempDir::new().expect("create temp dir");
    let path = directory.path().join("backup");
    let mut cluster = TestCluster::start_with(1, FileCounter::open, |builder| builder).await;
    for _ in 0..3 {
        cluster.crash(0).await;
        cluster.restart(0).await;
        cluster.node(0).write(2).await.expect("write");
    }
    let term = |node: &ReplicatedNode<_>| node.status().last.term;
    let old_term = term(cluster.node(0));
    // The second backup replaces the first, although the state is the same.
    for _ in 0..2 {
        cluster.node(0).backup_to_file(&path).await.expect("back up");
    }

    let restore = move |builder: Builder<_>| builder.restore_from(&path);
    let mut restored = TestCluster::start_with(3, FileCounter::open, restore).await;
    restored.join().await;
    restored.crash(0).await;
    restored.restart(0).await;
    assert_eq!(restored.check_replicas(FileCounter::total).await, Ok(6));
    assert_eq!(restored.node(0).members().len(), 4);
    assert!(term(restored.node(0)) > old_term, "a term may be a fencing token");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_several_blocks_is_restored() {
    let directory = TempDir::new().expect("create temp dir");
    let path = directory.path().join("backup");
    let text = "0123456".repeat(400_000);
    let initial = Text { all: text.clone() };
    let node = single().start_with(|_| Ok(initial)).await.expect("start");
    node.backup_to_file(&path).await.expect("back up");

    let restored = single::<Text>().restore_from(&path).start().await.expect("restore");
    assert!(restored.read(|restored| restored.all == text).await.expect("read"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_restore_of_a_single_node_has_a_new_identity() {
    let (_directory, path) = backup_of(5).await;
    let original = single::<Counter>().start().await.expect("start");
    let first = single::<Counter>().restore_from(&path).start().await.expect("restore");
    let second = single::<Counter>().restore_from(&path).start().await.expect("restore");

    let [original, first, second] = [original, first, second].map(|node| node.replica().lineage);
    assert!(original != first && first != second && second != original);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_with_the_same_settings_restore_one_cluster() {
    let (_directory, path) = backup_of(5).await;
    let network = LocalNetwork::default();
    let start = |name| {
        host(&network, name)
            .join(NAMES.map(url))
            .cluster(|cluster| cluster.bootstrap_member = Some("a".into()))
            .restore_from(&path)
            .start()
    };

    let started = tokio::try_join!(start("a"), start("b"), start("c"));
    let nodes = <[_; 3]>::from(started.expect("start"));
    for node in &nodes {
        assert_is_restored(node).await;
        assert_eq!(node.members().len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_could_split_the_cluster_is_rejected() {
    let (_directory, path) = backup_of(5).await;
    let (_other_directory, other_path) = backup_of(6).await;
    let network = LocalNetwork::default();
    let node = |name| host::<Counter>(&network, name);

    let alone = node("a").restore_from(&path).start().await.err();
    assert!(matches!(alone, Some(StartError::Config(_))), "{alone:?}");

    let member = |name| node(name).initial_members(members(&NAMES));
    let first = member("a").raft(|raft| raft.election_timeout = LONG_TIMEOUT);
    let _first = first.restore_from(&path).start().await.expect("restore");
    assert_other_state_is_found(member("b").restore_from(&other_path).start().await).await;
    assert_other_state_is_found(member("c").start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_starts_ignore_the_backup_even_if_it_is_gone() {
    let (_directory, path) = backup_of(5).await;
    let data_dir = DataDir::in_memory();
    let start = || single::<Counter>().data_dir(data_dir.clone()).restore_from(&path).start();

    for expected in [6, 7, 8] {
        let node = start().await.expect("start");
        assert_eq!(node.write(1).await.expect("write"), expected);
        node.stop().await.expect("stop");
        if expected == 7 {
            fs::remove_file(&path).expect("delete the backup");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_backup_is_rejected_before_anything_is_written() {
    let (directory, path) = backup_of(5).await;
    let data_dir = directory.path().join("data");
    let assert_rejected = async |application: &str, path: &Path, why: &str| {
        let builder = single::<Counter>().application(application).data_dir(&data_dir);
        let error = builder.restore_from(path).start().await.expect_err(why);
        assert!(matches!(error, StartError::Backup { .. }), "{error}");
        assert!(error.to_string().contains(why), "{error}");
        assert!(!data_dir.exists());
    };
    let application = env!("CARGO_CRATE_NAME");
    assert_rejected("other", &path, "backup of the application").await;
    assert_rejected(application, &directory.path().join("missing"), "missing").await;

    let bytes = fs::read(&path).expect("read the backup");
    let flipped = |at: usize| [&bytes[..at], &[bytes[at] ^ 1], &bytes[at + 1..]].concat();
    for (changed, why) in [
        (b"SQLite format 3\0".to_vec(), "not a backup"),
        (Vec::new(), "incomplete"),
        (bytes[..bytes.len() / 2].to_vec(), "incomplete"),
        (bytes[..bytes.len() - 1].to_vec(), "incomplete"),
        ([&bytes[..], &[0]].concat(), "damaged"),
        // The name of the application, the state, and the checksum.
        (flipped(13), "damaged"),
        (flipped(bytes.len() - 18), "damaged"),
        (flipped(bytes.len() - 1), "damaged"),
    ] {
        fs::write(&path, changed).expect("write the backup");
        assert_rejected(application, &path, why).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_carries_the_version_of_its_data() {
    let directory = TempDir::new().expect("create temp dir");
    let path = directory.path().join("backup");
    let old = single::<First>().start().await.expect("start");
    old.write(FirstCommand::Deposit(70)).await.expect("write");
    old.backup_to_file(&path).await.expect("back up");

    let new =
        single::<Second>().restore_from(&path).start().await.expect("restore an older backup");
    assert_eq!(new.write(SecondCommand::Refund(5)).await, Ok(75));
    new.backup_to_file(&path).await.expect("back up");

    let data_dir = directory.path().join("data");
    let started = single::<First>().data_dir(&data_dir).restore_from(&path).start().await;
    let error = started.expect_err("the program is too old");
    assert!(error.to_string().contains("the data has version 2"), "{error}");
    assert!(!data_dir.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_restore_is_not_taken_for_an_empty_directory() {
    let (_directory, path) = backup_of(5).await;
    let data_dir = DataDir::in_memory();
    let node = || single::<Counter>().data_dir(data_dir.clone());
    let failed = node().restore_from(&path).start_with(|_| Err("no".into())).await.err();
    assert!(matches!(failed, Some(StartError::StateMachine(_))), "{failed:?}");

    // A start that cannot repeat the restore must not give it up either.
    node().restore_from("missing").start().await.expect_err("there is no such backup");
    node()
        .restore_from(&path)
        .cluster(|cluster| cluster.force_new_cluster = true)
        .start()
        .await
        .expect_err("nothing can be forced");

    let error = node().start().await.expect_err("the start fails");
    assert!(error.to_string().contains("a restore into it has not finished"), "{error}");
    assert_is_restored(&node().restore_from(&path).start().await.expect("restore")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_again_only_with_an_approval_or_a_new_token() {
    let (directory, path) = backup_of(5).await;
    let volume = |name| DataDir::from(directory.path().join(name));
    let node = |name| single::<Counter>().data_dir(volume(name)).restore_from(&path);
    assert_is_restored(&node("first").start().await.expect("restore")).await;

    let starting = tokio::spawn(node("second").start());
    let is_waiting = async || volume("second").pending_restore().expect("read the directory");
    let pending = until("the wait for an approval", is_waiting).await;
    assert!(pending.file == path && !starting.is_finished(), "{pending:?}");
    volume("second").approve_restore().expect("approve");
    assert_is_restored(&in_time("the start", starting).await.expect("no panic").expect("restore"))
        .await;

    volume("third").approve_restore().expect("approve before the start");
    assert_is_restored(&in_time("the start", node("third").start()).await.expect("restore")).await;

    let renamed = node("fourth").cluster(|cluster| cluster.token = "new".to_owned());
    assert_is_restored(&in_time("the start", renamed.start()).await.expect("restore")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_may_lose_power() {
    restore_through_power_failures(5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 10 seconds; run by `make test-long`"]
async fn a_restore_may_lose_power_at_any_point() {
    restore_through_power_failures(1).await;
}

/// Cuts the power at every `step`th operation of the disk.
async fn restore_through_power_failures(step: usize) {
    let (directory, original) = backup_of(5).await;
    for operation in (1..).step_by(step) {
        // Each copy has its own marker. The marker of the interrupted restore must not hold it up.
        let path = directory.path().join(operation.to_string());
        fs::copy(&original, &path).expect("copy the backup");
        let start =
            |files| single::<Counter>().data_dir(DataDir::new(files)).restore_from(&path).start();

        println!("the power fails at operation {operation}");
        let files = SimFiles::new(operation);
        files.crash_at(Some(operation));
        let has_started = start(files.clone()).await.is_ok();

        let node = start(files.restart(Outage::PowerLoss)).await.expect("restore again");
        assert_is_restored(&node).await;
        if has_started {
            break;
        }
    }
}
