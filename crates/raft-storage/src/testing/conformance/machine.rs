//! The conformance suite for state machines.

use std::sync::Arc;

use balsa_raft_core::{Entry, EntryKind, Index, Membership, NodeId, Random, SnapshotMeta, Term};
use bytes::Bytes;

use super::{CorruptAtEnd, bootstrap};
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

    /// Generates the format and the payload of a test command. The same `number` must always give
    /// the same command.
    fn command(&self, number: u64) -> (u8, Bytes);

    /// Returns a digest of the machine's state. Two digests must be equal if and only if the states
    /// are equal. The digest need not cover the last applied position.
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
        a_failed_install_changes_nothing(seed, make, &log, &digests);
        a_snapshot_never_undoes_a_flush(seed, &mut make(seed), &log);
        entries_ahead_of_the_log_are_not_durable(seed, &mut make(seed), &log, &digests);
    }
    the_validator_predicts_which_commands_fail(make, &log[0]);
}

/// Applies the entries one at a time. Returns the digest of the initial state, followed by the
/// digest after each entry.
fn digests<F: MachineFixture>(fixture: &mut F, log: &[Entry]) -> Vec<Vec<u8>> {
    let mut machine = fixture.open(&bootstrap()).expect("open store");
    assert_eq!(machine.applied(), bootstrap(), "a new machine");
    assert!(!machine.install_unfinished(), "nothing was installed in a new machine");

    let validator = machine.validator();
    let mut applied = bootstrap();
    let mut digests = vec![fixture.digest(&machine)];
    for entry in log {
        let is_known = entry.kind != EntryKind::COMMAND || validator.knows_format(entry.format);
        assert!(is_known, "the validator does not know the format of {entry}");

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

        machine.idle().expect("do background work");
        check(fixture, &machine, log, digests, &format!("seed {seed}, after `idle`"));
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
        check(fixture, &machine, log, digests, &context);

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

    // The other machine already has a different state, which the snapshot must replace.
    let mut other = there.open(&bootstrap()).expect("open store");
    apply(&mut other, &log[..3], true);

    let open = || snapshots.open_newest().expect("open newest snapshot");
    let verdict = other.validator().check_snapshot(&mut *open());
    verdict.unwrap_or_else(|error| panic!("{context}: the validator rejects it: {error}"));
    other.install(&mut *open()).expect("install snapshot");
    assert_eq!(other.applied(), covered, "{context}, just installed");
    check(there, &other, log, digests, &format!("{context}, just installed"));
    assert!(other.install_unfinished(), "{context}: the installation is marked as unfinished");
    drop(other);
    there.restart();

    let mut other = there.open(&bootstrap()).expect("open store");
    assert!(
        other.install_unfinished(),
        "{context}: after a restart, the installation is still marked as unfinished"
    );
    assert_eq!(other.applied(), covered, "{context}, installed");
    assert_eq!(there.digest(&other), digests[applied_count(&other)], "{context}, installed");

    other.flush().expect("flush state");
    assert!(other.install_unfinished(), "{context}: a flush does not remove the mark");
    other.finish_install().expect("finish install");
    assert!(!other.install_unfinished(), "{context}: the mark is removed");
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

fn a_failed_install_changes_nothing<F: MachineFixture>(
    seed: u64,
    make: &mut dyn FnMut(u64) -> F,
    log: &[Entry],
    digests: &[Vec<u8>],
) {
    let context = format!("seed {seed}, a corrupt snapshot");
    let mut here = make(seed);
    let mut machine = here.open(&bootstrap()).expect("open store");
    apply(&mut machine, &log[..30], true);
    let snapshots = here.snapshots();
    let mut sink = snapshots.create().expect("create snapshot");
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    let covered = job.run(&mut *sink).expect("run snapshot job");
    sink.finish(covered).expect("finish snapshot");

    let mut there = make(seed + 1_000);
    let mut other = there.open(&bootstrap()).expect("open store");
    apply(&mut other, &log[..10], true);
    other.flush().expect("flush state");
    let mut snapshot = CorruptAtEnd(snapshots.open_newest().expect("open newest snapshot"));
    // The install may succeed if the machine does not need the corrupt last chunk.
    let is_installed = other.install(&mut snapshot).is_ok();
    drop(other);
    there.restart();

    let other = there.open(&bootstrap()).expect("open store");
    assert_eq!(applied_count(&other), if is_installed { 30 } else { 10 }, "{context}");
    check(&there, &other, log, digests, &context);
    assert_eq!(other.install_unfinished(), is_installed, "{context}: the mark");
}

/// Checks that running an older snapshot job does not undo a later flush. The job runs on another
/// thread, so this order can occur.
fn a_snapshot_never_undoes_a_flush<F: MachineFixture>(seed: u64, fixture: &mut F, log: &[Entry]) {
    let mut machine = fixture.open(&bootstrap()).expect("open store");
    apply(&mut machine, &log[..10], true);
    let job = machine.prepare_snapshot().expect("prepare snapshot");
    apply(&mut machine, &log[10..20], true);
    machine.flush().expect("flush state");

    let snapshots = fixture.snapshots();
    job.run(&mut *snapshots.create().expect("create snapshot")).expect("run snapshot job");
    drop((machine, snapshots));
    fixture.restart();

    let machine = fixture.open(&bootstrap()).expect("open store");
    assert_eq!(applied_count(&machine), 20, "seed {seed}: an older snapshot has undone a flush");
}

/// Checks that entries applied with `apply_ahead` are not durable until the log has synced them. It
/// crashes the machine after none, some or all of these entries were reported as synced.
fn entries_ahead_of_the_log_are_not_durable<F: MachineFixture>(
    seed: u64,
    fixture: &mut F,
    log: &[Entry],
    digests: &[Vec<u8>],
) {
    let mut random = Random::new(seed);
    let mut synced = 0;
    for run in 0..6 {
        let context = format!("seed {seed}, run {run} ahead of the log");
        let mut machine = fixture.open(&bootstrap()).expect("open store");
        assert_eq!(applied_count(&machine), synced, "{context}: not what was synced and flushed");
        check(fixture, &machine, log, digests, &context);
        apply_next(&mut machine, log, &mut random);
        synced = applied_count(&machine);

        let rest = log[synced..].iter().take(5);
        let count = rest.take_while(|entry| entry.kind != EntryKind::MEMBERSHIP).count();
        let mut replies = Vec::new();
        let ahead = &log[synced..synced + count];
        if !ahead.is_empty() {
            machine.apply_ahead(ahead, &|_| true, &mut replies).expect("apply entries ahead");
        }
        assert!(replies.len() <= count, "{context}: at most one reply for each entry");

        let newly_synced = [0, replies.len() / 2, replies.len()][run % 3];
        if newly_synced > 0 {
            synced += newly_synced;
            machine.log_synced(Index(synced as u64)).expect("report a sync");
        }

        machine.idle().expect("do background work");
        machine.flush().expect("flush state");
        // A machine may keep a batch together until all of it is synced.
        let durable = machine.durable().expect("read durable index").0 as usize;
        let least = if newly_synced == replies.len() { synced } else { synced - newly_synced };
        assert!((least..=synced).contains(&durable), "{context}: {durable} of {synced} is durable");
        synced = durable;
        drop(machine);
        fixture.restart();
    }
}

/// Checks that every command that the validator accepts can be applied, because a committed command
/// that fails stops every member.
///
/// Also checks that `apply` rejects a command of an unknown format. A machine that skipped such a
/// command would diverge from the machines that know the format.
fn the_validator_predicts_which_commands_fail<F: MachineFixture>(
    make: &mut dyn FnMut(u64) -> F,
    valid: &Entry,
) {
    let formats = [0, valid.format.wrapping_add(1), u8::MAX];
    let other_formats = formats.map(|format| Entry { format, ..valid.clone() });
    let truncated = valid.payload.slice(..valid.payload.len() / 2);
    let payloads = [Bytes::new(), truncated, Bytes::from_static(&[0xff; 9])];
    let other_payloads = payloads.map(|payload| Entry { payload, ..valid.clone() });

    for entry in other_formats.into_iter().chain(other_payloads) {
        let mut fixture = make(0);
        let mut machine = fixture.open(&bootstrap()).expect("open store");
        let validator = machine.validator();
        let is_known = validator.knows_format(entry.format);
        if is_known && !validator.can_decode(entry.format, &entry.payload) {
            continue;
        }

        let applied = machine.apply(std::slice::from_ref(&entry), &|_| true, &mut Vec::new());
        let what = format!("{entry} in format {}", entry.format);
        if is_known {
            applied.unwrap_or_else(|error| panic!("the validator accepts {what}, but: {error}"));
        } else {
            let is_rejected = matches!(applied, Err(StorageError::Rejected { .. }));
            assert!(is_rejected, "an unknown format must be rejected: {what} gives {applied:?}");
        }
    }
}

/// Checks that the machine's membership and state are the expected ones for its applied position.
fn check<F: MachineFixture>(
    fixture: &F,
    machine: &F::Machine,
    log: &[Entry],
    digests: &[Vec<u8>],
    context: &str,
) {
    let count = applied_count(machine);
    let mut applied = bootstrap();
    log[..count].iter().for_each(|entry| advance(&mut applied, entry));
    assert_eq!(machine.applied(), applied, "{context}: the position and the membership");
    assert_eq!(fixture.digest(machine), digests[count], "{context}: the state at {count}");
}

/// Applies a random number of the next entries.
fn apply_next<M: RawStateMachine>(machine: &mut M, log: &[Entry], random: &mut Random) {
    let rest = &log[applied_count(machine)..];
    let batch = &rest[..rest.len().min(random.below(10) as usize + 1)];
    // Whether a client waits for the reply must not affect the state.
    let is_awaited = random.below(2) == 0;
    if !batch.is_empty() {
        apply(machine, batch, is_awaited);
    }
}

fn apply<M: RawStateMachine>(machine: &mut M, batch: &[Entry], is_awaited: bool) {
    let mut replies = Vec::new();
    machine.apply(batch, &|_| is_awaited, &mut replies).expect("apply entries");
    assert_eq!(replies.len(), batch.len(), "one reply for each entry");
    let last = batch.last().expect("a batch is not empty");
    assert_eq!(machine.applied().position, last.position(), "the position after a batch");
    if is_awaited {
        for (entry, reply) in batch.iter().zip(replies) {
            assert_eq!(reply.is_some(), entry.kind == EntryKind::COMMAND, "the reply to {entry}");
        }
    }
}

/// The number of applied entries.
fn applied_count<M: RawStateMachine>(machine: &M) -> usize {
    machine.applied().position.index.0 as usize
}

/// Generates the log that the checks apply: mostly commands, with some no-ops and membership
/// changes.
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
