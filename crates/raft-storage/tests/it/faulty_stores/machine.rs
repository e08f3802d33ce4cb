//! Faulty state machines. `state_machine.rs` has more, on top of a state store.

use std::sync::{Arc, Mutex};

use balsa_raft_core::{Entry, EntryKind, Index, SnapshotMeta};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::SimFiles;
use balsa_raft_storage::testing::conformance::{MachineFixture, state_machine_with_seeds};
use balsa_raft_storage::{
    RawStateMachine, SnapshotJob, SnapshotSink, SnapshotSource, SnapshotStore, StorageError,
    Validator, advance,
};
use bytes::Bytes;

use super::{assert_detected, io_error};

#[test]
fn the_suite_detects_each_faulty_state_machine() {
    use Fault::*;

    let faults = [
        (DependsOnTheNode, "seed"),
        (DependsOnWaitingClients, "seed"),
        (RepliesToNoOps, "the reply to"),
        (RepliesOnlyToCommands, "one reply for"),
        (IgnoresMemberships, "after 20@1 membership"),
        (ChangesWhileIdle, "after `idle`"),
        (SkipsUnknownFormats, "an unknown format must be rejected"),
        (FailsOnInvalidCommands, "the validator accepts"),
        (ValidatorAcceptsUnknownFormats, "the validator accepts"),
        (ValidatorRejectsAllFormats, "does not know the format"),
        (ValidatorRejectsAllSnapshots, "the validator rejects it"),
        (DoesNotFlush, "flushed"),
        (ReportsEverythingAsDurable, "was durable"),
        (RecoversTheFirstMembership, "the position and the membership"),
        (FlushesAheadOfTheLog, "is durable"),
        (HidesThatItFlushesAheadOfTheLog, "not what was synced"),
        (IgnoresSyncsOfTheLog, "is durable"),
        (SnapshotsAreNotDurable, "own state is durable"),
        (SnapshotsUndoFlushes, "has undone a flush"),
        (InstallsKeepTheOldState, "just installed"),
        (InstallsShowOnlyAfterARestart, "just installed"),
        (InstallsAreNotDurable, "installed"),
        (InstallsClearTheStateFirst, "a corrupt snapshot"),
        (InstallsIgnoreErrors, "a corrupt snapshot"),
        (MarkIsNotDurable, "still marked"),
        (FlushesRemoveTheMark, "a flush does not remove the mark"),
        (UnmarkingIsNotDurable, "no longer marked"),
    ];
    assert_detected(&faults, |fault| {
        state_machine_with_seeds(2, &mut |seed| Fixture { fault, seed, disk: Arc::default() });
    });
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    // Commands.
    DependsOnTheNode,
    DependsOnWaitingClients,
    RepliesToNoOps,
    RepliesOnlyToCommands,
    IgnoresMemberships,
    ChangesWhileIdle,
    SkipsUnknownFormats,
    FailsOnInvalidCommands,
    ValidatorAcceptsUnknownFormats,
    ValidatorRejectsAllFormats,
    ValidatorRejectsAllSnapshots,
    // Durability.
    DoesNotFlush,
    ReportsEverythingAsDurable,
    RecoversTheFirstMembership,
    FlushesAheadOfTheLog,
    HidesThatItFlushesAheadOfTheLog,
    IgnoresSyncsOfTheLog,
    // Snapshots.
    SnapshotsAreNotDurable,
    SnapshotsUndoFlushes,
    InstallsKeepTheOldState,
    InstallsShowOnlyAfterARestart,
    InstallsAreNotDurable,
    InstallsClearTheStateFirst,
    InstallsIgnoreErrors,
    MarkIsNotDurable,
    FlushesRemoveTheMark,
    UnmarkingIsNotDurable,
}

const FORMAT: u8 = 1;

#[derive(Clone)]
struct Fixture {
    fault: Option<Fault>,
    seed: u64,
    disk: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    state: Option<State>,
    is_marked: bool,
}

/// The payloads of all commands, one after another.
#[derive(Clone, Default)]
struct State {
    applied: SnapshotMeta,
    text: Vec<u8>,
}

impl Fixture {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn with_disk<T>(&self, change: impl FnOnce(&mut Disk) -> T) -> T {
        change(&mut self.disk.lock().expect("no thread panics with the lock"))
    }

    fn save(&self, state: &State) {
        self.with_disk(|disk| disk.state = Some(state.clone()));
    }

    fn durable(&self) -> Index {
        self.with_disk(|disk| disk.state.as_ref().map_or(Index::ZERO, State::index))
    }
}

impl State {
    fn index(&self) -> Index {
        self.applied.position.index
    }
}

impl MachineFixture for Fixture {
    type Machine = Machine;

    fn open(&mut self, bootstrap: &SnapshotMeta) -> Result<Machine, StorageError> {
        let new = State { applied: bootstrap.clone(), text: Vec::new() };
        let mut state = self.with_disk(|disk| disk.state.clone()).unwrap_or(new);
        if self.has(Fault::RecoversTheFirstMembership) {
            state.applied.membership = bootstrap.membership.clone();
        }
        let is_marked = self.with_disk(|disk| disk.is_marked) && !self.has(Fault::MarkIsNotDurable);
        Ok(Machine { fixture: self.clone(), synced: state, ahead: Vec::new(), is_marked })
    }

    fn restart(&mut self) {}

    fn snapshots(&mut self) -> Arc<dyn SnapshotStore> {
        Arc::new(FileSnapshots::open(Arc::new(SimFiles::new(1))).expect("open snapshot store"))
    }

    fn command(&self, number: u64) -> (u8, Bytes) {
        (FORMAT, Bytes::from(format!("{number} ")))
    }

    fn digest(&self, machine: &Machine) -> Vec<u8> {
        machine.state().text.clone()
    }
}

impl Validator for Fixture {
    fn knows_format(&self, format: u8) -> bool {
        (format == FORMAT || self.has(Fault::ValidatorAcceptsUnknownFormats))
            && !self.has(Fault::ValidatorRejectsAllFormats)
    }

    fn can_decode(&self, _format: u8, _payload: &Bytes) -> bool {
        true
    }

    fn check_snapshot(&self, _snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        if self.has(Fault::ValidatorRejectsAllSnapshots) { Err(io_error()) } else { Ok(()) }
    }
}

struct Machine {
    fixture: Fixture,
    /// The state after the last entry that the log has synced.
    synced: State,
    /// The state after each later entry.
    ahead: Vec<State>,
    is_marked: bool,
}

impl Machine {
    fn state(&self) -> &State {
        self.ahead.last().unwrap_or(&self.synced)
    }

    fn execute(&self, entry: &Entry, is_awaited: bool) -> Result<State, StorageError> {
        let fixture = &self.fixture;
        let mut state = self.state().clone();
        advance(&mut state.applied, entry);
        if fixture.has(Fault::IgnoresMemberships) {
            state.applied.membership = self.synced.applied.membership.clone();
        }
        if entry.kind != EntryKind::COMMAND {
            return Ok(state);
        }

        if entry.format != FORMAT && !fixture.has(Fault::SkipsUnknownFormats) {
            let why = "an unknown format".to_owned();
            return Err(StorageError::Rejected { directory: "memory".to_owned(), why });
        }
        match fixture.fault {
            Some(Fault::FailsOnInvalidCommands) if !entry.payload.ends_with(b" ") => {
                return Err(io_error());
            }
            Some(Fault::DependsOnTheNode) => state.text.push(fixture.seed as u8),
            Some(Fault::DependsOnWaitingClients) => state.text.push(is_awaited.into()),
            _ => {}
        }
        state.text.extend(&entry.payload);
        Ok(state)
    }
}

impl RawStateMachine for Machine {
    type Reply = ();

    fn validator(&self) -> Arc<dyn Validator> {
        Arc::new(self.fixture.clone())
    }

    fn applied(&self) -> SnapshotMeta {
        self.state().applied.clone()
    }

    fn durable(&self) -> Result<Index, StorageError> {
        Ok(match self.fixture.fault {
            Some(Fault::ReportsEverythingAsDurable) => self.synced.index(),
            Some(Fault::HidesThatItFlushesAheadOfTheLog) => {
                self.fixture.durable().min(self.synced.index())
            }
            _ => self.fixture.durable(),
        })
    }

    fn apply(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<()>>,
    ) -> Result<(), StorageError> {
        self.apply_ahead(entries, is_awaited, replies)?;
        self.synced = self.state().clone();
        self.ahead.clear();
        Ok(())
    }

    fn apply_ahead(
        &mut self,
        entries: &[Entry],
        is_awaited: &dyn Fn(&Entry) -> bool,
        replies: &mut Vec<Option<()>>,
    ) -> Result<(), StorageError> {
        for entry in entries {
            let state = self.execute(entry, is_awaited(entry))?;
            self.ahead.push(state);
            if entry.kind == EntryKind::COMMAND || self.fixture.has(Fault::RepliesToNoOps) {
                replies.push(Some(()));
            } else if !self.fixture.has(Fault::RepliesOnlyToCommands) {
                replies.push(None);
            }
        }
        Ok(())
    }

    fn log_synced(&mut self, index: Index) -> Result<(), StorageError> {
        while self.synced.index() < index && !self.fixture.has(Fault::IgnoresSyncsOfTheLog) {
            self.synced = self.ahead.remove(0);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        match self.fixture.fault {
            Some(Fault::DoesNotFlush) => {}
            Some(Fault::FlushesAheadOfTheLog | Fault::HidesThatItFlushesAheadOfTheLog) => {
                self.fixture.save(self.state());
            }
            _ => self.fixture.save(&self.synced),
        }
        if self.fixture.has(Fault::FlushesRemoveTheMark) { self.finish_install() } else { Ok(()) }
    }

    fn idle(&mut self) -> Result<bool, StorageError> {
        if self.fixture.has(Fault::ChangesWhileIdle) {
            self.synced.text.pop();
        }
        Ok(false)
    }

    fn prepare_snapshot(&mut self) -> Result<Box<dyn SnapshotJob>, StorageError> {
        Ok(Box::new(Job { fixture: self.fixture.clone(), state: self.synced.clone() }))
    }

    fn install(&mut self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let fixture = &self.fixture;
        let mut state = State { applied: snapshot.meta().clone(), text: Vec::new() };
        match fixture.fault {
            Some(Fault::InstallsKeepTheOldState) => state.text.clone_from(&self.synced.text),
            Some(Fault::InstallsClearTheStateFirst) => fixture.with_disk(|disk| disk.state = None),
            _ => {}
        }

        loop {
            match snapshot.next_chunk(1024) {
                Ok(Some(chunk)) => state.text.extend(&chunk.bytes),
                Err(error) if !fixture.has(Fault::InstallsIgnoreErrors) => return Err(error),
                _ => break,
            }
        }

        if !fixture.has(Fault::InstallsAreNotDurable) {
            fixture.save(&state);
        }
        if !fixture.has(Fault::InstallsShowOnlyAfterARestart) {
            self.synced = state;
        }
        fixture.with_disk(|disk| disk.is_marked = true);
        self.is_marked = true;
        Ok(())
    }

    fn install_unfinished(&self) -> bool {
        self.is_marked
    }

    fn finish_install(&mut self) -> Result<(), StorageError> {
        self.is_marked = false;
        if !self.fixture.has(Fault::UnmarkingIsNotDurable) {
            self.fixture.with_disk(|disk| disk.is_marked = false);
        }
        Ok(())
    }
}

struct Job {
    fixture: Fixture,
    state: State,
}

impl SnapshotJob for Job {
    fn run(self: Box<Self>, sink: &mut dyn SnapshotSink) -> Result<SnapshotMeta, StorageError> {
        let Job { fixture, state } = *self;
        sink.begin_file("text")?;
        sink.write(&state.text)?;

        let is_newer = state.index() > fixture.durable();
        if (is_newer || fixture.has(Fault::SnapshotsUndoFlushes))
            && !fixture.has(Fault::SnapshotsAreNotDurable)
        {
            fixture.save(&state);
        }
        Ok(state.applied)
    }
}
