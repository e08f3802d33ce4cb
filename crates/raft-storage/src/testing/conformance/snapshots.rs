//! The conformance suite for snapshot stores.

use std::fs;
use std::sync::Arc;

use balsa_raft_core::{Incarnation, LogId, Membership, NodeId, Random, SnapshotMeta, TransferId};
use bytes::Bytes;

use crate::error::StorageError;
use crate::snapshot_store::{Chunk, SnapshotSource, SnapshotStore};

/// Opens a snapshot store repeatedly on one disk, and injects crashes.
pub trait SnapshotFixture {
    /// Opens the store. The previous store has already been dropped.
    ///
    /// # Errors
    ///
    /// Any error from opening the store.
    fn open(&mut self) -> Result<Arc<dyn SnapshotStore>, StorageError>;

    /// Schedules a crash at an upcoming disk operation, where 1 is the next one. That operation and
    /// all later ones fail until [`SnapshotFixture::restart`]. Returns false if the fixture cannot
    /// inject crashes.
    fn crash_at(&mut self, operation: u64) -> bool;

    /// Restarts the machine. Unsynced data may be lost. The store has already been dropped.
    fn restart(&mut self);
}

const SENDER: NodeId = NodeId(2);
const OTHER_SENDER: NodeId = NodeId(3);

/// Name and contents of each file.
type Contents = Vec<(String, Vec<u8>)>;

/// Runs the snapshot store suite. `make` returns an empty disk for a seed.
///
/// # Panics
///
/// If a check fails. The message includes the seed.
pub fn snapshot_store(make: &mut dyn FnMut(u64) -> Box<dyn SnapshotFixture>) {
    snapshot_store_with_seeds(10, make);
}

/// Like [`snapshot_store`], which uses 10 seeds. The time is roughly proportional to `seeds`.
///
/// # Panics
///
/// If a check fails, or if `seeds` is 0.
pub fn snapshot_store_with_seeds(
    seeds: u64,
    make: &mut dyn FnMut(u64) -> Box<dyn SnapshotFixture>,
) {
    assert!(seeds > 0, "the suite needs at least one seed");
    a_finished_snapshot_is_the_newest(&mut *make(1));
    an_open_snapshot_can_be_read_after_newer_ones_are_made(&mut *make(2));
    a_received_snapshot_is_the_newest_only_after_its_promotion(&mut *make(3));
    an_incomplete_or_damaged_stream_is_rejected(&mut *make(4));
    invalid_file_names_are_rejected(&mut *make(5));
    transfers_do_not_affect_each_other(&mut *make(6));
    files_in_the_directory_belong_to_the_snapshot(&mut *make(7));
    for seed in 0..seeds {
        a_crash_at_any_operation_leaves_a_complete_snapshot(seed, make);
    }
}

fn a_finished_snapshot_is_the_newest(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    assert_eq!(store.newest(), None);
    assert_missing(store.open_newest(), "the snapshot of a new store");
    for index in [5, 9, 30] {
        create_local(&*store, index).expect("create local snapshot");
        check_newest(&*store, index, "finished");
    }

    let mut unfinished = store.create().expect("create snapshot");
    unfinished.begin_file("x").expect("begin file");
    unfinished.write(b"y").expect("write file");
    check_newest(&*store, 30, "while another one is written");
    drop(unfinished);
    check_newest(&*store, 30, "after an unfinished one was dropped");
    create_local(&*store, 20).expect("create local snapshot");
    check_newest(&*store, 30, "after a snapshot of an older state was finished later");

    drop(store);
    fixture.restart();
    check_newest(&*fixture.open().expect("open store"), 30, "after a restart");
}

fn an_open_snapshot_can_be_read_after_newer_ones_are_made(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    create_local(&*store, 1).expect("create local snapshot");
    let mut source = store.open_newest().expect("open newest snapshot");
    let first =
        source.next_chunk(1).expect("read chunk").expect("a snapshot has at least one chunk");

    for index in 2..=5 {
        create_local(&*store, index).expect("create local snapshot");
    }

    let mut read = first.bytes.to_vec();
    while let Some(chunk) = source.next_chunk(7).expect("read replaced snapshot") {
        read.extend_from_slice(&chunk.bytes);
    }

    let wanted: Vec<u8> = contents(1).into_iter().flat_map(|(_, bytes)| bytes).collect();
    assert_eq!(read, wanted, "while four newer ones were made");
}

fn a_received_snapshot_is_the_newest_only_after_its_promotion(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    create_local(&*store, 1).expect("create local snapshot");
    send(&*store, transfer(1), 8).expect("receive snapshot");
    check_newest(&*store, 1, "a received snapshot is not yet the newest");

    let mut source = store.open_received(SENDER, transfer(1)).expect("open received snapshot");
    check_source(&mut *source, 8, 100, "received");
    drop(source);
    send(&*store, transfer(2), 9).expect("receive snapshot");

    assert_missing(store.open_received(SENDER, transfer(1)), "a sender's previous transfer");
    assert_missing(store.promote(SENDER, transfer(1)), "a sender's previous transfer");
    store.discard(SENDER, transfer(2)).expect("discard snapshot");
    store.discard(SENDER, transfer(2)).expect("discard is idempotent");
    assert_missing(store.promote(SENDER, transfer(2)), "a discarded snapshot");

    send(&*store, transfer(3), 10).expect("receive snapshot");
    let mut source = store.open_received(SENDER, transfer(3)).expect("open received snapshot");
    store.promote(SENDER, transfer(3)).expect("promote snapshot");
    check_newest(&*store, 10, "promoted");
    check_source(&mut *source, 10, 100, "opened before its promotion");
    drop(source);

    store.discard(SENDER, transfer(3)).expect("discard snapshot");
    send(&*store, transfer(4), 11).expect("receive snapshot");
    create_local(&*store, 2).expect("create local snapshot");
    check_newest(&*store, 10, "promoted, after the next transfer and an older local snapshot");

    drop(store);
    fixture.restart();
    check_newest(&*fixture.open().expect("open store"), 10, "promoted, after a restart");
}

fn transfers_do_not_affect_each_other(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    send(&*store, transfer(1), 8).expect("receive snapshot");

    let sink = store.receive(OTHER_SENDER, transfer(1), meta(9)).expect("start receiving snapshot");
    assert_missing(store.open_received(OTHER_SENDER, transfer(1)), "an unfinished transfer");
    assert_missing(store.promote(OTHER_SENDER, transfer(1)), "an unfinished transfer");
    drop(sink);

    let other_process = TransferId { incarnation: Incarnation(8), ..transfer(1) };
    for (from, id) in [(OTHER_SENDER, transfer(1)), (SENDER, transfer(2)), (SENDER, other_process)]
    {
        assert_missing(store.open_received(from, id), "an unknown transfer");
        store.discard(from, id).expect("discard an unknown transfer");
    }

    let source = store.open_received(SENDER, transfer(1));
    check_source(&mut *source.expect("other transfers remove no snapshot"), 8, 100, "received");
}

fn files_in_the_directory_belong_to_the_snapshot(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    let sink = store.create().expect("create snapshot");
    let Some(directory) = sink.directory() else { return };
    for (name, bytes) in contents(4) {
        fs::write(directory.join(name), bytes).expect("write to the snapshot's directory");
    }
    sink.finish(meta(4)).expect("finish snapshot");
    check_newest(&*store, 4, "written to its directory");

    let source = store.open_newest().expect("open newest snapshot");
    let Some(directory) = source.directory() else { return };
    for (name, bytes) in contents(4) {
        assert_eq!(fs::read(directory.join(&name)).ok(), Some(bytes), "{name} in the directory");
    }
}

fn an_incomplete_or_damaged_stream_is_rejected(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");
    create_local(&*store, 3).expect("create local snapshot");

    let whole = chunks(&mut *store.open_newest().expect("open newest snapshot"), 50);

    let rejected = |stream: &[Chunk], what: &str| {
        let mut sink =
            store.receive(SENDER, transfer(1), meta(3)).expect("start receiving snapshot");
        let taken = stream.iter().try_for_each(|chunk| sink.write(chunk));
        assert!(taken.and_then(|()| sink.finish()).is_err(), "{what} was accepted");
        assert!(store.open_received(SENDER, transfer(1)).is_err(), "{what} can be opened");
        assert!(store.promote(SENDER, transfer(1)).is_err(), "{what} was promoted");
    };
    rejected(&[], "nothing");

    for at in 0..whole.len() {
        rejected(&whole[..at], "a stream without its end");
        let mut stream = whole.clone();
        let missing = stream.remove(at);
        // If the chunk is a whole file, only the transport can detect that it is missing: it
        // numbers the chunks.
        if missing.offset > 0 || !missing.ends_file {
            rejected(&stream, "a stream with a chunk left out");
        }

        stream.insert(at, missing.clone());
        stream.insert(at, missing.clone());
        rejected(&stream, "a stream with a chunk twice");

        stream[at].bytes = [&missing.bytes[..], b"x"].concat().into();
        stream.remove(at + 1);
        rejected(&stream, "a chunk with corrupt bytes");

        stream[at] = Chunk { checksum: missing.checksum ^ 1, ..missing };
        rejected(&stream, "a chunk with a wrong checksum");
    }
}

fn invalid_file_names_are_rejected(fixture: &mut dyn SnapshotFixture) {
    let store = fixture.open().expect("open store");

    for name in ["", ".", "..", "a/b", "/a", "a\0"] {
        let mut sink = store.create().expect("create snapshot");
        assert!(sink.begin_file(name).is_err(), "{name:?} was accepted");
        let mut sink =
            store.receive(SENDER, transfer(1), meta(1)).expect("start receiving snapshot");
        let chunk = Chunk::new(name, 0, Bytes::new(), true, true);
        assert!(sink.write(&chunk).is_err(), "{name:?} was received");
    }

    let mut sink = store.create().expect("create snapshot");
    sink.begin_file("a").expect("begin file");
    assert!(sink.begin_file("a").is_err(), "a name was accepted twice");
}

/// After a crash, the newest snapshot must be complete. It must be the last acknowledged one or the
/// one that was being written.
fn a_crash_at_any_operation_leaves_a_complete_snapshot(
    seed: u64,
    make: &mut dyn FnMut(u64) -> Box<dyn SnapshotFixture>,
) {
    for operation in 1.. {
        let context = format!("seed {seed}, crash at operation {operation}");
        let mut fixture = make(seed * 10_000 + operation);
        if !fixture.crash_at(operation) {
            return;
        }

        let mut done = 0;
        let ended_before_crash = run(&mut *fixture, &mut done).is_ok();
        fixture.restart();

        let store = fixture.open().unwrap_or_else(|error| panic!("{context}: {error}"));
        let newest = store.newest().map_or(0, |meta| meta.position.index.0);
        assert!(
            newest == done || newest == done + 1,
            "{context}: found {newest}, but {done} was acknowledged"
        );

        if newest > 0 {
            check_newest(&*store, newest, &context);
        }

        create_local(&*store, 50)
            .unwrap_or_else(|error| panic!("{context}: a later write failed: {error}"));
        check_newest(&*store, 50, &context);
        if ended_before_crash {
            return;
        }
    }
}

/// Creates snapshots at indexes 1 to 5, alternating between local and received snapshots. Sets
/// `done` to the index of the last snapshot that the store has acknowledged.
fn run(fixture: &mut dyn SnapshotFixture, done: &mut u64) -> Result<(), StorageError> {
    let store = fixture.open()?;
    for index in 1..=5 {
        if index % 2 == 1 {
            create_local(&*store, index)?;
        } else {
            send(&*store, transfer(index), index)?;
            store.promote(SENDER, transfer(index))?;
        }
        *done = index;
    }
    Ok(())
}

fn meta(index: u64) -> SnapshotMeta {
    let membership = Membership::from_voters((1..=1 + index % 5).map(NodeId));
    SnapshotMeta { position: LogId::new(1 + index / 4, index), membership }
}

fn transfer(counter: u64) -> TransferId {
    TransferId { incarnation: Incarnation(7), counter }
}

/// The files of the snapshot at an index: a long one, an empty one, a short one.
fn contents(index: u64) -> Contents {
    let mut random = Random::new(index);
    let bytes = |length, random: &mut Random| (0..length).map(|_| random.bits() as u8).collect();
    vec![
        ("long".to_owned(), bytes(300, &mut random)),
        ("empty".to_owned(), Vec::new()),
        ("short.sst".to_owned(), bytes(20, &mut random)),
    ]
}

fn create_local(store: &dyn SnapshotStore, index: u64) -> Result<(), StorageError> {
    let mut sink = store.create()?;
    for (name, bytes) in contents(index) {
        sink.begin_file(&name)?;
        for chunk in bytes.chunks(90) {
            sink.write(chunk)?;
        }
    }
    sink.finish(meta(index))
}

/// Sends a snapshot to the store.
fn send(store: &dyn SnapshotStore, id: TransferId, index: u64) -> Result<(), StorageError> {
    let mut sink = store.receive(SENDER, id, meta(index))?;
    let files = contents(index);
    for (at, (name, bytes)) in files.iter().enumerate() {
        let ends = at + 1 == files.len();
        let (one, two) = bytes.split_at(bytes.len() / 2);
        if !one.is_empty() {
            sink.write(&Chunk::new(name, 0, Bytes::copy_from_slice(one), false, false))?;
        }
        let rest = Bytes::copy_from_slice(two);
        sink.write(&Chunk::new(name, one.len() as u64, rest, true, ends))?;
    }

    sink.finish()
}

fn check_newest(store: &dyn SnapshotStore, index: u64, context: &str) {
    assert_eq!(store.newest(), Some(meta(index)), "{context}");
    for max_bytes in [0, 33, 1_000] {
        check_source(
            &mut *store.open_newest().expect("open newest snapshot"),
            index,
            max_bytes,
            context,
        );
    }
}

fn check_source(source: &mut dyn SnapshotSource, index: u64, max_bytes: usize, context: &str) {
    assert_eq!(*source.meta(), meta(index), "{context}");
    let chunks = chunks(source, max_bytes);
    let mut read: Contents = Vec::new();
    for chunk in &chunks {
        assert!(chunk.bytes.len() <= max_bytes.max(1), "{context}: a chunk is too large");
        assert_eq!(chunk.checksum, chunk.compute_checksum(), "{context}: a chunk's checksum");
        if chunk.offset == 0 {
            read.push((chunk.file.clone(), Vec::new()));
        }

        let (name, bytes) = read.last_mut().expect("the first chunk begins a file");
        assert_eq!((&chunk.file, chunk.offset), (&*name, bytes.len() as u64), "{context}");
        bytes.extend_from_slice(&chunk.bytes);
    }

    read.sort();
    let mut wanted = contents(index);
    wanted.sort();
    assert_eq!(read, wanted, "{context}: the files");
    let size: usize = wanted.iter().map(|(_, bytes)| bytes.len()).sum();
    assert_eq!(source.size_bytes(), size as u64, "{context}: the size");

    for (at, chunk) in chunks.iter().enumerate() {
        let is_last = chunks.get(at + 1).is_none_or(|next| next.file != chunk.file);
        assert_eq!(chunk.ends_file, is_last, "{context}: only its last chunk ends a file");
    }

    let ends = chunks.iter().map(|chunk| chunk.ends_snapshot);
    let only_last = (1..=chunks.len()).map(|at| at == chunks.len());
    assert!(ends.eq(only_last), "{context}: only the last chunk ends the stream");
}

fn chunks(source: &mut dyn SnapshotSource, max_bytes: usize) -> Vec<Chunk> {
    let next = || source.next_chunk(max_bytes).expect("read chunk");
    let is_progress = |chunk: &Chunk| !chunk.bytes.is_empty() || chunk.ends_file;
    std::iter::from_fn(next)
        .inspect(|chunk| assert!(is_progress(chunk), "an empty chunk within a file"))
        .collect()
}

fn assert_missing<T>(result: Result<T, StorageError>, what: &str) {
    assert!(matches!(result, Err(StorageError::Missing { .. })), "{what} must be missing");
}
