//! The conformance suite for log stores.
//!
//! After a crash, the store must hold a prefix of the writes, and that prefix must include every
//! acknowledged write. The hard state is therefore never older than the last acknowledged one, and
//! no acknowledged entry is missing.
//!
//! The store must also not report an entry as committed unless it was told that the entry is
//! committed. Otherwise the node would apply an entry that the next leader may still replace.

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_raft_core::{
    Entry, EntryKind, HardState, Incarnation, Index, LogId, LogSizes, Membership, NodeId, Random,
    RequestId, SnapshotMeta, Term,
};
use bytes::Bytes;

use super::{bootstrap, read_during};
use crate::error::StorageError;
use crate::log_store::{LogReader, LogStore, LogWrite};

/// Opens a log store repeatedly on one disk, and injects faults into the disk.
pub trait LogFixture {
    /// Opens the store. A new store's log starts after `bootstrap`. The previous store has already
    /// been dropped.
    ///
    /// # Errors
    ///
    /// Any error from opening the store.
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Box<dyn LogStore>, StorageError>;

    /// Schedules a crash at an upcoming disk operation, where 1 is the next one. That operation and
    /// all later ones fail until [`LogFixture::restart`]. Returns false if the fixture cannot
    /// inject crashes, in which case the checks that need them are skipped.
    fn crash_at(&mut self, operation: u64) -> bool;

    /// Makes exactly one upcoming disk operation fail, where 1 is the next one. Returns false if
    /// the fixture cannot inject errors.
    fn fail_at(&mut self, operation: u64) -> bool;

    /// Restarts the machine, whether or not it has crashed. Unsynced data may be lost, and
    /// scheduled faults are cancelled. The store has already been dropped.
    fn restart(&mut self);
}

/// How many injected errors in a row must have no effect before the suite stops injecting them.
///
/// The suite makes the first disk operation of a run fail, then the second, and so on. It should
/// stop after the run's last operation, where an injected error has no effect. But a store may also
/// tolerate some errors, for example in a file that only holds hints. So the suite stops only after
/// several such errors in a row.
const TOLERATED_ERRORS: u64 = 8;

/// Runs the log store suite. `make` returns an empty disk for a seed.
///
/// # Panics
///
/// If a check fails. The message includes the seed.
pub fn log_store(make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>) {
    log_store_with_seeds(12, make);
}

/// Like [`log_store`], which uses 12 seeds. The time is roughly proportional to `seeds`.
///
/// # Panics
///
/// If a check fails, or if `seeds` is 0.
pub fn log_store_with_seeds(seeds: u64, make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>) {
    assert!(seeds > 0, "the suite needs at least one seed");
    let restored = SnapshotMeta { position: LogId::new(3, 70), ..bootstrap() };
    a_new_store_is_empty(&mut *make(1), &bootstrap());
    a_new_store_is_empty(&mut *make(1), &restored);
    reads_respect_their_limits(&mut *make(2));
    invalid_writes_are_rejected(make);
    only_noted_entries_are_committed(make);
    rare_writes_match_the_model(make);

    for seed in 0..5 * seeds {
        random_runs_match_the_model(seed, &mut *make(seed));
    }

    reads_work_during_writes(35 * seeds, &mut *make(3));

    for seed in 0..seeds {
        a_crash_at_any_operation_loses_nothing(seed, make);
    }

    for seed in 0..(2 * seeds).div_ceil(3) {
        a_crash_during_recovery_loses_nothing(seed, make);
        after_an_error_all_writes_are_rejected_until_a_restart(seed, make);
    }
}

fn a_new_store_is_empty(fixture: &mut dyn LogFixture, base: &SnapshotMeta) {
    let model = Model::new(base.clone());
    for _ in 0..2 {
        let store = fixture.open(base).expect("open new store");
        assert_eq!(model.difference(&*store), None, "a new store");
        assert_eq!(store.recovered().cut_off_bytes, 0, "a new store has nothing to truncate");
        drop(store);
        fixture.restart();
    }
}

fn reads_respect_their_limits(fixture: &mut dyn LogFixture) {
    let mut store = fixture.open(&bootstrap()).expect("open new store");
    for index in 1..=50 {
        store.write(&[LogWrite::Append(vec![command(1, index, 100)])]).expect("write to log");
    }

    let reader = store.reader();
    let read = |first, last, bytes| {
        let read = reader.read(Index(first), Index(last), bytes).expect("read entries");
        assert!(read.iter().zip(first..).all(|(entry, index)| entry.index.0 == index));
        read.len() as u64
    };

    let size = 100 + Entry::OVERHEAD;
    assert_eq!(read(7, 7, u64::MAX), 1, "no more than requested");
    assert_eq!(read(7, 50, 0), 1, "at least one");
    assert_eq!(read(7, 50, size * 3), 3, "as many as fit");
    assert_eq!(read(7, 50, size * 4 - 1), 3, "and not one more");
    assert!(read(40, 99, u64::MAX) <= 11, "not beyond the end");

    for (first, last) in [(0, 5), (51, 60), (9, 8)] {
        let read = reader.read(Index(first), Index(last), u64::MAX);
        let is_missing = matches!(read, Err(StorageError::Missing { .. }));
        assert!(is_missing, "{first} to {last} must be missing");
    }
}

/// Attempts invalid writes. After each one, the log must still have its three entries.
fn invalid_writes_are_rejected(make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>) {
    let beyond = SnapshotMeta { position: command(1, 9, 0).position(), ..bootstrap() };
    let other_term = SnapshotMeta { position: LogId::new(2, 2), ..bootstrap() };
    let invalid = [
        LogWrite::Append(vec![]),
        LogWrite::Append(vec![command(1, 5, 0)]),
        LogWrite::Append(vec![command(1, 4, 0), command(1, 6, 0)]),
        LogWrite::Append(vec![command(0, 4, 0)]),
        LogWrite::Purge(beyond),
        LogWrite::Purge(other_term),
    ];

    for write in invalid {
        let mut fixture = make(4);
        let mut store = fixture.open(&bootstrap()).expect("open new store");
        let good: Vec<_> = (1..=3).map(|index| command(1, index, 0)).collect();
        store.write(&[LogWrite::Append(good)]).expect("write to log");
        assert!(store.write(std::slice::from_ref(&write)).is_err(), "{write:?} was accepted");
        assert!(store.write(&[hard_state(2)]).is_err(), "a write after {write:?} was accepted");

        drop(store);
        fixture.restart();
        let store = fixture.open(&bootstrap()).expect("reopen store");
        assert_eq!(store.recovered().log.last().index, Index(3), "after {write:?}");
    }
}

/// Calls `note_committed` with each possible index of a log with five entries, including an index
/// beyond its end, and checks the commit index after reopening.
fn only_noted_entries_are_committed(make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>) {
    for noted in (0..=6).map(Index) {
        let mut fixture = make(5);
        let mut model = Model { noted, ..Model::new(bootstrap()) };
        let mut store = fixture.open(&bootstrap()).expect("open new store");
        let append = LogWrite::Append((1..=5).map(|index| command(1, index, 10)).collect());
        model.apply(&append);
        store.write(&[append]).expect("write to log");

        if noted > Index::ZERO {
            store.note_committed(noted).expect("note commit index");
        }
        model.apply(&hard_state(2));
        store.write(&[hard_state(2)]).and_then(|()| store.idle()).expect("write to log");
        drop(store);

        // Reopen once before simulating a restart, because a restart may lose the unsynced commit
        // index.
        for _ in 0..2 {
            let store = fixture.open(&bootstrap()).expect("reopen store");
            assert_eq!(model.difference(&*store), None, "seed 5: after noting {noted}");
            drop(store);
            fixture.restart();
        }
    }
}

/// Tests the kinds of writes that a short random run may miss, each on a log with five entries and
/// a vote.
fn rare_writes_match_the_model(make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>) {
    let meta = |term, index| SnapshotMeta { position: LogId::new(term, index), ..bootstrap() };
    let no_vote = LogWrite::HardState(HardState { term: Term(2), vote: None });
    let entries = LogWrite::Append((1..=5).map(|index| command(1, index, 10)).collect());
    let rare = [
        LogWrite::Append(vec![command(2, 2, 10)]),
        LogWrite::Purge(meta(1, 5)),
        LogWrite::Reset(meta(2, 3)),
        LogWrite::Reset(meta(2, 9)),
    ];

    for write in rare {
        let mut fixture = make(6);
        let mut model = Model::new(bootstrap());
        let mut store = fixture.open(&bootstrap()).expect("open new store");
        for write in [&no_vote, &entries, &hard_state(2), &write] {
            model.apply(write);
            store.write(std::slice::from_ref(write)).expect("write to log");
        }
        assert_eq!(model.difference_in_entries(&*store.reader()), None, "seed 6: after {write:?}");

        drop(store);
        fixture.restart();
        let store = fixture.open(&bootstrap()).expect("reopen store");
        assert_eq!(model.difference(&*store), None, "seed 6: after {write:?} and a restart");
    }
}

fn random_runs_match_the_model(seed: u64, fixture: &mut dyn LogFixture) {
    let mut random = Random::new(seed);
    let mut model = Model::new(bootstrap());
    let mut was_clean = true;
    for run in 0..6 {
        let opened = fixture.open(&bootstrap());
        let mut store = opened.unwrap_or_else(|error| panic!("seed {seed}, run {run}: {error}"));
        let difference = model.difference(&*store);
        assert_eq!(difference, None, "seed {seed}: found in run {run}");
        let is_torn = store.recovered().cut_off_bytes > 0;
        assert!(!(was_clean && is_torn), "seed {seed}: a torn group after a clean shutdown");

        // A node keeps one reader for as long as it runs.
        let reader = store.reader();
        for group in 0..random.below(25) {
            if let Some(index) = model.draw_commit(&mut random) {
                store.note_committed(index).expect("note commit index");
            }
            store.write(&random_group(&mut model, &mut random)).expect("write to log");
            if random.one_in(4) {
                store.idle().expect("idle the log");
            }
            if random.one_in(4) {
                let difference = model.difference_in_entries(&*reader);
                assert_eq!(difference, None, "seed {seed}: read in run {run}, group {group}");
            }
        }

        drop((store, reader));
        was_clean = random.one_in(2);
        if !was_clean {
            fixture.restart();
        }
    }
}

fn reads_work_during_writes(groups: u64, fixture: &mut dyn LogFixture) {
    let mut store = fixture.open(&bootstrap()).expect("open store");
    let mut model = Model::new(bootstrap());
    let readers = [0, 1].map(|seed| random_reads(seed, store.reader()));

    let write = || {
        let mut random = Random::new(77);
        for _ in 0..groups {
            store.write(&random_group(&mut model, &mut random)).expect("write to log");
            store.idle().expect("idle the log");
        }
    };
    let [one, other] = readers;
    read_during(one, || read_during(other, write));

    assert_eq!(model.difference_in_entries(&*store.reader()), None, "after all writes");
}

/// Returns a function that performs one random read of the log each time it is called. The log may
/// be written concurrently.
fn random_reads(seed: u64, reader: Arc<dyn LogReader>) -> impl FnMut() + Send {
    let mut random = Random::new(seed);
    let mut first = 1;
    move || match reader.read(Index(first), Index(first + 20), 1 + random.below(4_000)) {
        Ok(read) => {
            assert!(!read.is_empty(), "a successful read returns at least one entry");
            for (entry, index) in read.iter().zip(first..) {
                assert_eq!(entry.index.0, index, "entries are consecutive");
            }
            first += 1 + random.below(read.len() as u64);
        }
        Err(StorageError::Missing { .. }) => first = 1 + random.below(first * 2),
        Err(error) => panic!("{error}"),
    }
}

/// A command with a payload of this length.
fn command(term: u64, index: u64, bytes: usize) -> Entry {
    Entry {
        term: Term(term),
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: 1,
        payload: Bytes::from(vec![index as u8; bytes]),
        request: None,
    }
}

fn hard_state(term: u64) -> LogWrite {
    LogWrite::HardState(HardState { term: Term(term), vote: Some(NodeId(1)) })
}

/// Groups of writes, with the expected state of the log after each write.
struct Script {
    groups: Vec<Group>,
    initial: Model,
}

struct Group {
    /// The index to pass to [`LogStore::note_committed`] before the writes.
    committed: Option<Index>,
    writes: Vec<LogWrite>,
    /// The expected state of the log before the first write of the group, and after each write.
    states: Vec<Model>,
    /// Whether [`LogStore::idle`] is called after the group.
    idle_after: bool,
}

impl Script {
    fn draw(seed: u64, groups: u64) -> Script {
        let mut random = Random::new(seed);
        let initial = Model::new(bootstrap());
        let mut model = initial.clone();
        let groups = (0..groups)
            .map(|_| {
                let committed = model.draw_commit(&mut random);
                let mut states = vec![model.clone()];
                let writes = random_group(&mut model, &mut random);
                for write in &writes {
                    let mut next = states[states.len() - 1].clone();
                    next.apply(write);
                    states.push(next);
                }
                Group { committed, writes, states, idle_after: random.one_in(3) }
            })
            .collect();
        Script { groups, initial }
    }

    /// Writes the groups until the machine crashes. Returns the states that the store may recover
    /// to, or `None` if no call failed.
    fn run(&self, fixture: &mut dyn LogFixture) -> Option<&[Model]> {
        match fixture.open(&bootstrap()) {
            Ok(mut store) => self.write(&mut *store),
            Err(_) => Some(std::slice::from_ref(&self.initial)),
        }
    }

    /// Like [`Script::run`], on an open store.
    fn write(&self, store: &mut dyn LogStore) -> Option<&[Model]> {
        for group in &self.groups {
            if group.committed.is_some_and(|index| store.note_committed(index).is_err()) {
                return Some(&group.states[..1]);
            }
            if store.write(&group.writes).is_err() {
                return Some(&group.states);
            }
            if group.idle_after && store.idle().is_err() {
                return Some(group.last_state());
            }
        }
        None
    }

    /// The only state that the store may recover to if no call failed.
    fn last_state(&self) -> &[Model] {
        self.groups.last().expect("a script has groups").last_state()
    }
}

impl Group {
    fn last_state(&self) -> &[Model] {
        &self.states[self.states.len() - 1..]
    }
}

/// Repeats a script of writes with a crash at the first disk operation, then at the second, and so
/// on.
fn a_crash_at_any_operation_loses_nothing(
    seed: u64,
    make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>,
) {
    let script = Script::draw(seed, 14);
    for operation in 1.. {
        let mut fixture = make(seed * 10_000 + operation);
        if !fixture.crash_at(operation) {
            return;
        }
        let failed = script.run(&mut *fixture);
        fixture.restart();

        // If no call failed, the script ended before the crash, or the store hid the errors.
        let context = format!("seed {seed}, crash at operation {operation}");
        let store = fixture.open(&bootstrap());
        let store = store.unwrap_or_else(|error| panic!("{context}: {error}"));
        let mut model = find_model(failed.unwrap_or(script.last_state()), &*store, &context);
        check_further_writes(&mut *fixture, store, &mut model, &context);
        if failed.is_none() {
            return;
        }
    }
}

/// After a crash, crashes the machine again at each operation of the recovery.
fn a_crash_during_recovery_loses_nothing(
    seed: u64,
    make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>,
) {
    let script = Script::draw(seed + 1_000, 6);
    for operation in 1.. {
        for second in 1.. {
            let mut fixture = make(seed * 10_000 + operation * 100 + second);
            if !fixture.crash_at(operation) {
                return;
            }
            let Some(allowed) = script.run(&mut *fixture) else { return };
            fixture.restart();
            fixture.crash_at(second);

            let context = format!("seed {seed}, crash at operation {operation}, again at {second}");
            let opened_before_crash = fixture.open(&bootstrap()).is_ok();
            fixture.restart();

            let store = fixture.open(&bootstrap());
            let store = store.unwrap_or_else(|error| panic!("{context}: {error}"));
            let mut model = find_model(allowed, &*store, &context);
            check_further_writes(&mut *fixture, store, &mut model, &context);
            if opened_before_crash {
                break;
            }
        }
    }
}

/// Injects an error into each disk operation in turn. The store must then reject all writes even
/// though the disk works again, and every acknowledged write must survive a restart.
fn after_an_error_all_writes_are_rejected_until_a_restart(
    seed: u64,
    make: &mut dyn FnMut(u64) -> Box<dyn LogFixture>,
) {
    let script = Script::draw(seed + 2_000, 8);
    let mut tolerated = 0;
    for operation in 1.. {
        let mut fixture = make(seed * 10_000 + operation);
        let context = format!("seed {seed}, operation {operation} fails");
        let mut store = fixture.open(&bootstrap()).expect("open store");
        if !fixture.fail_at(operation) {
            return;
        }

        let failed = script.write(&mut *store);
        if failed.is_some() {
            let later = store.write(&[hard_state(900)]);
            assert!(later.is_err(), "{context}: a later write was accepted");
            assert!(store.idle().is_err(), "{context}: `idle` succeeded after an error");
        }
        drop(store);
        fixture.restart();

        let store = fixture.open(&bootstrap());
        let store = store.unwrap_or_else(|error| panic!("{context}: {error}"));
        find_model(failed.unwrap_or(script.last_state()), &*store, &context);

        tolerated = if failed.is_some() { 0 } else { tolerated + 1 };
        if tolerated == TOLERATED_ERRORS {
            return;
        }
    }
}

/// Returns the state in `allowed` that matches what the store has recovered. Panics if none
/// matches.
fn find_model(allowed: &[Model], store: &dyn LogStore, context: &str) -> Model {
    let differences: Vec<_> = allowed.iter().map(|model| model.difference(store)).collect();
    match differences.iter().position(Option::is_none) {
        Some(found) => allowed[found].clone(),
        None => panic!("{context}: the store has none of the allowed states: {differences:?}"),
    }
}

/// Checks that a recovered store can be written to.
fn check_further_writes(
    fixture: &mut dyn LogFixture,
    mut store: Box<dyn LogStore>,
    model: &mut Model,
    context: &str,
) {
    let last = model.last();
    let append = LogWrite::Append(vec![command(last.term.0 + 1, last.index.0 + 1, 30)]);
    let group = [hard_state(last.term.0 + 1), append];
    store.write(&group).unwrap_or_else(|error| panic!("{context}: a later write failed: {error}"));
    group.iter().for_each(|write| model.apply(write));
    drop(store);
    fixture.restart();
    let store = fixture.open(&bootstrap());
    let store = store.unwrap_or_else(|error| panic!("{context}: reopening failed: {error}"));
    assert_eq!(model.difference(&*store), None, "{context}: after one more group");
}

/// A simple model of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Model {
    hard_state: HardState,
    /// The position before the first entry, and the cluster membership as of that position.
    base: SnapshotMeta,
    entries: BTreeMap<u64, Entry>,
    /// The last index that was passed to [`LogStore::note_committed`].
    noted: Index,
}

impl Model {
    fn new(base: SnapshotMeta) -> Model {
        Model {
            hard_state: HardState::default(),
            base,
            entries: BTreeMap::new(),
            noted: Index::ZERO,
        }
    }

    fn last(&self) -> LogId {
        self.entries.last_key_value().map_or(self.base.position, |(_, entry)| entry.position())
    }

    fn first(&self) -> u64 {
        self.base.position.index.0 + 1
    }

    /// The position and the membership at an index.
    fn meta_at(&self, index: u64) -> SnapshotMeta {
        let mut meta = self.base.clone();
        for entry in self.entries.range(..=index).map(|(_, entry)| entry) {
            meta.position = entry.position();
            if entry.kind == EntryKind::MEMBERSHIP {
                meta.membership = Membership::decode(entry.format, &entry.payload)
                    .expect("decode a generated membership");
            }
        }
        meta
    }

    fn apply(&mut self, write: &LogWrite) {
        match write {
            LogWrite::HardState(hard_state) => self.hard_state = *hard_state,
            LogWrite::Append(entries) => {
                self.entries.split_off(&entries[0].index.0);
                self.entries.extend(entries.iter().map(|entry| (entry.index.0, entry.clone())));
            }
            LogWrite::Purge(meta) => {
                self.entries = self.entries.split_off(&(meta.position.index.0 + 1));
                self.base = meta.clone();
            }
            LogWrite::Reset(meta) => {
                self.entries.clear();
                self.base = meta.clone();
            }
        }
    }

    /// The highest commit index that the store may report. Purged entries are committed too.
    fn committed(&self) -> Index {
        self.noted.clamp(self.base.position.index, self.last().index)
    }

    /// Randomly decides whether to commit more entries. Returns the new commit index if it does.
    fn draw_commit(&mut self, random: &mut Random) -> Option<Index> {
        let uncommitted = self.last().index.distance_from(self.committed());
        (uncommitted > 0 && random.one_in(4)).then(|| {
            self.noted = Index(self.committed().0 + 1 + random.below(uncommitted));
            self.noted
        })
    }

    /// Generates a random valid write. It replaces no committed entry.
    fn draw(&self, random: &mut Random) -> LogWrite {
        let first = self.first();
        let last = self.last();
        let uncommitted = self.committed().0 + 1;
        match random.below(20) {
            0..3 => LogWrite::HardState(HardState {
                term: Term(self.hard_state.term.0.max(last.term.0) + random.below(2)),
                vote: Some(NodeId(random.below(4))).filter(|node| node.0 > 0),
            }),
            3..5 => {
                let index = first - 1 + random.below(last.index.0 + 2 - first);
                LogWrite::Purge(self.meta_at(index))
            }
            5 if random.one_in(4) => {
                let term = self.hard_state.term.max(last.term);
                let index = Index(last.index.0 + 1 + random.below(5));
                let position = LogId { term, index };
                LogWrite::Reset(SnapshotMeta { position, membership: random_membership(random) })
            }
            6..8 => {
                let from = uncommitted + random.below(last.index.0 + 2 - uncommitted);
                LogWrite::Append(self.random_entries(from, random))
            }
            _ => LogWrite::Append(self.random_entries(last.index.0 + 1, random)),
        }
    }

    fn random_entries(&self, from: u64, random: &mut Random) -> Vec<Entry> {
        let mut term = self.hard_state.term.max(self.meta_at(from - 1).position.term);
        (from..=from + random.below(6))
            .map(|index| {
                term = Term(term.0 + u64::from(random.one_in(12)));
                random_entry(LogId { term, index: Index(index) }, random)
            })
            .collect()
    }

    /// Describes how the store's recovered state and entries differ from the model, if they do.
    fn difference(&self, store: &dyn LogStore) -> Option<String> {
        let found = store.recovered();
        if found.hard_state != self.hard_state {
            return Some(format!("hard state {}, not {}", found.hard_state, self.hard_state));
        }

        let log = &found.log;
        if (log.base(), log.last()) != (self.base.position, self.last()) {
            return Some(format!(
                "a log from {} to {}, not from {} to {}",
                log.base(),
                log.last(),
                self.base.position,
                self.last()
            ));
        }

        let least = self.base.position.index;
        let most = self.committed();
        if !(least..=most).contains(&found.committed) {
            return Some(format!("committed up to {}, not {least} to {most}", found.committed));
        }

        let bytes: u64 = self.entries.values().map(Entry::size).sum();
        let whole_log_fits = |bytes| log.before_last_bytes(bytes) == self.base.position.index;
        // Each entry may have been a separate write.
        let max_bytes = bytes + self.entries.len() as u64 * LogSizes::WRITE_OVERHEAD;
        if !whole_log_fits(max_bytes) || (bytes > 0 && whole_log_fits(bytes - 1)) {
            return Some(format!("a log size outside {bytes} to {max_bytes} bytes"));
        }

        for index in self.base.position.index.0..=self.last().index.0 {
            let found = log.meta_at(Index(index));
            let wanted = self.meta_at(index);
            if found.as_ref() != Some(&wanted) {
                return Some(format!("{found:?} at {index}, not {wanted:?}"));
            }
        }

        self.difference_in_entries(&*store.reader())
    }

    /// Describes how the store's entries differ from the model's, if they do.
    fn difference_in_entries(&self, reader: &dyn LogReader) -> Option<String> {
        for outside in [self.first() - 1, self.last().index.0 + 1] {
            match reader.read(Index(outside), Index(outside + 10), u64::MAX) {
                Err(StorageError::Missing { .. }) => {}
                Err(error) => return Some(format!("{outside} must be missing, but: {error}")),
                Ok(read) => {
                    return Some(format!("{} entries from {outside} on, not none", read.len()));
                }
            }
        }

        let mut next = self.first();
        while next <= self.last().index.0 {
            match reader.read(Index(next), self.last().index, u64::MAX) {
                Ok(read) if read.is_empty() => return Some(format!("nothing from {next} on")),
                Ok(read) => {
                    for entry in read {
                        if self.entries.get(&next) != Some(&entry) {
                            return Some(format!("the wrong entry at {next}: {entry}"));
                        }
                        next += 1;
                    }
                }
                Err(error) => return Some(format!("at {next}: {error}")),
            }
        }
        None
    }
}

/// Generates a random group of writes and applies it to the model.
fn random_group(model: &mut Model, random: &mut Random) -> Vec<LogWrite> {
    (0..=random.below(3))
        .map(|_| {
            let write = model.draw(random);
            model.apply(&write);
            write
        })
        .collect()
}

fn random_entry(position: LogId, random: &mut Random) -> Entry {
    let LogId { term, index } = position;
    if random.one_in(15) {
        let membership = random_membership(random);
        let kind = EntryKind::MEMBERSHIP;
        let format = Membership::FORMAT;
        return Entry { term, index, kind, format, payload: membership.encode(), request: None };
    }

    if random.one_in(15) {
        let kind = EntryKind::NOOP;
        let payload = Bytes::new();
        return Entry { term, index, kind, format: 0, payload, request: None };
    }

    let length = match random.below(20) {
        0 => random.below(6_000),
        1..4 => random.below(700),
        _ => random.below(40),
    };
    let payload: Bytes = (0..length).map(|_| random.below(256) as u8).collect();
    let kind = EntryKind::COMMAND;
    let format = random.below(3) as u8;

    let request = random.one_in(3).then(|| RequestId {
        node: NodeId(1 + random.below(4)),
        incarnation: Incarnation(random.bits()),
        counter: random.below(1_000),
    });
    Entry { term, index, kind, format, payload, request }
}

fn random_membership(random: &mut Random) -> Membership {
    let first = 1 + random.below(5);
    Membership::from_voters((first..=first + random.below(5)).map(NodeId))
}
