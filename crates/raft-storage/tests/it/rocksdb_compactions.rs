//! The compactions of a RocksDB state on a nearly full disk, and with a damaged file.

use std::collections::BTreeMap;
use std::fs;

use balsa_raft_core::{NodeId, Random};
use balsa_raft_storage::rocksdb::{RocksConfig, RocksState};
use balsa_raft_storage::{Keyspace, Mutation, StateStore, StorageError};
use balsa_testkit::wait::until_blocking;
use bytes::Bytes;

use crate::support::{TempDir, temp_dir};

const MEMTABLE_BYTES: u64 = 64 << 10;
const VALUE_BYTES: u64 = 1000;

const ONE: Keyspace = Keyspace(0);
const TWO: Keyspace = Keyspace(1);

#[test]
fn the_space_that_is_kept_free_is_enough_for_every_step_and_less_than_the_state() {
    let mut state = State::new(1);
    state.put(ONE, 0..4000);
    state.reclaim().expect("compact");
    state.delete((0..4000).step_by(2));

    let full_bytes = state.store.size_bytes();
    let free_bytes = state.store.space_needs().reclaim_bytes;
    assert!(free_bytes < full_bytes / 3, "{free_bytes} bytes are kept for {full_bytes}");
    assert!(state.store.reclaim(&mut |bytes| bytes <= free_bytes).expect("compact"));
    assert!(state.store.size_bytes() < full_bytes / 10 * 6);
}

#[test]
fn deleted_rows_are_reclaimed_without_room_for_a_step_unless_a_view_keeps_them() {
    let mut state = State::new(1);
    state.store.keep_compactions_within(0).expect("pause compactions");
    state.put(ONE, 0..2000);
    let view = state.store.view();
    state.delete(10..2000);

    let has_room = &mut |bytes| bytes <= 2 * MEMTABLE_BYTES;
    assert!(!state.store.reclaim(has_room).expect("compact"));
    drop(view);
    assert!(state.store.reclaim(has_room).expect("compact"));
    assert!(state.store.size_bytes() < MEMTABLE_BYTES);
    state.check();
}

#[test]
fn the_small_files_of_many_flushes_are_merged_if_there_is_room() {
    let mut state = State::new(1);
    let tables = |state: &State| {
        let tables = state.store.checksummed_files().expect("list the tables");
        tables.into_iter().map(|table| table.name).collect::<Vec<_>>()
    };
    (0..100).for_each(|number| state.put(ONE, [number]));
    let state = state.restart();

    state.store.merge_small_files(&mut |_| false).expect("merge");
    assert!(tables(&state).len() >= 100);
    state.store.merge_small_files(&mut |_| true).expect("merge");
    assert!(tables(&state).len() < 50, "{:?}", tables(&state));
    state.store.merge_small_files(&mut |_| panic!("nothing is left to merge")).expect("merge");
    state.check();
}

#[test]
fn compactions_go_around_a_damaged_file() {
    (0..2).for_each(compact_around_a_damaged_file);
}

#[test]
fn no_compaction_reads_a_damaged_file_of_any_level() {
    damage_any_file(0, 1200);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn compactions_avoid_damaged_files_long() {
    for seed in 2..12 {
        compact_around_a_damaged_file(seed);
        damage_any_file(seed, 3000);
    }
}

/// Damages two files among the overlapping levels that random writes leave.
fn damage_any_file(seed: u64, keys: u64) {
    println!("seed {seed}");
    let mut state = State::new(seed);
    let shuffled = |step: u64| (0..keys).map(move |number| number * step % keys);
    state.put(ONE, shuffled(1777));
    let mut state = state.restart();

    // The list begins with level 0, around which there is no way.
    let tables = state.store.checksummed_files().expect("list the tables").split_off(4);
    for _ in 0..2 {
        let table = &tables[state.random.below(tables.len() as u64) as usize];
        let path = table.files.real_path(&table.name).expect("a real file");
        let mut bytes = fs::read(&path).expect("read the table");
        bytes[100] = bytes[100].wrapping_add(1);
        fs::write(path, bytes).expect("write the table");
    }
    state.store.suspect_damage(true);
    state.store.keep_compactions_within(u64::MAX).expect("pause compactions");

    for step in [7, 11] {
        state.put(ONE, shuffled(step));
        let result = state.reclaim();
        assert!(matches!(result, Ok(()) | Err(StorageError::Rejected { .. })), "{result:?}");
    }
    // A compaction that had read the damage would make this fail.
    state.put(TWO, 0..1);
    state.check();
}

/// Damages one file of the last level. Then overwrites all rows many times, or for an odd seed
/// replaces them with rows that are appended.
fn compact_around_a_damaged_file(seed: u64) {
    const KEYS: u64 = 600;
    println!("seed {seed}");
    let mut state = State::new(seed);
    state.put(ONE, 0..KEYS);
    state.reclaim().expect("compact");
    let victim = state.random.below(KEYS);
    let value = state.rows[&key(victim)].clone();
    state.damage(&value);

    let mut numbers = 0..KEYS;
    for round in 0..12 {
        if seed.is_multiple_of(2) {
            let shuffled: Vec<_> = numbers.clone().map(|at| at * 7 % numbers.end).collect();
            state.put(ONE, shuffled);
        } else {
            state.delete(numbers.clone());
            numbers = numbers.end..numbers.end + KEYS;
            state.put(ONE, numbers.clone());
        }
        state.store.compact_around_damage(&mut |_| true).expect("compact around the damage");
        if round % 4 == 3 {
            state.reclaim().expect("compact");
        }
        let bytes = state.store.size_bytes();
        assert!(bytes < 6 * KEYS * VALUE_BYTES, "{bytes} bytes after round {round}");
    }
    state.check();
}

#[test]
fn a_damaged_file_in_level_0_pauses_only_its_own_keyspace() {
    let mut state = State::new(1);
    state.put(ONE, 0..10);
    state.damage(&state.rows[&key(5)].clone());
    for _ in 0..10 {
        state.put(ONE, 0..10);
        state.put(TWO, 0..100);
    }

    let before = state.store.size_bytes();
    let result = state.store.compact_around_damage(&mut |_| true);
    assert!(matches!(result, Err(StorageError::Rejected { .. })), "{result:?}");
    until_blocking("a compaction", || state.store.size_bytes() < before / 2);
    let error = state.reclaim().expect_err("one keyspace cannot be compacted");
    assert!(error.to_string().contains("keyspace one"), "{error}");
    state.put(ONE, 0..10);
}

#[test]
fn a_failed_read_pauses_compactions_until_the_files_are_found_intact() {
    let mut state = State::new(1);
    state.store.observe_damage(Box::new(|_| {}));
    state.put(ONE, 0..10);
    let value = state.rows[&key(5)].clone();
    state.flip(&value);
    assert!(state.store.view().get(ONE, &key(5)).is_err_and(|error| error.is_damage()));
    for _ in 0..10 {
        state.put(ONE, 0..10);
    }

    let before = state.store.size_bytes();
    assert!(before > 100 * VALUE_BYTES, "{before} bytes are left");
    state.flip(&value);
    state.store.compact_around_damage(&mut |_| true).expect("verify the files");
    until_blocking("a compaction", || state.store.size_bytes() < before / 2);
}

/// A store, and the rows that it should have in the keyspace [`ONE`].
struct State {
    store: RocksState,
    rows: BTreeMap<Bytes, Bytes>,
    random: Random,
    directory: TempDir,
}

impl State {
    fn new(seed: u64) -> State {
        let directory = temp_dir();
        let store = open(&directory);
        store.keep_compactions_within(u64::MAX).expect("allow compactions");
        State { store, rows: BTreeMap::new(), random: Random::new(seed), directory }
    }

    /// Opens the store again, which ends its compactions.
    fn restart(self) -> State {
        drop(self.store);
        State { store: open(&self.directory), ..self }
    }

    /// Writes random values, and flushes them.
    fn put(&mut self, keyspace: Keyspace, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            let value: Bytes = (0..VALUE_BYTES).map(|_| self.random.bits() as u8).collect();
            if keyspace == ONE {
                self.rows.insert(key(number), value.clone());
            }
            self.store.commit(vec![Mutation::Put(keyspace, key(number), value)]).expect("commit");
        }
        self.store.flush().expect("flush");
    }

    fn delete(&mut self, numbers: impl Iterator<Item = u64>) {
        for number in numbers {
            self.rows.remove(&key(number));
            self.store.commit(vec![Mutation::Delete(ONE, key(number))]).expect("commit");
        }
        self.store.flush().expect("flush");
    }

    fn reclaim(&self) -> Result<(), StorageError> {
        self.store.reclaim(&mut |_| true).map(|is_done| assert!(is_done))
    }

    /// Damages the file that holds this value, and tells the store as a node would.
    fn damage(&self, value: &[u8]) {
        self.store.suspect_damage(true);
        self.store.keep_compactions_within(u64::MAX).expect("pause compactions");
        self.flip(value);
    }

    /// Flips a bit in the first byte of this value, which is found by its other bytes.
    fn flip(&self, value: &[u8]) {
        let mut copies = 0;
        for table in self.store.checksummed_files().expect("list the tables") {
            let path = table.files.real_path(&table.name).expect("a real file");
            let mut bytes = fs::read(&path).expect("read the table");
            if let Some(at) = bytes.windows(32).position(|found| found == &value[1..33]) {
                bytes[at - 1] ^= 1;
                fs::write(path, bytes).expect("write the table");
                copies += 1;
            }
        }
        assert_eq!(copies, 1);
    }

    fn check(&self) {
        let view = self.store.view();
        for (key, value) in &self.rows {
            assert_eq!(view.get(ONE, key).expect("read a row").as_ref(), Some(value));
        }
    }
}

fn open(directory: &TempDir) -> RocksState {
    let mut config = RocksConfig::new(NodeId(1), 7, 42);
    config.options.write_buffer_bytes = MEMTABLE_BYTES as usize;
    config.options.compactions_wait_for_space = true;
    RocksState::open(directory.path(), &["one", "two"], config).expect("open store")
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
