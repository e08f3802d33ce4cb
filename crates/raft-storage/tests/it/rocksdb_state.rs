//! Runs the conformance suite on the RocksDB state store, and tests what is specific to it: what is
//! durable, what a checkpoint contains, and which directories are removed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use balsa_raft_core::{Membership, NodeId, Random, SnapshotMeta};
use balsa_raft_storage::files::OsFiles;
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::SimFiles;
use balsa_raft_storage::testing::conformance::{StateFixture, state_store, state_store_with_seeds};
use balsa_raft_storage::{
    Checkpoint, Keyspace, Mutation, Order, SnapshotStore, StateStore, StateView, StorageError,
};
use balsa_testkit::wait::until_blocking;
use bytes::Bytes;

use crate::support::{TempDir, temp_dir};

/// States in a temporary directory. Closing a store writes nothing, so dropping it loses the
/// unflushed commits.
struct RocksStates {
    directory: TempDir,
    /// Whether checkpoints are streamed instead of written to real directories.
    streamed: bool,
}

impl StateFixture for RocksStates {
    fn open(&mut self, keyspaces: &[&str]) -> Result<Box<dyn StateStore>, StorageError> {
        Ok(Box::new(RocksState::open(&self.directory.path().join("state"), keyspaces, small())?))
    }

    fn restart(&mut self) {}

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        if self.streamed {
            return Arc::new(FileSnapshots::open(Arc::new(SimFiles::new(1))).expect("open store"));
        }
        Arc::new(snapshots(self.directory.path()))
    }
}

#[test]
fn the_state_store_passes_all_checks_with_linked_snapshots() {
    state_store_with_seeds(2, &mut |_| {
        Box::new(RocksStates { directory: temp_dir(), streamed: false })
    });
}

#[test]
fn the_state_store_passes_all_checks_with_streamed_snapshots() {
    state_store_with_seeds(2, &mut |_| {
        Box::new(RocksStates { directory: temp_dir(), streamed: true })
    });
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn the_state_store_passes_all_checks_long() {
    for streamed in [false, true] {
        state_store(&mut |_| Box::new(RocksStates { directory: temp_dir(), streamed }));
    }
}

#[test]
fn many_values_are_read_from_files_and_memtables_as_of_the_view() {
    let directory = temp_dir();
    let store = open(directory.path());
    (1..=60).for_each(|number| put(&store, number));
    store.flush().unwrap();
    (61..=70).for_each(|number| put(&store, number));

    let view = store.view();
    put(&store, 71);

    let keys: Vec<_> = (0..=71_u64).rev().map(u64::to_be_bytes).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| key.as_slice()).collect();
    let values = view.get_many(Keyspace(1), &keys).unwrap();

    let found: Vec<_> = values.iter().map(|value| value.as_ref().map(|value| value[0])).collect();
    let expected = (0..=71).rev().map(|number| (1..=70).contains(&number).then_some(number));
    assert_eq!(found, expected.collect::<Vec<_>>());
}

#[test]
fn unflushed_commits_are_not_durable_and_are_lost_in_a_crash() {
    let directory = temp_dir();
    let store = open(directory.path());
    put(&store, 1);
    assert_eq!(durable(&store), 0, "committed, not flushed");
    store.flush().unwrap();
    put(&store, 2);
    assert_eq!(durable(&store), 1, "the SST files hold the older value");
    assert_eq!(read(&*store.view()), 2);
    assert!(store.size_bytes() > 0);
    drop(store);
    assert_eq!(read(&*open(directory.path()).view()), 1);
}

#[test]
fn a_checkpoint_does_not_include_later_commits() {
    let directory = temp_dir();
    let store = open(directory.path());
    let snapshots = snapshots(directory.path());
    for round in 0..3 {
        let first = 1 + round * 1_000;
        put(&store, first);
        let pinned = store.checkpoint().unwrap();
        // Commit several memtables' worth, with flushes.
        for number in first + 1..first + 400 {
            put(&store, number);
            if number % 97 == 0 {
                store.flush().unwrap();
            }
        }
        let pinned_later = store.checkpoint().unwrap();
        put(&store, first + 500);
        store.flush().unwrap();
        for (checkpoint, number) in [(pinned_later, first + 399), (pinned, first)] {
            let mut sink = snapshots.create().unwrap();
            let view = checkpoint.write(&mut *sink).unwrap();
            assert_eq!(read(&*view), number);
        }
        assert_eq!(read(&*store.view()), first + 500);
    }
    let root = directory.path().join("state");
    drop(store.checkpoint().unwrap());
    assert_eq!(list(&root), ["current", "db-0000000000000001", "identity", "lock"]);
}

#[test]
fn memtables_start_small_and_grow_with_the_data() {
    const MIB: usize = 1 << 20;
    let directory = temp_dir();
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.sizes_memory_by_data = true;
    config.options.bloom_filter_keyspaces = vec!["one".to_owned()];
    let store = RocksState::open(&directory.path().join("state"), &KEYSPACES, config).unwrap();
    let value = random_bytes(MIB / 8);
    let mut number = 0u64;
    let mut write = |bytes: usize| {
        for _ in 0..bytes / value.len() {
            number += 1;
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            store.commit(vec![Mutation::Put(Keyspace(0), key, value.clone())]).unwrap();
        }
        number
    };
    let snapshots = snapshots(directory.path());
    let rows_in = |checkpoint: Box<dyn Checkpoint>| {
        let mut sink = snapshots.create().unwrap();
        let view = checkpoint.write(&mut *sink).unwrap();
        view.scan(Keyspace(0), b"", None, Order::Ascending).count() as u64
    };
    let is_durable = |number: u64| store.durable_get(Keyspace(0), &number.to_be_bytes()).unwrap();

    let pinned_rows = write(MIB);
    let pinned = store.checkpoint().unwrap();
    write(6 * MIB);
    until_blocking("a small memtable is flushed", || is_durable(pinned_rows + 1).is_some());
    assert_eq!(rows_in(pinned), pinned_rows);

    let flushed_rows = write(70 * MIB);
    store.flush().unwrap();
    store.keep_compactions_within(u64::MAX).unwrap();
    write(10 * MIB);
    assert!(store.space_needs().flush_bytes >= 10 * MIB as u64);
    assert_eq!(is_durable(flushed_rows + 1), None);
}

#[test]
fn reclaim_frees_the_space_of_deleted_values() {
    let directory = temp_dir();
    let store = open(directory.path());
    (1..2_000).for_each(|number| put(&store, number));
    store.flush().unwrap();
    let full = store.size_bytes();
    let numbers = (1..2_000u64).map(|number| Bytes::copy_from_slice(&number.to_be_bytes()));
    assert_eq!(store.bytes_in_use(&[]).unwrap(), full);
    store.commit(numbers.map(|key| Mutation::Delete(Keyspace(1), key)).collect()).unwrap();
    let in_use = store.bytes_in_use(&[(Keyspace(1), 0)]).unwrap();
    assert!(in_use < full / 5, "{in_use} bytes of {full} are in use");
    assert!(!store.reclaim(&mut |_| false).unwrap(), "there is no room");
    let mut asked = Vec::new();
    let has_room = &mut |bytes| {
        asked.push(bytes);
        true
    };
    assert!(store.reclaim(has_room).unwrap());
    assert!(asked.iter().any(|bytes| *bytes > 0), "{asked:?}");
    let left = store.size_bytes();
    assert!(left < full / 10, "{left} bytes of {full} are left");
    assert_eq!(read(&*store.view()), 1_999);
}

#[test]
fn a_tiny_keyspace_is_compacted_only_for_its_deleted_rows() {
    let directory = temp_dir();
    let store = open(directory.path());
    let steps_after = |mutation| {
        store.commit(vec![mutation]).unwrap();
        let mut steps = 0;
        let count = &mut |_| {
            steps += 1;
            true
        };
        assert!(store.reclaim(count).unwrap());
        steps
    };

    // The first step is the flush.
    assert_eq!(steps_after(Mutation::Put(Keyspace(1), "key".into(), "value".into())), 1);
    assert_eq!(steps_after(Mutation::Delete(Keyspace(1), "key".into())), 2);
}

/// Neither the number of rows nor their uncompressed size tells what is left after a compaction.
#[test]
fn the_bytes_in_use_are_those_that_a_compaction_leaves() {
    // The length of the keys; then for the kept and for the deleted rows their number, and how many
    // random bytes and zeros each value has.
    for (key_bytes, kept, deleted) in [
        (2, (10, 50_000, 0), (100, 5_000, 0)),
        (2, (10, 5_000, 0), (10, 50_000, 0)),
        (2, (20, 10_000, 40_000), (20, 10_000, 40_000)),
        (1_100, (10, 50_000, 0), (10, 50_000, 0)),
    ] {
        let directory = temp_dir();
        let store = open(directory.path());
        let key = |group: u8, number: u8| {
            Bytes::from([vec![group, number], vec![0; key_bytes - 2]].concat())
        };
        let mut random = Random::new(1);
        for (group, (count, random_bytes, zeros)) in [(0, kept), (1, deleted)] {
            let put = |number| {
                let mut value: Vec<u8> = (0..random_bytes).map(|_| random.bits() as u8).collect();
                value.resize(random_bytes + zeros, 0);
                Mutation::Put(Keyspace(1), key(group, number), value.into())
            };
            store.commit((0..count).map(put).collect()).unwrap();
        }

        // A view keeps background compactions from removing the rows too early.
        let view = store.view();
        let delete = |number| Mutation::Delete(Keyspace(1), key(1, number));
        store.commit((0..deleted.0).map(delete).collect()).unwrap();
        store.flush().unwrap();

        let live = u64::from(kept.0) * Keyspace::row_bytes(key_bytes + kept.1 + kept.2);
        // The deletes start a background compaction, which should end during one of these calls.
        let estimate = |_| store.bytes_in_use(&[(Keyspace(1), live)]).unwrap();
        let estimates: Vec<u64> = (0..2_000).map(estimate).collect();
        let before = store.size_bytes();
        drop(view);
        assert!(store.reclaim(&mut |_| true).unwrap());

        let left = store.size_bytes();
        for in_use in estimates {
            let sizes = format!("{in_use} of {before} bytes were in use, and {left} are left");
            assert!(left < before / 4 * 3 && in_use.abs_diff(left) < left / 10, "{sizes}");
        }
    }
}

#[test]
fn the_headroom_is_the_size_of_a_small_state_of_large_rows_and_fixed_for_a_large_one() {
    let directory = temp_dir();
    let mut config = small();
    config.options.max_copy_bytes = 7 << 20;
    let store = RocksState::open(&directory.path().join("state"), &KEYSPACES, config).unwrap();
    let value = random_bytes(1024 * 1024);
    let grow = |keys: std::ops::Range<u8>| {
        let row = |key| Mutation::Put(Keyspace(1), Bytes::copy_from_slice(&[key]), value.clone());
        store.commit(keys.map(row).collect()).unwrap();
        assert!(store.reclaim(&mut |_| true).unwrap());
        let needs = store.space_needs();
        needs.headroom_bytes - needs.flush_bytes
    };

    assert_eq!(grow(0..2) >> 20, 2);
    let headroom = grow(2..8);
    assert!(headroom < store.size_bytes(), "{headroom} bytes are needed");
    assert_eq!(grow(8..12), headroom);
}

#[test]
fn files_are_compacted_only_if_there_is_space() {
    let directory = temp_dir();
    let store = open(directory.path());
    let tables = || {
        let names = list(&directory.path().join("state/db-0000000000000001"));
        names.iter().filter(|name| name.ends_with(".sst")).count()
    };
    store.keep_compactions_within(0).unwrap();
    for round in 1..=20 {
        // The keys must overlap. Otherwise the files would only be moved.
        put(&store, 100 - round);
        put(&store, round);
        store.flush().unwrap();
        store.keep_compactions_within(64 * 1024).unwrap();
    }
    assert_eq!(tables(), 40, "nothing was compacted");
    store.keep_compactions_within(u64::MAX).unwrap();
    until_blocking("a compaction", || tables() != 40);
    assert_eq!(read(&*store.view()), 20);
}

#[test]
fn a_checkpoint_hard_links_sst_files() {
    let directory = temp_dir();
    let store = open(directory.path());
    let snapshots = snapshots(directory.path());
    (1..200).for_each(|number| put(&store, number));
    let mut sink = snapshots.create().unwrap();
    let view = store.checkpoint().unwrap().write(&mut *sink).unwrap();
    let target = sink.directory().unwrap();
    let mut tables = 0;
    for name in list(&target) {
        let known =
            name == "CURRENT" || name.starts_with("MANIFEST-") || name.starts_with("OPTIONS-");
        let table = name.ends_with(".sst");
        assert!(known || table, "{name} is not part of a snapshot");
        if table {
            assert_eq!(fs::metadata(target.join(&name)).unwrap().nlink(), 2, "{name} is linked");
            tables += 1;
        }
    }
    assert!(tables > 0);
    assert_eq!(view.scan(Keyspace(1), b"", None, Order::Ascending).count(), 199);
    assert!(view.scan(Keyspace(1), b"", None, Order::Ascending).all(|row| row.is_ok()));
}

/// A 100 GB state has at least 1,500 SST files, and a process with many clients may have few file
/// descriptors to spare.
#[test]
#[cfg(target_os = "linux")] // Reads the paths of open files from /proc.
fn a_checkpoint_of_many_sst_files_keeps_few_of_them_open() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    // Unlike its checkpoint, the store keeps files open for each keyspace.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();

    let directory = temp_dir();
    let names: Vec<String> = (0..100).map(|number| format!("keyspace-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let store = RocksState::open(&directory.path().join("state"), &names, small()).unwrap();
    let keyspaces = || (0..names.len()).map(|number| Keyspace(number as u8));
    let put = |keyspace| Mutation::Put(keyspace, Bytes::from("k"), Bytes::from("v"));
    store.commit(keyspaces().map(put).collect()).unwrap();
    let snapshots = snapshots(directory.path());
    let mut sink = snapshots.create().unwrap();
    let view = store.checkpoint().unwrap().write(&mut *sink).unwrap();
    let target = sink.directory().unwrap();
    assert!(list(&target).iter().filter(|name| name.ends_with(".sst")).count() >= names.len());
    for keyspace in keyspaces() {
        assert_eq!(view.scan(keyspace, b"", None, Order::Ascending).count(), 1);
        let open = fs::read_dir("/proc/self/fd").unwrap().filter_map(Result::ok);
        let open = open.filter_map(|file| fs::read_link(file.path()).ok());
        let tables = open.filter(|path| path.starts_with(&target)).count();
        assert!(tables < names.len() * 3 / 4, "{tables} files are open");
    }
}

#[test]
fn a_replaced_state_is_removed_with_its_last_view() {
    let directory = temp_dir();
    let store = open(directory.path());
    let snapshots = snapshots(directory.path());
    put(&store, 1);
    snapshot(&store, &snapshots);
    put(&store, 2);
    let before = store.view();
    store.install(&mut *snapshots.open_newest().unwrap()).unwrap();
    let replaced = directory.path().join("state/db-0000000000000001");
    assert!(replaced.exists());
    assert_eq!((read(&*before), read(&*store.view())), (2, 1));
    drop(before);
    assert!(!replaced.exists());
}

#[test]
fn after_a_crash_during_an_install_the_state_is_the_old_or_the_new_one() {
    let directory = temp_dir();
    let root = directory.path().join("state");
    let store = open(directory.path());
    let snapshots = snapshots(directory.path());
    put(&store, 1);
    snapshot(&store, &snapshots);
    put(&store, 2);
    store.flush().unwrap();
    let old_database = root.join("db-0000000000000001");
    let saved_database = temp_dir();
    let saved_pointer = temp_dir();
    copy(&old_database, saved_database.path());
    fs::copy(root.join("current"), saved_pointer.path().join("current")).unwrap();
    store.install(&mut *snapshots.open_newest().unwrap()).unwrap();
    drop(store);

    // The new pointer is durable, and the old database still exists.
    copy(saved_database.path(), &old_database);
    let store = open(directory.path());
    assert!(store.install_unfinished());
    assert_eq!(read(&*store.view()), 1);
    assert!(!old_database.exists());
    drop(store);

    // The new database exists, but the pointer was not yet replaced.
    copy(saved_database.path(), &old_database);
    fs::rename(root.join("current"), root.join("current.tmp")).unwrap();
    fs::copy(saved_pointer.path().join("current"), root.join("current")).unwrap();
    let store = open(directory.path());
    assert!(!store.install_unfinished());
    assert_eq!(read(&*store.view()), 2);
    assert_eq!(list(&root), ["current", "db-0000000000000001", "identity", "lock"]);
}

#[test]
fn files_left_by_a_crash_are_removed() {
    let directory = temp_dir();
    let root = directory.path().join("state");
    // Without an identity the creation did not finish.
    for name in ["db-0000000000000001", "db-0000000000000007"] {
        fs::create_dir_all(root.join(name)).unwrap();
        fs::write(root.join(name).join("CURRENT"), "half").unwrap();
    }
    let store = open(directory.path());
    put(&store, 1);
    store.flush().unwrap();
    drop(store);
    for name in ["db-0000000000000009", "pin-0000000000000003", "pin-0000000000000004.tmp"] {
        fs::create_dir(root.join(name)).unwrap();
        fs::write(root.join(name).join("000001.sst"), "half").unwrap();
    }
    fs::write(root.join("current.tmp"), "half").unwrap();
    assert_eq!(read(&*open(directory.path()).view()), 1);
    assert_eq!(list(&root), ["current", "db-0000000000000001", "identity", "lock"]);
}

/// If the error was damage, the rejections say so too, since a repair can then replace the state.
#[test]
fn after_an_error_all_writes_are_rejected() {
    for is_damage in [false, true] {
        let directory = temp_dir();
        let store = open(directory.path());
        put(&store, 1);
        let database = directory.path().join("state/db-0000000000000001");
        fs::remove_dir_all(&database).unwrap();
        if !is_damage {
            fs::write(&database, "not a directory").unwrap();
        }

        store.flush().unwrap_err();
        for rejected in [store.flush(), store.commit(vec![]), store.finish_install()] {
            let rejected = rejected.unwrap_err();
            let expected = if is_damage { "is corrupt" } else { "an earlier write failed" };
            assert!(rejected.to_string().contains(expected), "{rejected}");
            assert_eq!(rejected.is_damage(), is_damage);
        }
        assert!(store.checkpoint().is_err());
    }
}

/// The members of a cluster may use different stores.
#[test]
fn memory_and_rocksdb_read_each_others_snapshots() {
    let directory = temp_dir();
    let snapshots = snapshots(directory.path());
    let on_disk = open(directory.path());
    // More than one batch.
    (1..=2_000).for_each(|number| put(&on_disk, number));
    snapshot(&on_disk, &snapshots);

    let in_memory = MemoryState::open(&MemoryDisk::new(), &KEYSPACES).unwrap();
    in_memory.install(&mut *snapshots.open_newest().unwrap()).unwrap();
    assert_eq!(all(&*in_memory.view()), all(&*on_disk.view()));
    put(&in_memory, 2_001);
    snapshot(&in_memory, &snapshots);

    on_disk.install(&mut *snapshots.open_newest().unwrap()).unwrap();
    on_disk.finish_install().unwrap();
    assert_eq!(all(&*on_disk.view()), all(&*in_memory.view()));
    drop(on_disk);
    assert_eq!(read(&*open(directory.path()).view()), 2_001, "it is durable");
}

/// The state is compacted while it is written. Compacting all of it at once later would need a lot
/// of space.
#[test]
fn an_installed_state_from_memory_is_compacted_though_other_compactions_wait() {
    let directory = temp_dir();
    let snapshots = snapshots(directory.path());
    let in_memory = MemoryState::open(&MemoryDisk::new(), &KEYSPACES).unwrap();
    let value = random_bytes(1024 * 1024);
    let row = |key| Mutation::Put(Keyspace(1), Bytes::copy_from_slice(&[key]), value.clone());
    in_memory.commit((0..64).map(row).collect()).unwrap();
    snapshot(&in_memory, &snapshots);

    let mut config = small();
    config.options.compactions_wait_for_space = true;
    let on_disk = RocksState::open(&directory.path().join("state"), &KEYSPACES, config).unwrap();
    on_disk.install(&mut *snapshots.open_newest().unwrap()).unwrap();
    let mut needed = 0;
    let first_step = &mut |bytes| {
        needed = needed.max(bytes);
        needed < 1024 * 1024
    };
    on_disk.reclaim(first_step).unwrap();
    // Left in level 0, all 64 MiB would be compacted at once.
    assert!((1..16).contains(&(needed >> 20)), "a compaction needs {needed} bytes");
}

#[test]
fn an_unknown_snapshot_is_rejected_and_leaves_no_files() {
    let directory = temp_dir();
    let store = open(directory.path());
    let snapshots = snapshots(directory.path());
    let mut sink = snapshots.create().unwrap();
    sink.begin_file("state").unwrap();
    sink.write(b"SOMEBODY'S").unwrap();
    sink.finish(meta()).unwrap();
    let rejected = store.install(&mut *snapshots.open_newest().unwrap()).unwrap_err().to_string();
    assert!(rejected.contains("another kind of store"), "{rejected}");
    drop(store);
    let store = open(directory.path());
    assert!(!store.install_unfinished());
    let root = directory.path().join("state");
    assert_eq!(list(&root), ["current", "db-0000000000000001", "identity", "lock"]);
}

#[test]
fn a_wrong_directory_is_rejected() {
    let directory = temp_dir();
    let root = directory.path().join("state");
    let store = open(directory.path());
    let rejected = |keyspaces: &[&str], config, what: &str| {
        let error = RocksState::open(&root, keyspaces, config).expect_err("opening must fail");
        assert!(matches!(error, StorageError::Rejected { .. }), "{error}");
        assert!(error.to_string().contains(what), "{error}");
        assert!(error.to_string().contains("state"), "{error}");
    };
    rejected(&KEYSPACES, small(), "another process uses it");
    let view = store.view();
    drop(store);
    rejected(&KEYSPACES, small(), "drop all views");
    drop(view);
    rejected(&KEYSPACES, RocksConfig { node: NodeId(2), ..small() }, "belongs to node");
    rejected(&KEYSPACES, RocksConfig { cluster: 8, ..small() }, "belongs to cluster");
    rejected(&["one"], small(), "written with the keyspaces");
    rejected(&["one", "two", "three"], small(), "written with the keyspaces");
    let id = open(directory.path()).storage_id();
    let again = RocksState::open(&root, &KEYSPACES, RocksConfig { seed: 99, ..small() }).unwrap();
    assert_eq!(again.storage_id(), id, "another seed does not change the id");
}

const KEYSPACES: [&str; 2] = ["one", "two"];

/// Small memtables, so that flushes and compactions are frequent.
fn small() -> RocksConfig {
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.block_cache_bytes = 1024 * 1024;
    config.options.write_buffer_bytes = 64 * 1024;
    config.options.bloom_filter_keyspaces = vec!["two".to_owned()];
    config.options.appended_keyspaces = vec!["two".to_owned()];
    config
}

fn open(directory: &Path) -> RocksState {
    RocksState::open(&directory.join("state"), &KEYSPACES, small()).expect("open store")
}

/// Commits a number as the value of the key `number`, and a row whose key is the number.
fn put(store: &dyn StateStore, number: u64) {
    let bytes = Bytes::copy_from_slice(&number.to_be_bytes());
    let value = Bytes::from(vec![number as u8; 2_000]);
    store
        .commit(vec![
            Mutation::Put(Keyspace(0), Bytes::from_static(b"number"), bytes.clone()),
            Mutation::Put(Keyspace(1), bytes, value),
        ])
        .expect("commit batch");
}

/// The value of the key `number`.
fn read(view: &dyn StateView) -> u64 {
    number(view.get(Keyspace(0), b"number").expect("read state"))
}

fn all(view: &dyn StateView) -> Vec<(Bytes, Bytes)> {
    let rows = |keyspace| view.scan(Keyspace(keyspace), b"", None, Order::Ascending);
    rows(0).chain(rows(1)).collect::<Result<_, _>>().expect("read state")
}

fn durable(store: &RocksState) -> u64 {
    number(store.durable_get(Keyspace(0), b"number").expect("read state"))
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| {
        u64::from_be_bytes(value[..].try_into().expect("the counter is 8 bytes"))
    })
}

fn snapshot(store: &dyn StateStore, snapshots: &FileSnapshots) {
    let mut sink = snapshots.create().expect("create snapshot");
    store.checkpoint().expect("prepare checkpoint").write(&mut *sink).expect("write checkpoint");
    sink.finish(meta()).expect("finish snapshot");
}

fn snapshots(directory: &Path) -> FileSnapshots {
    let files = OsFiles::new(directory.join("snapshots")).expect("create directory");
    FileSnapshots::open(Arc::new(files)).expect("open store")
}

fn meta() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]))
}

fn list(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("list directory");
    let name = |entry: Result<fs::DirEntry, _>| {
        entry.expect("read directory entry").file_name().into_string()
    };
    let mut names: Vec<_> = entries.map(|entry| name(entry).expect("file name is UTF-8")).collect();
    names.sort();
    names
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create directory");
    for name in list(from) {
        fs::copy(from.join(&name), to.join(&name)).expect("copy file");
    }
}

/// Incompressible bytes.
fn random_bytes(length: usize) -> Bytes {
    let mut random = Random::new(1);
    (0..length).map(|_| random.bits() as u8).collect()
}
