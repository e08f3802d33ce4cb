//! The conformance suite for state machines.

use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, Membership, NodeId, Random, SnapshotMeta, Term};
use bytes::Bytes;

use super::bootstrap;
use crate::error::StorageError;
use crate::snapshot_store::SnapshotStore;
use crate::state_machine::{RawStateMachine, advance};

/// Opens a state machine repeatedly on one disk.
pub trait MachineFixture {
    /// The type of the state machine.
    type Machine: RawStateMachine;

    /// Opens the state machine. A new one starts at `bootstrap`. The previous one has already been
    /// dropped.
    ///
    /// # Errors
    ///
    /// Any error from opening the state machine.
    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Self::Machine, StorageError>;

    /// Simulates a process exit or a crash, followed by a restart. The state machine has already
    /// been dropped.
    fn restart(&mut self);

    /// A snapshot store for the state machine.
    fn snapshots(&mut self) -> Arc<dyn SnapshotStore>;

    /// Returns the format and payload of the given command. Must be deterministic.
    fn command(&self, number: u64) -> (u8, Bytes);

    /// Bytes that are equal if and only if the states are equal. They need not include the last
    /// applied position.
    fn digest(&self, machine: &Self::Machine) -> Vec<u8>;
}

/// The number of entries that the checks apply.
const ENTRIES: u64 = 120;

/// Runs the state machine suite. `make` returns an empty disk for a seed.
///
/// # Panics
///
/// If a check fails. The message includes the seed.
pub fn state_machine<F: MachineFixture>(make: &mut dyn FnMut(u64) -> F) {
    state_machine_with_seeds(10, make);
}

/// Like [`state_machine`], which uses 10 seeds. The time is roughly proportional to `seeds`.
///
/// # Panics
///
/// If a check fails, or if `seeds` is 0.
pub fn state_machine_with_seeds<F: MachineFixture>(seeds: u64, make: &mut dyn FnMut(u64) -> F) {
    assert!(seeds > 0, "the suite needs at least one seed");
    let mut fixture = make(0);
    let log = entries(&fixture);
    let digests = digests(&mut fixture, &log);
    for seed in 1..=seeds {
        the_state_does_not_depend_on_the_batches(seed, &mut make(seed), &log, &digests);
        a_crash_leaves_an_earlier_state(seed, &mut make(seed), &log, &digests);
        let mut here = make(seed);
        let mut there = make(seed + 1_000);
        another_node_can_install_a_snapshot(seed, &mut here, &mut there, &log, &digests);
    }
}

/// The digests before the first entry and after each entry, applied one at a time.
fn digests<F: MachineFixture>(fixture: &mut F, log: &[Entry]) -> Vec<Vec<u8>> {
    let mut machine = fixture.open(&bootstrap()).expect("open store");
    assert_eq!(machine.applied(), bootstrap(), "a new machine");
    assert!(!machine.install_unfinished(), "nothing was installed in a new machine");

    let mut applied = bootstrap();
    let mut digests = vec![fixture.digest(&machine)];
    for entry in log {
        let mut replies = Vec::new();
        machine.apply(std::slice::from_ref(entry), &|_| true, &mut replies).expect("apply entries");
        assert_eq!(replies.len(), 1, "one reply for {entry}");
        assert_eq!(replies[0].is_some(), entry.kind == EntryKind::COMMAND, "the reply to {entry}");
        advance(&mut applied, entry);
        assert_eq!(machine.applied(), applied, "after {entry}");
        digests.push(fixture.digest(&machine));
    }
    digests
}

fn the_state_does_not_depend_on_the_batches<F: MachineFixture>(
    seed: u64,
    fixture: &mut F,
    log: &[Entry],
    digests: &[Vec<u8>],
) {
    let mut random = Random::new(seed);
    let mut machine = fixture.open(&bootstrap()).expect("open store");
    while applied_count(&machine) < log.len() {
        apply_next(&mut machine, log, &mut random);
        assert_eq!(
            fixture.digest(&machine),
            digests[applied_count(&machine)],
            "seed {seed}: the state after {} depends on the batches",
            applied_count(&machine)
        );
    }
}

fn a_crash_leaves_an_earlier_state<F: MachineFixture>(
    seed: u64,
    fixture: &mut F,
    log: &[Entry],
    digests: &[Vec<u8>],
) {
    let mut random = Random::new(seed);

    // After a restart, the number of applied entries must be in `least..=most`.
    let mut least = Index::ZERO;
    let mut most = 0;
    for run in 0..6 {
        let context = format!("seed {seed}, run {run}");
        let mut machine = fixture.open(&bootstrap()).expect("open store");
        let found = applied_count(&machine);
        assert!(found as u64 >= least.0, "{context}: {found} found, {least} was durable");
        assert!(found <= most, "{context}: {found} found, {most} were applied");
        assert_eq!(fixture.digest(&machine), digests[found], "{context}: at {found}");

        for _ in 0..4 {
            apply_next(&mut machine, log, &mut random);
            if random.one_in(3) {
                machine.flush().expect("flush state");
                let durable = machine.durable().expect("read durable index");
                assert_eq!(durable, machine.applied().position.index, "{context}: flushed");
            }
        }

        least = machine.durable().expect("read durable index");
        most = applied_count(&machine);
        assert!(least.0 as usize <= most, "{context}: more is durable than applied");
        drop(machine);
        fixture.restart();
    }
}

fn another_node_can_install_a_snapshot<F: MachineFixture>(
    seed: u64,
    here: &mut F,
    there: &mut F,
    log: &[Entry],
    digests: &[Vec<u8>],
) {
    let context = format!("seed {seed}, a snapshot");
    let mut random = Random::new(seed);
    let mut machine = here.open(&bootstrap()).expect("open store");

    (0..4).for_each(|_| apply_next(&mut machine, log, &mut random));

    let prepared = machine.applied();
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    (0..2).for_each(|_| apply_next(&mut machine, log, &mut random));

    let snapshots = here.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    let covered = job.run(&mut *sink).expect("run snapshot job");
    assert_eq!(covered, prepared, "{context} covers what was applied when it was prepared");
    sink.finish(covered.clone()).expect("finish snapshot");

    // `SnapshotJob::run` also makes the machine's own state durable.
    let durable = machine.durable().expect("read durable index");
    assert!(durable >= covered.position.index, "{context}: the machine's own state is durable too");

    let mut other = there.open(&bootstrap()).expect("open store");
    other
        .install(&mut *snapshots.open_newest().expect("open newest snapshot"))
        .expect("install snapshot");
    drop(other);
    there.restart();

    let mut other = there.open(&bootstrap()).expect("open store");
    assert!(
        other.install_unfinished(),
        "{context}: after a restart, the installation is still marked as unfinished"
    );
    assert_eq!(other.applied(), covered, "{context}, installed");
    assert_eq!(there.digest(&other), digests[applied_count(&other)], "{context}, installed");

    other.finish_install().expect("finish install");
    drop(other);
    there.restart();

    let mut other = there.open(&bootstrap()).expect("open store");
    assert!(
        !other.install_unfinished(),
        "{context}: the installation is no longer marked as unfinished"
    );

    while applied_count(&other) < log.len() {
        apply_next(&mut other, log, &mut random);
    }
    assert_eq!(there.digest(&other), digests[log.len()], "{context}, and the entries after it");
}

/// Applies a random number of the next entries.
fn apply_next<M: RawStateMachine>(machine: &mut M, log: &[Entry], random: &mut Random) {
    let rest = &log[applied_count(machine)..];
    let batch = &rest[..rest.len().min(random.below(10) as usize + 1)];
    let mut replies = Vec::new();
    // Whether a client waits for the reply must not affect the state.
    let is_awaited = random.below(2) == 0;
    if !batch.is_empty() {
        machine.apply(batch, &|_| is_awaited, &mut replies).expect("apply entries");
    }
    assert_eq!(replies.len(), batch.len(), "one reply for each entry");
}

/// The number of applied entries.
fn applied_count<M: RawStateMachine>(machine: &M) -> usize {
    machine.applied().position.index.0 as usize
}

/// Mostly commands, with some no-ops and membership changes.
fn entries<F: MachineFixture>(fixture: &F) -> Vec<Entry> {
    let entry = |index: u64| {
        let (kind, (format, payload)) = match index % 13 {
            0 => (EntryKind::NOOP, (0, Bytes::new())),
            7 => {
                let membership = Membership::from_voters((1..=1 + index % 5).map(NodeId));
                (EntryKind::MEMBERSHIP, (Membership::FORMAT, membership.encode()))
            }
            _ => (EntryKind::COMMAND, fixture.command(index)),
        };
        let term = Term(1 + index / 40);
        let index = Index(index);
        Entry { term, index, kind, format, payload, request: None }
    };
    (1..=ENTRIES).map(entry).collect()
}
