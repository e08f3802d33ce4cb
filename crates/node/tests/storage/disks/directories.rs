//! Tests of startup with a damaged, foreign or read-only data directory.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use balsa_raft_storage::segments::SECTOR;
use balsa_testkit::binaries::balsa;
use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, Load, Process, Record, STEP_TIMEOUT, Spec, namespaces};

use crate::clusters;

/// The advice in the error for a damaged directory.
const SOLUTION: &str =
    "remove this member from the cluster and add it again with an empty directory";
/// A common disk block size. A block holds several records.
const BLOCK: usize = 8 * SECTOR as usize;

/// The advice in the error for another node's directory.
const OWN_DIR: &str = "give this node its own data directory";

/// A single node that was killed after some writes. Returns its cluster, its data directory and
/// the writes.
async fn killed_after(writes: usize) -> (Cluster, PathBuf, Record) {
    kill_after(clusters::start_stable(1, &[]).await, writes).await
}

/// The same for any running cluster. The directory is that of its first node.
async fn kill_after(mut cluster: Cluster, writes: usize) -> (Cluster, PathBuf, Record) {
    let load = Load::start("directory", &cluster.endpoints(), 4);
    load.wait_for_writes(writes).await;
    cluster.kill().expect("kill node");
    let record = load.stop().await;
    let directory = cluster.directory().join("n1");
    (cluster, directory, record)
}

/// Starts the node. It must exit with an error that contains these words.
#[track_caller]
fn assert_rejects(process: &mut Process, words: &[&str]) {
    process.start().expect("start process");
    let status = process.wait(STEP_TIMEOUT).expect("node exits");
    let log = process.log_end();
    let last = log.lines().last().unwrap_or_default();
    assert_eq!(status.code(), Some(1), "{log}");
    for word in ["the node failed to start"].iter().chain(words) {
        assert!(last.contains(word), "{word:?} is not in {last}");
    }
}

/// The log's only segment, and the length of its written part.
fn log_file(directory: &Path) -> (PathBuf, usize) {
    let files = fs::read_dir(directory.join("member/log")).expect("list log directory");
    let files = files.map(|file| file.expect("read directory entry").path());
    let mut files: Vec<_> = files.filter(|path| path.metadata().unwrap().len() > 1 << 20).collect();
    let file = files.pop().expect("log has a segment");
    assert!(files.is_empty(), "unexpected extra segments: {files:?}");
    let bytes = fs::read(&file).expect("read file");
    let written = bytes.iter().rposition(|byte| *byte != 0).expect("segment is not empty") + 1;
    (file, written)
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    let file = fs::OpenOptions::new().write(true).open(path).expect("open file");
    file.write_all_at(bytes, offset as u64).expect("write file");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_record_in_the_middle_of_the_log_is_rejected() {
    let (mut cluster, directory, _) = killed_after(200).await;
    let (file, written) = log_file(&directory);
    // The zeros between records are padding; damage there would not matter.
    let bytes = fs::read(&file).expect("read file");
    let middle = (written / 2..).find(|at| bytes[*at] != 0).expect("a record follows");
    overwrite(&file, middle, &[!bytes[middle]]);
    let name = file.display().to_string();
    assert_rejects(cluster.process(0), &[&name, "is corrupt", SOLUTION]);
    assert_rejects(cluster.process(0), &["is corrupt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_torn_last_record_of_the_log_is_cut_off() {
    let (mut cluster, directory, record) = killed_after(200).await;
    let (file, written) = log_file(&directory);
    overwrite(&file, written.next_multiple_of(SECTOR as usize), &[0xa5; 100]);
    let starts = cluster.log(0).matches("node opened").count();
    cluster.start_all().await;
    cluster.wait_for_log_lines(0, &["node opened"], starts + 1).await;
    let log = cluster.log(0);
    let opened =
        log.lines().rfind(|line| line.contains("node opened")).expect("log reports the open");
    assert!(!opened.contains("\"cut_off_bytes\":0"), "nothing was cut off: {opened}");
    assert!(cluster.differences(&record).await.is_empty(), "acknowledged writes were lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_without_its_last_records_is_rejected() {
    // A sole member would take this for a copy of itself, and start.
    let cluster = clusters::start(2, &[]).await;
    let (mut cluster, directory, _) = kill_after(cluster, 200).await;
    let (file, written) = log_file(&directory);
    // The last record may not have been synced, but the ones before it were.
    overwrite(&file, written.next_multiple_of(SECTOR as usize) - BLOCK, &[0; BLOCK]);
    let name = file.display().to_string();
    assert_rejects(cluster.process(0), &[&name, "is corrupt", SOLUTION]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_state_is_rejected() {
    let (mut cluster, directory, _) = killed_after(200).await;
    // A clean shutdown flushes the state to disk.
    cluster.start_all().await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop node");
    let mut tables = Vec::new();
    for database in fs::read_dir(directory.join("member/state")).expect("list directory") {
        let path = database.expect("read directory entry").path();
        if path.is_dir() {
            let files = fs::read_dir(path).expect("list database directory");
            tables.extend(files.map(|file| file.expect("read directory entry").path()));
        }
    }
    tables.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
    assert!(!tables.is_empty(), "the state has no table files");
    for table in &tables {
        let middle = fs::metadata(table).expect("stat table file").len() as usize / 2;
        overwrite(table, middle.saturating_sub(64), &[0xa5; 128]);
    }
    let state = directory.join("member/state").display().to_string();
    assert_rejects(cluster.process(0), &[&state, "is corrupt", SOLUTION]);
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_of_other_nodes_clusters_and_versions_are_rejected() {
    let mut cluster = clusters::start(3, &[]).await;
    cluster.kill().expect("kill all nodes");
    let state = |node: usize| cluster.directory().join(format!("n{node}/member/state"));
    let own = state(1);
    let other = state(2);
    let own_name = own.display().to_string();
    let moved = cluster.directory().join("aside");

    // Another node's directory.
    fs::rename(&own, &moved).expect("move data directory");
    copy(&other, &own);
    assert_rejects(cluster.process(0), &[&own_name, "it belongs to node", OWN_DIR]);
    fs::remove_dir_all(&own).expect("remove data directory");
    fs::rename(&moved, &own).expect("move data directory");

    // Another cluster's directory, and one with a newer format. Byte 28 of the file is part of the
    // cluster id, and byte 8 is part of the format version.
    let identity = own.join("identity");
    let whole = fs::read(&identity).expect("read identity file");
    for (at, why) in [(28, "it belongs to cluster"), (8, "format")] {
        let mut changed = whole.clone();
        changed[at] = changed[at].wrapping_add(1);
        let body = changed.len() - 4;
        let checksum = crc32c(&changed[..body]).to_le_bytes();
        changed[body..].copy_from_slice(&checksum);
        fs::write(&identity, changed).expect("write file");
        assert_rejects(cluster.process(0), &[&own_name, why]);
    }
    fs::write(&identity, &whole).expect("write file");

    // A directory in use by another process.
    cluster.start_all().await;
    let spec = cluster.process(1).spec().clone();
    let mut args = spec.args.clone();
    let at = args.iter().position(|arg| arg == "--data-dir").expect("find --data-dir");
    args[at + 1] = cluster.directory().join("n1").into_os_string();
    // The original node still has its ports.
    for kind in ["client", "peer"] {
        args.push(format!("--listen-{kind}-urls=http://{}", ports::address()).into());
    }
    let log = cluster.directory().join("second.log");
    let mut second = Process::new(Spec { name: "second".to_owned(), args, log, ..spec });
    assert_rejects(&mut second, &["another process uses it; stop that process first"]);
}

/// A node with a read-only directory must fail, and must not damage the directory.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_cannot_be_written_is_rejected() {
    let (mut cluster, directory, record) = killed_after(200).await;
    let spec = cluster.process(0).spec().clone();
    let script = format!(
        "mount --bind '{0}' '{0}' && mount -o remount,bind,ro '{0}' && exec \"$@\"",
        directory.display()
    );
    let mut args = namespaces::unshare_mounts(&script);
    args.push("sh".into());
    args.push(spec.program.clone().into_os_string());
    args.extend(spec.args.clone());
    let log = cluster.directory().join("reading.log");
    let mut read_only = Process::new(Spec {
        name: "reading".to_owned(),
        program: "unshare".into(),
        args,
        log,
        ..spec
    });
    let name = directory.display().to_string();
    assert_rejects(&mut read_only, &[&name, "Read-only file system"]);
    cluster.start_all().await;
    cluster.verify(&record).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_directory_can_be_inspected_and_exported() {
    let (cluster, ..) = killed_after(200).await;
    let script = r#"set -e
        "$0" export expected.db --data-dir n1
        mount --bind n1 n1
        mount -o remount,bind,ro n1
        "$0" inspect --data-dir n1
        "$0" export found.db --data-dir n1
        cmp expected.db found.db"#;

    let mut unshare = Command::new("unshare");
    unshare.args(namespaces::unshare_mounts(script)).arg(balsa());
    let output = unshare.current_dir(cluster.directory()).output().expect("run unshare");
    assert!(output.status.success(), "{output:?}");
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.expect("run cp").success(), "failed to copy {}", from.display());
}

/// A bitwise CRC-32C, the identity file's checksum.
fn crc32c(bytes: &[u8]) -> u32 {
    let fold = |crc: u32, byte: &u8| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 }
        })
    };
    !bytes.iter().fold(u32::MAX, fold)
}
