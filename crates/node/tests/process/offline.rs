//! Tests of `balsa inspect` and `balsa export`, and of docs/operations/lost-quorum.md.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_raft_core::{Entry, EntryKind, HardState, Index, SnapshotMeta, Term};
use balsa_raft_runtime::directory::{DataDir, Owner};
use balsa_raft_runtime::offline::StoppedMember;
use balsa_raft_storage::LogWrite;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT};
use serde_json::{Value, json};

use super::identity::download_backup;

const GUIDE: &str = include_str!("../../../../docs/operations/lost-quorum.md");

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_member_is_read_without_a_change() {
    let mut cluster = Cluster::start(1, &["--snapshot-count=30", "--disk-reserve-bytes=0"]).await;
    let home = cluster.directory().to_owned();
    // A backup records its index, so the member's own entries must come first: that of its term,
    // its name and its storage id.
    let idle = cluster.until("the member's own entries", STEP_TIMEOUT, async |cluster| {
        Ok((cluster.status(0).await?.raft_applied_index >= 3).then_some(()))
    });
    idle.await.expect("the member becomes idle");

    // A snapshot, and later writes that only the log has.
    put_keys(&cluster, 0..35).await;
    let has_snapshot = async |_: &_| Ok(run(&home, "ls n1/member/snapshots/own-*").ok());
    cluster.until("a snapshot", STEP_TIMEOUT, has_snapshot).await.expect("a snapshot is taken");
    let earlier = save_backup(&cluster, "earlier.db").await;
    put_keys(&cluster, 30..40).await;
    let last = save_backup(&cluster, "last.db").await;

    let id = format!("{:x}", cluster.id(0).await);
    let cluster_id = format!("{:x}", cluster.cluster_id(0).await);
    let term = cluster.term().await;
    for command in ["inspect", "export db"] {
        assert_fails(&home, &format!("balsa {command} --data-dir n1"), "stop that process first");
        assert_fails(&home, &format!("balsa {command} --data-dir missing"), "it has no log");
    }

    // A start would repair all of this.
    cluster.kill_node(0);
    let segment = home.join(succeed(&home, "ls n1/member/log/*.seg").trim());
    let segment = File::options().write(true).open(segment).expect("open the segment");
    segment.write_all_at(&[0xa5; 100], 512 * 1024).expect("tear the tail");
    succeed(&home, "cd n1/member/snapshots; cp -r own-* own-00000000000000ff; mkdir new-1");
    let before = fingerprint(&home.join("n1"));

    let shown = succeed(&home, "balsa inspect --data-dir n1 --write-out json");
    let shown: Value = serde_json::from_str(&shown).expect("parse the output");
    assert_eq!([&shown["cluster_id"], &shown["member_id"]], [&cluster_id, &id]);
    let has_rocksdb = succeed(&home, "balsa --version").contains("Build: full");
    let application = if has_rocksdb { "balsa-kv" } else { "balsa-kv-without-rocksdb" };
    assert_eq!([&shown["application"], &shown["epoch"]], [application, "0"]);
    assert_eq!([&shown["term"], &shown["last_term"], &shown["last_index"]], [term, term, last]);
    assert!((Some(earlier)..=Some(last)).contains(&shown["commit_index"].as_u64()), "{shown}");
    let urls = [cluster.peer_url(0)];
    let member = json!({ "id": id, "name": "n1", "is_learner": false, "peer_urls": urls });
    assert_eq!(shown["members"], json!([member]));

    let export = "balsa export db --data-dir n1";
    succeed(&home, &format!("{export}; cmp db last.db"));
    succeed(&home, &format!("{export} --to-index {earlier}; cmp db earlier.db"));
    let range = format!("from index {} to {last}", shown["snapshot_index"]);
    assert_fails(&home, &format!("{export} --to-index {}", last + 1), &range);
    // The log still has the entries before the snapshot.
    let first = succeed(&home, "balsa export first.db --data-dir n1 --to-index 1");
    assert!(first.contains("keys: 0,") && !first.contains("Warning"), "{first}");
    assert_fails(&home, "balsa export n1/member/db --data-dir n1", "among the member's files");
    assert_fails(&home, &format!("mkdir db.part; {export}"), "db.part exists");
    succeed(&home, "rmdir db.part; cmp db earlier.db; test ! -e missing");
    assert_eq!(fs::metadata(home.join("db")).expect("find the backup").mode() & 0o777, 0o600);
    assert_eq!(fingerprint(&home.join("n1")), before);

    // A power loss can take the recorded commit index, but no acknowledged write.
    succeed(&home, &format!("rm n1/member/log/progress; {export}; cmp db last.db"));
    cluster.start_all().await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
    let log = cluster.log(0);
    let opened = log.lines().rfind(|line| line.contains("cut_off_bytes")).expect("the node opens");
    assert!(!opened.contains("\"cut_off_bytes\":0"), "the tail was not torn: {opened}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_application_is_not_exported_as_an_empty_store() {
    let home = tempfile::tempdir().expect("create a directory");
    let mut settings = balsa_node::replica::Settings::new(home.path().join("n1"));
    settings.application = balsa_raft_net::Application::new("counter");
    drop(settings.open().await.expect("create the log"));
    assert_fails(home.path(), "balsa export db --data-dir n1", "the application \"counter\"");

    for damage in ["echo damage >>n1/member/record", "rm n1/member/record"] {
        let script = format!("{damage}; balsa export db --data-dir n1");
        assert_fails(home.path(), &script, "may belong to another application");
        assert!(!home.path().join("db").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_finds_the_survivor_that_has_all_writes() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let leader = cluster.wait_leader().await;
    let followers = cluster.others(leader);
    cluster.kill_node(followers[1]);
    let load = Load::start("survivor", &cluster.endpoints()[leader..=leader], 4);
    load.wait_for_writes(20).await;
    let record = load.stop().await;
    cluster.kill().expect("kill all members");

    let survivor = choose_survivor(&cluster, &followers);
    assert_eq!(survivor, followers[0]);
    let [export] = commands(&cluster, "Force a new cluster", survivor);
    succeed(cluster.directory(), &export);
    cluster.process(survivor).spec_mut().args.push("--force-new-cluster".into());
    cluster.start_node(survivor).await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_recovers_a_cluster_that_an_entry_keeps_from_starting() {
    const SECTION: &str = "An entry that no member can apply";
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let home = cluster.directory().to_owned();
    let load = Load::start("before", &cluster.endpoints(), 4);
    load.wait_for_writes(20).await;
    let mut record = load.stop().await;
    cluster.verify(&record).await;
    cluster.kill().expect("kill all members");

    let index = commit_unknown_command(&cluster);
    let before = index.prev();
    cluster.spawn().expect("start the members");
    for node in 0..3 {
        assert!(!cluster.process(node).wait(STEP_TIMEOUT).expect("the member exits").success());
        let log = cluster.log(node);
        let error = log.lines().last().expect("the member logs an error");
        let anchor = SECTION.to_lowercase().replace(' ', "-");
        let page = "https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md";
        let remedy = format!("up to index {before} ({page}#{anchor})");
        assert!(
            error.contains(&format!("log entry {index}@")) && error.contains(&remedy),
            "{error}"
        );
    }
    let flag = format!("--to-index {before}");
    assert_fails(&home, "balsa export backup.db --data-dir n1", &flag);
    assert!(!home.join("backup.db").exists());

    let [export, _] = commands(&cluster, SECTION, 0);
    succeed(&home, &export.replace("--to-index 5206", &flag));
    for node in 0..3 {
        let [_, restore] = commands(&cluster, SECTION, node);
        succeed(&home, &restore);
    }
    cluster.start_all().await;
    let load = Load::start("after", &cluster.endpoints(), 4);
    load.wait_for_writes(20).await;
    record.join(load.stop().await);
    cluster.verify(&record).await;
}

/// Writes a committed command of an unknown format into all stopped members' logs, and returns its
/// index.
fn commit_unknown_command(cluster: &Cluster) -> Index {
    let data_dirs = ["n1", "n2", "n3"].map(|name| cluster.directory().join(name));
    let mut logs = data_dirs.map(|data_dir| {
        let member = StoppedMember::open(&data_dir).expect("read the directory");
        let id = member.id();
        let owner =
            Owner { node: id.node, cluster: id.cluster, bootstrap: SnapshotMeta::default() };
        drop(member);
        DataDir::from(&data_dir).open_log(None, &owner, 1).expect("open the log").0
    });
    let shortest = logs.iter().map(|log| log.recovered().log.last().index).min();
    let index = shortest.expect("there are three logs").next();
    let term = Term(1000);
    let payload = "from the future".into();
    let entry =
        Entry { term, index, kind: EntryKind::COMMAND, format: 200, payload, request: None };

    let writes =
        [LogWrite::HardState(HardState { term, vote: None }), LogWrite::Append(vec![entry])];
    for log in &mut logs {
        log.note_committed(index).and_then(|()| log.write(&writes)).expect("write the entry");
    }
    index
}

/// Follows the guide's section of this name.
fn choose_survivor(cluster: &Cluster, nodes: &[usize]) -> usize {
    let last_entry = |node: &usize| {
        let [inspect] = commands(cluster, "Choose the survivor", *node);
        let shown = succeed(cluster.directory(), &inspect);
        ["last_term", "last_index"].map(|name| {
            let value = shown.lines().find_map(|line| line.strip_prefix(name));
            value.expect("the field is shown").trim().parse::<u64>().expect("parse the field")
        })
    };
    nodes.iter().copied().max_by_key(last_entry).expect("there is a survivor")
}

/// All scripts in a section of the guide, with a member's name, directory and peers.
pub(crate) fn commands<const N: usize>(
    cluster: &Cluster,
    heading: &str,
    node: usize,
) -> [String; N] {
    let section = GUIDE.split("\n## ").find(|section| section.starts_with(heading));
    let name = format!("n{}", node + 1);
    let mut text = section
        .expect("the guide has the section")
        .replace("/var/lib/balsa/data", &name)
        .replace("--name n1", &format!("--name {name}"));
    for peer in 0..cluster.size() {
        text = text.replace(&format!("http://10.0.0.{}:2380", peer + 1), &cluster.peer_url(peer));
    }
    let scripts = text.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    scripts.map(str::to_owned).collect::<Vec<_>>().try_into().expect("the test runs every script")
}

pub(crate) async fn put_keys(cluster: &Cluster, numbers: std::ops::Range<u32>) {
    let mut connection = cluster.connection(0);
    for number in numbers {
        let key = format!("key {number}").into();
        let put = PutRequest { key, value: "value".into(), ..PutRequest::default() };
        connection.put(put, STEP_TIMEOUT).await.expect("put");
    }
}

/// Takes a backup of the idle first member, and returns its last index.
async fn save_backup(cluster: &Cluster, file: &str) -> u64 {
    let backup = download_backup(cluster).await;
    fs::write(cluster.directory().join(file), backup).expect("save the backup");
    cluster.status(0).await.expect("get the status").raft_index
}

/// Describes a file or a directory tree. Any change, even a new hard link, updates a `ctime`.
pub(crate) fn fingerprint(path: &Path) -> Vec<String> {
    let file = fs::symlink_metadata(path).expect("read the metadata");
    let mut lines = vec![format!("{path:?} {} {}.{}", file.len(), file.ctime(), file.ctime_nsec())];
    if file.is_dir() {
        for entry in fs::read_dir(path).expect("list the directory") {
            lines.extend(fingerprint(&entry.expect("read the entry").path()));
        }
    }
    lines.sort();
    lines
}

#[track_caller]
fn assert_fails(directory: &Path, script: &str, why: &str) {
    let error = run(directory, script).expect_err(script);
    assert!(error.contains(why), "{script}: {error}");
}

#[track_caller]
pub(crate) fn succeed(directory: &Path, script: &str) -> String {
    run(directory, script).expect(script)
}

/// Runs a script with `balsa` on its `PATH`, and returns what it printed.
pub(crate) fn run(directory: &Path, script: &str) -> Result<String, String> {
    let programs = fs::canonicalize(balsa()).expect("find balsa").with_file_name("");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").expect("read PATH"));
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .env("PATH", path)
        .output()
        .expect("run a command");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}
