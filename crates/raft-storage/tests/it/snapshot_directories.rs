//! Tests of the snapshot store's directories, and of files that the state machine hard-links.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use balsa_raft_core::{Incarnation, LogId, NodeId, SnapshotMeta, TransferId};
use balsa_raft_storage::files::{Files, OsFiles};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::{Failure, Outage, SimFiles};
use balsa_raft_storage::{Chunk, SnapshotStore, StorageError};
use bytes::Bytes;

use crate::support::temp_dir;

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta { position: LogId::new(1, index), ..SnapshotMeta::default() }
}

fn make(store: &FileSnapshots, index: u64) {
    let mut sink = store.create().unwrap();
    sink.begin_file("state").unwrap();
    sink.write(&index.to_le_bytes()).unwrap();
    sink.finish(meta(index)).unwrap();
}

fn receive(store: &FileSnapshots, from: NodeId, counter: u64) -> TransferId {
    let id = TransferId { incarnation: Incarnation(1), counter };
    let mut sink = store.receive(from, id, meta(9)).unwrap();
    sink.write(&Chunk::new("state", 0, Bytes::from_static(b"x"), true, true)).unwrap();
    sink.finish().unwrap();
    id
}

fn open(files: &SimFiles) -> FileSnapshots {
    FileSnapshots::open(Arc::new(files.clone())).unwrap()
}

fn directories(files: &SimFiles) -> Vec<String> {
    let mut names = files.list("").unwrap();
    names.retain(|name| name != "lock");
    names
}

#[test]
fn only_the_newest_local_snapshot_is_kept() {
    let files = SimFiles::new(1);
    let store = open(&files);
    for index in 1..=5 {
        make(&store, index);
        assert_eq!(directories(&files).len(), 1);
    }
    drop(store.create().unwrap());
    let id = receive(&store, NodeId(2), 1);
    assert_eq!(directories(&files).len(), 2, "a snapshot was received");
    store.discard(NodeId(2), id).unwrap();
    assert_eq!(directories(&files).len(), 1, "it is removed");
}

#[test]
fn a_transfer_that_fails_at_its_end_leaves_nothing_behind() {
    for operation in 1.. {
        let files = SimFiles::new(1);
        let store = open(&files);
        let id = TransferId { incarnation: Incarnation(1), counter: 1 };
        let mut sink = store.receive(NodeId(2), id, meta(9)).unwrap();
        sink.write(&Chunk::new("state", 0, Bytes::from_static(b"x"), true, true)).unwrap();

        files.fail_at(files.counters().operations + operation, Failure::Device);
        if sink.finish().is_ok() {
            assert!(operation > 1, "no failure was injected");
            break;
        }
        assert!(directories(&files).is_empty(), "after operation {operation} failed");

        receive(&store, NodeId(2), id.counter);
        store.promote(NodeId(2), id).unwrap();
    }
}

#[test]
fn only_a_damaged_newest_snapshot_is_an_error() {
    let files = SimFiles::new(1);
    let store = open(&files);
    make(&store, 1);
    // An open source keeps the older snapshot until the process ends.
    let source = store.open_newest().unwrap();
    make(&store, 2);
    files.crash();
    drop((source, store));
    let files = files.restart(Outage::Kill);
    let mut names = directories(&files);
    names.sort_unstable();
    let damage = |name: &String| files.damage(&format!("{name}/balsa-manifest"), 20, b"x").unwrap();
    damage(&names[0]);
    let store = open(&files);
    assert_eq!(store.newest(), Some(meta(2)));
    assert_eq!(directories(&files), names[1..], "the damaged one is gone");
    drop(store);
    damage(&names[1]);
    let Err(error) = FileSnapshots::open(Arc::new(files.clone())) else {
        panic!("corruption was not detected")
    };
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
}

#[test]
fn a_replaced_snapshot_is_removed_after_its_last_reader() {
    let files = SimFiles::new(1);
    let store = open(&files);
    make(&store, 1);
    let source = store.open_newest().unwrap();
    (2..=4).for_each(|index| make(&store, index));
    assert_eq!(directories(&files).len(), 2, "the newest one and the one that is read");
    drop(source);
    assert_eq!(directories(&files).len(), 1);
}

#[test]
fn opening_removes_incomplete_and_received_snapshots() {
    let files = SimFiles::new(1);
    let store = open(&files);
    make(&store, 1);
    receive(&store, NodeId(2), 1);
    let mut unfinished = store.create().unwrap();
    unfinished.begin_file("half").unwrap();
    files.crash();
    drop(unfinished);
    drop(store);
    let files = files.restart(Outage::Kill);
    assert_eq!(directories(&files).len(), 3);
    let store = open(&files);
    assert_eq!(directories(&files).len(), 1);
    assert_eq!(store.newest(), Some(meta(1)));
}

#[test]
fn a_corrupt_file_is_detected_when_it_is_read() {
    let files = SimFiles::new(1);
    let store = open(&files);
    make(&store, 1);
    let path = format!("{}/state", directories(&files)[0]);
    files.damage(&path, 3, b"x").unwrap();
    let error = store.open_newest().unwrap().next_chunk(100).unwrap_err();
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
    drop(store);
    files.damage(&path, 8, b"longer").unwrap();
    let opened = FileSnapshots::open(Arc::new(files.restart(Outage::Kill)));
    assert!(matches!(opened, Err(StorageError::Corrupt { .. })), "its length is wrong");
}

#[test]
fn files_put_into_the_directory_belong_to_the_snapshot() {
    let temp = temp_dir();
    let elsewhere = temp.path().join("000012.sst");
    fs::write(&elsewhere, vec![7; 600_000]).unwrap();
    let files = OsFiles::new(temp.path().join("snapshots")).unwrap();
    let store = FileSnapshots::open(Arc::new(files)).unwrap();

    let mut sink = store.create().unwrap();
    sink.begin_file("meta").unwrap();
    sink.write(b"m").unwrap();
    let directory = sink.directory().expect("the snapshot has a real directory");
    fs::hard_link(&elsewhere, directory.join("000012.sst")).unwrap();
    sink.finish(meta(3)).unwrap();
    fs::remove_file(&elsewhere).unwrap();

    let mut source = store.open_newest().unwrap();
    let directory = source.directory().expect("the snapshot has a real directory");
    assert_eq!(fs::read(directory.join("000012.sst")).unwrap(), vec![7; 600_000]);
    let mut lengths = std::collections::BTreeMap::new();
    while let Some(chunk) = source.next_chunk(100_000).unwrap() {
        *lengths.entry(chunk.file).or_insert(0) += chunk.bytes.len();
    }
    let wanted = [("000012.sst".to_owned(), 600_000), ("meta".to_owned(), 1)];
    assert!(lengths.into_iter().eq(wanted));
}

/// Creates a snapshot that hard-links an existing file.
fn make_with_link(store: &FileSnapshots, index: u64, table: &Path) {
    let sink = store.create().unwrap();
    let directory = sink.directory().expect("the snapshot has a real directory");
    fs::hard_link(table, directory.join("000012.sst")).unwrap();
    sink.finish(meta(index)).unwrap();
}

fn read_through(store: &FileSnapshots) -> Result<Vec<u8>, StorageError> {
    let mut source = store.open_newest()?;
    let mut bytes = Vec::new();
    while let Some(chunk) = source.next_chunk(1_000)? {
        bytes.extend_from_slice(&chunk.bytes);
    }
    Ok(bytes)
}

#[test]
fn damage_between_two_snapshots_is_detected() {
    let temp = temp_dir();
    let table = temp.path().join("table");
    fs::write(&table, [7; 3_000]).unwrap();
    let files = OsFiles::new(temp.path().join("snapshots")).unwrap();
    let store = FileSnapshots::open(Arc::new(files)).unwrap();
    make_with_link(&store, 1, &table);
    make_with_link(&store, 2, &table);
    assert_eq!(read_through(&store).unwrap(), [7; 3_000]);

    fs::File::options().write(true).open(&table).unwrap().write_all_at(b"bad", 10).unwrap();
    make_with_link(&store, 3, &table);
    let error = read_through(&store).unwrap_err();
    assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");

    let other = temp.path().join("another table");
    fs::write(&other, [8; 3_000]).unwrap();
    make_with_link(&store, 4, &other);
    assert_eq!(
        read_through(&store).unwrap(),
        [8; 3_000],
        "a different file with the same name and length"
    );
}
