//! The conformance suite for state stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_raft_core::{Random, SnapshotMeta};
use bytes::Bytes;

use super::bootstrap;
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

/// The key, in the first keyspace, whose value is the number of commits so far.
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
    for seed in 0..seeds {
        random_runs_match_the_model(seed, &mut *make(seed));
        space_is_reclaimed_during_a_checkpoint(seed, &mut *make(seed));
        another_store_can_install_a_checkpoint(seed, &mut *make(seed), &mut *make(seed + 1_000));
    }
}

fn random_runs_match_the_model(seed: u64, fixture: &mut dyn StateFixture) {
    let mut random = Random::new(seed);
    let mut states = vec![empty()];
    for run in 0..4 {
        let store = fixture.open(&KEYSPACES).expect("open store");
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
    sink.finish(SnapshotMeta { ..bootstrap() }).expect("finish snapshot");
    let durable = number(store.durable_get(Keyspace(0), COUNTER).expect("read state"));
    assert!(durable >= 20, "{context}: writing it also makes the store's state durable");

    let there = other.open(&KEYSPACES).expect("open store");
    let mut replaced = vec![empty()];
    commit(&*there, &mut replaced, &mut random);

    let mut snapshot = snapshots.open_newest().expect("open newest snapshot");
    let preview = there.preview(&mut *snapshot, Keyspace(0)).expect("preview snapshot");
    let counter = preview.get(Keyspace(0), COUNTER).expect("read the preview");
    assert_eq!(counter.map(Vec::from).as_ref(), pinned[0].get(COUNTER), "{context}: the preview");
    check(&*there.view(), &replaced[1], &mut random, &format!("{context}, after a preview"));
    drop((preview, snapshot));

    let before = there.view();
    there
        .install(&mut *snapshots.open_newest().expect("open newest snapshot"))
        .expect("install snapshot");
    assert!(there.install_unfinished(), "{context}: the state is marked as installing");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, installed"));
    check(&*before, &replaced[1], &mut random, &format!("{context}, a view from before"));
    drop((there, before));
    other.restart();

    let there = other.open(&KEYSPACES).expect("open store");
    assert!(there.install_unfinished(), "{context}: a crash does not remove the mark");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, installed, after a crash"));
    there.finish_install().expect("finish install");
    assert!(!there.install_unfinished(), "{context}: the mark is removed");

    drop(there);
    other.restart();

    let there = other.open(&KEYSPACES).expect("open store");
    assert!(!there.install_unfinished(), "{context}: the removal of the mark is durable");
    check(&*there.view(), &pinned, &mut random, &format!("{context}, at the end"));
}

fn empty() -> Maps {
    vec![BTreeMap::new(); KEYSPACES.len()]
}

/// Commits a random batch, which also increments the counter.
fn commit(store: &dyn StateStore, states: &mut Vec<Maps>, random: &mut Random) {
    let mut state = states[states.len() - 1].clone();
    let count = (states.len() as u64).to_be_bytes();
    let mut batch =
        vec![Mutation::Put(Keyspace(0), Bytes::from(COUNTER), Bytes::copy_from_slice(&count))];

    for _ in 0..random.below(8) {
        let keyspace = Keyspace(random.below(KEYSPACES.len() as u64) as u8);
        let key = Bytes::from(random_key(random));
        batch.push(if random.one_in(4) {
            Mutation::Delete(keyspace, key)
        } else {
            Mutation::Put(keyspace, key, Bytes::from(vec![7; random.below(30) as usize]))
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

    store.commit(batch).expect("commit batch");
    states.push(state);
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

        // Out of order, repeated, and missing.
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
        let end = random_key(random);
        let mut part: Vec<_> =
            all.into_iter().filter(|(key, _)| **key >= start && **key < end).collect();
        let found = scan(view, keyspace, &start, Some(&end), Order::Ascending);
        assert_eq!(found, owned(&part), "{context}: from {start:?} to {end:?}");

        part.reverse();
        let found = scan(view, keyspace, &start, Some(&end), Order::Descending);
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
