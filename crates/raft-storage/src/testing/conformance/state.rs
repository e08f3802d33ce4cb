//! The conformance suite for state stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_raft_core::Random;
use bytes::Bytes;

use super::{CorruptAtEnd, bootstrap, read_during};
use crate::error::StorageError;
use crate::snapshot_store::SnapshotStore;
use crate::state_store::{Keyspace, Mutation, Order, StateStore, StateView};

/// Opens a state store repeatedly on one disk.
pub trait StateFixture {
    /// Opens the store with these keyspaces. The previous store and its views have already been
    /// dropped.
    ///
    /// # Errors
    ///
    /// Any error from opening the store.
    fn open(&mut self, keyspaces: &[&str]) -> Result<Box<dyn StateStore>, StorageError>;

    /// Simulates a crash and a restart of the machine. The store has already been dropped.
    fn restart(&mut self);

    /// A snapshot store for the checkpoints.
    fn snapshots(&mut self) -> Arc<dyn SnapshotStore>;
}

const KEYSPACES: [&str; 3] = ["one", "two", "three"];

/// A key in the first keyspace. Its value is the number of commits so far.
const COUNTER: &[u8] = b"counter";

/// The expected keys and values of each keyspace.
type Maps = Vec<BTreeMap<Vec<u8>, Vec<u8>>>;

/// Runs the state store suite. `make` returns an empty disk for a seed.
///
/// # Panics
///
/// If a check fails. The message includes the seed.
pub fn state_store(make: &mut dyn FnMut(u64) -> Box<dyn StateFixture>) {
    state_store_with_seeds(30, make);
}

/// Like [`state_store`], which uses 30 seeds. The time is roughly proportional to `seeds`.
///
/// # Panics
///
/// If a check fails, or if `seeds` is 0.
pub fn state_store_with_seeds(seeds: u64, make: &mut dyn FnMut(u64) -> Box<dyn StateFixture>) {
    assert!(seeds > 0, "the suite needs at least one seed");
    views_see_whole_batches(&mut *make(1));
    a_foreign_snapshot_is_rejected(&mut *make(2));
    a_checkpoint_never_undoes_a_flush(&mut *make(3));
    for seed in 0..seeds {
        random_runs_match_the_model(seed, &mut *make(seed));
        space_is_reclaimed_during_a_checkpoint(seed, &mut *make(seed));
        another_store_can_install_a_checkpoint(seed, &mut *make(seed), &mut *make(seed + 1_000));
        a_failed_install_changes_nothing(seed, &mut *make(seed), &mut *make(seed + 1_000));
    }
}

/// Checks that a view never sees part of a batch. Each batch writes its number to all keyspaces,
/// while another thread checks that the keyspaces agree.
fn views_see_whole_batches(fixture: &mut dyn StateFixture) {
    let store = fixture.open(&KEYSPACES).expect("open store");
    let keyspaces = [0, 1, 2].map(Keyspace);
    let read = || {
        let view = store.view();
        let [first, second, third] =
            keyspaces.map(|keyspace| number(view.get(keyspace, COUNTER).expect("read state")));
        assert!(first == second && first == third, "a view has a part of a batch");
    };

    read_during(read, || {
        for count in 1..=500_u64 {
            let value = Bytes::copy_from_slice(&count.to_be_bytes());
            let put = |keyspace| Mutation::Put(keyspace, Bytes::from(COUNTER), value.clone());
            store.commit(keyspaces.map(put).into()).expect("commit batch");
        }
    });
}

fn a_foreign_snapshot_is_rejected(fixture: &mut dyn StateFixture) {
    let store = fixture.open(&KEYSPACES).expect("open store");
    let snapshots = fixture.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    sink.begin_file("foreign").and_then(|()| sink.write(b"not a state")).expect("write file");
    sink.finish(bootstrap()).expect("finish snapshot");

    let open = || snapshots.open_newest().expect("open newest snapshot");
    assert!(store.preview(&mut *open(), Keyspace(0)).is_err(), "a foreign snapshot has a preview");
    assert!(store.install(&mut *open()).is_err(), "a foreign snapshot must be rejected");
}

/// Checks that writing an older checkpoint does not undo a later flush. A checkpoint is written on
/// another thread, so this order can occur.
fn a_checkpoint_never_undoes_a_flush(fixture: &mut dyn StateFixture) {
    let mut random = Random::new(3);
    let mut states = vec![empty()];
    let store = fixture.open(&KEYSPACES).expect("open store");
    commit(&*store, &mut states, &mut random);
    let checkpoint = store.checkpoint().expect("prepare checkpoint");
    commit(&*store, &mut states, &mut random);
    store.flush().expect("flush state");

    let snapshots = fixture.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    checkpoint.write(&mut *sink).expect("write checkpoint");
    drop((sink, snapshots, store));
    fixture.restart();

    let store = fixture.open(&KEYSPACES).expect("open store");
    let context = "flushed, then an older checkpoint was written";
    check(&*store.view(), &states[states.len() - 1], &mut random, context);
}

fn random_runs_match_the_model(seed: u64, fixture: &mut dyn StateFixture) {
    let mut random = Random::new(seed);
    let mut states = vec![empty()];
    for run in 0..4 {
        let store = fixture.open(&KEYSPACES).expect("open store");
        assert!(!store.install_unfinished(), "seed {seed}: marked, but nothing was installed");
        let view = store.view();
        let found = counter(&*view) as usize;
        assert!(found < states.len(), "seed {seed}: a state that was never committed");
        states.truncate(found + 1);
        check(&*view, &states[found], &mut random, &format!("seed {seed}, found in run {run}"));

        let mut flushed = found;
        for _ in 0..random.below(40) {
            let before = (store.view(), states.len() - 1);
            commit(&*store, &mut states, &mut random);
            if random.one_in(5) {
                store.flush().expect("flush state");
                flushed = states.len() - 1;
                let durable = store.durable_get(Keyspace(0), COUNTER).expect("read state");
                assert_eq!(
                    number(durable),
                    flushed as u64,
                    "seed {seed}: flushed commits are durable"
                );
            }

            let context = format!("seed {seed}, run {run}");
            check(&*store.view(), &states[states.len() - 1], &mut random, &context);
            check(&*before.0, &states[before.1], &mut random, &format!("{context}, an older view"));
        }

        let durable = number(store.durable_get(Keyspace(0), COUNTER).expect("read state"));
        assert!(durable as usize >= flushed, "seed {seed}: less is durable than was flushed");
        drop((store, view));
        fixture.restart();

        let store = fixture.open(&KEYSPACES).expect("open store");
        let found = counter(&*store.view());
        assert!(found >= durable, "seed {seed}: {found} found, {durable} was durable");
    }
}

fn space_is_reclaimed_during_a_checkpoint(seed: u64, fixture: &mut dyn StateFixture) {
    let context = format!("seed {seed}, reclaimed space");
    let mut random = Random::new(seed);
    let mut states = vec![empty()];
    let store = fixture.open(&KEYSPACES).expect("open store");
    let snapshots = fixture.snapshots();
    (0..20).for_each(|_| commit(&*store, &mut states, &mut random));

    let before = (store.checkpoint().expect("prepare checkpoint"), states.len() - 1);
    (0..20).for_each(|_| commit(&*store, &mut states, &mut random));
    let mut between = None;

    // `reclaim` calls this before each step, to ask whether the disk has room.
    let mut has_room = |_| {
        commit(&*store, &mut states, &mut random);
        if between.is_none() {
            between = Some((store.checkpoint().expect("prepare checkpoint"), states.len() - 1));
        }
        commit(&*store, &mut states, &mut random);
        true
    };
    assert!(
        store.reclaim(&mut has_room).expect("reclaim disk space"),
        "{context}: reclaim runs to completion"
    );

    let mut refusals = 0;
    let mut has_no_room = |_| {
        refusals += 1;
        false
    };
    let is_complete = store.reclaim(&mut has_no_room).expect("reclaim disk space");
    assert_eq!(is_complete, refusals == 0, "{context}: reclaim is incomplete if it has no room");

    let last = states.len() - 1;
    check(&*store.view(), &states[last], &mut random, &context);
    for (checkpoint, commits) in [Some(before), between].into_iter().flatten() {
        let mut sink = snapshots.create().expect("create snapshot");
        let view = checkpoint.write(&mut *sink).expect("write checkpoint");
        check(
            &*view,
            &states[commits],
            &mut random,
            &format!("{context}, the checkpoint after {commits} of {last} commits"),
        );
    }
}

fn another_store_can_install_a_checkpoint(
    seed: u64,
    fixture: &mut dyn StateFixture,
    other: &mut dyn StateFixture,
) {
    let context = format!("seed {seed}, a checkpoint");
    let mut random = Random::new(seed);
    let mut states = vec![empty()];
    let store = fixture.open(&KEYSPACES).expect("open store");
    (0..20).for_each(|_| commit(&*store, &mut states, &mut random));

    let checkpoint = store.checkpoint().expect("prepare checkpoint");
    let pinned = states[states.len() - 1].clone();
    (0..20).for_each(|_| commit(&*store, &mut states, &mut random));

    let snapshots = fixture.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    let view = checkpoint.write(&mut *sink).expect("write checkpoint");
    check(&*view, &pinned, &mut random, &context);
    sink.finish(bootstrap()).expect("finish snapshot");
    let durable = number(store.durable_get(Keyspace(0), COUNTER).expect("read state"));
    let is_durable = durable >= number(pinned[0].get(COUNTER).cloned().map(Bytes::from));
    assert!(is_durable, "{context}: writing it also makes the store's state durable");

    let there = other.open(&KEYSPACES).expect("open store");
    let replaced = fill(&*there, &mut random);

    let mut snapshot = snapshots.open_newest().expect("open newest snapshot");
    let preview = there.preview(&mut *snapshot, Keyspace(0)).expect("preview snapshot");
    let counter = preview.get(Keyspace(0), COUNTER).expect("read the preview");
    assert_eq!(counter.map(Vec::from).as_ref(), pinned[0].get(COUNTER), "{context}: the preview");
    check(&*there.view(), &replaced, &mut random, &format!("{context}, after a preview"));
    drop((preview, snapshot));

    let before = there.view();
    there
        .install(&mut *snapshots.open_newest().expect("open newest snapshot"))
        .expect("install snapshot");
    assert!(there.install_unfinished(), "{context}: the state is marked as installing");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, installed"));
    check(&*before, &replaced, &mut random, &format!("{context}, a view from before"));
    drop((there, before));
    other.restart();

    let there = other.open(&KEYSPACES).expect("open store");
    assert!(there.install_unfinished(), "{context}: a crash does not remove the mark");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, installed, after a crash"));
    there.flush().expect("flush state");
    assert!(there.install_unfinished(), "{context}: a flush does not remove the mark");
    there.finish_install().expect("finish install");
    assert!(!there.install_unfinished(), "{context}: the mark is removed");

    drop(there);
    other.restart();

    let there = other.open(&KEYSPACES).expect("open store");
    assert!(!there.install_unfinished(), "{context}: the removal of the mark is durable");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, at the end"));
}

fn a_failed_install_changes_nothing(
    seed: u64,
    fixture: &mut dyn StateFixture,
    other: &mut dyn StateFixture,
) {
    let context = format!("seed {seed}, a corrupt snapshot");
    let mut random = Random::new(seed);
    let store = fixture.open(&KEYSPACES).expect("open store");
    let new = fill(&*store, &mut random);
    let snapshots = fixture.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    let checkpoint = store.checkpoint().expect("prepare checkpoint");
    checkpoint.write(&mut *sink).expect("write checkpoint");
    sink.finish(bootstrap()).expect("finish snapshot");

    let there = other.open(&KEYSPACES).expect("open store");
    let old = fill(&*there, &mut random);
    let mut snapshot = CorruptAtEnd(snapshots.open_newest().expect("open newest snapshot"));
    // The install may succeed if the store does not need the corrupt last chunk.
    let is_installed = there.install(&mut snapshot).is_ok();
    drop(there);
    other.restart();

    let there = other.open(&KEYSPACES).expect("open store");
    check(&*there.view(), if is_installed { &new } else { &old }, &mut random, &context);
    assert_eq!(there.install_unfinished(), is_installed, "{context}: the mark");
}

fn empty() -> Maps {
    vec![BTreeMap::new(); KEYSPACES.len()]
}

/// Gives a new store a random, durable state.
fn fill(store: &dyn StateStore, random: &mut Random) -> Maps {
    let mut states = vec![empty()];
    (0..10).for_each(|_| commit(store, &mut states, random));
    store.flush().expect("flush state");
    states.pop().expect("there is a state")
}

/// Commits a random batch. One time in five, another batch is first committed with `commit_part`.
fn commit(store: &dyn StateStore, states: &mut Vec<Maps>, random: &mut Random) {
    if random.one_in(5) {
        store.commit_part(random_batch(states, random)).expect("commit part");
    }
    store.commit(random_batch(states, random)).expect("commit batch");
}

/// Generates a random batch that also increments [`COUNTER`]. Appends the expected state after the
/// batch to `states`.
fn random_batch(states: &mut Vec<Maps>, random: &mut Random) -> Vec<Mutation> {
    let mut state = states[states.len() - 1].clone();
    let count = (states.len() as u64).to_be_bytes();
    let mut batch =
        vec![Mutation::Put(Keyspace(0), Bytes::from(COUNTER), Bytes::copy_from_slice(&count))];

    let mut keyspace = Keyspace(0);
    let mut key = Bytes::from(random_key(random));
    for _ in 0..random.below(8) {
        // Of several mutations of one key, the last one counts.
        if !random.one_in(6) {
            keyspace = Keyspace(random.below(KEYSPACES.len() as u64) as u8);
            key = Bytes::from(random_key(random));
        }
        batch.push(if random.one_in(4) {
            Mutation::Delete(keyspace, key.clone())
        } else {
            let value = vec![random.bits() as u8; random.below(30) as usize];
            Mutation::Put(keyspace, key.clone(), value.into())
        });
    }

    for mutation in &batch {
        match mutation {
            Mutation::Put(keyspace, key, value) => {
                state[usize::from(keyspace.0)].insert(key.to_vec(), value.to_vec());
            }
            Mutation::Delete(keyspace, key) => {
                state[usize::from(keyspace.0)].remove(&key[..]);
            }
        }
    }

    states.push(state);
    batch
}

/// Picks a random key from a small set, so that keys repeat. Never returns the counter's key.
fn random_key(random: &mut Random) -> Vec<u8> {
    const BYTES: [u8; 4] = [0, b'a', 0x80, 0xff];
    (0..=random.below(3)).map(|_| BYTES[random.below(4) as usize]).collect()
}

fn check(view: &dyn StateView, state: &Maps, random: &mut Random, context: &str) {
    for (keyspace, map) in (0..).map(Keyspace).zip(state) {
        let key = random_key(random);
        let found = view.get(keyspace, &key).expect("read state").map(|value| value.to_vec());
        assert_eq!(found, map.get(&key).cloned(), "{context}: {key:?}");

        // Request keys that are out of order, repeated, and possibly missing.
        let keys = map.keys().rev().chain(map.keys().take(40)).chain([&key]);
        let keys: Vec<&[u8]> = keys.map(Vec::as_slice).collect();
        let found = view.get_many(keyspace, &keys).expect("read state");
        let found: Vec<_> = found.iter().map(Option::as_deref).collect();
        let expected: Vec<_> = keys.iter().map(|key| map.get(*key).map(Vec::as_slice)).collect();
        assert_eq!(found, expected, "{context}: many keys");

        let all: Vec<_> = map.iter().collect();
        assert_eq!(
            scan(view, keyspace, b"", None, Order::Ascending),
            owned(&all),
            "{context}: all"
        );

        let start = random_key(random);
        let end = (!random.one_in(4)).then(|| random_key(random));
        let mut part = all;
        part.retain(|(key, _)| **key >= start && end.as_ref().is_none_or(|end| *key < end));
        let found = scan(view, keyspace, &start, end.as_deref(), Order::Ascending);
        assert_eq!(found, owned(&part), "{context}: from {start:?} to {end:?}");

        let mut cursor = view.cursor(keyspace, &start, end.as_deref());
        let mut rest = &part[..];
        while let Some(((key, value), later)) = rest.split_first() {
            let found = cursor.next().expect("read state");
            assert_eq!(found, Some((&key[..], &value[..])), "{context}: a cursor from {start:?}");

            rest = later;
            let target = random_key(random);
            if target > **key && random.one_in(4) {
                cursor.seek(&target);
                rest = &rest[rest.partition_point(|(key, _)| **key < target)..];
            }
        }
        assert_eq!(cursor.next().expect("read state"), None, "{context}: a cursor to {end:?}");

        part.reverse();
        let found = scan(view, keyspace, &start, end.as_deref(), Order::Descending);
        assert_eq!(found, owned(&part), "{context}: from {end:?} down to {start:?}");
    }
}

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn owned(pairs: &[(&Vec<u8>, &Vec<u8>)]) -> Pairs {
    pairs.iter().map(|(key, value)| ((*key).clone(), (*value).clone())).collect()
}

fn scan(
    view: &dyn StateView,
    keyspace: Keyspace,
    start: &[u8],
    end: Option<&[u8]>,
    order: Order,
) -> Pairs {
    let read = |pair: Result<(Bytes, Bytes), StorageError>| {
        let (key, value) = pair.expect("read state");
        (key.to_vec(), value.to_vec())
    };
    view.scan(keyspace, start, end, order).map(read).collect()
}

fn counter(view: &dyn StateView) -> u64 {
    number(view.get(Keyspace(0), COUNTER).expect("read state"))
}

fn number(value: Option<Bytes>) -> u64 {
    value.map_or(0, |value| {
        u64::from_be_bytes(value[..].try_into().expect("the counter is 8 bytes"))
    })
}
