//! Corruption of a RocksDB state or log is detected.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, HardState, Index, Membership, NodeId, SnapshotMeta, Term};
use balsa_raft_storage::files::OsFiles;
use balsa_raft_storage::rocksdb::{
    RocksConfig, RocksLog, RocksLogConfig, RocksLogFactory, RocksState, StoppedState,
};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::{
    Keyspace, LogDirectory, LogFactory, LogLoss, LogStore, LogWrite, Mutation, Order,
    SnapshotStore, StateStore, StorageError,
};
use bytes::Bytes;

use crate::support::temp_dir;

/// The result of opening a corrupted store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The latest state was recovered.
    Intact,
    /// An earlier state was recovered.
    Earlier,
    /// Opening failed with an error that reports the corruption.
    Rejected,
}

#[test]
fn a_corrupt_state_is_rejected_or_recovers_to_a_past_commit() {
    corrupt_a_state(4);
}

#[test]
#[ignore = "flips more bytes; run by `make test-long`"]
fn a_corrupt_state_is_rejected_or_recovers_to_a_past_commit_long() {
    corrupt_a_state(32);
}

fn corrupt_a_state(flips: usize) {
    let directory = temp_dir();
    let states = make_state(directory.path());
    let outcomes = each_damage(directory.path(), flips, |damaged| {
        let found = open_state(damaged).and_then(|store| rows(&store));
        outcome_of(found, &states)
    });
    for (case @ (file, damage), found) in &outcomes {
        let allowed: &[Outcome] = match (file.as_str(), *damage) {
            // These files are never read.
            ("IDENTITY" | "OPTIONS-" | ".log", _) => &[Outcome::Intact],
            // An earlier state loses nothing: the node applies the missing entries from its Raft
            // log, or fails to start if the log no longer has them.
            ("MANIFEST-", "truncated" | "flipped") => {
                &[Outcome::Intact, Outcome::Earlier, Outcome::Rejected]
            }
            _ => &[Outcome::Rejected],
        };
        assert!(found.keys().all(|found| allowed.contains(found)), "{case:?}: {found:?}");
    }
    assert!(outcomes.contains_key(&(".sst".to_owned(), "flipped")));
}

/// This also notices a RocksDB whose manifest can no longer be read.
#[test]
fn every_byte_of_every_table_has_a_checksum_from_when_it_was_written() {
    let home = temp_dir();
    let directory = home.path().join("state");
    flush_three_times(&directory);
    let store = open_state(&directory).expect("open store");
    let snapshots = Arc::new(OsFiles::new(home.path().join("snapshots")).expect("create"));
    let snapshots = FileSnapshots::open(snapshots).expect("open the snapshots");
    let take_snapshot = || {
        let mut sink = snapshots.create()?;
        store.checkpoint()?.write(&mut *sink)?;
        sink.finish(SnapshotMeta::default())
    };

    // Long keys make records that span the blocks of the manifest, and compactions add other fields.
    for round in 0..20 {
        let put = Mutation::Put(Keyspace(0), vec![round; 1000].into(), Bytes::new());
        store.commit(vec![put, Mutation::Delete(Keyspace(1), "none".into())]).expect("commit");
        store.flush().expect("flush");
    }
    store.keep_compactions_within(0).expect("pause compactions");
    store.commit(vec![Mutation::Delete(Keyspace(0), "none".into())]).expect("commit");
    store.reclaim(&mut |_| true).expect("compact");

    let tables = store.checksummed_files().expect("list the tables");
    assert_eq!(tables.iter().map(|table| table.length).sum::<u64>(), store.size_bytes());
    for table in tables {
        let path = table.files.real_path(&table.name).expect("a real file");
        let intact = fs::read(&path).expect("read the table");
        assert_eq!(table.verify(0..table.length, 0).expect("verify"), Some(table.checksum));

        for offset in [0, intact.len() / 2, intact.len() - 1] {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1;
            fs::write(&path, damaged).expect("damage the table");
            assert!(table.verify(0..table.length, 0).is_err_and(|error| error.is_damage()));
            assert!(take_snapshot().is_err_and(|error| error.is_damage()));
        }
        fs::write(&path, intact).expect("mend the table");
    }
    take_snapshot().expect("take a snapshot");
}

#[test]
fn a_stopped_state_goes_back_to_the_last_flush_whose_files_are_complete() {
    let home = temp_dir();
    let directory = home.path().join("state");
    flush_three_times(&directory);
    let database = directory.join("db-0000000000000001");
    let mut tables = files_in(&database, "sst");

    // Each flush has written one file for each of two keyspaces.
    for flushes in [3, 2, 1] {
        let state = open_stopped(home.path());
        let state = state.expect("open the state").expect("there is a state");
        let copy = open_state(&home.path().join(flushes.to_string())).expect("open store");
        copy.install(&mut *state.into_snapshot(SnapshotMeta::default())).expect("install");
        assert_eq!(rows(&copy).expect("read state").len(), 2 * flushes);

        let newest = tables.pop().expect("the flush has written a file");
        tables.pop();
        if flushes % 2 == 0 {
            fs::remove_file(newest).expect("remove a file");
        } else {
            fs::write(newest, "partly copied").expect("truncate a file");
        }
    }
}

/// A new manifest begins with the files of one keyspace after another. A prefix that ends there
/// must not pass for a state.
#[test]
fn a_stopped_state_needs_each_file_of_a_new_manifest_but_finds_it_in_a_snapshot() {
    let home = temp_dir();
    let directory = home.path().join("state");
    flush_three_times(&directory);
    drop(open_state(&directory).expect("open store"));
    let snapshot = home.path().join("snapshots/own-1");
    fs::create_dir_all(&snapshot).expect("create a directory");

    for table in files_in(&directory.join("db-0000000000000001"), "sst") {
        let aside = home.path().join("aside");
        fs::rename(&table, &aside).expect("move a file away");
        let state = open_stopped(home.path());
        assert!(matches!(state, Err(StorageError::Corrupt { .. })), "{table:?}: {state:?}");

        let in_snapshot = snapshot.join(table.file_name().expect("the file has a name"));
        fs::rename(aside, in_snapshot).expect("move the file into the snapshot");
        open_stopped(home.path()).expect("open the state").expect("there is a state");
    }
}

#[test]
fn a_log_that_has_lost_its_end_is_rescued_as_damaged() {
    let directory = temp_dir();
    make_log(directory.path());
    let wal = files_in(&directory.path().join("db"), "log").pop().expect("there is a WAL");
    let bytes = fs::read(&wal).expect("read the WAL");
    fs::write(wal, &bytes[..bytes.len() - 1]).expect("truncate the WAL");

    let locked = LogDirectory::open_read_only(Arc::new(OsFiles::at(directory.path())));
    let locked = locked.expect("lock the log").expect("there is a log");
    let (log, loss) = RocksLogFactory::default().rescue(&locked).expect("rescue the log");
    assert_eq!(log.recovered.log.last().index, Index(57));
    assert!(matches!(loss, Some(LogLoss::Damage(_))), "{loss:?}");
}

/// Each flush adds one row to each keyspace. No view is taken, since that leads to compactions.
fn flush_three_times(directory: &Path) {
    let store = open_state(directory).expect("open store");
    for key in ["a", "b", "c"] {
        let put = |keyspace| Mutation::Put(Keyspace(keyspace), key.into(), "value".into());
        store.commit(vec![put(0), put(1)]).and_then(|()| store.flush()).expect("flush a commit");
    }
}

fn open_stopped(home: &Path) -> Result<Option<StoppedState>, StorageError> {
    let [state, snapshots, links] = ["state", "snapshots", "links"].map(|name| home.join(name));
    StoppedState::open(&state, &snapshots, &["one", "two"], links)
}

/// The files with this extension, oldest first.
fn files_in(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).expect("list the directory");
    let mut paths: Vec<_> = files.map(|file| file.expect("read an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort();
    paths
}

#[test]
fn a_corrupt_log_is_rejected_or_loses_nothing() {
    corrupt_a_log(4);
}

#[test]
#[ignore = "flips more bytes; run by `make test-long`"]
fn a_corrupt_log_is_rejected_or_loses_nothing_long() {
    corrupt_a_log(32);
}

fn corrupt_a_log(flips: usize) {
    let directory = temp_dir();
    let states = make_log(directory.path());
    let outcomes = each_damage(directory.path(), flips, |damaged| {
        let found = open_log(damaged).map(|log| {
            let found = log.recovered();
            (found.hard_state.term.0, found.log.last().index.0)
        });
        outcome_of(found, &states)
    });
    for (case @ (file, damage), found) in &outcomes {
        let allowed: &[Outcome] = match (file.as_str(), *damage) {
            ("IDENTITY" | "OPTIONS-" | "progress", _) => &[Outcome::Intact],
            ("MANIFEST-", "truncated" | "flipped") => &[Outcome::Intact, Outcome::Rejected],
            _ => &[Outcome::Rejected],
        };
        assert!(found.keys().all(|found| allowed.contains(found)), "{case:?}: {found:?}");
    }
    assert!(outcomes.contains_key(&(".log".to_owned(), "flipped")));
}

/// The power fails during a sync: the WAL has its new length, but one sector was not written.
#[test]
fn a_torn_group_is_dropped_unless_it_was_synced() {
    for was_synced in [false, true] {
        let directory = temp_dir();
        let progress = directory.path().join("progress");
        let mut log = open_log(directory.path()).expect("open store");
        log.write(&[LogWrite::Append(vec![entry(1, 1)])]).expect("write to log");
        let earlier_progress = fs::read(&progress).expect("read file");
        let entries = (2..30).map(|index| entry(1, index)).collect();
        log.write(&[LogWrite::Append(entries)]).expect("write to log");
        drop(log);

        let wal = files_below(directory.path()).into_iter().rfind(|name| name.ends_with(".log"));
        let wal = directory.path().join(wal.expect("there is a WAL"));
        let mut bytes = fs::read(&wal).expect("read file");
        bytes[1024..1536].fill(0);
        fs::write(wal, bytes).expect("write file");
        if !was_synced {
            fs::write(progress, earlier_progress).expect("write file");
        }

        // The first attempt must not destroy the evidence.
        for _ in 0..2 {
            let last = open_log(directory.path()).map(|log| log.recovered().log.last().index);
            let expected = if was_synced { Outcome::Rejected } else { Outcome::Intact };
            assert_eq!(outcome_of(last, &[Index(1)]), expected);
        }
    }
}

/// Classifies the recovered state. `states` lists all past states, newest last.
fn outcome_of<T: PartialEq>(found: Result<T, StorageError>, states: &[T]) -> Outcome {
    match found {
        Ok(found) if states.last() == Some(&found) => Outcome::Intact,
        Ok(found) if states.contains(&found) => Outcome::Earlier,
        Ok(_) => panic!("recovered a state that never existed"),
        Err(
            StorageError::Corrupt { .. }
            | StorageError::BrokenLog { .. }
            | StorageError::Rejected { .. },
        ) => Outcome::Rejected,
        Err(error) => panic!("the error does not report corruption: {error}"),
    }
}

/// Corrupts each file under a directory in each way, one at a time. Counts the outcomes by kind of
/// file and kind of corruption. `flips` is how many bytes of each file are flipped.
fn each_damage(
    original: &Path,
    flips: usize,
    mut check: impl FnMut(&Path) -> Outcome,
) -> BTreeMap<(String, &'static str), BTreeMap<Outcome, u32>> {
    let mut outcomes = BTreeMap::<_, BTreeMap<_, _>>::new();
    let files = files_below(original);
    for file in &files {
        let whole = fs::read(original.join(file)).expect("read file");
        let mut try_damage = |damage, contents: Option<&[u8]>| {
            let damaged = temp_dir();
            for other in files.iter().filter(|other| *other != file) {
                copy_file(&damaged.path().join(other), &original.join(other));
            }
            if let Some(contents) = contents {
                let path = damaged.path().join(file);
                fs::create_dir_all(path.parent().expect("the path has a parent"))
                    .expect("create directory");
                fs::write(path, contents).expect("write corrupted file");
            }
            let counts = outcomes.entry((kind_of(file), damage)).or_default();
            *counts.entry(check(damaged.path())).or_default() += 1;
        };
        try_damage("deleted", None);
        for at in (0..flips).map(|flip| flip * whole.len() / flips) {
            let mut flipped = whole.clone();
            if let Some(byte) = flipped.get_mut(at) {
                *byte ^= 0x55;
                try_damage("flipped", Some(&flipped));
            }
        }
        for part in (0..4).filter(|_| !whole.is_empty()) {
            try_damage("truncated", Some(&whole[..whole.len() * part / 4]));
        }
    }
    outcomes
}

fn copy_file(to: &Path, from: &Path) {
    fs::create_dir_all(to.parent().expect("the path has a parent")).expect("create directory");
    fs::copy(from, to).expect("copy file");
}

/// The name of a file without its number.
fn kind_of(file: &str) -> String {
    let name = file.rsplit('/').next().unwrap_or(file);
    name.trim_matches(|letter: char| letter.is_ascii_digit()).to_owned()
}

/// The files under a directory, excluding lock files and info logs.
fn files_below(directory: &Path) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("list directory") {
        let entry = entry.expect("read directory entry");
        let name = entry.file_name().into_string().expect("file name is UTF-8");
        if entry.file_type().expect("read file type").is_dir() {
            let below = files_below(&entry.path());
            files.extend(below.into_iter().map(|file| format!("{name}/{file}")));
        } else if !name.eq_ignore_ascii_case("lock") && !name.starts_with("LOG") {
            files.push(name);
        }
    }
    files.sort();
    files
}

type Rows = Vec<(Bytes, Bytes)>;

/// Creates a state with several flushes. Returns its rows after each flush.
fn make_state(directory: &Path) -> Vec<Rows> {
    let store = open_state(directory).expect("open store");
    let mut states = vec![Rows::new()];
    for number in 0..60_u32 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        let value = Bytes::from(vec![number as u8; 300]);
        store
            .commit(vec![Mutation::Put(Keyspace(number as u8 % 2), key, value)])
            .expect("commit batch");
        if number % 20 == 19 {
            store.flush().expect("flush state");
            states.push(rows(&store).expect("read state"));
        }
    }
    states
}

fn open_state(directory: &Path) -> Result<RocksState, StorageError> {
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.block_cache_bytes = 1024 * 1024;
    RocksState::open(directory, &["one", "two"], config)
}

fn rows(store: &RocksState) -> Result<Rows, StorageError> {
    let view = store.view();
    let mut rows = Rows::new();
    for keyspace in [Keyspace(0), Keyspace(1)] {
        for row in view.scan(keyspace, b"", None, Order::Ascending) {
            rows.push(row?);
        }
    }
    Ok(rows)
}

/// Writes 20 groups. Returns the term and the last index after each.
fn make_log(directory: &Path) -> Vec<(u64, u64)> {
    let mut log = open_log(directory).expect("open store");
    let mut states = vec![(0, 0)];
    for number in 1..=20 {
        let entries = (0..3).map(|at| entry(number, number * 3 + at - 2)).collect();
        let hard_state = HardState { term: Term(number), vote: Some(NodeId(1)) };
        log.write(&[LogWrite::HardState(hard_state), LogWrite::Append(entries)])
            .expect("write to log");
        states.push((number, number * 3));
    }
    states
}

fn open_log(directory: &Path) -> Result<RocksLog, StorageError> {
    let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]));
    RocksLog::open(directory, RocksLogConfig::new(NodeId(1), 7, 42, bootstrap))
}

fn entry(term: u64, index: u64) -> Entry {
    let payload = Bytes::from(vec![index as u8; 90]);
    let term = Term(term);
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    Entry { term, index, kind, format: 1, payload, request: None }
}
