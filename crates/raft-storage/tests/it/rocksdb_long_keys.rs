//! Long keys on RocksDB behave like any others, and cost the others nothing.

use std::path::{Path, PathBuf};

use balsa_raft_core::{NodeId, Random};
use balsa_raft_storage::memory::{MemoryDisk, MemoryState};
use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
use balsa_raft_storage::{Keyspace, Mutation, Order, StateStore, StateView};
use bytes::Bytes;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use crate::support::temp_dir;

const KEYSPACES: [&str; 2] = ["one", "two"];
const ONE: Keyspace = Keyspace(0);

/// The lengths at which the store splits a key.
const HEAD_BYTES: usize = 1 << 10;
const SEGMENT_BYTES: usize = 16 << 10;

const FILE_BYTES: usize = 4 << 20;

#[test]
fn long_keys_match_the_store_in_memory() {
    compare_with_memory(3);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn long_keys_match_the_store_in_memory_long() {
    compare_with_memory(100);
}

fn compare_with_memory(seeds: u64) {
    for seed in 0..seeds {
        let mut random = Random::new(seed);
        let directory = temp_dir();
        let store = open(directory.path(), FILE_BYTES);
        let model = MemoryState::open(&MemoryDisk::new(), &KEYSPACES).unwrap();
        let keys: Vec<Bytes> = (0..30).map(|_| key_near_a_split(&mut random)).collect();

        for step in 0..40 {
            let mutation = |_| {
                let keyspace = Keyspace(random.below(2) as u8);
                let key = keys[random.below(keys.len() as u64) as usize].clone();
                if random.one_in(2) {
                    Mutation::Put(keyspace, key, random_bytes(&mut random, 4).into())
                } else {
                    Mutation::Delete(keyspace, key)
                }
            };
            let batch: Vec<Mutation> = (0..step % 20).map(mutation).collect();
            store.commit(batch.clone()).unwrap();
            model.commit(batch).unwrap();

            let found = store.view();
            let expected = model.view();
            for key in &keys[step % 3 * 10..][..10] {
                let at = format!("seed {seed}, step {step}");
                assert_eq!(found.get(ONE, key).unwrap(), expected.get(ONE, key).unwrap(), "{at}");

                let end = (!random.one_in(4)).then(|| key_near_a_split(&mut random));
                let order = if random.one_in(2) { Order::Ascending } else { Order::Descending };
                let scan = |view: &dyn StateView| -> Vec<_> {
                    view.scan(ONE, key, end.as_deref(), order).map(Result::unwrap).collect()
                };
                assert!(scan(&*found) == scan(&*expected), "{at}: the scans differ");

                let start = if random.one_in(2) { &key[..] } else { &[] };
                let target = key_near_a_split(&mut random);
                let walk = |view: &dyn StateView| {
                    let mut cursor = view.cursor(ONE, start, end.as_deref());
                    let mut rows = Vec::new();
                    while let Some((key, value)) = cursor.next().unwrap() {
                        rows.push((key.to_vec(), value.to_vec()));
                        if rows.len() == 2 && *key < *target {
                            cursor.seek(&target);
                        }
                    }
                    rows
                };
                assert!(walk(&*found) == walk(&*expected), "{at}: the cursors differ");
            }
        }

        store.flush().unwrap();
        for key in &keys {
            let expected = model.view().get(ONE, key).unwrap();
            assert_eq!(store.durable_get(ONE, key).unwrap(), expected, "seed {seed}");
        }

        let deletions = |key: &Bytes| [0, 1].map(|at| Mutation::Delete(Keyspace(at), key.clone()));
        for keys in keys.chunks(7) {
            store.commit(keys.iter().flat_map(deletions).collect()).unwrap();
        }
        assert!(store.reclaim(&mut |_| true).unwrap());
        assert_eq!(store.size_bytes(), 0, "seed {seed}: deleted keys have left rows behind");
    }
}

/// A key that shares long prefixes with others, and ends or differs near a place where it is split.
fn key_near_a_split(random: &mut Random) -> Bytes {
    let mut key = Vec::new();
    for part in 0..=random.below(4) as usize {
        key.resize(HEAD_BYTES + part * SEGMENT_BYTES - 1, 0);
        key.push(if random.one_in(4) { 0xff } else { 0 });
    }
    key.truncate(key.len() - random.below(2) as usize);
    key.extend((0..random.below(3)).map(|_| [0, 1, 0xff][random.below(3) as usize]));
    key.into()
}

/// An index needs a long key to separate two keys that differ only at their ends.
#[test]
fn a_lookup_reads_little_however_long_other_keys_are() {
    for key_bytes in [HEAD_BYTES - 10, 2 * SEGMENT_BYTES, 256 << 10] {
        let mut random = Random::new(1);
        let directory = temp_dir();
        let store = open(directory.path(), FILE_BYTES);
        let mut batch = vec![Mutation::Put(ONE, "short".into(), "value".into())];
        for _ in 0..FILE_BYTES / 2 / key_bytes / 2 {
            let prefix = random_bytes(&mut random, key_bytes);
            // The value ends the block, so that the index must separate the two keys.
            for (last, value_bytes) in [(0, 4096), (1, 0)] {
                let key = [&b"long"[..], &prefix, &[last]].concat();
                batch.push(Mutation::Put(ONE, key.into(), vec![0; value_bytes].into()));
            }
        }
        store.commit(batch).unwrap();
        assert!(store.reclaim(&mut |_| true).unwrap());
        let view = store.view();
        assert!(view.disk_bytes(ONE, b"long", Some(b"lonh")) > FILE_BYTES as u64 / 8);
        assert!(view.disk_bytes(ONE, b"short", None) < 64 << 10);

        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();
        assert_eq!(view.get(ONE, b"short").unwrap(), Some("value".into()));
        assert_eq!(view.scan(ONE, b"s", Some(b"t"), Order::Ascending).count(), 1);

        let bytes = counters.metric(PerfMetric::BlockReadByte);
        assert!((1..128 << 10).contains(&bytes), "{bytes} bytes read beside keys of {key_bytes}");
    }
}

#[test]
fn a_scan_seeks_once_for_each_row_of_a_long_key() {
    const SEGMENTS: usize = 6;
    let directory = temp_dir();
    let store = open(directory.path(), FILE_BYTES);
    let key = vec![7; HEAD_BYTES + SEGMENTS * SEGMENT_BYTES];
    store.commit(vec![Mutation::Put(ONE, key.into(), Bytes::new())]).unwrap();

    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    assert_eq!(store.view().scan(ONE, b"", None, Order::Ascending).count(), 1);
    assert_eq!(counters.metric(PerfMetric::SeekOnMemtableCount), 1 + SEGMENTS as u64);
}

/// RocksDB keeps the first and the last key of each file in memory, and lists them in its manifest.
#[test]
fn the_list_of_files_has_no_long_keys() {
    const KEY_BYTES: usize = 1 << 20;
    let directory = temp_dir();
    let store = open(directory.path(), FILE_BYTES);
    store.commit(vec![Mutation::Put(ONE, vec![7; KEY_BYTES].into(), Bytes::new())]).unwrap();
    store.flush().unwrap();

    let is_manifest = |path: &PathBuf| path.to_string_lossy().contains("MANIFEST");
    let manifest = files_of(directory.path()).find(is_manifest).expect("a database has a manifest");
    let bytes = manifest.metadata().unwrap().len() as usize;
    assert!(bytes < 4 * SEGMENT_BYTES, "{bytes} bytes");
}

/// A compaction builds the index of a file in memory.
#[test]
fn the_index_of_a_file_is_limited_even_if_its_keys_compress_well() {
    const KEYS: u32 = 2000;
    const FILE_BYTES: usize = 256 << 10;
    let directory = temp_dir();
    let store = open(directory.path(), FILE_BYTES);
    let put = |number: u32| {
        let key = [&[0; HEAD_BYTES - 4][..], &number.to_be_bytes()].concat();
        Mutation::Put(ONE, key.into(), vec![0; 4096].into())
    };
    store.commit((0..KEYS).map(put).collect()).unwrap();
    assert!(store.reclaim(&mut |_| true).unwrap());

    let paths = files_of(directory.path());
    let files =
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst")).count();
    let index_bytes = KEYS as usize * HEAD_BYTES;
    assert!(index_bytes / files < 2 * FILE_BYTES, "{files} files");
}

/// Opens a store whose cache is smaller than a large index.
fn open(directory: &Path, file_bytes: usize) -> RocksState {
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.block_cache_bytes = 128 << 10;
    config.options.write_buffer_bytes = file_bytes;
    RocksState::open(directory, &KEYSPACES, config).expect("open store")
}

/// The files of a store's first database.
fn files_of(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = directory.join("db-0000000000000001").read_dir().expect("list the database");
    entries.map(|entry| entry.expect("list the database").path())
}

/// Incompressible bytes.
fn random_bytes(random: &mut Random, length: usize) -> Vec<u8> {
    (0..length).map(|_| random.bits() as u8).collect()
}
